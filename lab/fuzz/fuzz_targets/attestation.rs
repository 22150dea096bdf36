//! Fuzzes the decoding and verification of attestations.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::checker::attestation(bytes));
