//! Assembles a replica from its options and dependencies, and starts its background tasks.

use std::sync::Arc;

use ledger::Limits;
use seams::stages::Stage;
use seams::{Clock, Compute, Entropy, OpaqueArc, TaskGroup, Transport, compiled_once};
use sequencer::{Machine, Sequencer, SequencerDependencies};
use storage::LogEngine;
use tokio::sync::watch;
use validator::{ValidatorPool, ValidatorService};

use super::{Replica, ReplicaFault, ReplicaInner, ReplicaOptions};
use crate::clocks::{ClockSamplingTransport, ClusterClocks};
use crate::connectivity::{Connectivity, ConnectivityMonitor};
use crate::disk_reserve::{DiskReserve, SpaceGauge};
use crate::gateway::{BundleWaiters, DeliveryTracker, Gateway, GatewayDependencies};
use crate::heads::HeadExchange;
use crate::integrity::{self, IntegrityTracker, RepairDependencies, SchedulerDependencies, Scrubber};
use crate::leadership::{self, Demotion, FailedLeadershipTransfers, Leadership};
use crate::network::LinkActivity;
use crate::peers::AppliedCluster;
use crate::restore_guard::RestoreConflictGuard;
use crate::round_trips::RoundTrips;
use crate::state_machine::LedgerMachine;
use crate::state_transfer::{StateFetcher, StateTransfer, StateTransferDependencies};
use crate::transaction_metrics::TransactionMetrics;

/// A replica's dependencies.
#[derive(Debug, Clone)]
pub struct ReplicaDependencies {
    /// Carries calls to the cluster's other processes.
    pub transport: Arc<dyn Transport>,
    /// Shows whether the transport's connections are transferring data.
    pub link_activity: LinkActivity,
    /// The threads for parallel work.
    pub compute: Arc<dyn Compute>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness, which simulations seed.
    pub entropy: Arc<dyn Entropy>,
    /// The storage of the Raft log.
    pub log: Arc<dyn LogEngine>,
    /// Measures the free disk space.
    pub space_gauge: Arc<dyn SpaceGauge>,
    /// The storage volume for the ledger's tables, and the record of any corruption found on it.
    pub integrity: IntegrityTracker,
}

impl ReplicaDependencies {
    fn for_repair(&self) -> RepairDependencies {
        let Self { integrity, transport, entropy, log, compute, .. } = self.clone();
        RepairDependencies { integrity, transport, entropy, log, compute }
    }
}

