//! Tests of the settlement strategies against an in-process ledger, using simulated time.

pub(crate) mod fixture;
mod rates;
mod pools;
mod unsolicited;
mod shared_key;
mod rings;
mod counterparties;
mod failures;
mod recovery;
mod swap_fixture;
mod joint;
mod netting;
mod offers;
mod rotation;
