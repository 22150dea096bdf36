//! Continuous backups: snapshots and the batches between them, in a folder or in object storage.
//!
//! ```text
//! node ─► snapshots (only new files) ─┐
//!     └─► log (batches, attestations) ┴─► repository ─► recovery (snapshot, then log) ─► node::backup
//! ```
//! Invariants: an object appears whole or not at all. A snapshot's manifest is written after its files, and removed before
//! them. The newest snapshot never expires. Nothing is added from a ledger that contradicts the repository.

mod fault;
mod log;
mod recovery;
mod repository;
mod schedule;
mod seal;
mod snapshots;
mod store;

pub(crate) use fault::RepositoryFault;
pub(crate) use recovery::{RecoveryTarget, recover, restorable};
pub(crate) use repository::Repository;
pub(crate) use schedule::{BackupJob, BackupPlan};
