//! Tracks the other nodes, which are identified by node id and never by address.
//!
//! Every message between nodes has an [`envelope`] that identifies the cluster, the sender, the recipient and the
//! sender's disk. [`admission`] checks the envelopes of both requests and responses. [`search`] finds the process for a
//! node id, and the leader records the members' disks in the log ([`registrar`]). Each node stores its own [`record`]
//! with its log.
//!
//! Invariants: Raft receives no message from another ledger, another incarnation, a removed node, or a provably stale
//! disk. A node id belongs to one process at a time. A node that is proved to be removed, rolled back or cloned is
//! excluded permanently. One peer's report is not proof of a [`removal`].
//!
//! Before protocol 6, a peer may run a binary that does not send envelopes (the headers that identify a sender).
//! Messages to and from that peer are not checked.

mod envelope;
mod refusal;
mod record;
mod applied;
mod admission;
mod first_election;
mod transport;
mod search;
mod self_probe;
mod advertised;
mod registrar;
mod removal;
mod candidate;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use ledger::Party;
use ledger::check::LedgerIdentity;
use seams::sync::Mutex;
use seams::{Address, Entropy, TaskGroup, Transport};
use sequencer::{LogExtent, NodeId, Sequencer, StartFault, Status};
use state::{DiskStartupHistory, Incarnation, NodeStart};
use storage::LogEngine;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::first_election::FirstElectionDelay;
use self::record::NodeRecord;
use self::refusal::RefusalLog;

pub use self::applied::AppliedCluster;
pub(crate) use self::applied::{StoredCluster, apply_signed_changes};
pub(crate) use self::candidate::JoiningNodeCompatibility;
pub(crate) use self::envelope::is_from_other_node;
pub use self::envelope::{claimed_senders, strip_envelope};
pub use self::refusal::Exclusion;
pub(crate) use self::removal::REMOVAL_INQUIRY_PREFIX as REMOVAL_INQUIRY;
pub use self::undo::undo_node_removal;

/// How long a warning is shown after a peer reports, without confirmation, that this node is excluded from the cluster.
/// The duration exceeds the probe interval.
const EXCLUSION_WARNING_DURATION: Duration = Duration::from_secs(40);

/// The configured addresses of a node and its peers.
#[derive(Debug, Clone)]
pub struct PeerOptions {
    /// The address at which other nodes reach this one.
    pub address: Address,
    /// Whether the operator configured `address`. Otherwise it defaults to the listening address.
    pub is_address_configured: bool,
    /// The advertised address of this node's HTTP server.
    pub http_address: Option<String>,
    /// The members listed in `--members`.
    pub configured_members: BTreeMap<NodeId, Address>,
    /// How long the first election after startup waits for voters that do not respond.
    pub first_election_grace: Duration,
}

/// The dependencies of [`Peers`].
pub(crate) struct PeersDependencies {
    pub(crate) node: NodeId,
    pub(crate) identity: LedgerIdentity,
    pub(crate) public_key: Party,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) applied_cluster: watch::Receiver<Arc<AppliedCluster>>,
}

/// A node's view of the other nodes, and its [`Transport`] to them. Clones share the state.
#[derive(Clone)]
pub struct Peers(Arc<PeersInner>);

struct PeersInner {
    options: PeerOptions,
    dependencies: PeersDependencies,
    /// The history of process starts recorded on this node's disk, which lets peers detect a rollback or a clone.
    disk_history: DiskStartupHistory,
    raft_vote_at_startup: (u64, NodeId),
    /// The Raft status, which is set once the sequencer runs.
    status: OnceLock<watch::Receiver<Status>>,
    state: Mutex<PeersState>,
    /// The reason why the node must exit: its durably recorded exclusion from the cluster, or a disk fault.
    exit_reason: watch::Sender<Option<String>>,
    /// Notified when a new process is seen for a member.
    new_member_process_signal: Notify,
    /// Notified when a member is found at a new address.
    member_address_change_signal: Notify,
    refusal_log: RefusalLog,
    tasks: TaskGroup,
}

