//! Reads the ledger: names, the journal of events, holdings, proofs and statements.

pub(crate) mod names;
pub(crate) mod journal;
pub(crate) mod assets;
pub(crate) mod follower;
pub(crate) mod calendar;
pub(crate) mod warnings;
pub(crate) mod lookup;
pub(crate) mod references;
pub(crate) mod view;
pub(crate) mod reader;
pub(crate) mod proofs;
pub(crate) mod holdings;
pub(crate) mod statements;
pub(crate) mod changes;
