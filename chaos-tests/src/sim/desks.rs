//! Simulates firms that settle payments and trades through desks on a simulated cluster.
//!
//! ```text
//! orders ─► callers ─► desks, the wallet ─► venue (a cluster, and those that are restored from it) ─► books
//!              └─ results ─► checks ◄──────────────────── the expected state at that time ◄─────────────┘
//! ```
//! Alice's firm has two desks and a wallet. It also holds the key of the bank that issues all assets, so its desks can
//! swap between Alice and the bank in one transaction. Bob's firm has one desk. Each desk runs the production engine
//! with the SDK and its strategies. `Books` is a naive reference model, which identifies a firm's order by the number
//! in its reference and has no journal, pruning or text normalisation.
//!
//! HTTP, tokens and the web UI are deliberately not simulated.

mod orders;
mod books;
mod venue;
mod connection;
mod hosts;
mod responses;
mod callers;
mod files;
mod readers;
mod nemesis;
mod run;
pub(super) mod day;
pub(super) mod bookkeeping;
pub(super) mod controls;

pub(super) use run::run;
