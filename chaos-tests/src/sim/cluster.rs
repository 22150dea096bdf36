//! A cluster of real replicas and validators on simulated machines, which can crash and restart.

mod bootstrap;
mod nodes;
mod members;
mod governed;
mod restore;
mod validators;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use ledger::check::LedgerIdentity;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{ClusterId, LogTime, Party};
use node::api::Api;
use node::integrity::IntegrityTracker;
use node::replica::Replica;
use seams::sync::Mutex;
use seams::{Address, TaskGroup};
use sequencer::{NodeId, RaftRole};
use state::FlushThresholds;

use crate::history::OperationId;
use crate::sim::bugs::EnvironmentBug;
use crate::sim::byzantine::ByzantineValidator;
use crate::sim::clock::NodeClock;
use crate::sim::delay::ResponseDelay;
use crate::sim::disk::SimDisk;
use crate::sim::foreign_nodes::ForeignNodes;
use crate::sim::governors::{AppointmentTime, Governors};
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::recorder::Recorder;
use crate::sim::stolen_keys::StolenKey;
use crate::sim::world::Simulation;
use crate::workload::decode_transactions;

/// Number of spare nodes, which can replace others.
const SPARE_NODE_COUNT: u64 = 3;
/// The number of initially unused network addresses to which nodes can be moved.
const SPARE_ADDRESS_COUNT: u64 = 2;

pub(super) const CLUSTER_NAME: &str = "simulated";

/// A prover in the cluster's configuration.
#[derive(Debug, Clone)]
pub struct ProverKey {
    /// The signing key.
    pub key: SigningKey,
    /// The prover's behaviour.
    pub behaviour: ProverBehaviour,
}

/// A prover's behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProverBehaviour {
    /// The prover checks the batches that the nodes report.
    Honest,
    /// The prover is honest, but an attacker falsifies the responses that it receives from every node.
    Deceived,
    /// The prover is Byzantine and signs false attestations.
    Byzantine,
}

/// The size and configuration of a simulated cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Number of voting nodes.
    pub nodes: u64,
    /// Number of validators besides the nodes.
    pub validators: u64,
    /// Largest initial offset of a clock.
    pub clock_skew: Duration,
    /// Size in bytes at which the log is compacted.
    pub log_bytes_max: u64,
    /// The amount of changes that a replica buffers in memory before it flushes them.
    pub flush_size: FlushThresholds,
    /// Time between two heartbeats.
    pub heartbeat: Duration,
    /// If set, nodes use the production timers for this round-trip time instead of timers derived from `heartbeat`.
    pub rtt_max: Option<Duration>,
    /// The preferred leaders of every node.
    pub preferred_leaders: Vec<NodeId>,
    /// How long a node's first election waits for the other voters.
    pub first_election_grace: Duration,
    /// Maximum number of bundles in flight per gateway. The lower it is, the more transactions share a bundle.
    pub bundles_in_flight_max: usize,
    /// If set, gateways have the production limits, and each validator checks this many transactions per second.
    /// Otherwise bundles are small, and validation takes no time.
    pub validator_speeds: Option<Vec<u32>>,
    /// The provers in the configuration.
    pub provers: Vec<ProverKey>,
    /// The history retention period, in milliseconds. `None` disables pruning.
    pub keep_history_ms: Option<u64>,
    /// The initial protocol version.
    pub protocol: Protocol,
    /// The Byzantine behaviour of the first validator, or `None` if it is honest.
    pub byzantine_validator: Option<ByzantineValidator>,
    /// How many certificates a bundle needs.
    pub certificates_required: u16,
    /// When governors are appointed, if ever.
    pub governor_appointment: Option<AppointmentTime>,
    /// The keys that an attacker has stolen.
    pub stolen_keys: Vec<StolenKey>,
    /// A bug injected into the simulated environment, to test that the checks detect it.
    pub bug: Option<EnvironmentBug>,
}

/// A handle to a simulated cluster. Clones share the same cluster.
#[derive(Debug, Clone)]
pub struct SimCluster(Arc<SimClusterInner>);

