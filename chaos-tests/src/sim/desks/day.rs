//! A settlement day: firms give their desks instructions to keep, and change them, while midnight passes.
//!
//! ```text
//! scenes ─► clerks ─► desks ─► venue ─► transfers
//!             └─ calls, answers ─► model ◄──┘
//! ```
//! Alice, Carol and Dave have one desk, Bob and the bank another. The bank also issues from a wallet, with and without references.
//! The model has no matcher, queue or solver. It knows what each instruction may say by now, and holds the ledger against that.
//!
//! Faults that take a desk or the ledger back in time come in a second phase, `stops`, with two desks that share their keys.
//! In a third phase, `rotations`, those keys change.

mod written;
mod transfers;
mod model;
mod views;
mod clerks;
mod scenes;
mod statements;
mod close;
mod twins;
mod stops;
mod holds;
mod rotations;
mod run;

pub(in crate::sim) use run::run;
pub(super) use written::SYMBOLS;
