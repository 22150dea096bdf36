//! openraft's state machine: passes committed entries to the [`Machine`], and provides and installs its snapshots.
//!
//! Invariants: entries reach the machine in order and in bounded batches. They are applied off the async runtime,
//! unless the machine can apply a single entry immediately. A snapshot offered to other nodes includes at least
//! everything that was purged from the log. A snapshot older than the machine's state is never installed. An installed
//! snapshot must contain the position that was announced for it.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use injected_bugs::{InjectedBug, is_injected};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, type_config::alias};
use seams::Compute;
use seams::meters::Durations;
use seams::sync::Mutex;
use storage::{SnapshotSink, SnapshotSource, StorageFault};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::{ApplyResponse, LogId, ProposalPayload, RaftEntry, SnapshotMeta, StoredMembership, TypeConfig};
use crate::encoding;
use crate::fault::{FatalFault, FatalFaultLatch};
use crate::log_store;
use crate::machine::{AppliedPosition, CommittedEntry, EntryId, EntryKind, Machine, MachineFault};
use crate::options::SequencerOptions;

pub(crate) type RaftSnapshot = alias::SnapshotOf<TypeConfig, SnapshotData>;
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The content of a snapshot, either stored on this node or received from another node.
pub(crate) enum SnapshotData {
    Stored(Arc<dyn SnapshotSource>),
    Received(Box<dyn SnapshotSink>),
}

/// Adapts a [`Machine`] to openraft. Clones share the machine, and are held by openraft's worker, its snapshot
/// builders, and callers that wait for entries to be applied.
#[derive(Clone)]
pub(crate) struct StateMachine(Arc<StateMachineInner>);

struct StateMachineInner {
    machine: Arc<dyn Machine>,
    compute: Arc<dyn Compute>,
    log: Arc<log_store::LogStoreInner>,
    fatal_fault: FatalFaultLatch,
    apply_bytes_max: usize,
    apply_entries_max: usize,
    snapshot_piece_bytes: usize,
    newest_snapshot: Mutex<Option<Arc<dyn SnapshotSource>>>,
    /// Locked while a snapshot is made or installed, so that these never overlap.
    snapshot_lock: tokio::sync::Mutex<()>,
    applied_index: watch::Sender<Option<u64>>,
    snapshot_durations: Durations,
    /// The index of the last snapshot that was installed.
    installed_snapshot_index: Mutex<Option<u64>>,
}

impl StateMachine {
    pub(crate) fn new(
        options: &SequencerOptions,
        machine: Arc<dyn Machine>,
        compute: Arc<dyn Compute>,
        log: Arc<log_store::LogStoreInner>,
        fatal: FatalFaultLatch,
    ) -> Self {
        StateMachine(Arc::new(StateMachineInner {
            machine,
            compute,
            log,
            fatal_fault: fatal,
            apply_bytes_max: options.apply_bytes_max,
            apply_entries_max: options.apply_entries_max,
            snapshot_piece_bytes: options.snapshot_piece_bytes,
            newest_snapshot: Mutex::new(None),
            installed_snapshot_index: Mutex::new(None),
            snapshot_lock: tokio::sync::Mutex::new(()),
            applied_index: watch::Sender::new(None),
            snapshot_durations: Durations::default(),
        }))
    }

    /// Loads the newest stored snapshot and the state machine's applied position.
    pub(crate) async fn open(&self) -> Result<(), MachineFault> {
        let newest = self.call_machine(|machine| machine.newest_snapshot()).await?;
        let position = self.call_machine(|machine| machine.applied_position()).await?;
        self.0.applied_index.send_replace(position.map(|position| position.last_entry.index));
        *self.0.newest_snapshot.lock() = newest;
        Ok(())
    }

    /// Watches the index of the last entry applied.
    pub(crate) fn watch_applied_index(&self) -> watch::Receiver<Option<u64>> {
        self.0.applied_index.subscribe()
    }

