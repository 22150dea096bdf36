//! The transactions that clients submit: trades, races for the same position, atomic groups, commands, forged
//! signatures.

mod market;
mod trade;
mod swaps;
mod edge_cases;
pub(crate) mod sdk;
pub(crate) mod books;
pub(crate) mod controls;
pub(crate) mod policies;

use bytes::Bytes;
use client::SignedTransaction;
use ledger::Transaction;

pub(crate) use edge_cases::{EdgeCase, EdgeCaseClient, EdgeCaseFault};
pub use market::WorkloadMarket;
pub(crate) use swaps::SwapTraders;
pub use trade::TradeKind;

/// Converts the transactions of a submission to the client library's type.
pub(crate) fn to_signed_transactions(members: &[Transaction]) -> Vec<SignedTransaction> {
    decode_transactions(&members.iter().map(|member| Bytes::from(member.encode())).collect::<Vec<_>>())
}

/// Decodes encoded transactions into the client library's type.
///
/// # Panics
/// If the bytes are not canonical.
pub(crate) fn decode_transactions(members: &[Bytes]) -> Vec<SignedTransaction> {
    let decode = |bytes: &Bytes| SignedTransaction::decode(bytes.clone());
    members.iter().map(decode).collect::<Result<_, _>>().expect("the market produces canonical transactions")
}
