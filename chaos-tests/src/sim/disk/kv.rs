//! Simulated tables: writes are visible at once and durable after a sync; a snapshot is a single file.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use borsh::BorshDeserialize;
use bytes::Bytes;
use storage::kv::SNAPSHOTS_KEPT;
use storage::{
    DetachedContent, DetachedTables, FileEntry, KvChanges, KvStore, Manifest, RowExpiry, SnapshotSink, SnapshotSource,
    StorageFault, Table, WriteOptions,
};

use super::{DiskConditions, DiskPart, survivors};
use crate::dice::lock;
use crate::sim::bugs::PlantedBug;
use crate::sim::world::Simulation;

/// The only file of a snapshot: the rows in borsh, ordered by table and key.
const CONTENT: &str = "content";

type KvRows = BTreeMap<(Table, Bytes), Bytes>;

/// The storage of the tables. Clones are the same medium.
#[derive(Debug, Clone)]
pub struct KvMedium {
    world: Simulation,
    name: Arc<str>,
    conditions: DiskConditions,
    bug: Option<PlantedBug>,
    state: Arc<Mutex<KvMediumState>>,
}

#[derive(Debug, Default)]
struct KvMediumState {
    /// Counts power cuts and openings. An engine of an earlier life is dead.
    life: u64,
    durable: KvRows,
    /// `durable` plus all later writes.
    written: KvRows,
    unsynced: Vec<KvBatch>,
    snapshots: VecDeque<Arc<SimSnapshot>>,
    /// `durable` and `snapshots` at the time of the last roll-back.
    earlier: Option<(KvRows, VecDeque<Arc<SimSnapshot>>)>,
}

/// Changes that are written together: a value, or `None` to delete the row.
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

fn write(rows: &mut KvRows, KvBatch(changes): &KvBatch) {
    for (place, value) in changes {
        match value {
            Some(value) => drop(rows.insert(place.clone(), value.clone())),
            None => drop(rows.remove(place)),
        }
    }
}

impl KvMedium {
    /// An empty medium.
    #[must_use]
    pub fn new(world: &Simulation, name: &str, conditions: &DiskConditions, bug: Option<PlantedBug>) -> Self {
        let state = Arc::default();
        Self { world: world.clone(), name: name.into(), conditions: conditions.clone(), bug, state }
    }

    /// Erases everything, as if the disk had been replaced.
    pub(super) fn wipe(&self) {
        let mut state = self.state();
        let life = state.life;
        *state = KvMediumState { life, ..KvMediumState::default() };
    }

    /// Restores the content that it had at the previous call.
    pub(super) fn roll_back(&self) {
        let mut state = self.state();
        let present = (state.durable.clone(), state.snapshots.clone());
        if let Some((rows, snapshots)) = state.earlier.replace(present) {
            (state.written, state.durable, state.snapshots) = (rows.clone(), rows, snapshots);
        }
    }

    pub(super) fn fill_from(&self, other: &Self) {
        let (mut state, other) = (self.state(), other.state());
        (state.written, state.durable, state.snapshots) =
            (other.durable.clone(), other.durable.clone(), other.snapshots.clone());
    }

    /// Starts a new life and returns its engine.
    #[must_use]
    pub fn open(&self) -> Arc<dyn KvStore> {
        let mut state = self.state();
        state.life += 1;
        Arc::new(SimKvStore { medium: self.clone(), life: state.life })
    }

    /// Ends the current life. Returns how many unsynced writes survived and how many were lost.
    pub fn cut_power(&self) -> (usize, usize) {
        let mut state = self.state();
        state.life += 1;
        let unsynced = std::mem::take(&mut state.unsynced);
        let kept = survivors(&self.world, unsynced.len());
        for batch in unsynced.iter().take(kept) {
            write(&mut state.durable, batch);
        }
        state.written = state.durable.clone();
        (kept, unsynced.len() - kept)
    }

    fn state(&self) -> MutexGuard<'_, KvMediumState> {
        lock(&self.state)
    }

    pub(super) fn has_unsynced(&self) -> bool {
        !self.state().unsynced.is_empty()
    }

    fn has(&self, bug: PlantedBug) -> bool {
        self.bug == Some(bug)
    }

    fn mismatch(&self, detail: impl Into<String>) -> StorageFault {
        StorageFault::SnapshotMismatch { detail: format!("{}: {}", self.name, detail.into()) }
    }
}

/// The tables during one life of their node.
#[derive(Debug)]
struct SimKvStore {
    medium: KvMedium,
    life: u64,
}

impl SimKvStore {
    fn lock_if_alive(&self) -> Result<MutexGuard<'_, KvMediumState>, StorageFault> {
        lock_if_alive(&self.medium, self.life)
    }

    fn lock_for_write(&self) -> Result<MutexGuard<'_, KvMediumState>, StorageFault> {
        self.medium.conditions.check_write(&self.medium.name)?;
        self.lock_if_alive()
    }
}

