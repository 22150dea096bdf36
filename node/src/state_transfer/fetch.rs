//! Asks the peers to export and hash a state, and decides whether this node can trust that state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ledger::{ClusterId, Hash};
use seams::sync::Mutex;
use seams::{Address, Compute};
use sequencer::{Members, NodeId};
use state::StatePart;
use tokio::time::{Instant, sleep};

use super::COSIGNERS_MIN;
use super::cosigners::Cosigners;
use super::messages::{SignedStateHashes, StateRequest, StateResponse};
use crate::peers::Peers;
use crate::replica_options::ReplicaOptions;

/// The initial pause between attempts to fetch the ledger state. It doubles after each attempt.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum pause between attempts to fetch the ledger state.
pub(super) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a fetch attempt waits for the members to hash their state exports, before it searches for co-signers again.
const HASHING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a member and the leader to reach the same applied index. They may never do so if the member
/// also needs a state transfer, or if no entry can commit without this node.
const APPLIED_INDEX_MISMATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between log messages about a pending or running state transfer.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Maps each section of the exported state to its hash and the nodes that can serve it.
type FetchPlan = BTreeMap<StatePart, (Hash, Vec<NodeId>)>;

/// Fetches the ledger state from the peers. It needs neither Raft nor readable tables, so table repair also uses it.
pub(crate) struct StateFetcher {
    cluster: ClusterId,
    accepted_state_hash: Option<Hash>,
    expects_governors: bool,
    pub(super) peers: Peers,
    pub(super) compute: Arc<dyn Compute>,
    /// A message for the operator that describes the download's progress, or the condition that blocks it.
    pub(super) status_message: Mutex<Option<String>>,
}

/// The parameters of a state fetch: the node to ask, and how recent the state must be.
pub(crate) struct FetchParameters {
    /// The node that is asked to export the state. This is normally the leader, but may be a follower during a repair.
    /// Parameters named `leader` in this module refer to this node.
    pub(crate) exporting_node: NodeId,
    pub(crate) is_exporting_node_leader: bool,
    /// The index of a log entry that the fetched state must include.
    pub(crate) log_index_min: u64,
    /// Possible addresses of the members. Being listed here does not make a node trusted.
    pub(crate) members: Members,
    pub(crate) is_repair: bool,
}

impl FetchParameters {
    /// Returns the log index of the offered export, unless it is too old for a repair. In a running replica, Raft
    /// itself rejects a state that is too old.
    const fn usable_export_index(&self, response: &StateResponse) -> Option<u64> {
        let StateResponse::ExportReady { export_log_index: index } = *response else { return None };
        if self.is_repair && index < self.log_index_min { None } else { Some(index) }
    }
}

/// A state that this node trusts, and that is ready to be downloaded.
pub(crate) struct DownloadableState {
    pub(super) log_index: u64,
    pub(super) plan: FetchPlan,
    pub(super) addresses: BTreeMap<NodeId, Address>,
}

impl DownloadableState {
    pub(crate) fn source_nodes(&self) -> &[NodeId] {
        self.plan.get(&StatePart::Ledger).map_or(&[], |(_, nodes)| nodes)
    }
}

/// The members' responses to a request for the signed hashes of one state export.
#[derive(Debug, Default)]
struct SignaturePoll {
    /// The signed hashes from trusted nodes, at most one per key.
    trusted_hashes: BTreeMap<NodeId, SignedStateHashes>,
    /// The leader's signed hashes, whether or not the leader is trusted.
    leader_hashes: Option<SignedStateHashes>,
    hashing_nodes: BTreeSet<NodeId>,
    nodes_without_export: BTreeSet<NodeId>,
    lagging_nodes: BTreeSet<NodeId>,
}

