//! Fuzzes the decoding of consensus messages and log records.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::order(bytes));
