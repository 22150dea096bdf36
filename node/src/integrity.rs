//! Detects corruption on a node's disk, keeps it from spreading, and repairs the tables (docs/runbooks/corruption.md).
//!
//! The [`monitor`] and the [`scrubber`] report corruption, which is stored in a [`record`] outside the tables. A node
//! with corrupt tables sends no state to other nodes. The [`scheduler`] transfers leadership away, and polls the peers
//! ([`survey`]) to decide when the cluster can tolerate the node's absence. The node then restarts its replica, which
//! runs the [`repair`] before it starts Raft.
//!
//! Invariants: a repair never rolls back the node's Raft vote, and never drops a log entry that may be committed. The
//! old tables stay in place until their replacement is verified and durable. A node that can still apply entries stops
//! voting only while the others have a quorum.
//!
//! The Raft log is deliberately never repaired, because a node that has lost votes or entries must not rejoin under the
//! same node id.

mod record;
mod monitor;
mod startup_files;
mod scrubber;
mod survey;
mod scheduler;
mod repair;
mod status;

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use seams::sync::Mutex;
use seams::{Clock, Compute, offload};
use sequencer::NodeId;
use storage::{KvStore, KvVolume, StorageFault, StoredDataKind};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::record::IntegrityRecord;
use self::scrubber::ScrubProgress;
use crate::peers::Peers;
use crate::stop_reason::StopReason;

pub(crate) use self::repair::{RepairDependencies, open_state};
pub(crate) use self::scheduler::{SchedulerDependencies, schedule_repairs};
pub(crate) use self::scrubber::Scrubber;
pub(crate) use self::startup_files::StartupFiles;
pub(crate) use self::survey::{REPAIR_REQUEST_PREFIX as SURVEY, RepairPeerRequest, respond_to_repair_request};
pub use crate::replica_options::ScrubOptions;

/// The minimum interval between log messages about a repair's progress.
const REPAIR_PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of forced repairs in a row. The replacement tables can become corrupt before the replica serves.
const CONSECUTIVE_FORCED_REPAIRS_MAX: u32 = 3;

/// A node's corruption findings, scrub progress and repair state. The state survives restarts of the replica within one
/// process, and clones share it.
#[derive(Debug, Clone)]
pub struct IntegrityTracker(Arc<IntegrityTrackerInner>);

#[derive(Debug)]
struct IntegrityTrackerInner {
    node: NodeId,
    volume: Arc<dyn KvVolume>,
    clock: Arc<dyn Clock>,
    state: Mutex<IntegrityState>,
    /// Serialises writes of the file that records corruption and scrub progress, so that an older version never
    /// overwrites a newer one.
    write_lock: Mutex<()>,
    /// The mode of the table repair that is running, or that will run when the replica next starts.
    pending_repair: watch::Sender<Option<RepairMode>>,
    corruption_found: Notify,
    scrub_requested: Notify,
}

#[derive(Debug, Default)]
struct IntegrityState {
    persistent_record: IntegrityRecord,
    /// Whether the file that records corruption and repairs was itself corrupt at startup. If so, evidence of an
    /// interrupted repair may be lost.
    was_record_corrupt: bool,
    /// How often each kind of data was reported as corrupt, including repetitions.
    corruption_report_counts: BTreeMap<StoredDataKind, u64>,
    scrub_progress: ScrubProgress,
    /// The files that are read only at startup. `None` in the simulator, which has no such files.
    startup_files: Option<StartupFiles>,
    startup_file_faults: Vec<String>,
    /// A status message for operators that describes the repair's current step.
    repair_step_message: Option<String>,
    last_logged_repair_step: Option<(String, Instant)>,
    table_store: Option<Weak<dyn KvStore>>,
    /// The number of planned repairs that were abandoned since the last successful repair.
    abandoned_repair_count: u32,
    /// The number of forced repairs since the replica last started to serve.
    forced_repair_count: u32,
    /// The holder and expiry time of the repair lease, which allows one node at a time to stop for a planned repair.
    repair_lease: Option<(NodeId, Instant)>,
    /// The peer connections that respond to other nodes' probes during a repair, while the replica is not running.
    peers_during_repair: Option<Peers>,
}

/// Whether a table repair is planned while the node still works, or forced by unusable tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairMode {
    /// The node can still apply entries, and returns to its old tables if the repair does not succeed.
    Planned,
    /// The tables are unusable, so the node waits until a peer can supply new tables.
    Forced,
}

