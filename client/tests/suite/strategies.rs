//! Strategies against an in-process ledger, on simulated time.

mod fixture;
mod rates;
mod pools;
mod rings;
mod counterparties;
mod failures;
mod recovery;
mod swap_fixture;
mod joint;
mod netting;
mod offers;
