//! Decides whether a leader steps down. The decision is a pure function of the leader's observations, and does not
//! depend on the cause of a stall.
//!
//! A leader is *stalled* if work has waited too long anywhere in the cluster. A stall does not show that another node
//! would do better, so all voters then run a [replication trial](super::trial), in which they send each other test
//! data. Leadership is transferred only to a voter that passes the trial.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use sequencer::NodeId;

use crate::network::{shared_link_transfer_time, slowest_link_transfer_time};

/// The factor by which a voter must replicate test data faster than the stalled leader commits, in order to replace it.
/// The margin is needed because a real commit takes two disk syncs, while the test takes only one.
const SUCCESSOR_SPEEDUP_FACTOR_MIN: u32 = 4;
/// The maximum size of the test data that voters exchange to measure replication speed, in bytes. It equals the size of
/// a full message of log entries.
pub(super) const TRIAL_PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// The multiplier for the stall timeout on congested links, where even a small message waits in deep queues.
const CONGESTED_STALL_TIMEOUT_FACTOR: u32 = 3;
/// The multiplier for the stall timeout when only a minority of voters is delayed and the leader can still replicate
/// test data to a majority.
const MINORITY_STALL_TIMEOUT_FACTOR: u32 = 4;
/// The stall timeout while a former leader that stepped down can replicate test data normally. A stall that recurs
/// under a new leader probably affects all nodes, so another leader change would not help.
const RECURRING_STALL_TIMEOUT: Duration = Duration::from_secs(100);

/// The age and size of a backlog of undelivered bundles or uncommitted log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct PendingWork {
    /// How long the oldest pending bundle or log entry has waited.
    pub(super) age: Duration,
    /// The number of bytes that must be transferred to complete the oldest pending bundle or log entry.
    pub(super) bytes: u32,
}

/// The leader's view of another voter's connectivity and replication progress.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FollowerObservation {
    /// The bundles that the voter could not deliver to the leader.
    pub(super) undelivered_bundles: PendingWork,
    /// For how long the voter has failed to connect to the leader.
    pub(super) disconnected_for: Duration,
    /// The index of the last log entry that the voter has stored.
    pub(super) replicated_index: Option<u64>,
    /// Whether the voter is known to be missing committed entries. Such a voter cannot win an election.
    pub(super) lacks_committed_entries: bool,
    /// Whether the voter is missing committed entries, and is receiving them or a snapshot.
    pub(super) is_catching_up: bool,
}

/// The parameters of a replication trial, in which each voter must store `payload_bytes` on its peers within
/// `time_limit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplicationTrialPlan {
    pub(super) payload_bytes: u32,
    pub(super) time_limit: Duration,
}

/// One voter's result in a replication trial, which tests whether the voter can store data on its peers in time.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct ReplicationTrialResult {
    /// The voters that acknowledged this voter's test data within the time limit, including the voter itself.
    pub(super) acknowledging_voters: BTreeSet<NodeId>,
    /// Whether the voter has stepped down as leader, and has not recovered since.
    pub(super) is_demoted: bool,
    /// Whether the voter has corrupt data.
    pub(super) is_corrupt: bool,
}

/// The result of each responding voter in a replication trial, in which the voters send each other test data.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplicationTrialResults(pub(super) BTreeMap<NodeId, ReplicationTrialResult>);

impl ReplicationTrialResults {
    /// Returns the number of voters, including `node` itself, with which `node` exchanged test data in both directions.
    /// For a voter that reported no result, only the direction from `node` is checked.
    pub(super) fn reachable_voter_count(&self, node: NodeId) -> usize {
        let reaches_node = |peer: &&NodeId| self.0.get(peer).is_none_or(|it| it.acknowledging_voters.contains(&node));
        let result = self.0.get(&node).filter(|it| it.acknowledging_voters.contains(&node));
        result.map_or(0, |it| it.acknowledging_voters.iter().filter(reaches_node).count())
    }
}

