//! Endpoints that freeze, are slow, or lead to another ledger.

pub(crate) mod host;
mod frozen;
mod ledgers;
mod distant;
