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
use crate::clocks::{ClockedTransport, Clocks};
use crate::connectivity::{Connectivity, ConnectivityMonitor};
use crate::gateway::{BundleWaiters, Deliveries, Gateway, GatewayDependencies};
use crate::heads::HeadExchange;
use crate::integrity::{self, Integrity, RepairDependencies, SchedulerDependencies, Scrubber};
use crate::leadership::{self, Demotion, Leadership, TransferHistory};
use crate::network::LinkActivity;
use crate::peers::AppliedCluster;
use crate::restore_guard::RestoreGuard;
use crate::round_trips::RoundTrips;
use crate::state_machine::LedgerMachine;
use crate::state_transfer::{Fetcher, StateTransfer, StateTransferDependencies};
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
    /// The storage volume for the ledger's tables, and the record of any corruption found on it.
    pub integrity: Integrity,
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
    pub async fn start(options: ReplicaOptions, supplied: ReplicaDependencies) -> Result<Self, ReplicaFault> {
        let (kv, state) = integrity::open_state(&options, &supplied.for_repair()).await?;
        if let (_, percent_built @ ..100) = state.filter_size() {
            tracing::info!(
                percent_built,
                "the stored history filter is missing, outdated or corrupt: flushes will rebuild it"
            );
        }
        let state = state.with_flush_size(options.flush_size).with_filter_bytes(options.filter_bytes);
        let state = Arc::new(state.with_protocol_newest(options.protocol_newest)?);
        let ReplicaDependencies { transport: bare_transport, link_activity, compute, clock, entropy, log, integrity } =
            supplied.clone();
        let waiting = Arc::new(BundleWaiters::default());
        let observer = Arc::clone(&waiting);
        let metrics = Arc::new(TransactionMetrics::default());
        let machine = LedgerMachine::new(
            Arc::clone(&state),
            Arc::clone(&compute),
            observer,
            Arc::clone(&entropy),
            Arc::clone(&metrics),
            options.inline_entry_bytes_max,
        );
        let machine = Arc::new(machine?);
        let (heads, attestations, cluster) = (machine.heads(), machine.attestations(), machine.cluster());
        let applied_end = machine.applied()?.map_or(0, |applied| applied.last.index + 1);
        let peers = options.start_peers(&bare_transport, &entropy, &log, cluster.clone(), applied_end).await?;
        let (fetcher, listed) =
            (Fetcher::new(&options, peers.clone(), Arc::clone(&compute)), options.peers.configured_members);
        let ReplicaOptions { identity, key, sequencer, gateway, pool, validation, accepted_day_ms, scrub, .. } =
            options;
        let connectivity = Connectivity::new(peers.clone());
        let transport: Arc<dyn Transport> = Arc::new(connectivity.clone());
        let clocks = Arc::new(Clocks::new(clock).with_accepted_day(accepted_day_ms));
        let clocked = ClockedTransport { transport: Arc::clone(&transport), clocks: Arc::clone(&clocks) };
        let sequencer_dependencies = SequencerDependencies {
            transport: Arc::new(clocked),
            compute: Arc::clone(&compute),
            entropy: Arc::clone(&entropy),
        };
        let machine: Arc<dyn Machine> = machine;
        let sequencer = Stage::Replication
            .poll(Sequencer::start(sequencer, sequencer_dependencies, Arc::clone(&log), machine))
            .await?;
        clocks.follow_members(sequencer.watch());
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
            pool,
            transport: Arc::clone(&transport),
            clocks,
            heads: heads.clone(),
            attestations: attestations.clone(),
            metrics,
            compute: Arc::clone(&compute),
            settings_lock: Arc::default(),
            round_trips: RoundTrips::default(),
            deliveries: Deliveries::default(),
            restore_guard: RestoreGuard::start(&peers, &listed, Arc::clone(&bare_transport)),
        };
        let gateway = Gateway::start(gateway, dependencies.clone(), waiting);
        let state_transfer = StateTransfer::start(StateTransferDependencies {
            fetcher,
            has_corrupt_tables: bind_query(integrity.clone(), Integrity::has_corrupt_tables),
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
        drop(tasks.spawn(integrity.clone().record_cluster(cluster.clone(), Arc::clone(&compute))));
        let scrubber =
            Scrubber { options: scrub, integrity: integrity.clone(), log: supplied.log, kv, compute: supplied.compute };
        drop(tasks.spawn(scrubber.run()));
        let leadership = OpaqueArc::new(Leadership {
            sequencer: dependencies.sequencer.clone(),
            peers: peers.clone(),
            connectivity: connectivity.clone(),
            heads: Arc::clone(&heads),
            deliveries: dependencies.deliveries.clone(),
            link_activity,
            has_findings: bind_query(integrity.clone(), Integrity::has_findings),
            preferred_leaders: options.preferred_leaders,
            transfer_history: TransferHistory::default(),
            demotion: Demotion::default(),
        });
        let replica = Self(OpaqueArc::new(ReplicaInner {
            dependencies,
            log,
            integrity,
            peers,
            connectivity,
            gateway,
            heads,
            state_transfer,
            attestations,
            validator_service: service,
            compute,
            key,
            leadership,
            tasks,
        }));
        replica.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        replica.spawn_background_tasks(cluster, entropy);
        Ok(replica)
    }

    fn spawn_background_tasks(&self, cluster: watch::Receiver<Arc<AppliedCluster>>, entropy: Arc<dyn Entropy>) {
        drop(seams::tasks::spawn(self.clone().register()));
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
            pool: self.pool().clone(),
            round_trips: self.round_trips().clone(),
        };
        drop(seams::tasks::spawn(monitor.run()));
        drop(seams::tasks::spawn(leadership::run(self.0.leadership.clone())));
    }

    /// Reports every change of the validator set to the pool, even when no bundles arrive.
    async fn publish_validator_set(self, mut cluster: watch::Receiver<Arc<AppliedCluster>>) {
        loop {
            self.0.dependencies.pool.update_validator_set(&self.0.dependencies.state.configuration().validators);
            if cluster.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Wraps an [`Integrity`] query in a closure, for modules that cannot import [`Integrity`] without a circular
/// dependency.
fn bind_query(integrity: Integrity, query: fn(&Integrity) -> bool) -> Box<dyn Fn() -> bool + Send + Sync> {
    Box::new(move || query(&integrity))
}
