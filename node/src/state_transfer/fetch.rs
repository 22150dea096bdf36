//! Asks the peers to export and hash a state, and decides whether this node can trust that state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use ledger::{ClusterId, Hash};
use seams::{Address, Compute};
use sequencer::{Members, NodeId};
use state::StatePart;
use tokio::time::{Instant, sleep};

use super::cosigners::Cosigners;
use super::messages::{SignedStateHashes, StateRequest, StateResponse};
use super::{COSIGNERS_MIN, lock};
use crate::peers::Peers;
use crate::replica::ReplicaOptions;

/// The initial pause between attempts, which doubles after each attempt.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum pause between attempts.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long an attempt waits for members that are hashing, before it looks for members again.
const HASHING_WAIT: Duration = Duration::from_secs(5);
/// How long to wait for a member's [`AppliedIndexGap`] to close. The gap may persist if the member needs a state
/// itself, or if closing it takes a commit that needs this node.
const GAP_WAIT: Duration = Duration::from_secs(3);
/// Time between two log lines about a wait or a transfer.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The hash of each state part to download, and the nodes that have that part.
type FetchPlan = BTreeMap<StatePart, (Hash, Vec<NodeId>)>;

/// Fetches a state from the peers. It needs neither Raft nor readable tables, so a repair uses it too.
pub(crate) struct Fetcher {
    cluster: ClusterId,
    accepted_state: Option<Hash>,
    expects_governors: bool,
    pub(super) peers: Peers,
    pub(super) compute: Arc<dyn Compute>,
    /// Why this node does not have the state yet.
    pub(super) activity: Mutex<Option<String>>,
}

/// The state that a node needs.
pub(crate) struct FetchGoal {
    /// The node that is asked to export the state. This module calls it the leader, although it may be a follower
    /// during a repair.
    pub(crate) supplier: NodeId,
    pub(crate) is_leader: bool,
    /// The state has to include this log entry.
    pub(crate) index_min: u64,
    /// Possible addresses of the members. Being listed here does not make a node trusted.
    pub(crate) members: Members,
    pub(crate) is_repair: bool,
}

impl FetchGoal {
    /// Returns the log index of the offered export, unless it is too old for a repair. In a running replica, Raft
    /// itself rejects a state that is too old.
    const fn usable_copy(&self, answer: &StateResponse) -> Option<u64> {
        let StateResponse::Copy { index } = *answer else { return None };
        if self.is_repair && index < self.index_min { None } else { Some(index) }
    }
}

/// A state that this node trusts, and that is ready to be downloaded.
pub(crate) struct LocatedState {
    pub(super) index: u64,
    pub(super) plan: FetchPlan,
    pub(super) addresses: BTreeMap<NodeId, Address>,
}

impl LocatedState {
    pub(crate) fn sources(&self) -> &[NodeId] {
        self.plan.get(&StatePart::Ledger).map_or(&[], |(_, nodes)| nodes)
    }
}

/// The members' responses to a request for the signed hashes of one state export.
#[derive(Debug, Default)]
struct SignaturePoll {
    /// The signed hashes from trusted nodes, at most one per key.
    trusted: BTreeMap<NodeId, SignedStateHashes>,
    /// The leader's signed hashes, whether or not the leader is trusted.
    leader: Option<SignedStateHashes>,
    hashing: BTreeSet<NodeId>,
    absent: BTreeSet<NodeId>,
    behind: BTreeSet<NodeId>,
}

/// The information that carries over between attempts to fetch a state.
#[derive(Debug, Default)]
pub(crate) struct FetchProgress {
    /// The number of attempts to fetch from a single supplier, excluding attempts that only waited for its hashes.
    attempts: usize,
    is_hashing: bool,
    /// The lowest acceptable log index, which is raised to skip exports that too few members have.
    index_min: u64,
    /// The members that applied entries beyond the last export's index without creating that export.
    passed: BTreeSet<NodeId>,
    gaps: BTreeMap<NodeId, AppliedIndexGap>,
}