#[derive(Debug)]
struct PeersState {
    node_record: NodeRecord,
    peers: BTreeMap<NodeId, PeerState>,
    first_election_delay: FirstElectionDelay,
    /// Whether the other voters are being asked about this node's removal.
    is_checking_own_removal: bool,
    /// Whether this instance has stopped accepting messages, because a new [`Peers`] instance is about to take over the
    /// persistent node record.
    is_closed: bool,
}

impl PeersState {
    const fn is_excluded_or_closed(&self) -> bool {
        self.node_record.exclusion.is_some() || self.is_closed
    }
}

/// The state that this process tracks for one peer's node id.
#[derive(Debug, Default)]
struct PeerState {
    /// The disk history of the process that currently represents this peer, and the end index of the log entries that
    /// the process has acknowledged.
    accepted_disk_and_log_end: Option<(DiskStartupHistory, u64)>,
    /// Identifies the peer's latest process that has exchanged votes or entries with this process.
    last_raft_process_start: Option<NodeStart>,
    /// The peer's last unconfirmed claim that this node is excluded, and the time of that claim.
    unconfirmed_exclusion_claim: Option<(Exclusion, Instant)>,
    /// The address at which this peer's current process has responded.
    responding_address: Option<Address>,
    /// The address that this peer's current process advertises.
    advertised_address: Option<Address>,
    /// Identifies the peer process that has requested a move to its advertised address. The request applies even if the
    /// old address in the Raft membership still works.
    address_change_requested_by: Option<NodeStart>,
    /// A pending address change: the peer's old address in the Raft membership, and the new address at which it
    /// responded.
    pending_address_change: Option<(Address, Address)>,
    /// The start nonce of a peer process that can send to this node but cannot be called back. Its messages are
    /// accepted because no other process responds with its node id.
    unreachable_process_nonce: Option<u64>,
    /// The start nonce of an excluded process that uses this peer's node id, and the reason for its exclusion.
    excluded_process_nonce_and_reason: Option<(u64, Exclusion)>,
    /// Possible addresses of the peer, keyed by the member that reported each.
    address_hints_by_reporter: BTreeMap<NodeId, Address>,
    is_searching_for_address: bool,
    /// Whether the peer runs an older binary that does not support envelopes (the headers that identify a message's
    /// sender).
    lacks_envelope_support: bool,
    /// The peer's HTTP address, once known. The string is empty if the peer has none.
    http_address: Option<String>,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Peers({})", self.id())
    }
}

impl Peers {
    /// Creates the peer tracker, and records this process start on disk before any message is sent. `applied_end` is
    /// the index after the last applied entry. Returns an inner error if this node is excluded from the cluster.
    pub(crate) async fn start(
        options: PeerOptions,
        dependencies: PeersDependencies,
        applied_end: u64,
    ) -> Result<Result<Self, Exclusion>, StartFault> {
        let log = &*dependencies.log;
        let extent = LogExtent::read(log)?;
        let mut record = NodeRecord::read(log)?;
        let disk = record.record_start(&*dependencies.entropy, extent.end_index.max(applied_end));
        let found =
            record.exclusion().or(dependencies.applied_cluster.borrow().exclusion_reason(dependencies.node, &disk));
        if let Some(exclusion) = found {
            return Ok(Err(exclusion));
        }
        record.write(log).await.map_err(StartFault::Log)?;
        // A node with an empty log does not delay its first election, because it is either forming a cluster or not yet
        // a voter.
        let first_election = FirstElectionDelay::new(if disk.log_end_index == 0 {
            Duration::ZERO
        } else {
            options.first_election_grace
        });
        Ok(Ok(Self(Arc::new(PeersInner {
            options,
            dependencies,
            disk_history: disk,
            raft_vote_at_startup: extent.vote_term_and_node,
            status: OnceLock::new(),
            state: Mutex::new(PeersState {
                node_record: record,
                peers: BTreeMap::new(),
                first_election_delay: first_election,
                is_checking_own_removal: false,
                is_closed: false,
            }),
            exit_reason: watch::Sender::new(None),
            new_member_process_signal: Notify::new(),
            member_address_change_signal: Notify::new(),
            refusal_log: RefusalLog::default(),
            tasks: TaskGroup::current().unwrap_or_default(),
        }))))
    }

