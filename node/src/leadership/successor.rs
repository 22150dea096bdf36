//! Chooses the leader's successor, by offering leadership to the voters.
//!
//! A voter syncs its log before it accepts a leadership offer, so its response takes about as long as a vote, even in
//! an idle cluster. A voter that already knows its disk to be slow says so at once, because the sync would delay its
//! vote.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use injected_bugs::{InjectedBug, is_injected};
use seams::{CallError, Method, Transport};
use sequencer::{NodeId, RaftRole};
use tokio::time::{Instant, timeout_at};

use super::{HandoverReason, Leadership};
use crate::message_prefix::MessagePrefix;

/// The prefix of a leadership offer. The request holds the leader's list of preferred leaders, which must be empty or
/// equal to the voter's. The response holds the voter's applied index, or `None` if the voter declines. A slow voter
/// sends an empty response.
pub(crate) const LEADERSHIP_OFFER_PREFIX: MessagePrefix = MessagePrefix(b"\xfflead?\xff\x01");
/// The back-off after the first failed leadership transfer to a voter. Transfers to a preferred leader use the longer
/// `PREFERRED_TRANSFER_BACKOFF`.
const URGENT_TRANSFER_BACKOFF: Duration = Duration::from_secs(5);
const PREFERRED_TRANSFER_BACKOFF: Duration = Duration::from_secs(60);
/// How long a preferred voter relies on a slow sync before it measures its disk again.
const SLOW_SYNC_LIFETIME: Duration = Duration::from_secs(10);

/// How well a voter could lead, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SuccessorFitness {
    /// The voter has the leader's log, and has applied the entries up to index `applied`.
    Healthy {
        applied: u64,
    },
    /// The voter's disk is slow, it lags in applying entries, or it runs a release that does not support offers.
    Slow,
    /// The voter has corrupt data or a full disk, is demoted, cannot reach a quorum, or has a different list of
    /// preferred leaders.
    DeclinesLeadership,
    RecentlyFailed,
    /// The voter cannot win an election, because it does not respond, is stopping, or lacks committed entries.
    Unavailable,
}

/// Chooses the fittest voter that is acceptable for `reason`. Equally fit voters are ordered by preference, and then by
/// log length.
pub(super) async fn choose_successor(leadership: &Leadership, reason: HandoverReason) -> Option<NodeId> {
    let status = leadership.sequencer.status();
    let mut voters: Vec<NodeId> = status.members.voters.keys().copied().filter(|node| *node != status.id).collect();
    let rank = |node: &NodeId| leadership.preferred_leaders.iter().position(|it| it == node).unwrap_or(usize::MAX);
    voters.sort_by_key(|node| (rank(node), Reverse(status.match_index_by_node.get(node))));
    let worst_acceptable = match reason {
        HandoverReason::PreferredLeader(node) => {
            voters.retain(|voter| *voter == node);
            SuccessorFitness::Healthy { applied: u64::MAX }
        }
        HandoverReason::Corruption | HandoverReason::DiskFull => SuccessorFitness::Slow,
        // Otherwise the leader could not repair itself while all other voters also have corruption.
        HandoverReason::Repair => SuccessorFitness::DeclinesLeadership,
        // This node is leaving, so any leader is better than an election.
        HandoverReason::Removal | HandoverReason::Shutdown => SuccessorFitness::RecentlyFailed,
    };
    let mut assessments: FuturesOrdered<_> =
        voters.into_iter().map(async |node| (assess_fitness(leadership, node, reason).await, node)).collect();
    let mut fallbacks = Vec::new();
    while let Some((fitness, node)) = assessments.next().await {
        if matches!(fitness, SuccessorFitness::Healthy { .. }) {
            return Some(node);
        }
        fallbacks.extend((fitness <= worst_acceptable).then_some((fitness, node)));
    }
    fallbacks.into_iter().min_by_key(|(fitness, _)| *fitness).map(|(_, node)| node)
}

