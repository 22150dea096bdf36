//! Changes the Raft membership one node at a time, and only if a majority of the voters remains available.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, PreconditionFailed, RaftError};
use openraft::vote::RaftLeaderId as _;
use openraft::{ChangeMembers, Precondition};
use seams::{Address, compiled_once};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::{LeaderId, RaftMetrics, RaftNode, TypeConfig};
use crate::encoding::ReadIndexResponse;
use crate::fault::MemberFault;
use crate::sequencer::{Sequencer, leader_from_redirect};
use crate::status::{RaftRole, Status};
use crate::{EntryId, NodeId};

type MembershipChange = ChangeMembers<NodeId, RaftNode>;

impl Sequencer {
    /// Adds a node that receives entries but does not vote. Returns when the change is committed. For an existing
    /// member, this succeeds only if it already has this address.
    pub async fn add_learner(&self, id: NodeId, address: Address) -> Result<(), MemberFault> {
        self.add_learner_if_leader_since(id, address, None).await
    }

    /// Adds a learner, provided that leadership has not changed since this node proposed the entry `since`. See
    /// [`Self::add_learner`].
    #[compiled_once]
    pub async fn add_learner_if_leader_since(
        &self,
        id: NodeId,
        address: Address,
        since: Option<EntryId>,
    ) -> Result<(), MemberFault> {
        let _one_at_a_time = self.membership_change_lock().lock().await;
        let status = self.wait_for_committed_membership().await?;
        match status.members.address(id) {
            Some(known) if *known == address => return self.confirm_leadership().await,
            Some(known) => return Err(MemberFault::Refused(format!("node {id} is a member at {known}"))),
            None => {}
        }
        self.change_membership(ChangeMembers::AddNodes(BTreeMap::from([(id, RaftNode { address })])), since).await
    }

    /// Changes a member's address. The caller must have verified that the member is reachable at the new address.
    #[compiled_once]
    pub async fn set_member_address(&self, id: NodeId, address: Address) -> Result<(), MemberFault> {
        let _one_at_a_time = self.membership_change_lock().lock().await;
        let status = self.wait_for_committed_membership().await?;
        match status.members.address(id) {
            None => Err(MemberFault::Refused(format!("node {id} is not a member"))),
            Some(known) if *known == address => Ok(()),
            Some(_) => {
                self.change_membership(ChangeMembers::SetNodes(BTreeMap::from([(id, RaftNode { address })])), None)
                    .await
            }
        }
    }

    /// Promotes a learner to a voter, if it has caught up.
    ///
    /// # Errors
    /// [`MemberFault`]. Refused while the learner lags behind, because the cluster would have to wait for it.
    pub async fn promote(&self, id: NodeId) -> Result<(), MemberFault> {
        self.promote_if_leader_since(id, None).await
    }

