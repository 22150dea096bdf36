//! Assembles a replica from its options and dependencies, and starts its background tasks.

use std::sync::Arc;

use ledger::check::LedgerIdentity;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{Hash, Limits};
use seams::stages::Stage;
use seams::{Clock, Compute, Entropy, OpaqueArc, TaskGroup, Transport, compiled_once};
use sequencer::{Machine, NodeId, Sequencer, SequencerDependencies, StartFault};
use state::{FlushSize, StateFault};
use storage::LogEngine;
use tokio::sync::watch;
use validator::{PoolOptions, ServiceOptions, ValidatorPool, ValidatorService};

use super::{Replica, ReplicaInner};
use crate::clocks::{ClockedTransport, Clocks};
use crate::connectivity::{self, Connectivity};
use crate::gateway::{BundleWaiters, Deliveries, Gateway, GatewayDependencies, GatewayOptions};
use crate::heads::HeadExchange;
use crate::integrity::{self, Integrity, ScrubOptions, Scrubber};
use crate::leadership::{self, Demotion, TransferHistory};
use crate::network::LinkActivity;
use crate::peers::{AppliedCluster, PeerOptions, Peers, PeersDependencies};
use crate::restore_guard::RestoreGuard;
use crate::round_trips::RoundTrips;
use crate::state_machine::LedgerMachine;
use crate::state_transfer::{Fetcher, StateTransfer, StateTransferDependencies};
use crate::transaction_metrics::TransactionMetrics;

/// The options of a replica.
#[derive(Debug, Clone)]
pub struct ReplicaOptions {
    /// The ledger to which the replica belongs.
    pub identity: LedgerIdentity,
    /// The key that signs heads. It also signs certificates when this process validates because no validator is available.
    pub key: SigningKey,
    /// The sequencer's options, including the node id.
    pub sequencer: sequencer::SequencerOptions,
    /// The addresses of this node and its peers.
    pub peers: PeerOptions,
    /// The gateway's limits.
    pub gateway: GatewayOptions,
    /// How the gateway uses validators.
    pub pool: PoolOptions,
    /// Limits of the validation that this node does for others.
    pub validation: ServiceOptions,
    /// How many changes gather in memory before a flush.
    pub flush_size: FlushSize,
    /// The memory limit of the history filter.
    pub filter_bytes: usize,
    /// The size above which log entries are prepared on worker threads.
    pub inline_entry_bytes_max: usize,
    /// The newest protocol version that the replica supports.
    pub protocol_newest: Protocol,
    /// The day to which the operator allows a sole voter's clock to jump, as the day's first millisecond.
    pub accepted_day_ms: Option<u64>,
    /// The hash of a state that the operator accepts when no two members can co-sign it.
    pub accepted_state: Option<Hash>,
    /// Whether the operator says that the ledger has governors, whatever the members report.
    pub expects_governors: bool,
    /// The rate limit and schedule of the scrubber.
    pub scrub: ScrubOptions,
    /// The nodes that should lead, best first.
    pub preferred_leaders: Vec<NodeId>,
}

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
    /// The volume of the ledger's tables, with what is known about corruption on it.
    pub integrity: Integrity,
}

impl ReplicaDependencies {
    /// Records this process start on disk, and creates the [`Peers`]. `applied_end` is the index after the last applied
    /// entry.
    pub(crate) async fn start_peers(
        &self,
        options: &ReplicaOptions,
        applied: watch::Receiver<Arc<AppliedCluster>>,
        applied_end: u64,
    ) -> Result<Peers, ReplicaFault> {
        let (Self { transport, entropy, log, .. }, node) = (self.clone(), options.sequencer.id);
        let (identity, key) = (options.identity, options.key.party());
        let dependencies = PeersDependencies { node, identity, key, transport, entropy, log, applied };
        let peers = Peers::start(options.peers.clone(), dependencies, applied_end).await?;
        peers.map_err(|exclusion| ReplicaFault::Excluded(exclusion.advice(node)))
    }
}

/// Why a replica cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaFault {
    /// The ledger's state cannot be opened.
    #[error(transparent)]
    State(#[from] StateFault),
    /// The state machine cannot resume.
    #[error(transparent)]
    Machine(#[from] sequencer::MachineFault),
    /// The sequencer cannot start.
    #[error(transparent)]
    Start(#[from] StartFault),
    /// The node is excluded from the cluster. The message gives the cause and the remedy.
    #[error("{0}")]
    Excluded(String),
    /// The tables are corrupt and cannot be repaired. The message gives the cause and the remedy.
    #[error("{0}")]
    Unrepaired(String),
}

impl Replica {
    /// Starts a replica from its disks, after repairing its tables if that is due. Its tasks join the caller's task group.
    ///
    /// # Errors
    /// If the stored data does not allow the start; the message says what to do.
    #[compiled_once]
    pub async fn start(options: ReplicaOptions, supplied: ReplicaDependencies) -> Result<Self, ReplicaFault> {
        let (kv, state) = integrity::open_state(&options, &supplied).await?;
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
        let peers = supplied.start_peers(&options, cluster.clone(), applied_end).await?;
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
            integrity: integrity.clone(),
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
            preferred_leaders: options.preferred_leaders,
            transfer_history: TransferHistory::default(),
            demotion: Demotion::default(),
            link_activity,
            tasks,
        }));
        replica.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        drop(seams::tasks::spawn(replica.clone().register()));
        drop(seams::tasks::spawn(replica.clone().publish_validator_set(cluster)));
        drop(seams::tasks::spawn(integrity::schedule_repairs(replica.clone(), entropy)));
        drop(seams::tasks::spawn(connectivity::monitor(replica.clone())));
        drop(seams::tasks::spawn(leadership::run(replica.clone())));
        Ok(replica)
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
