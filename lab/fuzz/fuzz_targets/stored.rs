//! Fuzzes the decoding of the on-disk formats of the log and of snapshots.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::stored(bytes));
