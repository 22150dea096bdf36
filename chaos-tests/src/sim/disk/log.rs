//! A simulated log: syncs take virtual time, and one sync covers all batches that wait for it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use seams::BoxFuture;
use seams::sync::Mutex;
use storage::{LogBatch, LogEngine, LogMetrics, LogOp, MetaKey, ScrubItem, ScrubStep, StorageFault, StoredDataKind};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{DiskConditions, DiskPart, SCRUB_ITEM_BYTES, surviving_write_count};
use crate::sim::bugs::EnvironmentBug;
use crate::sim::world::{Simulation, TraceEvent};

/// The extra sync delay when an injected bug acknowledges writes before they are synced.
const LATE_SYNC_DELAY: Duration = Duration::from_millis(300);

/// The simulated storage for a node's Raft log. Clones share the same data.
#[derive(Debug, Clone)]
pub struct SimLogStorage {
    world: Simulation,
    name: Arc<str>,
    conditions: DiskConditions,
    bug: Option<EnvironmentBug>,
    state: Arc<Mutex<SimLogStorageState>>,
}

#[derive(Debug, Default)]
struct SimLogStorageState {
    /// The id of the currently valid log handle. Every open and power cut increments the id, which invalidates older
    /// handles.
    current_handle_id: u64,
    durable_content: LogContent,
    /// The log content including unsynced writes: the durable content with all queued batches applied.
    written_content: LogContent,
    /// The durable content that the last rollback saved, and that the next rollback restores.
    rollback_content: Option<LogContent>,
    queue: VecDeque<QueuedBatch>,
    is_syncing: bool,
    metrics: LogMetrics,
}

#[derive(Debug)]
struct QueuedBatch {
    batch: LogBatch,
    completion: oneshot::Sender<Result<(), StorageFault>>,
}

/// A log's entries and metadata.
#[derive(Debug, Default, Clone)]
struct LogContent {
    /// Entries below this index may not be written any more.
    index_min: u64,
    entries: BTreeMap<u64, Bytes>,
    meta: BTreeMap<MetaKey, Bytes>,
}

impl LogContent {
    fn bounds(&self) -> Option<(u64, u64)> {
        Some((*self.entries.first_key_value()?.0, *self.entries.last_key_value()?.0))
    }

    /// Checks that a batch leaves no gap in the log.
    fn check_contiguous(&self, batch: &LogBatch) -> Result<(), StorageFault> {
        let (mut index_min, mut bounds) = (self.index_min, self.bounds());
        for op in batch.ops() {
            match op {
                LogOp::Put { index, .. } => {
                    if !bounds.map_or(*index >= index_min, |(_, last)| *index == last + 1) {
                        let (begin, end) = bounds.map_or((index_min, index_min), |(first, last)| (first, last + 1));
                        return Err(StorageFault::NonContiguousLogIndex {
                            index: *index,
                            first_index: begin,
                            end_index: end,
                        });
                    }
                    bounds = Some((bounds.map_or(*index, |(first, _)| first), *index));
                }
                LogOp::TruncateFrom(index) => {
                    let rest = bounds.filter(|(first, _)| first < index);
                    bounds = rest.map(|(first, last)| (first, last.min(index - 1)));
                }
                LogOp::PurgeThrough(index) => {
                    index_min = index_min.max(index + 1);
                    let rest = bounds.filter(|(_, last)| last > index);
                    bounds = rest.map(|(first, last)| (first.max(index + 1), last));
                }
                LogOp::PutMeta { .. } => {}
            }
        }
        Ok(())
    }

    /// Applies only the batch's writes to the metadata key `meta_key`, and ignores its other operations.
    fn apply_meta(&mut self, batch: &LogBatch, meta_key: MetaKey) {
        for op in batch.ops() {
            if let LogOp::PutMeta { key, value } = op
                && *key == meta_key
            {
                self.meta.insert(*key, value.clone());
            }
        }
    }