#[derive(Debug)]
struct SimClusterInner {
    world: Simulation,
    network: SimNetwork,
    identity: LedgerIdentity,
    options: ClusterOptions,
    observations: Observations,
    nodes: BTreeMap<NodeId, NodeHost>,
    validators: Vec<ValidatorMachine>,
    stopped_nodes: Mutex<BTreeMap<NodeId, String>>,
    foreign_nodes: ForeignNodes,
    /// The nodes that are currently in service.
    nodes_in_service: Mutex<BTreeSet<NodeId>>,
    spare_nodes: Mutex<Vec<NodeId>>,
    /// Set while a node is being replaced. Only one replacement runs at a time.
    is_replacing_node: AtomicBool,
    /// The node whose removal was requested most recently.
    leaving_node: Mutex<Option<NodeId>>,
    governors: Option<Governors>,
    /// Set once a leader has sequenced a membership change that the governors have not signed.
    has_unsigned_members: AtomicBool,
    /// The time that a node takes to respond to a peer's status request.
    status_delay: Mutex<Duration>,
}

/// A node's simulated machine, with the node's process and the state that survives a restart.
#[derive(Debug)]
struct NodeHost {
    address: Mutex<Address>,
    key: SigningKey,
    disk: SimDisk,
    clock: Arc<NodeClock>,
    process: Mutex<SimNodeProcess>,
}

#[derive(Debug, Default)]
struct SimNodeProcess {
    /// The number of starts so far, which distinguishes the exit of an earlier process from that of the current
    /// process.
    start_count: u64,
    group: Option<TaskGroup>,
    replica: Option<Replica>,
    api: Option<Api>,
    integrity: Option<IntegrityTracker>,
    /// Whether the simulation has deliberately altered the node's state.
    is_diverged: bool,
    /// The value of `--accept-state` with which the node starts.
    accepted_state: Option<ledger::Hash>,
}

#[derive(Debug)]
struct ValidatorMachine {
    address: Address,
    key: SigningKey,
    clock: Arc<NodeClock>,
    delay: ResponseDelay,
    group: Mutex<Option<TaskGroup>>,
}

impl NodeHost {
    fn process(&self) -> MutexGuard<'_, SimNodeProcess> {
        self.process.lock()
    }
}

impl SimCluster {
    /// Creates the machines with empty disks. Nothing runs yet.
    #[must_use]
    pub fn new(world: &Simulation, network: &SimNetwork, observations: &Observations, options: ClusterOptions) -> Self {
        let clock = || Arc::new(NodeClock::new(world, options.clock_skew));
        let machine = |id: NodeId| NodeHost {
            address: Mutex::new(initial_address(id)),
            key: SigningKey::from_seed(world.key_seed()),
            disk: SimDisk::new(world, &format!("node-{id}"), options.bug.filter(|bug| bug.affects(id))),
            clock: clock(),
            process: Mutex::default(),
        };
        let validator = |index: u64| ValidatorMachine {
            address: Address::new(format!("validator-{index}:7000")),
            key: SigningKey::from_seed(world.key_seed()),
            clock: clock(),
            delay: ResponseDelay::new(world),
            group: Mutex::default(),
        };
        Self(Arc::new(SimClusterInner {
            world: world.clone(),
            network: network.clone(),
            identity: LedgerIdentity { cluster: ClusterId::of_name(CLUSTER_NAME), group: 0 },
            nodes: (1..=options.nodes + SPARE_NODE_COUNT).map(|id| (id, machine(id))).collect(),
            nodes_in_service: Mutex::new((1..=options.nodes).collect()),
            spare_nodes: Mutex::new((options.nodes + 1..=options.nodes + SPARE_NODE_COUNT).rev().collect()),
            is_replacing_node: AtomicBool::new(false),
            leaving_node: Mutex::default(),
            governors: options.governor_appointment.map(|_| Governors::new(world.fork())),
            has_unsigned_members: AtomicBool::new(false),
            status_delay: Mutex::default(),
            validators: (1..=options.validators).map(validator).collect(),
            observations: observations.clone(),
            stopped_nodes: Mutex::default(),
            foreign_nodes: ForeignNodes::new(world, network),
            options,
        }))
    }

