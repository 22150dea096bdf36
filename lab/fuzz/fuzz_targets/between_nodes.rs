//! Fuzzes the decoding of non-consensus messages between nodes and validators.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::between_nodes(bytes));
