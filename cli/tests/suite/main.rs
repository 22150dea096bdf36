//! Tests the program as people run it.
#![expect(clippy::unwrap_used, reason = "tests")]

mod shared_machine;
mod probes;

mod processes;
mod commands;
mod hardship;
mod observability;
mod runbooks;
