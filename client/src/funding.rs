//! Selection of the positions that pay for a transaction: wallets, low-level accounts and contention strategies.

pub(crate) mod wallet;
pub(crate) mod account;
pub mod strategy;
