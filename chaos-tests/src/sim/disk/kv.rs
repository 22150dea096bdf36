//! Simulated tables: writes are visible at once and durable after a sync; a snapshot is a single file.

mod snapshot;
mod volume;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use seams::sync::Mutex;
use storage::kv::RETAINED_SNAPSHOTS_MAX;
use storage::{
    DetachedTables, FileEntry, InitialTableContent, KvChanges, KvStore, Manifest, RowExpiry, ScrubItem, ScrubStep,
    SnapshotSink, SnapshotSource, StorageFault, StoredDataKind, Table, WriteOptions,
};

use self::snapshot::{CONTENT_FILE, SimSnapshot, SimSnapshotSink};
use super::{CorruptFile, Corruption, DiskConditions, DiskPart, SCRUB_ITEM_BYTES, surviving_write_count};
use crate::sim::bugs::EnvironmentBug;
use crate::sim::world::Simulation;

type KvRows = BTreeMap<(Table, Bytes), Bytes>;

/// The simulated storage for a node's key-value tables. Clones share the same data.
#[derive(Debug, Clone)]
pub struct SimKvStorage {
    world: Simulation,
    name: Arc<str>,
    conditions: DiskConditions,
    bug: Option<EnvironmentBug>,
    state: Arc<Mutex<SimKvStorageState>>,
}

#[derive(Debug, Default)]
struct SimKvStorageState {
    /// The id of the currently valid store handle. Every open and power cut increments the id, which invalidates older
    /// handles.
    current_handle_id: u64,
    durable_rows: KvRows,
    /// The rows that reads return: the durable rows with all unsynced writes applied.
    visible_rows: KvRows,
    unsynced_batches: Vec<KvBatch>,
    snapshots: VecDeque<Arc<SimSnapshot>>,
    /// The durable rows and the snapshots at the time of the last rollback.
    rollback_content: Option<(KvRows, VecDeque<Arc<SimSnapshot>>)>,
    /// The corruption that has been injected into the current tables, if any.
    corruption: Option<Corruption>,
    was_hashed_before_corruption: bool,
    corrupts_incoming_snapshot: bool,
    /// The number of corruptions that have been injected.
    corruption_count: u32,
    staged_replacement: Option<SimKvStorage>,
    integrity_record: Option<Vec<u8>>,
    /// The cache files, by name. They survive restores and rollbacks, and are then stale.
    cache_files: BTreeMap<String, Vec<u8>>,
}

impl SimKvStorageState {
    /// Durably replaces all rows and their injected corruption, and discards the unsynced writes.
    fn replace(&mut self, rows: KvRows, corruption: Option<Corruption>) {
        self.unsynced_batches.clear();
        (self.durable_rows, self.visible_rows, self.corruption) = (rows.clone(), rows, corruption);
    }
}

/// A batch of row changes that is written atomically. Each change has the row's new value, or `None` to delete the row.
#[derive(Debug, Default)]
struct KvBatch(Vec<((Table, Bytes), Option<Bytes>)>);

impl KvChanges for KvBatch {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.0.push(((table, Bytes::copy_from_slice(key)), Some(Bytes::copy_from_slice(value))));
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.0.push(((table, Bytes::copy_from_slice(key)), None));
    }
}

fn apply_batch(rows: &mut KvRows, KvBatch(changes): &KvBatch) {
    for (row_key, value) in changes {
        match value {
            Some(value) => drop(rows.insert(row_key.clone(), value.clone())),
            None => drop(rows.remove(row_key)),
        }
    }
}

impl SimKvStorage {
    /// Creates table storage that contains no rows or snapshots.
    #[must_use]
    pub fn new(world: &Simulation, name: &str, conditions: &DiskConditions, bug: Option<EnvironmentBug>) -> Self {
        let state = Arc::default();
        Self { world: world.clone(), name: name.into(), conditions: conditions.clone(), bug, state }
    }

    /// Erases all tables, snapshots and cache files, as if the disk had been replaced.
    pub(super) fn wipe(&self) {
        let mut state = self.state();
        let current_handle_id = state.current_handle_id;
        *state = SimKvStorageState { current_handle_id, ..SimKvStorageState::default() };
    }

    /// Rolls the tables and snapshots back to the content saved by the previous call of this method.
    pub(super) fn roll_back(&self) {
        let mut state = self.state();
        let current = (state.durable_rows.clone(), state.snapshots.clone());
        if let Some((rows, snapshots)) = state.rollback_content.replace(current) {
            (state.visible_rows, state.durable_rows, state.snapshots) = (rows.clone(), rows, snapshots);
        }
    }