/// Offers leadership to a voter, and returns how well it could take over.
pub(super) async fn assess_fitness(leadership: &Leadership, node: NodeId, reason: HandoverReason) -> SuccessorFitness {
    if is_injected(InjectedBug::SuccessorUnchecked) {
        return SuccessorFitness::Healthy { applied: u64::MAX };
    }
    let sequencer = &leadership.sequencer;
    let status = sequencer.status();
    let Some(address) = status.members.voters.get(&node).filter(|_| !sequencer.is_unresponsive(node)) else {
        return SuccessorFitness::Unavailable;
    };
    // The lists must match only for transfers to a preferred leader, which could otherwise loop.
    let (preferred_leaders, backoff) = if matches!(reason, HandoverReason::PreferredLeader(_)) {
        (leadership.preferred_leaders.as_slice(), PREFERRED_TRANSFER_BACKOFF)
    } else {
        ([].as_slice(), URGENT_TRANSFER_BACKOFF)
    };
    let time_limit = offer_timeout(leadership);
    let deadline = Instant::now() + time_limit;
    let offer = LEADERSHIP_OFFER_PREFIX.encode(&preferred_leaders);
    let response = leadership.peers.call_node(node, address, Method::Status, offer, time_limit).await;
    let committed = status.last_committed.map_or(0, |id| id.index);
    let lag_max = sequencer.options().learner_promotion_lag_entries_max;
    let fitness = match response.map(|response| LEADERSHIP_OFFER_PREFIX.decode::<Option<u64>>(&response)) {
        Ok(Some(Some(applied))) if committed.saturating_sub(applied) <= lag_max => {
            SuccessorFitness::Healthy { applied }
        }
        Ok(Some(Some(_)) | None) => SuccessorFitness::Slow,
        Ok(Some(None)) => SuccessorFitness::DeclinesLeadership,
        // A voter that is waiting for its disk still responds to heartbeats.
        Err(CallError::Timeout) if sequencer.has_responded_within(node, time_limit) => SuccessorFitness::Slow,
        Err(_) => return SuccessorFitness::Unavailable,
    };
    let mut statuses = sequencer.watch_status();
    let has_committed_entries = statuses.wait_for(|now| now.match_index_by_node.get(&node) >= Some(&Some(committed)));
    if timeout_at(deadline, has_committed_entries).await.is_err() {
        SuccessorFitness::Unavailable
    } else if leadership.failed_transfers.is_backing_off(node, backoff) {
        SuccessorFitness::RecentlyFailed
    } else {
        fitness
    }
}

/// Returns the time within which a healthy voter accepts an offer. It is slightly less than a candidate has to collect
/// its votes.
fn offer_timeout(leadership: &Leadership) -> Duration {
    leadership.sequencer.options().rtt_max() * 2
}

/// Accepts or declines a leadership offer.
///
/// # Errors
/// Fails if this node is stopping.
pub(crate) async fn respond_to_leadership_offer(
    leadership: &Leadership,
    preferred_leaders: Option<Vec<NodeId>>,
) -> Result<Bytes, CallError> {
    let Leadership { sequencer, connectivity, .. } = leadership;
    // Decline only for a sustained connectivity fault, because the last probes may have run before the other nodes
    // started.
    let is_connected = connectivity.faults().leader_connection.is_none()
        || connectivity.can_reach_majority(&sequencer.status().members);
    let is_urgent = preferred_leaders.as_ref().is_some_and(Vec::is_empty);
    let accepts = (is_urgent || preferred_leaders.as_ref() == Some(&leadership.preferred_leaders))
        && !(leadership.has_corruption)()
        && !leadership.disk_reserve.is_below_reserve()
        && leadership.head_exchange.last_divergence().is_none()
        && !leadership.demotion.is_active()
        && is_connected;
    let sync_age_max = if is_urgent { Duration::MAX } else { SLOW_SYNC_LIFETIME };
    let is_slow = sequencer.latest_log_sync_time(sync_age_max) >= offer_timeout(leadership);
    if accepts && !is_slow {
        sequencer.persist_commit_index().await;
    }
    let status = sequencer.status();
    if sequencer.has_stopped_campaigning() || status.role == RaftRole::Stopped {
        return Err(CallError::Unreachable("this node is stopping".to_owned()));
    }
    let applied_index = status.last_applied.map(|id| id.index).filter(|_| accepts);
    Ok(if accepts && is_slow { Bytes::new() } else { LEADERSHIP_OFFER_PREFIX.encode(&applied_index) })
}
