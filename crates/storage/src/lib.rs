//! A replica's data on disk: one ordered log and one set of key-value tables.
//!
//! The sequencer writes opaque records to a [`LogEngine`]; the ledger's state lives in a [`KvStore`]. Both are
//! traits, so that the simulator can supply its own disks. Production uses [`SegmentLog`] and [`RocksKv`].
//! [`conformance`] tests what every implementation must guarantee.
//!
//! Invariants: an acknowledged append is durable. A corrupt or missing record is reported as a [`StorageFault`], never
//! returned as data. A write to several tables is atomic, and so is a restore, which replaces the whole content.
//!
//! Deliberately absent: any knowledge of Raft, or of what the records and rows mean (see crate `state`).

pub mod conformance;
mod directory;
pub mod fault;
pub mod kv;
pub mod log;
mod pacing;
pub mod record;
mod scratch_table;
mod scrub;
pub mod snapshot;
mod uncached;

pub use directory::{is_initialised, stored_identity};
pub use fault::StorageFault;
pub use kv::{
    DetachedTables, InitialTableContent, KvChanges, KvOptions, KvStore, KvVolume, RocksKv, RocksVolume, RowExpiry,
    Table, WriteOptions, WriteProgress,
};
pub use log::{LogBatch, LogEngine, LogMetrics, LogOp, LogOptions, MetaKey, SegmentLog};
pub use scratch_table::ScratchTable;
pub use scrub::{ScrubItem, ScrubStep, StoredDataKind};
pub use snapshot::{FileEntry, Manifest, SnapshotSink, SnapshotSource};
