//! End-to-end tests of the `seriatim` binary.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../../lab/testing/own_process.rs"]
mod own_process;
mod fixtures;

mod processes;
mod commands;
mod resilience;
mod observability;
mod runbooks;
