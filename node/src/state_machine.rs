//! The ledger as the sequencer's state machine: applies entries and reports their outcomes.
//!
//! Invariant: the last applied entry's position is stored atomically with its effects, so a restart resumes at exactly
//! the next entry. Background flushes write the net changes, and a failed flush stops the node.

mod lookahead;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::entry::{LogEntry, LogPayload};
use ledger::parallel::{Parallel, Serial};
use ledger::protocol::Protocol;
use ledger::{Head, Party};
use seams::priority::Priority;
use seams::stages::Stage;
use seams::sync::Mutex;
use seams::{Compute, Entropy};
use sequencer::{AppliedPosition, CommittedEntry, EntryId, EntryKind, Machine, MachineFault, Members, NodeId};
use state::{AppliedEntry, EntryResult, LedgerState, StateFault};
use storage::{Manifest, SnapshotSink, SnapshotSource};
use tokio::sync::watch;
use tokio::time::Instant;
use validator::check::ParallelCompute;

use self::lookahead::Lookahead;
use crate::disk_reserve::DiskReserve;
use crate::peers::AppliedCluster;
use crate::transaction_metrics::TransactionMetrics;

/// Receives every applied entry in log order. An observer runs on the applying thread, and must not block.
pub trait ApplyObserver: Send + Sync + 'static {
    /// Called after the log entry at `index` was applied. `began` is the time at which applying started.
    fn on_applied(&self, index: u64, entry: &AppliedEntry, began: Instant);
}

/// The Raft state machine, which applies committed log entries to the ledger state.
pub struct LedgerMachine {
    state: Arc<LedgerState>,
    compute: Arc<dyn Compute>,
    observer: Arc<dyn ApplyObserver>,
    encoded_membership: Mutex<Bytes>,
    heads: watch::Sender<Head>,
    attestation_count: watch::Sender<u64>,
    applied_cluster: watch::Sender<Arc<AppliedCluster>>,
    entropy: Arc<dyn Entropy>,
    background_flush: Arc<BackgroundFlush>,
    lookahead: Arc<Lookahead>,
    /// The index after the last entry that this process has applied.
    next_apply_index: AtomicU64,
    metrics: Arc<TransactionMetrics>,
    disk_reserve: Arc<DiskReserve>,
}

#[derive(Debug)]
struct BackgroundFlush {
    /// The amount of unflushed changes at which the next flush starts, as a percentage of the nominal flush threshold.
    threshold_percent: AtomicUsize,
    is_running: AtomicBool,
    fault: Mutex<Option<MachineFault>>,
}

/// The range from which each flush threshold is drawn at random, as a percentage of the nominal threshold. All replicas
/// accumulate the same rows, so with a fixed threshold they would flush simultaneously and none would run at full
/// speed.
const FLUSH_THRESHOLD_PERCENT_RANGE: std::ops::Range<usize> = 70..130;
/// The limit on unflushed changes, as a percentage of the nominal flush threshold. At this limit, the node stops
/// applying entries until the running flush frees memory.
const UNFLUSHED_PERCENT_OF_THRESHOLD_MAX: usize = 220;
const _: () = assert!(
    FLUSH_THRESHOLD_PERCENT_RANGE.end < UNFLUSHED_PERCENT_OF_THRESHOLD_MAX,
    "a background flush starts before applying has to wait for one"
);
/// The maximum size of a log entry that is applied on a single thread, which fits a full bundle of unbatched
/// transactions. Up to this size, each parallel phase would wake other threads for less than a millisecond of work.
const SERIAL_APPLY_BYTES_MAX: usize = 96 * 1024;
/// The maximum size of a log entry that is decoded and checked inline, about forty transactions. Only larger entries
/// are worth handing to a worker thread in advance.
pub const INLINE_ENTRY_BYTES_MAX: usize = 16 * 1024;
/// The longest time by which the gateway delays a bundle when flushes fall behind. The delay reaches this value just
/// before the node stops applying entries.
const ADMISSION_DELAY_MAX: Duration = Duration::from_millis(400);
/// The maximum number of entries whose certificates are verified together. It is small enough for the state to cache
/// the certificates of several validators.
const VERIFICATION_BATCH_ENTRIES_MAX: usize = 32;
/// A replica that receives at least this number of committed entries at once is considered to be catching up. It
/// applies them at reduced priority, because new commits depend only on its log writes.
const CATCH_UP_ENTRIES_MIN: usize = 128;

