//! Fuzzes the decoding of transactions, and all stateless functions on them.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::transaction(bytes));
