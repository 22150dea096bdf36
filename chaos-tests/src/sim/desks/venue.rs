//! The ledger on which the simulated firms settle. It is a sequence of clusters, each restored from a backup of its
//! predecessor.

use std::sync::{Arc, MutexGuard};

use ledger::entry::ConfigurationChange;
use proto::addressee::Addressee;
use seams::sync::Mutex;
use sequencer::NodeId;
use tokio::time::{Duration, Instant};

use super::books::BookingModel;
use crate::sim::cluster::{ClusterOptions, SimCluster};
use crate::sim::disk::SimDisk;
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::recorder::Recorder;
use crate::sim::world::Simulation;

/// How long an operator waits for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// A point in the ledger's history: the number of restores so far, and the last batch that any replica has applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HistoryPoint {
    pub(super) incarnation: usize,
    pub(super) batch: u64,
}

/// One incarnation of the cluster, from its creation or restore until the next restore.
#[derive(Debug)]
pub(super) struct SimIncarnation {
    pub(super) network: SimNetwork,
    pub(super) cluster: SimCluster,
    pub(super) ledger: Addressee,
    pub(super) observations: Observations,
    /// The last batch of the backup from which this cluster was restored, or 0 for the first cluster.
    pub(super) restored_at_batch: u64,
    /// The oldest batch that, as far as observed, every replica still retains.
    pub(super) first_retained_batch: u64,
    pub(super) books: BookingModel,
}

/// A backup that has been restored to the disk of the node that will take over the ledger.
#[derive(Debug)]
struct PreparedRestore {
    incarnation: usize,
    batch: u64,
    disk: SimDisk,
    ledger: Addressee,
}

/// The ledger on which firms settle, across all incarnations of its cluster. Clones share the state.
#[derive(Debug, Clone)]
pub(super) struct SettlementVenue {
    world: Simulation,
    options: ClusterOptions,
    incarnations: Arc<Mutex<Vec<SimIncarnation>>>,
    backup: Arc<Mutex<Option<PreparedRestore>>>,
}

impl SettlementVenue {
    pub(super) async fn open(world: &Simulation, options: ClusterOptions) -> Self {
        let network = SimNetwork::new(world);
        let observations = Observations::new(world, &Recorder::new(world, &Arc::default()));
        let cluster = SimCluster::new(world, &network, &observations, options.clone());
        cluster.bootstrap().await;
        let incarnation = cluster.replica(1).and_then(|(_, replica)| replica.state().disk_registry());
        let ledger = Addressee::new(cluster.identity().cluster, incarnation.map(|it| *it.incarnation.as_bytes()));
        let first = SimIncarnation {
            network,
            cluster,
            ledger,
            observations,
            restored_at_batch: 0,
            first_retained_batch: 1,
            books: BookingModel::default(),
        };
        Self { world: world.clone(), options, incarnations: Arc::new(Mutex::new(vec![first])), backup: Arc::default() }
    }

    /// Returns all incarnations of the cluster, after updating the model with new batches.
    pub(super) fn incarnations(&self) -> MutexGuard<'_, Vec<SimIncarnation>> {
        let mut incarnations = self.incarnations.lock();
        if let Some(SimIncarnation { observations, books, cluster, first_retained_batch, .. }) = incarnations.last_mut()
        {
            while let Some(batch) = observations.batch(books.last_batch + 1) {
                books.add_batch(&batch);
            }
            let earliest_batches = cluster.replicas().into_iter().map(|(_, replica)| replica.state().earliest_batch());
            *first_retained_batch = earliest_batches.fold(*first_retained_batch, u64::max);
        }
        incarnations
    }

    /// Calls `read` with the current incarnation.
    pub(super) fn with_current_incarnation<T>(&self, read: impl FnOnce(&SimIncarnation) -> T) -> T {
        read(self.incarnations.lock().last().expect("a venue has at least one incarnation"))
    }

    pub(super) fn current_history_point(&self) -> HistoryPoint {
        let incarnations = self.incarnations();
        HistoryPoint {
            incarnation: incarnations.len() - 1,
            batch: incarnations.last().map_or(0, |incarnation| incarnation.books.last_batch),
        }
    }

    /// Whether the predicate `holds` was true at any point in the ledger's history from `since` until now.
    pub(super) fn was_true_since(&self, since: HistoryPoint, holds: impl Fn(&SimIncarnation, u64) -> bool) -> bool {
        self.incarnations().iter().enumerate().skip(since.incarnation).any(|(number, incarnation)| {
            let first = if number == since.incarnation { since.batch } else { incarnation.restored_at_batch };
            let later = incarnation.books.bookings.iter().map(|booking| booking.batch).filter(|batch| *batch > first);
            later.chain([first]).any(|batch| holds(incarnation, batch))
        })
    }

    pub(super) async fn configure(&self, change: ConfigurationChange) -> Option<()> {
        let cluster = self.with_current_incarnation(|incarnation| incarnation.cluster.clone());
        let (group, replica) = cluster.replica(*cluster.leaders().first()?)?;
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        group.spawn(async move { replica.configure(change, deadline).await }).await.ok()?.ok().map(drop)
    }

    /// Takes a backup from a node, for the next restore.
    pub(super) async fn back_up(&self, from: NodeId) -> Option<()> {
        let (incarnation, cluster) = (
            self.current_history_point().incarnation,
            self.with_current_incarnation(|incarnation| incarnation.cluster.clone()),
        );
        let successor = cluster.spare_for_restore(incarnation)?;
        let (disk, log, state) = cluster.copy_state(from).await?;
        node::backup::bootstrap_restored_cluster(
            &state,
            &*log,
            successor,
            cluster.address(successor),
            &self.world.fork(),
        )
        .await
        .ok()?;
        let ledger = Addressee::new(cluster.identity().cluster, Some(*state.disk_registry()?.incarnation.as_bytes()));
        *self.backup.lock() = Some(PreparedRestore { incarnation, batch: state.head().batch, disk, ledger });
        Some(())
    }

    pub(super) fn has_backup(&self) -> bool {
        self.backup.lock().as_ref().is_some_and(|backup| backup.incarnation == self.current_history_point().incarnation)
    }

    /// Shuts the cluster down and starts a single node from the backup. Everything since the backup is lost.
    pub(super) fn restore(&self) -> Option<()> {
        let PreparedRestore { incarnation, batch, disk, ledger } = self.backup.lock().take()?;
        let mut incarnations = self.incarnations();
        let old = incarnations.last().filter(|_| incarnation + 1 == incarnations.len())?;
        let (network, observations) = (SimNetwork::new(&self.world), old.observations.truncated_after(batch));
        let cluster = SimCluster::new(&self.world, &network, &observations, self.options.clone());
        let successor = cluster.spare_for_restore(incarnation)?;
        old.cluster.shut_down();
        cluster.restore_as_single_node(successor, &disk);
        let started = cluster.clone();
        drop(tokio::spawn(async move { started.start(successor).await }));
        let books = BookingModel::default();
        incarnations.push(SimIncarnation {
            network,
            cluster,
            ledger,
            observations,
            restored_at_batch: batch,
            first_retained_batch: 1,
            books,
        });
        Some(())
    }
}
