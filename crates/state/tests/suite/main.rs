//! Tests the ledger state on a real store. Flushing, reopening and restoring must never change query results.
#![expect(clippy::unwrap_used, reason = "tests")]

mod assets;
mod attestations;
mod exports;
mod evidence;
mod faulty_kv;
mod flushes;
mod governance;
mod notes;
mod opening;
mod policies;
mod prepared;
mod privacy;
mod proposals;
mod pruning;
mod queries;
mod reads;
mod references;
mod shortcuts;
mod support;
