//! Tests how a client handles endpoints that are unresponsive, are slow, or belong to another ledger.

pub(crate) mod host;
mod frozen;
mod ledgers;
mod distant;