    fn apply(&mut self, batch: &LogBatch) {
        for op in batch.ops() {
            match op {
                LogOp::Put { index, record } => drop(self.entries.insert(*index, record.clone())),
                LogOp::TruncateFrom(index) => drop(self.entries.split_off(index)),
                LogOp::PurgeThrough(index) => {
                    self.index_min = self.index_min.max(index + 1);
                    self.entries = self.entries.split_off(&(index + 1));
                }
                LogOp::PutMeta { key, value } => drop(self.meta.insert(*key, value.clone())),
            }
        }
    }
}

impl SimLogStorage {
    /// Creates storage with an empty log.
    #[must_use]
    pub fn new(world: &Simulation, name: &str, conditions: &DiskConditions, bug: Option<EnvironmentBug>) -> Self {
        let state = Arc::default();
        Self { world: world.clone(), name: name.into(), conditions: conditions.clone(), bug, state }
    }

    pub(super) fn conditions(&self) -> &DiskConditions {
        &self.conditions
    }

    /// Erases the log's entries and metadata, as if the disk had been replaced.
    pub(super) fn wipe(&self) {
        let mut state = self.state();
        let current_handle_id = state.current_handle_id;
        *state = SimLogStorageState { current_handle_id, ..SimLogStorageState::default() };
    }

    /// Rolls the log back to the content saved by the previous call of this method.
    pub(super) fn roll_back(&self) {
        let mut state = self.state();
        let current = state.durable_content.clone();
        if let Some(rollback_content) = state.rollback_content.replace(current) {
            state.durable_content = rollback_content;
        }
    }

    pub(super) fn copy_from(&self, other: &Self) {
        self.state().durable_content = other.state().durable_content.clone();
    }

    pub(super) fn end_index(&self) -> u64 {
        let state = self.state();
        state.durable_content.bounds().map_or(state.durable_content.index_min, |(_, last)| last + 1)
    }

    /// Opens the log, which invalidates any engine that was opened earlier.
    pub fn open(&self) -> Arc<dyn LogEngine> {
        let mut state = self.state();
        state.current_handle_id += 1;
        state.written_content = state.durable_content.clone();
        state.metrics = LogMetrics::default();
        Arc::new(SimLogEngine { storage: self.clone(), handle_id: state.current_handle_id })
    }

    /// Simulates a power cut. Returns how many queued batches survived and how many were lost.
    pub fn cut_power(&self) -> (usize, usize) {
        let mut state = self.state();
        state.current_handle_id += 1;
        state.is_syncing = false;
        let waiting = state.queue.len();
        let survived = surviving_write_count(&self.world, waiting);
        for (position, queued) in std::mem::take(&mut state.queue).into_iter().enumerate() {
            // Treat the first batch after the survivors as a torn write, because it was being written when the power
            // failed.
            if position < survived || (position == survived && self.survives_torn_write(&queued.batch)) {
                state.make_durable(&queued.batch);
            } else if self.has_bug(EnvironmentBug::CommittedAheadOfLog) {
                state.durable_content.apply_meta(&queued.batch, MetaKey::LastCommittedEntry);
            }
        }
        if self.has_bug(EnvironmentBug::VoteNotDurable) {
            state.durable_content.meta.remove(&MetaKey::Vote);
        }
        if self.has_bug(EnvironmentBug::TornTail) {
            state.durable_content.entries.pop_last();
        }
        (survived, waiting - survived)
    }

    /// Simulates a torn write of `batch`, in which only random sectors reach the disk. Returns whether the production
    /// log's recovery code recovers the batch.
    fn survives_torn_write(&self, batch: &LogBatch) -> bool {
        let (salt, written_sectors) = (self.world.between(0..=u64::MAX), self.world.between(0..=u64::MAX));
        let found =
            storage::log::simulate_torn_write(batch.ops(), salt, |sector| written_sectors >> (sector % 64) & 1 == 1);
        assert!(
            found.as_deref().is_none_or(|found| found == batch.ops()),
            "a torn write was read back as a different batch: {found:?}"
        );
        found.is_some()
    }

