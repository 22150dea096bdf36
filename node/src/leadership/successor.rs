//! Chooses the leader's successor, by offering leadership to the voters.
//!
//! A voter syncs its log before it accepts a leadership offer, so its response takes about as long as a vote, even in
//! an idle cluster.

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
/// equal to the voter's. The response holds the voter's applied index, or `None` if the voter declines.
pub(crate) const LEADERSHIP_OFFER_PREFIX: MessagePrefix = MessagePrefix(b"\xfflead?\xff\x01");
/// The back-off after the first failed leadership transfer to a voter. Transfers to a preferred leader use the longer
/// `PREFERRED_TRANSFER_BACKOFF`.
const URGENT_TRANSFER_BACKOFF: Duration = Duration::from_secs(5);
const PREFERRED_TRANSFER_BACKOFF: Duration = Duration::from_secs(60);
/// The minimum timeout for a leadership offer to a slow voter. The maximum, [`SLOW_VOTER_OFFER_TIMEOUT_MAX`], leaves
/// time for the transfer during a shutdown.
const SLOW_VOTER_OFFER_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const SLOW_VOTER_OFFER_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// How well a voter could lead, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SuccessorFitness {
    /// The voter has the leader's log, and has applied the entries up to index `applied`.
    Healthy { applied: u64 },
    /// The voter responds too late to be sure of winning an election, lags behind, or runs a release that does not
    /// support offers.
    Slow,
    /// The voter has corrupt data, is demoted, cannot reach a quorum, or has a different list of preferred leaders.
    DeclinesLeadership,
    /// The voter does not respond, or has recently failed to take over.
    Unavailable,
}

/// Chooses the first healthy voter, ordered by preference and then by log length. A leader that must step down falls
/// back on a less suitable voter.
pub(super) async fn choose_successor(leadership: &Leadership, reason: HandoverReason) -> Option<NodeId> {
    let (status, preferred) = (leadership.sequencer.status(), &leadership.preferred_leaders);
    let mut voters: Vec<NodeId> = status.members.voters.keys().copied().filter(|node| *node != status.id).collect();
    let rank = |node: &NodeId| preferred.iter().position(|listed| listed == node).unwrap_or(usize::MAX);
    voters.sort_by_key(|node| (rank(node), Reverse(status.match_index_by_node.get(node))));
    let worst_acceptable = match reason {
        HandoverReason::PreferredLeader(node) => {
            voters.retain(|voter| *voter == node);
            None
        }
        HandoverReason::Corruption | HandoverReason::Removal | HandoverReason::Shutdown => Some(SuccessorFitness::Slow),
        // Accept even a voter that declines. Otherwise the leader could not repair itself while all other voters also
        // have corruption.
        HandoverReason::Repair => Some(SuccessorFitness::DeclinesLeadership),
    };
    let mut assessments: FuturesOrdered<_> =
        voters.iter().map(|node| assess_fitness(leadership, *node, reason)).collect();
    for node in &voters {
        if let Some(SuccessorFitness::Healthy { .. }) = assessments.next().await {
            return Some(*node);
        }
    }
    let worst_acceptable = worst_acceptable?;
    let is_final = matches!(reason, HandoverReason::Removal | HandoverReason::Shutdown);
    voters.retain(|node| is_final || !leadership.failed_transfers.is_backing_off(*node, URGENT_TRANSFER_BACKOFF));
    let time_limit = leadership
        .sequencer
        .options()
        .election_timeout_max
        .clamp(SLOW_VOTER_OFFER_TIMEOUT_MIN, SLOW_VOTER_OFFER_TIMEOUT_MAX);
    let offers: FuturesOrdered<_> =
        voters.iter().map(|node| offer_leadership(leadership, *node, reason, time_limit)).collect();
    let responses = offers.collect::<Vec<_>>().await.into_iter().zip(voters);
    let acceptable_voters =
        responses.filter_map(|(fitness, node)| Some((fitness.filter(|it| *it <= worst_acceptable)?, node)));
    acceptable_voters.min_by_key(|(fitness, _)| SuccessorFitness::Slow.max(*fitness)).map(|(_, node)| node)
}

