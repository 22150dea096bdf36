//! Fuzzes the decoding of rejections.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::rejection(bytes));