/// Returns how long the gateway delays each bundle while flushes fall behind. The delay grows with the cube of the
/// excess unflushed data, so that throughput settles at a rate that the disk can sustain.
pub(crate) fn admission_delay(memory_percent: usize) -> Option<Duration> {
    let excess =
        memory_percent.min(UNFLUSHED_PERCENT_OF_THRESHOLD_MAX).checked_sub(FLUSH_THRESHOLD_PERCENT_RANGE.end)?;
    let percent =
        u32::try_from(100 * excess / (UNFLUSHED_PERCENT_OF_THRESHOLD_MAX - FLUSH_THRESHOLD_PERCENT_RANGE.end)).ok()?;
    Some(ADMISSION_DELAY_MAX * percent.pow(3) / 1_000_000)
}

/// Runs `work` serially for a small entry, and in parallel for a large entry.
fn run_parallel_if_large<T>(compute: &dyn Compute, entry_bytes: usize, work: impl FnOnce(&dyn Parallel) -> T) -> T {
    if entry_bytes <= SERIAL_APPLY_BYTES_MAX { work(&Serial) } else { work(&ParallelCompute(compute)) }
}

fn with_reduced_priority_if<T: Send>(is_reduced: bool, work: impl FnOnce() -> T + Send) -> T {
    if is_reduced { Priority::Reduced.run(work) } else { work() }
}

impl BackgroundFlush {
    fn new(entropy: &dyn Entropy) -> Self {
        Self {
            threshold_percent: AtomicUsize::new(random_flush_threshold(entropy)),
            is_running: AtomicBool::new(false),
            fault: Mutex::default(),
        }
    }
}

fn random_flush_threshold(entropy: &dyn Entropy) -> usize {
    let random_value = usize::try_from(seams::next_u64(entropy) >> 32).expect("32 bits fit");
    FLUSH_THRESHOLD_PERCENT_RANGE.start + random_value % FLUSH_THRESHOLD_PERCENT_RANGE.len()
}

impl fmt::Debug for LedgerMachine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LedgerMachine").field("state", &self.state).finish_non_exhaustive()
    }
}

impl LedgerMachine {
    /// Wraps a ledger state as a state machine.
    ///
    /// # Errors
    /// If the stored position cannot be read.
    pub fn new(
        state: Arc<LedgerState>,
        compute: Arc<dyn Compute>,
        observer: Arc<dyn ApplyObserver>,
        entropy: Arc<dyn Entropy>,
        metrics: Arc<TransactionMetrics>,
        disk_reserve: Arc<DiskReserve>,
        inline_bytes_max: usize,
    ) -> Result<Self, MachineFault> {
        let membership = decode_applied_position(state.applied_raft_position())?
            .map(|applied| applied.membership)
            .unwrap_or_default();
        let heads = watch::Sender::new(state.head());
        let attestations = watch::Sender::new(state.proof_progress().attestation_count);
        let flush = Arc::new(BackgroundFlush::new(&*entropy));
        let membership = Mutex::new(membership);
        let cluster = watch::Sender::new(Arc::new(applied_cluster(&state)?));
        let lookahead = Lookahead::new(Arc::clone(&state), Arc::clone(&compute), inline_bytes_max);
        Ok(Self {
            state,
            compute,
            observer,
            encoded_membership: membership,
            heads,
            attestation_count: attestations,
            applied_cluster: cluster,
            entropy,
            background_flush: flush,
            lookahead,
            next_apply_index: AtomicU64::new(0),
            metrics,
            disk_reserve,
        })
    }

    /// Watches the newest head.
    pub fn watch_heads(&self) -> watch::Receiver<Head> {
        self.heads.subscribe()
    }