/// Records that a member and the leader have applied the log up to different indexes, so they cannot co-sign the same
/// state.
#[derive(Debug)]
struct AppliedIndexGap {
    /// The log index that either the member or the leader has not reached.
    index: u64,
    /// Whether the member is ahead of the leader. It may know of an earlier leader's commits, which the current leader
    /// learns of only by committing an entry.
    is_ahead: bool,
    since: Instant,
}

impl FetchProgress {
    pub(crate) const fn failed_attempts(&self) -> usize {
        self.attempts
    }

    /// Whether an attempt since the last call ended only because members were still hashing.
    pub(crate) fn take_is_hashing(&mut self) -> bool {
        std::mem::take(&mut self.is_hashing)
    }

    /// Records a poll in which too few members co-signed the export at `index`.
    fn note_poll(&mut self, poll: &SignaturePoll, leader: NodeId, index: u64, is_common: bool) {
        self.is_hashing = !poll.hashing.is_empty();
        if is_common && poll.hashing.is_empty() {
            self.passed = poll.absent.iter().copied().filter(|node| *node != leader).collect();
            if !self.passed.is_empty() {
                self.index_min = index.saturating_add(1);
            }
        }
        for node in &poll.behind {
            self.gaps.entry(*node).or_insert(AppliedIndexGap { index, is_ahead: false, since: Instant::now() });
        }
    }

    /// Records that the leader cannot create a newer export, so that the older export is tried again.
    fn note_standstill(&mut self) {
        let index = std::mem::take(&mut self.index_min);
        for node in std::mem::take(&mut self.passed) {
            self.gaps.entry(node).or_insert(AppliedIndexGap { index, is_ahead: true, since: Instant::now() });
        }
    }
}

impl Fetcher {
    pub(crate) fn new(options: &ReplicaOptions, peers: Peers, compute: Arc<dyn Compute>) -> Self {
        let ReplicaOptions { identity, accepted_state, expects_governors, .. } = *options;
        Self {
            cluster: identity.cluster,
            accepted_state,
            expects_governors,
            peers,
            compute,
            activity: Mutex::default(),
        }
    }

    /// Whether this node's state or its settings say that the ledger has governors.
    pub(crate) fn knows_of_governors(&self) -> bool {
        self.expects_governors
            || self.accepted_state.is_some()
            || self.peers.applied().governance.settings.has_governors()
    }

    /// The progress of the download, if it has changed since the last call.
    pub(crate) fn take_activity(&self) -> Option<String> {
        lock(&self.activity).take()
    }

    /// Locates a state that two members have co-signed, or that the operator has accepted. The error describes the
    /// obstacle.
    pub(crate) async fn locate_vouched(
        &self,
        goal: &FetchGoal,
        progress: &mut FetchProgress,
    ) -> Result<LocatedState, String> {
        let (mut witnesses, leader) = (self.find_witnesses(goal).await, goal.supplier);
        witnesses.stuck = self.stuck_members(&witnesses, leader, progress).await;
        let is_common = witnesses.able_to_vouch() >= COSIGNERS_MIN;
        let index_min = if is_common { goal.index_min.max(progress.index_min) } else { goal.index_min };
        let request = match is_common {
            true if goal.is_leader => StateRequest::CommonCopy { index_min },
            false if !goal.is_repair => StateRequest::OwnCopy,
            true | false => StateRequest::CurrentCopy { index_min },
        };
        let supplier = if goal.is_leader { format!("the leader, node {leader},") } else { format!("node {leader}") };
        let Some(at) = witnesses.reached.get(&leader) else {
            return Err(format!(
                "{supplier} is unreachable or does not report a ledger with governors. Check --members, and \
                 --governed or --accept-state if they are set"
            ));
        };
        let answer = self.ask(leader, at, request).await;
        let Some(index) = answer.as_ref().and_then(|answer| goal.usable_copy(answer)) else {
            if answer.is_some() {
                progress.note_standstill();
            }
            return Err(format!("{supplier} has not copied its state. If this persists, transfer leadership"));
        };
        let decide = |poll: &SignaturePoll| poll.vouched().or_else(|| poll.accepted(leader, self.accepted_state?));
        let poll = self.poll_while_hashing(&witnesses, leader, index, &decide).await;
        let Some(plan) = decide(&poll) else {
            progress.note_poll(&poll, leader, index, is_common);
            return Err(poll.obstacle(&witnesses, goal, index));
        };
        Ok(LocatedState { index, plan, addresses: witnesses.reached })
    }