/// The delays and follower states that a leader has observed in its current term.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderObservations {
    pub(super) leader: NodeId,
    pub(super) voter_count: usize,
    pub(super) preferred_leaders: Vec<NodeId>,
    /// How long a bundle or log entry may stay pending before the leader is considered stalled.
    pub(super) stall_timeout: Duration,
    /// The age and size of the oldest pending work on the leader itself.
    pub(super) leader_pending_work: PendingWork,
    /// Whether the network is congested: work is waiting, but the links are still transferring data at a useful rate.
    pub(super) is_congested: bool,
    /// The time since the last commit.
    pub(super) time_since_last_commit: Duration,
    /// The observed state of each other voter that responds to the leader.
    pub(super) followers: BTreeMap<NodeId, FollowerObservation>,
    /// The results of the replication trial (an exchange of test data between the voters) that has just finished, if
    /// any.
    pub(super) trial_results: Option<ReplicationTrialResults>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderAction {
    KeepLeading,
    RunReplicationTrial(ReplicationTrialPlan),
    HandOver(NodeId),
}

pub(super) fn decide_leader_action(observed: &LeaderObservations) -> LeaderAction {
    if observed.is_quorum_catching_up() {
        return LeaderAction::KeepLeading;
    }
    let (quorum_wait, longest) = (observed.quorum_delay(), observed.oldest_pending_work());
    let Some(trial) = &observed.trial_results else {
        // On congested links, extend the timeout so that the data in flight can arrive. Testing the voters' replication
        // speed now would take bandwidth from that data.
        let stall_timeout = if observed.is_congested {
            (observed.stall_timeout * CONGESTED_STALL_TIMEOUT_FACTOR).max(shared_link_transfer_time(longest.bytes))
        } else {
            observed.stall_timeout
        };
        let is_stalled =
            longest.age >= stall_timeout && observed.voter_count > 1 && !is_injected(InjectedBug::StalledLeaderStays);
        let standstill = if observed.is_congested { Duration::ZERO } else { observed.time_since_last_commit };
        return if is_stalled {
            LeaderAction::RunReplicationTrial(plan_trial(longest, standstill, observed.stall_timeout))
        } else {
            LeaderAction::KeepLeading
        };
    };
    let is_unchecked = is_injected(InjectedBug::LeaderStepsDownWithoutBetterCandidate);
    let has_passed_trial = |node: NodeId| trial.reachable_voter_count(node) * 2 > observed.voter_count || is_unchecked;
    let can_win = |node: &NodeId| observed.followers.get(node).is_none_or(|it| !it.lacks_committed_entries);
    let eligible_successors =
        || trial.0.iter().filter(|(node, _)| **node != observed.leader && has_passed_trial(**node) && can_win(node));
    let rank = |node: NodeId| observed.preferred_leaders.iter().position(|it| *it == node).unwrap_or(usize::MAX);
    let Some((&successor, result)) = eligible_successors().min_by_key(|&(&node, result)| {
        let replicated_index = observed.followers.get(&node).and_then(|it| it.replicated_index);
        (
            result.is_demoted,
            result.is_corrupt,
            Reverse(trial.reachable_voter_count(node)),
            rank(node),
            Reverse(replicated_index),
        )
    }) else {
        return LeaderAction::KeepLeading;
    };
    let is_due = if has_passed_trial(observed.leader) && !is_unchecked {
        // Ignore delays at followers that reach fewer voters than the leader does, because those followers are
        // themselves at fault.
        let is_healthy =
            |node: NodeId| trial.reachable_voter_count(node) >= trial.reachable_voter_count(observed.leader);
        let waits =
            observed.followers.iter().filter(|(node, _)| is_healthy(**node)).map(|(_, it)| it.undelivered_bundles.age);
        let minority = waits.max().unwrap_or_default().min(observed.time_since_last_commit);
        let is_recurring = eligible_successors().any(|(_, result)| result.is_demoted);
        let stall_timeout =
            if is_recurring { observed.stall_timeout.max(RECURRING_STALL_TIMEOUT) } else { observed.stall_timeout };
        quorum_wait.max(minority / MINORITY_STALL_TIMEOUT_FACTOR) >= stall_timeout
    } else if result.is_demoted && !observed.leader_pending_work.age.is_zero() && !is_unchecked {
        // Wait longer before handing over to a voter that has already failed as leader. The current leader may have
        // been slow to replicate the test data only because of its own backlog.
        longest.age >= observed.stall_timeout * SUCCESSOR_SPEEDUP_FACTOR_MIN
    } else {
        // Hand over if the delay is still at least half the stall timeout, because a slow leader's delay fluctuates. A
        // temporary stall of all nodes would have ended by now.
        longest.age >= observed.stall_timeout / 2
    };
    if is_due { LeaderAction::HandOver(successor) } else { LeaderAction::KeepLeading }
}