    fn state(&self) -> MutexGuard<'_, SimLogStorageState> {
        self.state.lock()
    }

    pub(super) fn has_unsynced_write(&self, predicate: impl Fn(&LogOp) -> bool) -> bool {
        self.state().queue.iter().flat_map(|queued| queued.batch.ops()).any(predicate)
    }

    /// Syncs queued batches until the queue is empty, the power is cut, or the log is reopened.
    async fn sync(self, handle_id: u64) {
        loop {
            let batch_count = {
                let mut state = self.state();
                if state.current_handle_id != handle_id || state.queue.is_empty() {
                    state.is_syncing &= state.current_handle_id != handle_id;
                    return;
                }
                state.queue.len()
            };
            let late = self.state().queue.iter().any(|queued| self.acknowledges_early(&queued.batch));
            let late = if late { LATE_SYNC_DELAY } else { Duration::ZERO };
            // Sync twice for a vote, because the real log follows a vote with an empty frame.
            let sync_count = if self.has_unsynced_write(is_vote) { 2 } else { 1 };
            sleep(self.world.duration_between(&self.conditions.sync_latency()) * sync_count + late).await;
            let mut state = self.state();
            if state.current_handle_id != handle_id {
                return;
            }
            if let Err(fault) = self.conditions.check_sync(&self.name, DiskPart::Log) {
                return state.fail_queued(surviving_write_count(&self.world, batch_count), &fault);
            }
            state.metrics.sync_count += 1;
            for _ in 0..batch_count {
                let Some(queued) = state.queue.pop_front() else { break };
                state.make_durable(&queued.batch);
                // Ignore a send error, because the task that was waiting for the sync may have been dropped.
                drop(queued.completion.send(Ok(())));
            }
            drop(state);
            self.world.record(&TraceEvent::Synced { disk: &self.name, batch_count });
        }
    }

    fn has_bug(&self, bug: EnvironmentBug) -> bool {
        self.bug == Some(bug)
    }

    /// Whether an injected bug acknowledges this batch before it is durable.
    fn acknowledges_early(&self, batch: &LogBatch) -> bool {
        self.has_bug(EnvironmentBug::AcknowledgeBeforeSync)
            || (self.has_bug(EnvironmentBug::VoteBeforeSync) && batch.ops().iter().any(is_vote))
    }

    /// Whether an injected bug lets readers see writes that are not durable yet.
    fn exposes_unsynced_writes(&self) -> bool {
        self.has_bug(EnvironmentBug::AcknowledgeBeforeSync) || self.has_bug(EnvironmentBug::SyncErrorSwallowed)
    }
}

impl SimLogStorageState {
    /// Fails all queued batches after a failed sync. The first `survived` batches become durable nevertheless.
    fn fail_queued(&mut self, survived: usize, fault: &StorageFault) {
        for (position, queued) in std::mem::take(&mut self.queue).into_iter().enumerate() {
            if position < survived {
                self.make_durable(&queued.batch);
            }
            drop(queued.completion.send(Err(fault.clone())));
        }
    }

    fn make_durable(&mut self, batch: &LogBatch) {
        self.durable_content.apply(batch);
        self.metrics.batch_count += 1;
        self.metrics.payload_bytes += u64::try_from(batch.payload_bytes()).expect("lengths fit in 64 bits");
        let puts = batch.ops().iter().filter(|op| matches!(op, LogOp::Put { .. })).count();
        self.metrics.entry_count += u64::try_from(puts).expect("counts fit in 64 bits");
    }
}

pub(super) const fn is_vote(op: &LogOp) -> bool {
    matches!(op, LogOp::PutMeta { key: MetaKey::Vote, .. })
}

/// Returns a copy of `record` with one bit of its last byte flipped.
fn corrupt_last_byte(record: &Bytes) -> Bytes {
    let mut bytes = record.to_vec();
    bytes.last_mut().into_iter().for_each(|byte| *byte ^= 1);
    bytes.into()
}

