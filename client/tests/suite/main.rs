//! Tests the SDK against a ledger in the test's process.
#![expect(clippy::unwrap_used, reason = "tests")]

mod support;
mod address_book;
mod audit;
mod controls;
mod costs;
mod everyday;
mod evidence;
mod grpc;
mod holdings;
mod limits;
mod observed_heads;
mod outcomes;
mod policies;
mod party_files;
mod proof;
mod refusals;
mod safety;
mod submitter;
mod testkit;
mod swap_vectors;
mod text;
mod trades;
mod verdicts;
mod trust;
mod wallet;
mod endpoints;
mod strategies;
mod released;
