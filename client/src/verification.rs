//! Checks of heads, receipts, proofs and whole logs against trusted keys.

pub(crate) mod receipts;
pub(crate) mod heads;
pub(crate) mod proof;
pub mod verdict;
pub(crate) mod audit;
pub mod trust;
