//! A simulated backup process, with its repository.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use backup::{BackupEnvironment, BackupJob, BackupMetrics, BackupPlan, LogRetention, PreviousRepository, Repository};
use futures::future::{FutureExt, LocalBoxFuture};
use ledger::coverage::BatchSet;
use seams::sync::Mutex;
use seams::{Address, Inline};
use tokio::sync::watch;

use super::SimArchive;
use super::source::SimBackupNode;
use super::store::{ObjectDamage, SimStore, StoreCondition};
use crate::check::Property;
use crate::sim::clock::NodeClock;
use crate::sim::world::{Simulation, TraceEvent};

const BACKUP_PLAN: BackupPlan = BackupPlan {
    snapshot_interval: Duration::from_secs(25),
    log_backup_interval: Duration::from_secs(1),
    retention: None,
    log_retention: Some(LogRetention::Forever),
    scrub_bytes_per_second: 2 << 20,
    replaces_archive: false,
    has_unconfirmed_log_retention: false,
};

/// How a backup process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunMode {
    /// The process is not running.
    Stopped,
    /// The process runs until it is killed.
    Continuous,
    /// The process takes one backup, and exits.
    Once,
}

/// A shared handle to a simulated backup process.
#[derive(Debug, Clone)]
pub struct BackupProcess {
    world: Simulation,
    pub(super) address: Address,
    store: SimStore,
    repository: Repository,
    /// The value of `--continue-from`.
    pub(super) previous: Option<Repository>,
    mode: watch::Sender<RunMode>,
    metrics: Arc<Mutex<Option<watch::Receiver<BackupMetrics>>>>,
}

impl BackupProcess {
    pub(super) async fn new(world: &Simulation, address: &str) -> Self {
        let store = SimStore::new(world.fork());
        Self {
            world: world.clone(),
            address: Address::new(address),
            repository: Repository::open_in_store(Arc::new(store.clone())).await.expect("the storage is healthy"),
            store,
            previous: None,
            mode: watch::Sender::new(RunMode::Stopped),
            metrics: Arc::default(),
        }
    }

    pub(super) fn repository(&self) -> Repository {
        self.repository.clone()
    }

    /// Opens the repository as it was written, without faults, damage or delays.
    pub(super) async fn undamaged_repository(&self) -> Repository {
        Repository::open_in_store(self.store.undamaged_objects()).await.expect("memory does not fail")
    }

    /// Starts or kills the process.
    pub fn set_mode(&self, mode: RunMode) {
        self.mode.send_if_modified(|previous| std::mem::replace(previous, mode) != mode);
    }

    /// The metrics of the process that was started last.
    #[must_use]
    pub fn metrics(&self) -> BackupMetrics {
        self.metrics.lock().as_ref().map(|metrics| *metrics.borrow()).unwrap_or_default()
    }

    /// Sets whether requests to the simulated object storage succeed or fail.
    pub fn set_storage_condition(&self, condition: StoreCondition) {
        self.world.record(&TraceEvent::Note(&format!("the storage of {} is {condition:?}", self.address)));
        self.store.set_condition(condition);
    }

    /// Damages the log objects that contain only `batches`, and returns the affected batches.
    pub async fn damage_log(&self, batches: RangeInclusive<u64>, damage: ObjectDamage) -> BatchSet {
        let damaged = self.store.damage_log(batches, damage).await;
        self.world.record(&TraceEvent::Note(&format!("the archive's copy of {damaged} is {damage:?}")));
        damaged
    }

    /// Puts back the damaged objects that have not been replaced, and restarts a running process, as the runbook says.
    pub fn restore_damaged_objects(&self) {
        self.store.clear_damage();
        self.mode.send_modify(|_unchanged| {});
    }

    pub(super) fn supervise<'a>(&'a self, archive: &'a SimArchive) -> LocalBoxFuture<'a, Infallible> {
        async move {
            let mut modes = self.mode.subscribe();
            loop {
                let is_single_run =
                    modes.wait_for(|mode| *mode != RunMode::Stopped).await.is_ok_and(|it| *it == RunMode::Once);
                self.world.record(&TraceEvent::Started(&self.address));
                let job = self.new_job(archive);
                *self.metrics.lock() = Some(job.metrics());
                let run = async {
                    if is_single_run {
                        // A single run may fail, because faults can outlast its retries.
                        drop(Box::pin(job.run_once(&|_, _| {})).await);
                    } else {
                        let message = format!("the backup process exited: {:?}", Box::pin(job.run()).await);
                        self.world.record_violation(Property::NoUnexpectedExits, message);
                    }
                };
                tokio::select! {
                    biased;
                    _killed = modes.changed() => self.world.record(&TraceEvent::Crashed(&self.address)),
                    () = run => self.set_mode(RunMode::Stopped),
                }
            }
        }
        .boxed_local()
    }

    fn new_job(&self, archive: &SimArchive) -> BackupJob<SimBackupNode> {
        let nodes = archive.cluster.all_nodes().into_iter().map(|id| SimBackupNode::new(archive, &self.address, id));
        let environment = BackupEnvironment {
            clock: Arc::new(NodeClock::exact(&self.world)),
            compute: Arc::new(Inline),
            entropy: Arc::new(self.world.fork()),
            searches_snapshots: false,
        };
        BackupJob::new(self.repository(), nodes.collect(), environment, BACKUP_PLAN)
            .with_previous_repository(self.previous.clone().map(PreviousRepository::Open))
    }
}
