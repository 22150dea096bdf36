//! The health conditions of a process, such as a full disk. One list of conditions drives the process's readiness
//! probe, status, log and metrics (docs/operating/health.md).
//!
//! ```text
//! ProcessHealth (certificate, disks, log, connections) ─┐
//!                                 the role's own checks ─┴─► HealthReport ─► probes, metrics, log
//! ```
//!
//! Health conditions are informational. A server never refuses peer traffic or an admin command because its process is
//! not ready.

mod report;
mod certificate;
mod disk;
mod incidents;
mod process;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use disk::{DiskSpace, create_unnamed_file};
pub(crate) use incidents::IncidentCounter;
pub use process::ProcessHealth;
pub use report::{HealthCondition, HealthReport, Severity};

/// The interval at which health conditions are checked for changes to log.
const HEALTH_CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Produces health reports by combining the checks common to all processes with role-specific checks. Clones share
/// their state.
#[derive(Clone)]
pub struct HealthMonitor {
    process_health: ProcessHealth,
    role_specific_health_check: Arc<dyn Fn(&mut HealthReport) + Send + Sync>,
}

impl fmt::Debug for HealthMonitor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("HealthMonitor").field(&self.process_health).finish()
    }
}

impl HealthMonitor {
    /// Creates a monitor. `role_checks` adds the conditions of the process's role. The callback runs for every probe,
    /// so it must not block.
    pub fn new(process: ProcessHealth, role_checks: impl Fn(&mut HealthReport) + Send + Sync + 'static) -> Self {
        Self { process_health: process, role_specific_health_check: Arc::new(role_checks) }
    }

    /// Runs the common and role-specific health checks, and returns the resulting report.
    pub fn report(&self) -> HealthReport {
        let mut report = self.process_health.report();
        (self.role_specific_health_check)(&mut report);
        report
    }

    pub(crate) const fn process_health(&self) -> &ProcessHealth {
        &self.process_health
    }

    /// Logs each condition once when it is raised and once when it clears. Never returns.
    pub async fn log_changes(self) {
        let (mut logged, mut has_been_ready) = (BTreeSet::new(), false);
        loop {
            tokio::time::sleep(HEALTH_CHANGE_POLL_INTERVAL).await;
            let report = self.report();
            has_been_ready |= report.is_ready();
            for HealthCondition { name, severity, message } in
                report.active_conditions().filter(|it| !logged.contains(it.name))
            {
                match severity {
                    Severity::Warning => tracing::warn!(condition = name, "{message}"),
                    Severity::NotReady if has_been_ready => tracing::warn!(condition = name, "not ready: {message}"),
                    // Log at info level, because it is normal not to be ready during startup.
                    Severity::NotReady => tracing::info!(condition = name, "not ready yet: {message}"),
                }
            }
            let active: BTreeSet<&str> = report.active_conditions().map(|condition| condition.name).collect();
            for name in logged.difference(&active) {
                tracing::info!(condition = name, "a health condition has cleared");
            }
            logged = active;
        }
    }
}
