//! Detects corruption on a node's disk, keeps it from spreading, and repairs the tables (docs/runbooks/corruption.md).
//!
//! The [`monitor`] and the [`scrubber`] report findings, which are stored in a [`record`] outside the tables. A node with corrupt
//! tables supplies no state to others. The [`scheduler`] transfers its leadership, and uses a [`survey`] of the peers to decide when
//! the cluster can spare it. The node's owner then restarts the replica, which runs the [`repair`] before it starts Raft.
//!
//! Invariants: a repair never lowers the vote, and never drops a log entry that may be committed. The old tables stay in place until
//! their replacement is verified and durable. A node that can still apply entries stops voting only while the others have a quorum.
//!
//! Deliberately absent: repair of the log. A node that has lost votes or entries must not take part under its node id.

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
use storage::{DataKind, KvStore, KvVolume, StorageFault};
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
pub(crate) use self::survey::{SURVEY_PREFIX as SURVEY, SurveyRequest, respond_to_survey};
pub use crate::replica_options::ScrubOptions;

/// Shortest time between two log lines about what a repair is waiting for.
const ACTIVITY_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// A node's corruption findings, scrub progress and repair state. The state survives restarts of the replica within one
/// process, and clones share it.
#[derive(Debug, Clone)]
pub struct Integrity(Arc<IntegrityInner>);

#[derive(Debug)]
struct IntegrityInner {
    node: NodeId,
    volume: Arc<dyn KvVolume>,
    clock: Arc<dyn Clock>,
    state: Mutex<IntegrityState>,
    /// Held while the record is written, so that an older version never replaces a newer one.
    write_lock: Mutex<()>,
    /// The repair that the next start of the replica runs, or that is running.
    pending_repair: watch::Sender<Option<RepairMode>>,
    corruption_found: Notify,
    scrub_requested: Notify,
}

#[derive(Debug, Default)]
struct IntegrityState {
    record: IntegrityRecord,
    /// Whether the stored record was corrupt, so that it may have hidden an interrupted repair.
    was_record_lost: bool,
    /// How often each kind of data was reported as corrupt, including repetitions.
    report_counts: BTreeMap<DataKind, u64>,
    scrub: ScrubProgress,
    /// The files that are read only at startup. `None` in the simulator, which has no such files.
    startup_files: Option<StartupFiles>,
    startup_findings: Vec<String>,
    /// What the repair is doing or waiting for.
    repair_activity: Option<String>,
    logged_activity: Option<(String, Instant)>,
    tables: Option<Weak<dyn KvStore>>,
    /// Planned repairs that were abandoned since the last successful one.
    abandoned_repairs: u32,
    /// The node that holds the lease to stop for a repair, and the lease's expiry time.
    repair_lease: Option<(NodeId, Instant)>,
    /// Responds to the probes of other nodes while a repair runs.
    repair_peers: Option<Peers>,
}

/// The kind of repair for which the replica restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairMode {
    /// The node can still apply entries, and returns to its old tables if the repair does not succeed.
    Planned,
    /// The node cannot run on its tables, and waits for a peer to supply new tables.
    Forced,
}

impl Integrity {
    /// Loads a node's integrity record. A corrupt record is itself reported as an incident.
    ///
    /// # Errors
    /// If the record cannot be read, or a newer release wrote it.
    pub fn load(node: NodeId, volume: Arc<dyn KvVolume>, clock: Arc<dyn Clock>) -> Result<Self, StorageFault> {
        let stored = IntegrityRecord::read(&*volume)?;
        let was_record_lost = stored.is_none();
        let mut record = stored.unwrap_or_default();
        if was_record_lost {
            record.add_incident("the node's record of earlier findings is corrupt".to_owned());
        }
        Ok(Self(Arc::new(IntegrityInner {
            node,
            volume,
            clock,
            state: Mutex::new(IntegrityState { record, was_record_lost, ..IntegrityState::default() }),
            write_lock: Mutex::default(),
            pending_repair: watch::Sender::new(None),
            corruption_found: Notify::new(),
            scrub_requested: Notify::new(),
        })))
    }

