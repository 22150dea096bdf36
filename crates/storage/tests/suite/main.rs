//! Tests the log and the tables on a real disk.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../../../lab/testing/own_process.rs"]
mod own_process;

mod conformance;
mod compaction;
mod corruption;
mod directory_faults;
mod kv_faults;
mod log_faults;
mod log_model;