    /// Watches the number of attestations.
    pub fn watch_attestation_count(&self) -> watch::Receiver<u64> {
        self.attestation_count.subscribe()
    }

    /// Watches the cluster configuration as of the last applied entry.
    pub fn watch_cluster(&self) -> watch::Receiver<Arc<AppliedCluster>> {
        self.applied_cluster.subscribe()
    }

    fn publish_cluster(&self) -> Result<(), MachineFault> {
        self.applied_cluster.send_replace(Arc::new(applied_cluster(&self.state)?));
        Ok(())
    }

    /// Checks that a membership change on a governed ledger only moves towards the voter set that the governors signed.
    /// An invalid change stops the replica. It cannot be skipped, because Raft adopts a membership as soon as it is
    /// appended.
    fn check_membership_change(&self, next: AppliedPosition) -> Result<(), MachineFault> {
        let Some(settings) = self.state.governed_settings().filter(|_| !is_injected(InjectedBug::VotersUnchecked))
        else {
            return Ok(());
        };
        let after = next.members().ok_or_else(|| MachineFault::new("the membership in a log entry cannot be read"))?;
        let before = &self.applied_cluster.borrow().members;
        let Some(change) = describe_unsigned_membership_change(before, &after, &settings.voters) else { return Ok(()) };
        Err(MachineFault::new(format!(
            "log entry {} {change}, which the governors have not signed. Treat the key of node {} as stolen, keep every \
             data directory as evidence, and restore the ledger from a backup",
            next.last_entry, next.last_entry.node
        )))
    }

    fn apply_all(&self, entries: &[CommittedEntry]) -> Result<Vec<Bytes>, MachineFault> {
        let mut responses = Vec::with_capacity(entries.len());
        let (is_catching_up, ahead) = (entries.len() >= CATCH_UP_ENTRIES_MIN, lookahead::LOOKAHEAD_ENTRIES_MAX / 2);
        for group in entries.chunks(VERIFICATION_BATCH_ENTRIES_MAX) {
            if group.len() > 1 {
                self.state.verify_certificates(
                    group.iter().filter_map(|entry| small_entry_payload(entry, self.lookahead.inline_entry_bytes_max)),
                );
            }
            for step in group.chunks(if is_catching_up { ahead } else { 1 }) {
                // Have worker threads decode and check the upcoming entries. A restarted or lagging node did not do so
                // when the entries were appended.
                for upcoming_entry in entries.iter().skip(responses.len() + 1).take(step.len() - 1 + ahead) {
                    if let EntryKind::ApplicationData(bytes) = &upcoming_entry.kind {
                        self.lookahead.schedule(upcoming_entry.id.index, bytes);
                    }
                }
                let apply =
                    |entry: &CommittedEntry| self.apply_one(entry.clone()).map(|response| responses.push(response));
                with_reduced_priority_if(is_catching_up, || step.iter().try_for_each(apply))?;
            }
        }
        if self.state.overlay_memory_percent() >= UNFLUSHED_PERCENT_OF_THRESHOLD_MAX {
            self.wait_for_flush();
        }
        self.flush_if_due()?;
        Ok(responses)
    }

    fn apply_one(&self, committed: CommittedEntry) -> Result<Bytes, MachineFault> {
        let CommittedEntry { id, kind } = committed;
        let is_membership = matches!(kind, EntryKind::Membership(_));
        let entry = match kind {
            EntryKind::Blank => None,
            EntryKind::Membership(membership) => {
                self.check_membership_change(AppliedPosition { last_entry: id, membership: membership.clone() })?;
                *self.encoded_membership.lock() = membership;
                None
            }
            EntryKind::ApplicationData(bytes) => Some(bytes),
        };
        let position = self.encode_applied_position(id);
        let began = Instant::now();
        let before = self.state.head();
        let applied = run_parallel_if_large(&*self.compute, entry.as_ref().map_or(0, Bytes::len), |threads| {
            self.apply_to_state(threads, id.index, entry.as_ref(), &position)
        });
        let applied = applied.map_err(to_machine_fault)?;
        debug_assert_eq!(
            self.state.applied_raft_position(),
            Some(position),
            "an entry's position is stored with its effects"
        );
        if is_membership
            || matches!(
                applied.result,
                EntryResult::ConfigurationProcessed { has_configuration_changed: true } | EntryResult::RegistryUpdated
            )
        {
            self.publish_cluster()?;
        }
        Ok(self.publish_applied_entry(id.index, &before, &applied, began))
    }

