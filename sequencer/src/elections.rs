//! Decides when this node may start an election.
//!
//! openraft's timers are fixed, and start before a vote is synced. On slow disks, each election would be interrupted by
//! the next. This module therefore computes one deadline, and switches openraft's elections off until then. Each reason
//! to wait can only postpone the deadline, so none can affect safety. docs/decisions/0025-leadership-rules.md lists
//! them.
//!
//! A voter responds to nothing while it syncs its vote, so the candidate cannot tell that the election is about to
//! succeed, and may send another pre-vote. Its grant can overtake the vote itself, and would restart the election. A
//! candidate therefore ignores the pre-votes that it sent to a voter before it learned of that voter's vote.

use std::collections::BTreeMap;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::config::Vote;
use crate::{NodeId, SequencerOptions};

/// The longest time that any leadership rule backs off.
pub const LEADERSHIP_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The maximum number of times that the election back-off doubles. With the default timers, this allows for syncs of
/// about a minute.
const BACKOFF_DOUBLINGS_MAX: u32 = 8;
/// The number of election timeouts without a leader or another candidate after which a last-resort candidate campaigns,
/// so that other voters can win first. It includes the extra timeout that those voters wait after seeing a longer log.
const LAST_RESORT_DELAY_ELECTION_TIMEOUTS: u32 = 5;
/// The number of syncs for which the other voters wait for the target of a leadership transfer. The target must finish
/// its current sync and store its vote, which takes two more.
const TRANSFER_WAIT_SYNCS: u32 = 4;
/// The longest wait for the target of a leadership transfer, in vote timeouts.
const TRANSFER_WAIT_VOTE_TIMEOUTS_MAX: u32 = 16;

#[derive(Debug)]
pub(crate) struct ElectionBackoff {
    id: NodeId,
    vote_timeout: Duration,
    last_resort_campaign_delay: Duration,
    receive_idle_timeout: Duration,
    /// The time without a leader after which this node grants pre-votes. openraft's lease is much shorter.
    pre_vote_silence: Duration,
    state: Mutex<BackoffState>,
    /// Notified whenever the campaign deadline may have changed.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct BackoffState {
    term: u64,
    /// The number of terms in which this node has stored a vote since the last commit.
    terms_voted_since_commit: u32,
    is_syncing_vote: bool,
    /// The time at which the last vote was stored, and the duration of the backoff that started then.
    start_time_and_duration: Option<(Instant, Duration)>,
    /// When this node first learned that each voter had voted for it in `term`.
    vote_received_at: BTreeMap<NodeId, Instant>,
    /// When a part of a large entry last arrived.
    partial_entry_received_at: Option<Instant>,
    /// If this node is a last-resort candidate, when it became one or last heard from another candidate.
    last_resort_candidate_since: Option<Instant>,
    /// When this node learned of a leadership transfer to another node, unless it has voted since.
    transfer_started_at: Option<Instant>,
    is_stopping: bool,
}

