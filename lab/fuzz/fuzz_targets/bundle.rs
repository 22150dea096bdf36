//! Fuzzes the decoding and re-encoding of bundles.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::bundle(bytes));
