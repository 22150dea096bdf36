//! Continuous backups: snapshots and the batches between them, stored in a directory or in object storage.
//!
//! ```text
//! node ─► snapshots (only new files) ─┐
//!     └─► log (batches, attestations) ┴─► repository ─► recovery (snapshot, then log) ─► node::backup
//!                                                  └► archive (log and index) ─► audits, provers, receipts
//! ```
//! Invariants:
//! 1. Objects are written atomically.
//! 2. A snapshot's manifest is written after its files, and removed before them.
//! 3. The newest snapshot and pinned snapshots never expire.
//! 4. Only one process writes at a time.
//! 5. No data is added from a different cluster, or from a cluster whose history contradicts the repository's.
//! 6. A batch is reported as archived only after its copy was verified, stored and read back.

mod archive;
mod backfill;
mod checkpoints;
mod copies;
mod damage;
mod fault;
mod guards;
mod health;
mod identity;
mod index;
mod inspection;
mod loss_detection;
mod lineage;
mod listing;
mod log;
mod lost_changes;
mod markers;
mod metrics;
#[cfg(test)]
mod model;
mod readers;
mod recovery;
mod renewal;
mod repository;
mod reserve;
mod resolver;
mod retention;
mod schedule;
mod scrub;
mod protection;
mod settings;
mod snapshots;
mod source;
mod store;
mod writer;

pub use archive::{ArchiveReader, ArchivedTransaction};
pub use backfill::PreviousRepository;
pub use fault::RepositoryFault;
pub use index::SearchKey;
pub use loss_detection::LossDetectionOptions;
pub use lost_changes::find_lost_policy_changes;
pub use markers::LogRetention;
pub use metrics::BackupMetrics;
pub use readers::SnapshotPin;
pub use recovery::{RecoveryTarget, assemble_backup, restorable_ranges};
pub use repository::Repository;
pub use schedule::{BackupEnvironment, BackupJob, BackupPlan, SnapshotSummary};
pub use settings::{StorageSettings, StorageSettingsFault};
pub use snapshots::SnapshotName;
pub use source::{
    BackupNode, BatchRecordStream, CheckpointStream, ClusterIdentity, NodeReport, RunningProver, SnapshotStream,
};
pub use writer::WriterLease;
