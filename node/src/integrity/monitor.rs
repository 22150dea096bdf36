//! Wraps a store, so that every operation reports the corruption that it hits, and no corrupt snapshot leaves the node.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use blake3::Hasher;
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use storage::{
    DetachedTables, FileEntry, InitialTableContent, KvChanges, KvStore, Manifest, RowExpiry, ScrubItem, SnapshotSink,
    SnapshotSource, StorageFault, StoredDataKind, Table, WriteOptions,
};

use super::IntegrityTracker;

/// The maximum number of partly read files whose running hash a snapshot tracks. The limit exceeds the number of peers
/// and backups that read concurrently.
const IN_PROGRESS_FILE_HASHERS_MAX: usize = 8;

type KeyValuePairs = Vec<(Bytes, Bytes)>;

/// A wrapper around a key-value store or its `DetachedTables` that reports any corruption that an operation encounters.
#[derive(Debug)]
pub(super) struct MonitoredStore<T> {
    pub(super) inner: T,
    pub(super) integrity: IntegrityTracker,
}

impl<T> MonitoredStore<T> {
    fn report_if_corrupt<R>(&self, outcome: Result<R, StorageFault>) -> Result<R, StorageFault> {
        if is_injected(InjectedBug::CorruptReadUnreported) {
            return outcome;
        }
        outcome.inspect_err(|fault| self.integrity.report_fault(StoredDataKind::Tables, fault))
    }

    fn with_verification(&self, inner: Arc<dyn SnapshotSource>) -> Arc<dyn SnapshotSource> {
        if is_injected(InjectedBug::SnapshotSentUnverified) {
            return inner;
        }
        Arc::new(VerifyingSnapshot {
            inner,
            integrity: self.integrity.clone(),
            in_progress_file_hashers: Mutex::default(),
        })
    }
}

impl KvStore for MonitoredStore<Arc<dyn KvStore>> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        self.report_if_corrupt(self.inner.get(table, key))
    }

    fn get_many(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageFault> {
        self.report_if_corrupt(self.inner.get_many(table, keys))
    }

    fn scan(&self, table: Table, prefix: &[u8], from: &[u8], limit: usize) -> Result<KeyValuePairs, StorageFault> {
        self.report_if_corrupt(self.inner.scan(table, prefix, from, limit))
    }

    fn write(&self, options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.report_if_corrupt(self.inner.write(options, emit))
    }

    fn sync(&self) -> Result<(), StorageFault> {
        self.report_if_corrupt(self.inner.sync())
    }

    fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        self.report_if_corrupt(self.inner.set_row_expiry(table, expiry))
    }

    /// Takes a snapshot. A corrupt file is reported but does not fail the call, because Raft needs a snapshot to
    /// compact the log and the node may have to keep voting.
    fn checkpoint(
        &self,
        label: Bytes,
        on_taken: Box<dyn FnOnce() + '_>,
    ) -> Result<Arc<dyn SnapshotSource>, StorageFault> {
        let snapshot = self.report_if_corrupt(self.inner.checkpoint(label, on_taken))?;
        if let Some(file) = snapshot.manifest().files().iter().find(|file| file.hash() == FileEntry::CORRUPT_FILE_HASH)
        {
            let detail = "it failed verification when a snapshot was taken";
            self.integrity.report_fault(
                StoredDataKind::Tables,
                &StorageFault::corruption(file.name().as_ref(), "a file", detail),
            );
        }
        Ok(self.with_verification(snapshot))
    }

    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault> {
        Ok(self.inner.newest_checkpoint()?.map(|snapshot| self.with_verification(snapshot)))
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault> {
        self.inner.begin_restore(manifest)
    }

    fn create_detached_tables(
        &self,
        content: InitialTableContent<'_>,
    ) -> Result<Box<dyn DetachedTables>, StorageFault> {
        Ok(Box::new(MonitoredStore {
            inner: self.report_if_corrupt(self.inner.create_detached_tables(content))?,
            integrity: self.integrity.clone(),
        }))
    }

    fn startup_file_problems(&self) -> Vec<String> {
        self.inner.startup_file_problems()
    }

    fn scrub_items(&self) -> Result<Vec<ScrubItem>, StorageFault> {
        self.report_if_corrupt(self.inner.scrub_items())
    }

    fn read_cache_file(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        self.inner.read_cache_file(name, offset, length)
    }

    fn write_cache_file(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        self.inner.write_cache_file(name, offset, bytes)
    }

    fn remove_cache_file(&self, name: &str) -> Result<(), StorageFault> {
        self.inner.remove_cache_file(name)
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        self.inner.bytes_on_disk()
    }

    fn overdue_compaction_bytes(&self) -> u64 {
        self.inner.overdue_compaction_bytes()
    }

    fn disk_bytes_per_table(&self) -> Result<Vec<(Table, u64)>, StorageFault> {
        self.inner.disk_bytes_per_table()
    }
}

