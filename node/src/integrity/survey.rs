//! The requests with which a node with corrupt tables queries its peers and acquires the repair lease. They use
//! [`Method::Status`]. A peer on an older release treats them as ordinary probes, and is considered unavailable.
//!
//! Each node grants the repair lease to one node at a time. A planned repair needs it from a majority of the voters,
//! not counting the node itself, so two planned repairs do not overlap. The lease protects availability only: no commit
//! depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::join_all;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use seams::{Address, Method, Transport};
use sequencer::{NodeId, RaftRole, Sequencer};
use state::Incarnation;
use tokio::time::Instant;

use super::IntegrityTracker;
use crate::heads::HeadExchange;
use crate::message_prefix::MessagePrefix;
use crate::peers::Peers;

pub(crate) const REPAIR_REQUEST_PREFIX: MessagePrefix = MessagePrefix(b"\xffrepair\xff\x01");
/// How long a peer may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The duration of the repair lease. It is long enough for a replica to stop and begin its repair, which renews the
/// lease every second.
const REPAIR_LEASE_DURATION: Duration = Duration::from_secs(8);

/// A request from a node with corrupt tables. The response is always a [`PeerReport`].
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(crate) enum RepairPeerRequest {
    GetReport,
    /// Acquires or renews the repair lease for the given node. The leader also retains log entries for that node.
    AcquireLease(NodeId),
    ReleaseLease(NodeId),
}

#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct PeerReport {
    pub(super) lease_holder: Option<NodeId>,
    /// Whether the peer is in contact with a leader or, if it is the leader, with a quorum.
    pub(super) has_leader: bool,
    pub(super) is_leader: bool,
    /// Whether the peer can supply its tables for a repair, which requires a voter with no known table corruption and
    /// no dispute with other nodes about its ledger.
    pub(super) can_supply_tables: bool,
    /// Whether the peer has unresolved corruption. A leader of release 0.3.0 uses this field to choose its successor.
    has_corruption: bool,
    pub(super) has_governors: bool,
    /// The index after the last entry that the peer has applied.
    pub(super) applied_end_index: u64,
    incarnation: Option<Incarnation>,
    keys_by_node: BTreeMap<NodeId, Party>,
    member_addresses: Vec<(NodeId, String)>,
}

impl PeerReport {
    /// Whether the reporting peer belongs to the same cluster incarnation. Until the cluster has an incarnation, the
    /// registered node keys are compared instead.
    fn is_from_same_cluster(&self, reporter: NodeId, peers: &Peers) -> bool {
        match (peers.incarnation().zip(self.incarnation), self.keys_by_node.get(&peers.id())) {
            (Some((local, other)), _) => local == other,
            (None, Some(key)) => *key == peers.public_key(),
            // This node may have failed after joining but before registering its key, so check its membership and the
            // reporting peer's key instead.
            (None, None) => {
                self.member_addresses.iter().any(|(member, _)| *member == peers.id())
                    && peers
                        .applied_cluster()
                        .keys_by_node
                        .get(&reporter)
                        .is_some_and(|key| self.keys_by_node.get(&reporter) == Some(key))
            }
        }
    }
}

/// The status reports collected for a repair from the peers that belong to this node's cluster.
#[derive(Debug, Default)]
pub(super) struct PeerReports(pub(super) BTreeMap<NodeId, (Address, PeerReport)>);

impl PeerReports {
    /// Sends the request to the known members, and then to any further members that their reports list.
    pub(super) async fn collect(peers: &Peers, request: RepairPeerRequest) -> Self {
        let (mut survey, known) = (Self::default(), peers.known_addresses());
        survey.query_members(peers, request, &known).await;
        // Every known member may have been replaced, because a node learns no membership changes during its repair. The
        // new members still probe it. On a governed ledger, their state must be co-signed as usual.
        if survey.0.is_empty() && !is_injected(InjectedBug::RepairIgnoresNewMembers) {
            survey.query_members(peers, request, &peers.claimed_addresses()).await;
        }
        let reported_members = survey.reports().flat_map(|(_, report)| &report.member_addresses);
        let unqueried_members =
            reported_members.filter(|(node, _)| *node != peers.id() && !survey.0.contains_key(node));
        let unqueried_members = unqueried_members
            .map(|(node, address)| (*node, Address::new(address)))
            .filter(|it| !known.contains(it))
            .collect();
        survey.query_members(peers, request, &unqueried_members).await;
        survey
    }

