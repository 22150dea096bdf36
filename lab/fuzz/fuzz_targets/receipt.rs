//! Fuzzes the decoding and verification of receipts.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::receipt(bytes));
