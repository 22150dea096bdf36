//! Firms that settle through desks, on a simulated cluster.
//!
//! ```text
//! orders ─► callers ─► desks, the wallet ─► venue (a cluster, and those that are restored from it) ─► books
//!              └─ answers ─► checks ◄──────────────────── what the books say at that moment ◄───────────┘
//! ```
//! Alice's firm has two desks and a wallet, and also holds the key of the bank that issues everything, so its desks
//! swap between these two in one transaction. Bob's firm has one desk.
//! Each is the production engine with the SDK and its strategies. The books are a naive model: they know a firm's order by the
//! number in its reference, and have no journal, no pruning and no rule for text.
//!
//! Deliberately absent: HTTP, tokens, and the page.

mod orders;
mod books;
mod venue;
mod connection;
mod hosts;
mod answers;
mod callers;
mod files;
mod readers;
mod nemesis;
mod run;
pub(super) mod day;
pub(super) mod bookkeeping;

pub(super) use run::run;
