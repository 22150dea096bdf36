//! Endpoints that freeze, are slow, or lead to another ledger.

mod host;
mod frozen;
mod ledgers;
mod distant;
