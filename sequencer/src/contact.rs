//! A leader's contact with its followers: heartbeats, responses, and the periods in which it sends nothing.
//!
//! Every message from a leader keeps its followers from electing another one. So a leader is silent after it has resigned, and
//! periodically while no majority responds. That time is counted in heartbeats, so a pause of the leader itself does not count.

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
    responses: BTreeMap<NodeId, FollowerResponse>,
    quiet_term: Option<u64>,
    resigned_term: Option<u64>,
}

/// The latest response of a follower, however late it was.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FollowerResponse {
    pub(crate) received_at: Instant,
    pub(crate) latency: Duration,
}

impl FollowerContact {
    pub(crate) fn record_response(&self, node: NodeId, sent_at: Instant) {
        self.state()
            .responses
            .insert(node, FollowerResponse { received_at: Instant::now(), latency: sent_at.elapsed() });
    }

    /// Records that a follower is receiving entries, which shows that it hears this leader.
    pub(crate) fn record_progress(&self, node: NodeId) {
        self.state().responses.entry(node).and_modify(|response| response.received_at = Instant::now());
    }

    pub(crate) fn response(&self, node: NodeId) -> Option<FollowerResponse> {
        self.state().responses.get(&node).copied()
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
        if [state.quiet_term, state.resigned_term].contains(&Some(vote.leader_id.term)) {
            return Err(CallError::Unreachable("this leader has stopped sending, to allow an election".to_owned()));
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, ContactState> {
        self.0.lock()
    }
}

/// Triggers heartbeats while this node leads.
pub(crate) struct Heartbeats {
    pub(crate) raft: Raft,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) contact: Arc<FollowerContact>,
    pub(crate) election_backoff: Arc<ElectionBackoff>,
    pub(crate) options: Arc<SequencerOptions>,
}

impl Heartbeats {
    /// Triggers heartbeats whenever this node leads. Returns when openraft stops.
    pub(crate) async fn run(self, mut leadership: watch::Receiver<Leadership>) {
        let (mut known, mut without_majority) = ((0, None), Duration::ZERO);
        while leadership.wait_for(|now| now.leader == Some(self.options.id)).await.is_ok() {
            let latest @ (term, _) = self.majority_response();
            let is_unchanged = std::mem::replace(&mut known, latest) == latest;
            without_majority = if is_unchanged { without_majority + self.options.heartbeat } else { Duration::ZERO };
            // followers do not respond while they store their vote for a new leader
            let silence_max = self.options.election_timeout_min + self.election_backoff.backoff();
            let period = (self.options.quiet_period() + self.election_backoff.backoff()).as_millis();
            let is_quiet = without_majority
                .checked_sub(silence_max)
                .is_some_and(|over| (over.as_millis() / period).is_multiple_of(2));
            self.contact.state().quiet_term =
                (is_quiet && !is_injected(InjectedBug::DeafLeaderKeepsLeading)).then_some(term);
            if self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            sleep(self.options.heartbeat).await;
        }
    }

    /// The term, and the latest time since which a majority has responded.
    fn majority_response(&self) -> (u64, Option<Instant>) {
        let status = self.status.borrow();
        let received = |id: &NodeId| {
            if *id == status.id { Some(Instant::now()) } else { self.contact.response(*id).map(|it| it.received_at) }
        };
        let mut times: Vec<_> = status.members.voters.keys().map(received).collect();
        times.sort_unstable();
        (status.term, times.iter().rev().nth(times.len() / 2).copied().flatten())
    }
}
