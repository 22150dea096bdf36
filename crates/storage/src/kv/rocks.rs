//! Tables in RocksDB, with one column family each.
//!
//! Layout: `CURRENT_LEDGER` names the current database (`ledger-<n>/`). A restore prepares `ledger-<n+1>/` and then
//! replaces that one small file. `snapshots/<n>/` are checkpoints. Any other `ledger-*` and every `*.partial` is
//! unfinished work, which is removed at open.

mod checksums;
mod detached;
mod expiry;
mod merges;
mod restore;
mod scrub;
mod snapshots;
mod volume;

use std::{
    fmt,
    ops::Deref,
    path::{Path, PathBuf},
    sync::{
        Arc, RwLockReadGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType,
    Direction, FlushOptions, IteratorMode, Options, PrefixRange, ReadOptions, WriteBatch,
};
use seams::sync::RwLock;

pub(crate) use self::expiry::CompactionRules;
pub use self::volume::RocksVolume;
use self::{detached::RocksDetachedTables, restore::SnapshotRestore, snapshots::Snapshots};
use super::{DetachedTables, InitialTableContent, KvChanges, KvStore, RowExpiry, Table, WriteOptions, WriteProgress};
use crate::{
    ScrubItem, StorageFault,
    directory::{self, LockedDirectory},
    fault::{StickyWriteFault, display_bytes},
    pacing,
    snapshot::{Manifest, SnapshotSink, SnapshotSource},
    uncached,
};

const FORMAT: &str = "seriatim-kv 2\n";
const CURRENT_DATABASE_FILE: &str = "CURRENT_LEDGER";
const DATABASE_DIRECTORY_PREFIX: &str = "ledger-";
const SNAPSHOTS_DIRECTORY: &str = "snapshots";

/// The size of the write batches into which a large write is split, in bytes. The write then needs memory for only one
/// write batch, and can pause between write batches.
const WRITE_BATCH_BYTES: usize = 1 << 20;
/// The key of a marker row in the `Meta` table, which exists only while a write of several write batches is in
/// progress.
///
/// If the row is found at startup, only part of a write reached the disk. That can happen because RocksDB always
/// flushes when it recovers from a full disk, and the process may die before the next `sync`.
const INCOMPLETE_WRITE_KEY: &[u8] = b"incomplete-write";
/// The size of the blocks in which memtables allocate memory. With much larger blocks, the allocator would return them
/// to the operating system after every flush, and the resulting page faults would cost more than the writes.
const MEMTABLE_BLOCK_BYTES: usize = 4 << 20;
/// Approximate overhead of a row in a batch and in the memtable, in bytes, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 48;

/// Scans of at least this many rows bypass the block cache. They are part of a full table scan, and would only evict
/// other blocks.
const UNCACHED_SCAN_ROWS_MIN: usize = 2_048;

/// The memory, thread and write rate limits of the RocksDB store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvOptions {
    /// Cache for blocks, indices and filters of the tables, in bytes.
    pub block_cache_bytes: usize,
    /// Write buffer of each table, in bytes.
    pub write_buffer_bytes: usize,
    /// Total size of the write buffers at which the largest is flushed, in bytes.
    pub write_buffers_total_bytes: usize,
    /// The number of threads that flush and compact tables. With three, one thread flushes, and small compactions
    /// continue alongside a long one.
    pub background_thread_count: i32,
    /// The combined write rate limit for flushes and compaction. Flushes have priority. A limit of 64 MiB/s is too low
    /// for flushes under full load, and RocksDB's auto-tuned limit delays them by 7 to 20 s when load begins.
    pub write_bytes_per_second: i64,
}

impl Default for KvOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            write_buffer_bytes: 256 << 20,
            write_buffers_total_bytes: 512 << 20,
            background_thread_count: 3,
            write_bytes_per_second: 128 << 20,
        }
    }
}

/// A [`KvStore`] backed by RocksDB.
pub struct RocksKv {
    inner: Arc<RocksInner>,
}

