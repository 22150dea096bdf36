//! Simulated snapshots. Each snapshot is one file, with the Borsh-encoded rows followed by a fixed-length trailer that
//! records any injected corruption.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use borsh::BorshDeserialize;
use bytes::Bytes;
use seams::saturating;
use seams::sync::Mutex;
use storage::{FileEntry, Manifest, SnapshotSink, SnapshotSource, StorageFault, Table};

use super::{KvRows, SimKvStorage, lock_if_alive};
use crate::check::Property;
use crate::sim::bugs::EnvironmentBug;
use crate::sim::disk::Corruption;

pub(super) const CONTENT_FILE: &str = "content";
const TRAILER_BYTES: usize = 32;

/// A simulated snapshot: a point-in-time copy of all table rows.
#[derive(Debug)]
pub(super) struct SimSnapshot {
    manifest: Manifest,
    content: Mutex<Bytes>,
    is_discarded: AtomicBool,
}

/// Encodes `rows` as the content of an uncorrupted snapshot file.
pub(super) fn encode<'a>(rows: impl Iterator<Item = (&'a (Table, Bytes), &'a Bytes)>) -> Bytes {
    let rows: Vec<(&str, &[u8], &[u8])> = rows.map(|((table, key), value)| (table.name(), &**key, &**value)).collect();
    borsh::to_vec(&(rows, [0_u8; TRAILER_BYTES])).expect("encoding into memory cannot fail").into()
}

pub(super) fn decode(content: &[u8]) -> Option<(KvRows, Option<Corruption>)> {
    let rows: Vec<(String, Vec<u8>, Vec<u8>)> = BorshDeserialize::deserialize(&mut &*content).ok()?;
    let table = |name: &str| Table::ALL.into_iter().find(|table| table.name() == name);
    let rows = rows.into_iter().map(|(name, key, value)| Some(((table(&name)?, key.into()), value.into())));
    Some((rows.collect::<Option<_>>()?, decode_corruption(content)))
}

pub(super) fn with_corruption(content: &[u8], corruption: &Corruption) -> Bytes {
    let mut changed = content[..content.len() - TRAILER_BYTES].to_vec();
    changed.extend(borsh::to_vec(&Some(corruption)).expect("encoding into memory cannot fail"));
    changed.resize(content.len(), 0);
    changed.into()
}

fn decode_corruption(content: &[u8]) -> Option<Corruption> {
    Option::deserialize(&mut content.last_chunk::<TRAILER_BYTES>()?.as_slice()).ok()?
}

impl SimSnapshot {
    pub(super) fn new(label: Bytes, content: Bytes, hash: blake3::Hash) -> Self {
        let length = u64::try_from(content.len()).expect("lengths fit in 64 bits");
        let file = FileEntry::new(CONTENT_FILE, length, hash).expect("the name is plain");
        let manifest = Manifest::new(label, vec![file]).expect("there is one file");
        Self { manifest, content: Mutex::new(content), is_discarded: AtomicBool::new(false) }
    }

    pub(super) fn content(&self) -> Bytes {
        self.content.lock().clone()
    }

    pub(super) fn corrupt(&self, corruption: &Corruption) {
        let changed = with_corruption(&self.content(), corruption);
        *self.content.lock() = changed;
    }

    pub(super) fn corruption(&self) -> Option<Corruption> {
        decode_corruption(&self.content())
    }

    /// Returns a copy of the snapshot with `is_discarded` cleared, because that flag does not survive a restart or a
    /// disk copy.
    pub(super) fn reopen(&self) -> Self {
        Self {
            manifest: self.manifest.clone(),
            content: Mutex::new(self.content()),
            is_discarded: AtomicBool::new(false),
        }
    }
}

impl SnapshotSource for SimSnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        if file != CONTENT_FILE {
            return Err(StorageFault::SnapshotMismatch { detail: format!("there is no file {file}") });
        }
        let content = self.content();
        let begin = saturating::to_usize(offset).min(content.len());
        Ok(content.slice(begin..begin.saturating_add(length).min(content.len())))
    }

    fn discard(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
    }

    fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::Relaxed)
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct SimSnapshotSink {
    storage: SimKvStorage,
    store_handle_id: u64,
    manifest: Manifest,
    files: BTreeMap<String, Vec<u8>>,
    is_verified: bool,
}

impl SimSnapshotSink {
    pub(super) fn new(storage: SimKvStorage, store_handle_id: u64, manifest: Manifest) -> Self {
        let length = |file: &FileEntry| saturating::to_usize(file.length());
        let files = manifest.files().iter().map(|file| (file.name().to_owned(), vec![0; length(file)])).collect();
        Self { storage, store_handle_id, manifest, files, is_verified: false }
    }
}

impl SnapshotSink for SimSnapshotSink {
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        drop(lock_if_alive(&self.storage, self.store_handle_id)?);
        self.is_verified = false;
        let content = self.files.get_mut(file).ok_or_else(|| self.storage.snapshot_mismatch("an unknown file"))?;
        let begin = saturating::to_usize(offset);
        let destination = content.get_mut(begin..begin.saturating_add(bytes.len()));
        destination.ok_or_else(|| self.storage.snapshot_mismatch("a piece behind the end"))?.copy_from_slice(bytes);
        Ok(())
    }

    fn prepare_to_finish(&mut self) -> Result<(), StorageFault> {
        if self.is_verified {
            return Ok(());
        }
        let is_hit = std::mem::take(&mut self.storage.state().corrupts_incoming_snapshot);
        let matches = |file: &FileEntry| self.files.get(file.name()).is_some_and(|it| blake3::hash(it) == file.hash());
        if is_hit || !self.manifest.files().iter().all(matches) {
            self.storage.world.tally("a corrupt snapshot is rejected");
            return Err(self.storage.snapshot_mismatch("another hash"));
        }
        self.is_verified = true;
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare_to_finish()?;
        let content = self.files.get(CONTENT_FILE).ok_or_else(|| self.storage.snapshot_mismatch("no content"))?;
        let (mut restored, corruption) =
            decode(content).ok_or_else(|| self.storage.snapshot_mismatch("unreadable content"))?;
        if corruption.is_some() {
            self.storage
                .world
                .record_violation(Property::EqualReplicas, format!("corruption has spread to {}", self.storage.name));
        }
        self.storage.conditions.check_write(&self.storage.name)?;
        let mut state = lock_if_alive(&self.storage, self.store_handle_id)?;
        if self.storage.has_bug(EnvironmentBug::RestoreKeepsOldRows) {
            restored = state.visible_rows.clone().into_iter().chain(restored).collect();
        }
        state.replace(restored, corruption);
        Ok(())
    }
}
