//! Detects when this node stops receiving the cluster's commits, so that it fails readiness and closes its streams.
//!
//! Heartbeats do not prove that a quorum can store entries, because a follower with a hung disk still responds to them.
//! The node therefore also checks that known entries are applied. Time is counted in samples, so that a pause of this
//! process is not mistaken for a stall.

use std::fmt;
use std::time::Duration;

use proto::{Problem, ProblemKind};
use sequencer::Status;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Api, stopping_problem};
use crate::replica::Replica;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive progress checks without a leader after which client streams are closed. The resulting
/// period is longer than an election.
const LEADERLESS_SAMPLES_MAX: u32 = 10;
/// The number of consecutive progress checks in which no pending entry is applied before replication is considered
/// stalled.
const STALLED_SAMPLES_MAX: u32 = 16;
/// How often a follower that receives no entries polls the leader for its last log index.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The reason why this node is not making progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    NoQuorum,
    NotCommitting,
    NotApplying,
}

impl fmt::Display for Outage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::NoQuorum => "this node has no contact with a quorum",
            Self::NotCommitting => {
                "log entries are not being committed, because the leader cannot replicate them to a quorum. Check the \
                 voters' disks and the network between them"
            }
            Self::NotApplying => {
                "committed log entries are not being applied here. Unless this node is receiving a snapshot, check its disk \
                 and its connection to the leader"
            }
        })
    }
}

/// The end of the leader's log, as the leader has reported it.
#[derive(Debug, Clone, Copy, Default)]
struct LeaderLogEnd {
    term: u64,
    last_index: u64,
}

#[derive(Debug, Default)]
struct OutageDetector {
    applied_index: u64,
    leaderless_sample_count: u32,
    stalled_sample_count: u32,
}

impl OutageDetector {
    fn record_sample(&mut self, status: &Status, has_leader: bool, leader: LeaderLogEnd) -> Option<Outage> {
        let applied_index = status.last_applied.map_or(0, |id| id.index);
        let commit_index = status.known_commit_index();
        // Ignore a log end that was reported in another term, because a new leader may have discarded those entries.
        let leader_end = (leader.term == status.term).then_some(leader.last_index);
        let last_known_index = status.last_log_index.max(leader_end).unwrap_or_default().max(commit_index);
        let is_waiting = std::mem::replace(&mut self.applied_index, applied_index) == applied_index
            && last_known_index > applied_index;
        // Elections do not reset this count, because a cluster that cannot store entries may hold elections repeatedly.
        self.stalled_sample_count =
            if is_waiting { self.stalled_sample_count.saturating_add(u32::from(has_leader)) } else { 0 };
        self.leaderless_sample_count = if has_leader { 0 } else { self.leaderless_sample_count.saturating_add(1) };
        if self.leaderless_sample_count >= LEADERLESS_SAMPLES_MAX {
            return Some(Outage::NoQuorum);
        }
        let stall = if commit_index > applied_index { Outage::NotApplying } else { Outage::NotCommitting };
        (self.stalled_sample_count >= STALLED_SAMPLES_MAX).then_some(stall)
    }
}