/// The internal state of a [`RocksKv`], shared with any restores that are in progress.
struct RocksInner {
    options: KvOptions,
    /// The database that is currently in use. Every operation takes the read lock, and a restore takes the write lock
    /// to swap in a new database.
    database: RwLock<LedgerDatabase>,
    sticky_write_fault: StickyWriteFault,
    snapshots: Snapshots,
    /// The next unused number for a `ledger-<n>/` database directory.
    next_database_number: AtomicU64,
    /// The value of [`KvStore::overdue_compaction_bytes`] as of the last write.
    overdue_compaction_bytes: AtomicU64,
    /// The locked data directory. This must be the last field, so that the lock is released only after the database is
    /// closed.
    directory: LockedDirectory,
}

/// Buffers the changes of one write, and passes them to RocksDB's memtables in write batches.
struct RocksChanges<'a> {
    database: &'a LedgerDatabase,
    /// The column family of each table, in the order of [`Table::ALL`].
    column_families: [&'a ColumnFamily; Table::ALL.len()],
    batch: WriteBatch,
    buffered_bytes: usize,
    /// The size, in bytes, at which the buffered rows are written to RocksDB as one write batch.
    write_batch_bytes_max: usize,
    write_batch_started_at: Instant,
    has_multiple_write_batches: bool,
    /// Size of all keys and values so far, in bytes.
    written_bytes: usize,
    no_wal_options: rocksdb::WriteOptions,
    pause_between_write_batches: &'a dyn Fn(WriteProgress),
    /// The result of the write so far. After the first error, no further rows are written.
    write_result: Result<(), StorageFault>,
}

/// An open RocksDB database that stores the ledger's tables in one `ledger-<n>/` directory.
struct LedgerDatabase {
    /// The RocksDB handle. `None` only while this struct is being dropped.
    database: Option<DB>,
    path: PathBuf,
    /// Whether a write has started but not completed. While this is set, the database must not be closed, because
    /// closing would flush the partial write to disk.
    has_incomplete_write: AtomicBool,
    compaction_rules: CompactionRules,
    _compaction_space_limit: pacing::CompactionSpaceLimit,
}

impl RocksKv {
    /// Opens the store of this node, creating it if the directory is empty or missing.
    ///
    /// `identity` names the cluster and the node. A directory belongs permanently to the identity that created it.
    ///
    /// # Errors
    /// The directory is in use, belongs to another node, has an unknown format, or its content is corrupt or
    /// incomplete.
    pub fn open(path: &Path, identity: &[u8], options: KvOptions) -> Result<Self, StorageFault> {
        let mut directory = LockedDirectory::open(path, FORMAT, identity)?;
        let database_number = current_database_number(&directory)?;
        remove_other_databases(path, database_number)?;
        let database =
            LedgerDatabase::open(database_path(path, database_number), directory.is_uninitialised(), options)?;
        let snapshots = Snapshots::open(path.join(SNAPSHOTS_DIRECTORY))?;
        if directory.is_uninitialised() {
            write_current_database_pointer(path, database_number)?;
        }
        directory.mark_initialised()?;
        let overdue_compaction_bytes = AtomicU64::new(database.overdue_compaction_bytes());
        let inner = RocksInner {
            directory,
            options,
            database: RwLock::new(database),
            sticky_write_fault: StickyWriteFault::default(),
            snapshots,
            next_database_number: AtomicU64::new(database_number.saturating_add(1)),
            overdue_compaction_bytes,
        };
        Ok(Self { inner: Arc::new(inner) })
    }
}

