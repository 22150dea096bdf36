//! Fuzzes the decoding of log entries.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| testing::fuzz::ledger::log_entry(bytes));
