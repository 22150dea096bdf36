//! The true identity of the process behind each address, which nodes have to infer from message envelopes. A node must
//! not execute a call that this model forbids.

use std::fmt;
use std::sync::Arc;

use seams::{Address, Method};
use sequencer::NodeId;

use super::SimCall;
use crate::sim::disk::SimDisk;

/// The true identity of a node process.
#[derive(Debug, Clone)]
pub(in crate::sim) struct NodeIdentity {
    /// 0 for the cluster under test; each other cluster has a number of its own.
    pub(in crate::sim) cluster: u64,
    pub(in crate::sim) node: NodeId,
    /// The members that have evidence that this process is not a legitimate member.
    pub(in crate::sim) witnesses: Option<InformedMembers>,
    /// The process's disk, if it started empty long after the cluster was formed.
    pub(in crate::sim) emptied: Option<SimDisk>,
}

impl NodeIdentity {
    /// A node of the cluster under test.
    pub(in crate::sim) const fn member(node: NodeId) -> Self {
        Self { cluster: 0, node, witnesses: None, emptied: None }
    }

    fn is_empty(&self) -> bool {
        self.emptied.as_ref().is_some_and(|disk| disk.log_end() == 0)
    }
}

/// A predicate for the addresses of members that have evidence that a process is not a legitimate member. The set
/// changes as members apply entries and crash.
#[derive(Clone)]
pub(in crate::sim) struct InformedMembers(pub(in crate::sim) Arc<dyn Fn(&Address) -> bool + Send + Sync>);

impl InformedMembers {
    pub(in crate::sim) fn include(&self, address: &Address) -> bool {
        self.0(address)
    }
}

impl fmt::Debug for InformedMembers {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Witnesses")
    }
}

/// Describes the violation that would occur if `receiver` executed `call`, or returns `None` if the call is allowed.
pub(super) fn forbidden(call: &SimCall, receiver: Option<&NodeIdentity>) -> Option<String> {
    let ((sender, wanted), receiver) = (call.nodes.as_ref()?, receiver?);
    // The handshake and the query for governors are public. These requests have no envelope, and their responses
    // identify the ledger.
    if call.method == Method::Status && (call.body.is_empty() || call.body == node::GOVERNED_QUERY) {
        return None;
    }
    let why = if sender.cluster != receiver.cluster {
        // An empty node belongs to no cluster yet, and may request the status of any cluster.
        (!sender.is_empty() || call.method != Method::Status).then_some(())?;
        "which belongs to another cluster".to_owned()
    } else if *wanted != receiver.node {
        format!("which meant node {wanted}")
    } else if sender.witnesses.as_ref().is_some_and(|witnesses| witnesses.include(&call.to)) {
        "although it has evidence that this process is not that member".to_owned()
    } else if call.method == Method::RaftVote && receiver.is_empty() {
        "although its log is empty".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "node {} at {} serves {:?} of node {} at {}, {why}",
        receiver.node, call.to, call.method, sender.node, call.from
    ))
}