/// Checks whether a voter could take over without delay.
pub(super) async fn assess_fitness(leadership: &Leadership, node: NodeId, reason: HandoverReason) -> SuccessorFitness {
    if is_injected(InjectedBug::SuccessorUnchecked) {
        return SuccessorFitness::Healthy { applied: u64::MAX };
    }
    let backoff = if matches!(reason, HandoverReason::PreferredLeader(_)) {
        PREFERRED_TRANSFER_BACKOFF
    } else {
        URGENT_TRANSFER_BACKOFF
    };
    if leadership.sequencer.is_unresponsive(node) || leadership.failed_transfers.is_backing_off(node, backoff) {
        return SuccessorFitness::Unavailable;
    }
    // Allow slightly less time than a candidate has to collect its votes in an election.
    let time_limit = leadership.sequencer.options().rtt_max() * 2;
    offer_leadership(leadership, node, reason, time_limit).await.unwrap_or(SuccessorFitness::Slow)
}

/// Offers leadership to a voter. Returns `None` unless the voter responds, and stores every currently committed entry,
/// within the time limit.
async fn offer_leadership(
    leadership: &Leadership,
    node: NodeId,
    reason: HandoverReason,
    time_limit: Duration,
) -> Option<SuccessorFitness> {
    let (sequencer, deadline) = (&leadership.sequencer, Instant::now() + time_limit);
    let status = sequencer.status();
    let Some(address) = status.members.voters.get(&node) else { return Some(SuccessorFitness::Unavailable) };
    let send_offer = |preferred_leaders: &[NodeId]| {
        let call = leadership.peers.call_node(
            node,
            address,
            Method::Status,
            LEADERSHIP_OFFER_PREFIX.encode(&preferred_leaders),
            time_limit,
        );
        async { call.await.map(|response| LEADERSHIP_OFFER_PREFIX.decode::<Option<u64>>(&response)) }
    };
    let mut response = send_offer(&leadership.preferred_leaders).await;
    // Retry a declined offer without the list of preferred leaders, in case the voter's list differs. The lists must
    // match only for transfers to a preferred leader, which could otherwise loop. Release 0.3.0 always requires a
    // match.
    if response == Ok(Some(None)) && !matches!(reason, HandoverReason::PreferredLeader(_)) {
        response = send_offer(&[]).await;
    }
    let committed = status.last_committed.map_or(0, |id| id.index);
    let fitness = match response {
        Ok(Some(Some(applied)))
            if committed.saturating_sub(applied) <= sequencer.options().learner_promotion_lag_entries_max =>
        {
            SuccessorFitness::Healthy { applied }
        }
        Ok(Some(Some(_)) | None) => SuccessorFitness::Slow,
        Ok(Some(None)) => SuccessorFitness::DeclinesLeadership,
        Err(CallError::Timeout) => return None,
        Err(_) => return Some(SuccessorFitness::Unavailable),
    };
    let mut statuses = sequencer.watch_status();
    let wait_for_replication = statuses.wait_for(|now| now.match_index_by_node.get(&node) >= Some(&Some(committed)));
    drop(timeout_at(deadline, wait_for_replication).await.ok()?);
    Some(if sequencer.is_unresponsive(node) { SuccessorFitness::Unavailable } else { fitness })
}

/// Accepts or declines a leadership offer.
pub(crate) async fn respond_to_leadership_offer(
    leadership: &Leadership,
    preferred_leaders: Option<Vec<NodeId>>,
) -> Bytes {
    let accepts = preferred_leaders.is_some_and(|list| list.is_empty() || list == leadership.preferred_leaders)
        && !(leadership.has_corruption)()
        && leadership.head_exchange.last_divergence().is_none() && !leadership.demotion.is_active()
        // Decline only for a sustained connectivity fault, because the last probes may have run before the other nodes
        // started.
        && (leadership.connectivity.faults().leader_connection.is_none() || leadership.connectivity.can_reach_majority(&leadership.sequencer.status().members));
    if accepts {
        leadership.sequencer.persist_commit_index().await;
    }
    let status = leadership.sequencer.status();
    LEADERSHIP_OFFER_PREFIX
        .encode(&status.last_applied.map(|id| id.index).filter(|_| accepts && status.role != RaftRole::Stopped))
}