    /// Time taken to make each snapshot.
    pub(crate) fn snapshot_durations(&self) -> &Durations {
        &self.0.snapshot_durations
    }

    /// Runs `call` against the state machine on the compute pool, off the async runtime.
    pub(crate) async fn call_machine<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Machine) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, MachineFault> {
        let machine = Arc::clone(&self.0.machine);
        seams::offload(&*self.0.compute, move || call(&*machine)).await
    }

    /// Waits until the log is durable up to the applied position. This is needed because a follower may apply committed
    /// entries before it has synced them itself. A disk fault stops the node.
    pub(crate) async fn wait_log_synced(&self) -> Result<(), StorageFault> {
        self.0
            .log
            .wait_until_synced()
            .await
            .inspect_err(|fault| self.0.fatal_fault.raise(FatalFault::Log(fault.clone())))
    }

    /// The last entry that this node knows to be committed.
    pub(crate) fn last_committed(&self) -> Option<LogId> {
        self.0.log.last_committed()
    }

    pub(crate) fn compute(&self) -> &dyn Compute {
        &*self.0.compute
    }

    /// Calls the state machine like [`Self::call_machine`], and stops the node if the call fails.
    pub(crate) async fn call_machine_or_stop_node<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Machine) -> Result<T, MachineFault> + Send + 'static,
    ) -> io::Result<T> {
        self.call_machine(call).await.map_err(|fault| self.stop(fault))
    }

    /// Runs `call` off the async runtime while no snapshot is being taken or installed. Once started, the call runs to
    /// completion, even if the caller stops waiting.
    ///
    /// # Errors
    /// The node's tasks were cancelled before the call completed.
    pub(crate) async fn run_with_snapshot_lock<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let this = self.clone();
        let task = seams::tasks::spawn(async move {
            let _snapshot_guard = this.0.snapshot_lock.lock().await;
            seams::offload(&*this.0.compute, call).await
        });
        task.await.map_err(|error| error.to_string())
    }

    /// Stops the node with a fatal state machine fault, and returns the fault as an I/O error for openraft.
    pub(crate) fn stop(&self, fault: MachineFault) -> io::Error {
        self.0.fatal_fault.raise(FatalFault::Machine(fault.clone()));
        io::Error::other(fault)
    }

    fn stop_with_reason(&self, reason: &str) -> io::Error {
        self.stop(MachineFault::new(reason))
    }

    fn newest_snapshot(&self) -> Option<Arc<dyn SnapshotSource>> {
        self.0.newest_snapshot.lock().clone()
    }

    async fn apply_batch(&self, batch: ApplyBatch) -> io::Result<()> {
        let Some(last) = batch.entries.last().map(|entry| entry.id.index) else { return Ok(()) };
        let entries = batch.entries;
        let count = entries.len();
        assert!(count <= self.0.apply_entries_max, "the machine gets a bounded number of entries at once");
        let inline_result = if let [entry] = entries.as_slice() { self.0.machine.try_apply(entry) } else { Ok(None) };
        let responses = match inline_result.map_err(|fault| self.stop(fault))? {
            Some(response) => vec![response],
            None => self.call_machine_or_stop_node(move |machine| machine.apply(entries)).await?,
        };
        if responses.len() != count {
            return Err(self.stop_with_reason(&format!("{} responses to {count} entries", responses.len())));
        }
        self.0.applied_index.send_replace(Some(last));
        for (response, responder) in responses.into_iter().zip(batch.responders) {
            if let Some(responder) = responder {
                responder.send(ApplyResponse(response));
            }
        }
        Ok(())
    }

    /// Takes a snapshot of the current state and records it as the newest snapshot, unless a newer one exists by then.
    async fn make_snapshot(&self) -> io::Result<Arc<dyn SnapshotSource>> {
        let _snapshot_guard = self.0.snapshot_lock.lock().await;
        let machine = Arc::clone(&self.0.machine);
        let started_at = Instant::now();
        let snapshot = seams::offload(&*self.0.compute, move || machine.snapshot()).await;
        let snapshot = snapshot.map_err(|fault| self.stop(fault))?;
        self.0.snapshot_durations.record(started_at.elapsed());
        let position = self.snapshot_position(&*snapshot)?.last_entry.index;
        assert!(self.0.machine.durable_index() >= Some(position), "the machine can restart from its snapshot");
        let newest = self.newest_snapshot();
        let newer = match &newest {
            Some(newest) => newest.is_discarded() || self.snapshot_position(&**newest)?.last_entry.index < position,
            None => true,
        };
        if newer {
            *self.0.newest_snapshot.lock() = Some(Arc::clone(&snapshot));
        }
        Ok(snapshot)
    }

    /// Returns the newest snapshot, first taking a new one if needed to cover all purged log entries. Returns `None` if
    /// there is no snapshot and nothing was purged.
    async fn snapshot_covering_purged_log(&self) -> io::Result<Option<Arc<dyn SnapshotSource>>> {
        let installed_index = *self.0.installed_snapshot_index.lock();
        let required_index = self.0.log.last_purged().map(|id| id.index).max(installed_index);
        let is_usable = match self.newest_snapshot() {
            Some(newest) => {
                !newest.is_discarded() && Some(self.snapshot_position(&*newest)?.last_entry.index) >= required_index
            }
            None => required_index.is_none(),
        };
        if !is_usable {
            // Take a new snapshot. The newest snapshot may predate a restore, and then does not cover all purged log
            // entries.
            self.make_snapshot().await?;
        }
        Ok(self.newest_snapshot())
    }

    /// Returns the newest usable snapshot, or takes one if none exists. At least one entry must have been applied.
    pub(crate) async fn snapshot_to_offer(&self) -> io::Result<Arc<dyn SnapshotSource>> {
        match self.snapshot_covering_purged_log().await? {
            Some(newest) => Ok(newest),
            None => self.make_snapshot().await,
        }
    }

    fn snapshot_position(&self, source: &dyn SnapshotSource) -> io::Result<AppliedPosition> {
        AppliedPosition::decode(source.manifest().label())
            .ok_or_else(|| self.stop_with_reason("a snapshot without its position"))
    }

    fn raft_snapshot(&self, source: Arc<dyn SnapshotSource>) -> io::Result<RaftSnapshot> {
        let position = self.snapshot_position(&*source)?;
        let meta = snapshot_meta(&position)
            .ok_or_else(|| self.stop_with_reason("a snapshot with an unreadable membership"))?;
        Ok(RaftSnapshot { meta, snapshot: SnapshotData::Stored(source) })
    }

    /// Restores one of this node's own snapshots, after a restart that lost changes the store had not synced.
    async fn restore_local_snapshot(&self, source: Arc<dyn SnapshotSource>) -> io::Result<Box<dyn SnapshotSink>> {
        let piece_bytes = self.0.snapshot_piece_bytes;
        self.call_machine_or_stop_node(move |machine| {
            let mut sink = machine.begin_restore(source.manifest().clone())?;
            source.copy_to(&mut *sink, piece_bytes)?;
            Ok(sink)
        })
        .await
    }
}