impl Api {
    /// Watches the replica's progress; never returns.
    pub async fn monitor_progress(self, replica: Replica) {
        let (leader, sequencer) = (watch::Sender::new(LeaderLogEnd::default()), replica.sequencer());
        let sampling_loop = async {
            let mut detector = OutageDetector::default();
            loop {
                let status = sequencer.status();
                self.0.lag_detector.lock().record_sample(&status);
                let outage = detector.record_sample(&status, sequencer.has_active_leader(), *leader.borrow());
                self.0.current_outage.send_if_modified(|known| std::mem::replace(known, outage) != outage);
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::join!(
            sampling_loop,
            self.poll_leader_log_end(&replica, &leader),
            super::pauses::log_commit_pauses(&replica)
        );
    }

    /// Polls the leader for the end of its log. Otherwise, a follower that gets heartbeats but no entries could not
    /// distinguish an idle cluster from a stalled cluster.
    async fn poll_leader_log_end(&self, replica: &Replica, log: &watch::Sender<LeaderLogEnd>) {
        loop {
            let before = replica.sequencer().status().last_log_index;
            sleep(LEADER_POLL_INTERVAL).await;
            let status = replica.sequencer().status();
            if let Some(leader) =
                status.leader.filter(|leader| leader.id != status.id && status.last_log_index == before)
                && let Ok(Ok(reported)) = timeout(LEADER_POLL_INTERVAL, self.fetch_member_status(leader.id)).await
                && reported.leader == reported.node
            {
                log.send_replace(LeaderLogEnd { term: reported.term, last_index: reported.last_log_index });
            }
        }
    }

    /// Returns the reason why replication has stalled, if this node is a voter with a leader. Learners are excluded
    /// because they are expected to wait, for example for a snapshot.
    pub(super) fn replication_stall_reason(&self) -> Option<Outage> {
        let outage = self.0.current_outage.borrow().filter(|outage| *outage != Outage::NoQuorum)?;
        self.replica().ok()?.sequencer().status().members.voters.contains_key(&self.info().node).then_some(outage)
    }

    /// Refuses a new stream while this node is not making progress, so that the client tries another node. A stream
    /// that starts at an already stored batch or attestation is allowed. `from` is the first number to send, or 0 for
    /// the next new one.
    pub(super) fn refuse_stream_during_outage(&self, from: u64, newest: u64) -> Result<(), Problem> {
        let outage = self.0.current_outage.borrow().filter(|_| !(1..=newest).contains(&from));
        outage.map_or(Ok(()), |outage| Err(outage_problem(outage)))
    }

    /// Waits until `source` signals new items for a stream that has caught up.
    ///
    /// # Errors
    /// Fails if this node has stopped making progress or is shutting down.
    pub(super) async fn wait_for_stream_items<T>(&self, source: &mut watch::Receiver<T>) -> Result<(), Problem> {
        let mut outages = self.0.current_outage.subscribe();
        let outage = async { outages.wait_for(Option::is_some).await.ok().and_then(|outage| *outage) };
        let wait_for_items = async {
            // Both branches are cancellation safe, because they only wait on watch channels.
            tokio::select! {
                biased;
                changed = source.changed() => changed.map_err(|_closed| stopping_problem()),
                Some(outage) = outage => Err(outage_problem(outage)),
            }
        };
        self.unless_stopping(wait_for_items).await
    }
}

fn outage_problem(outage: Outage) -> Problem {
    Problem::new(ProblemKind::NoLeader, format!("{outage}. Resume the stream on another node"))
}

#[cfg(test)]
mod tests {
    use sequencer::EntryId;

    use super::*;

    fn raft_status(last_log: u64, committed: u64, applied: u64) -> Status {
        let id = |index| Some(EntryId { term: 2, node: 1, index });
        Status {
            term: 2,
            last_log_index: Some(last_log),
            last_committed: id(committed),
            last_applied: id(applied),
            ..Status::default()
        }
    }

    #[test]
    fn a_sustained_outage_is_reported_and_clears_when_progress_resumes() {
        let (unknown, ahead) = (LeaderLogEnd::default(), LeaderLogEnd { term: 2, last_index: 6 });
        for (stuck, has_leader, leader, expected) in [
            (raft_status(5, 5, 5), true, unknown, None),
            (raft_status(5, 5, 5), false, unknown, Some(Outage::NoQuorum)),
            (raft_status(6, 5, 5), true, unknown, Some(Outage::NotCommitting)),
            (raft_status(5, 5, 5), true, ahead, Some(Outage::NotCommitting)),
            (raft_status(5, 5, 5), true, LeaderLogEnd { term: 1, ..ahead }, None),
            (raft_status(6, 6, 5), true, unknown, Some(Outage::NotApplying)),
        ] {
            let mut detector = OutageDetector::default();
            let found: Vec<_> =
                (0..=STALLED_SAMPLES_MAX).map(|_| detector.record_sample(&stuck, has_leader, leader)).collect();
            assert_eq!((found[4], found.last()), (None, Some(&expected)), "{stuck:?}");
            assert_eq!(detector.record_sample(&raft_status(9, 6, 6), true, leader), None);
        }
    }

    #[test]
    fn a_busy_node_that_always_has_pending_entries_is_not_stalled() {
        let mut detector = OutageDetector::default();
        for index in 0..100 {
            assert_eq!(
                detector.record_sample(&raft_status(index + 9, index + 3, index), true, LeaderLogEnd::default()),
                None
            );
        }
    }
}
