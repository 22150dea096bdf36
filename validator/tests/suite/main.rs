//! Integration tests of bundle validation, the validator service and the validator pool, using an in-memory network.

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