    /// Promotes a learner, provided that leadership has not changed since this node proposed the entry `since`. See
    /// [`Self::promote`].
    #[compiled_once]
    pub async fn promote_if_leader_since(&self, id: NodeId, since: Option<EntryId>) -> Result<(), MemberFault> {
        let _one_at_a_time = self.membership_change_lock().lock().await;
        let status = self.wait_for_committed_membership().await?;
        if status.members.voters.contains_key(&id) && !status.members.is_joint {
            return self.confirm_leadership().await;
        }
        if !status.members.voters.contains_key(&id) && !status.members.learners.contains_key(&id) {
            return Err(MemberFault::Refused(format!("node {id} is not a member: add it as a learner first")));
        }
        self.require_caught_up(&status, id)?;
        if is_injected(InjectedBug::JointConsensusSkipped) && !status.members.voters.contains_key(&id) {
            let replaced_voter = status.members.voters.keys().find(|voter| **voter != self.id());
            let remaining = status.members.voters.keys().filter(|voter| Some(*voter) != replaced_voter);
            return self
                .change_membership(ChangeMembers::ReplaceAllVoters(remaining.copied().chain([id]).collect()), since)
                .await;
        }
        self.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), since).await
    }

    /// Removes a voter or a learner. A leader cannot remove itself; it has to transfer leadership first.
    ///
    /// # Errors
    /// Refused unless a majority of the remaining voters responds.
    pub async fn remove(&self, id: NodeId) -> Result<(), MemberFault> {
        self.remove_if_leader_since(id, None).await
    }

    /// Removes a member, provided that leadership has not changed since this node proposed the entry `since`. See
    /// [`Self::remove`].
    #[compiled_once]
    pub async fn remove_if_leader_since(&self, id: NodeId, since: Option<EntryId>) -> Result<(), MemberFault> {
        let _one_at_a_time = self.membership_change_lock().lock().await;
        let status = self.wait_for_committed_membership().await?;
        if id == self.id() {
            return Err(MemberFault::Refused("the leader must transfer leadership before it is removed".to_owned()));
        }
        let members = &status.members;
        if members.learners.contains_key(&id) {
            return self.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([id])), since).await;
        }
        if !members.voters.contains_key(&id) {
            return self.confirm_leadership().await;
        }
        let remaining: BTreeSet<NodeId> = members.voters.keys().copied().filter(|voter| *voter != id).collect();
        let responsive_count = self.await_responsive_voter_count(&remaining).await;
        if responsive_count * 2 <= remaining.len() {
            let reason = format!("only {responsive_count} of the {} remaining voters are reachable", remaining.len());
            return Err(MemberFault::Refused(reason));
        }
        self.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([id])), since).await
    }

    /// Transfers leadership to a voter, and waits until another node leads. Returns the new leader, which may be a
    /// different node if that voter has just failed.
    ///
    /// # Errors
    /// [`MemberFault`]. After [`MemberFault::OutcomeUnknown`], this node may lead again.
    #[compiled_once]
    pub async fn transfer_leader(&self, to: NodeId, timeout: Duration) -> Result<NodeId, MemberFault> {
        let _one_at_a_time = self.membership_change_lock().lock().await;
        let status = self.require_leader()?;
        if to == self.id() {
            return Ok(to);
        }
        if !status.members.voters.contains_key(&to) {
            return Err(MemberFault::Refused(format!("node {to} is not a voter")));
        }
        self.require_caught_up(&status, to)?;
        let deadline = Instant::now() + timeout;
        self.publish_leadership_transfer(to);
        self.raft().trigger().transfer_leader(to).await.map_err(unknown_outcome)?;
        let mut watch = self.watch_status();
        let leader_change = watch.wait_for(|now| now.leader.as_ref().is_some_and(|leader| leader.id != status.id));
        let successor = match timeout_at(deadline, leader_change).await {
            Ok(Ok(now)) => now.leader.as_ref().map(|leader| leader.id),
            Ok(Err(_)) | Err(_) => None,
        };
        if let Some(successor) = successor {
            return Ok(successor);
        }
        Err(MemberFault::OutcomeUnknown(format!(
            "node {to} did not take over in time; a new election will choose the leader"
        )))
    }

    fn require_leader(&self) -> Result<Status, MemberFault> {
        let status = self.status();
        if status.role != RaftRole::Leader {
            return Err(MemberFault::NotLeader { leader: status.leader });
        }
        Ok(status)
    }

    /// Waits until the current membership is committed, and returns the status. An uncommitted change may be undone, so
    /// it must not be reported as complete.
    async fn wait_for_committed_membership(&self) -> Result<Status, MemberFault> {
        let mut watch = self.watch_status();
        // Also wait for the leader to commit an entry of its own term, because openraft refuses membership changes
        // until then.
        let is_ready =
            |now: &Status| now.members.is_committed && now.last_committed.is_some_and(|id| id.term == now.term);
        let committed_members = watch.wait_for(|now| now.role != RaftRole::Leader || is_ready(now));
        // Ignore a timeout, because the status is checked again below.
        drop(timeout(self.options().election_timeout_max, committed_members).await);
        let status = self.require_leader()?;
        if status.members.is_committed { Ok(status) } else { Err(MemberFault::InProgress) }
    }

    /// Confirms with a majority that this node still leads. Needed before reporting success when there is nothing to
    /// change.
    async fn confirm_leadership(&self) -> Result<(), MemberFault> {
        match self.local_read_index(self.options().election_timeout_max).await {
            Ok(ReadIndexResponse::Index(_)) => Ok(()),
            Ok(ReadIndexResponse::NotLeader(leader)) => Err(MemberFault::NotLeader { leader }),
            Ok(ReadIndexResponse::NoMajority(reason)) => Err(MemberFault::OutcomeUnknown(reason)),
            Err(fault) => Err(MemberFault::OutcomeUnknown(fault.to_string())),
        }
    }

    fn require_caught_up(&self, status: &Status, id: NodeId) -> Result<(), MemberFault> {
        // Treat the leader itself as caught up. It may have to complete its own promotion, if the previous leader
        // failed during that change.
        if id == self.id() {
            return Ok(());
        }
        let match_index = status.match_index_by_node.get(&id).copied().flatten();
        // Refuse a node that needs a snapshot, because the transfer may be slow even if the node lags by only a few
        // entries.
        if match_index < status.purged_index {
            return Err(MemberFault::Refused(format!("node {id} has yet to receive a snapshot")));
        }
        // Refuse a node with an empty log, because it would not grant votes.
        let Some(match_index) = match_index else {
            return Err(MemberFault::Refused(format!("node {id} has not stored an entry yet")));
        };
        let lag = status.last_log_index.unwrap_or(0).saturating_sub(match_index);
        let lag_max = self.options().learner_promotion_lag_entries_max;
        if lag > lag_max {
            let reason = format!("node {id} lags by {lag} entries; the limit is {lag_max}");
            return Err(MemberFault::Refused(reason));
        }
        Ok(())
    }

    /// Waits up to an election timeout for a majority of `voters` to respond, and returns how many have responded. The
    /// wait is needed because a new leader has no responses yet.
    async fn await_responsive_voter_count(&self, voters: &BTreeSet<NodeId>) -> usize {
        let deadline = Instant::now() + self.options().election_timeout_max;
        loop {
            let silence_max = self.options().election_timeout_max;
            let responsive_count =
                voters.iter().filter(|voter| self.has_responded_within(**voter, silence_max)).count();
            if responsive_count * 2 > voters.len() || Instant::now() >= deadline {
                return responsive_count;
            }
            sleep(self.options().heartbeat_interval).await;
        }
    }

    /// Whether a voter has responded to this leader within `time`.
    pub fn has_responded_within(&self, id: NodeId, time: Duration) -> bool {
        if id == self.id()
            || self.follower_contact().last_response(id).is_some_and(|it| it.received_at.elapsed() <= time)
        {
            return true;
        }
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        time_since_last_response(&metrics, id).is_some_and(|ago| ago <= time)
    }

    async fn change_membership(&self, change: MembershipChange, since: Option<EntryId>) -> Result<(), MemberFault> {
        let same_leader =
            since.map(|id| Precondition::CommittedLeaderId { committed_leader_id: LeaderId::new(id.term, id.node) });
        self.raft().change_membership_if(change, false, same_leader).await.map(drop).map_err(to_member_fault)
    }
}

fn time_since_last_response(metrics: &RaftMetrics, id: NodeId) -> Option<Duration> {
    use openraft::Instant;
    let responded_at = metrics.heartbeat.as_ref()?.get(&id).copied().flatten()?;
    Some(responded_at.elapsed())
}

fn unknown_outcome(error: impl ToString) -> MemberFault {
    MemberFault::OutcomeUnknown(error.to_string())
}

fn to_member_fault(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MemberFault {
    let error = match error {
        RaftError::Fatal(fatal) => return unknown_outcome(fatal),
        RaftError::APIError(error) => error,
    };
    match error {
        ClientWriteError::ForwardToLeader(forward) => MemberFault::NotLeader { leader: leader_from_redirect(&forward) },
        ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ) => MemberFault::InProgress,
        ClientWriteError::ChangeMembershipError(error) => MemberFault::Refused(error.to_string()),
        ClientWriteError::PreconditionFailed(PreconditionFailed::CommittedLeaderIdMismatch { .. }) => {
            MemberFault::NotLeader { leader: None }
        }
        ClientWriteError::PreconditionFailed(error) => MemberFault::Refused(error.to_string()),
        ClientWriteError::LogEntryDiscarded(_) => unknown_outcome("this node lost leadership"),
    }
}