    /// Spawns the tasks that probe the members, track their addresses and, while this node leads, register their disks
    /// in the log.
    pub(crate) fn spawn_background_tasks(&self, sequencer: &Sequencer, heads: watch::Receiver<ledger::Head>) {
        assert!(self.0.status.set(sequencer.watch_status()).is_ok(), "a node follows one sequencer");
        drop(self.0.tasks.spawn(self.clone().watch_disk_registry(sequencer.clone())));
        drop(self.0.tasks.spawn(self.clone().register_member_disks(sequencer.clone(), heads)));
        drop(self.0.tasks.spawn(self.clone().probe_members(sequencer.clone())));
        drop(self.0.tasks.spawn(self.clone().follow_advertised_addresses()));
    }

    /// Returns the cluster's incarnation, or `None` if this node has not learned it yet.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation_from_state(&self.state())
    }

    /// Whether the cluster has registered this process start, so that an older copy of the disk can be detected. Always
    /// true before protocol 6.
    pub fn is_process_start_registered(&self) -> bool {
        self.incarnation().is_none()
            || self.applied_cluster().registered_process_start(self.id()) == Some(self.0.disk_history.current_start)
    }

    /// Returns the reason why this process is excluded from the cluster, if it is.
    pub fn exclusion(&self) -> Option<Exclusion> {
        self.state().node_record.exclusion
    }

    /// Watches for a reason why the node has to exit.
    pub(crate) fn watch_exit_reason(&self) -> watch::Receiver<Option<String>> {
        self.0.exit_reason.subscribe()
    }

    /// The HTTP address of a node, if known.
    #[must_use]
    pub fn http_address_of(&self, node: NodeId) -> Option<String> {
        if node == self.id() {
            return self.0.options.http_address.clone();
        }
        self.state().peers.get(&node)?.http_address.clone().filter(|address| !address.is_empty())
    }

    /// Returns a member's current address.
    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<Address> {
        let membership_address = self.membership_address(node)?;
        Some(
            self.state()
                .peers
                .get(&node)
                .and_then(|peer| peer.new_address_for(&membership_address))
                .unwrap_or(membership_address),
        )
    }

    /// Returns the unverified address last advertised by a node that is not in this node's membership.
    pub(crate) fn claimed_address_of(&self, node: NodeId) -> Option<Address> {
        self.state().peers.get(&node)?.address_hints_by_reporter.get(&node).cloned()
    }

    /// Returns the ids and unverified addresses of the nodes that have contacted this node, but are not in its
    /// membership.
    pub(crate) fn claimed_addresses(&self) -> BTreeSet<(NodeId, Address)> {
        let nodes: Vec<NodeId> = self.state().peers.keys().copied().collect();
        let non_members = nodes.into_iter().filter(|node| self.membership_address(*node).is_none());
        non_members.filter_map(|node| Some((node, self.claimed_address_of(node)?))).collect()
    }

    /// Returns operator warnings about refused peer processes, unconfirmed reports that this node is excluded from the
    /// cluster, and a pending change of this node's address.
    pub fn warnings(&self) -> Vec<String> {
        let state = self.state();
        let members = state.peers.iter().filter(|(node, _)| self.membership_address(**node).is_some());
        let refused = members.filter_map(|(node, peer)| Some((*node, peer.excluded_process_nonce_and_reason?.1)));
        let refused =
            refused.map(|(node, exclusion)| format!("a peer was refused: {}", exclusion.operator_advice(node)));
        let claims = state.peers.iter().filter_map(|(node, peer)| {
            let (claim, _) =
                peer.unconfirmed_exclusion_claim.filter(|(_, at)| at.elapsed() < EXCLUSION_WARNING_DURATION)?;
            Some(claim.unconfirmed_claim_warning(*node, self.id()))
        });
        refused.chain(claims).chain(self.address_warning()).collect()
    }

    /// The number of refused messages, by reason.
    pub fn refusal_counts(&self) -> Vec<(&'static str, u64)> {
        self.0.refusal_log.counts()
    }

    /// Returns the ids and addresses of the other nodes, from both the applied membership and `--members`.
    pub(crate) fn known_addresses(&self) -> BTreeSet<(NodeId, Address)> {
        let cluster = self.applied_cluster();
        let members =
            cluster.members.all().map(|(node, at)| (node, self.address_of(node).unwrap_or_else(|| at.clone())));
        members.chain(self.0.options.configured_members.clone()).filter(|(node, _)| *node != self.id()).collect()
    }

    /// Refuses all further peer messages, so that the persistent node record no longer changes.
    pub(crate) fn stop_admitting_messages(&self) {
        self.state().is_closed = true;
    }

    /// Stops accepting peer messages, and waits until the node record is durable. Fails if the write fails or this node
    /// is excluded from the cluster.
    pub(crate) async fn close(&self) -> Result<(), String> {
        self.stop_admitting_messages();
        let pending_write = self.state().node_record.write(&*self.0.dependencies.log);
        pending_write.await.map_err(|fault| format!("log: {fault}"))?;
        self.exclusion().map_or(Ok(()), |exclusion| Err(exclusion.operator_advice(self.id())))
    }

    pub(crate) fn public_key(&self) -> Party {
        self.0.dependencies.public_key
    }

    pub(crate) fn id(&self) -> NodeId {
        self.0.dependencies.node
    }

    fn state(&self) -> MutexGuard<'_, PeersState> {
        self.0.state.lock()
    }

    pub(crate) fn applied_cluster(&self) -> Arc<AppliedCluster> {
        Arc::clone(&self.0.dependencies.applied_cluster.borrow())
    }

    fn status(&self) -> Status {
        self.0.status.get().map(|status| status.borrow().clone()).unwrap_or_default()
    }

    fn incarnation_from_state(&self, state: &PeersState) -> Option<Incarnation> {
        state.node_record.incarnation.or_else(|| self.applied_cluster().incarnation())
    }

    fn membership_address(&self, node: NodeId) -> Option<Address> {
        let raft_address = self.0.status.get().and_then(|status| status.borrow().members.address(node).cloned());
        raft_address.or_else(|| self.applied_cluster().members.address(node).cloned())
    }

    /// The index after the last entry of this node's log.
    pub(crate) fn log_end_index(&self) -> u64 {
        self.status().last_log_index.map_or(self.0.disk_history.log_end_index, |last| last + 1)
    }

    /// Returns the ids of the other voters. Uses the applied membership just after startup, until the sequencer has
    /// reported its members.
    fn other_voters(&self) -> Vec<NodeId> {
        let (logged, applied) = (self.status().members, self.applied_cluster());
        let voters = if logged.voters.is_empty() { &applied.members.voters } else { &logged.voters };
        voters.keys().copied().filter(|voter| *voter != self.id()).collect()
    }

    /// Whether this node may vote for `candidate` yet. Votes are delayed in the first election after startup.
    fn may_vote_for(&self, state: &PeersState, candidate: NodeId) -> bool {
        state.first_election_delay.may_vote_for(
            candidate,
            (self.id(), self.log_end_index()),
            self.other_voters().into_iter(),
        )
    }

    /// Persists this node's `NodeRecord` in the background. The node then exits if the write fails, or if the record
    /// says that the node is excluded from the cluster.
    fn save_node_record(&self, record: &NodeRecord) {
        let (written, excluded, peers) = (record.write(&*self.0.dependencies.log), record.exclusion, self.clone());
        drop(self.0.tasks.spawn(async move {
            let reason = match (written.await, excluded) {
                (Err(fault), None) => format!("log: {fault}"),
                (Err(fault), Some(exclusion)) => {
                    format!("{}. This could not be recorded on disk: {fault}", exclusion.operator_advice(peers.id()))
                }
                (Ok(()), Some(exclusion)) => exclusion.operator_advice(peers.id()),
                (Ok(()), None) => return,
            };
            peers.0.exit_reason.send_modify(|first| *first = first.take().or(Some(reason)));
        }));
    }

    /// Permanently excludes this node from the cluster, also after restarts.
    fn exclude_self(&self, state: &mut PeersState, exclusion: Exclusion) {
        if !state.is_excluded_or_closed() {
            state.node_record.exclusion = Some(exclusion);
            self.save_node_record(&state.node_record);
        }
    }
}

impl PeerState {
    fn new_address_for(&self, membership_address: &Address) -> Option<Address> {
        self.pending_address_change.as_ref().filter(|(from, _)| from == membership_address).map(|(_, to)| to.clone())
    }
}
