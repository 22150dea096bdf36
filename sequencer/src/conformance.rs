//! Runs openraft's storage test suite against this crate's log store and state machine, using real segment files and
//! snapshots.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use storage::{
    KvOptions, KvStore, LogOptions, Manifest, RocksKv, SegmentLog, SnapshotSink, SnapshotSource, Table, WriteOptions,
};
use tempfile::TempDir;

use crate::config::{LogId, RaftEntry, RaftNode, TypeConfig, Vote};
use crate::fault::FatalFaultLatch;
use crate::log_store::{self, LogStore};
use crate::state_machine::StateMachine;
use crate::{AppliedPosition, CommittedEntry, EntryId, EntryKind, Machine, MachineFault, SequencerOptions};

impl Default for RaftNode {
    fn default() -> Self {
        Self { address: seams::Address::new("node:7400") }
    }
}

/// The position of an empty state machine, which openraft's test suite also snapshots.
const NOTHING_APPLIED: AppliedPosition =
    AppliedPosition { last_entry: EntryId { term: 0, node: 0, index: 0 }, membership: Bytes::new() };

/// A test state machine that stores only its applied position.
#[derive(Debug)]
struct MinimalStateMachine(RocksKv);

impl Machine for MinimalStateMachine {
    fn applied_position(&self) -> Result<Option<AppliedPosition>, MachineFault> {
        Ok(self.0.get(Table::Meta, b"applied")?.and_then(|row| AppliedPosition::decode(&row)))
    }

    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Bytes>, MachineFault> {
        for entry in &entries {
            let membership = match &entry.kind {
                EntryKind::Membership(membership) => membership.clone(),
                EntryKind::Blank | EntryKind::ApplicationData(_) => {
                    self.applied_position()?.map(|applied| applied.membership).unwrap_or_default()
                }
            };
            let row = AppliedPosition { last_entry: entry.id, membership }.encode();
            self.0.write(WriteOptions { estimated_bytes: 0, pause_between_write_batches: &drop }, &|changes| {
                changes.put(Table::Meta, b"applied", &row)
            })?;
        }
        Ok(vec![Bytes::new(); entries.len()])
    }

    /// Reports every entry as durable, because openraft's test suite purges entries that it never applied.
    fn durable_index(&self) -> Option<u64> {
        Some(u64::MAX)
    }

    fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, MachineFault> {
        self.0.sync()?;
        Ok(self.0.checkpoint(self.applied_position()?.unwrap_or(NOTHING_APPLIED).encode(), Box::new(|| ()))?)
    }

    fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, MachineFault> {
        Ok(self.0.newest_checkpoint()?)
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, MachineFault> {
        Ok(self.0.begin_restore(manifest)?)
    }

    fn finish_restore(&self, sink: Box<dyn SnapshotSink>) -> Result<AppliedPosition, MachineFault> {
        sink.finish()?;
        Ok(self.applied_position()?.unwrap_or(NOTHING_APPLIED))
    }
}

/// A log store wrapper that fills skipped indexes with blank entries. openraft's test suite skips indexes, which Raft
/// never does and `LogStore` refuses.
struct GaplessLog(LogStore);

impl RaftLogStorage<TypeConfig> for GaplessLog {
    type LogReader = <LogStore as RaftLogStorage<TypeConfig>>::LogReader;

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let (first, end) =
            (entries[0].log_id, self.0.get_log_state().await?.last_log_id.map_or(0, |last| last.index + 1));
        let blanks = (end..first.index).map(|index| RaftEntry::new_blank(LogId { index, ..first }));
        self.0.append(blanks.chain(entries), callback).await
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.0.read_committed().await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.0.purge(last).await
    }
}

struct TestStoreBuilder;

impl StoreBuilder<TypeConfig, GaplessLog, StateMachine, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, GaplessLog, StateMachine), StorageError<TypeConfig>> {
        let (directory, fatal, compute) = (TempDir::new().unwrap(), FatalFaultLatch::new(), Arc::new(seams::Inline));
        // Disable the cache, so that the tests read entries back from disk.
        let options = SequencerOptions { cache_bytes_max: 0, ..SequencerOptions::new(0) };
        let engine = SegmentLog::open(&directory.path().join("log"), b"suite", LogOptions::default()).unwrap();
        let machine = Arc::new(MinimalStateMachine(
            RocksKv::open(&directory.path().join("kv"), b"suite", KvOptions::default()).unwrap(),
        ));
        let (store, log) =
            log_store::open(&options, Arc::new(engine), compute.clone(), machine.clone(), fatal.clone()).unwrap();
        Ok((directory, GaplessLog(store), StateMachine::new(&options, machine, compute, log, fatal)))
    }
}

#[tokio::test]
async fn the_stores_satisfy_the_openraft_storage_test_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}
