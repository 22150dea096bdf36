//! One member of the cluster, assembled from its dependencies: storage, sequencer, state machine, validators, gateway, heads.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use ledger::check::LedgerIdentity;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{Hash, Head, Limits, Receipt, Sequence, SignedHead, TransactionId};
use seams::{
    Address, BoxFuture, CallError, Clock, Compute, Duplex, Entropy, Method, Service, TaskGroup, Transport,
    compiled_once, offload,
};
use sequencer::{EntryId, Machine, MemberFault, NodeId, ReadFault, Sequencer, SequencerDependencies, StartFault};
use state::{FlushSize, LedgerState, StateFault};
use storage::{KvStore, LogEngine, LogMetrics, SnapshotSource, Table};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use validator::{PoolOptions, ServiceOptions, ValidatorPool, ValidatorService};

use crate::clocks::{self, ClockLeap, ClockedTransport, Clocks};
use crate::gateway::{self, Gateway, GatewayDependencies, GatewayOptions, Waiting};
use crate::heads::{HeadDifference, Heads};
use crate::machine::LedgerMachine;
use crate::peers::{AppliedCluster, Exclusion, PeerOptions, Peers, PeersDependencies};
use crate::transaction_metrics::TransactionMetrics;
use crate::vouching::{self, Vouching, VouchingDependencies};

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
    /// The newest protocol version that the replica supports.
    pub protocol_newest: Protocol,
    /// The day, as its first millisecond, to which an operator lets the clock of a lone voter leap.
    pub accepted_day_ms: Option<u64>,
    /// The hash of a state that the operator vouches for, where no two members can.
    pub accepted_state: Option<Hash>,
    /// Whether the operator says that the ledger has governors, whatever the members report.
    pub expects_governors: bool,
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
    /// The storage of the ledger.
    pub kv: Arc<dyn KvStore>,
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
    peers: Peers,
    gateway: Gateway,
    heads: Arc<Heads>,
    vouching: Arc<Vouching>,
    attestations: watch::Receiver<u64>,
    service: ValidatorService,
    compute: Arc<dyn Compute>,
    key: SigningKey,
    tasks: TaskGroup,
}

impl fmt::Debug for Replica {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Replica({})", self.0.dependencies.sequencer.id())
    }
}

