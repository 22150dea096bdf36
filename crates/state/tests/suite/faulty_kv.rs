//! A wrapper around the RocksDB store that adds test hooks and fault injection.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use seams::sync::Mutex;
use storage::{
    KvChanges, KvOptions, KvStore, Manifest, RocksKv, RowExpiry, SnapshotSink, SnapshotSource, StorageFault, Table,
    WriteOptions, WriteProgress,
};

/// A key-value store wrapper for tests. It can run hooks during reads and checkpoints, fail scans and writes, and make
/// a write appear large and slow.
pub(crate) struct FaultyKv {
    kv: Arc<RocksKv>,
    /// A hook that runs after each read, except for reads made by the hook itself.
    pub(crate) after_read_hook: Mutex<Option<Box<dyn FnMut() + Send>>>,
    pub(crate) checkpoint_hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    pub(crate) should_fail_next_scan: AtomicBool,
    pub(crate) should_fail_writes: AtomicBool,
    pub(crate) extra_write_pause_count: AtomicUsize,
}

impl FaultyKv {
    pub(crate) fn new(path: &Path) -> Arc<Self> {
        Self::wrap(Arc::new(RocksKv::open(path, b"test", KvOptions::default()).unwrap()))
    }

    pub(crate) fn wrap(kv: Arc<RocksKv>) -> Arc<Self> {
        Arc::new(Self {
            kv,
            after_read_hook: Mutex::new(None),
            checkpoint_hook: Mutex::new(None),
            should_fail_next_scan: AtomicBool::new(false),
            should_fail_writes: AtomicBool::new(false),
            extra_write_pause_count: AtomicUsize::new(0),
        })
    }

    fn run_read_hook<T>(&self, result: T) -> T {
        if let Some(mut hook) = self.after_read_hook.try_lock() {
            hook.iter_mut().for_each(|hook| hook());
        }
        result
    }

    fn check_writes(&self) -> Result<(), StorageFault> {
        if self.should_fail_writes.load(Ordering::Relaxed) { Err(StorageFault::EngineClosed) } else { Ok(()) }
    }
}

impl std::fmt::Debug for FaultyKv {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("FaultyKv")
    }
}

impl KvStore for FaultyKv {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        self.run_read_hook(self.kv.get(table, key))
    }

    fn get_many(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageFault> {
        self.run_read_hook(self.kv.get_many(table, keys))
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        if self.should_fail_next_scan.swap(false, Ordering::Relaxed) {
            return Err(StorageFault::EngineClosed);
        }
        self.run_read_hook(self.kv.scan(table, prefix, from, limit))
    }

    fn write(&self, write_options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.check_writes()?;
        while self.extra_write_pause_count.load(Ordering::Relaxed) > 0 {
            (write_options.pause_between_write_batches)(WriteProgress {
                write_batch_duration: Duration::from_secs(3_600),
                written_bytes: 1 << 40,
            });
            self.extra_write_pause_count.fetch_sub(1, Ordering::Relaxed);
        }
        self.kv.write(write_options, emit)
    }

    fn sync(&self) -> Result<(), StorageFault> {
        self.check_writes()?;
        self.kv.sync()
    }

    fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        self.kv.set_row_expiry(table, expiry)
    }

    fn checkpoint(
        &self,
        label: Bytes,
        on_taken: Box<dyn FnOnce() + '_>,
    ) -> Result<Arc<dyn SnapshotSource>, StorageFault> {
        let checkpoint = self.kv.checkpoint(label, on_taken)?;
        if let Some(during_checkpoint) = self.checkpoint_hook.lock().take() {
            during_checkpoint();
        }
        Ok(checkpoint)
    }

    fn create_detached_tables(
        &self,
        content: storage::InitialTableContent<'_>,
    ) -> Result<Box<dyn storage::DetachedTables>, StorageFault> {
        self.kv.create_detached_tables(content)
    }

    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault> {
        self.kv.newest_checkpoint()
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault> {
        self.kv.begin_restore(manifest)
    }

    fn scrub_items(&self) -> Result<Vec<storage::ScrubItem>, StorageFault> {
        Ok(Vec::new())
    }

    fn read_cache_file(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        self.kv.read_cache_file(name, offset, length)
    }

    fn write_cache_file(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        self.kv.write_cache_file(name, offset, bytes)
    }

    fn remove_cache_file(&self, name: &str) -> Result<(), StorageFault> {
        self.kv.remove_cache_file(name)
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        self.kv.bytes_on_disk()
    }
}
