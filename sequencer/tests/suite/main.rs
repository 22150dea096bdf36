//! Integration tests that run clusters of sequencers in one process.
#![expect(clippy::unwrap_used, reason = "tests")]

mod support;
mod cluster;
mod members;
mod succession;
mod chaos;
