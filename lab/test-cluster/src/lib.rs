//! Runs nodes, provers and clients inside a test's process. The product does not depend on this crate.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_panics_doc,
    clippy::new_without_default,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "only tests call it"
)]

pub mod addresses;
pub mod cluster;
pub mod clients;
pub mod provers;
pub mod proxy;
pub mod byzantine;
pub mod fuzz;
