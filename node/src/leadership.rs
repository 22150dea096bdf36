//! Decides when the leader transfers leadership, and to which voter.
//!
//! A leader that cannot commit steps down, whatever the cause. The [`monitor`] observes its progress, [`decision`]
//! contains the rules, and [`demotion`] prevents its early re-election.
//!
//! A leader that can commit transfers leadership with [`hand_over`], for example because of a [`preference`]. The
//! [`successor`] module checks the voters first, because a failed transfer pauses commits until the next election.
//!
//! Every voter records failed leadership transfers ([`history`]), so the back-off for a failed target survives a change
//! of leader. docs/decisions/0025-leadership-rules.md lists all rules.

mod decision;
mod trial;
mod demotion;
mod monitor;
mod history;
mod successor;
mod preference;

use std::sync::Arc;
use std::time::Duration;

use seams::OpaqueArc;
use sequencer::{MemberFault, NodeId, RaftRole, Sequencer};
use tokio::time::timeout;

pub(crate) use self::demotion::Demotion;
pub(crate) use self::history::FailedLeadershipTransfers;
pub(crate) use self::successor::{LEADERSHIP_OFFER_PREFIX, respond_to_leadership_offer};
pub(crate) use self::trial::{
    STALL_DIAGNOSIS_PREFIX, StallDiagnosisRequest, TRIAL_DATA_PREFIX, respond_to_stall_diagnosis,
};
use crate::connectivity::Connectivity;
use crate::disk_reserve::DiskReserve;
use crate::gateway::DeliveryTracker;
use crate::heads::HeadExchange;
use crate::network::LinkActivity;
use crate::peers::Peers;

const NO_SUCCESSOR_MESSAGE: &str = "no other voter is reachable, up to date and fit to lead. Check `seriatim admin \
     status`, or choose a node with `seriatim admin transfer-leader`";

/// A node's state for leadership transfers, with the replica components that are consulted to decide whether the node
/// can lead.
pub(crate) struct Leadership {
    pub(crate) sequencer: Sequencer,
    pub(crate) peers: Peers,
    pub(crate) connectivity: Connectivity,
    pub(crate) head_exchange: Arc<HeadExchange>,
    pub(crate) bundle_deliveries: DeliveryTracker,
    pub(crate) link_activity: LinkActivity,
    /// Whether this node has unresolved corruption.
    pub(crate) has_corruption: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) disk_reserve: Arc<DiskReserve>,
    pub(crate) preferred_leaders: Vec<NodeId>,
    pub(crate) failed_transfers: FailedLeadershipTransfers,
    pub(crate) demotion: Demotion,
}

/// The reason why a leader transfers leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandoverReason {
    /// The operator prefers the given node as the leader.
    PreferredLeader(NodeId),
    /// The leader has corrupt data, but can keep leading.
    Corruption,
    /// The leader is about to stop for a repair.
    Repair,
    /// The leader's disk is below its reserve.
    DiskFull,
    Removal,
    Shutdown,
}

impl HandoverReason {
    const fn description(self) -> &'static str {
        match self {
            Self::PreferredLeader(_) => "to a preferred leader",
            Self::Corruption | Self::Repair => "because this node has corrupt data",
            Self::DiskFull => "because this node's disk is nearly full",
            Self::Removal => "because this node is being removed",
            Self::Shutdown => "because this node is stopping",
        }
    }
}

/// Runs the background tasks that manage leadership. Never returns.
pub(crate) async fn run_background_tasks(leadership: OpaqueArc<Leadership>) {
    futures::future::join4(
        leadership.failed_transfers.record_transfers(&leadership.sequencer),
        leadership.demotion.run_recovery_checks(&leadership),
        Box::pin(monitor::monitor_leader_progress(&leadership)),
        preference::enforce_leader_preference(&leadership),
    )
    .await;
}

/// Transfers leadership to the best voter. Does nothing if this node does not lead.
pub(crate) async fn hand_over(leadership: &Leadership, reason: HandoverReason) -> Result<(), MemberFault> {
    let sequencer = &leadership.sequencer;
    let status = sequencer.status();
    if status.role != RaftRole::Leader {
        return Ok(());
    }
    if status.members.voters.len() == 1 {
        return Err(MemberFault::Refused("this node is the only voter".to_owned()));
    }
    let chosen_successor = successor::choose_successor(leadership, reason).await;
    let node = chosen_successor.ok_or_else(|| MemberFault::Refused(NO_SUCCESSOR_MESSAGE.to_owned()))?;
    tracing::info!(node, "transferring leadership {}", reason.description());
    sequencer.resign(status.term, node).await;
    let mut leader_changes = sequencer.watch_leadership();
    let takeover = leader_changes.wait_for(|now| now.leader.is_some_and(|leader| leader != status.id));
    let has_successor = timeout(transfer_timeout(leadership), takeover).await.is_ok_and(|changed| changed.is_ok());
    if has_successor { Ok(()) } else { Err(MemberFault::OutcomeUnknown(format!("node {node} has not taken over yet"))) }
}

/// Returns how long a bundle or log entry may stay pending before the leader is considered stalled. The timeout is two
/// election timeouts, and always exceeds the time that the leader may take to accept a bundle.
fn stall_timeout(leadership: &Leadership) -> Duration {
    (leadership.sequencer.options().election_timeout_max * 2).max(Duration::from_millis(1_500))
}

/// How long a successor may take to become the leader.
fn transfer_timeout(leadership: &Leadership) -> Duration {
    (leadership.sequencer.options().election_timeout_max * 2).max(Duration::from_secs(2))
}

/// Returns a warning if `--preferred-leaders` lists a node that is not a member.
pub(crate) fn preferred_leaders_warning(leadership: &Leadership) -> Option<String> {
    let members = leadership.sequencer.status().members;
    let non_member = leadership.preferred_leaders.iter().find(|node| members.address(**node).is_none())?;
    (!members.voters.is_empty()).then(|| {
        format!("--preferred-leaders lists node {non_member}, which is not a member and is ignored. Correct the list on every node")
    })
}

/// Returns a slow-disk warning if one sync of the Raft log takes more than half the time that a candidate has to
/// collect votes.
pub(crate) fn slow_disk_warning(leadership: &Leadership) -> Option<String> {
    let options = leadership.sequencer.options();
    let sync_time_max = options.vote_timeout() / 2;
    let sync = leadership.sequencer.sustained_log_sync_time().filter(|sync| *sync > sync_time_max)?;
    Some(format!(
        "syncs of the Raft log take {} ms, but the timers allow for {} ms, so commits and elections that need \
         this node are slow. Give it a faster disk, or reduce other load on the disk",
        sync.as_millis(),
        sync_time_max.as_millis()
    ))
}
