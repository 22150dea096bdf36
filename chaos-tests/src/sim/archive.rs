//! Simulates the archive of a pruning ledger, by running the production backup job and archive reader on simulated
//! nodes and storage.
//!
//! The claim that restricts a repository to one writer, and the expiry of old backups, are simulated separately in
//! `cli/backup/src/model.rs`. Backfill from snapshots is not simulated, because it needs RocksDB.

mod store;
mod source;
mod model;
mod nemesis;
mod run;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use backup::{ArchiveReader, BackupJob, BackupPlan, LogRetention, Repository};
use futures::future::{FutureExt, LocalBoxFuture};
use object_store::memory::InMemory;
use seams::Address;
use tokio::sync::watch;

pub use self::model::ArchiveModel;
pub(super) use self::run::run;
use self::source::SimBackupNode;
use self::store::SimStore;
pub use self::store::StoreCondition;
use crate::check::Property;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::world::{Simulation, TraceEvent};

const BACKUP_PLAN: BackupPlan = BackupPlan {
    snapshot_interval: Duration::from_secs(25),
    log_backup_interval: Duration::from_secs(1),
    retention: None,
    log_retention: Some(LogRetention::Forever),
};

fn backup_address() -> Address {
    Address::new("backup:7700")
}

/// A shared handle to a simulated backup process and its repository.
#[derive(Debug, Clone)]
pub struct SimArchive {
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    store: SimStore,
    repository: Repository,
    /// Reads the repository's objects without faults or delays, for use by the checks.
    reader: Arc<ArchiveReader>,
    is_running: watch::Sender<bool>,
}

impl SimArchive {
    /// Creates an empty repository. The backup process is not running yet.
    #[expect(clippy::missing_panics_doc, reason = "the storage has no faults yet")]
    pub async fn new(world: &Simulation, network: &SimNetwork, cluster: &SimCluster) -> Self {
        let objects = Arc::new(InMemory::new());
        let store = SimStore::new(world.fork(), Arc::clone(&objects));
        let direct = Repository::open_in_store(objects).await.expect("memory does not fail");
        Self {
            world: world.clone(),
            network: network.clone(),
            cluster: cluster.clone(),
            repository: Repository::open_in_store(Arc::new(store.clone())).await.expect("the storage is healthy"),
            store,
            reader: Arc::new(ArchiveReader::new(direct)),
            is_running: watch::Sender::new(false),
        }
    }

    /// Returns the repository. Access through it is subject to the simulated storage faults.
    pub fn repository(&self) -> Repository {
        self.repository.clone()
    }

    /// Starts or kills the backup process.
    pub fn set_running(&self, is_running: bool) {
        self.is_running.send_if_modified(|was_running| std::mem::replace(was_running, is_running) != is_running);
    }

    /// Sets whether requests to the simulated object storage succeed or fail.
    pub fn set_storage_condition(&self, condition: StoreCondition) {
        self.world.record(&TraceEvent::Note(&format!("the archive's storage is {condition:?}")));
        self.store.set_condition(condition);
    }

    /// Runs the backup process on the current task until `work` completes. A backup job cannot be spawned as a separate
    /// task.
    pub async fn run_backup_during<T>(&self, work: LocalBoxFuture<'_, T>) -> T {
        tokio::select! {
            biased;
            result = work => result,
            never = self.supervise() => match never {},
        }
    }

    fn supervise(&self) -> LocalBoxFuture<'_, Infallible> {
        async move {
            let mut is_running = self.is_running.subscribe();
            loop {
                drop(is_running.wait_for(|is_running| *is_running).await);
                self.world.record(&TraceEvent::Started(&backup_address()));
                let nodes = self.cluster.all_nodes().into_iter().map(|id| SimBackupNode::new(self, id)).collect();
                let job = BackupJob::new(self.repository(), nodes, Arc::new(NodeClock::exact(&self.world)), BACKUP_PLAN);
                tokio::select! {
                    biased;
                    _killed = is_running.changed() => self.world.record(&TraceEvent::Crashed(&backup_address())),
                    result = Box::pin(job.run()) => {
                        self.world.record_violation(Property::NoUnexpectedExits, format!("the backup process exited: {result:?}"));
                        self.set_running(false);
                    }
                }
            }
        }
        .boxed_local()
    }
}