impl LeaderObservations {
    /// Whether every majority includes a voter that is catching up. Another leader would have to wait for that voter
    /// too, and would restart its snapshot transfer.
    fn is_quorum_catching_up(&self) -> bool {
        let ready = self.followers.values().filter(|it| !it.is_catching_up).count();
        ready < self.followers.len() && (ready + 1) * 2 <= self.voter_count
    }

    /// Returns the longest delay within the fastest majority of voters that includes the leader.
    fn quorum_delay(&self) -> Duration {
        let mut waits: Vec<_> =
            self.followers.values().map(|it| it.undelivered_bundles.age.max(it.disconnected_for)).collect();
        waits.sort_unstable();
        waits.into_iter().take(self.voter_count / 2).fold(self.leader_pending_work.age, Duration::max)
    }

    pub(super) fn oldest_pending_work(&self) -> PendingWork {
        let longest =
            self.followers.values().map(|it| it.undelivered_bundles).fold(self.leader_pending_work, PendingWork::max);
        PendingWork { age: longest.age.max(self.quorum_delay()), ..longest }
    }
}

/// Chooses the payload size and time limit of a replication trial. `standstill` is the time since the last commit, or
/// zero while data is being transferred.
fn plan_trial(wait: PendingWork, standstill: Duration, stall_timeout: Duration) -> ReplicationTrialPlan {
    let bytes = wait.bytes.min(TRIAL_PAYLOAD_BYTES_MAX);
    let share = wait.age * bytes.max(1) / wait.bytes.max(1);
    // If the leader has transferred nothing, there is no throughput for a successor to beat. Allow a longer time limit
    // in that case, up to about the transfer time on the slowest supported link.
    let transfer = (share.min(standstill) / 2).min(slowest_link_transfer_time(bytes) * 5 / 4);
    ReplicationTrialPlan {
        payload_bytes: bytes,
        time_limit: (share / SUCCESSOR_SPEEDUP_FACTOR_MIN)
            .max(transfer)
            .min(stall_timeout * 2 + slowest_link_transfer_time(bytes)),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::LeaderAction::{HandOver, KeepLeading, RunReplicationTrial};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Parses a test row into the observations of leader 1, with a stall timeout of 2 s. Both strings have one word per
    /// voter, where `-` means that the voter did not respond.
    ///
    /// In `waits`, a word is a delay in seconds, and `~` marks an idle follower that cannot connect. In `trial`, a word
    /// lists the voters that stored the test data, and `!` marks a demoted voter.
    fn parse_observations(waits: &str, trial: &str) -> LeaderObservations {
        let words =
            |text: &str| (1..).zip(text.split(' ').map(str::to_owned)).filter(|(_, it)| it != "-").collect::<Vec<_>>();
        let follower = |word: &str| {
            let time = SECOND * word.trim_end_matches('~').parse().unwrap();
            let (time, disconnected_for) =
                if word.ends_with('~') { (Duration::ZERO, time) } else { (time, Duration::ZERO) };
            FollowerObservation {
                undelivered_bundles: PendingWork { age: time, bytes: 0 },
                disconnected_for,
                ..Default::default()
            }
        };
        let result = |word: &str| ReplicationTrialResult {
            acknowledging_voters: word.chars().filter_map(|it| it.to_digit(10)).map(NodeId::from).collect(),
            is_demoted: word.contains('!'),
            is_corrupt: false,
        };
        let mut followers: BTreeMap<_, _> = words(waits).iter().map(|(node, word)| (*node, follower(word))).collect();
        LeaderObservations {
            leader: 1,
            voter_count: waits.split(' ').count(),
            preferred_leaders: vec![1, 3],
            stall_timeout: SECOND * 2,
            leader_pending_work: followers.remove(&1).unwrap().undelivered_bundles,
            time_since_last_commit: Duration::MAX,
            is_congested: false,
            followers,
            trial_results: (!trial.is_empty()).then(|| {
                ReplicationTrialResults(words(trial).iter().map(|(node, word)| (*node, result(word))).collect())
            }),
        }
    }

    #[test]
    fn a_leader_hands_over_only_to_a_voter_that_would_do_better() {
        let trial = RunReplicationTrial(ReplicationTrialPlan { payload_bytes: 0, time_limit: SECOND });
        for (situation, waits, results, expected) in [
            ("idle", "0 0 0", "", KeepLeading),
            ("busy", "1 1 1", "", KeepLeading),
            ("the only voter", "9", "", KeepLeading),
            ("one follower cannot connect", "0 9~ 0", "", KeepLeading),
            ("no follower can connect", "0 4~ 9~", "", trial),
            ("the running followers are too few", "0 0 4~ - -", "", trial),
            ("work waits at the leader", "4 0 0", "", trial),
            ("work waits at a follower", "0 4 0", "", trial),
            ("nobody reaches the leader", "0 4~ 4~", "123 23 23", HandOver(3)),
            ("entries reach nobody", "4 0 0", "1 123 123", HandOver(3)),
            ("the leader's disk is slow", "4 0 0", "23 23 23", HandOver(3)),
            ("a voter reaches more peers", "4 0 - - 0", "12 1234 - - 1", HandOver(2)),
            ("the stall has ended", "0 0 0", "1 123 123", KeepLeading),
            ("all links are slow", "99 0 0", "1 2 3", KeepLeading),
            ("all disks are slow", "99 0 0", ". . .", KeepLeading),
            ("no other majority exists", "0 99 -", "12 2 -", KeepLeading),
            ("one follower is broken", "0 99 0", "123 2 123", KeepLeading),
            ("an invisible fault", "4 0 0", "123 123 123", HandOver(3)),
            ("it delays one follower", "0 4 0", "123 123 123", KeepLeading),
            ("it stops one follower", "0 8 0", "123 123 123", HandOver(3)),
            ("the last leader had it too", "99 0 0", "123 123 123!", KeepLeading),
            ("both have had it for minutes", "128 0 0", "123 123 123!", HandOver(2)),
            ("all have had it for minutes", "128 0 0", "123 123! 123!", HandOver(3)),
            ("a demoted voter is the last choice", "4 0 0", "1 23 23!", HandOver(2)),
            ("only demoted voters remain", "4 0 0", "1 23! 23!", KeepLeading),
            ("and nobody reaches the leader", "0 2~ 2~", "123 23! 23!", HandOver(3)),
            ("they are better than no commits", "8 0 0", "1 23! 23!", HandOver(3)),
        ] {
            assert_eq!(decide_leader_action(&parse_observations(waits, results)), expected, "{situation}");
        }
        let committing =
            LeaderObservations { time_since_last_commit: SECOND, ..parse_observations("0 99 0", "123 123 123") };
        assert_eq!(decide_leader_action(&committing), KeepLeading);
    }

    #[test]
    fn a_voter_that_lacks_committed_entries_is_awaited_but_never_chosen() {
        for (waits, results, is_catching_up, expected) in [
            ("99 - 0", "13 - 13", true, KeepLeading),
            ("99 - 0", "13 - 13", false, KeepLeading),
            ("99 0 0", "123 123 123", true, HandOver(2)),
            ("99 0 0 - -", "12 123 123 - -", true, KeepLeading),
            ("99 0 0 - -", "12 123 123 - -", false, HandOver(2)),
        ] {
            let mut observed = parse_observations(waits, results);
            observed
                .followers
                .insert(3, FollowerObservation { lacks_committed_entries: true, is_catching_up, ..Default::default() });
            assert_eq!(decide_leader_action(&observed), expected, "{waits}, {is_catching_up}");
        }
    }

    #[test]
    fn congestion_extends_the_stall_timeout_by_the_transfer_time() {
        let stays = [9, 10].map(|seconds| {
            let leader_wait = PendingWork { age: SECOND * seconds, bytes: 160_000 };
            decide_leader_action(&LeaderObservations {
                is_congested: true,
                leader_pending_work: leader_wait,
                ..parse_observations("0 0 0", "")
            }) == KeepLeading
        });
        assert_eq!(stays, [true, false]);
    }

    #[test]
    fn a_replication_trial_requires_four_times_the_leaders_throughput() {
        for (seconds, bytes, expected) in
            [(4, 500, (500, 1_000)), (8, 4 << 20, (1 << 20, 500)), (600, 64_000, (64_000, 5_000))]
        {
            let plan = plan_trial(PendingWork { age: SECOND * seconds, bytes }, Duration::ZERO, SECOND * 2);
            assert_eq!((plan.payload_bytes, plan.time_limit.as_millis()), expected);
        }
    }

    #[test]
    fn a_commit_stall_extends_the_trial_time_limit_only_for_data_transfer() {
        for (bytes, expected) in [(0, 2_000), (128_000, 2_500), (640_000, 4_000)] {
            assert_eq!(
                plan_trial(PendingWork { age: SECOND * 8, bytes }, SECOND * 8, SECOND * 2).time_limit.as_millis(),
                expected
            );
        }
    }
}