    /// Locates the supplier's own state. Without governors, one member is trusted, as it is when it sends a snapshot.
    pub(crate) async fn locate_at_supplier(
        &self,
        goal: &FetchGoal,
        progress: &mut FetchProgress,
    ) -> Result<LocatedState, String> {
        let (node, index_min) = (goal.supplier, goal.index_min);
        let no_copy = || format!("node {node} has not copied its state; see its log for the cause");
        progress.attempts += 1;
        let at = goal.members.address(node).ok_or_else(no_copy)?;
        let answer = self.ask(node, at, StateRequest::CurrentCopy { index_min }).await;
        let index = answer.and_then(|answer| goal.usable_copy(&answer)).ok_or_else(no_copy)?;
        let reached = BTreeMap::from([(node, at.clone())]);
        let witnesses = Cosigners { trusted: BTreeMap::new(), reached, stuck: BTreeSet::new() };
        let poll = self.poll_while_hashing(&witnesses, node, index, &|poll| poll.offered(node)).await;
        if !poll.hashing.is_empty() {
            (progress.attempts, progress.is_hashing) = (progress.attempts - 1, true);
            return Err(format!("node {node} is verifying its own copy of the state"));
        }
        Ok(LocatedState { index, plan: poll.offered(node).ok_or_else(no_copy)?, addresses: witnesses.reached })
    }

