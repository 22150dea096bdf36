//! Tracks the true identity of the process at each address, to check that no node executes a call that it should
//! refuse. The nodes themselves can identify a caller only from its message envelope.

use std::fmt;
use std::sync::Arc;

use seams::{Address, Method};
use sequencer::NodeId;

use super::SimCall;
use crate::sim::disk::SimDisk;

/// The true identity of a node process.
#[derive(Debug, Clone)]
pub(in crate::sim) struct NodeIdentity {
    /// The id of the cluster to which the node belongs. The cluster under test has id 0.
    pub(in crate::sim) cluster_id: u64,
    pub(in crate::sim) node: NodeId,
    /// If this process is not a legitimate member, the cluster members that are able to detect that.
    pub(in crate::sim) detecting_members: Option<DetectingMembers>,
    /// The process's disk, if it started empty long after the cluster was formed.
    pub(in crate::sim) initially_empty_disk: Option<SimDisk>,
}

impl NodeIdentity {
    /// Returns the identity of a legitimate member of the cluster under test.
    pub(in crate::sim) const fn member(node: NodeId) -> Self {
        Self { cluster_id: 0, node, detecting_members: None, initially_empty_disk: None }
    }

    fn has_empty_log(&self) -> bool {
        self.initially_empty_disk.as_ref().is_some_and(|disk| disk.log_end_index() == 0)
    }
}

/// A predicate that selects, by address, the cluster members that can detect an illegitimate node. Its result changes
/// as members apply entries and crash.
#[derive(Clone)]
pub(in crate::sim) struct DetectingMembers(pub(in crate::sim) Arc<dyn Fn(&Address) -> bool + Send + Sync>);

impl DetectingMembers {
    pub(in crate::sim) fn contains(&self, address: &Address) -> bool {
        self.0(address)
    }
}

impl fmt::Debug for DetectingMembers {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("DetectingMembers")
    }
}

/// Describes the violation that would occur if `receiver` executed `call`, or returns `None` if the call is allowed.
pub(super) fn describe_if_forbidden(call: &SimCall, receiver: Option<&NodeIdentity>) -> Option<String> {
    let ((sender, target_node), receiver) = (call.caller_and_target.as_ref()?, receiver?);
    // Allow the handshake and the query for governors from any sender, because they are public. These requests have no
    // envelope, and their responses identify the ledger.
    if call.method == Method::Status && (call.body.is_empty() || call.body == node::GOVERNANCE_QUERY_MESSAGE) {
        return None;
    }
    let reason = if sender.cluster_id != receiver.cluster_id {
        // An empty node belongs to no cluster yet, and may request the status of any cluster.
        (!sender.has_empty_log() || call.method != Method::Status).then_some(())?;
        "which belongs to another cluster".to_owned()
    } else if *target_node != receiver.node {
        format!("which meant node {target_node}")
    } else if sender.detecting_members.as_ref().is_some_and(|detecting_members| detecting_members.contains(&call.to)) {
        "although it has evidence that this process is not that member".to_owned()
    } else if call.method == Method::RaftVote && receiver.has_empty_log() {
        "although its log is empty".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "node {} at {} serves {:?} of node {} at {}, {reason}",
        receiver.node, call.to, call.method, sender.node, call.from
    ))
}