    fn apply_to_state(
        &self,
        threads: &dyn Parallel,
        index: u64,
        entry: Option<&Bytes>,
        position: &Bytes,
    ) -> Result<AppliedEntry, StateFault> {
        if let Some(prepared) = entry.and_then(|bytes| self.lookahead.take_prepared(index, bytes))
            && let Some((applied, decoded)) = self.state.apply_prepared(threads, prepared, position)?
        {
            self.lookahead.free_later(decoded);
            return Ok(applied);
        }
        self.state.apply(threads, index, entry.map(AsRef::as_ref), position.clone())
    }

    fn encode_applied_position(&self, last: EntryId) -> Bytes {
        AppliedPosition { last_entry: last, membership: self.encoded_membership.lock().clone() }.encode()
    }

    /// Notifies the watchers and the observer of an applied entry. Returns the response for the entry's proposer.
    fn publish_applied_entry(&self, index: u64, before: &Head, applied: &AppliedEntry, began: Instant) -> Bytes {
        assert_head_is_monotonic(before, applied);
        self.next_apply_index.store(index + 1, Ordering::Relaxed);
        self.record_metrics(applied, began);
        if let EntryResult::AttestationProcessed(Ok(Some(alarm))) = &applied.result {
            tracing::error!(
                batch = alarm.batch,
                words = alarm.description,
                "ALARM: a prover's attestation reports an error"
            );
        }
        self.attestation_count.send_if_modified(|count| {
            let changed = matches!(&applied.result, EntryResult::AttestationProcessed(Ok(_)));
            *count += u64::from(changed);
            changed
        });
        self.heads.send_if_modified(|head| {
            let changed = *head != applied.head;
            *head = applied.head;
            changed
        });
        // Notify the observer only after the head is published. The observer responds to clients, which may submit
        // again immediately and rely on that head.
        self.observer.on_applied(index, applied, began);
        proposer_response(applied)
    }

    fn record_metrics(&self, applied: &AppliedEntry, began: Instant) {
        match &applied.result {
            EntryResult::BundleApplied { batch, .. } => {
                self.metrics.stage_durations.apply.record(began.elapsed());
                self.metrics.record_applied_bundle(batch.as_ref().map_or(&[], |batch| batch.records.as_slice()));
            }
            EntryResult::BundleNotAdmitted(_) => self.metrics.record_applied_bundle(&[]),
            EntryResult::ConfigurationProcessed { .. }
            | EntryResult::AttestationProcessed(_)
            | EntryResult::RegistryUpdated
            | EntryResult::NothingToReport => {}
        }
    }

    /// Blocks until the running flush has finished and the next flush has begun. The next flush also runs on another
    /// thread.
    fn wait_for_flush(&self) {
        let _activity = Stage::Apply.activity("waiting for a flush");
        let (state, flush) = (Arc::clone(&self.state), Arc::clone(&self.background_flush));
        let (space_sender, space_receiver) = mpsc::channel();
        self.compute.execute(Box::new(move || {
            // Ignore send errors, because the applying thread drops the receiver once it has resumed.
            if let Err(fault) = state.flush_to_free_memory(&|| space_sender.send(()).unwrap_or_default()) {
                *flush.fault.lock() = Some(to_machine_fault(fault));
            }
        }));
        // Wait until the flush has freed space. The channel closes without a message if the flush fails or the node is
        // stopping.
        space_receiver.recv().unwrap_or_default();
    }

