//! The compaction settings of each table.
//!
//! Each flush adds a small file whose keys span the whole table. Unspent outputs are short-lived and read constantly,
//! so their tables are compacted into few sorted runs.
//!
//! History is written once and seldom read, so its sorted runs are merged only when about twelve have the same size. A
//! history row is therefore rewritten only once each time the ledger grows about twelvefold.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use rocksdb::{DBCompactionStyle, Options};

use super::LedgerDatabase;
use crate::Table;

/// The number of sorted runs at which compaction begins in the tables of unspent outputs.
const UNSPENT_TABLE_SORTED_RUNS_MAX: i32 = 8;
/// The base level size and target file size of the `Meta`, `MerkleTiles` and `Attestations` tables. Each flush overlaps
/// several key ranges of these tables, so RocksDB's default level size would cause 256 MiB to be rewritten after every
/// fourth flush.
const BASE_LEVEL_BYTES: u64 = 8 << 20;
/// The range from which each process randomly picks how many sorted runs of a history table to merge at once. The
/// randomness prevents all replicas from compacting at the same time.
const SORTED_RUNS_PER_MERGE_RANGE: Range<u8> = 12..17;
/// The number of sorted runs in a history table beyond which the newest runs are merged regardless of their sizes.
const HISTORY_TABLE_SORTED_RUNS_MAX: i32 = 36;
/// The number of sorted runs at which RocksDB slows down writes. It exceeds the number of runs that accumulate during
/// the largest compaction.
const WRITE_SLOWDOWN_SORTED_RUNS: i32 = 100;
/// The number of sorted runs at which a table's compaction is overdue.
const OVERDUE_SORTED_RUNS: i32 = 2 * HISTORY_TABLE_SORTED_RUNS_MAX;
const _: () = assert!(
    OVERDUE_SORTED_RUNS < WRITE_SLOWDOWN_SORTED_RUNS,
    "compaction begins long before flushes are slowed down"
);
/// The compaction option for a table whose rows expire: all runs are merged when the newer runs are twice as large as
/// the oldest. Only such a full compaction frees the oldest run's disk space.
pub(super) const EXPIRY_COMPACTION_OPTION: (&str, &str) =
    ("compaction_options_universal", "{max_size_amplification_percent=200}");

/// Returns whether the table is a history table: its rows are immutable, and are not inserted in key order.
pub(super) fn is_history_table(table: Table) -> bool {
    matches!(table, Table::Transactions | Table::Spent)
}

impl LedgerDatabase {
    /// Returns the compaction backlog: the number of excess level-0 files in the table that is furthest behind.
    pub(super) fn excess_level0_file_count(&self) -> u64 {
        let surplus = |table| {
            let usual =
                if is_history_table(table) { HISTORY_TABLE_SORTED_RUNS_MAX } else { UNSPENT_TABLE_SORTED_RUNS_MAX };
            self.level0_file_count(table).saturating_sub(usual.unsigned_abs().into())
        };
        Table::ALL.into_iter().map(surplus).max().unwrap_or_default()
    }

    /// Returns the size of the largest table that must be compacted before RocksDB slows down writes.
    pub(super) fn overdue_compaction_bytes(&self) -> u64 {
        let is_overdue = |table: &Table| self.level0_file_count(*table) >= OVERDUE_SORTED_RUNS.unsigned_abs().into();
        let bytes = |table| self.table_property(table, rocksdb::properties::LIVE_SST_FILES_SIZE);
        Table::ALL.into_iter().filter(is_overdue).map(bytes).max().unwrap_or_default()
    }

    fn level0_file_count(&self, table: Table) -> u64 {
        self.table_property(table, rocksdb::properties::num_files_at_level(0))
    }

    fn table_property(&self, table: Table, name: impl rocksdb::CStrLike) -> u64 {
        self.property_int_value_cf(self.column_family(table), name).ok().flatten().unwrap_or_default()
    }
}

/// Returns a table's base column family options, which configure its compaction.
pub(super) fn compaction_options(table: Table) -> Options {
    let mut family = if is_history_table(table) { history_table_compaction_options() } else { Options::default() };
    if matches!(table, Table::Unspent | Table::Owners) {
        family.set_compaction_style(DBCompactionStyle::Universal);
        family.set_level_zero_file_num_compaction_trigger(UNSPENT_TABLE_SORTED_RUNS_MAX);
    }
    if matches!(table, Table::Meta | Table::MerkleTiles | Table::Attestations) {
        family.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
        family.set_target_file_size_base(BASE_LEVEL_BYTES);
    }
    // Slow down writes only if there are too many sorted runs, and not because of pending compaction bytes, which grow
    // with the ledger. All tables are flushed together, so a write stall in any table would stall the log.
    family.set_level_zero_slowdown_writes_trigger(WRITE_SLOWDOWN_SORTED_RUNS);
    family.set_level_zero_stop_writes_trigger(2 * WRITE_SLOWDOWN_SORTED_RUNS);
    family.set_soft_pending_compaction_bytes_limit(0);
    family.set_hard_pending_compaction_bytes_limit(0);
    family.set_level_compaction_dynamic_level_bytes(true);
    // Disable TTL and periodic compaction. With their defaults, all replicas would rewrite all history at the same time
    // after 30 days.
    family.set_ttl(0);
    family.set_periodic_compaction_seconds(0);
    family
}

/// Returns a random interval of 30 to 40 days for periodic compaction, which drops expired rows even if the ledger
/// hardly grows.
pub(super) fn periodic_compaction_seconds() -> u64 {
    const SECONDS_PER_DAY: u64 = 86_400;
    30 * SECONDS_PER_DAY + RandomState::new().hash_one(0) % (10 * SECONDS_PER_DAY)
}

