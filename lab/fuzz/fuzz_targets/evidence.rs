//! Fuzzes the decoding and replay of a batch's evidence.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::checker::evidence(bytes));