impl KvStore for RocksKv {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        let database = self.inner.database();
        let mut options = ReadOptions::default();
        // Do not cache batches: they are large, so reading old history would evict the blocks that commits need.
        options.fill_cache(table != Table::Batches);
        let found = database.get_pinned_cf_opt(database.column_family(table), key, &options);
        Ok(found.map_err(database.fault_mapper("reading a row"))?.map(|row| Bytes::copy_from_slice(&row)))
    }

    fn get_many(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageFault> {
        let database = self.inner.database();
        database
            .batched_multi_get_cf(database.column_family(table), keys.iter().copied(), false)
            .into_iter()
            .map(|row| Ok(row.map_err(database.fault_mapper("reading rows"))?.map(|row| Bytes::copy_from_slice(&row))))
            .collect()
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        self.inner.database().scan(table, prefix, from, limit)
    }

    fn write(&self, write_options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.inner.sticky_write_fault.check()?;
        let database = self.inner.database();
        // Split the write into write batches only if it cannot fill the memtables. The write batches then reach the
        // disk atomically, because nothing is flushed before the next `sync`.
        let is_split = write_options.estimated_bytes.saturating_mul(2) <= self.inner.options.memtable_capacity_bytes();
        let write_batch_bytes_max = if is_split { WRITE_BATCH_BYTES } else { usize::MAX };
        assert!(
            !database.has_incomplete_write.swap(true, Ordering::Relaxed),
            "writes never overlap, or they would not be atomic"
        );
        let mut changes = RocksChanges::new(&database, write_batch_bytes_max, &write_options);
        emit(&mut changes);
        database.compaction_rules.rate_limiter.record_ingest(
            &database.path,
            changes.written_bytes,
            database.excess_level0_file_count(),
        );
        self.inner.overdue_compaction_bytes.store(database.overdue_compaction_bytes(), Ordering::Relaxed);
        let outcome = changes.finish();
        // Clear the incomplete-write flag if the write succeeded, or if it failed because of corruption. RocksDB
        // flushes nothing after it detects corruption, so the database can then be closed safely for a repair.
        database
            .has_incomplete_write
            .store(outcome.as_ref().is_err_and(|fault| !fault.is_corruption()), Ordering::Relaxed);
        self.inner.sticky_write_fault.record_failure(outcome)
    }

    fn sync(&self) -> Result<(), StorageFault> {
        self.inner.sticky_write_fault.check()?;
        self.inner.sticky_write_fault.record_failure(self.inner.database().sync())
    }

    fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        self.inner.database().set_row_expiry(table, expiry)
    }

    fn checkpoint(
        &self,
        label: Bytes,
        on_taken: Box<dyn FnOnce() + '_>,
    ) -> Result<Arc<dyn SnapshotSource>, StorageFault> {
        let snapshot = self.inner.snapshots.create(label, |path| {
            self.inner.database().copy_to(path)?;
            on_taken();
            Ok(())
        })?;
        Ok(snapshot)
    }

    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault> {
        Ok(self.inner.snapshots.newest().map(|newest| -> Arc<dyn SnapshotSource> { newest }))
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault> {
        Ok(Box::new(SnapshotRestore::begin(Arc::clone(&self.inner), manifest)?))
    }

    fn create_detached_tables(
        &self,
        content: InitialTableContent<'_>,
    ) -> Result<Box<dyn DetachedTables>, StorageFault> {
        Ok(Box::new(RocksDetachedTables::open(Arc::clone(&self.inner), content)?))
    }

    fn startup_file_problems(&self) -> Vec<String> {
        // Hold the read lock, so that a restore cannot replace the database during the check.
        let (database, root) = (self.inner.database(), &self.inner.directory);
        let pointer = format!("{}\n", database.path.file_name().unwrap_or_default().display());
        let mut findings = root.startup_file_problems();
        findings.extend(directory::describe_file_problem(&root.path().join(CURRENT_DATABASE_FILE), pointer.as_bytes()));
        findings
    }

    fn scrub_items(&self) -> Result<Vec<ScrubItem>, StorageFault> {
        scrub::scrub_items(&self.inner)
    }

    fn read_cache_file(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        let path = self.inner.database().path.join(name);
        if path.exists() {
            uncached::read(&path, offset, length).map_err(|error| StorageFault::from_read_error(error, &path))
        } else {
            Ok(Bytes::new())
        }
    }

    fn write_cache_file(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        let path = self.inner.database().path.join(name);
        let open_result = std::fs::File::options().create(true).append(true).open(&path);
        let write_result =
            open_result.and_then(|file| uncached::write(&path, offset, bytes).and_then(|()| file.sync_data()));
        write_result.map_err(|error| StorageFault::from_io(error, "writing a cache file", &path))
    }

    fn remove_cache_file(&self, name: &str) -> Result<(), StorageFault> {
        let path = self.inner.database().path.join(name);
        if path.exists() { directory::remove(&path) } else { Ok(()) }
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        directory::disk_usage(self.inner.directory.path())
    }

    fn overdue_compaction_bytes(&self) -> u64 {
        self.inner.overdue_compaction_bytes.load(Ordering::Relaxed)
    }

    fn disk_bytes_per_table(&self) -> Result<Vec<(Table, u64)>, StorageFault> {
        let database = self.inner.database();
        let bytes = |table: Table| {
            let found =
                database.property_int_value_cf(database.column_family(table), rocksdb::properties::LIVE_SST_FILES_SIZE);
            Ok((table, found.map_err(database.fault_mapper("measuring a table"))?.unwrap_or(0)))
        };
        Table::ALL.into_iter().map(bytes).collect()
    }
}

