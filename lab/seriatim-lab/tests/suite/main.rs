//! Integration tests of the test harness and its commands.
#![expect(clippy::unwrap_used, reason = "tests")]

mod block;
mod strategies;
mod commands;
mod entry_points;
