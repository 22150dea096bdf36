//! One durable, ordered log of opaque records.
//!
//! Takes batches of operations and returns records in order. Indices are contiguous: a batch that would leave a hole
//! is refused, and a hole found on disk is a fault. Deliberately absent: a cache of records that are not synced yet.
//! Readers see only durable records.

mod extent;
mod segments;

use std::{fmt::Debug, ops::Range};

use bytes::Bytes;
use futures::future::BoxFuture;
use seams::meters::Distribution;
use seams::saturating;

pub use self::extent::LogIndexRange;
pub use self::segments::{LogOptions, SegmentLog, simulate_torn_write};
use crate::{ScrubItem, StorageFault};

/// A durable log. Every implementation must pass [`crate::conformance::run_log_engine_tests`].
pub trait LogEngine: Send + Sync + Debug + 'static {
    /// Queues a batch. Batches take effect in the order of the calls, not in the order in which the futures are
    /// polled. Each is atomic, and batches that wait together share one sync.
    ///
    /// The future resolves when the batch is durable; dropping it does not cancel the batch. It fails with
    /// [`StorageFault::NonContiguousLogIndex`] if an entry does not follow the last one; then nothing of that batch is
    /// written, and other batches are unaffected. Any other fault is final: every later append fails with it too.
    ///
    /// The call itself blocks while the engine's queue is full, which slows down a caller that outruns its disk.
    fn append(&self, batch: LogBatch) -> BoxFuture<'static, Result<(), StorageFault>>;

    /// Reads the durable records in `range`, in order. Stops after the record that brings the total payload to
    /// `bytes_max`, so at least one record is returned if the range contains any.
    ///
    /// # Errors
    /// Fails if a record inside the log is corrupt or missing. The result never has gaps.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StorageFault>;

    /// First and last index present, or `None` if the log holds no entry.
    fn index_bounds(&self) -> Result<Option<(u64, u64)>, StorageFault>;

    /// Returns the durable metadata value for `key`, if it has been set.
    ///
    /// # Errors
    /// The value is corrupt, or the log cannot be read.
    fn meta(&self, key: MetaKey) -> Result<Option<Bytes>, StorageFault>;

    /// Bytes that the log occupies on disk.
    ///
    /// # Errors
    /// The directory cannot be read.
    fn bytes_on_disk(&self) -> Result<u64, StorageFault>;

    /// Lists the durable data that a scrub (a background integrity check) verifies.
    fn scrub_items(&self) -> Vec<ScrubItem>;

    /// Returns the write metrics accumulated since the log was opened.
    fn metrics(&self) -> LogMetrics;
}

/// Operations that become durable together, applied in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogBatch {
    ops: Vec<LogOp>,
}

/// An operation that modifies the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOp {
    /// Appends an entry at the next consecutive index. The first entry of an empty log may have any index that has not
    /// been purged.
    Put {
        /// The log index of the entry.
        index: u64,
        /// The entry's payload, which the log does not interpret.
        record: Bytes,
    },
    /// Removes this index and everything after it.
    TruncateFrom(u64),
    /// Removes this index and everything before it, permanently.
    PurgeThrough(u64),
    /// Sets a metadata value.
    PutMeta {
        /// The key to set.
        key: MetaKey,
        /// The new value, which the log does not interpret.
        value: Bytes,
    },
}

/// The key of a metadata value that is stored alongside the log entries. Its numeric code is part of the disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetaKey {
    /// This node's Raft vote.
    Vote,
    /// The last log position known to be committed.
    LastCommittedEntry,
    /// The last entry that was purged.
    LastPurgedEntry,
    /// Reserved for data about the node itself.
    NodeMetadata,
}

impl MetaKey {
    /// Every key of the log's metadata.
    pub const ALL: [Self; 4] = [Self::Vote, Self::LastCommittedEntry, Self::LastPurgedEntry, Self::NodeMetadata];

    /// Returns the code that represents this key on disk.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Vote => 1,
            Self::LastCommittedEntry => 2,
            Self::LastPurgedEntry => 3,
            Self::NodeMetadata => 4,
        }
    }

    /// Returns the key with this on-disk code, or `None` if the code is unknown.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.code() == code)
    }
}

impl LogBatch {
    /// Creates an empty batch. Appending an empty batch waits until all earlier batches are durable.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a [`LogOp::Put`] to the batch.
    #[must_use]
    pub fn put(self, index: u64, record: impl Into<Bytes>) -> Self {
        self.with_op(LogOp::Put { index, record: record.into() })
    }

    /// Adds a [`LogOp::TruncateFrom`] to the batch.
    #[must_use]
    pub fn truncate_from(self, index: u64) -> Self {
        self.with_op(LogOp::TruncateFrom(index))
    }

    /// Adds a [`LogOp::PurgeThrough`] to the batch.
    #[must_use]
    pub fn purge_through(self, index: u64) -> Self {
        self.with_op(LogOp::PurgeThrough(index))
    }

    /// Adds a [`LogOp::PutMeta`] to the batch.
    #[must_use]
    pub fn put_meta(self, key: MetaKey, value: impl Into<Bytes>) -> Self {
        self.with_op(LogOp::PutMeta { key, value: value.into() })
    }

    /// Adds an operation.
    #[must_use]
    pub fn with_op(mut self, op: LogOp) -> Self {
        self.ops.push(op);
        self
    }

    /// The operations in order.
    pub fn ops(&self) -> &[LogOp] {
        &self.ops
    }

    /// Returns the total size of the batch's records and metadata values, in bytes.
    pub fn payload_bytes(&self) -> usize {
        let payload = |op: &LogOp| match op {
            LogOp::Put { record, .. } => record.len(),
            LogOp::PutMeta { value, .. } => value.len(),
            LogOp::TruncateFrom(_) | LogOp::PurgeThrough(_) => 0,
        };
        self.ops.iter().map(payload).fold(0, usize::saturating_add)
    }
}

/// Counters of a log since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogMetrics {
    /// The number of batches that were made durable.
    pub batch_count: u64,
    /// The number of disk syncs. It can be lower than `batch_count`, because batches can share a sync.
    pub sync_count: u64,
    /// The number of entries that were written.
    pub entry_count: u64,
    /// Payload bytes of entries and metadata.
    pub payload_bytes: u64,
    /// Duration of each write including its sync, if the engine measures it.
    pub write_durations: Distribution,
}

impl LogMetrics {
    /// Adds a written batch to the counters.
    fn record_batch(&mut self, batch: &LogBatch) {
        let entries = batch.ops().iter().filter(|op| matches!(op, LogOp::Put { .. })).count();
        self.batch_count += 1;
        self.entry_count = self.entry_count.saturating_add(saturating::to_u64(entries));
        self.payload_bytes = self.payload_bytes.saturating_add(saturating::to_u64(batch.payload_bytes()));
    }
}