impl ElectionBackoff {
    pub(crate) fn new(options: &SequencerOptions) -> Self {
        Self {
            id: options.id,
            vote_timeout: options.vote_timeout(),
            last_resort_campaign_delay: options.election_timeout_max * LAST_RESORT_DELAY_ELECTION_TIMEOUTS,
            receive_idle_timeout: options.heartbeat_pause_for_election(),
            pre_vote_silence: options.election_timeout_min * 5 / 6,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Returns how long this node must still wait before it may campaign, or `None` if it must wait for a change.
    /// `leader_silence` is the time since the last message from a leader, and `sync` the duration of a log sync.
    pub(crate) fn campaign_delay(&self, leader_silence: Duration, sync: Duration) -> Option<Duration> {
        let state = self.state.lock();
        if state.is_stopping || state.is_syncing_vote {
            return None;
        }
        let remaining = |since: Option<Instant>, wait: Duration| {
            since.map_or(Duration::ZERO, |since| wait.saturating_sub(since.elapsed()))
        };
        let (voted_at, backoff) = state.start_time_and_duration.unzip();
        let transfer_wait = (sync * TRANSFER_WAIT_SYNCS).min(self.vote_timeout * TRANSFER_WAIT_VOTE_TIMEOUTS_MAX);
        let last_resort_delay = state.last_resort_candidate_since.map_or(Duration::ZERO, |since| {
            let wait = self.last_resort_campaign_delay;
            remaining(voted_at.max(Some(since)), wait).max(wait.saturating_sub(leader_silence))
        });
        let delay = remaining(voted_at, backoff.unwrap_or_default())
            .max(remaining(state.partial_entry_received_at, self.receive_idle_timeout))
            .max(remaining(state.transfer_started_at, transfer_wait))
            .max(last_resort_delay);
        Some(delay)
    }

    fn update(&self, change: impl FnOnce(&mut BackoffState)) {
        change(&mut self.state.lock());
        self.changed.notify_one();
    }

    /// Records that this node has begun to store a vote. openraft checks its timer as soon as the vote is stored, so
    /// elections must be off by then.
    pub(crate) fn begin_vote(&self) {
        self.update(|state| state.is_syncing_vote = !is_injected(InjectedBug::ElectionsWithoutBackoff));
    }

    /// Starts the election back-off after this node has stored a vote. `sync` is the time that the vote took to reach
    /// the disk. The back-off doubles with each term that commits nothing.
    pub(crate) fn record_vote(&self, vote: &Vote, sync: Duration) {
        self.update(|state| {
            let term = vote.leader_id.term;
            if std::mem::replace(&mut state.term, term) != term {
                state.terms_voted_since_commit = state.terms_voted_since_commit.saturating_add(1);
                state.vote_received_at.clear();
            }
            let doublings = BACKOFF_DOUBLINGS_MAX.min(state.terms_voted_since_commit.saturating_sub(1));
            let scaled_timeout = self.vote_timeout * (1 << doublings);
            // Scale the backoff with this node's sync time, because the other disks are probably as slow. Cap it, so
            // that a single long stall has little effect.
            let wait = (sync * 3).clamp(scaled_timeout.saturating_sub(self.vote_timeout), scaled_timeout * 8);
            state.start_time_and_duration = (!is_injected(InjectedBug::ElectionsWithoutBackoff))
                .then(|| (Instant::now(), wait.min(LEADERSHIP_BACKOFF_MAX)));
            state.is_syncing_vote = false;
            state.transfer_started_at = None;
        });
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
            state.terms_voted_since_commit = 0;
            if state.start_time_and_duration.take().is_some() {
                self.changed.notify_one();
            }
        }
    }

    /// Returns the current election backoff, by which election-related timeouts are extended. It is zero once the new
    /// leader has committed an entry.
    pub(crate) fn backoff(&self) -> Duration {
        self.state.lock().start_time_and_duration.map_or(Duration::ZERO, |(_, wait)| wait)
    }

    /// Records that a part of a large entry has arrived. Heartbeats are late or lost on a saturated link.
    pub(crate) fn record_partial_entry(&self) {
        self.update(|state| state.partial_entry_received_at = Some(Instant::now()));
    }

    /// Whether the leader is probably running, although its heartbeats may not reach a candidate. It is if a large entry
    /// is arriving, or if this node's own election timeout is not about to expire.
    pub(crate) fn is_leader_running(&self, leader_silence: Duration) -> bool {
        leader_silence < self.pre_vote_silence
            || self.state.lock().partial_entry_received_at.is_some_and(|at| at.elapsed() < self.receive_idle_timeout)
    }

    /// Records that leadership is being transferred to `target`, with which this node must not compete.
    pub(crate) fn record_transfer(&self, target: NodeId) {
        let waits = target != self.id && !is_injected(InjectedBug::VotersCompeteWithSuccessor);
        self.update(|state| state.transfer_started_at = waits.then(Instant::now));
    }

    pub(crate) fn set_last_resort_candidate(&self, is_last_resort: bool) {
        self.update(|state| state.last_resort_candidate_since = is_last_resort.then(Instant::now));
    }

    /// Records a request for this node's vote. The candidate may win even if this node, with a longer log, refuses.
    pub(crate) fn record_candidate(&self) {
        self.update(|state| {
            state.last_resort_candidate_since = state.last_resort_candidate_since.map(|_| Instant::now())
        });
    }

    pub(crate) fn is_last_resort_candidate(&self) -> bool {
        self.state.lock().last_resort_candidate_since.is_some()
    }

    pub(crate) fn mark_stopping(&self) {
        self.update(|state| state.is_stopping = !is_injected(InjectedBug::StoppingNodeCampaigns));
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Whether this node sent a pre-vote request to `voter`, at `requested`, before it learned that `voter` had voted
    /// for it.
    pub(crate) fn predates_vote_of(&self, voter: NodeId, requested: Instant) -> bool {
        self.state.lock().vote_received_at.get(&voter).is_some_and(|received| requested < *received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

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
    fn the_backoff_never_exceeds_ten_minutes() {
        let mut options = SequencerOptions::new(1);
        options.set_rtt_max(SECOND * 2);
        let election_backoff = ElectionBackoff::new(&options);
        for term in 1..20 {
            election_backoff.record_vote(&Vote::new(term, 1), SECOND * 1_000);
        }
        assert_eq!(election_backoff.backoff(), SECOND * 600);
    }

    #[tokio::test(start_paused = true)]
    async fn each_reason_to_wait_postpones_the_campaign_for_a_limited_time() {
        type Event = fn(&ElectionBackoff);
        let rows: [(Event, u64); 6] = [
            (|_| {}, 0),
            (|it| it.record_vote(&Vote::new(1, 2), SECOND / 10), 300),
            (ElectionBackoff::record_partial_entry, 1_400),
            (|it| it.record_transfer(2), 800),
            (|it| it.record_transfer(1), 0),
            (|it| it.set_last_resort_candidate(true), 4_000),
        ];
        for (event, expected_ms) in rows {
            let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
            let delay = || election_backoff.campaign_delay(Duration::MAX, SECOND / 5);
            event(&election_backoff);
            assert_eq!(delay(), Some(Duration::from_millis(expected_ms)));
            tokio::time::advance(Duration::from_millis(expected_ms)).await;
            assert_eq!(delay(), Some(Duration::ZERO));
        }
    }

    #[test]
    fn the_leader_counts_as_running_until_shortly_before_the_election_timeout() {
        let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
        let is_running = |silence_ms| election_backoff.is_leader_running(Duration::from_millis(silence_ms));
        assert_eq!([0, 505, 600].map(is_running), [true, true, false]);
        election_backoff.record_partial_entry();
        assert!(is_running(600));
    }

    #[test]
    fn a_node_never_campaigns_while_it_stores_a_vote_or_stops() {
        for event in [ElectionBackoff::begin_vote, ElectionBackoff::mark_stopping] {
            let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
            event(&election_backoff);
            assert_eq!(election_backoff.campaign_delay(Duration::MAX, Duration::ZERO), None);
        }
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
                .map(|(voter, requested)| !election_backoff.predates_vote_of(voter, requested));
            assert_eq!(accepted, [false, true, true, true], "term {term}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_last_resort_candidate_delays_its_campaign_in_every_outage() {
        let election_backoff = ElectionBackoff::new(&SequencerOptions::new(1));
        election_backoff.set_last_resort_candidate(true);
        tokio::time::advance(SECOND * 60).await;
        let delays = [0, 3, 4].map(|silence| election_backoff.campaign_delay(SECOND * silence, Duration::ZERO));
        assert_eq!(delays, [4, 1, 0].map(|seconds| Some(SECOND * seconds)));
        election_backoff.record_candidate();
        assert_eq!(election_backoff.campaign_delay(Duration::MAX, Duration::ZERO), Some(SECOND * 4));
    }
}
