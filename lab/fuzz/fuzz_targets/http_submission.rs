//! Fuzzes the request body of `POST /v1/submissions`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| test_cluster::fuzz::http_submission(bytes));
