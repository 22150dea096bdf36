//! Postpones compactions whose output would not fit on the disk.
//!
//! A compaction deletes its input only when it has finished. A large one could otherwise take the space that the log
//! and the flushes need, however early the node stops accepting transactions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rocksdb_checksums::CompactionBudget;

use crate::directory;

/// The space that compactions leave free. On a disk with less than twice as much, they leave half of what is free.
const SPARED_BYTES: u64 = 1 << 30;
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a database's compactions within the free space of its disk, until it is dropped.
pub(crate) struct CompactionSpaceLimit {
    _budget: Arc<CompactionBudget>,
}

impl CompactionSpaceLimit {
    /// Applies the limit to the database that will be opened in `path` with `options`.
    pub(crate) fn install(options: &mut rocksdb::Options, path: &Path) -> Self {
        let budget = Arc::new(CompactionBudget::install(options));
        // Measure the parent directory, because a new database has no directory yet.
        let directory = PathBuf::from(path.parent().unwrap_or(path));
        let refresh = move |budget: &CompactionBudget| {
            budget.set_bytes(directory::available_bytes(&directory).map_or(u64::MAX, allowed_bytes));
        };
        refresh(&budget);
        let watched = Arc::downgrade(&budget);
        let run = move || {
            while watched.upgrade().map(|budget| refresh(&budget)).is_some() {
                thread::sleep(REFRESH_INTERVAL);
            }
        };
        // If the thread cannot start, lift the limit, which would otherwise shrink as the database grows.
        if thread::Builder::new().name("compaction-space".to_owned()).spawn(run).is_err() {
            budget.set_bytes(u64::MAX);
        }
        Self { _budget: budget }
    }
}

fn allowed_bytes(available_bytes: u64) -> u64 {
    available_bytes - (available_bytes / 2).min(SPARED_BYTES)
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options};

    use super::*;

    #[test]
    fn compactions_leave_a_gibibyte_or_half_of_the_free_space() {
        assert_eq!([0, 100 << 20, 2 << 30, 50 << 30].map(allowed_bytes), [0, 50 << 20, 1 << 30, 49 << 30]);
    }

    #[test]
    fn a_compaction_beyond_the_budget_waits_while_flushes_continue() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_level_zero_file_num_compaction_trigger(2);
        let budget = CompactionBudget::install(&mut options);
        budget.set_bytes(0);
        let database = DB::open(&options, directory.path())?;
        for value in 0..3 {
            database.put(b"key", [value])?;
            database.flush()?;
        }
        // RocksDB counts each postponed compaction as a background error.
        while database.property_int_value(rocksdb::properties::BACKGROUND_ERRORS)? == Some(0) {
            thread::yield_now();
        }
        let level0_file_count = || database.property_int_value(rocksdb::properties::num_files_at_level(0));
        assert_eq!(level0_file_count()?, Some(3));
        budget.set_bytes(1 << 20);
        database.wait_for_compact(&rocksdb::WaitForCompactOptions::default())?;
        assert_eq!(level0_file_count()?, Some(0));
        Ok(())
    }
}
