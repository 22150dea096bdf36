//! A node's point-in-time view of the cluster and of its own Raft state.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::ServerState;
use seams::Address;

use crate::NodeId;
use crate::config::{RaftMetrics, StoredMembership};
use crate::machine::EntryId;

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RaftRole {
    /// The node receives log entries, but does not vote.
    #[default]
    Learner,
    /// The node receives log entries from the leader, and votes in elections.
    Follower,
    /// The node is requesting votes to become the leader.
    Candidate,
    /// The node sequences entries, and replicates them to the other members.
    Leader,
    /// The member takes no part in Raft any more.
    Stopped,
}

/// The id and address of the Raft leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The leader's node id.
    pub id: NodeId,
    /// The address on which the leader listens.
    pub address: Address,
}

/// The members of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The voting members. During a joint membership change, this includes both the old and the new voters.
    pub voters: BTreeMap<NodeId, Address>,
    /// The members that only receive entries.
    pub learners: BTreeMap<NodeId, Address>,
    /// Whether this is a joint membership, which only leaders up to release 0.3.0 write.
    pub is_joint: bool,
    /// Whether these members are committed. Until then, the change may be undone.
    pub is_committed: bool,
}

/// A node's view of the cluster. The default value has no leader, members or log entries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The id of this node.
    pub id: NodeId,
    /// This node's current Raft role.
    pub role: RaftRole,
    /// The newest Raft term that this member knows.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<Leader>,
    /// Index of the last entry in this node's log.
    pub last_log_index: Option<u64>,
    /// The last entry in this node's log that is known to be committed.
    pub last_committed: Option<EntryId>,
    /// Index of the last committed entry according to the leader. This node's log may not have it yet.
    pub leader_commit_index: Option<u64>,
    /// The last entry that this node's state machine has applied.
    pub last_applied: Option<EntryId>,
    /// Index of the last entry in this node's newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry purged from this node's log.
    pub purged_index: Option<u64>,
    /// The members according to the last membership entry in this node's log.
    pub members: Arc<Members>,
    /// On the leader: the index up to which each other node's log is known to match.
    pub match_index_by_node: BTreeMap<NodeId, Option<u64>>,
    /// On the leader: the index up to which its own log is durable.
    pub synced_index: Option<u64>,
}

/// The leadership fields of a [`Status`]: role, leader and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// This node's Raft role.
    pub role: RaftRole,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The newest Raft term that this member knows.
    pub term: u64,
}

impl Status {
    /// The highest index that this node knows to be committed. It can be beyond the end of this node's log.
    #[must_use]
    pub fn known_commit_index(&self) -> u64 {
        self.last_committed.map(|id| id.index).max(self.leader_commit_index).unwrap_or_default()
    }

    pub(crate) fn leadership(&self) -> Leadership {
        Leadership { role: self.role, leader: self.leader.as_ref().map(|leader| leader.id), term: self.term }
    }
}

/// Converts openraft's metrics, which change several times per entry, into a status. The members rarely change, so
/// they are rebuilt only when they do.
#[derive(Debug, Default)]
pub(crate) struct StatusReader {
    /// The cached members, with the id of the log entry that set them.
    cached_members: Option<(Option<EntryId>, Arc<Members>)>,
}

impl StatusReader {
    fn members(&mut self, metrics: &RaftMetrics) -> Arc<Members> {
        let membership_entry = metrics.membership_config.log_id().map(EntryId::from);
        let is_committed = membership_entry.map(|id| id.index) <= metrics.local_committed.map(|id| id.index);
        match &self.cached_members {
            Some((cached_entry, members))
                if *cached_entry == membership_entry && members.is_committed == is_committed =>
            {
                Arc::clone(members)
            }
            _ => {
                let members = Arc::new(Members { is_committed, ..members_from_stored(&metrics.membership_config) });
                self.cached_members = Some((membership_entry, Arc::clone(&members)));
                members
            }
        }
    }

    pub(crate) fn read(&mut self, metrics: &RaftMetrics) -> Status {
        let members = self.members(metrics);
        let follower_progress = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        Status {
            id: metrics.id,
            role: role(metrics),
            term: metrics.current_term,
            leader: metrics.current_leader.and_then(|id| members.leader(id)),
            last_log_index: metrics.last_log_index,
            last_committed: metrics.local_committed.map(EntryId::from),
            leader_commit_index: metrics.cluster_committed.map(|id| id.index),
            last_applied: metrics.last_applied.map(EntryId::from),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
            match_index_by_node: follower_progress
                .map(|(id, matched)| (*id, matched.map(|matched| matched.index)))
                .collect(),
            synced_index: metrics.replication.as_ref().and_then(|all| Some(all.get(&metrics.id)?.as_ref()?.index)),
            members,
        }
    }
}

impl Members {
    /// The address of a voter or a learner.
    #[must_use]
    pub fn address(&self, id: NodeId) -> Option<&Address> {
        self.voters.get(&id).or_else(|| self.learners.get(&id))
    }

    /// Returns the id and address of every member, with voters before learners.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, &Address)> {
        self.voters.iter().chain(&self.learners).map(|(id, address)| (*id, address))
    }

    fn leader(&self, id: NodeId) -> Option<Leader> {
        Some(Leader { id, address: self.address(id)?.clone() })
    }
}

pub(crate) fn members_from_stored(stored: &StoredMembership) -> Members {
    let mut members = Members { is_joint: stored.get_joint_config().len() > 1, ..Members::default() };
    for (id, member) in stored.nodes() {
        let voter = stored.voter_ids().any(|voter| voter == *id);
        let group = if voter { &mut members.voters } else { &mut members.learners };
        group.insert(*id, member.address.clone());
    }
    members
}

fn role(metrics: &RaftMetrics) -> RaftRole {
    if metrics.running_state.is_err() {
        return RaftRole::Stopped;
    }
    match metrics.state {
        ServerState::Learner => RaftRole::Learner,
        ServerState::Follower => RaftRole::Follower,
        ServerState::Candidate => RaftRole::Candidate,
        ServerState::Leader => RaftRole::Leader,
        ServerState::Shutdown => RaftRole::Stopped,
    }
}
