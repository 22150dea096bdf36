//! Checks once a second whether a voter that the operator prefers should lead.

use std::collections::BTreeMap;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use sequencer::{MemberFault, NodeId, RaftRole, Status};
use tokio::time::sleep;

use super::decision::ReplicationTrialPlan;
use super::successor::{SuccessorFitness, assess_fitness};
use super::{HandoverReason, Leadership, hand_over, stall_timeout, trial};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive health checks that a preferred voter must pass before leadership is transferred to it.
const CONSECUTIVE_HEALTH_CHECKS_MIN: u32 = 5;
/// The size of the test data that a preferred leader must replicate before it takes over, in bytes. It is larger than
/// any packet, and takes half a second on the slowest supported link.
const TRIAL_PAYLOAD_BYTES: u32 = 32_000;

/// Tracks how many consecutive health checks of each preferred voter had the same result.
#[derive(Debug, Default)]
struct PreferredVoterHealth {
    check_counts_by_voter: BTreeMap<NodeId, ConsecutiveCheckCounts>,
}

#[derive(Debug, Default)]
struct ConsecutiveCheckCounts {
    healthy_count: u32,
    slow_count: u32,
    declined_count: u32,
}

fn update_streak(streak: &mut u32, continues: bool) -> u32 {
    *streak = if continues { streak.saturating_add(1) } else { 0 };
    *streak
}

/// Hands over leadership whenever a more preferred voter has been healthy for long enough. Never returns.
pub(super) async fn enforce_leader_preference(leadership: &Leadership) {
    let mut streaks = PreferredVoterHealth::default();
    loop {
        let before = leadership.sequencer.status();
        sleep(HEALTH_CHECK_INTERVAL).await;
        let Some(reason) = streaks.check_preferred_voters(leadership, &before).await else { continue };
        match hand_over(leadership, reason).await {
            Err(MemberFault::Refused(_)) => continue,
            Err(fault) => tracing::warn!(%fault, "leadership was not transferred; retrying later"),
            Ok(()) => {}
        }
        streaks = PreferredVoterHealth::default();
    }
}

impl PreferredVoterHealth {
    /// Checks the preferred voters, and returns the reason for a leadership transfer if one of them is ready to lead.
    /// `before` is the Raft status from one check interval ago.
    async fn check_preferred_voters(&mut self, leadership: &Leadership, before: &Status) -> Option<HandoverReason> {
        let now = leadership.sequencer.status();
        if now.role != RaftRole::Leader || !now.members.is_committed || now.members.is_joint {
            *self = Self::default();
            return None;
        }
        let committed = before.last_committed.map(|id| id.index);
        let required_check_count =
            if is_injected(InjectedBug::PreferredLeaderReturnsImmediately) { 1 } else { CONSECUTIVE_HEALTH_CHECKS_MIN };
        for &node in leadership.preferred_leaders.iter().take_while(|node| **node != now.id) {
            if self.check_counts_by_voter.entry(node).or_default().check_voter(leadership, node, committed).await
                >= required_check_count
            {
                if passes_replication_trial(leadership, node).await {
                    return Some(HandoverReason::PreferredLeader(node));
                }
                tracing::warn!(
                    "preferred leader {node} cannot exchange data with a majority: check its firewalls, bandwidth and MTU"
                );
                self.check_counts_by_voter.remove(&node);
            }
        }
        None
    }
}

/// Tests whether `node` can exchange data with a majority. Its acceptance of a leadership offer is not enough, because
/// the offer is a small message and a restarted node has no record of failing as leader. A voter on release 0.4.0
/// cannot run the test, and is assumed to pass.
async fn passes_replication_trial(leadership: &Leadership, node: NodeId) -> bool {
    if is_injected(InjectedBug::FailedLeaderReturns) {
        return true;
    }
    let results = trial::run_on_all_voters(
        leadership,
        ReplicationTrialPlan { payload_bytes: TRIAL_PAYLOAD_BYTES, time_limit: stall_timeout(leadership) },
    )
    .await;
    !results.0.contains_key(&node)
        || results.reachable_voter_count(node) * 2 > leadership.sequencer.status().members.voters.len()
}

impl ConsecutiveCheckCounts {
    /// Checks a preferred voter, and returns the number of consecutive checks in which it was healthy and up to date.
    async fn check_voter(&mut self, leadership: &Leadership, node: NodeId, committed: Option<u64>) -> u32 {
        let fitness = assess_fitness(leadership, node, HandoverReason::PreferredLeader(node)).await;
        if update_streak(&mut self.slow_count, fitness == SuccessorFitness::Slow) == CONSECUTIVE_HEALTH_CHECKS_MIN {
            tracing::warn!("preferred leader {node} is too slow to lead: check its disk, its network and --max-rtt-ms");
        }
        if update_streak(&mut self.declined_count, fitness == SuccessorFitness::DeclinesLeadership) == 1 {
            tracing::warn!(
                "preferred leader {node} declines to lead: check its health, and that its --preferred-leaders is also {:?}",
                leadership.preferred_leaders
            );
        }
        update_streak(
            &mut self.healthy_count,
            matches!(fitness, SuccessorFitness::Healthy { applied } if Some(applied) >= committed),
        )
    }
}