impl IntegrityTracker {
    /// Loads the node's stored record of corruption and scrub progress. If that record is corrupt, this is itself
    /// reported as an incident.
    ///
    /// # Errors
    /// Fails if the record cannot be read, or a newer release wrote it.
    pub fn load(node: NodeId, volume: Arc<dyn KvVolume>, clock: Arc<dyn Clock>) -> Result<Self, StorageFault> {
        let stored_record = IntegrityRecord::read(&*volume)?;
        let was_record_lost = stored_record.is_none();
        let mut record = stored_record.unwrap_or_default();
        if was_record_lost {
            record.add_incident("the node's record of earlier findings is corrupt".to_owned());
        }
        Ok(Self(Arc::new(IntegrityTrackerInner {
            node,
            volume,
            clock,
            state: Mutex::new(IntegrityState {
                persistent_record: record,
                was_record_corrupt: was_record_lost,
                ..IntegrityState::default()
            }),
            write_lock: Mutex::default(),
            pending_repair: watch::Sender::new(None),
            corruption_found: Notify::new(),
            scrub_requested: Notify::new(),
        })))
    }

    /// Decides whether a replica that stopped or failed to start should repair its tables, and schedules the repair. On
    /// `true`, the caller must stop the replica's tasks and start a new replica. On `false`, the node must exit.
    #[must_use]
    pub fn try_schedule_repair(&self, reason: &StopReason) -> bool {
        if self.can_repair(reason) {
            self.state().forced_repair_count += 1;
            self.0.pending_repair.send_replace(Some(RepairMode::Forced));
            return true;
        }
        self.pending_repair() == Some(RepairMode::Planned) && *reason == StopReason::PlannedRepair
    }

    /// Whether replacing the database tables would fix this failure. A full disk or a divergence from other replicas
    /// does not trigger a repair.
    pub(crate) fn can_repair(&self, reason: &StopReason) -> bool {
        matches!(reason, StopReason::CorruptTables(_))
            && self.has_corrupt_tables()
            && self.state().forced_repair_count < CONSECUTIVE_FORCED_REPAIRS_MAX
    }

    /// Whether the node has stopped participating in consensus in order to repair its tables.
    pub fn is_repairing(&self) -> bool {
        self.pending_repair().is_some()
    }

    /// Whether corruption was found in the tables, and is not repaired yet.
    pub fn has_corrupt_tables(&self) -> bool {
        self.state().persistent_record.table_corruption.is_some()
    }

    /// Fails if the tables are known to be corrupt, and so must not be copied.
    pub(crate) fn require_intact_tables(&self) -> Result<(), StorageFault> {
        let Some(finding) = self.state().persistent_record.table_corruption.clone() else { return Ok(()) };
        let subject = format!("the ledger of node {}", self.0.node);
        let detail = format!("{finding}. Use another node until this one is repaired");
        Err(StorageFault::corruption(crate::data_dir::LEDGER_DIRECTORY.as_ref(), subject, detail))
    }

    /// Records a storage error if it indicates corruption. Blocks while newly detected corruption is written to disk.
    fn report_fault(&self, kind: StoredDataKind, fault: &StorageFault) {
        if !fault.is_corruption() {
            return;
        }
        let is_new = {
            let mut state = self.state();
            *state.corruption_report_counts.entry(kind).or_default() += 1;
            state.persistent_record.add_corruption_report(kind, fault.message_without_advice())
        };
        if is_new {
            tracing::error!(?kind, "found corruption: {}", fault.message_without_advice());
            self.save_or_warn();
            self.0.corruption_found.notify_one();
        }
    }

    fn save(&self) -> Result<(), StorageFault> {
        let _writing = self.0.write_lock.lock();
        let record = self.state().persistent_record.clone();
        record.write(&*self.0.volume)
    }

    /// Saves the record of detected corruption, and logs a warning if that fails. The failure is tolerable because the
    /// scrubber finds the corruption again after a restart.
    fn save_or_warn(&self) {
        if let Err(fault) = self.save() {
            tracing::warn!(%fault, "the record of scrubs and findings could not be written");
        }
    }

    /// Runs a blocking call outside the async runtime.
    async fn run_blocking<T: Send + 'static>(
        &self,
        compute: &dyn Compute,
        call: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let integrity = self.clone();
        offload(compute, move || call(&integrity)).await
    }

    fn set_repair_step_message(&self, activity: String) {
        let mut state = self.state();
        let should_log =
            |(text, at): &(String, Instant)| *text != activity && at.elapsed() >= REPAIR_PROGRESS_LOG_INTERVAL;
        if state.last_logged_repair_step.as_ref().is_none_or(should_log) {
            tracing::warn!("this node has corrupt tables. {activity}");
            state.last_logged_repair_step = Some((activity.clone(), Instant::now()));
        }
        state.repair_step_message = Some(activity);
    }

    /// Whether any task still has the previous replica's tables open.
    pub(crate) fn has_open_tables(&self) -> bool {
        self.state().table_store.as_ref().is_some_and(|tables| tables.strong_count() > 0)
    }

    fn pending_repair(&self) -> Option<RepairMode> {
        *self.0.pending_repair.borrow()
    }

    fn state(&self) -> MutexGuard<'_, IntegrityState> {
        self.0.state.lock()
    }
}
