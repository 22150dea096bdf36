//! Adds a backoff between Raft elections that adapts to how long elections take.
//!
//! openraft's timers are fixed, and start before a vote is synced. On slow disks, each election would be interrupted by
//! the next. After storing a vote, a node therefore ignores granted pre-votes for a backoff period. The backoff doubles
//! with each term that commits nothing, and is reset by the first commit. Pre-votes change no state, so this cannot
//! affect safety.
//!
//! A voter responds to nothing while it syncs its vote, so the candidate cannot tell that the election is about to
//! succeed, and keeps sending pre-votes. Their grants can overtake the vote itself, and would restart the election. A
//! candidate therefore ignores the pre-votes that it sent to a voter before it learned of that voter's vote.
//!
//! While a node is receiving a large entry, it neither campaigns nor grants pre-votes, because heartbeats are late or
//! lost on a saturated link.

use std::collections::BTreeMap;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::config::Vote;
use crate::{NodeId, SequencerOptions};

/// The maximum number of times that the election back-off doubles. With the default timers, this allows for syncs of
/// about a minute.
const BACKOFF_DOUBLINGS_MAX: u32 = 8;
/// The number of election timeouts by which a last-resort candidate delays its campaign, so that other voters can win
/// first. It includes the extra timeout that those voters wait after seeing a longer log.
const LAST_RESORT_DELAY_ELECTION_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(crate) struct ElectionBackoff {
    id: NodeId,
    vote_timeout: Duration,
    last_resort_campaign_delay: Duration,
    receive_idle_timeout: Duration,
    state: Mutex<BackoffState>,
}

#[derive(Debug, Default)]
struct BackoffState {
    term: u64,
    /// The number of terms in which this node has stored a vote since the last commit.
    terms_voted_since_commit: u32,
    /// The time at which the last vote was stored, and the duration of the backoff that started then.
    start_time_and_duration: Option<(Instant, Duration)>,
    /// When this node first learned that each voter had voted for it in `term`.
    vote_received_at: BTreeMap<NodeId, Instant>,
    /// When a part of a large entry last arrived.
    partial_entry_received_at: Option<Instant>,
    is_last_resort_candidate: bool,
    /// The times at which this node was first and most recently granted a pre-vote during the current leader outage.
    first_and_last_pre_vote_granted_at: Option<(Instant, Instant)>,
}

impl ElectionBackoff {
    pub(crate) fn new(options: &SequencerOptions) -> Self {
        let head_start = options.election_timeout_max * LAST_RESORT_DELAY_ELECTION_TIMEOUTS;
        Self {
            id: options.id,
            vote_timeout: options.vote_timeout(),
            last_resort_campaign_delay: head_start,
            receive_idle_timeout: options.heartbeat_pause_for_election(),
            state: Mutex::default(),
        }
    }

    /// Starts the election back-off after this node has stored a vote. `sync` is the time that the vote took to reach
    /// the disk.
    pub(crate) fn record_vote(&self, vote: &Vote, sync: Duration) {
        let (mut state, term) = (self.state.lock(), vote.leader_id.term);
        let is_new_term = std::mem::replace(&mut state.term, term) != term;
        if is_new_term {
            state.terms_voted_since_commit = state.terms_voted_since_commit.saturating_add(1);
            state.vote_received_at.clear();
        }
        let scaled_timeout =
            self.vote_timeout * (1 << BACKOFF_DOUBLINGS_MAX.min(state.terms_voted_since_commit.saturating_sub(1)));
        // Scale the backoff with this node's sync time, because the other disks are probably as slow. Cap it, so that a
        // single long stall has little effect.
        let wait = (sync * 3).clamp(scaled_timeout.saturating_sub(self.vote_timeout), scaled_timeout * 8);
        // A new leader hears nothing from this node until this node has also synced the leader's first entry, and may
        // pause its heartbeats meanwhile. Wait for that sync regardless of the cap.
        let follows_new_leader = vote.committed && vote.leader_id.node_id != self.id;
        let waits_for_first_entry = follows_new_leader && !is_injected(InjectedBug::SlowFollowerDeposesNewLeader);
        let wait = if waits_for_first_entry { wait.max(sync * 3 / 2) } else { wait };
        state.start_time_and_duration =
            (!is_injected(InjectedBug::ElectionsWithoutBackoff)).then(|| (Instant::now(), wait));
        state.first_and_last_pre_vote_granted_at = None;
    }

    /// Records the vote that `voter` reported in its response to a vote or pre-vote request.
    pub(crate) fn record_vote_of(&self, voter: NodeId, vote: &Vote) {
        let mut state = self.state.lock();
        let is_for_this_candidate =
            !vote.committed && (vote.leader_id.term, vote.leader_id.node_id) == (state.term, self.id);
        if is_for_this_candidate && !is_injected(InjectedBug::LatePreVoteRestartsElection) {
            state.vote_received_at.entry(voter).or_insert_with(Instant::now);
        }
    }

    /// Resets the backoff after an entry of `term` commits, unless this node has voted in a later term.
    pub(crate) fn record_commit(&self, term: u64) {
        let mut state = self.state.lock();
        if term >= state.term {
            (state.terms_voted_since_commit, state.start_time_and_duration) = (0, None);
        }
    }