    pub(super) fn copy_from(&self, other: &Self) {
        let (mut state, other) = (self.state(), other.state());
        state.replace(other.durable_rows.clone(), other.corruption.clone());
        state.snapshots = other.snapshots.iter().map(|stored| Arc::new(stored.reopen())).collect();
        state.integrity_record.clone_from(&other.integrity_record);
    }

    pub(super) fn corrupt(&self, file: CorruptFile, corruption: Corruption) {
        let mut state = self.state();
        state.corruption_count += 1;
        if matches!(file, CorruptFile::Shared | CorruptFile::SnapshotOnly) {
            state.snapshots.iter().for_each(|stored| stored.corrupt(&corruption));
        }
        match file {
            CorruptFile::New | CorruptFile::Shared => {
                (state.corruption, state.was_hashed_before_corruption) =
                    (Some(corruption), file == CorruptFile::Shared);
            }
            CorruptFile::Incoming => state.corrupts_incoming_snapshot = true,
            CorruptFile::SnapshotOnly => {}
        }
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.state().corruption.is_some()
    }

    pub(super) fn corruption_count(&self) -> u32 {
        self.state().corruption_count
    }

    fn scan(
        &self,
        rows: &KvRows,
        corruption: Option<&Corruption>,
        (table, prefix, from): (Table, &[u8], &[u8]),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        let rows = rows.range((table, Bytes::copy_from_slice(from.max(prefix)))..);
        let rows = rows.take_while(|((found, key), _)| *found == table && key.starts_with(prefix));
        let read = |((_, key), value): (&(Table, Bytes), &Bytes)| {
            corruption.map_or(Ok(()), |corruption| corruption.check_row(&self.name, table, key))?;
            Ok((key.clone(), value.clone()))
        };
        rows.take(limit).map(read).collect()
    }

    /// Opens the store, which invalidates any store that was opened earlier.
    pub fn open_store(&self) -> Arc<dyn KvStore> {
        let mut state = self.state();
        state.current_handle_id += 1;
        state.snapshots.iter_mut().for_each(|stored| *stored = Arc::new(stored.reopen()));
        Arc::new(SimKvStore { storage: self.clone(), handle_id: state.current_handle_id })
    }

    /// Simulates a power cut. Returns how many unsynced writes survived and how many were lost.
    pub fn cut_power(&self) -> (usize, usize) {
        let mut state = self.state();
        state.current_handle_id += 1;
        let unsynced = std::mem::take(&mut state.unsynced_batches);
        let survived = surviving_write_count(&self.world, unsynced.len());
        for batch in unsynced.iter().take(survived) {
            apply_batch(&mut state.durable_rows, batch);
        }
        state.visible_rows = state.durable_rows.clone();
        // Derive the corruption of the cache files from the row count, because drawing a random number would change the
        // run of every regression seed.
        let corruption_seed = state.visible_rows.len();
        for file in state.cache_files.values_mut().filter(|file| !file.is_empty()) {
            let at = file.len().saturating_sub(1 + corruption_seed * 997 % 40_000);
            match corruption_seed % 4 {
                0 => file.truncate(at),
                1 => file[at] ^= 1,
                _ => {}
            }
        }
        (survived, unsynced.len() - survived)
    }

    fn state(&self) -> MutexGuard<'_, SimKvStorageState> {
        self.state.lock()
    }

    pub(super) fn has_unsynced_write(&self) -> bool {
        !self.state().unsynced_batches.is_empty()
    }

    fn has_bug(&self, bug: EnvironmentBug) -> bool {
        self.bug == Some(bug)
    }

    fn snapshot_mismatch(&self, detail: impl Into<String>) -> StorageFault {
        StorageFault::SnapshotMismatch { detail: format!("{}: {}", self.name, detail.into()) }
    }
}

/// A handle to the simulated tables, valid until the node crashes or reopens them.
#[derive(Debug)]
struct SimKvStore {
    storage: SimKvStorage,
    handle_id: u64,
}

impl SimKvStore {
    fn lock_if_alive(&self) -> Result<MutexGuard<'_, SimKvStorageState>, StorageFault> {
        lock_if_alive(&self.storage, self.handle_id)
    }

    fn lock_for_write(&self) -> Result<MutexGuard<'_, SimKvStorageState>, StorageFault> {
        self.storage.conditions.check_write(&self.storage.name)?;
        self.lock_if_alive()
    }
}

fn lock_if_alive(medium: &SimKvStorage, handle_id: u64) -> Result<MutexGuard<'_, SimKvStorageState>, StorageFault> {
    let state = medium.state();
    let dead = state.current_handle_id != handle_id || medium.conditions.is_dead();
    if dead { Err(StorageFault::EngineClosed) } else { Ok(state) }
}