fn lock_if_alive(medium: &KvMedium, life: u64) -> Result<MutexGuard<'_, KvMediumState>, StorageFault> {
    let state = medium.state();
    let dead = state.life != life || medium.conditions.is_dead();
    if dead { Err(StorageFault::Stopped) } else { Ok(state) }
}

impl KvStore for SimKvStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        self.medium.conditions.read_row(&self.medium.name, table, key)?;
        Ok(self.lock_if_alive()?.written.get(&(table, Bytes::copy_from_slice(key))).cloned())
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
        let start = (table, Bytes::copy_from_slice(from.max(prefix)));
        let rows = state.written.range(start..);
        let rows = rows.take_while(|((found, key), _)| *found == table && key.starts_with(prefix));
        let read = |((_, key), value): (&(Table, Bytes), &Bytes)| {
            self.medium.conditions.read_row(&self.medium.name, table, key)?;
            Ok((key.clone(), value.clone()))
        };
        rows.take(limit).map(read).collect()
    }

    fn write(&self, _options: WriteOptions<'_>, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        let mut batch = KvBatch::default();
        emit(&mut batch);
        if self.medium.has(PlantedBug::LoseLiveOutput) {
            batch = without_a_live_output(batch);
        }
        let mut state = self.lock_for_write()?;
        write(&mut state.written, &batch);
        state.unsynced.push(batch);
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageFault> {
        let mut state = self.lock_for_write()?;
        let failed = self.medium.conditions.check_sync(&self.medium.name, DiskPart::Tables);
        let unsynced = std::mem::take(&mut state.unsynced);
        let kept = if failed.is_ok() { unsynced.len() } else { survivors(&self.medium.world, unsynced.len()) };
        for batch in unsynced.iter().take(kept) {
            write(&mut state.durable, batch);
        }
        failed
    }

    /// Drops the rows durably at once, or not at all: the extremes of what a store may do.
    fn expire(&self, table: Table, expiry: RowExpiry) -> Result<(), StorageFault> {
        let state = &mut *self.lock_if_alive()?;
        // not drawn at random, which would change the course of every kept seed
        if state.written.len().is_multiple_of(2) {
            for rows in [&mut state.written, &mut state.durable] {
                rows.retain(|(of, key), value| *of != table || !expiry.includes(key, value));
            }
        }
        Ok(())
    }

    fn checkpoint(&self, label: Bytes, taken: Box<dyn FnOnce() + '_>) -> Result<Arc<dyn SnapshotSource>, StorageFault> {
        let mut state = self.lock_for_write()?;
        let forgets = self.medium.has(PlantedBug::SnapshotForgetsTransactions);
        let kept = state.written.iter().filter(|((table, _), _)| !(forgets && *table == Table::Transactions));
        let stale = state.snapshots.back().filter(|_| self.medium.has(PlantedBug::SnapshotAheadOfContent));
        let snapshot = match stale {
            Some(before) => Arc::new(before.labelled(label)),
            None => Arc::new(SimSnapshot::of(label, kept)),
        };
        state.snapshots.push_back(Arc::clone(&snapshot));
        if state.snapshots.len() > SNAPSHOTS_KEPT {
            state.snapshots.pop_front();
        }
        drop(state);
        taken();
        Ok(snapshot)
    }

    fn newest_checkpoint(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StorageFault> {
        let newest = self.lock_if_alive()?.snapshots.back().cloned();
        Ok(newest.map(|newest| -> Arc<dyn SnapshotSource> { newest }))
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StorageFault> {
        drop(self.lock_for_write()?);
        let length = |file: &FileEntry| usize::try_from(file.length()).unwrap_or(usize::MAX);
        let files = manifest.files().iter().map(|file| (file.name().to_owned(), vec![0; length(file)])).collect();
        Ok(Box::new(SimSnapshotSink { medium: self.medium.clone(), life: self.life, manifest, files }))
    }

    fn detach(&self, content: DetachedContent<'_>) -> Result<Box<dyn DetachedTables>, StorageFault> {
        let state = self.lock_for_write()?;
        let rows = match content {
            DetachedContent::Empty => KvRows::new(),
            DetachedContent::Present => state.written.clone(),
            DetachedContent::Checkpoint(source) => {
                rows(&source.read(CONTENT, 0, usize::MAX)?).ok_or_else(|| self.medium.mismatch("unreadable content"))?
            }
        };
        Ok(Box::new(SimDetached { medium: self.medium.clone(), life: self.life, rows: Mutex::new(rows) }))
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        let bytes: usize = self.lock_if_alive()?.written.iter().map(|((_, key), value)| key.len() + value.len()).sum();
        Ok(u64::try_from(bytes).expect("lengths fit in 64 bits"))
    }
}

/// Tables beside those of a store, which end with its life.
#[derive(Debug)]
struct SimDetached {
    medium: KvMedium,
    life: u64,
    rows: Mutex<KvRows>,
}

impl DetachedTables for SimDetached {
    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        drop(lock_if_alive(&self.medium, self.life)?);
        let rows = lock(&self.rows);
        let rows = rows.range((table, Bytes::copy_from_slice(from.max(prefix)))..);
        let rows = rows.take_while(|((found, key), _)| *found == table && key.starts_with(prefix));
        Ok(rows.take(limit).map(|((_, key), value)| (key.clone(), value.clone())).collect())
    }

    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        self.prepare()?;
        let mut batch = KvBatch::default();
        emit(&mut batch);
        write(&mut lock(&self.rows), &batch);
        Ok(())
    }

    fn prepare(&self) -> Result<(), StorageFault> {
        self.medium.conditions.check_write(&self.medium.name)?;
        lock_if_alive(&self.medium, self.life).map(drop)
    }

    fn install(self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare()?;
        let (mut state, rows) = (self.medium.state(), std::mem::take(&mut *lock(&self.rows)));
        state.unsynced.clear();
        (state.durable, state.written) = (rows.clone(), rows);
        Ok(())
    }
}

