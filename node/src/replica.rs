//! One member of the cluster, assembled from its dependencies: storage, sequencer, state machine, validators, gateway, heads.

mod stop;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use ledger::change::DecodedChange;
use ledger::check::LedgerIdentity;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{Hash, Head, Limits, Receipt, Sequence, SignedHead, TransactionId};
use seams::stages::Stage;
use seams::{
    Address, BoxFuture, CallError, Clock, Compute, Duplex, Entropy, Method, Service, TaskGroup, Transport,
    compiled_once, offload,
};
use sequencer::{EntryId, Machine, MemberFault, NodeId, ReadFault, Sequencer, SequencerDependencies, StartFault};
use state::{FlushSize, LedgerState, StateFault};
use storage::{LogEngine, LogMetrics, SnapshotSource, Table};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use validator::{PoolOptions, ServiceOptions, ValidatorPool, ValidatorService};

use crate::clocks::{self, ClockLeap, ClockedTransport, Clocks};
use crate::gateway::{self, Gateway, GatewayDependencies, GatewayOptions, Waiting};
use crate::heads::{HeadDifference, Heads};
use crate::integrity::{self, Integrity, ScrubOptions, Scrubber};
use crate::machine::LedgerMachine;
use crate::peers::{AppliedCluster, Exclusion, PeerOptions, Peers, PeersDependencies, is_removal_inquiry};
use crate::preferred_leader;
use crate::restore_guard::{self, LINEAGE, RestoreGuard, RestoreObstacle};
use crate::round_trips::RoundTrips;
use crate::transaction_metrics::TransactionMetrics;
use crate::vouching::{self, Fetcher, Vouching, VouchingDependencies};

pub use self::stop::StopReason;

/// How long a stopping leader waits for its successor.
pub(crate) const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a replica.
#[derive(Debug, Clone)]
pub struct ReplicaOptions {
    /// The ledger that it belongs to.
    pub identity: LedgerIdentity,
    /// The key that signs heads. It also signs certificates when this process validates because no validator is available.
    pub key: SigningKey,
    /// The sequencer's options, including the node's number.
    pub sequencer: sequencer::SequencerOptions,
    /// Where this node and the others are.
    pub peers: PeerOptions,
    /// The gateway's limits.
    pub gateway: GatewayOptions,
    /// How the gateway uses validators.
    pub pool: PoolOptions,
    /// Limits of the validation that this node does for others.
    pub validation: ServiceOptions,
    /// How many changes gather in memory before a flush.
    pub flush_size: FlushSize,
    /// Larger log entries are prepared on worker threads.
    pub inline_entry_bytes_max: usize,
    /// The newest protocol version that the replica supports.
    pub protocol_newest: Protocol,
    /// The day, as its first millisecond, to which an operator lets the clock of a lone voter leap.
    pub accepted_day_ms: Option<u64>,
    /// The hash of a state that the operator vouches for, where no two members can.
    pub accepted_state: Option<Hash>,
    /// Whether the operator says that the ledger has governors, whatever the members report.
    pub expects_governors: bool,
    /// The pace of scrubbing.
    pub scrub: ScrubOptions,
    /// The nodes that should lead, best first.
    pub preferred_leaders: Vec<NodeId>,
}

/// A replica's dependencies.
#[derive(Debug, Clone)]
pub struct ReplicaDependencies {
    /// Carries calls to the cluster's other processes.
    pub transport: Arc<dyn Transport>,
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
    /// Records a start on this disk. `applied_end` is the index after the state's last entry.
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
    /// The disk is not that of a member; says why, and what to do.
    #[error("{0}")]
    Excluded(String),
    /// The tables are corrupt and cannot be repaired; says why, and what to do.
    #[error("{0}")]
    Unrepaired(String),
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Read whatever this replica has applied.
    Local,
    /// Read after this many transactions are applied.
    AtLeast(Sequence),
    /// Read everything that any node acknowledged before the read began.
    Linearizable,
}

