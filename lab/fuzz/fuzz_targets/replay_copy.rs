//! Fuzzes the decoding of prover checkpoints.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::checker::replay_copy(bytes));
