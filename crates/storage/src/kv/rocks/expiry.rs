//! Drops expired rows, by deleting files that hold only expired keys and by filtering the remaining rows during
//! compaction.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::Arc;

use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{BottommostLevelCompaction, CompactOptions, CompactionDecision, Options};
use seams::priority::Priority;
use seams::sync::RwLock;

use super::{LedgerDatabase, RocksKv, merges};
use crate::pacing::{CompactionRateLimiter, CompactionThrottle};
use crate::{RowExpiry, StorageFault, Table};

/// The maximum number of expired files deleted from a table at a time, which limits how long the caller blocks.
/// Deletion still keeps up, because a flush adds only one file.
const FILES_PER_DELETION_MAX: usize = 16;
const FILTER_NAME: &CStr = c"expired";

/// The rules that RocksDB's compaction threads apply: which rows of each table have expired, and how fast compaction
/// may run.
#[derive(Clone, Default)]
pub(crate) struct CompactionRules {
    expiry_by_table: Arc<RwLock<BTreeMap<Table, Arc<RowExpiry>>>>,
    pub(crate) rate_limiter: CompactionRateLimiter,
}

impl CompactionRules {
    /// Sets a table's row expiry, and returns the previous expiry.
    pub(crate) fn set_expiry(&self, table: Table, expiry: RowExpiry) -> Option<Arc<RowExpiry>> {
        self.expiry_by_table.write().insert(table, Arc::new(expiry))
    }

    /// Installs a compaction filter that drops the table's expired rows and paces its compactions.
    pub(crate) fn install_filter(&self, table: Table, options: &mut Options) {
        options.set_compaction_filter_factory(ExpiryFilterFactory { table, compaction_rules: self.clone() });
    }
}

struct ExpiryFilterFactory {
    table: Table,
    compaction_rules: CompactionRules,
}

impl CompactionFilterFactory for ExpiryFilterFactory {
    type Filter = ExpiryFilter;

    /// Creates the filter for a compaction, and lowers the priority of its thread unless the compaction is manual.
    /// RocksDB itself offers only the lowest priority, at which compactions would starve.
    fn create(&mut self, context: CompactionFilterContext) -> ExpiryFilter {
        if !context.is_manual_compaction {
            Priority::Background.apply_to_thread();
        }
        let expiry = self.compaction_rules.expiry_by_table.read().get(&self.table).cloned();
        ExpiryFilter {
            expiry,
            throttle: (!context.is_manual_compaction).then(|| self.compaction_rules.rate_limiter.begin_compaction()),
        }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

/// A RocksDB compaction filter that drops expired rows. It uses the expiry rule that was in force when the compaction
/// started.
struct ExpiryFilter {
    expiry: Option<Arc<RowExpiry>>,
    throttle: Option<CompactionThrottle>,
}

impl CompactionFilter for ExpiryFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if let Some(throttle) = &mut self.throttle {
            throttle.throttle_row(key.len() + value.len());
        }
        let has_expired = self.expiry.as_ref().is_some_and(|expiry| expiry.is_expired(key, value));
        if has_expired { CompactionDecision::Remove } else { CompactionDecision::Keep }
    }

    fn name(&self) -> &CStr {
        FILTER_NAME
    }
}

impl LedgerDatabase {
    pub(super) fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        if let RowExpiry::BeforeKey(first) = &expiry {
            self.remove_files_before(table, first).map_err(self.fault_mapper("removing pruned history"))?;
        }
        let before = self.compaction_rules.set_expiry(table, expiry);
        if before.is_none() && merges::is_history_table(table) {
            let period = merges::periodic_compaction_seconds().to_string();
            let set = self.set_options_cf(
                self.column_family(table),
                &[merges::EXPIRY_COMPACTION_OPTION, ("periodic_compaction_seconds", &period)],
            );
            set.map_err(self.fault_mapper("preparing to remove pruned history"))?;
        }
        Ok(())
    }

    fn remove_files_before(&self, table: Table, first: &[u8]) -> Result<(), rocksdb::Error> {
        // Skip level 0, because RocksDB cannot delete level-0 files by key range.
        let files =
            self.live_files()?.into_iter().filter(|file| file.column_family_name == table.name() && file.level > 0);
        let mut ends: Vec<Vec<u8>> =
            files.filter_map(|file| file.end_key).filter(|end| end.as_slice() < first).collect();
        ends.sort_unstable();
        ends.truncate(FILES_PER_DELETION_MAX);
        ends.pop().map_or(Ok(()), |last| self.delete_file_in_range_cf(self.column_family(table), Vec::new(), last))
    }
}

impl RocksKv {
    /// Compacts all files of a table now, which removes all of its expired rows.
    pub fn compact(&self, table: Table) {
        let (database, mut options) = (self.inner.database(), CompactOptions::default());
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        database.compact_range_cf_opt(database.column_family(table), None::<&[u8]>, None::<&[u8]>, &options);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KvOptions, KvStore, WriteOptions};

    #[test]
    fn expired_files_are_deleted_a_few_at_a_time_without_compaction() -> Result<(), Box<dyn std::error::Error>> {
        let path = tempfile::tempdir()?;
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default())?;
        let mut only_moved = CompactOptions::default();
        only_moved.set_bottommost_level_compaction(BottommostLevelCompaction::Skip);
        for file in 0..20_u8 {
            kv.write(WriteOptions::default(), &|rows| {
                (0..2).for_each(|row| rows.put(Table::Batches, &[file, row], &[]))
            })?;
            kv.sync()?;
            let database = kv.inner.database();
            database.compact_range_cf_opt(
                database.column_family(Table::Batches),
                Some([file]),
                Some([file + 1]),
                &only_moved,
            );
        }
        let first = || kv.scan(Table::Batches, &[], &[], 1).map(|rows| rows[0].0.to_vec());
        for expected in [[16, 0], [18, 0], [18, 0]] {
            kv.set_row_expiry(Table::Batches, RowExpiry::BeforeKey(vec![18, 1]))?;
            assert_eq!(first()?, expected);
        }
        kv.compact(Table::Batches);
        assert_eq!(first()?, [18, 1]);
        Ok(())
    }
}