    /// Decides whether a replica that stopped, or failed to start, for `reason` restarts for a repair. If so, the
    /// caller must stop the replica's tasks and start a new replica, which repairs the tables. Otherwise the node has
    /// to exit.
    #[must_use]
    pub fn restarts_for_repair(&self, reason: &StopReason) -> bool {
        if self.can_repair(reason) {
            self.0.pending_repair.send_replace(Some(RepairMode::Forced));
            return true;
        }
        self.pending_repair() == Some(RepairMode::Planned) && *reason == StopReason::PlannedRepair
    }

    /// Whether new tables would fix this failure. A full disk or a disputed head does not trigger a repair.
    pub(crate) fn can_repair(&self, reason: &StopReason) -> bool {
        matches!(reason, StopReason::CorruptTables(_))
            && self.has_corrupt_tables()
            && self.pending_repair() != Some(RepairMode::Forced)
    }

    /// Whether the node has stopped taking part in order to repair its tables.
    pub fn is_repairing(&self) -> bool {
        self.pending_repair().is_some()
    }

    /// Whether corruption was found in the tables, and is not repaired yet.
    pub fn has_corrupt_tables(&self) -> bool {
        self.state().record.tables_finding.is_some()
    }

    /// Fails if the tables are known to be corrupt, and so must not be copied.
    pub(crate) fn require_intact_tables(&self) -> Result<(), StorageFault> {
        let Some(finding) = self.state().record.tables_finding.clone() else { return Ok(()) };
        let subject = format!("the ledger of node {}", self.0.node);
        let detail = format!("{finding}. Use another node until this one is repaired");
        Err(StorageFault::corruption(crate::data_dir::LEDGER_DIRECTORY.as_ref(), subject, detail))
    }

    /// Records a fault if it is corruption. A new finding is durable when this returns, so it can block.
    fn report_fault(&self, kind: DataKind, fault: &StorageFault) {
        if !fault.is_corruption() {
            return;
        }
        let is_new = {
            let mut state = self.state();
            *state.report_counts.entry(kind).or_default() += 1;
            state.record.add_finding(kind, fault.cause())
        };
        if is_new {
            tracing::error!(?kind, "found corruption: {}", fault.cause());
            self.save_or_warn();
            self.0.corruption_found.notify_one();
        }
    }

    fn save(&self) -> Result<(), StorageFault> {
        let _writing = self.0.write_lock.lock();
        let record = self.state().record.clone();
        record.write(&*self.0.volume)
    }

    /// Saves the integrity record, and only logs a failure. After a restart, the scrubber finds the corruption again.
    fn save_or_warn(&self) {
        if let Err(fault) = self.save() {
            tracing::warn!(%fault, "the record of scrubs and findings could not be written");
        }
    }

    /// Runs a blocking call outside the async runtime.
    async fn offload<T: Send + 'static>(
        &self,
        compute: &dyn Compute,
        call: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let integrity = self.clone();
        offload(compute, move || call(&integrity)).await
    }

    fn set_activity(&self, activity: String) {
        let mut state = self.state();
        let should_log = |(text, at): &(String, Instant)| *text != activity && at.elapsed() >= ACTIVITY_LOG_INTERVAL;
        if state.logged_activity.as_ref().is_none_or(should_log) {
            tracing::warn!("this node has corrupt tables. {activity}");
            state.logged_activity = Some((activity.clone(), Instant::now()));
        }
        state.repair_activity = Some(activity);
    }

    /// Whether anything still uses the tables of the last replica.
    pub(crate) fn has_open_tables(&self) -> bool {
        self.state().tables.as_ref().is_some_and(|tables| tables.strong_count() > 0)
    }

    fn pending_repair(&self) -> Option<RepairMode> {
        *self.0.pending_repair.borrow()
    }

    fn state(&self) -> MutexGuard<'_, IntegrityState> {
        self.0.state.lock()
    }
}