fn history_table_compaction_options() -> Options {
    let [random, ..] = RandomState::new().hash_one(0).to_le_bytes();
    let width = i32::from(
        SORTED_RUNS_PER_MERGE_RANGE.start
            + random % (SORTED_RUNS_PER_MERGE_RANGE.end - SORTED_RUNS_PER_MERGE_RANGE.start),
    );
    // Pass these options as a string, because the Rust bindings have no setter for `max_read_amp`, the limit on sorted
    // runs.
    let text = format!(
        "compaction_options_universal={{min_merge_width={width};max_merge_width={width};max_read_amp={HISTORY_TABLE_SORTED_RUNS_MAX};\
         max_size_amplification_percent={}}}",
        i32::MAX
    );
    let mut family = Options::default().get_options_from_string(text).expect("RocksDB knows these options");
    family.set_compaction_style(DBCompactionStyle::Universal);
    family.set_level_zero_file_num_compaction_trigger(width);
    family
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeMap;

    use rocksdb::WaitForCompactOptions;

    use super::*;
    use crate::{KvOptions, KvStore, RocksKv, RowExpiry, WriteOptions};

    const ROWS_PER_FLUSH: u32 = 32;

    /// Flushes `flushes` times, and returns the average number of times that compaction rewrote a row and the final
    /// number of files.
    fn measure_rewrites(table: Table, flushes: u32, expiry: Option<RowExpiry>) -> (f64, usize) {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        expiry.into_iter().for_each(|expiry| kv.set_row_expiry(table, expiry).unwrap());
        let (mut merged, mut files) = (BTreeMap::new(), Vec::new());
        for flush in 0..flushes {
            // Use large, incompressible rows, so that a compaction's output is as large as its input files.
            let mut random = vec![[0; 4_096]; usize::try_from(ROWS_PER_FLUSH).unwrap()];
            blake3::Hasher::new().update(&flush.to_be_bytes()).finalize_xof().fill(random.as_flattened_mut());
            let write =
                |rows: &mut dyn crate::KvChanges| random.iter().for_each(|row| rows.put(table, &row[..32], row));
            kv.write(WriteOptions::default(), &write).unwrap();
            kv.sync().unwrap();
            kv.inner.database().wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            files = kv.inner.database().live_files().unwrap();
            let rows = files.iter().map(|file| (file.name.clone(), u32::try_from(file.num_entries).unwrap()));
            merged.extend(rows.filter(|(_, rows)| *rows > ROWS_PER_FLUSH));
        }
        (f64::from(merged.values().sum::<u32>()) / f64::from(flushes * ROWS_PER_FLUSH), files.len())
    }

    #[test]
    fn history_rows_are_rewritten_at_most_once_in_a_hundred_flushes() {
        let (unspent, _) = measure_rewrites(Table::Unspent, 100, None);
        for table in [Table::Transactions, Table::Spent] {
            let (history, files) = measure_rewrites(table, 100, None);
            assert!(history <= 1.0 && unspent > 1.5 && files < 25, "{history} against {unspent}, in {files} files");
        }
    }

    #[test]
    fn small_flushes_do_not_rewrite_a_large_meta_table() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let large_files_after = |keys: &[u16], flushes| {
            for _ in 0..flushes {
                let write = |rows: &mut dyn crate::KvChanges| {
                    keys.iter().for_each(|key| rows.put(Table::Meta, &key.to_be_bytes(), &[0; 4_096]))
                };
                kv.write(WriteOptions::default(), &write).unwrap();
                kv.sync().unwrap();
                kv.inner.database().wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            }
            let files = kv.inner.database().live_files().unwrap().into_iter();
            files
                .filter(|file| file.num_entries > 2)
                .map(|file| (file.name, file.num_entries))
                .collect::<BTreeMap<_, _>>()
        };
        large_files_after(&Vec::from_iter(1..4_000), 1);
        let settled = large_files_after(&[0, u16::MAX], 4);
        assert!(settled.values().sum::<u64>() >= 3_999);
        assert_eq!(large_files_after(&[0, u16::MAX], 12), settled);
    }

    #[test]
    fn only_a_table_with_expired_rows_is_rewritten_because_of_its_age() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let periods = || {
            let database = kv.inner.database().path.clone();
            let names = crate::directory::list_names(&database).unwrap();
            let newest = names.iter().filter(|name| name.starts_with("OPTIONS-")).max().unwrap();
            let options = std::fs::read_to_string(database.join(newest)).unwrap();
            // Skip the first column family, which is RocksDB's unused default.
            let settings =
                options.split("[CFOptions").skip(2).flat_map(str::lines).filter_map(|it| it.trim().split_once('='));
            let ages = settings.filter(|(name, _)| ["ttl", "periodic_compaction_seconds"].contains(name));
            ages.map(|(_, seconds)| seconds.parse::<u64>().unwrap() / 86_400).collect::<Vec<_>>()
        };
        assert_eq!(periods(), [0; 2 * Table::ALL.len()]);
        kv.set_row_expiry(Table::Spent, RowExpiry::BeforeKey(vec![1])).unwrap();
        assert!((30..40).contains(&periods().iter().sum::<u64>()));
    }

    #[test]
    fn enabling_row_expiry_also_compacts_the_oldest_sorted_run() {
        let (history, _) = measure_rewrites(Table::Transactions, 100, Some(RowExpiry::BeforeKey(Vec::new())));
        assert!(history > 1.0 && history < 2.5, "{history}");
    }
}