/// Why a read is not as fresh as requested. A retry is safe, on this node or another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FreshnessFault {
    /// The requested number of transactions was not applied in time.
    #[error("this node has applied {applied} transactions, not {wanted}")]
    Behind {
        /// Transactions applied on this replica.
        applied: Sequence,
        /// The number of transactions that the read has to reflect.
        wanted: Sequence,
    },
    /// The leader could not confirm the read.
    #[error(transparent)]
    Read(#[from] ReadFault),
}

/// Disk usage in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskUsage {
    /// The Raft log.
    pub log: u64,
    /// The ledger, including its snapshots.
    pub ledger: u64,
    /// Each table of the ledger, as estimated by the store.
    pub tables: Vec<(Table, u64)>,
}

/// A running replica. Clones share it. It ends with the task group in which it started.
#[derive(Clone)]
pub struct Replica(Arc<ReplicaInner>);

struct ReplicaInner {
    dependencies: GatewayDependencies,
    log: Arc<dyn LogEngine>,
    integrity: Integrity,
    peers: Peers,
    gateway: Gateway,
    heads: Arc<Heads>,
    vouching: Arc<Vouching>,
    attestations: watch::Receiver<u64>,
    service: ValidatorService,
    compute: Arc<dyn Compute>,
    key: SigningKey,
    preferred_leaders: Vec<NodeId>,
    tasks: TaskGroup,
}

impl fmt::Debug for Replica {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Replica({})", self.0.dependencies.sequencer.id())
    }
}