impl Replica {
    /// Starts a replica from its stored data, first repairing its tables if necessary. The replica's tasks join the
    /// caller's task group.
    ///
    /// # Errors
    /// Fails if the replica cannot start from its stored data. The error message describes the remedy.
    #[compiled_once]
    pub async fn start(
        options: ReplicaOptions,
        replica_dependencies: ReplicaDependencies,
    ) -> Result<Self, ReplicaFault> {
        let (kv, state) = integrity::open_state(&options, &replica_dependencies.for_repair()).await?;
        if let (_, percent_built @ ..100) = state.bloom_filter_bytes_and_percent_built() {
            tracing::info!(
                percent_built,
                "the stored history filter is missing, outdated or corrupt: flushes will rebuild it"
            );
        }
        let state = state
            .with_flush_thresholds(options.flush_thresholds)
            .with_bloom_filter_bytes_max(options.history_bloom_filter_bytes_max);
        let state = Arc::new(state.with_newest_supported_protocol(options.newest_supported_protocol)?);
        let ReplicaDependencies {
            transport: bare_transport,
            link_activity,
            compute,
            clock,
            entropy,
            log,
            space_gauge,
            integrity,
        } = replica_dependencies.clone();
        let disk_reserve = Arc::new(DiskReserve::new(space_gauge, Arc::clone(&state)));
        let bundle_waiters = Arc::new(BundleWaiters::default());
        let observer = Arc::clone(&bundle_waiters);
        let metrics = Arc::new(TransactionMetrics::default());
        let machine = LedgerMachine::new(
            Arc::clone(&state),
            Arc::clone(&compute),
            observer,
            Arc::clone(&entropy),
            Arc::clone(&metrics),
            Arc::clone(&disk_reserve),
            options.inline_entry_bytes_max,
        );
        let machine = Arc::new(machine?);
        let (heads, attestations, cluster) =
            (machine.watch_heads(), machine.watch_attestation_count(), machine.watch_cluster());
        let applied_end = machine.applied_position()?.map_or(0, |applied| applied.last_entry.index + 1);
        let peers = options.start_peers(&bare_transport, &entropy, &log, cluster.clone(), applied_end).await?;
        let (fetcher, listed) =
            (StateFetcher::new(&options, peers.clone(), Arc::clone(&compute)), options.peers.configured_members);
        let ReplicaOptions {
            identity,
            signing_key: key,
            sequencer,
            gateway,
            validator_pool: pool,
            validator_service: validation,
            allowed_clock_jump_date_ms: accepted_day_ms,
            scrub,
            ..
        } = options;
        let connectivity = Connectivity::new(peers.clone());
        let transport: Arc<dyn Transport> = Arc::new(connectivity.clone());
        let clocks = Arc::new(ClusterClocks::new(clock, heads.clone()).with_confirmed_date(accepted_day_ms));
        let sampling_transport =
            ClockSamplingTransport { transport: Arc::clone(&transport), clocks: Arc::clone(&clocks) };
        let sequencer_dependencies = SequencerDependencies {
            transport: Arc::new(sampling_transport),
            compute: Arc::clone(&compute),
            entropy: Arc::clone(&entropy),
        };
        let machine: Arc<dyn Machine> = machine;
        let sequencer = Stage::Replication
            .poll(Sequencer::start(sequencer, sequencer_dependencies, Arc::clone(&log), machine))
            .await?;
        clocks.track_membership(sequencer.watch_status());
        // The log is applied by now, and this node neither reports its time nor stamps an entry yet.
        let members = peers.applied_cluster().members.clone();
        let others: Vec<_> = members.all().filter(|(node, _)| *node != peers.id()).map(|(_, at)| at.clone()).collect();
        clocks.adopt_step_of_peers(&*bare_transport, identity.cluster, &others).await;
        peers.spawn_background_tasks(&sequencer, heads.clone());
        let pool = ValidatorPool::new(
            pool,
            Arc::clone(&transport),
            Arc::clone(&compute),
            identity,
            key.clone(),
            Arc::clone(&entropy),
        );
        let dependencies = GatewayDependencies {
            sequencer: sequencer.clone(),
            state: Arc::clone(&state),
            validator_pool: pool,
            transport: Arc::clone(&transport),
            clocks,
            disk_reserve: Arc::clone(&disk_reserve),
            newest_head: heads.clone(),
            attestation_count: attestations.clone(),
            metrics,
            compute: Arc::clone(&compute),
            settings_lock: Arc::default(),
            round_trips: RoundTrips::default(),
            delivery_tracker: DeliveryTracker::default(),
            restore_guard: RestoreConflictGuard::start(&peers, &listed, Arc::clone(&bare_transport)),
        };
        let gateway = Gateway::start(gateway, dependencies.clone(), bundle_waiters);
        let state_transfer = StateTransfer::start(StateTransferDependencies {
            fetcher,
            has_corrupt_tables: bind_integrity_query(integrity.clone(), IntegrityTracker::has_corrupt_tables),
            key: key.clone(),
            sequencer: sequencer.clone(),
            state: Arc::clone(&state),
            peers: peers.clone(),
            transport: bare_transport,
            compute: Arc::clone(&compute),
        });
        let heads =
            HeadExchange::start(key.clone(), sequencer, state, peers.clone(), dependencies.round_trips.clone(), heads);
        let service = ValidatorService::new(validation, identity, Limits::V1, key.clone(), Arc::clone(&compute));
        let tasks = TaskGroup::current().unwrap_or_default();
        drop(tasks.spawn(integrity.clone().persist_cluster_changes(cluster.clone(), Arc::clone(&compute))));
        let scrubber = Scrubber {
            options: scrub,
            integrity: integrity.clone(),
            log: replica_dependencies.log,
            kv_store: kv,
            compute: replica_dependencies.compute,
        };
        drop(tasks.spawn(scrubber.run()));
        let leadership = OpaqueArc::new(Leadership {
            sequencer: dependencies.sequencer.clone(),
            peers: peers.clone(),
            connectivity: connectivity.clone(),
            head_exchange: Arc::clone(&heads),
            bundle_deliveries: dependencies.delivery_tracker.clone(),
            link_activity,
            has_corruption: bind_integrity_query(integrity.clone(), IntegrityTracker::has_corruption),
            disk_reserve,
            preferred_leaders: options.preferred_leaders,
            failed_transfers: FailedLeadershipTransfers::default(),
            demotion: Demotion::default(),
        });
        let replica = Self(OpaqueArc::new(ReplicaInner {
            dependencies,
            log,
            integrity,
            peers,
            connectivity,
            gateway,
            head_exchange: heads,
            state_transfer,
            attestation_count: attestations,
            validator_service: service,
            compute,
            signing_key: key,
            leadership,
            tasks,
        }));
        replica.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        replica.spawn_background_tasks(cluster, entropy);
        Ok(replica)
    }

    fn spawn_background_tasks(&self, cluster: watch::Receiver<Arc<AppliedCluster>>, entropy: Arc<dyn Entropy>) {
        drop(seams::tasks::spawn(self.clone().register_key()));
        drop(seams::tasks::spawn(self.clone().publish_validator_set(cluster)));
        drop(seams::tasks::spawn(integrity::schedule_repairs(SchedulerDependencies {
            integrity: self.integrity().clone(),
            sequencer: self.sequencer().clone(),
            peers: self.peers().clone(),
            state: Arc::clone(self.state()),
            state_transfer: Arc::clone(&self.0.state_transfer),
            leadership: self.0.leadership.clone(),
            entropy,
        })));
        let monitor = ConnectivityMonitor {
            connectivity: self.connectivity().clone(),
            sequencer: self.sequencer().clone(),
            state: Arc::clone(self.state()),
            validator_pool: self.validator_pool().clone(),
            round_trips: self.round_trips().clone(),
        };
        drop(seams::tasks::spawn(monitor.run()));
        let disk_reserve = Arc::clone(&self.0.dependencies.disk_reserve);
        drop(seams::tasks::spawn(disk_reserve.run(self.sequencer().clone(), self.peers().clone())));
        drop(seams::tasks::spawn(self.clone().reclaim_disk_space()));
        drop(seams::tasks::spawn(leadership::run_background_tasks(self.0.leadership.clone())));
    }

    /// Reports every change of the validator set to the pool, even when no bundles arrive.
    async fn publish_validator_set(self, mut cluster: watch::Receiver<Arc<AppliedCluster>>) {
        loop {
            self.0
                .dependencies
                .validator_pool
                .update_validator_set(&self.0.dependencies.state.configuration().validators);
            if cluster.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Wraps an [`IntegrityTracker`] query in a closure, for modules that cannot import [`IntegrityTracker`] without a
/// circular dependency.
fn bind_integrity_query(
    integrity: IntegrityTracker,
    query: fn(&IntegrityTracker) -> bool,
) -> Box<dyn Fn() -> bool + Send + Sync> {
    Box::new(move || query(&integrity))
}