/// Removes one output from the batch, together with its row in the owners' table, whose key ends with the output's
/// identifier.
fn without_a_live_output(KvBatch(mut changes): KvBatch) -> KvBatch {
    let put = changes.iter().filter(|((table, _), value)| *table == Table::Live && value.is_some());
    // the smallest key, because the batch has the random order of a hash map
    if let Some(lost) = put.map(|((_, key), _)| key.clone()).min() {
        let of_it = |table: Table, key: &Bytes| matches!(table, Table::Live | Table::Owners) && key.ends_with(&lost);
        changes.retain(|((table, key), value)| value.is_none() || !of_it(*table, key));
    }
    KvBatch(changes)
}

/// A copy of all rows at one time.
#[derive(Debug)]
struct SimSnapshot {
    manifest: Manifest,
    content: Bytes,
}

impl SimSnapshot {
    fn of<'a>(label: Bytes, rows: impl Iterator<Item = (&'a (Table, Bytes), &'a Bytes)>) -> Self {
        let rows: Vec<(&str, &[u8], &[u8])> =
            rows.map(|((table, key), value)| (table.name(), &**key, &**value)).collect();
        Self::with_content(label, borsh::to_vec(&rows).expect("encoding into memory cannot fail").into())
    }

    /// The same content under another label.
    fn labelled(&self, label: Bytes) -> Self {
        Self::with_content(label, self.content.clone())
    }

    fn with_content(label: Bytes, content: Bytes) -> Self {
        let length = u64::try_from(content.len()).expect("lengths fit in 64 bits");
        let file = FileEntry::new(CONTENT, length, blake3::hash(&content)).expect("the name is plain");
        let manifest = Manifest::new(label, vec![file]).expect("there is one file");
        Self { manifest, content }
    }
}

fn rows(content: &[u8]) -> Option<KvRows> {
    let rows: Vec<(String, Vec<u8>, Vec<u8>)> = BorshDeserialize::try_from_slice(content).ok()?;
    let table = |name: &str| Table::ALL.into_iter().find(|table| table.name() == name);
    rows.into_iter().map(|(name, key, value)| Some(((table(&name)?, key.into()), value.into()))).collect()
}

impl SnapshotSource for SimSnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        if file != CONTENT {
            return Err(StorageFault::SnapshotMismatch { detail: format!("there is no file {file}") });
        }
        let begin = usize::try_from(offset).unwrap_or(usize::MAX).min(self.content.len());
        let end = begin.saturating_add(length).min(self.content.len());
        Ok(self.content.slice(begin..end))
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
struct SimSnapshotSink {
    medium: KvMedium,
    life: u64,
    manifest: Manifest,
    files: BTreeMap<String, Vec<u8>>,
}

impl SnapshotSink for SimSnapshotSink {
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        drop(lock_if_alive(&self.medium, self.life)?);
        let content = self.files.get_mut(file).ok_or_else(|| self.medium.mismatch("an unknown file"))?;
        let begin = usize::try_from(offset).unwrap_or(usize::MAX);
        let place = content.get_mut(begin..begin.saturating_add(bytes.len()));
        place.ok_or_else(|| self.medium.mismatch("a piece behind the end"))?.copy_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageFault> {
        for file in self.manifest.files() {
            let content = self.files.get(file.name()).map(Vec::as_slice).unwrap_or_default();
            if blake3::hash(content) != file.hash() {
                return Err(self.medium.mismatch("another hash"));
            }
        }
        let content = self.files.get(CONTENT).ok_or_else(|| self.medium.mismatch("no content"))?;
        let restored = rows(content).ok_or_else(|| self.medium.mismatch("unreadable content"))?;
        self.medium.conditions.check_write(&self.medium.name)?;
        let mut state = lock_if_alive(&self.medium, self.life)?;
        state.unsynced.clear();
        if self.medium.has(PlantedBug::RestoreKeepsOldRows) {
            state.written.extend(restored);
            state.durable = state.written.clone();
            return Ok(());
        }
        state.durable = restored.clone();
        state.written = restored;
        Ok(())
    }
}
