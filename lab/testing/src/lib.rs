//! The code that the tests of several crates share. The product does not depend on it.
//!
//! The ledger's side: rule tables ([`scenario`]), random [`history`], a naive [`model`], and for the checkers [`scene`] and
//! [`liar`]. Crate `test-cluster` has what needs nodes.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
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
pub mod model;
pub mod mutations;
pub mod fixture;
pub mod liar;
pub mod scene;
pub mod skipped;
pub mod fuzz;
