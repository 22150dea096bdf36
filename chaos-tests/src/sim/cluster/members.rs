//! Replaces a node by a spare: the spare joins as a learner and is promoted, then the node is removed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use node::replica::Replica;
use seams::Address;
use sequencer::{MemberFault, NodeId};
use tokio::time::sleep;

use super::SimCluster;
use crate::sim::world::TraceEvent;

/// A change of the cluster's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MembershipStep {
    Add(NodeId, Address),
    Promote(NodeId),
    Remove(NodeId),
}

impl MembershipStep {
    /// Asks `replica` to make the membership change. Returns `true` if this attempt or an earlier attempt succeeded.
    async fn apply(&self, replica: &Replica) -> bool {
        let sequencer = replica.sequencer();
        let result = match self {
            Self::Add(id, address) => sequencer.add_learner(*id, address.clone()).await,
            Self::Promote(id) => sequencer.promote(*id).await,
            Self::Remove(id) => sequencer.remove(*id).await,
        };
        let members = sequencer.status().members;
        match (self, result) {
            (_, Ok(())) => true,
            (Self::Add(id, _), Err(MemberFault::Refused(_))) => {
                members.learners.contains_key(id) || members.voters.contains_key(id)
            }
            (Self::Promote(id), Err(MemberFault::Refused(_))) => members.voters.contains_key(id),
            (Self::Remove(id), Err(MemberFault::Refused(_))) => {
                !members.voters.contains_key(id) && !members.learners.contains_key(id)
            }
            (_, Err(MemberFault::NotLeader { .. } | MemberFault::InProgress | MemberFault::OutcomeUnknown(_))) => false,
        }
    }
}

impl SimCluster {
    /// Starts to replace a node permanently with a spare. Returns false, without any effect, while another node is
    /// being replaced.
    pub fn replace_node(&self, old: NodeId) -> bool {
        if self.0.is_replacing_node.swap(true, Ordering::Relaxed) {
            return false;
        }
        let cluster = self.clone();
        drop(tokio::spawn(async move {
            if let Some(new) = cluster.start_spare().await {
                if cluster.governors().is_some() {
                    cluster.replace_under_governors(old, new).await;
                } else {
                    cluster.change_members(MembershipStep::Add(new, cluster.address(new))).await;
                    cluster.change_members(MembershipStep::Promote(new)).await;
                    cluster.mark_leaving(old);
                    cluster.change_members(MembershipStep::Remove(old)).await;
                }
                cluster.take_out_of_service(old);
            }
            cluster.0.is_replacing_node.store(false, Ordering::Relaxed);
        }));
        true
    }

    /// Starts a spare node, if any are left. The node is not yet a cluster member.
    pub(in crate::sim) async fn start_spare(&self) -> Option<NodeId> {
        let new = self.0.spare_nodes.lock().pop()?;
        self.0.nodes_in_service.lock().insert(new);
        self.start(new).await;
        Some(new)
    }

    /// Records that a node's removal has been requested, so that its exit is expected.
    pub(in crate::sim) fn mark_leaving(&self, id: NodeId) {
        *self.0.leaving_node.lock() = Some(id);
    }

    /// Stops a node that was removed from the cluster.
    pub(in crate::sim) fn take_out_of_service(&self, id: NodeId) {
        self.0.nodes_in_service.lock().remove(&id);
        self.crash(id);
    }

    /// Returns the number of spare nodes that are still available as replacements.
    pub fn spare_count(&self) -> usize {
        self.0.spare_nodes.lock().len()
    }

    /// Whether a node is being replaced.
    pub fn is_replacing_node(&self) -> bool {
        self.0.is_replacing_node.load(Ordering::Relaxed)
    }

    /// Requests a membership change from the current leader, and retries until it succeeds.
    async fn change_members(&self, change: MembershipStep) {
        loop {
            for leader in self.leaders() {
                let Some((group, replica)) = self.replica(leader) else { continue };
                if change == MembershipStep::Remove(leader) {
                    let successor = self.nodes().into_iter().find(|id| *id != leader && self.replica(*id).is_some());
                    if let Some(successor) = successor {
                        let transfer =
                            async move { replica.sequencer().transfer_leader(successor, Duration::from_secs(1)).await };
                        drop(group.spawn(transfer).await);
                    }
                    continue;
                }
                let request = change.clone();
                let result = group.spawn(async move { request.apply(&replica).await }).await;
                if matches!(result, Ok(true)) {
                    self.0.world.record(&TraceEvent::Note(&format!("{change:?} is done")));
                    return;
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}
