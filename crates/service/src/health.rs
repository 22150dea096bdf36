//! Health conditions. Each role has one list of them, which feeds its readiness probe, status, log and metrics
//! (docs/operating/health.md).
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

pub(crate) use disk::DiskSpace;
pub(crate) use incidents::IncidentCounter;
pub use process::ProcessHealth;
pub use report::{Condition, HealthReport, Severity};

/// How often the conditions are compared with those that were logged last.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The source of a role's health reports. Clones share it.
#[derive(Clone)]
pub struct HealthMonitor {
    process: ProcessHealth,
    role_checks: Arc<dyn Fn(&mut HealthReport) + Send + Sync>,
}

impl fmt::Debug for HealthMonitor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("HealthMonitor").field(&self.process).finish()
    }
}

impl HealthMonitor {
    /// Creates a monitor. `role_checks` adds the conditions of the process's role. The callback runs for every probe,
    /// so it must not block.
    pub fn new(process: ProcessHealth, role_checks: impl Fn(&mut HealthReport) + Send + Sync + 'static) -> Self {
        Self { process, role_checks: Arc::new(role_checks) }
    }

    /// The current conditions: those of the process, then those of its role.
    pub fn report(&self) -> HealthReport {
        let mut report = self.process.report();
        (self.role_checks)(&mut report);
        report
    }

    pub(crate) const fn process(&self) -> &ProcessHealth {
        &self.process
    }

    /// Logs each condition once when it is raised and once when it clears. Never returns.
    pub async fn log_changes(self) {
        let (mut logged, mut has_been_ready) = (BTreeSet::new(), false);
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            let report = self.report();
            has_been_ready |= report.is_ready();
            for Condition { name, severity, message } in
                report.active_conditions().filter(|it| !logged.contains(it.name))
            {
                match severity {
                    Severity::Warning => tracing::warn!(condition = name, "{message}"),
                    Severity::NotReady if has_been_ready => tracing::warn!(condition = name, "not ready: {message}"),
                    // Not being ready is normal during startup.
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