    async fn query_members(
        &mut self,
        peers: &Peers,
        request: RepairPeerRequest,
        members: &BTreeSet<(NodeId, Address)>,
    ) {
        let mut calls = Vec::new();
        for (node, address) in members {
            calls.push(peers.call_node(
                *node,
                address,
                Method::Status,
                REPAIR_REQUEST_PREFIX.encode(&request),
                RESPONSE_TIMEOUT,
            ));
        }
        let responses = join_all(calls).await;
        for ((node, address), response) in members.iter().zip(responses) {
            let report = response.ok().and_then(|response| REPAIR_REQUEST_PREFIX.decode::<PeerReport>(&response));
            if let Some(report) = report.filter(|report| report.is_from_same_cluster(*node, peers)) {
                self.0.insert(*node, (address.clone(), report));
            }
        }
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = (NodeId, &PeerReport)> {
        self.0.iter().map(|(node, (_, report))| (*node, report))
    }

    /// Returns the healthy voters that have applied every entry before `log_begin`, and so can supply tables.
    pub(super) fn repair_sources(&self, log_begin: u64) -> impl Iterator<Item = (NodeId, &PeerReport)> {
        self.reports().filter(move |(_, report)| report.can_supply_tables && report.applied_end_index >= log_begin)
    }
}

impl IntegrityTracker {
    /// Acquires, renews or releases the repair lease as requested, and returns the node that holds the lease
    /// afterwards.
    pub(super) fn update_lease(&self, request: RepairPeerRequest) -> Option<NodeId> {
        let lease = &mut self.state().repair_lease;
        lease.take_if(|(_, expiry)| Instant::now() >= *expiry || is_injected(InjectedBug::RepairsOverlap));
        let is_free_for = |node| lease.is_none_or(|(holder, _)| holder == node);
        match request {
            RepairPeerRequest::AcquireLease(node) if is_free_for(node) => {
                *lease = Some((node, Instant::now() + REPAIR_LEASE_DURATION))
            }
            RepairPeerRequest::ReleaseLease(node) if is_free_for(node) => *lease = None,
            RepairPeerRequest::GetReport | RepairPeerRequest::AcquireLease(_) | RepairPeerRequest::ReleaseLease(_) => {}
        }
        lease.map(|(holder, _)| holder)
    }
}

/// Responds with a [`PeerReport`] to a peer that needs a repair. `ledger_bytes` measures the ledger's size on disk, and
/// is awaited only if this node must retain log entries for that peer.
pub(crate) async fn respond_to_repair_request(
    integrity: &IntegrityTracker,
    sequencer: &Sequencer,
    peers: &Peers,
    heads: &HeadExchange,
    ledger_bytes: impl Future<Output = u64>,
    request: RepairPeerRequest,
) -> Bytes {
    let (status, applied) = (sequencer.status(), peers.applied_cluster());
    if let (RepairPeerRequest::AcquireLease(node), RaftRole::Leader) = (request, status.role) {
        sequencer.retain_log_for(node, 0, ledger_bytes.await);
    }
    let addresses = status.members.all().filter_map(|(node, _)| Some((node, peers.address_of(node)?.to_string())));
    let is_running = sequencer.watch_fatal_fault().borrow().is_none() && !integrity.is_repairing();
    REPAIR_REQUEST_PREFIX.encode(&PeerReport {
        lease_holder: integrity.update_lease(request),
        has_leader: is_running && sequencer.has_active_leader(),
        is_leader: status.role == RaftRole::Leader,
        can_supply_tables: is_running
            && status.members.voters.contains_key(&status.id)
            && !integrity.has_corrupt_tables()
            && heads.last_divergence().is_none_or(|difference| !difference.is_local_head_disputed),
        has_corruption: integrity.has_corruption(),
        has_governors: applied.governance.settings.has_governors(),
        applied_end_index: status.last_applied.map_or(0, |id| id.index + 1),
        incarnation: peers.incarnation(),
        keys_by_node: applied.keys_by_node.clone(),
        member_addresses: addresses.collect(),
    })
}
