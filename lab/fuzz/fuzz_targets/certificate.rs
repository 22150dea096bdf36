//! Fuzzes the decoding of validator certificates.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::certificate(bytes));
