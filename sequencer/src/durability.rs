//! Tests that votes and truncations wait for the disk, and that old data never replaces newer data. In a simulation,
//! violations cause harm only if a crash hits a window of milliseconds. These tests instead stall the disk until they
//! have made their checks.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine};
use seams::sync::Mutex;
use seams::{Address, CallError, Duplex, Inline, Method, OsEntropy, Service, Transport};
use storage::{LogBatch, LogEngine, LogMetrics, Manifest, MetaKey, SnapshotSink, SnapshotSource, StorageFault};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::{LogId, RaftEntry, Vote};
use crate::encoding::{self, TransferRequest};
use crate::fault::{FatalFaultLatch, StartFault};
use crate::log_store::{self, LogStore};
use crate::machine::{AppliedPosition, CommittedEntry, EntryId, Machine, MachineFault};
use crate::options::SequencerOptions;
use crate::sequencer::{Sequencer, SequencerDependencies};
use crate::state_machine::{SnapshotData, StateMachine, snapshot_meta};

/// A disk whose syncs complete only when the test allows it.
#[derive(Debug)]
struct StalledLog {
    is_unblocked: watch::Sender<bool>,
    batches: Mutex<Vec<LogBatch>>,
    /// The stored committed position.
    committed_log_id: Option<LogId>,
}

impl LogEngine for StalledLog {
    fn append(&self, batch: LogBatch) -> BoxFuture<'static, Result<(), StorageFault>> {
        self.batches.lock().push(batch);
        let mut unblocked = self.is_unblocked.subscribe();
        async move {
            unblocked.wait_for(|unblocked| *unblocked).await.map(|_| ()).map_err(|_closed| StorageFault::EngineClosed)
        }
        .boxed()
    }

    fn read(&self, _range: Range<u64>, _bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StorageFault> {
        Ok(Vec::new())
    }

    fn index_bounds(&self) -> Result<Option<(u64, u64)>, StorageFault> {
        Ok(None)
    }

    fn meta(&self, key: MetaKey) -> Result<Option<Bytes>, StorageFault> {
        Ok(self.committed_log_id.as_ref().filter(|_| key == MetaKey::LastCommittedEntry).map(encoding::encode))
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        Ok(0)
    }

    fn scrub_items(&self) -> Vec<storage::ScrubItem> {
        Vec::new()
    }

    fn metrics(&self) -> LogMetrics {
        LogMetrics::default()
    }
}

/// A machine that has applied ten entries, and counts how often its state is replaced.
#[derive(Debug, Default)]
struct MachineAtIndexTen {
    restore_count: AtomicUsize,
}

fn applied_at(index: u64) -> AppliedPosition {
    AppliedPosition { last_entry: EntryId { term: 1, node: 1, index }, membership: Bytes::new() }
}

impl Machine for MachineAtIndexTen {
    fn applied_position(&self) -> Result<Option<AppliedPosition>, MachineFault> {
        Ok(Some(applied_at(10)))
    }

    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Bytes>, MachineFault> {
        Ok(entries.iter().map(|_| Bytes::new()).collect())
    }

    fn durable_index(&self) -> Option<u64> {
        Some(10)
    }

    fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, MachineFault> {
        Ok(Arc::new(EmptySnapshot(empty_snapshot(10))))
    }

    fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, MachineFault> {
        Ok(None)
    }

    fn begin_restore(&self, _manifest: Manifest) -> Result<Box<dyn SnapshotSink>, MachineFault> {
        Ok(Box::new(DiscardingSink))
    }

    fn finish_restore(&self, _sink: Box<dyn SnapshotSink>) -> Result<AppliedPosition, MachineFault> {
        self.restore_count.fetch_add(1, Ordering::Relaxed);
        Ok(applied_at(20))
    }
}

fn empty_snapshot(index: u64) -> Manifest {
    Manifest::new(applied_at(index).encode(), Vec::new()).unwrap()
}

#[derive(Debug)]
struct EmptySnapshot(Manifest);

impl SnapshotSource for EmptySnapshot {
    fn manifest(&self) -> &Manifest {
        &self.0
    }

    fn read(&self, _file: &str, _offset: u64, _bytes_max: usize) -> Result<Bytes, StorageFault> {
        Ok(Bytes::new())
    }
}

#[derive(Debug)]
struct DiscardingSink;