impl KvOptions {
    /// Returns default options scaled to the machine's cores and memory. Two cores and 4 GiB give [`Self::default`].
    #[must_use]
    pub fn for_machine(cores: usize, memory_bytes: Option<usize>) -> Self {
        let (default, pairs) = (Self::default(), i32::try_from(cores / 2).unwrap_or(i32::MAX));
        Self {
            block_cache_bytes: memory_bytes
                .map_or(default.block_cache_bytes, |bytes| (bytes / 16).clamp(128 << 20, 4 << 30)),
            background_thread_count: pairs.clamp(default.background_thread_count, 8),
            write_bytes_per_second: default.write_bytes_per_second * i64::from((pairs / 2).clamp(1, 4)),
            ..default
        }
    }

    /// Returns the number of bytes that the memtables are guaranteed to accept before RocksDB flushes on its own.
    fn memtable_capacity_bytes(&self) -> usize {
        self.write_buffer_bytes.min(self.write_buffers_total_bytes / 2)
    }
}

impl<'a> RocksChanges<'a> {
    fn new(database: &'a LedgerDatabase, write_batch_bytes_max: usize, write_options: &WriteOptions<'a>) -> Self {
        let families = Table::ALL.map(|table| database.column_family(table));
        let capacity = write_options.estimated_bytes.min(write_batch_bytes_max);
        let mut no_wal_options = rocksdb::WriteOptions::default();
        no_wal_options.disable_wal(true);
        // Enable insert hints, because rows arrive sorted and each is inserted next to the previous row.
        no_wal_options.set_memtable_insert_hint_per_batch(true);
        Self {
            database,
            column_families: families,
            batch: WriteBatch::with_capacity_bytes(capacity),
            buffered_bytes: 0,
            write_batch_bytes_max,
            write_batch_started_at: Instant::now(),
            has_multiple_write_batches: false,
            written_bytes: 0,
            no_wal_options,
            pause_between_write_batches: write_options.pause_between_write_batches,
            write_result: Ok(()),
        }
    }

    /// Reserves space for a row of `row_bytes` bytes. If the row does not fit into the current `WriteBatch`, that batch
    /// is written first, because growing it would copy its contents.
    fn reserve_row_space(&mut self, row_bytes: usize) {
        let bytes = row_bytes + ROW_OVERHEAD_BYTES;
        if self.buffered_bytes > 0 && self.buffered_bytes + bytes > self.write_batch_bytes_max {
            if !std::mem::replace(&mut self.has_multiple_write_batches, true) {
                self.batch.put_cf(self.column_family(Table::Meta), INCOMPLETE_WRITE_KEY, []);
            }
            self.write_buffered_rows(self.write_batch_bytes_max);
            (self.pause_between_write_batches)(WriteProgress {
                write_batch_duration: self.write_batch_started_at.elapsed(),
                written_bytes: self.written_bytes,
            });
            self.write_batch_started_at = Instant::now();
        }
        self.buffered_bytes += bytes;
        self.written_bytes += row_bytes;
    }

