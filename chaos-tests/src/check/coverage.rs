//! Checks that a run committed enough transactions to be meaningful, since every safety check passes on a cluster that
//! commits nothing.

use std::time::Duration;

use super::{CheckResults, Property};

/// The longest pause between two commits that does not count as an outage. The workloads submit at least every 20 ms.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The minimum percentage of the workloads' running time that must be free of outages.
const ACTIVE_PERCENT_MIN: u32 = 25;
/// The minimum number of commits in a run. A healthy cluster exceeds it within a second.
const COMMITS_MIN: usize = 50;

/// The commits that clients have seen since the workloads began. Times count from the start of the run.
#[derive(Debug, Clone, Copy, Default)]
pub struct CommitActivity {
    started_at: Duration,
    last_commit_at: Duration,
    /// The total time outside of outages.
    active_time: Duration,
    commit_count: usize,
}

impl CommitActivity {
    /// Starts tracking commits for workloads that begin at `started_at`.
    #[must_use]
    pub fn starting_at(started_at: Duration) -> Self {
        Self { started_at, last_commit_at: started_at, ..Self::default() }
    }

    /// Records that a client has learned of a commit.
    pub fn record_commit(&mut self, now: Duration) {
        let pause = now.saturating_sub(self.last_commit_at);
        if pause <= PAUSE_MAX {
            self.active_time += pause;
        }
        self.last_commit_at = now;
        self.commit_count += 1;
    }

    /// Returns whether there were enough commits and enough outage-free time up to `end`.
    #[must_use]
    pub fn is_sufficient(&self, end: Duration) -> bool {
        self.commit_count >= COMMITS_MIN
            && self.active_time * 100 >= end.saturating_sub(self.started_at) * ACTIVE_PERCENT_MIN
    }

    /// Checks coverage for workloads that stop at `end`. Too little activity is reported as undecided, not as a
    /// violation.
    #[must_use]
    pub fn check(&self, end: Duration) -> CheckResults {
        let mut findings = CheckResults::default();
        findings.count_checks(Property::Coverage, self.commit_count);
        if !self.is_sufficient(end) {
            let reason = format!(
                "the cluster was committing for {:.1} s of {:.1} s, with {} commits. A verdict needs {ACTIVE_PERCENT_MIN}% \
                 of the time and {COMMITS_MIN} commits. Leave more time between faults, or raise --duration",
                self.active_time.as_secs_f64(),
                end.saturating_sub(self.started_at).as_secs_f64(),
                self.commit_count
            );
            findings.record_undecided(Property::Coverage, reason);
        }
        findings
    }
}
