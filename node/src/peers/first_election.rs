//! Delays the first election after startup until the other voters have responded.
//!
//! When machines start together, a node on a rolled-back disk and a lagging member could elect a leader before an
//! up-to-date member responds. A node that has not heard from a leader therefore waits for every voter to respond
//! before it votes. It then votes at first only for the longest log, which may contain commits that the disk registry
//! has not recorded yet. Both restrictions time out quickly, so a majority can still elect a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use sequencer::NodeId;
use tokio::time::Instant;

/// The maximum number of grace periods for which the first election waits for a voter that is still opening its disk.
const STARTING_VOTER_GRACE_PERIODS_MAX: u32 = 10;

/// Tracks the voters' responses since startup, to decide when the first election may begin.
#[derive(Debug)]
pub(super) struct FirstElectionDelay {
    grace_period: Duration,
    started_at: Instant,
    /// The time at which the node stops waiting for voters that have not responded.
    deadline: Instant,
    /// The time at which the latest voter was added to `log_end_by_voter`. Repeated responses from a voter do not
    /// update it.
    last_new_voter_responded_at: Instant,
    /// The index after each voter's last entry, or `None` if the voter's binary does not report it.
    log_end_by_voter: BTreeMap<NodeId, Option<u64>>,
}

impl FirstElectionDelay {
    pub(super) fn new(grace: Duration) -> Self {
        let now = Instant::now();
        Self {
            grace_period: grace,
            started_at: now,
            deadline: now + grace,
            last_new_voter_responded_at: now,
            log_end_by_voter: BTreeMap::new(),
        }
    }

    /// Stops delaying elections, because a leader exists.
    pub(super) fn stop_waiting(&mut self) {
        (self.grace_period, self.deadline) = (Duration::ZERO, self.started_at);
    }

    /// Records an append request from `leader`. The election delay ends only if that leader has responded to a probe or
    /// the deadline has passed, because the request may be an old message from a leader that has since crashed.
    pub(super) fn record_append(&mut self, leader: NodeId) {
        if !self.is_waiting_for(std::iter::once(leader)) {
            self.stop_waiting();
        }
    }

    /// Records a node's response to a probe.
    pub(super) fn record_response(&mut self, node: NodeId, log_end: Option<u64>) {
        if Instant::now() < self.deadline && self.log_end_by_voter.insert(node, log_end).is_none() {
            self.last_new_voter_responded_at = Instant::now();
        }
    }

    /// Extends the deadline, because a node is running but cannot respond yet.
    pub(super) fn extend_deadline(&mut self) {
        if Instant::now() < self.deadline {
            self.deadline = (Instant::now() + self.grace_period)
                .min(self.started_at + self.grace_period * STARTING_VOTER_GRACE_PERIODS_MAX);
        }
    }

    /// Whether the election is still waiting for any of `voters`.
    pub(super) fn is_waiting_for(&self, mut voters: impl Iterator<Item = NodeId>) -> bool {
        Instant::now() < self.deadline && voters.any(|voter| !self.log_end_by_voter.contains_key(&voter))
    }

    /// Whether this node may vote for `candidate`. `local` is this node's id and log end, and `voters` are the other
    /// voters.
    pub(super) fn may_vote_for(
        &self,
        candidate: NodeId,
        local: (NodeId, u64),
        voters: impl Iterator<Item = NodeId> + Clone,
    ) -> bool {
        if self.is_waiting_for(voters.clone()) {
            return false;
        }
        let has_all = voters.clone().all(|voter| self.log_end_by_voter.contains_key(&voter));
        let wait_ended_at = if has_all { self.last_new_voter_responded_at } else { self.deadline };
        let end_of =
            |node| if node == local.0 { Some(local.1) } else { self.log_end_by_voter.get(&node).copied().flatten() };
        let longest = voters.chain([local.0]).filter_map(end_of).max();
        Instant::now() >= wait_ended_at + self.grace_period || end_of(candidate).is_none_or(|end| Some(end) >= longest)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const GRACE: Duration = Duration::from_secs(2);

    /// Returns the candidates for which node 2 would vote if its log had ten entries.
    fn eligible_candidates(election: &FirstElectionDelay) -> Vec<NodeId> {
        (1..=3).filter(|candidate| election.may_vote_for(*candidate, (2, 10), [1, 3].into_iter())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_log_is_preferred_once_all_voters_have_responded() {
        let mut election = FirstElectionDelay::new(GRACE);
        election.record_response(3, Some(10));
        assert!(eligible_candidates(&election).is_empty());
        advance(GRACE / 2).await;
        election.record_response(1, Some(11));
        assert_eq!(eligible_candidates(&election), [1]);
        advance(GRACE).await;
        assert_eq!(eligible_candidates(&election), [1, 2, 3], "a long log of an old term cannot win");
    }

    #[tokio::test(start_paused = true)]
    async fn an_append_ends_the_wait_only_after_its_leader_has_responded() {
        let mut election = FirstElectionDelay::new(GRACE);
        election.record_append(1);
        assert!(eligible_candidates(&election).is_empty());
        election.record_response(1, Some(11));
        election.record_append(1);
        assert_eq!(eligible_candidates(&election), [1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_election_waits_longer_for_a_starting_voter_than_for_a_missing_voter() {
        let [mut missing, mut opening, mut with_leader] = [GRACE; 3].map(FirstElectionDelay::new);
        with_leader.stop_waiting();
        assert_eq!(eligible_candidates(&with_leader), [1, 2, 3]);
        missing.record_response(3, Some(10));
        for halves in 1..=2 * STARTING_VOTER_GRACE_PERIODS_MAX {
            opening.extend_deadline();
            assert!(eligible_candidates(&opening).is_empty());
            advance(GRACE / 2).await;
            assert_eq!(eligible_candidates(&missing).is_empty(), halves < 2);
        }
        assert_eq!(eligible_candidates(&opening), [1, 2, 3]);
    }
}