    /// Starts a flush in the background if one is due.
    fn flush_if_due(&self) -> Result<(), MachineFault> {
        if let Some(fault) = self.background_flush.fault.lock().clone() {
            return Err(fault);
        }
        let fill = self.state.overlay_fill_percent();
        let is_due =
            fill >= self.background_flush.threshold_percent.load(Ordering::Relaxed) || self.state.has_pending_export();
        if is_due && !self.background_flush.is_running.swap(true, Ordering::AcqRel) {
            self.background_flush.threshold_percent.store(random_flush_threshold(&*self.entropy), Ordering::Relaxed);
            let (state, flush) = (Arc::clone(&self.state), Arc::clone(&self.background_flush));
            self.compute.execute(Box::new(move || {
                // Check again that a flush is due, because the applying thread or a snapshot may have flushed in the
                // meantime.
                let is_due =
                    state.overlay_fill_percent() >= FLUSH_THRESHOLD_PERCENT_RANGE.start || state.has_pending_export();
                // Run an overdue flush at normal priority, because it is already delaying the admission of new bundles.
                let is_late = state.overlay_memory_percent() >= FLUSH_THRESHOLD_PERCENT_RANGE.end;
                if is_due && let Err(fault) = with_reduced_priority_if(!is_late, || state.flush_paced()) {
                    *flush.fault.lock() = Some(to_machine_fault(fault));
                }
                let was_running = flush.is_running.swap(false, Ordering::AcqRel);
                assert!(was_running, "one background flush runs at a time");
            }));
        }
        Ok(())
    }
}

/// Returns a log entry's payload, or `None` for a blank entry, a membership entry or a payload longer than `bytes_max`.
fn small_entry_payload(entry: &CommittedEntry, bytes_max: usize) -> Option<&[u8]> {
    match &entry.kind {
        EntryKind::ApplicationData(bytes) if bytes.len() <= bytes_max => Some(bytes),
        EntryKind::ApplicationData(_) | EntryKind::Blank | EntryKind::Membership(_) => None,
    }
}

/// Describes the first addition, promotion or removal of a node that contradicts the governor-signed set of voters.
fn describe_unsigned_membership_change(
    before: &Members,
    after: &Members,
    signed: &BTreeMap<NodeId, Party>,
) -> Option<String> {
    let is_added_or_promoted = |node: &NodeId| {
        before.address(*node).is_none() || (after.voters.contains_key(node) && !before.voters.contains_key(node))
    };
    let added_node =
        after.all().map(|(node, _)| node).find(|node| is_added_or_promoted(node) && !signed.contains_key(node));
    let removed_voter = before.voters.keys().find(|node| !after.voters.contains_key(node) && signed.contains_key(node));
    added_node.map(|node| format!("admits node {node}")).or_else(|| Some(format!("removes voter {}", removed_voter?)))
}

/// Asserts that an entry's head is consistent and has not moved backwards, before the head is published.
fn assert_head_is_monotonic(before: &Head, applied: &AppliedEntry) {
    let after = &applied.head;
    assert!(after.batch >= before.batch && after.size >= before.size, "an entry never moves the head backwards");
    if let EntryResult::BundleApplied { batch: Some(batch), .. } = &applied.result {
        assert_eq!(batch.head, *after, "a batch ends with the head that is published");
        let end = batch.records.last().map(|record| record.sequence.plus(1));
        assert_eq!(end, Some(after.size), "a head covers the outcomes that are returned with it");
    }
}

/// Encodes the response to the proposer as one byte, which is 1 if the entry changed anything.
fn proposer_response(applied: &AppliedEntry) -> Bytes {
    let has_changed = match &applied.result {
        EntryResult::BundleApplied { batch, .. } => batch.is_some(),
        EntryResult::ConfigurationProcessed { has_configuration_changed: has_changed } => *has_changed,
        EntryResult::AttestationProcessed(stored) => stored.is_ok(),
        EntryResult::BundleNotAdmitted(_) | EntryResult::RegistryUpdated | EntryResult::NothingToReport => false,
    };
    Bytes::from(vec![u8::from(has_changed)])
}

fn to_machine_fault(fault: StateFault) -> MachineFault {
    MachineFault::caused_by(fault.is_corruption(), fault)
}

