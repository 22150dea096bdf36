//! Simulates the archive of a pruning ledger, by running the production backup job and archive reader on simulated
//! nodes and storage.
//!
//! The claim that restricts a repository to one writer, and the expiry of old backups, are simulated separately in
//! `cli/backup/src/model.rs`. Backfill from snapshots is not simulated, because it needs RocksDB.

mod store;
mod source;
mod model;
mod nemesis;
mod process;
mod restore;
mod run;

use std::sync::Arc;

use backup::{ArchiveReader, Repository};
use futures::future::LocalBoxFuture;
use seams::sync::Mutex;
use sequencer::NodeId;

pub use self::model::ArchiveModel;
pub use self::process::{BackupProcess, RunMode};
pub(super) use self::run::run;
pub use self::source::CopyCorruption;
pub use self::store::{ObjectDamage, StoreCondition};
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::provers::Provers;
use crate::sim::world::Simulation;

/// A shared handle to a ledger's simulated backup processes and their repositories.
#[derive(Debug, Clone)]
pub struct SimArchive {
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    provers: Provers,
    /// The process whose repository is meant to be the archive.
    pub primary: BackupProcess,
    /// A process that also retains the log, in a repository that must never let the nodes prune.
    pub secondary: BackupProcess,
    /// Reads the primary repository's objects without faults, damage or delays, for use by the checks.
    reader: Arc<ArchiveReader>,
    corrupting_node: Arc<Mutex<Option<(NodeId, CopyCorruption)>>>,
}

impl SimArchive {
    /// Creates empty repositories. No backup process is running yet.
    pub async fn new(world: &Simulation, network: &SimNetwork, cluster: &SimCluster, provers: &Provers) -> Self {
        let primary = BackupProcess::new(world, "backup:7700").await;
        Self {
            world: world.clone(),
            network: network.clone(),
            cluster: cluster.clone(),
            provers: provers.clone(),
            reader: Arc::new(ArchiveReader::new(primary.undamaged_repository().await)),
            primary,
            secondary: BackupProcess::new(world, "second-backup:7700").await,
            corrupting_node: Arc::default(),
        }
    }

    /// Returns the primary repository. Access through it is subject to the simulated storage faults.
    pub fn repository(&self) -> Repository {
        self.primary.repository()
    }

    /// Makes the copies that the backup processes receive from one node corrupt, or ends that fault.
    pub fn corrupt_copies(&self, fault: Option<(NodeId, CopyCorruption)>) {
        *self.corrupting_node.lock() = fault;
    }

    /// Runs the backup processes on the current task until `work` completes. A backup job cannot be spawned as a
    /// separate task.
    pub async fn run_backup_during<T>(&self, work: LocalBoxFuture<'_, T>) -> T {
        tokio::select! {
            biased;
            result = work => result,
            never = self.primary.supervise(self) => match never {},
            never = self.secondary.supervise(self) => match never {},
        }
    }
}
