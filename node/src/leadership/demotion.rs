//! Prevents a node that has stepped down from leading again while its fault lasts.
//!
//! A demoted node declines leadership offers, and campaigns only as a last resort. The demotion ends once the node can
//! replicate test data to a majority in time. That test does not detect every fault, so the delay before it grows with
//! each demotion.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use sequencer::LEADERSHIP_BACKOFF_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::decision::ReplicationTrialPlan;
use super::{Leadership, trial};

/// The delay before a demoted node first checks whether it has recovered. The delay quadruples with each further
/// demotion, up to [`LEADERSHIP_BACKOFF_MAX`].
const RECOVERY_CHECK_DELAY_INITIAL: Duration = Duration::from_secs(5);
/// The interval at which a demoted node repeats a failed recovery check.
const RECOVERY_CHECK_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Tracks whether this node is demoted, meaning that it avoids leading after it failed as the leader. While demoted, it
/// stores the size and time limit of the replication test that the node must pass to recover.
#[derive(Debug, Default)]
pub(crate) struct Demotion(watch::Sender<Option<ReplicationTrialPlan>>);

impl Demotion {
    pub(super) fn is_active(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(super) fn set_demoted(&self, leadership: &Leadership, recovery_trial: Option<ReplicationTrialPlan>) {
        let recovery_trial = recovery_trial.filter(|_| !is_injected(InjectedBug::FailedLeaderReturns));
        leadership.sequencer.set_last_resort_candidate(recovery_trial.is_some());
        self.0.send_replace(recovery_trial);
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.is_active().then(|| {
            "this node gave up leadership because work did not commit, and avoids leading until it has recovered. Check \
             its CPU, its disk, and the connections between it and the other voters, including firewalls, bandwidth \
             and MTU"
                .to_owned()
        })
    }

    /// Checks periodically whether this node has recovered after failing as the leader, and then allows it to lead
    /// again. Never returns.
    pub(super) async fn run_recovery_checks(&self, leadership: &Leadership) {
        let (mut plans, mut wait, mut recovered_at) =
            (self.0.subscribe(), RECOVERY_CHECK_DELAY_INITIAL, Instant::now());
        while plans.wait_for(Option::is_some).await.is_ok() {
            if recovered_at.elapsed() > LEADERSHIP_BACKOFF_MAX {
                wait = RECOVERY_CHECK_DELAY_INITIAL;
            }
            sleep(wait).await;
            while self.has_recovered(leadership).await != Some(true) {
                sleep(RECOVERY_CHECK_RETRY_INTERVAL).await;
            }
            self.set_demoted(leadership, None);
            (wait, recovered_at) = (LEADERSHIP_BACKOFF_MAX.min(wait * 4), Instant::now());
        }
    }

    async fn has_recovered(&self, leadership: &Leadership) -> Option<bool> {
        let plan = (*self.0.borrow())?;
        let results = trial::run_on_all_voters(leadership, plan).await;
        let status = leadership.sequencer.status();
        // Stay demoted until the current leader has committed an entry in its term. Until then, that leader may have
        // the same fault as this node.
        let has_leader = leadership.sequencer.has_active_leader() && status.last_committed?.term == status.term;
        Some(has_leader && results.reachable_voter_count(status.id) * 2 > status.members.voters.len())
    }
}