fn applied_cluster(state: &LedgerState) -> Result<AppliedCluster, MachineFault> {
    AppliedCluster::from_state(state)
        .ok_or_else(|| MachineFault::new("the membership stored with the ledger's log position cannot be read"))
}

fn decode_applied_position(position: Option<Bytes>) -> Result<Option<AppliedPosition>, MachineFault> {
    let Some(position) = position else { return Ok(None) };
    let applied = AppliedPosition::decode(&position);
    applied.map(Some).ok_or_else(|| MachineFault::new("the ledger's position in the log cannot be read"))
}

impl Machine for LedgerMachine {
    fn applied_position(&self) -> Result<Option<AppliedPosition>, MachineFault> {
        decode_applied_position(self.state.applied_raft_position())
    }

    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Bytes>, MachineFault> {
        Stage::Apply.measure(|| self.apply_all(&entries))
    }

    fn has_room_for(&self, entry: &Bytes) -> bool {
        let is_bundle = |entry: LogEntry| matches!(entry.payload, LogPayload::Bundle(_));
        !self.disk_reserve.is_below_floor() || !LogEntry::decode(entry, Protocol::NEWEST).is_ok_and(is_bundle)
    }

    fn on_append(&self, index: u64, entry: &Bytes) {
        self.lookahead.schedule(index, entry);
        if entry.len() <= self.lookahead.inline_entry_bytes_max
            && index == self.next_apply_index.load(Ordering::Relaxed)
        {
            let (state, entry) = (Arc::clone(&self.state), entry.clone());
            drop(seams::tasks::spawn(async move {
                // Yield first, so that the tasks that replicate the entry to the followers are not delayed.
                tokio::task::yield_now().await;
                Stage::Prepare.measure(|| state.precompute_entry_effects(entry));
            }));
        }
    }

    fn try_apply(&self, entry: &CommittedEntry) -> Result<Option<Bytes>, MachineFault> {
        let has_room = || self.state.overlay_memory_percent() < UNFLUSHED_PERCENT_OF_THRESHOLD_MAX;
        let Some(bytes) = small_entry_payload(entry, self.lookahead.inline_entry_bytes_max).filter(|_| has_room())
        else {
            return Ok(None);
        };
        let (began, before) = (Instant::now(), self.state.head());
        let Some(applied) = Stage::Apply
            .measure(|| self.state.try_apply_without_blocking(bytes, self.encode_applied_position(entry.id)))
        else {
            return Ok(None);
        };
        let response = self.publish_applied_entry(entry.id.index, &before, &applied, began);
        self.flush_if_due()?;
        Ok(Some(response))
    }

    fn durable_index(&self) -> Option<u64> {
        let applied = decode_applied_position(self.state.durable_raft_position()).ok().flatten();
        applied.map(|applied| applied.last_entry.index)
    }

    fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, MachineFault> {
        self.state.snapshot().map_err(to_machine_fault)
    }

    fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, MachineFault> {
        self.state.newest_snapshot().map_err(to_machine_fault)
    }

    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, MachineFault> {
        self.state.begin_restore(manifest).map_err(to_machine_fault)
    }

    fn finish_restore(&self, sink: Box<dyn SnapshotSink>) -> Result<AppliedPosition, MachineFault> {
        let position = self.state.finish_restore(sink).map_err(to_machine_fault)?;
        let applied = decode_applied_position(position)?;
        let applied = applied.ok_or_else(|| MachineFault::new("the snapshot has no log position"))?;
        *self.encoded_membership.lock() = applied.membership.clone();
        self.publish_cluster()?;
        self.heads.send_replace(self.state.head());
        self.attestation_count.send_replace(self.state.proof_progress().attestation_count);
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admission_slows_gradually_once_a_flush_is_overdue() {
        let millis = [129, 148, 175, 220, 900].map(|percent| admission_delay(percent).map(|delay| delay.as_millis()));
        assert_eq!(millis, [None, Some(3), Some(50), Some(400), Some(400)]);
    }
}