    /// Returns the current election backoff, by which election-related timeouts are extended. It is zero once the new
    /// leader has committed an entry.
    pub(crate) fn backoff(&self) -> Duration {
        self.state.lock().start_time_and_duration.map_or(Duration::ZERO, |(_, wait)| wait)
    }

    /// Records that a part of a large entry has arrived.
    pub(crate) fn record_partial_entry(&self) {
        self.state.lock().partial_entry_received_at = Some(Instant::now());
    }

    /// Whether a large entry is arriving, which shows that the leader is running.
    pub(crate) fn is_receiving_large_entry(&self) -> bool {
        self.state.lock().partial_entry_received_at.is_some_and(|at| at.elapsed() < self.receive_idle_timeout)
    }

    pub(crate) fn set_last_resort_candidate(&self, is_last_resort: bool) {
        self.state.lock().is_last_resort_candidate = is_last_resort;
    }

    /// Returns whether a pre-vote that `voter` granted may count towards starting an election. `requested` is the time
    /// at which the request was sent.
    pub(crate) fn accepts_pre_vote_grant(&self, voter: NodeId, requested: Instant) -> bool {
        let is_receiving = self.is_receiving_large_entry();
        let (mut state, now) = (self.state.lock(), Instant::now());
        let is_in_backoff = state.start_time_and_duration.is_some_and(|(stored, wait)| requested < stored + wait);
        let predates_vote = state.vote_received_at.get(&voter).is_some_and(|received| requested < *received);
        if is_receiving || is_in_backoff || predates_vote {
            return false;
        }
        let first_granted_at = state
            .first_and_last_pre_vote_granted_at
            .filter(|(_, latest)| now < *latest + self.last_resort_campaign_delay)
            .map_or(now, |(first_granted_at, _)| first_granted_at);
        state.first_and_last_pre_vote_granted_at = Some((first_granted_at, now));
        !state.is_last_resort_candidate || now >= first_granted_at + self.last_resort_campaign_delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_with_each_failed_term_and_ends_with_a_commit() {
        for (sync_ms, expected) in [
            (1, [3, 250, 750, 1_750, 3]),
            (200, [600, 600, 750, 1_750, 600]),
            (30_000, [2_000, 4_000, 8_000, 16_000, 2_000]),
        ] {
            let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
            let waits = [(0, 1), (0, 2), (1, 3), (1, 4), (4, 5)].map(|(committed_term, term)| {
                election_backoff.record_commit(committed_term);
                election_backoff.record_vote(&Vote::new(term, 1), Duration::from_millis(sync_ms));
                election_backoff.backoff().as_millis()
            });
            assert_eq!(waits, expected);
        }
    }

    #[test]
    fn only_the_follower_of_a_new_leader_waits_longer_than_the_cap() {
        let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
        let waits = [Vote::new(1, 2), Vote::new_committed(1, 1), Vote::new_committed(1, 2)].map(|vote| {
            election_backoff.record_vote(&vote, Duration::from_secs(3));
            election_backoff.backoff().as_millis()
        });
        assert_eq!(waits, [2_000, 2_000, 4_500]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_incoming_entry_delays_elections_only_while_data_arrives() {
        let options = SequencerOptions::new(1);
        let election_backoff = ElectionBackoff::new(&options);
        election_backoff.record_partial_entry();
        assert!(
            election_backoff.is_receiving_large_entry() && !election_backoff.accepts_pre_vote_grant(2, Instant::now())
        );
        tokio::time::advance(options.heartbeat_pause_for_election()).await;
        assert!(
            !election_backoff.is_receiving_large_entry() && election_backoff.accepts_pre_vote_grant(2, Instant::now())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_pre_votes_sent_before_a_voters_vote_arrived_are_ignored() {
        let (election_backoff, second) = (ElectionBackoff::new(&SequencerOptions::new(1)), Duration::from_secs(1));
        for term in [1, 2] {
            election_backoff.record_vote(&Vote::new(term, 1), Duration::ZERO);
            tokio::time::advance(second).await;
            let before = Instant::now();
            tokio::time::advance(second).await;
            let after = Instant::now();
            for _response in 0..2 {
                election_backoff.record_vote_of(2, &Vote::new(term, 1));
                election_backoff.record_vote_of(3, &Vote::new(term, 3));
                election_backoff.record_vote_of(4, &Vote::new(term - 1, 1));
                tokio::time::advance(second).await;
            }
            let accepted = [(2, before), (2, after), (3, before), (4, before)]
                .map(|(voter, requested)| election_backoff.accepts_pre_vote_grant(voter, requested));
            assert_eq!(accepted, [false, true, true, true], "term {term}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_last_resort_candidate_delays_its_campaign_in_every_outage() {
        let (election_backoff, mut accepted) = (ElectionBackoff::new(&SequencerOptions::new(1)), Vec::new());
        election_backoff.set_last_resort_candidate(true);
        for seconds in [0, 2, 2, 60, 2, 2] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            accepted.push(election_backoff.accepts_pre_vote_grant(2, Instant::now()));
        }
        assert_eq!(accepted, [false, false, true, false, false, true]);
    }
}
