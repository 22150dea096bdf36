//! Checks once a second whether a voter that the operator prefers should lead.
//!
//! The condition has to hold for several checks, and each handover doubles that number.

use std::collections::BTreeMap;
use std::time::Duration;

use flaws::{Flaw, is_planted};
use sequencer::{MemberFault, NodeId, RaftRole, Status};
use tokio::time::{Instant, sleep};

use super::decision::TrialPlan;
use super::successor::{Fitness, assess};
use super::{HandoverReason, hand_over, patience, trial};
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks before the first handover to a preferred voter.
const PREFERRED_CHECKS: u32 = 5;
const DOUBLINGS_MAX: u32 = 6;
/// After this long without a handover, the wait is short again.
const CALM_PERIOD: Duration = Duration::from_secs(600);
/// A voter that was slow this many times in a row is asked only this rarely, because each offer writes to its disk.
const SLOW_VOTER_CHECKS: u32 = 20;
/// Larger than any packet, and half a second on the slowest link.
const TRIAL_BYTES: u32 = 32_000;

/// Consecutive checks with the same result.
#[derive(Debug, Default)]
struct Streaks {
    voters: BTreeMap<NodeId, VoterStreaks>,
}

#[derive(Debug, Default)]
struct VoterStreaks {
    healthy: u32,
    slow: u32,
    declining: u32,
}

fn extend(streak: &mut u32, continues: bool) -> u32 {
    *streak = if continues { streak.saturating_add(1) } else { 0 };
    *streak
}

/// Never returns.
pub(super) async fn run(replica: &Replica) {
    let (mut streaks, mut doublings, mut handed_over) = (Streaks::default(), 0, Instant::now());
    loop {
        let before = replica.sequencer().status();
        sleep(CHECK_INTERVAL).await;
        if handed_over.elapsed() > CALM_PERIOD {
            doublings = 0;
        }
        let Some(reason) = streaks.check(replica, &before, doublings).await else { continue };
        match hand_over(replica, reason).await {
            Err(MemberFault::Refused(_)) => continue,
            Err(fault) => tracing::warn!(%fault, "leadership was not transferred; retrying later"),
            Ok(()) => {}
        }
        (streaks, doublings, handed_over) = (Streaks::default(), DOUBLINGS_MAX.min(doublings + 1), Instant::now());
    }
}

impl Streaks {
    /// `before` is the status one interval ago.
    async fn check(&mut self, replica: &Replica, before: &Status, doublings: u32) -> Option<HandoverReason> {
        let now = replica.sequencer().status();
        if now.role != RaftRole::Leader || !now.members.committed || now.members.changing {
            *self = Self::default();
            return None;
        }
        let committed = before.committed.map(|id| id.index);
        let required = if is_planted(Flaw::PreferenceWithoutDelay) { 1 } else { PREFERRED_CHECKS << doublings };
        for &node in replica.preferred_leaders().iter().take_while(|node| **node != now.id) {
            if self.voters.entry(node).or_default().check(replica, node, committed).await >= required {
                if passes_trial(replica, node).await {
                    return Some(HandoverReason::Preference(node));
                }
                tracing::warn!(
                    "preferred leader {node} cannot exchange data with a majority: check its firewalls, bandwidth and MTU"
                );
                self.voters.remove(&node);
            }
        }
        None
    }
}

/// Offers are small, and a node forgets its demotion when it restarts. A voter of release 0.4.0 has no result, and passes.
async fn passes_trial(replica: &Replica, node: NodeId) -> bool {
    if is_planted(Flaw::FailedLeaderReturns) {
        return true;
    }
    let results = trial::run(replica, TrialPlan { bytes: TRIAL_BYTES, time_limit: patience(replica) }).await;
    !results.0.contains_key(&node) || results.served_by(node) * 2 > replica.sequencer().status().members.voters.len()
}

impl VoterStreaks {
    /// Returns for how many checks a preferred voter has been healthy and has kept up.
    async fn check(&mut self, replica: &Replica, node: NodeId, committed: Option<u64>) -> u32 {
        let is_due = self.slow < SLOW_VOTER_CHECKS || self.slow.is_multiple_of(SLOW_VOTER_CHECKS);
        let fitness =
            if is_due { assess(replica, node, HandoverReason::Preference(node)).await } else { Fitness::Slow };
        if extend(&mut self.slow, fitness == Fitness::Slow) == PREFERRED_CHECKS {
            tracing::warn!("preferred leader {node} is too slow to lead: check its disk, its network and --max-rtt-ms");
        }
        if extend(&mut self.declining, fitness == Fitness::Declining) == 1 {
            tracing::warn!(
                "preferred leader {node} declines to lead: check its health, and that its --preferred-leaders is also {:?}",
                replica.preferred_leaders()
            );
        }
        extend(&mut self.healthy, matches!(fitness, Fitness::Healthy { applied } if Some(applied) >= committed))
    }
}
