//! Ordered tables of opaque rows. Writes are atomic; the whole store can be copied and replaced.
//!
//! A write is visible at once but durable only after [`KvStore::sync`]. Until then a crash may lose it, but only as a
//! whole, and together with everything written after it.

mod rocks;

use std::{fmt::Debug, sync::Arc, time::Duration};

use bytes::Bytes;

pub use self::rocks::{KvOptions, RocksKv, RocksVolume};
use crate::{
    ScrubItem, StorageFault,
    snapshot::{Manifest, SnapshotSink, SnapshotSource},
};
pub(crate) use rocks::{CompactionRules, bloom_filter_block_options};

/// The number of snapshots that a store retains: the newest for new readers, and the previous snapshot for readers that
/// are still using it.
pub const RETAINED_SNAPSHOTS_MAX: usize = 2;
const _: () = assert!(RETAINED_SNAPSHOTS_MAX > 0, "the newest snapshot is never removed");

/// A store of tables. All calls block. Every implementation must pass [`crate::conformance::run_kv_store_tests`].
pub trait KvStore: Send + Sync + Debug + 'static {
    /// Reads one row.
    ///
    /// # Errors
    /// The stored data is corrupt, or the disk fails.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault>;

    /// Reads many rows of one table, in the order of `keys`.
    ///
    /// # Errors
    /// The stored data is corrupt, or the disk fails.
    fn get_many(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageFault>;

    /// Reads up to `limit` rows in key order, whose keys start with `prefix` and are at least `from`.
    ///
    /// # Errors
    /// The stored data is corrupt, or the disk fails.
    fn scan(&self, table: Table, prefix: &[u8], from: &[u8], limit: usize)
    -> Result<Vec<(Bytes, Bytes)>, StorageFault>;

    /// Writes all changes that `emit` produces, across all tables. If two changes have the same key, the later one
    /// wins. The write is atomic on disk, but concurrent readers may see a part of it. Call neither `write` nor
    /// [`KvStore::sync`] during another write.
    ///
    /// # Errors
    /// The disk fails. The failure is permanent: every later write and sync returns the same error.
    fn write(&self, write_options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// The disk fails. As with [`KvStore::write`], the failure is permanent.
    fn sync(&self) -> Result<(), StorageFault>;

    /// Marks the rows of `table` that match `expiry` as expired, so that the store may drop them at any time. Reads
    /// still find a row until it is dropped. The rule replaces the table's previous rule, and lasts until the store is
    /// closed or restored.
    fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault>;

    /// Creates a consistent and durable checkpoint of everything written so far, synced or not. The newest
    /// [`RETAINED_SNAPSHOTS_MAX`] checkpoints are retained; an older checkpoint is removed when its last user drops it.
    /// The time needed is proportional to the changes since the last checkpoint, so call this off the hot path.
    /// `on_taken` is called as soon as later writes can no longer enter the checkpoint. Most of the time is spent after
    /// that, on making the checkpoint durable.
    ///
    /// New files are verified. A corrupt file does not fail the call, but is listed in the manifest with the hash
    /// [`crate::FileEntry::CORRUPT_FILE_HASH`].
    fn checkpoint(
        &self,
        label: Bytes,
        on_taken: Box<dyn FnOnce() + '_>,
    ) -> Result<Arc<dyn SnapshotSource>, StorageFault>;

    /// Returns the newest stored checkpoint, even if it predates a restart.
    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault>;

    /// Starts to receive a snapshot. Once finished, it replaces the whole content, including what is written in the
    /// meantime. Stored checkpoints remain.
    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault>;

    /// Creates a separate set of tables with the given initial content. Do not request
    /// [`InitialTableContent::CurrentStoreRows`] during a write.
    fn create_detached_tables(&self, content: InitialTableContent<'_>)
    -> Result<Box<dyn DetachedTables>, StorageFault>;

    /// Lists the table files and the newest snapshot for a scrub (a background integrity check). A snapshot that fails
    /// verification is discarded.
    fn scrub_items(&self) -> Result<Vec<ScrubItem>, StorageFault>;

    /// Checks the small files that are read only when the store is opened. Describes each faulty file and its remedy.
    fn startup_file_problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Reads up to `length` bytes of a cache file. A missing file is empty. Cache files hold data that can be derived
    /// from the tables. They are not part of snapshots, and may be lost, outdated or corrupt, so their reader has to
    /// verify them.
    ///
    /// # Errors
    /// The disk fails. The store remains usable.
    fn read_cache_file(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault>;

    /// Writes into a cache file, which is created if it is missing.
    ///
    /// # Errors
    /// The disk fails. The store remains usable.
    fn write_cache_file(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault>;

    /// Removes a cache file if it exists.
    ///
    /// # Errors
    /// The disk fails. The store remains usable.
    fn remove_cache_file(&self, name: &str) -> Result<(), StorageFault>;

    /// Bytes that the store and its snapshots occupy on disk.
    ///
    /// # Errors
    /// The directory cannot be read.
    fn bytes_on_disk(&self) -> Result<u64, StorageFault>;

    /// The free space that the store needs for a compaction without which it would soon stop accepting writes. Does not
    /// block.
    fn overdue_compaction_bytes(&self) -> u64 {
        0
    }

    /// Bytes that each table occupies on disk, without snapshots. Empty if the store does not know.
    fn disk_bytes_per_table(&self) -> Result<Vec<(Table, u64)>, StorageFault> {
        Ok(Vec::new())
    }
}

/// The storage location of a [`KvStore`]. A volume can replace a store that is too corrupt to open. All calls block.
pub trait KvVolume: Send + Sync + Debug + 'static {
    /// Opens the store, and deletes any replacement store left by an unfinished repair.
    fn open(&self) -> Result<Arc<dyn KvStore>, StorageFault>;

    /// The readable checkpoints of the closed store, newest first.
    fn checkpoints(&self) -> Vec<Arc<dyn SnapshotSource>>;

    /// Creates an empty replacement store in a staging area, discarding any store that was staged earlier. The current
    /// store must be closed.
    fn create_staged_store(&self) -> Result<Arc<dyn KvStore>, StorageFault>;

    /// Atomically and durably replaces the store with the replacement from [`Self::create_staged_store`]. Both stores
    /// must be closed. The old tables and their checkpoints are set aside until the next call.
    fn promote_staged_store(&self) -> Result<(), StorageFault>;

    /// Reads the volume's metadata record, which is stored outside the tables so that it survives their replacement.
    fn read_volume_metadata(&self) -> Result<Option<Vec<u8>>, StorageFault>;

    /// Atomically and durably replaces the volume's metadata record, which is stored outside the tables.
    fn write_volume_metadata(&self, content: &[u8]) -> Result<(), StorageFault>;
}

/// The initial content of [`DetachedTables`].
#[derive(Debug, Clone, Copy)]
pub enum InitialTableContent<'a> {
    /// The tables start empty.
    Empty,
    /// The store's current rows.
    CurrentStoreRows,
    /// The rows of one of the store's own checkpoints.
    Checkpoint(&'a dyn SnapshotSource),
}

/// A set of tables that is modified independently of the store that created it. Unless installed, the tables are
/// deleted when dropped or after a crash.
pub trait DetachedTables: Send + Sync + Debug {
    /// Reads up to `limit` rows in key order, like [`KvStore::scan`].
    fn scan(&self, table: Table, prefix: &[u8], from: &[u8], limit: usize)
    -> Result<Vec<(Bytes, Bytes)>, StorageFault>;

    /// Writes the changes that `emit` produces, like [`KvStore::write`].
    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault>;

    /// Performs in advance the slow part of [`Self::install_into_store`], whose cost grows with the number of rows.
    fn prepare_install(&self) -> Result<(), StorageFault>;

    /// Replaces the store's whole content by these rows, atomically and durably.
    fn install_into_store(self: Box<Self>) -> Result<(), StorageFault>;
}

/// The tables of the key-value store. Their names ([`Self::name`]) are part of the disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// The unspent outputs, by id.
    Unspent,
    /// An index of the unspent outputs by owner.
    Owners,
    /// The transaction that spent each spent output, keyed by the log positions of the creating and the spending
    /// transaction.
    Spent,
    /// The log position and outcome of each transaction, by transaction id. The table also indexes settled terms, notes
    /// (payment references and asset descriptions), and the last refund of each trade.
    Transactions,
    /// The applied batches with their outcomes, by batch number.
    Batches,
    /// The hashes of the log's Merkle tree, grouped into fixed-size subtrees called tiles.
    MerkleTiles,
    /// The Merkle root after each batch, by log size and batch number.
    Heads,
    /// Attestations of provers.
    Attestations,
    /// Ledger-wide metadata and small collections, such as the open proposals and the asset descriptions.
    Meta,
}

impl Table {
    /// Every table of a replica's state.
    pub const ALL: [Self; 9] = [
        Self::Unspent,
        Self::Owners,
        Self::Spent,
        Self::Transactions,
        Self::Batches,
        Self::MerkleTiles,
        Self::Heads,
        Self::Attestations,
        Self::Meta,
    ];

    /// Returns the table's name on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspent => "live",
            Self::Owners => "owners",
            Self::Spent => "spent",
            Self::Transactions => "transactions",
            Self::Batches => "batches",
            Self::MerkleTiles => "tiles",
            Self::Heads => "heads",
            Self::Attestations => "attestations",
            Self::Meta => "meta",
        }
    }
}