    /// Writes the buffered rows to RocksDB, and starts a new buffer with a capacity of `next_bytes`.
    fn write_buffered_rows(&mut self, next_bytes: usize) {
        let batch = std::mem::replace(&mut self.batch, WriteBatch::with_capacity_bytes(next_bytes));
        self.buffered_bytes = 0;
        // Skip this write batch if an earlier write batch failed, because a partial write must not become durable.
        if self.write_result.is_ok() {
            self.write_result = self
                .database
                .write_opt(batch, &self.no_wal_options)
                .map_err(self.database.fault_mapper("writing rows"));
        }
    }

    fn finish(mut self) -> Result<(), StorageFault> {
        if self.has_multiple_write_batches {
            self.batch.delete_cf(self.column_family(Table::Meta), INCOMPLETE_WRITE_KEY);
        }
        self.write_buffered_rows(0);
        self.write_result
    }

    fn column_family(&self, table: Table) -> &'a ColumnFamily {
        let position = Table::ALL.iter().position(|listed| *listed == table);
        position.and_then(|position| self.column_families.get(position).copied()).expect("every table is listed")
    }
}

impl KvChanges for RocksChanges<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.reserve_row_space(key.len() + value.len());
        self.batch.put_cf(self.column_family(table), key, value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.reserve_row_space(key.len());
        self.batch.delete_cf(self.column_family(table), key);
    }
}

impl fmt::Debug for RocksKv {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}

impl fmt::Debug for RocksInner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RocksKv").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl RocksInner {
    fn database(&self) -> RwLockReadGuard<'_, LedgerDatabase> {
        self.database.read()
    }

    fn allocate_database_number(&self) -> u64 {
        self.next_database_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Switches the store to the prepared database with this number. The old database is removed only after the
    /// `CURRENT_LEDGER` file durably points to the new database.
    fn switch_database(&self, database_number: u64) -> Result<(), StorageFault> {
        let root = self.directory.path();
        let prepared_path = database_path(root, database_number);
        assert_ne!(
            prepared_path,
            self.database().path,
            "a restore has a new generation, because the old one is removed"
        );
        let next = LedgerDatabase::open(prepared_path.clone(), false, self.options).inspect_err(|_| {
            // Remove the database that failed to open. Errors are ignored, because the next start removes the
            // directory.
            drop(directory::remove(&prepared_path));
        })?;
        let mut current = self.database.write();
        // If updating `CURRENT_LEDGER` fails, refuse all further writes, because it is unknown which database a restart
        // would open.
        self.sticky_write_fault.record_failure(write_current_database_pointer(root, database_number))?;
        let old_database = std::mem::replace(&mut *current, next);
        drop(current);
        let path = old_database.path.clone();
        drop(old_database);
        directory::remove(&path)
    }
}

impl LedgerDatabase {
    fn open(path: PathBuf, is_fresh: bool, options: KvOptions) -> Result<Self, StorageFault> {
        let mut database = Options::default();
        database.create_if_missing(is_fresh);
        database.create_missing_column_families(true);
        database.set_paranoid_checks(true);
        rocksdb_checksums::enable_file_checksums(&mut database);
        // Flush all tables atomically, so that the disk holds only complete writes even though RocksDB's write-ahead
        // log is disabled. Unflushed writes are recovered from the Raft log.
        database.set_atomic_flush(true);
        database.set_db_write_buffer_size(options.write_buffers_total_bytes);
        database.set_max_background_jobs(options.background_thread_count);
        pacing::limit_writes(&mut database, &path, options.write_bytes_per_second);
        let space_limit = pacing::CompactionSpaceLimit::install(&mut database, &path);
        database.set_keep_log_file_num(4);
        database.set_max_log_file_size(8 << 20);
        let cache = Cache::new_lru_cache(options.block_cache_bytes);
        let compaction_rules = CompactionRules::default();
        let families = Table::ALL.map(|table| {
            let mut family = table_options(table, &cache, options);
            compaction_rules.install_filter(table, &mut family);
            ColumnFamilyDescriptor::new(table.name(), family)
        });
        let database = DB::open_cf_descriptors(&database, &path, families)
            .map_err(|error| StorageFault::from_rocks_open(error, &path))?;
        let ledger_database = Self {
            database: Some(database),
            path,
            has_incomplete_write: AtomicBool::new(false),
            compaction_rules,
            _compaction_space_limit: space_limit,
        };
        if ledger_database
            .get_cf(ledger_database.column_family(Table::Meta), INCOMPLETE_WRITE_KEY)
            .map_err(ledger_database.fault_mapper("opening the ledger"))?
            .is_some()
        {
            return Err(StorageFault::corruption(
                &ledger_database.path,
                "the ledger",
                "only a part of its last write reached the disk",
            ));
        }
        Ok(ledger_database)
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        let start = IteratorMode::From(prefix.max(from), Direction::Forward);
        let mut rows = Vec::new();
        // Limit the iterator to the key prefix. Otherwise RocksDB would step over all deleted rows after the prefix,
        // only to find an irrelevant row.
        let mut read_options = ReadOptions::default();
        read_options.set_iterate_range(PrefixRange(prefix));
        read_options.fill_cache(!(UNCACHED_SCAN_ROWS_MIN..usize::MAX).contains(&limit));
        for row in self.iterator_cf_opt(self.column_family(table), read_options, start).take(limit) {
            let (key, value) = row.map_err(self.fault_mapper("scanning a table"))?;
            rows.push((key.into(), value.into()));
        }
        Ok(rows)
    }