impl SnapshotSink for DiscardingSink {
    fn write(&mut self, _file: &str, _offset: u64, _bytes: &[u8]) -> Result<(), StorageFault> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageFault> {
        Ok(())
    }
}

fn stalled_log(committed: Option<LogId>) -> Arc<StalledLog> {
    Arc::new(StalledLog {
        is_unblocked: watch::Sender::new(false),
        batches: Mutex::default(),
        committed_log_id: committed,
    })
}

fn open_stores(machine: &Arc<MachineAtIndexTen>) -> (Arc<StalledLog>, LogStore, StateMachine) {
    let engine = stalled_log(None);
    let (options, fatal) = (SequencerOptions::new(1), FatalFaultLatch::new());
    let machine: Arc<dyn Machine> = machine.clone();
    let log: Arc<dyn LogEngine> = engine.clone();
    let (store, shared) =
        log_store::open(&options, log, Arc::new(Inline), Arc::clone(&machine), fatal.clone()).unwrap();
    (engine, store, StateMachine::new(&options, machine, Arc::new(Inline), shared, fatal))
}

fn log_id_at(index: u64) -> LogId {
    applied_at(index).last_entry.into()
}

/// Returns whether `call` blocks until the stalled disk completes its sync.
async fn waits_for_the_disk<T>(engine: &StalledLog, call: impl Future<Output = std::io::Result<T>>) -> bool {
    let mut call = std::pin::pin!(call);
    tokio::select! {
        _ = &mut call => return false,
        () = sleep(Duration::from_secs(60)) => {}
    }
    assert_eq!(engine.batches.lock().len(), 1, "it was given to the disk");
    engine.is_unblocked.send_replace(true);
    assert!(call.await.is_ok());
    true
}

async fn vote_waits_for_sync() -> bool {
    let (engine, mut store, _machine) = open_stores(&Arc::default());
    waits_for_the_disk(&engine, store.save_vote(&Vote::new(3, 1))).await
}

async fn truncation_waits_for_sync() -> bool {
    let (engine, mut store, _machine) = open_stores(&Arc::default());
    waits_for_the_disk(&engine, store.truncate_after(None)).await
}

/// Returns whether installing a snapshot taken at `index` replaces a state machine that is at index 10.
async fn snapshot_replaces_state(index: u64) -> bool {
    let machine: Arc<MachineAtIndexTen> = Arc::default();
    let (_engine, _store, mut state) = open_stores(&machine);
    let snapshot = SnapshotData::Received(Box::new(DiscardingSink));
    // The test state machine always restores to index 20. Installing a snapshot with another index may therefore fail,
    // but only after the state has been replaced.
    let install_result = state.install_snapshot(&snapshot_meta(&applied_at(index)).unwrap(), snapshot).await;
    assert!(install_result.is_ok() || index < 20, "{install_result:?}");
    machine.restore_count.load(Ordering::Relaxed) > 0
}

#[tokio::test(start_paused = true)]
async fn a_vote_is_not_given_before_it_is_durable() {
    assert!(vote_waits_for_sync().await);
}

#[tokio::test(start_paused = true)]
async fn a_truncation_returns_only_once_it_is_durable() {
    assert!(truncation_waits_for_sync().await);
}