    /// Polls until there is a plan, no member is hashing, or [`HASHING_WAIT`] has passed.
    async fn poll_while_hashing(
        &self,
        witnesses: &Cosigners,
        leader: NodeId,
        index: u64,
        decide: &(dyn Fn(&SignaturePoll) -> Option<FetchPlan> + Sync),
    ) -> SignaturePoll {
        let (deadline, mut pause) = (Instant::now() + HASHING_WAIT, PAUSE_MIN);
        loop {
            let poll = self.poll(witnesses, leader, index).await;
            if decide(&poll).is_some() || poll.hashing.is_empty() || Instant::now() >= deadline {
                return poll;
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    /// Returns the members whose gap has lasted for [`GAP_WAIT`], and removes the gaps that have closed.
    async fn stuck_members(
        &self,
        witnesses: &Cosigners,
        leader: NodeId,
        progress: &mut FetchProgress,
    ) -> BTreeSet<NodeId> {
        for (node, gap) in std::mem::take(&mut progress.gaps) {
            let lagging = if gap.is_ahead { leader } else { node };
            if let Some(at) = witnesses.reached.get(&lagging)
                && let Some(StateResponse::Behind) =
                    self.ask(lagging, at, StateRequest::SignedHashes { index: gap.index }).await
            {
                progress.gaps.insert(node, gap);
            }
        }
        progress.gaps.iter().filter(|(_, gap)| gap.since.elapsed() >= GAP_WAIT).map(|(node, _)| *node).collect()
    }

    async fn poll(&self, witnesses: &Cosigners, leader: NodeId, index: u64) -> SignaturePoll {
        let asked =
            witnesses.reached.iter().filter(|(node, _)| **node == leader || witnesses.trusted.contains_key(node));
        let ask = async |(node, at): (&NodeId, &Address)| {
            (*node, self.ask(*node, at, StateRequest::SignedHashes { index }).await)
        };
        let mut poll = SignaturePoll::default();
        let mut calls = Vec::new();
        for member in asked {
            calls.push(ask(member));
        }
        for (node, answer) in join_all(calls).await {
            match answer {
                Some(StateResponse::SignedHashes(voucher)) if voucher.holds((self.cluster, node, index)) => {
                    poll.add(node, voucher, witnesses, leader);
                }
                Some(StateResponse::Hashing) => drop(poll.hashing.insert(node)),
                Some(StateResponse::Behind) => drop(poll.behind.insert(node)),
                Some(StateResponse::Absent) => drop(poll.absent.insert(node)),
                Some(_) | None => {}
            }
        }
        poll
    }
}

impl SignaturePoll {
    fn add(&mut self, node: NodeId, voucher: SignedStateHashes, witnesses: &Cosigners, leader: NodeId) {
        let is_trusted = witnesses.trusted.get(&node).is_some_and(|key| key.is_none_or(|key| key == voucher.key));
        if node == leader {
            self.leader = Some(voucher.clone());
        }
        if is_trusted && self.trusted.values().all(|other| other.key != voucher.key) {
            self.trusted.insert(node, voucher);
        }
    }

    /// Returns a plan for the state parts that enough members have co-signed. Only index parts may be left out, and
    /// only once no member is still hashing.
    fn vouched(&self) -> Option<FetchPlan> {
        let agreed = |part: StatePart| {
            let mut nodes: BTreeMap<Hash, Vec<NodeId>> = BTreeMap::new();
            for (node, voucher) in &self.trusted {
                voucher.hashes.get(&part).into_iter().for_each(|hash| nodes.entry(*hash).or_default().push(*node));
            }
            let most = nodes.into_iter().max_by_key(|(_, nodes)| nodes.len());
            Some((part, most.filter(|(_, nodes)| nodes.len() >= COSIGNERS_MIN)?))
        };
        let plan: FetchPlan = StatePart::ALL.into_iter().filter_map(agreed).collect();
        let is_settled = |part: &StatePart| plan.contains_key(part) || (part.is_index() && self.hashing.is_empty());
        StatePart::ALL.iter().all(is_settled).then_some(plan)
    }

    /// Returns a plan for the leader's whole state, if its ledger hash is the hash that the operator has accepted.
    fn accepted(&self, leader: NodeId, accepted: Hash) -> Option<FetchPlan> {
        self.offered(leader).filter(|plan| plan.get(&StatePart::Ledger).is_some_and(|(hash, _)| *hash == accepted))
    }

    fn offered(&self, leader: NodeId) -> Option<FetchPlan> {
        let hashes = &self.leader.as_ref()?.hashes;
        StatePart::ALL.into_iter().map(|part| Some((part, (*hashes.get(&part)?, vec![leader])))).collect()
    }

    fn obstacle(&self, witnesses: &Cosigners, goal: &FetchGoal, index: u64) -> String {
        let (leader, origin) = match goal.is_repair {
            true => (goal.supplier, format!("after log entry {index}")),
            false => (
                goal.supplier,
                "in that node's last snapshot, which you can refresh by running `seriatim admin snapshot` on \
                     that node"
                    .to_owned(),
            ),
        };
        let (vouchers, trusted) = (Vec::from_iter(self.trusted.keys()), Vec::from_iter(witnesses.trusted.keys()));
        if vouchers.len() >= COSIGNERS_MIN && self.is_contradictory() {
            return format!(
                "nodes {vouchers:?} signed different states after log entry {index}. One of them is faulty, or its \
                 key is stolen. Start another member to determine which state is correct"
            );
        }
        let offered = self.leader.as_ref().and_then(|voucher| voucher.hashes.get(&StatePart::Ledger));
        let remedy = match Vec::from_iter(&witnesses.stuck) {
            stuck if stuck.is_empty() => "Start another member, or add it to --members".to_owned(),
            stuck => format!(
                "Nodes {stuck:?} are at a different log entry from the leader: wait if `seriatim admin status` shows \
                 them catching up, or start another member"
            ),
        };
        match offered {
            _ if !self.hashing.is_empty() => {
                format!("nodes {:?} are still hashing their state", Vec::from_iter(&self.hashing))
            }
            Some(hash) if witnesses.able_to_vouch() < COSIGNERS_MIN => format!(
                "two members must co-sign the state, but of the trusted members {trusted:?}, only {vouchers:?} \
                 responded. {remedy}. If no other member exists, verify the state yourself: node {leader} offers the \
                 state {hash}. Check this hash against the governors' approval or a backup, then start this node with \
                 --accept-state. The hash covers the state {origin}"
            ),
            Some(_) | None => {
                format!("of nodes {trusted:?}, only {vouchers:?} have co-signed the state at log entry {index} so far")
            }
        }
    }

    fn is_contradictory(&self) -> bool {
        Self { trusted: self.trusted.clone(), ..Self::default() }.vouched().is_none()
    }
}
