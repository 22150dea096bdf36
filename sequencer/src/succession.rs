//! Bootstraps the first node of a cluster that is restored from a backup, so that its log continues where the old
//! cluster's log ended.
//!
//! The old cluster reached some entry, and all of its nodes are gone. A node with an unused id becomes the only voter
//! through a synthetic entry that is stored in no log. That entry follows the old cluster's last entry, in the next
//! term, with the new node as its leader. The state is marked as reflecting that entry, and the log as purged through
//! it. Entry ids and terms are therefore never reused, and every node that joins receives a snapshot, because there is
//! no earlier log.

use std::collections::{BTreeMap, BTreeSet};

use openraft::vote::RaftLeaderId;
use seams::Address;
use storage::{LogBatch, LogEngine, MetaKey, StorageFault};

use crate::config::{LeaderId, LogId, Membership, RaftNode, StoredMembership, Vote};
use crate::machine::{AppliedPosition, EntryId};
use crate::{NodeId, encoding};

/// An error from bootstrapping the first node of a restored cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapFault {
    /// The node id was already used in the old cluster.
    #[error("node {0} was a member before: choose an id that was never used")]
    NodeIdAlreadyUsed(NodeId),
    /// The log is not empty.
    #[error("the log is not empty")]
    LogNotEmpty,
    /// The membership in the state cannot be decoded.
    #[error("the membership in the state is not in a format that this binary can read")]
    MembershipUnreadable,
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] StorageFault),
}

/// Prepares an empty log for the first node of a restored cluster, which continues after `restored`. Returns the
/// applied position that the state machine must adopt. The log and the state machine must both be durable before the
/// node starts.
///
/// # Errors
/// [`BootstrapFault`]. Nothing was written, except possibly after a fault of the disk.
pub async fn bootstrap_after_restore(
    log: &dyn LogEngine,
    restored: &AppliedPosition,
    id: NodeId,
    address: Address,
) -> Result<AppliedPosition, BootstrapFault> {
    let used_ids = used_node_ids(restored)?;
    if used_ids.contains(&id) {
        return Err(BootstrapFault::NodeIdAlreadyUsed(id));
    }
    let is_log_empty = log.index_bounds()?.is_none()
        && log.meta(MetaKey::Vote)?.is_none()
        && log.meta(MetaKey::LastPurgedEntry)?.is_none();
    if !is_log_empty {
        return Err(BootstrapFault::LogNotEmpty);
    }
    let last = EntryId {
        term: restored.last_entry.term.saturating_add(1),
        node: id,
        index: restored.last_entry.index.saturating_add(1),
    };
    let log_id = LogId::from(last);
    // Store a committed vote for this node, as if it had been elected leader in the new term.
    let vote = Vote { leader_id: LeaderId::new(last.term, id), committed: true };
    let batch = LogBatch::new()
        .purge_through(last.index)
        .put_meta(MetaKey::LastPurgedEntry, encoding::encode(&log_id))
        .put_meta(MetaKey::Vote, encoding::encode(&vote));
    let membership = single_voter_membership(id, address).ok_or(BootstrapFault::MembershipUnreadable)?;
    let membership = encoding::encode(&StoredMembership::new(Some(log_id), membership));
    log.append(batch).await?;
    Ok(AppliedPosition { last_entry: last, membership })
}

fn single_voter_membership(id: NodeId, address: Address) -> Option<Membership> {
    Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, RaftNode { address })])).ok()
}

/// Returns the node ids that the restored state shows to be used: its members and the leader of its last entry.
fn used_node_ids(restored: &AppliedPosition) -> Result<BTreeSet<NodeId>, BootstrapFault> {
    let mut used_ids = BTreeSet::from([restored.last_entry.node]);
    if !restored.membership.is_empty() {
        let stored_membership: StoredMembership =
            encoding::decode(&restored.membership).map_err(|_malformed| BootstrapFault::MembershipUnreadable)?;
        used_ids.extend(stored_membership.membership().nodes().map(|(id, _)| *id));
    }
    Ok(used_ids)
}