/// A handle to the simulated log, valid until the node crashes or reopens it.
#[derive(Debug)]
struct SimLogEngine {
    storage: SimLogStorage,
    handle_id: u64,
}

impl SimLogEngine {
    fn lock_if_alive(&self) -> Result<MutexGuard<'_, SimLogStorageState>, StorageFault> {
        let state = self.storage.state();
        let failed = self.storage.conditions.is_dead() && !self.storage.has_bug(EnvironmentBug::SyncErrorSwallowed);
        let dead = state.current_handle_id != self.handle_id || failed;
        if dead { Err(StorageFault::EngineClosed) } else { Ok(state) }
    }

    fn enqueue(&self, batch: LogBatch) -> Result<oneshot::Receiver<Result<(), StorageFault>>, StorageFault> {
        let SimLogStorage { conditions, name, .. } = &self.storage;
        let write_result =
            conditions.check_write(name).and_then(|()| conditions.take_space(name, batch.payload_bytes()));
        let fault = write_result.err();
        if let Some(fault) = fault.as_ref().filter(|_| !self.storage.has_bug(EnvironmentBug::SyncErrorSwallowed)) {
            return Err(fault.clone());
        }
        let mut state = self.lock_if_alive()?;
        state.written_content.check_contiguous(&batch)?;
        state.written_content.apply(&batch);
        let (completion, durable) = oneshot::channel();
        if fault.is_some() {
            // The injected bug reports success for a failed write.
            drop(completion.send(Ok(())));
            return Ok(durable);
        }
        state.queue.push_back(QueuedBatch { batch, completion });
        if !std::mem::replace(&mut state.is_syncing, true) {
            drop(seams::tasks::spawn(self.storage.clone().sync(self.handle_id)));
        }
        Ok(durable)
    }
}

impl LogEngine for SimLogEngine {
    fn append(&self, batch: LogBatch) -> BoxFuture<'static, Result<(), StorageFault>> {
        let early = self.storage.acknowledges_early(&batch);
        let queued = self.enqueue(batch);
        Box::pin(async move {
            let durable = queued?;
            if early {
                return Ok(());
            }
            durable.await.unwrap_or(Err(StorageFault::EngineClosed))
        })
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StorageFault> {
        let state = self.lock_if_alive()?;
        let content =
            if self.storage.exposes_unsynced_writes() { &state.written_content } else { &state.durable_content };
        let mut found = Vec::new();
        let mut bytes = 0;
        if range.is_empty() {
            return Ok(found);
        }
        for (index, record) in content.entries.range(range) {
            self.storage.conditions.check_read(&self.storage.name, *index)?;
            bytes += record.len();
            let is_corrupt = self.storage.has_bug(EnvironmentBug::LogRot) && index % 16 == 15;
            found.push((*index, if is_corrupt { corrupt_last_byte(record) } else { record.clone() }));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(found)
    }

    fn index_bounds(&self) -> Result<Option<(u64, u64)>, StorageFault> {
        Ok(self.lock_if_alive()?.durable_content.bounds())
    }

    fn meta(&self, key: MetaKey) -> Result<Option<Bytes>, StorageFault> {
        Ok(self.lock_if_alive()?.durable_content.meta.get(&key).cloned())
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        let bytes: usize = self.lock_if_alive()?.durable_content.entries.values().map(Bytes::len).sum();
        Ok(u64::try_from(bytes).expect("lengths fit in 64 bits"))
    }

    fn scrub_items(&self) -> Vec<ScrubItem> {
        let log = Self { storage: self.storage.clone(), handle_id: self.handle_id };
        let step = move || log.read(0..u64::MAX, usize::MAX).map(|_| ScrubStep::final_step(SCRUB_ITEM_BYTES));
        vec![ScrubItem {
            kind: StoredDataKind::Log,
            name: "Log".to_owned(),
            size_bytes: SCRUB_ITEM_BYTES,
            verify_next_bytes: Box::new(step),
        }]
    }

    fn metrics(&self) -> LogMetrics {
        self.storage.state().metrics
    }
}