/// The rows of a table that are no longer needed.
pub enum RowExpiry {
    /// The rows whose keys sort before this key.
    BeforeKey(Vec<u8>),
    /// The rows that match this predicate.
    Predicate(Box<RowPredicate>),
}

/// A condition on a row's key and value.
type RowPredicate = dyn Fn(&[u8], &[u8]) -> bool + Send + Sync;

impl RowExpiry {
    /// Whether the row has expired.
    #[must_use]
    pub fn is_expired(&self, key: &[u8], value: &[u8]) -> bool {
        match self {
            Self::BeforeKey(first) => key < first.as_slice(),
            Self::Predicate(has_expired) => has_expired(key, value),
        }
    }
}

impl Debug for RowExpiry {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RowExpiry").finish_non_exhaustive()
    }
}

/// Options of a write.
#[derive(Clone, Copy)]
pub struct WriteOptions<'a> {
    /// Expected size of all keys and values, in bytes.
    pub estimated_bytes: usize,
    /// A callback that runs between the write batches of a large write. It may sleep to yield the CPU if no caller is
    /// waiting for the write.
    pub pause_between_write_batches: &'a dyn Fn(WriteProgress),
}

/// The progress of a large write, reported after each write batch.
#[derive(Debug, Clone, Copy)]
pub struct WriteProgress {
    /// The time taken by the latest write batch.
    pub write_batch_duration: Duration,
    /// The total size of the keys and values written so far, in bytes.
    pub written_bytes: usize,
}

impl Debug for WriteOptions<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("WriteOptions").field("bytes_about", &self.estimated_bytes).finish_non_exhaustive()
    }
}

impl Default for WriteOptions<'_> {
    /// Returns the options for a small write that never pauses.
    fn default() -> Self {
        Self { estimated_bytes: 0, pause_between_write_batches: &|_| {} }
    }
}

/// Receives the changes of one atomic write, in order.
pub trait KvChanges {
    /// Sets a row.
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]);

    /// Removes a row if it is there.
    fn delete(&mut self, table: Table, key: &[u8]);
}
