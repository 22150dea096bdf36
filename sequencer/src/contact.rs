//! Triggers a leader's heartbeats, tracks its followers' responses, and decides when the leader must stop sending.
//!
//! Every message from a leader prevents its followers from starting an election. A leader therefore stops sending after
//! it has resigned, and pauses periodically while no majority responds. The time without a majority is measured in
//! heartbeats, so that a stall of the leader's own process does not count.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::CallError;
use seams::sync::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::config::Vote;
use crate::elections::ElectionBackoff;
use crate::state_machine::Raft;
use crate::{Leadership, NodeId, SequencerOptions, Status};

#[derive(Debug, Default)]
pub(crate) struct FollowerContact(Mutex<ContactState>);

#[derive(Debug, Default)]
struct ContactState {
    last_response_by_node: BTreeMap<NodeId, FollowerResponse>,
    sending_paused_in_raft_term: Option<u64>,
    resigned_term: Option<u64>,
}

/// The arrival time and latency of a follower's latest response, even if it arrived after the timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FollowerResponse {
    pub(crate) received_at: Instant,
    pub(crate) latency: Duration,
}

impl FollowerContact {
    pub(crate) fn record_response(&self, node: NodeId, sent_at: Instant) {
        self.state()
            .last_response_by_node
            .insert(node, FollowerResponse { received_at: Instant::now(), latency: sent_at.elapsed() });
    }

    /// Updates a follower's last response time when its replication stream makes progress.
    pub(crate) fn record_progress(&self, node: NodeId) {
        self.state().last_response_by_node.entry(node).and_modify(|response| response.received_at = Instant::now());
    }

    pub(crate) fn last_response(&self, node: NodeId) -> Option<FollowerResponse> {
        self.state().last_response_by_node.get(&node).copied()
    }

    pub(crate) fn resign(&self, term: u64) {
        self.state().resigned_term = Some(term);
    }

    pub(crate) fn has_resigned(&self, vote: Vote) -> bool {
        self.state().resigned_term == Some(vote.leader_id.term)
    }

    /// Fails if the leader with this vote must not send, because it has resigned or is pausing to allow an election.
    pub(crate) fn check_may_send(&self, vote: Vote) -> Result<(), CallError> {
        let state = self.state();
        if [state.sending_paused_in_raft_term, state.resigned_term].contains(&Some(vote.leader_id.term)) {
            return Err(CallError::Unreachable("this leader has stopped sending, to allow an election".to_owned()));
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, ContactState> {
        self.0.lock()
    }
}

/// Triggers heartbeats while this node leads.
pub(crate) struct HeartbeatTask {
    pub(crate) raft: Raft,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) follower_contact: Arc<FollowerContact>,
    pub(crate) election_backoff: Arc<ElectionBackoff>,
    pub(crate) options: Arc<SequencerOptions>,
}

impl HeartbeatTask {
    /// Triggers heartbeats whenever this node leads. Returns when openraft stops.
    pub(crate) async fn run(self, mut leadership: watch::Receiver<Leadership>) {
        let (mut known, mut without_majority) = ((0, None), Duration::ZERO);
        while leadership.wait_for(|now| now.leader == Some(self.options.id)).await.is_ok() {
            let latest @ (term, _) = self.term_and_last_majority_contact();
            let is_unchanged = std::mem::replace(&mut known, latest) == latest;
            without_majority =
                if is_unchanged { without_majority + self.options.heartbeat_interval } else { Duration::ZERO };
            // Extend the time limit by the election backoff, because followers do not respond while they sync their
            // vote for a new leader.
            let silence_max = self.options.election_timeout_min + self.election_backoff.backoff();
            let period = (self.options.heartbeat_pause_for_election() + self.election_backoff.backoff()).as_millis();
            let is_quiet = without_majority
                .checked_sub(silence_max)
                .is_some_and(|over| (over.as_millis() / period).is_multiple_of(2));
            self.follower_contact.state().sending_paused_in_raft_term =
                (is_quiet && !is_injected(InjectedBug::IsolatedLeaderBlocksElections)).then_some(term);
            if self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            sleep(self.options.heartbeat_interval).await;
        }
    }

    /// Returns the current term, and the time at which the leader last had contact with a majority. That time is the
    /// oldest response among the majority of voters that responded most recently.
    fn term_and_last_majority_contact(&self) -> (u64, Option<Instant>) {
        let status = self.status.borrow();
        let last_response_time = |id: &NodeId| {
            if *id == status.id {
                Some(Instant::now())
            } else {
                self.follower_contact.last_response(*id).map(|it| it.received_at)
            }
        };
        let mut times: Vec<_> = status.members.voters.keys().map(last_response_time).collect();
        times.sort_unstable();
        (status.term, times.iter().rev().nth(times.len() / 2).copied().flatten())
    }
}
