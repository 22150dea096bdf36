//! Fuzzes the decoding and conversion of the public services' messages.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::messages(bytes));