/// The information that carries over between attempts to fetch a state.
#[derive(Debug, Default)]
pub(crate) struct FetchProgress {
    /// The number of attempts to fetch from a single exporting node, excluding attempts that only waited for its
    /// hashes.
    attempt_count: usize,
    are_peers_hashing: bool,
    /// The lowest log index of a state export that this node will accept. It is raised to skip an export that too few
    /// members can co-sign.
    export_log_index_min: u64,
    /// The members that cannot co-sign the last state export, because they applied later entries without creating it.
    members_that_missed_export: BTreeSet<NodeId>,
    index_mismatches_by_node: BTreeMap<NodeId, AppliedIndexMismatch>,
}

/// Records that a member and the leader have applied the log up to different indexes, so they cannot co-sign the same
/// state.
#[derive(Debug)]
struct AppliedIndexMismatch {
    /// The log index that either the member or the leader has not reached.
    unreached_log_index: u64,
    /// Whether the member has applied more entries than the leader. This can happen after an election, because a new
    /// leader learns of its predecessor's last commits only once it commits an entry itself.
    is_ahead_of_leader: bool,
    detected_at: Instant,
}

impl FetchProgress {
    pub(crate) const fn failed_attempt_count(&self) -> usize {
        self.attempt_count
    }

    /// Returns whether the last fetch attempt ended while members were still hashing their state, and resets that flag.
    pub(crate) fn take_peers_hashing_flag(&mut self) -> bool {
        std::mem::take(&mut self.are_peers_hashing)
    }

    /// Records a poll in which too few members co-signed the export at `index`.
    fn record_failed_poll(&mut self, poll: &SignaturePoll, leader: NodeId, index: u64, has_enough_cosigners: bool) {
        self.are_peers_hashing = !poll.hashing_nodes.is_empty();
        if has_enough_cosigners && poll.hashing_nodes.is_empty() {
            self.members_that_missed_export =
                poll.nodes_without_export.iter().copied().filter(|node| *node != leader).collect();
            if !self.members_that_missed_export.is_empty() {
                self.export_log_index_min = index.saturating_add(1);
            }
        }
        for node in &poll.lagging_nodes {
            self.index_mismatches_by_node.entry(*node).or_insert(AppliedIndexMismatch {
                unreached_log_index: index,
                is_ahead_of_leader: false,
                detected_at: Instant::now(),
            });
        }
    }

    /// Records that the leader cannot create a newer export, so that the older export is tried again.
    fn record_no_newer_export(&mut self) {
        let index = std::mem::take(&mut self.export_log_index_min);
        for node in std::mem::take(&mut self.members_that_missed_export) {
            self.index_mismatches_by_node.entry(node).or_insert(AppliedIndexMismatch {
                unreached_log_index: index,
                is_ahead_of_leader: true,
                detected_at: Instant::now(),
            });
        }
    }
}

impl StateFetcher {
    pub(crate) fn new(options: &ReplicaOptions, peers: Peers, compute: Arc<dyn Compute>) -> Self {
        let ReplicaOptions { identity, accepted_state_hash: accepted_state, expects_governors, .. } = *options;
        Self {
            cluster: identity.cluster,
            accepted_state_hash: accepted_state,
            expects_governors,
            peers,
            compute,
            status_message: Mutex::default(),
        }
    }

    /// Whether this node's state or its settings say that the ledger has governors.
    pub(crate) fn is_ledger_governed(&self) -> bool {
        self.expects_governors
            || self.accepted_state_hash.is_some()
            || self.peers.applied_cluster().governance.settings.has_governors()
    }

    /// Takes the latest message about the download's progress. Returns `None` if there is no new message.
    pub(crate) fn take_status_message(&self) -> Option<String> {
        self.status_message.lock().take()
    }