/// Reports corruption in tables that were detached from the store, because they share their files with the store.
impl DetachedTables for MonitoredStore<Box<dyn DetachedTables>> {
    fn scan(&self, table: Table, prefix: &[u8], from: &[u8], limit: usize) -> Result<KeyValuePairs, StorageFault> {
        self.report_if_corrupt(self.inner.scan(table, prefix, from, limit))
    }

    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.report_if_corrupt(self.inner.write(emit))
    }

    fn prepare_install(&self) -> Result<(), StorageFault> {
        self.report_if_corrupt(self.inner.prepare_install())
    }

    fn install_into_store(self: Box<Self>) -> Result<(), StorageFault> {
        self.inner.install_into_store()
    }
}

/// A snapshot that hashes each file as it is read sequentially, and fails the file's last read if the hash differs from
/// the manifest.
#[derive(Debug)]
struct VerifyingSnapshot {
    inner: Arc<dyn SnapshotSource>,
    integrity: IntegrityTracker,
    in_progress_file_hashers: Mutex<VecDeque<(String, Hasher)>>,
}

impl VerifyingSnapshot {
    fn read_verified(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        let piece = self.inner.read(file, offset, length)?;
        let Some(entry) = self.manifest().file(file) else { return Ok(piece) };
        let mut partial_hashes = self.in_progress_file_hashers.lock();
        let resumed_hash = partial_hashes.iter().position(|(name, hasher)| name == file && hasher.count() == offset);
        let resumed_hash = resumed_hash.and_then(|position| partial_hashes.remove(position)).map(|(_, hasher)| hasher);
        let mut is_intact = !piece.is_empty() || offset >= entry.length();
        // Hash a file only if it is read from the start. If a transfer resumes in the middle of a file, only the
        // receiver can verify that file.
        if let Some(mut hasher) = resumed_hash.or_else(|| (offset == 0).then(Hasher::new)) {
            if hasher.update(&piece).count() >= entry.length() {
                is_intact &= hasher.finalize() == entry.hash();
            } else {
                partial_hashes.push_front((file.to_owned(), hasher));
                partial_hashes.truncate(IN_PROGRESS_FILE_HASHERS_MAX);
            }
        }
        let path = self.directory().unwrap_or(Path::new("")).join(file);
        let hash_mismatch_fault =
            || StorageFault::corruption(&path, "a snapshot file", "its hash differs from the manifest");
        is_intact.then_some(piece).ok_or_else(hash_mismatch_fault)
    }
}

impl SnapshotSource for VerifyingSnapshot {
    fn manifest(&self) -> &Manifest {
        self.inner.manifest()
    }

    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        self.integrity.require_intact_tables()?;
        self.read_verified(file, offset, length).inspect_err(|fault| {
            if fault.is_corruption() && !self.is_discarded() {
                self.integrity.report_fault(StoredDataKind::Snapshot, fault);
                self.discard();
            }
        })
    }

    fn directory(&self) -> Option<&Path> {
        self.inner.directory()
    }

    fn discard(&self) {
        self.inner.discard();
        // Request a scrub, because the active tables may share the corrupt file with the snapshot.
        self.integrity.request_scrub();
    }

    fn is_discarded(&self) -> bool {
        self.inner.is_discarded()
    }
}
