//! Keeps several restores of one ledger from accepting writes side by side, which would let the same funds be spent in
//! each.
//!
//! While a restored node is the only voter, it asks the addresses in `--members` which cluster they belong to. Empty
//! nodes, nodes of the old cluster and unresponsive addresses do not block writes. A conflict lasts until that address
//! responds differently or this node restarts, because a node that has stopped responding may still serve its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::join_all;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use seams::sync::RwLock;
use seams::{Address, Method, Transport};
use sequencer::NodeId;
use state::Incarnation;
use tokio::time::{Instant, sleep};

use crate::handshake::{HANDSHAKE_TIMEOUT, Handshake, StartupStage};
use crate::message_prefix::MessagePrefix;
use crate::peers::Peers;

/// The request for a node's restore history ([`RestoreLineage`]), and the prefix of the response. The request is sent
/// without an envelope (identity header), which another cluster would refuse.
pub(crate) const LINEAGE_QUERY_PREFIX: MessagePrefix = MessagePrefix(b"\xfflineage?\x01");
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the initial check for competing restores waits for members that are still opening their data directories.
const MEMBER_STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes of a cluster, and of the clusters that it was restored from.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
struct RestoreLineage {
    node_id_and_key: (NodeId, Party),
    incarnation: Option<Incarnation>,
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    /// The registered nodes that have taken part since the last restore. Before protocol 6, only the current members
    /// are known.
    current_nodes: BTreeSet<(NodeId, Party)>,
    /// The registered nodes that are not in `current_nodes`, such as the members before the last restore.
    former_nodes: BTreeSet<(NodeId, Party)>,
}

impl RestoreLineage {
    fn from_peers(peers: &Peers) -> Self {
        let cluster = peers.applied_cluster();
        let has_taken_part = |node| cluster.members.address(node).is_some() || cluster.registered_disk(node).is_some();
        let (current, predecessors) =
            cluster.keys_by_node.clone().into_iter().partition(|(node, _)| has_taken_part(*node));
        Self {
            node_id_and_key: (peers.id(), peers.public_key()),
            incarnation: peers.incarnation(),
            voters: cluster.members.voters.keys().copied().collect(),
            learners: cluster.members.learners.keys().copied().collect(),
            current_nodes: current,
            former_nodes: predecessors,
        }
    }

    fn is_sole_restored_voter(&self) -> bool {
        !self.former_nodes.is_empty() && self.voters.iter().eq([&self.node_id_and_key.0])
    }

    /// Whether the other node belongs to a separate restore of the same original cluster.
    fn is_competing_restore(&self, other: &Self) -> bool {
        let is_same_cluster = match self.incarnation.zip(other.incarnation) {
            Some((local, other)) => local == other,
            None => {
                self.node_id_and_key == other.node_id_and_key
                    || (self.learners.contains(&other.node_id_and_key.0)
                        && other.voters.contains(&self.node_id_and_key.0))
            }
        };
        let is_old_cluster = !other.current_nodes.is_disjoint(&self.former_nodes);
        !is_same_cluster && !is_old_cluster && !other.former_nodes.is_disjoint(&self.former_nodes)
    }
}

/// Builds the response that lists the nodes of this cluster, and of the clusters that it was restored from.
pub(crate) fn lineage_response(peers: &Peers) -> Bytes {
    LINEAGE_QUERY_PREFIX.encode(&RestoreLineage::from_peers(peers))
}

/// Why a restored node accepts no writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreBlockReason {
    /// The initial check for competing restores has not finished.
    #[error("this restored node is checking that none of its --members was restored too")]
    CheckInProgress,
    /// A node in `--members` belongs to a separate restore of the same ledger.
    #[error(
        "node {local_node} accepts no writes, because node {other_node} at {other_address} belongs to another restore of this ledger, and the same funds \
         could be spent on both. Restore on one machine only, and keep the node that has accepted writes, if any has. Stop the \
         other nodes, start them with empty data directories, and add them with `seriatim admin join`. If they stay stopped, \
         restart the node that you keep"
    )]
    Conflict {
        /// The id of this node.
        local_node: NodeId,
        /// The id of the node that belongs to the competing restore.
        other_node: NodeId,
        /// The other node's address in `--members`.
        other_address: Address,
    },
}

/// Blocks writes while another restore of the same ledger may be running. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct RestoreConflictGuard(Arc<RwLock<Option<RestoreBlockReason>>>);

impl RestoreConflictGuard {
    /// Starts checking for competing restores, in the caller's task group. `transport` must not add envelopes (identity
    /// headers), which another cluster would refuse.
    pub(crate) fn start(
        peers: &Peers,
        configured_members: &BTreeMap<NodeId, Address>,
        transport: Arc<dyn Transport>,
    ) -> Self {
        let guard = Self::default();
        let other_addresses: Vec<_> =
            configured_members.iter().filter(|(node, _)| **node != peers.id()).map(|(_, at)| at.clone()).collect();
        if RestoreLineage::from_peers(peers).is_sole_restored_voter()
            && !other_addresses.is_empty()
            && !is_injected(InjectedBug::ParallelRestoreUnchecked)
        {
            guard.set_block_reason(Some(RestoreBlockReason::CheckInProgress));
            drop(seams::tasks::spawn(guard.clone().poll_for_conflicts(peers.clone(), other_addresses, transport)));
        }
        guard
    }

