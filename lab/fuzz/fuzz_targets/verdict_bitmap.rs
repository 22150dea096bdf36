//! Fuzzes the decoding of verdict bitmaps.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::verdict_bitmap(bytes));
