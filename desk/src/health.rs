//! The desk's health conditions (docs/operating/health.md).

use std::sync::Arc;
use std::time::Duration;

use service::health::{HealthMonitor, ProcessHealth};

use crate::desk::Desk;

/// How long the desk may be out of contact with the ledger before it reports that it is not ready. This is longer than
/// a leader election plus a failover. An idle desk polls the ledger every second.
const LEDGER_CONTACT_TIMEOUT: Duration = Duration::from_secs(12);

impl Desk {
    /// Creates a health monitor that reports the desk's conditions in addition to the process's.
    pub fn health_monitor(self: &Arc<Self>, process: ProcessHealth) -> HealthMonitor {
        let desk = Arc::clone(self);
        HealthMonitor::new(process, move |report| {
            let outage = desk.engine.not_ready_reason();
            let (starting, outage) = if desk.engine.has_started() { (None, outage) } else { (outage, None) };
            report.add_not_ready_condition("starting", starting);
            report.add_not_ready_condition("ledger_unreachable", outage.or_else(|| desk.lost_contact_reason()));
            let log_failure_message =
                "the access log cannot be written, so instructions are refused. See the desk's log for the cause";
            report.add_not_ready_condition(
                "access_log_failed",
                desk.access_log.has_failed_recently().then(|| log_failure_message.to_owned()),
            );
            desk.proof_alarms.check_health(report);
            desk.signing_policy_monitor.check_health(report);
        })
    }

    /// Returns an explanation if the desk has been out of contact with the ledger for longer than a failover takes.
    pub(crate) fn lost_contact_reason(&self) -> Option<String> {
        let silence = self.engine.follower().time_since_contact();
        (silence > LEDGER_CONTACT_TIMEOUT).then(|| {
            format!(
                "the desk has not been able to follow the ledger for {} s: check that its nodes are ready",
                silence.as_secs()
            )
        })
    }
}