    /// Returns the reason why the node must not accept writes now, if any.
    pub fn block_reason(&self) -> Option<RestoreBlockReason> {
        self.0.read().clone()
    }

    fn set_block_reason(&self, reason: Option<RestoreBlockReason>) {
        *self.0.write() = reason;
    }

    /// Polls the nodes in `--members` for competing restores until a second voter has joined.
    async fn poll_for_conflicts(self, peers: Peers, others: Vec<Address>, transport: Arc<dyn Transport>) {
        let (mut conflicts, began) = (BTreeMap::new(), Instant::now());
        while RestoreLineage::from_peers(&peers).is_sole_restored_voter() {
            let request_lineage =
                |at| transport.call(at, Method::Status, Bytes::from_static(LINEAGE_QUERY_PREFIX.0), HANDSHAKE_TIMEOUT);
            let responses = join_all(others.iter().map(request_lineage)).await;
            let (local, mut is_opening) = (RestoreLineage::from_peers(&peers), false);
            for (at, response) in others.iter().zip(responses).filter_map(|(at, response)| Some((at, response.ok()?))) {
                // Detect a node that is still opening its disk, which responds with a handshake instead of its restore
                // history.
                if Handshake::try_from_slice(&response)
                    .is_ok_and(|handshake| handshake.stage == StartupStage::OpeningDisk)
                {
                    is_opening = true;
                } else if let Some(other) = LINEAGE_QUERY_PREFIX
                    .decode::<RestoreLineage>(&response)
                    .filter(|other| local.is_competing_restore(other))
                {
                    conflicts.insert(at.clone(), other.node_id_and_key.0);
                } else {
                    conflicts.remove(at);
                }
            }
            let conflict = conflicts.first_key_value();
            let conflict = conflict.map(|(at, &other)| RestoreBlockReason::Conflict {
                local_node: peers.id(),
                other_node: other,
                other_address: at.clone(),
            });
            self.set_block_reason(conflict.or(
                (is_opening && began.elapsed() < MEMBER_STARTUP_TIMEOUT).then_some(RestoreBlockReason::CheckInProgress),
            ));
            sleep(POLL_INTERVAL).await;
        }
        self.set_block_reason(None);
    }
}

#[cfg(test)]
mod tests {
    use ledger::signature::SigningKey;

    use super::*;

    fn lineage(node: u8, current: &[u8], predecessors: &[u8]) -> RestoreLineage {
        let named = |node: &u8| (NodeId::from(*node), SigningKey::from_seed([*node; 32]).party());
        RestoreLineage {
            node_id_and_key: named(&node),
            incarnation: None,
            voters: current.iter().copied().map(NodeId::from).collect(),
            learners: BTreeSet::new(),
            current_nodes: current.iter().map(named).collect(),
            former_nodes: predecessors.iter().map(named).collect(),
        }
    }

    #[test]
    fn only_another_restore_of_the_same_ledger_is_a_conflict() {
        // The cluster of nodes 4 and 5 was restored from a backup of nodes 1 to 3. Node 7 was then restored from a
        // backup of nodes 4 and 5.
        let local = RestoreLineage { learners: [8].into(), ..lineage(7, &[7], &[1, 2, 3, 4, 5]) };
        let table = [
            ("itself, at the address of an old member", local.clone(), false),
            ("its learner", lineage(8, &[7], &[1, 2, 3, 4, 5]), false),
            ("an empty node", lineage(9, &[], &[]), false),
            ("an old member", lineage(4, &[4, 5], &[1, 2, 3]), false),
            ("a node that joined the old cluster after the backup", lineage(6, &[4, 5, 6], &[1, 2, 3]), false),
            ("a member of the first cluster", lineage(1, &[1, 2, 3], &[]), false),
            ("a restore of an unrelated ledger", lineage(21, &[21], &[20]), false),
            ("a restore of the same backup", lineage(9, &[9], &[1, 2, 3, 4, 5]), true),
            ("the same, added as a learner", lineage(8, &[8], &[1, 2, 3, 4, 5]), true),
            ("a node that joined such a restore", lineage(10, &[9, 10], &[1, 2, 3, 4, 5]), true),
            ("a restore of an earlier backup", lineage(9, &[9], &[1, 2, 3]), true),
            ("a restore of a later backup", lineage(9, &[9], &[1, 2, 3, 4, 5, 6]), true),
        ];
        for (name, other, competes) in table {
            assert_eq!(local.is_competing_restore(&other), competes, "{name}");
        }
    }
}
