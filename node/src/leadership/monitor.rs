//! Monitors the leader's progress, and makes the leader step down when the [decision rules](super::decision) require
//! it.
//!
//! Delays are measured by counting samples instead of reading a clock, so that a pause of this process is not mistaken
//! for a stall.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::join_all;
use injected_bugs::{InjectedBug, is_injected};
use seams::saturating;
use sequencer::{Backlog, NodeId, RaftRole, SnapshotProgress, Status};
use tokio::sync::watch;
use tokio::time::sleep;

use super::decision::{
    FollowerObservation, LeaderAction, LeaderObservations, PendingWork, ReplicationTrialPlan, TRIAL_PAYLOAD_BYTES_MAX,
    decide_leader_action,
};
use super::trial::{self, DelayReport};
use super::{Leadership, stall_timeout, transfer_timeout};
use crate::network::shared_link_transfer_time;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of log samples retained while entries wait to commit. The limit covers several minutes of
/// sampling.
const SAMPLES_MAX: usize = 1_024;

type DelayReports = watch::Sender<BTreeMap<NodeId, DelayReport>>;

/// Monitors each term in which this node leads. Returns when the sequencer stops.
pub(super) async fn monitor_leader_progress(leadership: &Leadership) {
    let mut leader_changes = leadership.sequencer.watch_leadership();
    while let Ok(began) = leader_changes.wait_for(|now| now.role == RaftRole::Leader).await.map(|now| *now) {
        let (reports, observations) = (DelayReports::default(), watch::Sender::default());
        // Cancelling these branches is safe, because their state applies only to the term that has ended.
        tokio::select! {
            biased;
            _ = leader_changes.wait_for(|now| *now != began) => {}
            () = poll_followers(leadership, &reports) => {}
            () = publish_observations(leadership, &reports, &observations) => {}
            () = step_down_when_stalled(leadership, began.term, &observations) => {}
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Tests the voters' replication speed whenever the leader stalls, and steps down if another voter would lead better.
/// Never returns.
async fn step_down_when_stalled(leadership: &Leadership, term: u64, observations: &watch::Sender<LeaderObservations>) {
    let mut samples = observations.subscribe();
    let mut transfers = leadership.sequencer.watch_leadership_transfers();
    while samples.changed().await.is_ok() {
        // Pause while this leader is handing over, because a trial would delay the voters' votes. The request of the
        // transfer that made this node the leader can still arrive, and does not count.
        if transfers.has_changed().unwrap_or(false) && *transfers.borrow_and_update() != Some(leadership.sequencer.id())
        {
            sleep(transfer_timeout(leadership) * 2).await;
        }
        let LeaderAction::RunReplicationTrial(plan) = decide_leader_action(&samples.borrow()) else { continue };
        let trial = Some(trial::run_on_all_voters(leadership, plan).await);
        // Wait for fresh samples, because a cluster-wide stall may have ended while the voters exchanged test data.
        sleep(SAMPLE_INTERVAL * 2).await;
        let observed = LeaderObservations { trial_results: trial, ..samples.borrow().clone() };
        tracing::debug!(?plan, ?observed, "the voters have run a trial");
        if let LeaderAction::HandOver(successor) = decide_leader_action(&observed) {
            step_down(leadership, term, successor, plan, observed.oldest_pending_work()).await;
            break;
        }
        // Pause before testing the voters again. The pause is shorter for a small test payload, which takes little
        // bandwidth from real replication.
        sleep(plan.time_limit.min(shared_link_transfer_time(plan.payload_bytes))).await;
    }
    std::future::pending().await
}

async fn step_down(
    leadership: &Leadership,
    term: u64,
    successor: NodeId,
    plan: ReplicationTrialPlan,
    wait: PendingWork,
) {
    tracing::warn!(
        successor,
        "giving up leadership, because work has waited for {:.1?} and another voter can commit it",
        wait.age
    );
    let time_limit = plan.time_limit.max(leadership.sequencer.options().vote_timeout());
    leadership.demotion.set_demoted(leadership, Some(ReplicationTrialPlan { time_limit, ..plan }));
    leadership.sequencer.resign(term, successor).await;
}

/// Polls each voter independently for its delivery delays. Never returns.
async fn poll_followers(leadership: &Leadership, reports: &DelayReports) {
    loop {
        let members = leadership.sequencer.status().members;
        let poll = async |node: NodeId| {
            while leadership.sequencer.watch_status().borrow().members == members {
                let report = if node == leadership.sequencer.id() {
                    None
                } else {
                    DelayReport::fetch(leadership, node, stall_timeout(leadership)).await
                };
                reports.send_modify(|reports| {
                    reports.remove(&node);
                    reports.extend(report.map(|report| (node, report)));
                });
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        join_all(members.voters.keys().copied().map(poll)).await;
        reports.send_replace(BTreeMap::new());
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Publishes the leader's observations at every sample interval. Never returns.
async fn publish_observations(
    leadership: &Leadership,
    reports: &DelayReports,
    observations: &watch::Sender<LeaderObservations>,
) {
    let (mut log, mut catch_ups) = (LogProgress::default(), BTreeMap::<NodeId, CatchUpProgress>::new());
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let status = leadership.sequencer.status();
        let leader_wait = log.record_sample(&status, leadership.sequencer.backlog());
        // Cap reported delays at the age of the term, because this leader is not responsible for earlier delays.
        let clamp_to_term = |ms: u32| Duration::from_millis(ms.into()).min(log.term_elapsed);
        let undelivered_work = |report: &DelayReport| PendingWork {
            age: clamp_to_term(report.undelivered_age_ms),
            bytes: report.undelivered_bytes,
        };
        let follower = |(node, report): (&NodeId, &DelayReport)| {
            let (disconnected, replicated) =
                (clamp_to_term(report.disconnected_ms), status.match_index_by_node.get(node).copied().flatten());
            let snapshot = leadership.sequencer.snapshot_progress(*node, stall_timeout(leadership));
            let advanced_at = catch_ups.entry(*node).or_default().record_sample(&log, replicated, snapshot);
            let is_unchecked = is_injected(InjectedBug::LeaderStepsDownWithoutBetterCandidate);
            let is_log_behind = replicated.max(report.last_log_index) < log.committed_index
                && !is_injected(InjectedBug::SuccessorLacksCommittedEntries);
            // A voter that needs a snapshot may have a long log, but the end of that log is not committed.
            let lacks_committed_entries = (is_log_behind || snapshot != SnapshotProgress::NotNeeded) && !is_unchecked;
            let is_catching_up =
                advanced_at.is_some_and(|at| log.term_elapsed < at + stall_timeout(leadership)) && !is_unchecked;
            (
                *node,
                FollowerObservation {
                    undelivered_bundles: undelivered_work(report),
                    disconnected_for: disconnected,
                    replicated_index: replicated,
                    lacks_committed_entries,
                    is_catching_up,
                },
            )
        };
        let report = DelayReport::measure(leadership, status.id);
        // The leader's own traffic indicates congestion only if work is also waiting. Otherwise the leader is merely
        // busy.
        let is_congested = (report.is_sending_data && !leader_wait.age.is_zero())
            || reports.borrow().values().any(|it| it.is_sending_data);
        observations.send_replace(LeaderObservations {
            is_congested,
            leader: status.id,
            voter_count: status.members.voters.len(),
            preferred_leaders: leadership.preferred_leaders.clone(),
            stall_timeout: stall_timeout(leadership),
            leader_pending_work: leader_wait.max(undelivered_work(&report)),
            time_since_last_commit: log.term_elapsed.saturating_sub(log.last_commit_at),
            followers: reports.borrow().iter().map(follower).collect(),
            trial_results: None,
        });
    }
}

/// A lagging follower's progress in catching up with the commit index.
#[derive(Debug, Default)]
struct CatchUpProgress {
    replicated_index: Option<u64>,
    last_progress_at: Option<Duration>,
}

impl CatchUpProgress {
    /// Records the follower's replication state. Returns the time of its last progress in catching up, or `None` if it
    /// is not catching up.
    fn record_sample(
        &mut self,
        log: &LogProgress,
        replicated: Option<u64>,
        snapshot: SnapshotProgress,
    ) -> Option<Duration> {
        let has_advanced = std::mem::replace(&mut self.replicated_index, replicated) < replicated;
        if snapshot == SnapshotProgress::Advancing || (has_advanced && replicated < log.committed_index) {
            self.last_progress_at = Some(log.term_elapsed);
        } else if replicated >= log.committed_index && log.last_commit_at == log.term_elapsed {
            self.last_progress_at = None;
        }
        self.last_progress_at
    }
}

/// The progress of the leader's log. Times count from the beginning of the term.
#[derive(Debug, Default)]
struct LogProgress {
    term_elapsed: Duration,
    committed_index: Option<u64>,
    last_commit_at: Duration,
    leadership_confirmed_at: Duration,
    /// The log samples whose last entry is still uncommitted or not yet synced to this node's disk, oldest first.
    samples: VecDeque<LogSample>,
}

#[derive(Debug)]
struct LogSample {
    sampled_at: Duration,
    last_log_index: Option<u64>,
    uncommitted_bytes: u32,
}

impl LogProgress {
    /// Samples the leader's log, and returns the age and size of the oldest backlog that awaits a commit or a disk
    /// sync.
    fn record_sample(&mut self, status: &Status, backlog: Backlog) -> PendingWork {
        self.term_elapsed += SAMPLE_INTERVAL;
        let (committed, bytes) =
            (status.last_committed.map(|id| id.index), saturating::to_u32(backlog.uncommitted_bytes));
        if std::mem::replace(&mut self.committed_index, committed) != committed {
            self.last_commit_at = self.term_elapsed;
        }
        if backlog.is_leadership_confirmed {
            self.leadership_confirmed_at = self.term_elapsed;
        }
        self.samples.truncate(SAMPLES_MAX);
        self.samples.push_back(LogSample {
            sampled_at: self.term_elapsed,
            last_log_index: status.last_log_index,
            uncommitted_bytes: bytes,
        });
        self.samples.retain(|sample| sample.last_log_index > committed.min(status.synced_index));
        let wait = |done: Option<u64>| {
            let oldest = self.samples.iter().find(|sample| sample.last_log_index > done);
            // Include later entries in the pending size, up to one full message, because they may be sent together with
            // the oldest entry.
            let wait = |it: &LogSample| PendingWork {
                age: self.term_elapsed.saturating_sub(it.sampled_at),
                bytes: it.uncommitted_bytes.max(bytes.min(TRIAL_PAYLOAD_BYTES_MAX)),
            };
            oldest.map(wait).unwrap_or_default()
        };
        // The followers can commit without this node's disk for a while, so only half of the local sync delay counts.
        let unsynced = PendingWork { age: wait(status.synced_index).age / 2, bytes: 0 };
        let uncommitted = wait(committed);
        unsynced.max(PendingWork {
            age: uncommitted.age.max(self.term_elapsed.saturating_sub(self.leadership_confirmed_at)),
            ..uncommitted
        })
    }
}