impl Replica {
    /// Starts a replica from its disks, after repairing its tables if that is due. Its tasks join the caller's task group.
    ///
    /// # Errors
    /// If the stored data does not allow the start; the message says what to do.
    #[compiled_once]
    pub async fn start(options: ReplicaOptions, supplied: ReplicaDependencies) -> Result<Self, ReplicaFault> {
        let (kv, state) = integrity::open_state(&options, &supplied).await?;
        let state = Arc::new(state.with_flush_size(options.flush_size).with_protocol_newest(options.protocol_newest)?);
        let ReplicaDependencies { transport: bare_transport, compute, clock, entropy, log, integrity } =
            supplied.clone();
        let waiting = Arc::new(Waiting::default());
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
        let (fetcher, listed) = (Fetcher::new(&options, peers.clone(), Arc::clone(&compute)), options.peers.listed);
        let ReplicaOptions { identity, key, sequencer, gateway, pool, validation, accepted_day_ms, scrub, .. } =
            options;
        let transport: Arc<dyn Transport> = Arc::new(peers.clone());
        let clocks = Arc::new(Clocks::new(clock).accepting(accepted_day_ms));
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
        peers.follow(&sequencer, heads.clone());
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
            settings_lock: Arc::default(),
            round_trips: RoundTrips::default(),
            restore_guard: RestoreGuard::start(&peers, &listed, Arc::clone(&bare_transport)),
        };
        let gateway = Gateway::start(gateway, dependencies.clone(), waiting);
        let vouching = Vouching::start(VouchingDependencies {
            fetcher,
            integrity: integrity.clone(),
            key: key.clone(),
            sequencer: sequencer.clone(),
            state: Arc::clone(&state),
            peers: peers.clone(),
            transport: bare_transport,
            compute: Arc::clone(&compute),
        });
        let heads = Heads::start(key.clone(), sequencer, state, peers.clone(), dependencies.round_trips.clone(), heads);
        let service = ValidatorService::new(validation, identity, Limits::V1, key.clone(), Arc::clone(&compute));
        let tasks = TaskGroup::current().unwrap_or_default();
        drop(tasks.spawn(integrity.clone().record_cluster(cluster.clone(), Arc::clone(&compute))));
        let scrubber =
            Scrubber { options: scrub, integrity: integrity.clone(), log: supplied.log, kv, compute: supplied.compute };
        drop(tasks.spawn(scrubber.run()));
        let replica = Self(Arc::new(ReplicaInner {
            dependencies,
            log,
            integrity,
            peers,
            gateway,
            heads,
            vouching,
            attestations,
            service,
            compute,
            key,
            preferred_leaders: options.preferred_leaders,
            tasks,
        }));
        replica.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        drop(seams::tasks::spawn(replica.clone().register()));
        drop(seams::tasks::spawn(replica.clone().publish_validator_set(cluster)));
        drop(seams::tasks::spawn(integrity::schedule_repairs(replica.clone(), entropy)));
        drop(seams::tasks::spawn(
            replica.round_trips().clone().measure(replica.peers().clone(), replica.sequencer().clone()),
        ));
        if !replica.preferred_leaders().is_empty() {
            drop(seams::tasks::spawn(preferred_leader::run(replica.clone())));
        }
        Ok(replica)
    }

    /// Registers this node's key with the cluster, once the node is a member.
    async fn register(self) {
        let (node, key, mut reported) = (self.id(), self.0.key.party(), None);
        loop {
            let registered = self.0.dependencies.state.configuration().nodes.get(&node).copied();
            if registered == Some(key) {
                return;
            }
            if let Some(other) = registered {
                tracing::error!(
                    "the key file of node {node} is the wrong one: the cluster has registered key {other}, but the \
                     file holds {key}. Restore the original key file. Until then, this node's signatures are ignored"
                );
                return;
            }
            let admitted = self.state().governed_settings().map(|settings| settings.voters.get(&node).copied());
            let is_member = self.0.dependencies.sequencer.status().members.address(node).is_some();
            if let Some(Some(signed)) = admitted.filter(|signed| *signed != Some(key))
                && reported.replace(signed) != Some(signed)
            {
                tracing::error!(
                    "node {node} has the key {key}, but the governors have signed {signed} for it. Install the \
                     matching key file, or have the governors replace the node (`seriatim admin replace-node`). Until \
                     then, the node cannot become a voter"
                );
            }
            if is_member && admitted.is_none_or(|admitted| admitted == Some(key)) {
                let change = ConfigurationChange::RegisterNode { node, key };
                let deadline = Instant::now() + Duration::from_secs(2);
                if let Err(fault) = gateway::configure(&self.0.dependencies, change, deadline).await {
                    tracing::debug!(%fault, "this node's key is not registered yet");
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Reports every change of the validator set to the pool, even when no bundles arrive.
    async fn publish_validator_set(self, mut cluster: watch::Receiver<Arc<AppliedCluster>>) {
        loop {
            self.0.dependencies.pool.observe(&self.0.dependencies.state.configuration().validators);
            if cluster.changed().await.is_err() {
                return;
            }
        }
    }

    /// This node's number.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.dependencies.sequencer.id()
    }

    /// The key that signs this node's heads.
    #[must_use]
    pub fn party(&self) -> ledger::Party {
        self.0.key.party()
    }

    /// The other nodes.
    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// What is known about corruption on this node's disk.
    #[must_use]
    pub fn integrity(&self) -> &Integrity {
        &self.0.integrity
    }

    /// The measured round trips to the other members.
    #[must_use]
    pub fn round_trips(&self) -> &RoundTrips {
        &self.0.dependencies.round_trips
    }

    /// What to set if a member is further away than the timers allow.
    #[must_use]
    pub fn round_trip_warning(&self) -> Option<String> {
        self.round_trips().warning(self.sequencer().options().rtt_max())
    }

    pub(crate) fn preferred_leaders(&self) -> &[NodeId] {
        &self.0.preferred_leaders
    }

    pub(crate) fn fetcher(&self) -> &Fetcher {
        self.0.vouching.fetcher()
    }

    /// Why this node accepts no writes, if it was restored and may not be the only restore.
    #[must_use]
    pub fn restore_obstacle(&self) -> Option<RestoreObstacle> {
        self.0.dependencies.restore_guard.obstacle()
    }

    /// How far this node's clock has leapt ahead of log time, if it is the only voter and orders nothing for that reason.
    #[must_use]
    pub fn clock_leap(&self) -> Option<ClockLeap> {
        self.clocks().stamp(&self.0.dependencies.heads.borrow()).err()
    }

    /// The gateway, which takes submissions.
    #[must_use]
    pub fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    /// This replica's member of the Raft group.
    #[must_use]
    pub fn sequencer(&self) -> &Sequencer {
        &self.0.dependencies.sequencer
    }

    /// The ledger's state, for reads. Reads of history block, so run them on [`Self::compute`].
    #[must_use]
    pub fn state(&self) -> &Arc<LedgerState> {
        &self.0.dependencies.state
    }

    /// The pool of validators.
    #[must_use]
    pub fn pool(&self) -> &ValidatorPool {
        &self.0.dependencies.pool
    }

    /// This node's clock, compared with those of the other nodes.
    #[must_use]
    pub fn clocks(&self) -> &Clocks {
        &self.0.dependencies.clocks
    }

    /// The threads for blocking reads.
    #[must_use]
    pub fn compute(&self) -> &dyn Compute {
        &*self.0.compute
    }

    /// The replica's disk usage.
    ///
    /// # Errors
    /// If a directory cannot be read.
    #[compiled_once]
    pub async fn disk_usage(&self) -> Result<DiskUsage, StateFault> {
        let (log, state) = (Arc::clone(&self.0.log), Arc::clone(self.state()));
        let measure = move || {
            let (log, ledger) = (log.bytes_on_disk()?, state.bytes_on_disk()?);
            Ok(DiskUsage { log, ledger, tables: state.table_bytes()? })
        };
        offload(self.compute(), measure).await
    }

    /// The log engine's counters since it was opened.
    #[must_use]
    pub fn log_stats(&self) -> LogMetrics {
        self.0.log.metrics()
    }

    /// A durable copy of the ledger's current state, with its head. It costs the sequencer as much as any snapshot.
    ///
    /// # Errors
    /// The outer error says why the node has no state to copy, the inner one why the copy failed.
    #[compiled_once]
    pub async fn snapshot(&self) -> Result<Result<(Arc<dyn SnapshotSource>, Head), StateFault>, String> {
        let state = Arc::clone(self.state());
        // a snapshot without a position would keep the node from starting again
        if state.position().is_none() {
            return Err("this node has not applied an entry yet".to_owned());
        }
        let integrity = self.0.integrity.clone();
        let verified_snapshot = move || {
            integrity.require_intact_tables()?;
            let made = state.snapshot_with_head()?;
            // making it has verified the new files
            integrity.require_intact_tables()?;
            Ok(made)
        };
        self.sequencer().undisturbed(verified_snapshot).await
    }

    /// Watches the newest head.
    #[must_use]
    pub fn watch_heads(&self) -> watch::Receiver<Head> {
        self.0.dependencies.heads.clone()
    }

    /// Watches the number of attestations.
    #[must_use]
    pub fn watch_attestations(&self) -> watch::Receiver<u64> {
        self.0.attestations.clone()
    }

    /// The newest head that a signing round has covered, with the signatures of that round.
    #[must_use]
    pub fn newest_signed_head(&self) -> SignedHead {
        self.0.heads.newest_signed()
    }

    /// How this replica differs from others, if the last comparison found that it does.
    #[must_use]
    pub fn difference(&self) -> Option<HeadDifference> {
        self.0.heads.difference()
    }

    /// What this node waits for that only an operator or the governors can bring about.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let unapproved = self.state().governance([]).restored.map(|restored| {
            format!(
                "the ledger was restored to batch {} with the state {}, and accepts no transactions until its \
                 governors approve the restore: run `seriatim admin approve-restore --prepare FILE`",
                restored.head.batch, restored.state
            )
        });
        unapproved.into_iter().chain(self.0.vouching.warning()).collect()
    }

    /// The newest head, possibly signed by this node alone.
    #[must_use]
    pub fn signed_current_head(&self) -> SignedHead {
        self.0.heads.current_signed()
    }

    /// Waits until reads on this replica are as fresh as requested.
    ///
    /// # Errors
    /// If that cannot be confirmed in time.
    pub async fn await_freshness(&self, consistency: Freshness, time_limit: Duration) -> Result<(), FreshnessFault> {
        match consistency {
            Freshness::Local => Ok(()),
            Freshness::AtLeast(_) if is_planted(Flaw::ReadWithoutWaiting) => Ok(()),
            Freshness::AtLeast(wanted) => {
                let mut heads = self.watch_heads();
                let reached = async { heads.wait_for(|head| head.size >= wanted).await.is_ok() };
                if timeout(time_limit, reached).await == Ok(true) {
                    return Ok(());
                }
                Err(FreshnessFault::Behind { applied: self.0.dependencies.state.head().size, wanted })
            }
            Freshness::Linearizable => {
                let sequencer = &self.0.dependencies.sequencer;
                let index = sequencer.read_index(time_limit).await?;
                Ok(sequencer.wait_applied(index, time_limit).await?)
            }
        }
    }

    /// The receipt of a transaction, against a head that at least this node signed. `None` if the transaction has no position in
    /// the order, or no head covers it in time.
    ///
    /// # Errors
    /// If the state cannot be read.
    #[compiled_once]
    pub async fn receipt(&self, id: TransactionId, time_limit: Duration) -> Result<Option<Receipt>, StateFault> {
        let state = Arc::clone(self.state());
        let found = offload(self.compute(), move || state.transaction(&id)).await?;
        let Some(record) = found.and_then(|(batch, position)| batch.records.get(position).cloned()) else {
            return Ok(None);
        };
        let Some(head) = self.0.heads.covering(record.sequence.plus(1), time_limit).await else { return Ok(None) };
        let state = Arc::clone(self.state());
        offload(self.compute(), move || state.receipt(&id, &head)).await
    }

    /// An asset's first description, at its place in the order, with the signatures of the members.
    pub(crate) async fn signed_description(
        &self,
        found: (ledger::Sequence, ledger::AssetDescription),
    ) -> ledger::description::SignedDescription {
        self.0.heads.signed_description(found).await
    }

    /// Whether this node is empty, and knows that its ledger has governors.
    pub(crate) async fn joins_governed_ledger(&self) -> bool {
        self.0.vouching.awaits_first_state().await
    }

    /// Initializes a new cluster with these members.
    ///
    /// # Errors
    /// If the cluster exists already, or this node is not one of the members.
    #[compiled_once]
    pub async fn initialize(&self, members: BTreeMap<NodeId, Address>) -> Result<(), sequencer::InitializeFault> {
        self.0.dependencies.sequencer.initialize(members).await
    }

    /// Orders a change of the replicated configuration.
    ///
    /// # Errors
    /// If the change is void, or unconfirmed by the deadline.
    #[compiled_once]
    pub async fn configure(
        &self,
        change: ConfigurationChange,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::configure(&self.0.dependencies, change.clone(), deadline).await?;
        let change = match DecodedChange::claimed(&change) {
            DecodedChange::Plain(change) => format!("{change:?}"),
            DecodedChange::Setting(setting) => format!("{setting:?}"),
            DecodedChange::Signed(signed) => json::governance::effects(&signed.change).join("; "),
        };
        tracing::info!(%change, "the configuration was changed through this node");
        Ok(())
    }

    /// On the leader: until the guard is dropped, the applied settings are the newest, and no signed change is ordered in the
    /// term of the returned entry.
    pub(crate) async fn hold_settings(&self) -> Result<(tokio::sync::MutexGuard<'_, ()>, EntryId), MemberFault> {
        gateway::hold_settings(&self.0.dependencies).await
    }

    /// Orders an attestation.
    ///
    /// # Errors
    /// If the attestation is not stored, or unconfirmed by the deadline.
    #[compiled_once]
    pub async fn attest(&self, attestation: Vec<u8>, deadline: Instant) -> Result<(), gateway::ConfigureFault> {
        gateway::attest(&self.0.dependencies, attestation, deadline).await
    }

    /// Whether this node has learned that it was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.0.peers.exclusion() == Some(Exclusion::Removed)
    }

    /// Transfers leadership if this node is the leader, and stops taking part in consensus.
    #[compiled_once]
    pub async fn shutdown(&self) {
        let status = self.0.dependencies.sequencer.status();
        if status.leader.as_ref().is_some_and(|leader| leader.id == status.id) {
            let furthest = status.replicated.iter().filter(|(id, _)| status.members.voters.contains_key(id));
            if let Some((successor, _)) = furthest.max_by_key(|(_, index)| **index) {
                // a change of the members that cannot be committed keeps a transfer from beginning
                let transfer = self.0.dependencies.sequencer.transfer_leader(*successor, LEADER_TRANSFER_TIMEOUT);
                let transferred = timeout(LEADER_TRANSFER_TIMEOUT * 2, transfer).await;
                if let Err(fault) = transferred.unwrap_or(Err(MemberFault::InProgress)) {
                    tracing::warn!(%fault, "stopping without transferring leadership");
                }
            }
        }
        self.0.dependencies.state.stop_pacing();
        self.0.dependencies.sequencer.shutdown().await;
    }

    async fn serve(self, method: Method, body: Bytes) -> Result<Bytes, CallError> {
        // validators have no number: their messages name only the ledger
        if matches!(method, Method::Validate | Method::AnnounceValidator) {
            return self.answer(method, body).await;
        }
        if method == Method::Status && body == vouching::GOVERNED_QUESTION {
            return Ok(self.0.vouching.answer_governed());
        }
        if method == Method::Status && LINEAGE.begins(&body) {
            return Ok(restore_guard::answer(&self.0.peers));
        }
        self.0.peers.serve(method, body, |body| self.answer(method, body)).await
    }

    async fn answer(&self, method: Method, body: Bytes) -> Result<Bytes, CallError> {
        let dependencies = &self.0.dependencies;
        match method {
            Method::RaftAppend
            | Method::RaftVote
            | Method::RaftSnapshotChunk
            | Method::RaftTransferLeader
            | Method::ReadIndex => {
                self.0.vouching.admit(method, &body).await?;
                let answer = dependencies.sequencer.handle(method, body).await?;
                Ok(if clocks::carries_time(method) { dependencies.clocks.add_time(&answer) } else { answer })
            }
            Method::Forward => Stage::Replication.poll(gateway::serve_forward(dependencies, &body)).await,
            Method::ExchangeHead => self.0.heads.serve(&body).await,
            Method::Validate => self.0.service.validate(body).await,
            Method::AnnounceValidator => match dependencies.pool.handle_announcement(&body) {
                Ok(reception) => Ok(reception.encode()),
                Err(fault) => Err(CallError::Refused { code: 400, message: fault.to_string(), retry_after: None }),
            },
            Method::Status if vouching::is_vouching(&body) => Ok(self.0.vouching.answer(&body).await),
            Method::Status if integrity::is_survey(&body) => Ok(integrity::answer_survey(self, &body).await),
            Method::Status if preferred_leader::OFFER.begins(&body) => Ok(preferred_leader::answer(self, &body)),
            Method::Status if is_removal_inquiry(&body) => {
                let (peers, state) = (self.0.peers.clone(), Arc::clone(self.state()));
                Ok(offload(self.compute(), move || peers.removal_evidence(&state, &body)).await)
            }
            Method::Status => Ok(self.0.peers.answer_probe()),
        }
    }
}

/// Serves the calls of other nodes and validators.
impl Service for Replica {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let replica = self.clone();
        Box::pin(self.0.tasks.scope(replica.serve(method, body)))
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        let replica = self.clone();
        drop(self.0.tasks.spawn(async move {
            if let Some(admitted) = replica.0.peers.accept(method, duplex).await
                && let Some(admitted) = replica.0.vouching.admit_stream(admitted).await
            {
                Stage::Replication.measure(|| replica.0.dependencies.sequencer.accept(method, admitted));
            }
        }));
    }
}