#[tokio::test(start_paused = true)]
async fn the_log_is_not_purged_beyond_what_the_machine_could_restart_from() {
    let (engine, mut store, _machine) = open_stores(&Arc::default());
    assert!(store.purge(log_id_at(11)).await.is_err());
    assert!(engine.batches.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn purged_entries_are_an_error_for_replication_and_for_the_machine() {
    let (_engine, mut store, _machine) = open_stores(&Arc::default());
    let entries = (0..5).map(|index| RaftEntry { log_id: log_id_at(index), payload: EntryPayload::Blank });
    store.append(entries, IOFlushed::noop()).await.unwrap();
    store.purge(log_id_at(2)).await.unwrap();
    let mut reader = store.get_log_reader().await;
    assert!(reader.limited_get_log_entries(2, 5).await.is_err());
    assert!(std::pin::pin!(reader.entries_stream(2..5).await).next().await.unwrap().is_err());
    assert_eq!(reader.limited_get_log_entries(3, 5).await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_not_needed_is_acknowledged_after_the_log_is_synced() {
    let engine = stalled_log(None);
    engine.is_unblocked.send_replace(true);
    let dependencies = SequencerDependencies {
        transport: Arc::new(NoNetwork),
        compute: Arc::new(Inline),
        entropy: Arc::new(OsEntropy),
    };
    let machine = Arc::new(MachineAtIndexTen::default());
    let sequencer = Sequencer::start(SequencerOptions::new(1), dependencies, engine.clone(), machine).await.unwrap();
    engine.is_unblocked.send_replace(false);
    engine.batches.lock().clear();
    let manifest = empty_snapshot(8).encode().into();
    let offer = encoding::encode_transfer(&TransferRequest::Begin { vote: Vote::new_committed(2, 2), manifest });
    let response = async { sequencer.handle(Method::RaftSnapshotChunk, offer).await.map_err(std::io::Error::other) };
    assert!(waits_for_the_disk(&engine, response).await);
}

#[derive(Debug)]
struct NoNetwork;

impl Transport for NoNetwork {
    fn call(&self, _: &Address, _: Method, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        std::future::pending().boxed()
    }

    fn open(&self, _: &Address, _: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        std::future::pending().boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_snapshot_does_not_replace_a_newer_state() {
    for old in [5, 10] {
        assert!(!snapshot_replaces_state(old).await, "a snapshot at {old} replaced the state at 10");
    }
    assert!(snapshot_replaces_state(20).await, "a newer one does replace it");
}

#[tokio::test]
async fn a_log_with_missing_committed_entries_is_refused() {
    let machine: Arc<dyn Machine> = Arc::<MachineAtIndexTen>::default();
    let (options, fatal) = (SequencerOptions::new(1), FatalFaultLatch::new());
    let open_result = log_store::open(&options, stalled_log(Some(log_id_at(3))), Arc::new(Inline), machine, fatal);
    let fault = open_result.err().unwrap();
    assert!(matches!(fault, StartFault::CommittedEntriesMissing { committed_index: 3, end_index: 0 }), "{fault}");
}

/// Checks that the durability tests detect the injected bugs.
#[cfg(feature = "injected-bugs")]
#[tokio::test(start_paused = true)]
async fn injected_bugs_are_detected() {
    let report_detection = |bug: injected_bugs::InjectedBug, invariant| {
        println!("| `{bug}` | {} | `sequencer/src/durability.rs` | {invariant} | case 1 |", bug.sentence());
    };
    injected_bugs::inject(Some(injected_bugs::InjectedBug::VoteBeforeSync));
    assert!(!vote_waits_for_sync().await);
    report_detection(injected_bugs::InjectedBug::VoteBeforeSync, "a vote is durable before it is given");
    injected_bugs::inject(Some(injected_bugs::InjectedBug::TruncationBeforeSync));
    assert!(!truncation_waits_for_sync().await);
    report_detection(injected_bugs::InjectedBug::TruncationBeforeSync, "what is contradicted is durably gone first");
    injected_bugs::inject(Some(injected_bugs::InjectedBug::OldSnapshotInstalled));
    assert!(snapshot_replaces_state(5).await);
    report_detection(injected_bugs::InjectedBug::OldSnapshotInstalled, "invariant 6");
    injected_bugs::inject(None);
    assert!(vote_waits_for_sync().await && truncation_waits_for_sync().await && !snapshot_replaces_state(5).await);
}

#[tokio::test(start_paused = true)]
async fn large_payloads_are_not_prefetched_and_are_restored_for_the_machine() {
    use futures::TryStreamExt;
    use openraft::storage::RaftLogReader;

    let (options, machine) = (SequencerOptions::new(1), Arc::new(MachineAtIndexTen::default()));
    let (mut store, log) =
        log_store::open(&options, stalled_log(None), Arc::new(Inline), machine, FatalFaultLatch::new()).unwrap();
    let entry = |index, bytes| crate::config::RaftEntry {
        log_id: log_id_at(index),
        payload: openraft::EntryPayload::Normal(crate::config::ProposalPayload(vec![7; bytes].into())),
    };
    let entries = [entry(0, 100), entry(1, 1 << 20), entry(2, 0)];
    store.append(entries.clone(), openraft::storage::IOFlushed::noop()).await.unwrap();
    let prefetched: Vec<_> = store.get_log_reader().await.entries_stream(0..3).await.try_collect().await.unwrap();
    assert_eq!(prefetched, [entry(0, 100), entry(1, 0), entry(2, 0)]);
    for (prefetched, original) in prefetched.into_iter().zip(entries) {
        assert_eq!(log.with_payload(prefetched).await.unwrap(), original);
    }
}
