//! Simulates a settlement day, in which firms queue instructions at their desks and change them while midnight passes.
//!
//! ```text
//! scenarios ─► users ─► desks ─► venue ─► transfers
//!             └─ calls, responses ─► model ◄──┘
//! ```
//! Alice, Carol and Dave share one desk, and Bob and the bank share another. The bank also issues from a wallet, with
//! and without references. The model has no matcher, queue or solver. It tracks the possible versions of each
//! instruction, and checks the ledger against them.
//!
//! A second phase, in the `stops` module, runs two desks with the same keys and injects faults that roll back a desk or
//! the ledger. A third phase, in the `rotations` module, rotates those keys.

mod requests;
mod transfers;
mod model;
mod views;
mod users;
mod scenarios;
mod statements;
mod close;
mod shared_keys;
mod stops;
mod holds;
mod rotations;
mod run;

pub(super) use requests::SYMBOLS;
pub(in crate::sim) use run::run;
