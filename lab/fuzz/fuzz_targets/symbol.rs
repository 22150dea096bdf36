//! Fuzzes the parsing of asset symbols from text and from bytes.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::symbol(bytes));