    /// The identity of the cluster's ledger.
    pub fn identity(&self) -> LedgerIdentity {
        self.0.identity
    }

    /// Returns the ids of the nodes in service, which excludes unused spares and removed nodes.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.nodes_in_service.lock().iter().copied().collect()
    }

    /// Returns the ids of all nodes, whether or not they are in service.
    pub fn all_nodes(&self) -> Vec<NodeId> {
        self.0.nodes.keys().copied().collect()
    }

    /// The public keys with which nodes sign heads.
    pub fn node_public_keys(&self) -> Vec<Party> {
        self.0.nodes.values().map(|machine| machine.key.party()).collect()
    }

    /// The key of a node.
    pub(super) fn node_key(&self, id: NodeId) -> &SigningKey {
        &self.machine(id).key
    }

    /// The bug that is injected into the simulated environment.
    pub(super) fn bug(&self) -> Option<EnvironmentBug> {
        self.0.options.bug
    }

    /// Returns the keys that the attacker has stolen.
    pub(super) fn stolen_keys(&self) -> &[StolenKey] {
        &self.0.options.stolen_keys
    }

    /// Returns the record of the batches that the replicas have applied.
    pub(super) fn observations(&self) -> &Observations {
        &self.0.observations
    }

    fn machine(&self, id: NodeId) -> &NodeHost {
        self.0.nodes.get(&id).expect("the cluster has this node")
    }

    /// The address of a node.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Address {
        self.machine(id).address.lock().clone()
    }

    /// Returns every address that a node can have, including the spare addresses.
    pub(super) fn node_addresses(&self) -> Vec<Address> {
        (1..=self.0.options.nodes + SPARE_NODE_COUNT + SPARE_ADDRESS_COUNT).map(initial_address).collect()
    }

    /// Assigns a stopped node a new address for its next start.
    pub(super) fn relocate(&self, id: NodeId, address: Address) {
        assert!(self.task_group(id).is_none(), "a process keeps its address");
        *self.machine(id).address.lock() = address;
    }

    /// Returns the ids of the nodes that have been removed from the cluster.
    pub(super) fn removed_nodes(&self) -> Vec<NodeId> {
        let (in_service, spare_nodes) = (self.nodes(), self.0.spare_nodes.lock().clone());
        self.all_nodes().into_iter().filter(|id| !in_service.contains(id) && !spare_nodes.contains(id)).collect()
    }

    /// Returns the replica of the node at `address`, if that node is in service and running.
    pub(super) fn replica_at(&self, address: &Address) -> Option<Replica> {
        let id = self.nodes().into_iter().find(|id| self.address(*id) == *address)?;
        self.replica(id).map(|(_, replica)| replica)
    }

    /// Returns the number of times that a node has started.
    #[must_use]
    pub fn start_count(&self, id: NodeId) -> u64 {
        self.machine(id).process().start_count
    }

    /// The processes on the network that are not this cluster's nodes.
    pub(super) fn foreign_nodes(&self) -> &ForeignNodes {
        &self.0.foreign_nodes
    }

    /// The addresses of all nodes and validators.
    pub fn addresses(&self) -> Vec<Address> {
        [self.node_addresses(), self.validator_addresses()].concat()
    }

    pub(super) fn validator_addresses(&self) -> Vec<Address> {
        self.0.validators.iter().map(|validator| validator.address.clone()).collect()
    }

    /// A node's disk.
    #[must_use]
    pub fn disk(&self, id: NodeId) -> &SimDisk {
        &self.machine(id).disk
    }

    /// A node's wall clock.
    #[must_use]
    pub fn clock(&self, id: NodeId) -> &Arc<NodeClock> {
        &self.machine(id).clock
    }

    /// The replica on a running node, with its task group.
    #[must_use]
    pub fn replica(&self, id: NodeId) -> Option<(TaskGroup, Replica)> {
        let process = self.machine(id).process();
        process.group.clone().zip(process.replica.clone())
    }

    /// The client API of a running node, with its task group.
    #[must_use]
    pub fn api(&self, id: NodeId) -> Option<(TaskGroup, Api)> {
        let process = self.machine(id).process();
        process.group.clone().zip(process.api.clone())
    }

    /// Returns a node's record of disk corruption, which is available while the node runs or repairs its tables.
    #[must_use]
    pub fn integrity(&self, id: NodeId) -> Option<IntegrityTracker> {
        self.machine(id).process().integrity.clone()
    }

    /// Returns whether a node is running, its tables are not corrupt, and it has not recorded any table corruption.
    #[must_use]
    pub fn is_intact(&self, id: NodeId) -> bool {
        !self.disk(id).is_corrupt() && self.replica(id).is_some_and(|(_, it)| !it.integrity().has_corrupt_tables())
    }

    /// The provers in the configuration.
    pub fn provers(&self) -> &[ProverKey] {
        &self.0.options.provers
    }

    /// Returns whether the ledger may prune batches that a prover has not checked yet. This can happen if there are
    /// several provers, or if the ledger began before protocol 10.
    pub(super) fn may_prune_ahead_of_provers(&self) -> bool {
        self.0.options.protocol < Protocol::PRUNING_WAITS || self.provers().len() > 1
    }

    /// The running replicas.
    pub fn replicas(&self) -> Vec<(NodeId, Replica)> {
        let running = |id: NodeId| self.replica(id).map(|(_, replica)| (id, replica));
        self.nodes().into_iter().filter_map(running).collect()
    }

    /// Whether the ledger prunes its history.
    pub fn prunes_history(&self) -> bool {
        self.0.options.keep_history_ms.is_some()
    }

    /// Returns the submissions whose outcome is unknown but can still be resolved. This excludes submissions that
    /// expired before the start of the retained history.
    #[must_use]
    pub fn unresolved_submissions(&self, history: &Recorder) -> Vec<(OperationId, Vec<Bytes>)> {
        let unknown = history.unresolved_submissions();
        let pruned_until = if unknown.is_empty() { LogTime::ZERO } else { self.pruned_until() };
        unknown.into_iter().filter(|(_, members)| !expired_by(members, pruned_until)).collect()
    }

    /// Whether a submission expired before the start of the retained history.
    #[must_use]
    pub fn is_pruned(&self, members: &[Bytes]) -> bool {
        expired_by(members, self.pruned_until())
    }

    fn pruned_until(&self) -> LogTime {
        let until = self.replicas().iter().map(|(_, replica)| replica.state().pruned_transaction_expiry_max()).max();
        until.unwrap_or(LogTime::ZERO)
    }

    /// Returns the nodes that consider themselves the leader. There can be several.
    pub fn leaders(&self) -> Vec<NodeId> {
        let is_leader = |replica: &Replica| replica.sequencer().status().role == RaftRole::Leader;
        self.replicas().into_iter().filter(|(_, replica)| is_leader(replica)).map(|(id, _)| id).collect()
    }

    /// Nodes that stopped on their own and stay down, with the reasons.
    pub fn stopped_nodes(&self) -> BTreeMap<NodeId, String> {
        self.0.stopped_nodes.lock().clone()
    }

    fn task_group(&self, id: NodeId) -> Option<TaskGroup> {
        self.machine(id).process().group.clone()
    }

    /// Starts every node and validator that is not running, except nodes that stopped on their own.
    pub async fn start_all(&self) {
        let stopped_nodes = self.stopped_nodes();
        for id in self.nodes().into_iter().filter(|id| !stopped_nodes.contains_key(id)) {
            self.start(id).await;
        }
        (0..self.validator_count()).for_each(|index| self.start_validator(index));
    }

    /// Stops every node and validator permanently.
    pub fn shut_down(&self) {
        self.0.foreign_nodes.stop_all();
        for id in self.nodes() {
            self.crash(id);
        }
        self.0.nodes_in_service.lock().clear();
        for index in 0..self.validator_count() {
            self.crash_validator(index);
        }
    }
}

fn initial_address(id: NodeId) -> Address {
    Address::new(format!("node-{id}:7000"))
}

fn expired_by(members: &[Bytes], time: LogTime) -> bool {
    decode_transactions(members).iter().any(|member| member.valid_until() <= time)
}