    /// Finds a state that two members have co-signed, or that the operator has accepted. The error explains why no such
    /// state is available yet.
    pub(crate) async fn locate_cosigned_state(
        &self,
        goal: &FetchParameters,
        progress: &mut FetchProgress,
    ) -> Result<DownloadableState, String> {
        let (mut cosigners, leader) = (self.find_cosigners(goal).await, goal.exporting_node);
        cosigners.out_of_sync_nodes = self.find_out_of_sync_members(&cosigners, leader, progress).await;
        let has_enough_cosigners = cosigners.available_count() >= COSIGNERS_MIN;
        let index_min = if has_enough_cosigners {
            goal.log_index_min.max(progress.export_log_index_min)
        } else {
            goal.log_index_min
        };
        let request = match has_enough_cosigners {
            true if goal.is_exporting_node_leader => StateRequest::ExportOnAllMembers { log_index_min: index_min },
            false if !goal.is_repair => StateRequest::ExportOfferedSnapshot,
            true | false => StateRequest::ExportCurrentState { log_index_min: index_min },
        };
        let node_label = if goal.is_exporting_node_leader {
            format!("the leader, node {leader},")
        } else {
            format!("node {leader}")
        };
        let Some(address) = cosigners.reachable_nodes.get(&leader) else {
            return Err(format!(
                "{node_label} is unreachable or does not report a ledger with governors. Check --members, and \
                 --governed or --accept-state if they are set"
            ));
        };
        let response = self.send_request(leader, address, request).await;
        let Some(index) = response.as_ref().and_then(|response| goal.usable_export_index(response)) else {
            if response.is_some() {
                progress.record_no_newer_export();
            }
            return Err(format!("{node_label} has not copied its state. If this persists, transfer leadership"));
        };
        let decide = |poll: &SignaturePoll| {
            poll.cosigned_plan().or_else(|| poll.operator_accepted_plan(leader, self.accepted_state_hash?))
        };
        let poll = self.poll_while_hashing(&cosigners, leader, index, &decide).await;
        let Some(plan) = decide(&poll) else {
            progress.record_failed_poll(&poll, leader, index, has_enough_cosigners);
            let reason = poll.describe_blocking_reason(&cosigners, goal, index);
            return Err(match self.accepted_state_hash.filter(|_| poll.leader_hashes.is_some()) {
                Some(accepted) => {
                    format!("--accept-state is {accepted}, but node {leader} has another state: {reason}")
                }
                None => reason,
            });
        };
        Ok(DownloadableState { log_index: index, plan, addresses: cosigners.reachable_nodes })
    }

    /// Finds a downloadable state on `goal.exporting_node` alone, without co-signers. On a ledger without governors,
    /// one member is trusted, just as for a Raft snapshot.
    pub(crate) async fn locate_state_on_exporting_node(
        &self,
        goal: &FetchParameters,
        progress: &mut FetchProgress,
    ) -> Result<DownloadableState, String> {
        let (node, index_min) = (goal.exporting_node, goal.log_index_min);
        let no_export = || format!("node {node} has not copied its state; see its log for the cause");
        progress.attempt_count += 1;
        let address = goal.members.address(node).ok_or_else(no_export)?;
        let response =
            self.send_request(node, address, StateRequest::ExportCurrentState { log_index_min: index_min }).await;
        let index = response.and_then(|response| goal.usable_export_index(&response)).ok_or_else(no_export)?;
        let reachable_nodes = BTreeMap::from([(node, address.clone())]);
        let cosigners =
            Cosigners { trusted_keys_by_node: BTreeMap::new(), reachable_nodes, out_of_sync_nodes: BTreeSet::new() };
        let poll = self.poll_while_hashing(&cosigners, node, index, &|poll| poll.plan_from_leader_hashes(node)).await;
        if !poll.hashing_nodes.is_empty() {
            (progress.attempt_count, progress.are_peers_hashing) = (progress.attempt_count - 1, true);
            return Err(format!("node {node} is verifying its own copy of the state"));
        }
        Ok(DownloadableState {
            log_index: index,
            plan: poll.plan_from_leader_hashes(node).ok_or_else(no_export)?,
            addresses: cosigners.reachable_nodes,
        })
    }

