//! One table of opaque rows in RocksDB, filled in bulk and read by key.
//!
//! The table lives in a temporary directory, and is never reopened from there. Rows that must persist are saved as a
//! checkpoint. Saving and opening both hard-link the table files, so neither takes longer as the table grows.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fmt, fs, io};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    Cache, DB, DBCompactionStyle, DBCompressionType, IngestExternalFileOptions, IteratorMode, Options, SstFileWriter,
};
use seams::files::SYNC_STEP_BYTES;
use seams::saturating;
use seams::scratch::ScratchDirectory;

use crate::kv::{CompactionRules, KvOptions, RowExpiry, Table, bloom_filter_block_options};
use crate::pacing::{self, CompactionRateLimiter, PacedDeletion};

/// The base size of the cache for indexes, filters and blocks. The cache grows with the row count, because every lookup
/// reads the disk several times once the filters no longer fit.
const CACHE_BYTES_MIN: usize = 16 << 20;
const CACHE_BYTES_MAX: usize = 512 << 20;
/// Filter bits per row. Compacted files bypass the page cache, so each false positive costs a disk read.
const BLOOM_FILTER_BITS_PER_ROW: u8 = 14;
/// The number of sorted runs that triggers compaction. A lookup queries the filter of every run.
const COMPACTION_TRIGGER_SORTED_RUNS: i32 = 6;

/// A key and its value.
type Row = (Box<[u8]>, Box<[u8]>);

/// A table in a temporary directory, which is removed when the table is dropped.
pub struct ScratchTable {
    parent_directory: PathBuf,
    options: Options,
    cache: Cache,
    rate_limiter: CompactionRateLimiter,
    /// The database, which is created when the first rows are added so that an empty table uses no disk space. `DB`
    /// comes first in the tuple, so that it is closed before its directory is removed.
    database: OnceLock<(DB, PacedDeletion, ScratchDirectory)>,
}

impl ScratchTable {
    /// Opens a table under `parent`. The table is empty, or starts with the rows in the directory `saved`. Both
    /// directories must be on the same file system. Compaction drops the rows that `expiry` matches.
    ///
    /// # Errors
    /// The saved table is missing or corrupt.
    pub fn open(parent: &Path, saved: Option<&Path>, expiry: RowExpiry) -> io::Result<Self> {
        let cache = Cache::new_lru_cache(CACHE_BYTES_MIN);
        let compaction_rules = CompactionRules::default();
        compaction_rules.set_expiry(Table::Transactions, expiry);
        let options = database_options(&compaction_rules, &cache);
        let table = Self {
            parent_directory: parent.to_owned(),
            options,
            cache,
            rate_limiter: compaction_rules.rate_limiter,
            database: OnceLock::new(),
        };
        if saved.is_some() {
            table.resize_cache(table.get_or_open_database(saved)?).map_err(io::Error::other)?;
        }
        Ok(table)
    }

