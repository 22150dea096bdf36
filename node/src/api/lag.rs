//! Detects a node that applies entries, but too slowly to serve clients.
//!
//! Lag is limited both in entries and in time. The limit in entries applies at once, for example after downtime. The
//! limit in time covers a slow link or disk, because a quiet cluster can take minutes to commit that many entries.
//! It does not apply to the leader. Otherwise, overload could make a load balancer remove every node.

use std::collections::VecDeque;

use injected_bugs::{InjectedBug, is_injected};
use sequencer::{RaftRole, Status};

/// A node that lags by more committed entries than this is not ready.
pub(super) const LAG_ENTRIES_MAX: u64 = 1_000;
/// The number of progress checks within which a follower must apply an entry that it knows to be committed.
///
/// The resulting period is well below a client's timeout, because a poor link also delays the news of a commit.
const LAG_SAMPLES_MAX: usize = 8;

/// The commit indexes that this node knew at its recent progress checks, oldest first.
#[derive(Debug, Default)]
pub(super) struct LagDetector {
    commit_indexes: VecDeque<u64>,
}

impl LagDetector {
    pub(super) fn record_sample(&mut self, status: &Status) {
        if self.commit_indexes.len() > LAG_SAMPLES_MAX {
            self.commit_indexes.pop_front();
        }
        self.commit_indexes.push_back(status.known_commit_index());
    }

    /// Returns the number of committed entries that are not applied yet, if the lag exceeds either limit.
    pub(super) fn excessive_lag(&self, status: &Status) -> Option<u64> {
        let applied_index = status.last_applied.map_or(0, |id| id.index);
        let lag = status.known_commit_index().saturating_sub(applied_index);
        let is_overdue = status.role != RaftRole::Leader
            && self.commit_indexes.iter().nth_back(LAG_SAMPLES_MAX).is_some_and(|due| *due > applied_index)
            && !is_injected(InjectedBug::SlowFollowerStaysReady);
        (lag > LAG_ENTRIES_MAX || is_overdue).then_some(lag)
    }
}

#[cfg(test)]
mod tests {
    use sequencer::EntryId;

    use super::*;

    fn follower_status(leader_commit_index: u64, applied_index: u64) -> Status {
        let applied = Some(EntryId { term: 1, node: 1, index: applied_index });
        Status {
            role: RaftRole::Follower,
            last_committed: applied,
            last_applied: applied,
            leader_commit_index: Some(leader_commit_index),
            ..Status::default()
        }
    }

    /// Returns the lag that is reported at each of 40 progress checks.
    fn reported_lags(status_at: impl Fn(u64) -> Status) -> Vec<Option<u64>> {
        let mut detector = LagDetector::default();
        let check = |status: Status| {
            detector.record_sample(&status);
            detector.excessive_lag(&status)
        };
        (0..40).map(status_at).map(check).collect()
    }

    #[test]
    fn a_follower_that_falls_behind_lags_until_it_has_caught_up() {
        // The cluster commits ten entries per check. The follower applies one per check, and catches up at check 30.
        let lags = reported_lags(|check| follower_status(check * 10, if check < 30 { check } else { check * 10 }));
        let expected: Vec<_> = (0..40).map(|check| (9..30).contains(&check).then_some(check * 9)).collect();
        assert_eq!(lags, expected);
    }

    #[test]
    fn a_busy_follower_that_keeps_pace_does_not_lag() {
        assert_eq!(reported_lags(|check| follower_status(check * 200 + LAG_ENTRIES_MAX, check * 200)), [None; 40]);
    }

    #[test]
    fn an_overloaded_leader_lags_only_beyond_the_limit_in_entries() {
        let lags = reported_lags(|check| Status { role: RaftRole::Leader, ..follower_status(check * 51, check) });
        let expected: Vec<_> = (0..40).map(|check| (check > 20).then_some(check * 50)).collect();
        assert_eq!(lags, expected);
    }
}