impl Replica {
    /// Starts a replica from its disks. Its tasks join the caller's task group.
    ///
    /// # Errors
    /// If the stored data does not allow the start; the message says what to do.
    #[compiled_once]
    pub async fn start(options: ReplicaOptions, supplied: ReplicaDependencies) -> Result<Self, ReplicaFault> {
        let ReplicaDependencies { transport, compute, clock, entropy, log, kv } = supplied;
        let ReplicaOptions {
            identity,
            key,
            sequencer,
            peers,
            gateway,
            pool,
            validation,
            flush_size,
            protocol_newest,
            accepted_day_ms,
            accepted_state,
            expects_governors,
        } = options;
        let state = offload(&*compute, move || LedgerState::open(kv, identity, Limits::V1)).await;
        let state = Arc::new(state?.with_flush_size(flush_size).with_protocol_newest(protocol_newest)?);
        let waiting = Arc::new(Waiting::default());
        let observer = Arc::clone(&waiting);
        let metrics = Arc::new(TransactionMetrics::default());
        let machine = LedgerMachine::new(
            Arc::clone(&state),
            Arc::clone(&compute),
            observer,
            Arc::clone(&entropy),
            Arc::clone(&metrics),
        );
        let machine = Arc::new(machine?);
        let (heads, attestations, cluster) = (machine.heads(), machine.attestations(), machine.cluster());
        let applied_end = machine.applied()?.map_or(0, |applied| applied.last.index + 1);
        let (listed, bare_transport) = (peers.listed.clone(), Arc::clone(&transport));
        let peers_dependencies = PeersDependencies {
            node: sequencer.id,
            identity,
            key: key.party(),
            transport,
            entropy: Arc::clone(&entropy),
            log: Arc::clone(&log),
            applied: cluster.clone(),
        };
        let peers = Peers::start(peers, peers_dependencies, applied_end).await?;
        let peers = peers.map_err(|exclusion| ReplicaFault::Excluded(exclusion.advice(sequencer.id)))?;
        let transport: Arc<dyn Transport> = Arc::new(peers.clone());
        let clocks = Arc::new(Clocks::new(clock).accepting(accepted_day_ms));
        let clocked = ClockedTransport { transport: Arc::clone(&transport), clocks: Arc::clone(&clocks) };
        let sequencer_dependencies = SequencerDependencies {
            transport: Arc::new(clocked),
            compute: Arc::clone(&compute),
            entropy: Arc::clone(&entropy),
        };
        let machine: Arc<dyn Machine> = machine;
        let sequencer = Sequencer::start(sequencer, sequencer_dependencies, Arc::clone(&log), machine).await?;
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
        };
        let gateway = Gateway::start(gateway, dependencies.clone(), waiting);
        let vouching = Vouching::start(VouchingDependencies {
            listed,
            accepted_state,
            expects_governors,
            key: key.clone(),
            sequencer: sequencer.clone(),
            state: Arc::clone(&state),
            peers: peers.clone(),
            transport: bare_transport,
            compute: Arc::clone(&compute),
        });
        let heads = Heads::start(key.clone(), sequencer, state, peers.clone(), heads);
        let service = ValidatorService::new(validation, identity, Limits::V1, key.clone(), Arc::clone(&compute));
        let tasks = TaskGroup::current().unwrap_or_default();
        let replica = Self(Arc::new(ReplicaInner {
            dependencies,
            log,
            peers,
            gateway,
            heads,
            vouching,
            attestations,
            service,
            compute,
            key,
            tasks,
        }));
        replica.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        drop(seams::tasks::spawn(replica.clone().register()));
        drop(seams::tasks::spawn(replica.clone().publish_validator_set(cluster)));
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
                    "the key file of node {node} is the wrong one: the cluster has registered key {other}, and the file holds \
                     {key}. Restore the original key file. Until then, this node's signatures are ignored"
                );
                return;
            }
            let admitted = self.state().governed_settings().map(|settings| settings.voters.get(&node).copied());
            let is_member = self.0.dependencies.sequencer.status().members.address(node).is_some();
            if let Some(Some(signed)) = admitted.filter(|signed| *signed != Some(key))
                && reported.replace(signed) != Some(signed)
            {
                tracing::error!(
                    "node {node} has the key {key}, and the governors have signed {signed} for it. Give it that key file, or have \
                     them replace it (`seriatim admin replace-node`). Until then it gets no vote"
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
        self.sequencer().undisturbed(move || state.snapshot_with_head()).await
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
                "the ledger was restored to batch {} with the state {}, and orders nothing until its governors have approved \
                 that: `seriatim admin approve-restore --prepare FILE`",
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
        tracing::info!(?change, "the configuration was changed through this node");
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

    /// Waits until the replica cannot continue, and returns the reason: its disk or state machine failed, it diverged, or it is
    /// no member ([`Self::is_removed`], or on a copy of a member's disk).
    pub async fn failed(&self) -> String {
        let mut fatal = self.0.dependencies.sequencer.fatal();
        let mut diverged = self.0.heads.diverged();
        let mut excluded = self.0.peers.ended();
        let mut unreadable = self.0.vouching.fatal();
        let reason = tokio::select! {
            reason = excluded.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
            reason = fatal.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
            reason = unreadable.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
            reason = diverged.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
        };
        reason.unwrap_or_else(|| "the replica ended".to_owned())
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
            Method::Forward => gateway::serve_forward(dependencies, &body).await,
            Method::ExchangeHead => self.0.heads.serve(&body).await,
            Method::Validate => self.0.service.validate(body).await,
            Method::AnnounceValidator => match dependencies.pool.handle_announcement(&body) {
                Ok(reception) => Ok(reception.encode()),
                Err(fault) => Err(CallError::Refused { code: 400, message: fault.to_string(), retry_after: None }),
            },
            Method::Status if vouching::is_vouching(&body) => Ok(self.0.vouching.answer(&body).await),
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
                replica.0.dependencies.sequencer.accept(method, admitted);
            }
        }));
    }
}
