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
use tokio::time::{Instant, sleep};

use super::decision::{
    FollowerObservation, LeaderAction, LeaderObservations, PendingWork, TRIAL_BYTES_MAX, TrialPlan, decide,
};
use super::trial::{self, WaitReport};
use super::{Leadership, stall_timeout};
use crate::network::shared_link_transfer_time;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of log samples retained while entries wait to commit. The limit covers several minutes of
/// sampling.
const SAMPLES_MAX: usize = 1_024;
/// A node that is deposed as leader twice within this interval is demoted, so that it avoids leading for a while.
const DEPOSED_INTERVAL_MIN: Duration = Duration::from_secs(60);

type WaitReports = watch::Sender<BTreeMap<NodeId, WaitReport>>;

/// Monitors each term in which this node leads. Returns when the sequencer stops.
pub(super) async fn run(leadership: &Leadership) {
    let mut leader_changes = leadership.sequencer.watch_leadership();
    let mut deposed_at = None::<Instant>;
    while let Ok(began) = leader_changes.wait_for(|now| now.role == RaftRole::Leader).await.map(|now| *now) {
        let (reports, observations) = (WaitReports::default(), watch::Sender::default());
        let transfers = leadership.sequencer.watch_transfers();
        // Cancelling these branches is safe, because their state applies only to the term that has ended.
        tokio::select! {
            biased;
            _ = leader_changes.wait_for(|now| *now != began) => {}
            () = poll_followers(leadership, &reports) => {}
            () = sample(leadership, &reports, &observations) => {}
            () = supervise(leadership, began.term, &observations) => {}
        }
        // Demote a node that is deposed twice in quick succession, because it would keep the cluster from having a
        // stable leader.
        let was_deposed = transfers.has_changed().is_ok_and(|has_handed_over| !has_handed_over);
        if was_deposed && deposed_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < DEPOSED_INTERVAL_MIN) {
            leadership
                .demotion
                .set(leadership, Some(TrialPlan { bytes: 0, time_limit: stall_timeout(leadership) * 2 }));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Tests the voters' replication speed whenever the leader stalls, and steps down if another voter would lead better.
/// Never returns.
async fn supervise(leadership: &Leadership, term: u64, observations: &watch::Sender<LeaderObservations>) {
    let mut samples = observations.subscribe();
    while samples.changed().await.is_ok() {
        let LeaderAction::RunTrial(plan) = decide(&samples.borrow()) else { continue };
        let trial = Some(trial::run(leadership, plan).await);
        // Wait for fresh samples, because a cluster-wide stall may have ended while the voters exchanged test data.
        sleep(SAMPLE_INTERVAL * 2).await;
        let observed = LeaderObservations { trial, ..samples.borrow().clone() };
        tracing::debug!(?plan, ?observed, "the voters have run a trial");
        if let LeaderAction::HandOver(successor) = decide(&observed) {
            step_down(leadership, term, successor, plan, observed.longest_wait()).await;
            break;
        }
        // Pause before testing the voters again. The pause is shorter for a small test payload, which takes little
        // bandwidth from real replication.
        sleep(plan.time_limit.min(shared_link_transfer_time(plan.bytes))).await;
    }
    std::future::pending().await
}

async fn step_down(leadership: &Leadership, term: u64, successor: NodeId, plan: TrialPlan, wait: PendingWork) {
    tracing::warn!(
        successor,
        "giving up leadership, because work has waited for {:.1?} and another voter can commit it",
        wait.time
    );
    let time_limit = plan.time_limit.max(leadership.sequencer.options().vote_time());
    leadership.demotion.set(leadership, Some(TrialPlan { time_limit, ..plan }));
    leadership.sequencer.resign(term, successor).await;
}

/// Polls each voter independently for its delivery delays. Never returns.
async fn poll_followers(leadership: &Leadership, reports: &WaitReports) {
    loop {
        let members = leadership.sequencer.status().members;
        let poll = async |node: NodeId| {
            while leadership.sequencer.watch().borrow().members == members {
                let report = if node == leadership.sequencer.id() {
                    None
                } else {
                    WaitReport::fetch(leadership, node, stall_timeout(leadership)).await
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
async fn sample(leadership: &Leadership, reports: &WaitReports, observations: &watch::Sender<LeaderObservations>) {
    let (mut log, mut catch_ups) = (LogProgress::default(), BTreeMap::<NodeId, CatchUpProgress>::new());
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let status = leadership.sequencer.status();
        let leader_wait = log.sample(&status, leadership.sequencer.backlog());
        // Cap reported delays at the age of the term, because this leader is not responsible for earlier delays.
        let clamp_to_term = |ms: u32| Duration::from_millis(ms.into()).min(log.now);
        let undelivered = |report: &WaitReport| PendingWork {
            time: clamp_to_term(report.undelivered_ms),
            bytes: report.undelivered_bytes,
        };
        let follower = |(node, report): (&NodeId, &WaitReport)| {
            let (disconnected, replicated) =
                (clamp_to_term(report.disconnected_ms), status.replicated.get(node).copied().flatten());
            let snapshot = leadership.sequencer.snapshot_progress(*node, stall_timeout(leadership));
            let advanced_at = catch_ups.entry(*node).or_default().sample(&log, replicated, snapshot);
            let is_unchecked = is_injected(InjectedBug::SharedFaultDeposesLeader);
            let needs_snapshot = snapshot != SnapshotProgress::NotNeeded && !is_unchecked;
            let is_catching_up =
                advanced_at.is_some_and(|at| log.now < at + stall_timeout(leadership)) && !is_unchecked;
            (
                *node,
                FollowerObservation {
                    undelivered: undelivered(report),
                    disconnected_for: disconnected,
                    replicated,
                    needs_snapshot,
                    is_catching_up,
                },
            )
        };
        let report = WaitReport::measure(leadership, status.id);
        // The leader's own traffic indicates congestion only if work is also waiting. Otherwise the leader is merely
        // busy.
        let is_congested =
            (report.is_sending && !leader_wait.time.is_zero()) || reports.borrow().values().any(|it| it.is_sending);
        observations.send_replace(LeaderObservations {
            is_congested,
            leader: status.id,
            voter_count: status.members.voters.len(),
            preferred_leaders: leadership.preferred_leaders.clone(),
            stall_timeout: stall_timeout(leadership),
            leader_wait: leader_wait.max(undelivered(&report)),
            since_last_commit: log.now.saturating_sub(log.committed_at),
            followers: reports.borrow().iter().map(follower).collect(),
            trial: None,
        });
    }
}

/// A lagging follower's progress in catching up with the commit index.
#[derive(Debug, Default)]
struct CatchUpProgress {
    replicated: Option<u64>,
    advanced_at: Option<Duration>,
}

impl CatchUpProgress {
    /// Records the follower's replication state. Returns the time of its last progress in catching up, or `None` if it
    /// is not catching up.
    fn sample(&mut self, log: &LogProgress, replicated: Option<u64>, snapshot: SnapshotProgress) -> Option<Duration> {
        let has_advanced = std::mem::replace(&mut self.replicated, replicated) < replicated;
        if snapshot == SnapshotProgress::Advancing || (has_advanced && replicated < log.committed) {
            self.advanced_at = Some(log.now);
        } else if replicated >= log.committed && log.committed_at == log.now {
            self.advanced_at = None;
        }
        self.advanced_at
    }
}

/// The progress of the leader's log. Times count from the beginning of the term.
#[derive(Debug, Default)]
struct LogProgress {
    now: Duration,
    committed: Option<u64>,
    committed_at: Duration,
    confirmed_at: Duration,
    /// The log samples whose last entry is still uncommitted or not yet synced to this node's disk, oldest first.
    samples: VecDeque<LogSample>,
}

#[derive(Debug)]
struct LogSample {
    at: Duration,
    last_log: Option<u64>,
    uncommitted_bytes: u32,
}

impl LogProgress {
    /// Samples the leader's log, and returns the age and size of the oldest backlog that awaits a commit or a disk
    /// sync.
    fn sample(&mut self, status: &Status, backlog: Backlog) -> PendingWork {
        self.now += SAMPLE_INTERVAL;
        let (committed, bytes) = (status.committed.map(|id| id.index), saturating::to_u32(backlog.bytes));
        if std::mem::replace(&mut self.committed, committed) != committed {
            self.committed_at = self.now;
        }
        if backlog.is_confirmed {
            self.confirmed_at = self.now;
        }
        self.samples.truncate(SAMPLES_MAX);
        self.samples.push_back(LogSample { at: self.now, last_log: status.last_log, uncommitted_bytes: bytes });
        self.samples.retain(|sample| sample.last_log > committed.min(status.synced));
        let wait = |done: Option<u64>| {
            let oldest = self.samples.iter().find(|sample| sample.last_log > done);
            // Include later entries in the pending size, up to one full message, because they may be sent together with
            // the oldest entry.
            let wait = |it: &LogSample| PendingWork {
                time: self.now.saturating_sub(it.at),
                bytes: it.uncommitted_bytes.max(bytes.min(TRIAL_BYTES_MAX)),
            };
            oldest.map(wait).unwrap_or_default()
        };
        // The followers can commit without this node's disk for a while, so only half of the local sync delay counts.
        let unsynced = PendingWork { time: wait(status.synced).time / 2, bytes: 0 };
        let uncommitted = wait(committed);
        unsynced
            .max(PendingWork { time: uncommitted.time.max(self.now.saturating_sub(self.confirmed_at)), ..uncommitted })
    }
}