/// Returns openraft's metadata for a snapshot taken at `applied`, or `None` if the membership cannot be decoded.
pub(crate) fn snapshot_meta(applied: &AppliedPosition) -> Option<SnapshotMeta> {
    Some(SnapshotMeta { last_log_id: Some(applied.last_entry.into()), last_membership: applied.stored_membership()? })
}

/// The committed entries that are passed to the state machine in one call.
#[derive(Default)]
struct ApplyBatch {
    entries: Vec<CommittedEntry>,
    responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    bytes: usize,
}

impl ApplyBatch {
    fn push(&mut self, entry: RaftEntry, responder: Option<ApplyResponder<TypeConfig>>) {
        self.bytes = self.bytes.saturating_add(encoding::entry_bytes(&entry));
        self.entries.push(into_committed_entry(entry));
        self.responders.push(responder);
    }
}

fn into_committed_entry(entry: RaftEntry) -> CommittedEntry {
    let id = EntryId::from(entry.log_id);
    let kind = match entry.payload {
        EntryPayload::Blank => EntryKind::Blank,
        EntryPayload::Normal(ProposalPayload(bytes)) => EntryKind::ApplicationData(bytes),
        EntryPayload::Membership(membership) => {
            EntryKind::Membership(encoding::encode(&StoredMembership::new(Some(entry.log_id), membership)))
        }
    };
    CommittedEntry { id, kind }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let Some(applied) = self.call_machine_or_stop_node(|machine| machine.applied_position()).await? else {
            return Ok((None, StoredMembership::default()));
        };
        let membership =
            applied.stored_membership().ok_or_else(|| self.stop_with_reason("an unreadable membership"))?;
        Ok((Some(applied.last_entry.into()), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batch = ApplyBatch::default();
        let mut previous: Option<u64> = None;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let index = entry.log_id.index;
            assert!(
                previous.replace(index).is_none_or(|previous| previous + 1 == index),
                "entries reach the machine without a gap"
            );
            batch.push(self.0.log.with_payload(entry).await?, responder);
            if batch.bytes >= self.0.apply_bytes_max || batch.entries.len() >= self.0.apply_entries_max {
                self.apply_batch(std::mem::take(&mut batch)).await?;
            }
        }
        self.apply_batch(batch).await
    }

    /// Declines to build a snapshot before the first entry is applied, unless `force` is set.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let nothing_applied = self.0.applied_index.borrow().is_none();
        (force || !nothing_applied).then(|| self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let _snapshot_guard = self.0.snapshot_lock.lock().await;
        let applied_index = self
            .call_machine_or_stop_node(|machine| machine.applied_position())
            .await?
            .map(|applied| applied.last_entry.index);
        if applied_index >= meta.last_log_id.map(|id| id.index) && !is_injected(InjectedBug::OldSnapshotInstalled) {
            tracing::info!(present = ?applied_index, %meta, "snapshot skipped: this node's state is at least as new");
            return Ok(());
        }
        let sink = match snapshot {
            SnapshotData::Received(sink) => sink,
            SnapshotData::Stored(source) => self.restore_local_snapshot(source).await?,
        };
        let restored_position = self.call_machine_or_stop_node(move |machine| machine.finish_restore(sink)).await?;
        if self::snapshot_meta(&restored_position).as_ref() != Some(meta) {
            return Err(self.stop_with_reason(&format!(
                "restored the state at {}, but was promised {meta}",
                restored_position.last_entry
            )));
        }
        assert!(
            applied_index < Some(restored_position.last_entry.index) || is_injected(InjectedBug::OldSnapshotInstalled),
            "a snapshot never takes the state backwards"
        );
        *self.0.installed_snapshot_index.lock() = Some(restored_position.last_entry.index);
        self.0.applied_index.send_replace(Some(restored_position.last_entry.index));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        self.snapshot_covering_purged_log().await?.map(|newest| self.raft_snapshot(newest)).transpose()
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        if is_injected(InjectedBug::PurgeBeforeFlush)
            && let Some(older) = self.newest_snapshot()
            && let Some(applied) = self.call_machine_or_stop_node(|machine| machine.applied_position()).await?
            && let Some(meta) = snapshot_meta(&applied)
        {
            return Ok(RaftSnapshot { meta, snapshot: SnapshotData::Stored(older) });
        }
        let snapshot = self.make_snapshot().await?;
        self.raft_snapshot(snapshot)
    }
}

impl std::fmt::Debug for SnapshotData {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SnapshotData::Stored(source) => write!(formatter, "Stored({} bytes)", source.manifest().total_bytes()),
            SnapshotData::Received(_) => formatter.write_str("Received"),
        }
    }
}
