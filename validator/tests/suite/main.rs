//! Tests the public interface: verdicts, a validator, and pools on a network in memory.

#![expect(clippy::unwrap_used, reason = "tests")]

mod announce;
mod check;
mod instances;
mod message;
mod policies;
mod pool;
mod service;
mod standbys;
mod support;