    fn sync(&self) -> Result<(), StorageFault> {
        let families = Table::ALL.map(|table| self.column_family(table));
        self.flush_cfs_opt(&families, &FlushOptions::default()).map_err(self.fault_mapper("syncing the ledger"))
    }

    /// Creates a RocksDB checkpoint at `path`, which shares its SST files with the database.
    fn copy_to(&self, path: &Path) -> Result<(), StorageFault> {
        rocksdb::checkpoint::Checkpoint::new(self)
            .and_then(|checkpoint| checkpoint.create_checkpoint(path))
            .map_err(self.fault_mapper("writing a snapshot"))
    }

    fn column_family(&self, table: Table) -> &ColumnFamily {
        self.cf_handle(table.name()).expect("the database was opened with every table")
    }

    fn fault_mapper(&self, action: &'static str) -> impl Fn(rocksdb::Error) -> StorageFault + '_ {
        move |error| StorageFault::from_rocks(error, action, &self.path)
    }
}

impl Drop for LedgerDatabase {
    fn drop(&mut self) {
        if self.has_incomplete_write.load(Ordering::Relaxed) {
            std::mem::forget(self.database.take());
        }
    }
}

impl Deref for LedgerDatabase {
    type Target = DB;

    fn deref(&self) -> &DB {
        self.database.as_ref().expect("it is there until this is dropped")
    }
}

/// Returns block options that split indexes and filters into cached partitions of a few KB, with only their top level
/// pinned in memory. A cache miss then costs one small read instead of loading a whole filter of several megabytes.
fn partitioned_block_options(cache: &Cache) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_top_level_index_and_filter(true);
    blocks
}

/// Returns block options with a Bloom filter, for a table in which most lookups are for absent keys.
pub(crate) fn bloom_filter_block_options(cache: &Cache, bits_per_key: f64) -> BlockBasedOptions {
    let mut blocks = partitioned_block_options(cache);
    blocks.set_bloom_filter(bits_per_key, false);
    blocks
}