    /// Reads one row.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.database.get().map_or(Ok(None), |(database, ..)| database.get(key).map_err(io::Error::other))
    }

    /// Adds rows with distinct keys, in any order.
    ///
    /// # Errors
    /// The disk fails, or `rows` contains a duplicate key.
    pub fn add(&self, mut rows: Vec<(&[u8], &[u8])>) -> io::Result<()> {
        rows.sort_unstable();
        if rows.is_empty() {
            Ok(())
        } else {
            self.ingest(self.get_or_open_database(None)?, &rows).map_err(io::Error::other)
        }
    }

    /// All rows, in key order.
    pub fn rows(&self) -> impl Iterator<Item = io::Result<Row>> + '_ {
        let rows = self.database.get().into_iter().flat_map(|(database, ..)| database.iterator(IteratorMode::Start));
        rows.map(|row| row.map_err(io::Error::other))
    }

    /// Saves the rows in a new directory.
    ///
    /// # Errors
    /// The disk fails, or the directory already exists.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        Checkpoint::new(self.get_or_open_database(None)?)
            .and_then(|checkpoint| checkpoint.create_checkpoint(directory))
            .map_err(io::Error::other)
    }

    fn get_or_open_database(&self, saved: Option<&Path>) -> io::Result<&DB> {
        if let Some((database, ..)) = self.database.get() {
            return Ok(database);
        }
        let directory = ScratchDirectory::below(&self.parent_directory)?;
        for file in saved.map(fs::read_dir).transpose()?.into_iter().flatten() {
            let file = file?;
            let (from, to) = (file.path(), directory.path().join(file.file_name()));
            // Only SST files are immutable and safe to hard-link. Other files are copied.
            if from.extension().is_none_or(|extension| extension != "sst") || fs::hard_link(&from, &to).is_err() {
                fs::copy(from, to)?;
            }
        }
        let mut options = self.options.clone();
        options.create_if_missing(saved.is_none());
        pacing::limit_writes(
            &mut options,
            &directory.path().join("incoming"),
            KvOptions::default().write_bytes_per_second,
        );
        let database = DB::open(&options, directory.path()).map_err(io::Error::other)?;
        Ok(&self.database.get_or_init(|| (database, PacedDeletion::for_directory(directory.path()), directory)).0)
    }

    /// Adds sorted rows as one table file, which costs less than passing them through a memtable.
    fn ingest(&self, database: &DB, rows: &[(&[u8], &[u8])]) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let path = database.path().join("incoming");
        let mut file = SstFileWriter::create(&self.options);
        file.open(&path)?;
        // Sync the file periodically through a second handle, because `SstFileWriter` ignores the database's rate limit
        // and writes through the page cache.
        let (sync_handle, mut bytes) = (fs::File::open(&path)?, 0);
        for (key, value) in rows {
            file.put(key, value)?;
            let steps_before = bytes / SYNC_STEP_BYTES;
            bytes += key.len() + value.len();
            if bytes / SYNC_STEP_BYTES > steps_before {
                sync_handle.sync_data()?;
            }
        }
        file.finish()?;
        let mut ingest_options = IngestExternalFileOptions::default();
        ingest_options.set_move_files(true);
        database.ingest_external_file_opts(&ingest_options, vec![path])?;
        // Compacted runs leave level 0, so the number of files there is the compaction backlog.
        let runs = database.property_int_value(rocksdb::properties::num_files_at_level(0))?;
        self.rate_limiter.record_ingest(database.path(), bytes, runs.unwrap_or_default());
        Ok(self.resize_cache(database)?)
    }

    fn resize_cache(&self, database: &DB) -> Result<(), rocksdb::Error> {
        let rows = database.property_int_value(rocksdb::properties::ESTIMATE_NUM_KEYS)?.unwrap_or_default();
        self.cache.clone().set_capacity(cache_bytes(rows));
        Ok(())
    }
}

/// Returns the cache size for this many rows: the base size, the rows' filters, and 20% more for filters that a
/// compaction is replacing.
fn cache_bytes(rows: u64) -> usize {
    let filter_bytes = saturating::to_usize(rows / 8 * u64::from(BLOOM_FILTER_BITS_PER_ROW));
    filter_bytes.saturating_add(filter_bytes / 5 + CACHE_BYTES_MIN).min(CACHE_BYTES_MAX)
}

fn database_options(compaction_rules: &CompactionRules, cache: &Cache) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&bloom_filter_block_options(cache, BLOOM_FILTER_BITS_PER_ROW.into()));
    options.set_compaction_style(DBCompactionStyle::Universal);
    options.set_level_zero_file_num_compaction_trigger(COMPACTION_TRIGGER_SORTED_RUNS);
    // Disable compression, because the rows consist mostly of hashes.
    options.set_compression_type(DBCompressionType::None);
    options.set_target_file_size_base(1 << 30);
    options.set_max_open_files(512);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(8 << 20);
    compaction_rules.install_filter(Table::Transactions, &mut options);
    options
}

impl fmt::Debug for ScratchTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ScratchTable").field("parent", &self.parent_directory).finish_non_exhaustive()
    }
}
