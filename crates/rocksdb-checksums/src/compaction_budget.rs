//! Limits the size of compactions through RocksDB's `SstFileManager`.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options};

/// The size limit of the database. RocksDB checks compactions only if there is one, but also fails flushes at that
/// limit. It is therefore out of reach, and the compaction buffer takes up all of it except the budget.
const DATABASE_BYTES_MAX: u64 = 1 << 62;

/// The number of bytes that a database's compactions may write. RocksDB retries a larger compaction every second.
#[derive(Debug)]
pub struct CompactionBudget(*mut ffi::rocksdb_sst_file_manager_t);

// SAFETY: the pointer is owned, and the file manager locks its own mutex in every call.
unsafe impl Send for CompactionBudget {}
// SAFETY: as for `Send`.
unsafe impl Sync for CompactionBudget {}

impl CompactionBudget {
    /// Creates an unlimited budget for the database that is opened with `options`.
    pub fn install(options: &mut Options) -> Self {
        // SAFETY: the default environment is static, so its wrapper can be destroyed. `options` is borrowed
        // exclusively, and copies the manager's shared pointer.
        unsafe {
            let environment = ffi::rocksdb_create_default_env();
            let manager = ffi::rocksdb_sst_file_manager_create(environment);
            ffi::rocksdb_env_destroy(environment);
            ffi::rocksdb_sst_file_manager_set_max_allowed_space_usage(manager, DATABASE_BYTES_MAX);
            ffi::rocksdb_options_set_sst_file_manager(options.as_raw_ptr(), manager);
            Self(manager)
        }
    }

    /// Allows compactions to add `bytes` to the current size of the database.
    pub fn set_bytes(&self, bytes: u64) {
        // SAFETY: the manager lives as long as `self`.
        unsafe {
            let used_bytes = ffi::rocksdb_sst_file_manager_get_total_size(self.0);
            let buffer_bytes = DATABASE_BYTES_MAX.saturating_sub(used_bytes).saturating_sub(bytes);
            ffi::rocksdb_sst_file_manager_set_compaction_buffer_size(self.0, buffer_bytes);
        }
    }
}

impl Drop for CompactionBudget {
    fn drop(&mut self) {
        // SAFETY: this frees only the wrapper's shared pointer, and the database holds its own.
        unsafe { ffi::rocksdb_sst_file_manager_destroy(self.0) }
    }
}
