//! Decides when a leader hands over, and to which voter.
//!
//! [`hand_over`] is the only way in which a node gives up leadership by itself. It has [`successor`] check the voters first, because
//! a failed transfer pauses commits until the next election. The [`monitor`] returns leadership to preferred nodes, and takes it
//! away from a leader with a slow disk or a slow quorum.
//!
//! Every voter sees every transfer and records its [`history`], so a back-off survives a change of leader.

mod history;
mod successor;
mod monitor;

use std::time::Duration;

use sequencer::{MemberFault, NodeId, RaftRole};
use tokio::time::timeout;

pub(crate) use self::history::TransferHistory;
pub(crate) use self::monitor::run;
pub(crate) use self::successor::{OFFER, answer_offer};
use crate::replica::Replica;

/// The longest time that a stopping leader spends on its handover.
pub(crate) const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
const NO_SUCCESSOR: &str = "no other voter is reachable, up to date and free of corruption. Check `seriatim admin status`, or \
     choose a node with `seriatim admin transfer-leader`";

/// Why a leader hands over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandoverReason {
    /// The operator prefers this other node.
    Preference(NodeId),
    SlowDisk,
    /// Commits wait for a slow voter, and this other node reaches a voter that the leader does not.
    SlowQuorum(NodeId),
    /// The leader has corrupt data, but can keep leading.
    Corruption,
    /// The leader is about to stop for a repair.
    Repair,
    Removal,
    Shutdown,
}

impl HandoverReason {
    const fn description(self) -> &'static str {
        match self {
            Self::Preference(_) => "to a preferred leader",
            Self::SlowDisk => "because this node's disk is slow",
            Self::SlowQuorum(_) => "because commits are slow and this node cannot reach all voters",
            Self::Corruption | Self::Repair => "because this node has corrupt data",
            Self::Removal => "because this node is being removed",
            Self::Shutdown => "because this node is stopping",
        }
    }
}

/// Transfers leadership to the best voter. Does nothing if this node does not lead.
pub(crate) async fn hand_over(replica: &Replica, reason: HandoverReason) -> Result<(), MemberFault> {
    let sequencer = replica.sequencer();
    let status = sequencer.status();
    if status.role != RaftRole::Leader {
        return Ok(());
    }
    if status.members.voters.len() == 1 {
        return Err(MemberFault::Refused("this node is the only voter".to_owned()));
    }
    let chosen = successor::choose(replica, reason).await;
    let node = chosen.ok_or_else(|| MemberFault::Refused(NO_SUCCESSOR.to_owned()))?;
    tracing::info!(node, "transferring leadership {}", reason.description());
    // a membership change that cannot be committed keeps the transfer from beginning
    let time_limit = transfer_timeout(replica);
    let transfer = timeout(time_limit * 2, sequencer.transfer_leader(node, time_limit)).await;
    transfer.unwrap_or(Err(MemberFault::InProgress)).map(drop)
}

/// How long a successor may take to become the leader.
fn transfer_timeout(replica: &Replica) -> Duration {
    (replica.sequencer().options().election_timeout_max * 2).max(Duration::from_secs(2))
}

/// A warning if `--preferred-leaders` names a node that cannot lead.
pub(crate) fn preference_warning(replica: &Replica) -> Option<String> {
    let members = replica.sequencer().status().members;
    let unknown = replica.preferred_leaders().iter().find(|node| members.address(**node).is_none())?;
    (!members.voters.is_empty()).then(|| {
        format!("--preferred-leaders lists node {unknown}, which is not a member and is ignored. Correct the list on every node")
    })
}
