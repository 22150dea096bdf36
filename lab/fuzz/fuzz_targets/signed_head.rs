//! Fuzzes the decoding of signed heads.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::signed_head(bytes));
