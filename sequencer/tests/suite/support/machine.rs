//! A test state machine that records the entries it receives. Only its snapshots survive a crash, so the rest must be
//! replayed from the log.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use seams::sync::Mutex;
use sequencer::{AppliedPosition, CommittedEntry, EntryId, EntryKind, Machine, MachineFault};
use storage::{FileEntry, Manifest, SnapshotSink, SnapshotSource, StorageFault};

use super::threads::pause;

/// The state of the test state machine: the entries that it has applied, and its position in the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ToyMachineState {
    pub applied: Option<AppliedPosition>,
    pub entries: Vec<(EntryId, Bytes)>,
}

/// A simulated disk that holds the state machine's latest snapshot, which survives a crash.
#[derive(Debug, Clone, Default)]
pub struct MachineDisk(Arc<Mutex<Option<Arc<ToySnapshot>>>>);

/// A test state machine backed by a [`MachineDisk`]. Each restart of a node opens a new instance.
#[derive(Debug)]
pub struct ToyMachine {
    disk: MachineDisk,
    content: Mutex<ToyMachineState>,
    restore_count: Mutex<u64>,
    failing_operation: Mutex<FailingOperation>,
    snapshot_count: Mutex<u64>,
    snapshot_duration: Mutex<Duration>,
}

/// Selects which operation on the state machine's disk fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FailingOperation {
    #[default]
    NoFailure,
    /// The disk fails when the state machine starts to receive a snapshot.
    BeginRestore,
    /// The disk fails when the state machine writes a piece of a received snapshot.
    WritePiece,
}

impl ToyMachine {
    pub fn open(disk: &MachineDisk) -> Arc<Self> {
        let saved = disk.0.lock().clone();
        let content = saved.map(|snapshot| snapshot.content()).unwrap_or_default();
        Arc::new(ToyMachine {
            disk: disk.clone(),
            content: Mutex::new(content),
            restore_count: Mutex::new(0),
            failing_operation: Mutex::default(),
            snapshot_count: Mutex::new(0),
            snapshot_duration: Mutex::default(),
        })
    }

    pub fn content(&self) -> ToyMachineState {
        self.content.lock().clone()
    }

    /// Sets the state machine's applied position, and persists it in a snapshot.
    pub fn set_applied(&self, applied: AppliedPosition) {
        self.content.lock().applied = Some(applied);
        self.snapshot().unwrap();
    }

    pub fn break_disk(&self, failing_operation: FailingOperation) {
        *self.failing_operation.lock() = failing_operation;
    }

    /// Makes every later snapshot take `duration`. Requires the [`ThreadPerJob`](super::threads::ThreadPerJob) compute
    /// pool.
    pub fn set_snapshot_duration(&self, duration: Duration) {
        *self.snapshot_duration.lock() = duration;
    }

    /// Number of snapshots begun since the last restart.
    pub fn snapshot_count(&self) -> u64 {
        *self.snapshot_count.lock()
    }

    /// Returns how many snapshots this node has received and installed since its last restart.
    pub fn restore_count(&self) -> u64 {
        *self.restore_count.lock()
    }
}

impl Machine for ToyMachine {
    fn applied_position(&self) -> Result<Option<AppliedPosition>, MachineFault> {
        Ok(self.content.lock().applied.clone())
    }

    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Bytes>, MachineFault> {
        let mut content = self.content.lock();
        let mut responses = Vec::new();
        for entry in entries {
            let last = content.applied.as_ref().map(|applied| applied.last_entry);
            assert_eq!(entry.id.index, last.map_or(0, |last| last.index + 1), "entries come without a gap");
            assert!(last < Some(entry.id), "ids increase");
            let mut membership = content.applied.take().map(|applied| applied.membership).unwrap_or_default();
            let mut response = Bytes::new();
            match entry.kind {
                EntryKind::Blank => {}
                EntryKind::Membership(new) => membership = new,
                EntryKind::ApplicationData(bytes) => {
                    response = [b"applied ", &bytes[..bytes.len().min(16)]].concat().into();
                    content.entries.push((entry.id, bytes));
                }
            }
            content.applied = Some(AppliedPosition { last_entry: entry.id, membership });
            responses.push(response);
        }
        Ok(responses)
    }

    fn durable_index(&self) -> Option<u64> {
        let saved = self.disk.0.lock();
        saved.as_ref().and_then(|snapshot| snapshot.content().applied).map(|applied| applied.last_entry.index)
    }

    fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, MachineFault> {
        let snapshot = Arc::new(ToySnapshot::from_content(&self.content()));
        *self.snapshot_count.lock() += 1;
        let duration = *self.snapshot_duration.lock();
        if !duration.is_zero() {
            pause(duration);
        }
        *self.disk.0.lock() = Some(Arc::clone(&snapshot));
        Ok(snapshot)
    }

    fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, MachineFault> {
        let saved = self.disk.0.lock().clone();
        Ok(saved.map(|snapshot| -> Arc<dyn SnapshotSource> { snapshot }))
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, MachineFault> {
        let failing_operation = *self.failing_operation.lock();
        if failing_operation == FailingOperation::BeginRestore {
            return Err(StorageFault::EngineClosed.into());
        }
        let files = manifest.files().iter().map(|file| (file.name().to_owned(), Vec::new())).collect();
        Ok(Box::new(ToySnapshotSink { files, manifest, disk: self.disk.clone(), failing_operation }))
    }

    fn finish_restore(&self, sink: Box<dyn SnapshotSink>) -> Result<AppliedPosition, MachineFault> {
        sink.finish()?;
        let saved = self.disk.0.lock().clone().unwrap();
        *self.content.lock() = saved.content();
        *self.restore_count.lock() += 1;
        Ok(saved.content().applied.unwrap())
    }
}

/// A snapshot of the test state machine: one file with the entries, and one empty file.
#[derive(Debug)]
pub struct ToySnapshot {
    manifest: Manifest,
    files: BTreeMap<String, Vec<u8>>,
}

impl ToySnapshot {
    fn from_content(content: &ToyMachineState) -> Self {
        let mut bytes = Vec::new();
        for (id, entry) in &content.entries {
            for number in [id.term, id.node, id.index, u64::try_from(entry.len()).unwrap()] {
                bytes.extend_from_slice(&number.to_le_bytes());
            }
            bytes.extend_from_slice(entry);
        }
        let files = BTreeMap::from([("entries".to_owned(), bytes), ("nothing".to_owned(), Vec::new())]);
        let label = content.applied.as_ref().unwrap().encode();
        ToySnapshot { manifest: manifest(label, &files), files }
    }

    fn content(&self) -> ToyMachineState {
        let mut rest = self.files["entries"].as_slice();
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let mut number = || {
                let (number, tail) = rest.split_at(8);
                rest = tail;
                u64::from_le_bytes(number.try_into().unwrap())
            };
            let id = EntryId { term: number(), node: number(), index: number() };
            let length = usize::try_from(number()).unwrap();
            let (entry, tail) = rest.split_at(length);
            entries.push((id, Bytes::copy_from_slice(entry)));
            rest = tail;
        }
        ToyMachineState { applied: AppliedPosition::decode(self.manifest.label()), entries }
    }
}

fn manifest(label: Bytes, files: &BTreeMap<String, Vec<u8>>) -> Manifest {
    let entry = |(name, bytes): (&String, &Vec<u8>)| {
        FileEntry::new(name, u64::try_from(bytes.len()).unwrap(), blake3::hash(bytes)).unwrap()
    };
    Manifest::new(label, files.iter().map(entry).collect()).unwrap()
}

impl SnapshotSource for ToySnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        let bytes = &self.files[file];
        let begin = usize::try_from(offset).unwrap();
        let end = bytes.len().min(begin + length);
        Ok(Bytes::copy_from_slice(&bytes[begin..end]))
    }
}

#[derive(Debug)]
struct ToySnapshotSink {
    manifest: Manifest,
    files: BTreeMap<String, Vec<u8>>,
    disk: MachineDisk,
    failing_operation: FailingOperation,
}

impl SnapshotSink for ToySnapshotSink {
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        if self.failing_operation == FailingOperation::WritePiece {
            return Err(StorageFault::EngineClosed);
        }
        let content = self.files.get_mut(file).unwrap();
        assert_eq!(u64::try_from(content.len()).unwrap(), offset, "the sequencer sends in order, each piece once");
        content.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageFault> {
        assert_eq!(manifest(self.manifest.label().clone(), &self.files), self.manifest);
        let snapshot = ToySnapshot { manifest: self.manifest, files: self.files };
        *self.disk.0.lock() = Some(Arc::new(snapshot));
        Ok(())
    }
}