    /// Polls the members for their signed state hashes until `decide` returns a download plan, no member is still
    /// hashing, or [`HASHING_TIMEOUT`] has elapsed.
    async fn poll_while_hashing(
        &self,
        cosigners: &Cosigners,
        leader: NodeId,
        index: u64,
        decide: &(dyn Fn(&SignaturePoll) -> Option<FetchPlan> + Sync),
    ) -> SignaturePoll {
        let (deadline, mut pause) = (Instant::now() + HASHING_TIMEOUT, RETRY_PAUSE_MIN);
        loop {
            let poll = self.poll_signed_hashes(cosigners, leader, index).await;
            if decide(&poll).is_some() || poll.hashing_nodes.is_empty() || Instant::now() >= deadline {
                return poll;
            }
            sleep(pause).await;
            pause = RETRY_PAUSE_MAX.min(pause * 2);
        }
    }

    /// Returns the members whose applied index has differed from the leader's for at least
    /// [`APPLIED_INDEX_MISMATCH_TIMEOUT`], and stops tracking members that are back in sync.
    async fn find_out_of_sync_members(
        &self,
        cosigners: &Cosigners,
        leader: NodeId,
        progress: &mut FetchProgress,
    ) -> BTreeSet<NodeId> {
        for (node, gap) in std::mem::take(&mut progress.index_mismatches_by_node) {
            let lagging_node = if gap.is_ahead_of_leader { leader } else { node };
            if let Some(address) = cosigners.reachable_nodes.get(&lagging_node)
                && let Some(StateResponse::EntryNotYetApplied) = self
                    .send_request(
                        lagging_node,
                        address,
                        StateRequest::GetSignedHashes { export_log_index: gap.unreached_log_index },
                    )
                    .await
            {
                progress.index_mismatches_by_node.insert(node, gap);
            }
        }
        progress
            .index_mismatches_by_node
            .iter()
            .filter(|(_, gap)| gap.detected_at.elapsed() >= APPLIED_INDEX_MISMATCH_TIMEOUT)
            .map(|(node, _)| *node)
            .collect()
    }

    async fn poll_signed_hashes(&self, cosigners: &Cosigners, leader: NodeId, index: u64) -> SignaturePoll {
        let polled_members = cosigners
            .reachable_nodes
            .iter()
            .filter(|(node, _)| **node == leader || cosigners.trusted_keys_by_node.contains_key(node));
        let request_hashes = async |(node, address): (&NodeId, &Address)| {
            (
                *node,
                self.send_request(*node, address, StateRequest::GetSignedHashes { export_log_index: index }).await,
            )
        };
        let mut poll = SignaturePoll::default();
        let mut calls = Vec::new();
        for member in polled_members {
            calls.push(request_hashes(member));
        }
        for (node, response) in join_all(calls).await {
            match response {
                Some(StateResponse::SignedHashes(signed_hashes))
                    if signed_hashes.is_valid_for((self.cluster, node, index)) =>
                {
                    poll.add(node, signed_hashes, cosigners, leader);
                }
                Some(StateResponse::HashingInProgress) => drop(poll.hashing_nodes.insert(node)),
                Some(StateResponse::EntryNotYetApplied) => drop(poll.lagging_nodes.insert(node)),
                Some(StateResponse::NotFound) => drop(poll.nodes_without_export.insert(node)),
                Some(_) | None => {}
            }
        }
        poll
    }
}

impl SignaturePoll {
    fn add(&mut self, node: NodeId, signed_hashes: SignedStateHashes, cosigners: &Cosigners, leader: NodeId) {
        let is_trusted = cosigners
            .trusted_keys_by_node
            .get(&node)
            .is_some_and(|key| key.is_none_or(|key| key == signed_hashes.signer));
        if node == leader {
            self.leader_hashes = Some(signed_hashes.clone());
        }
        if is_trusted && self.trusted_hashes.values().all(|other| other.signer != signed_hashes.signer) {
            self.trusted_hashes.insert(node, signed_hashes);
        }
    }