fn table_options(table: Table, cache: &Cache, options: KvOptions) -> Options {
    let mut blocks = partitioned_block_options(cache);
    let mut family = merges::compaction_options(table);
    // These tables are looked up by hash, mostly for absent keys, across several sorted runs. A Bloom filter with 16
    // bits per key resolves all but one in a thousand such lookups without reading a block.
    if matches!(table, Table::Unspent | Table::Transactions) {
        blocks = bloom_filter_block_options(cache, 16.0);
    }
    if table == Table::Unspent {
        // Use 1% of the write buffer for a Bloom filter, which avoids searching the memtable for absent keys.
        family.set_memtable_whole_key_filtering(true);
        family.set_memtable_prefix_bloom_ratio(0.01);
    }
    match table {
        // Leave level 0 uncompressed, because compaction soon rewrites its files.
        Table::Unspent | Table::Owners => {
            family.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
        }
        // Compress only the oldest sorted run of `Transactions`, which also holds the events of pruned history. The
        // other data is mostly hashes, and compressing it would take a fifth of the compaction time.
        Table::Transactions | Table::Spent => {
            family.set_compression_type(DBCompressionType::None);
            if table == Table::Transactions {
                family.set_bottommost_compression_type(DBCompressionType::Lz4);
            }
        }
        // Disable compression for tables with ascending keys, so that compaction can move their files to lower levels
        // without rewriting them.
        Table::Batches | Table::MerkleTiles | Table::Heads | Table::Attestations | Table::Meta => {
            family.set_compression_type(DBCompressionType::None);
        }
    }
    family.set_write_buffer_size(options.write_buffer_bytes);
    family.set_arena_block_size(MEMTABLE_BLOCK_BYTES.min(options.write_buffer_bytes / 8));
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    family.set_block_based_table_factory(&blocks);
    family
}

fn database_path(root: &Path, database_number: u64) -> PathBuf {
    root.join(format!("{DATABASE_DIRECTORY_PREFIX}{database_number}"))
}

fn write_current_database_pointer(root: &Path, database_number: u64) -> Result<(), StorageFault> {
    directory::replace_file(
        &root.join(CURRENT_DATABASE_FILE),
        format!("{DATABASE_DIRECTORY_PREFIX}{database_number}\n").as_bytes(),
    )
}

/// Reads the number of the current `ledger-<n>/` database from the `CURRENT_LEDGER` file. Returns 1 for an
/// uninitialised directory without that file.
fn current_database_number(directory: &LockedDirectory) -> Result<u64, StorageFault> {
    let file = directory.path().join(CURRENT_DATABASE_FILE);
    let Some(content) = directory::read_optional(&file)? else {
        let missing = || StorageFault::corruption(&file, "the pointer to the current ledger", "the file is missing");
        return if directory.is_uninitialised() { Ok(1) } else { Err(missing()) };
    };
    let number = std::str::from_utf8(&content).ok().and_then(|text| {
        let number: u64 = text.strip_prefix(DATABASE_DIRECTORY_PREFIX)?.strip_suffix('\n')?.parse().ok()?;
        // Check that this database directory exists. All other database directories are deleted next, so a corrupt
        // number would destroy the data.
        let exists = directory.is_uninitialised() || database_path(directory.path(), number).is_dir();
        (exists && number.checked_add(1).is_some()).then_some(number)
    });
    number.ok_or_else(|| {
        StorageFault::corruption(
            &file,
            "the pointer to the current ledger",
            format!("{} is not a directory here", display_bytes(content.trim_ascii_end())),
        )
    })
}

/// Removes every `ledger-<n>/` directory except number `current`. A restore that is interrupted can leave either its
/// new or its old database behind.
fn remove_other_databases(root: &Path, current: u64) -> Result<(), StorageFault> {
    let current_name = format!("{DATABASE_DIRECTORY_PREFIX}{current}");
    for name in directory::list_names(root)?
        .into_iter()
        .filter(|name| name.starts_with(DATABASE_DIRECTORY_PREFIX) && *name != current_name)
    {
        directory::remove(&root.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_batch_does_not_fill_the_block_cache() -> Result<(), Box<dyn std::error::Error>> {
        let (path, row) = (tempfile::tempdir()?, vec![7; 1 << 20]);
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default())?;
        for (table, cached_mib) in [(Table::Batches, 0), (Table::MerkleTiles, 1)] {
            kv.write(WriteOptions::default(), &|rows| rows.put(table, b"key", &row))?;
            kv.sync()?;
            assert_eq!(kv.get(table, b"key")?.as_deref(), Some(&row[..]));
            let database = kv.inner.database();
            let cached = database.property_int_value_cf(database.column_family(table), "rocksdb.block-cache-usage")?;
            assert_eq!(cached.map(|bytes| bytes >> 20), Some(cached_mib), "{table:?}");
        }
        Ok(())
    }
}
