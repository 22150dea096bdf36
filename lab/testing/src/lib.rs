//! The code that the tests of several crates share. The product does not depend on it.
//!
//! This crate provides table-driven tests of ledger rules ([`scenario`]), a random [`history`] generator and a
//! reference [`model`] of the ledger. [`sample_history`] and [`forger`] produce genuine and forged evidence for testing
//! the checkers. Test support that needs running nodes is in the `test-cluster` crate.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_panics_doc,
    clippy::new_without_default,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "only tests call it"
)]

pub mod support;
pub mod scenario;
pub mod history;
pub mod edges;
pub mod controls;
pub mod model;
pub mod mutations;
pub mod fixture;
pub mod forger;
pub mod sample_history;
pub mod skipped;
pub mod fuzz;