impl KvStore for SimKvStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        let state = self.lock_if_alive()?;
        state.corruption.iter().try_for_each(|corruption| corruption.check_row(&self.storage.name, table, key))?;
        Ok(state.visible_rows.get(&(table, Bytes::copy_from_slice(key))).cloned())
    }

    fn get_many(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageFault> {
        keys.iter().map(|key| self.get(table, key)).collect()
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        let state = self.lock_if_alive()?;
        self.storage.scan(&state.visible_rows, state.corruption.as_ref(), (table, prefix, from), limit)
    }

    fn write(&self, _options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        let mut batch = KvBatch::default();
        emit(&mut batch);
        if self.storage.has_bug(EnvironmentBug::LoseUnspentOutput) {
            batch = without_one_unspent_output(batch);
        }
        let mut state = self.lock_for_write()?;
        apply_batch(&mut state.visible_rows, &batch);
        state.unsynced_batches.push(batch);
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageFault> {
        let mut state = self.lock_for_write()?;
        if state.corruption == Some(Corruption::Compaction) {
            return Err(Corruption::Compaction.to_storage_fault(&self.storage.name));
        }
        let sync_result = self.storage.conditions.check_sync(&self.storage.name, DiskPart::Tables);
        let unsynced = std::mem::take(&mut state.unsynced_batches);
        let survived = if sync_result.is_ok() {
            unsynced.len()
        } else {
            surviving_write_count(&self.storage.world, unsynced.len())
        };
        for batch in unsynced.iter().take(survived) {
            apply_batch(&mut state.durable_rows, batch);
        }
        sync_result
    }

    /// Drops the expired rows either immediately and durably, or not at all. These are the two extremes that a real
    /// store allows.
    fn set_row_expiry(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        let state = &mut *self.lock_if_alive()?;
        // Use the row count to decide whether to drop the rows, because drawing a random number would change the run of
        // every regression seed.
        if state.visible_rows.len().is_multiple_of(2) {
            for rows in [&mut state.visible_rows, &mut state.durable_rows] {
                rows.retain(|(row_table, key), value| *row_table != table || !expiry.is_expired(key, value));
            }
        }
        Ok(())
    }

    fn checkpoint(
        &self,
        label: Bytes,
        on_taken: Box<dyn FnOnce() + '_>,
    ) -> Result<Arc<dyn SnapshotSource>, StorageFault> {
        let mut state = self.lock_for_write()?;
        let omits_transactions = self.storage.has_bug(EnvironmentBug::SnapshotOmitsTransactions);
        let included_rows =
            state.visible_rows.iter().filter(|((table, _), _)| !(omits_transactions && *table == Table::Transactions));
        let stale = state.snapshots.back().filter(|_| self.storage.has_bug(EnvironmentBug::SnapshotAheadOfContent));
        let intact = stale.map_or_else(|| snapshot::encode(included_rows), |before| before.content());
        let content = state.corruption.as_ref().map_or(intact.clone(), |it| snapshot::with_corruption(&intact, it));
        // Reuse the hash from the previous snapshot, as the real store does, so later corruption of the file is not
        // noticed here.
        let is_known = state.was_hashed_before_corruption
            && state.snapshots.back().is_some_and(|previous| !previous.is_discarded());
        let hash = match state.corruption {
            Some(_) if self.storage.has_bug(EnvironmentBug::SnapshotHashesCorruptFiles) => blake3::hash(&content),
            Some(_) if !is_known => FileEntry::CORRUPT_FILE_HASH,
            Some(_) | None => blake3::hash(&intact),
        };
        state.was_hashed_before_corruption = is_known;
        let snapshot = Arc::new(SimSnapshot::new(label, content, hash));
        state.snapshots.push_back(Arc::clone(&snapshot));
        if state.snapshots.len() > RETAINED_SNAPSHOTS_MAX {
            state.snapshots.pop_front();
        }
        drop(state);
        on_taken();
        Ok(snapshot)
    }

    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault> {
        let newest = self.lock_if_alive()?.snapshots.back().filter(|newest| !newest.is_discarded()).cloned();
        Ok(newest.map(|newest| -> Arc<dyn SnapshotSource> { newest }))
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault> {
        drop(self.lock_for_write()?);
        Ok(Box::new(SimSnapshotSink::new(self.storage.clone(), self.handle_id, manifest)))
    }

    fn create_detached_tables(
        &self,
        content: InitialTableContent<'_>,
    ) -> Result<Box<dyn DetachedTables>, StorageFault> {
        let state = self.lock_for_write()?;
        let (rows, corruption) = match content {
            InitialTableContent::Empty => (KvRows::new(), None),
            InitialTableContent::CurrentStoreRows => (state.visible_rows.clone(), state.corruption.clone()),
            InitialTableContent::Checkpoint(source) => {
                // Release the lock first, because a failed read writes the node's integrity record.
                drop(state);
                let content = source.read(CONTENT_FILE, 0, usize::MAX)?;
                snapshot::decode(&content).ok_or_else(|| self.storage.snapshot_mismatch("unreadable content"))?
            }
        };
        Ok(Box::new(SimDetachedTables {
            storage: self.storage.clone(),
            store_handle_id: self.handle_id,
            rows: Mutex::new(rows),
            corruption,
        }))
    }

    fn scrub_items(&self) -> Result<Vec<ScrubItem>, StorageFault> {
        let item = |kind| {
            let (medium, handle_id) = (self.storage.clone(), self.handle_id);
            let step = move || {
                let state = lock_if_alive(&medium, handle_id)?;
                let newest = state.snapshots.back().filter(|newest| !newest.is_discarded());
                let found = match kind {
                    StoredDataKind::Snapshot => newest.and_then(|it| it.corruption().inspect(|_| it.discard())),
                    StoredDataKind::Tables | StoredDataKind::Log => state.corruption.clone(),
                };
                found.map_or(Ok(ScrubStep::final_step(SCRUB_ITEM_BYTES)), |corruption| {
                    Err(corruption.to_storage_fault(&medium.name))
                })
            };
            ScrubItem {
                kind,
                name: format!("{kind:?}"),
                size_bytes: SCRUB_ITEM_BYTES,
                verify_next_bytes: Box::new(step),
            }
        };
        Ok([StoredDataKind::Tables, StoredDataKind::Snapshot].map(item).into())
    }

    fn read_cache_file(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        let state = self.lock_if_alive()?;
        let rest =
            state.cache_files.get(name).and_then(|file| file.get(usize::try_from(offset).ok()?..)).unwrap_or_default();
        Ok(Bytes::copy_from_slice(&rest[..length.min(rest.len())]))
    }

    fn write_cache_file(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        let (mut state, offset) = (self.lock_if_alive()?, usize::try_from(offset).expect("an offset fits"));
        let file = state.cache_files.entry(name.to_owned()).or_default();
        file.resize(file.len().max(offset + bytes.len()), 0);
        file[offset..offset + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn remove_cache_file(&self, name: &str) -> Result<(), StorageFault> {
        self.lock_if_alive()?.cache_files.remove(name);
        Ok(())
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        let bytes: usize =
            self.lock_if_alive()?.visible_rows.iter().map(|((_, key), value)| key.len() + value.len()).sum();
        Ok(u64::try_from(bytes).expect("lengths fit in 64 bits"))
    }
}

/// A private copy of the tables that can be modified and then installed in the store. The copy becomes invalid when the
/// store crashes or is reopened.
#[derive(Debug)]
struct SimDetachedTables {
    storage: SimKvStorage,
    store_handle_id: u64,
    rows: Mutex<KvRows>,
    corruption: Option<Corruption>,
}

impl DetachedTables for SimDetachedTables {
    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        drop(lock_if_alive(&self.storage, self.store_handle_id)?);
        self.storage.scan(&self.rows.lock(), self.corruption.as_ref(), (table, prefix, from), limit)
    }

    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.prepare_install()?;
        let mut batch = KvBatch::default();
        emit(&mut batch);
        apply_batch(&mut self.rows.lock(), &batch);
        Ok(())
    }

    fn prepare_install(&self) -> Result<(), StorageFault> {
        self.storage.conditions.check_write(&self.storage.name)?;
        lock_if_alive(&self.storage, self.store_handle_id).map(drop)
    }

    fn install_into_store(self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare_install()?;
        let (mut state, rows) = (self.storage.state(), std::mem::take(&mut *self.rows.lock()));
        state.replace(rows, self.corruption.clone());
        Ok(())
    }
}

/// Drops one new unspent output from a write batch, to inject a bug. The output's row in the owner index is dropped
/// too.
fn without_one_unspent_output(KvBatch(mut changes): KvBatch) -> KvBatch {
    let put = changes.iter().filter(|((table, _), value)| *table == Table::Unspent && value.is_some());
    // Choose the smallest key for determinism, because the batch is in hash map order.
    if let Some(lost) = put.map(|((_, key), _)| key.clone()).min() {
        let is_lost_row =
            |table: Table, key: &Bytes| matches!(table, Table::Unspent | Table::Owners) && key.ends_with(&lost);
        changes.retain(|((table, key), value)| value.is_none() || !is_lost_row(*table, key));
    }
    KvBatch(changes)
}
