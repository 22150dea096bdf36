//! Fuzzes submissions through the gateway, the validator, the sequencer and the disk.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::submission(bytes));