    /// Returns a download plan if enough members have co-signed the state. Secondary indexes without enough signatures
    /// are omitted from the plan, but only once all members have finished hashing.
    fn cosigned_plan(&self) -> Option<FetchPlan> {
        let cosigned_part = |part: StatePart| {
            let mut nodes: BTreeMap<Hash, Vec<NodeId>> = BTreeMap::new();
            for (node, signed_hashes) in &self.trusted_hashes {
                signed_hashes
                    .hashes
                    .get(&part)
                    .into_iter()
                    .for_each(|hash| nodes.entry(*hash).or_default().push(*node));
            }
            let most_signed_hash = nodes.into_iter().max_by_key(|(_, nodes)| nodes.len());
            Some((part, most_signed_hash.filter(|(_, nodes)| nodes.len() >= COSIGNERS_MIN)?))
        };
        let plan: FetchPlan = StatePart::ALL.into_iter().filter_map(cosigned_part).collect();
        let is_settled =
            |part: &StatePart| plan.contains_key(part) || (part.is_lookup_index() && self.hashing_nodes.is_empty());
        StatePart::ALL.iter().all(is_settled).then_some(plan)
    }

    /// Returns a plan to download the leader's whole state, if its ledger hash equals the hash that the operator has
    /// accepted.
    fn operator_accepted_plan(&self, leader: NodeId, accepted: Hash) -> Option<FetchPlan> {
        self.plan_from_leader_hashes(leader)
            .filter(|plan| plan.get(&StatePart::Ledger).is_some_and(|(hash, _)| *hash == accepted))
    }

    fn plan_from_leader_hashes(&self, leader: NodeId) -> Option<FetchPlan> {
        let hashes = &self.leader_hashes.as_ref()?.hashes;
        StatePart::ALL.into_iter().map(|part| Some((part, (*hashes.get(&part)?, vec![leader])))).collect()
    }

    fn describe_blocking_reason(&self, cosigners: &Cosigners, goal: &FetchParameters, index: u64) -> String {
        let (leader, origin) = match goal.is_repair {
            true => (goal.exporting_node, format!("after log entry {index}")),
            false => (
                goal.exporting_node,
                "in that node's last snapshot, which you can refresh by running `seriatim admin snapshot` on \
                     that node"
                    .to_owned(),
            ),
        };
        let (signers, trusted) =
            (Vec::from_iter(self.trusted_hashes.keys()), Vec::from_iter(cosigners.trusted_keys_by_node.keys()));
        if signers.len() >= COSIGNERS_MIN && self.has_conflicting_hashes() {
            return format!(
                "nodes {signers:?} signed different states after log entry {index}. One of them is faulty, or its \
                 key is stolen. Start another member to determine which state is correct"
            );
        }
        let offered_hash =
            self.leader_hashes.as_ref().and_then(|signed_hashes| signed_hashes.hashes.get(&StatePart::Ledger));
        let remedy = match Vec::from_iter(&cosigners.out_of_sync_nodes) {
            stuck if stuck.is_empty() => "Start another member, or add it to --members".to_owned(),
            stuck => format!(
                "Nodes {stuck:?} are at a different log entry from the leader: wait if `seriatim admin status` shows \
                 them catching up, or start another member"
            ),
        };
        match offered_hash {
            _ if !self.hashing_nodes.is_empty() => {
                format!("nodes {:?} are still hashing their state", Vec::from_iter(&self.hashing_nodes))
            }
            Some(hash) if cosigners.available_count() < COSIGNERS_MIN => format!(
                "two members must co-sign the state, but of the trusted members {trusted:?}, only {signers:?} \
                 responded. {remedy}. If no other member exists, verify the state yourself: node {leader} offers the \
                 state {hash}. Check this hash against the governors' approval or a backup, then start this node with \
                 --accept-state. The hash covers the state {origin}"
            ),
            Some(_) | None => {
                format!("of nodes {trusted:?}, only {signers:?} have co-signed the state at log entry {index} so far")
            }
        }
    }

    fn has_conflicting_hashes(&self) -> bool {
        Self { trusted_hashes: self.trusted_hashes.clone(), ..Self::default() }.cosigned_plan().is_none()
    }
}
