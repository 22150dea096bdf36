//! The diagnostics that `seriatim doctor` reads through one node: every member's status, and the latest reports from
//! the backup process and the provers.
//!
//! Reports are held in memory only. Each process repeats its report every few seconds, so a restarted node soon has one
//! again.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use proto::{Problem, ProblemKind, wire};
use seams::saturating;
use seams::sync::Mutex;
use service::health::HealthReport;
use tokio::time::{Instant, timeout};

use super::Api;

/// How often a backup process reports to the nodes.
pub const BACKUP_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a report after which a backup process is considered stopped. It allows for several lost reports.
pub const BACKUP_REPORT_AGE_MAX: Duration = Duration::from_secs(30);
/// How long a member may take to send its status.
const MEMBER_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest status report from a backup process, and its arrival time. If several processes report, the one with the
/// newest backup is used.
#[derive(Debug, Default)]
pub(super) struct BackupReports(Mutex<Option<(wire::BackupReport, Instant)>>);

impl BackupReports {
    /// Stores a backup process's report, unless a process with a more recent backup is still reporting.
    fn add(&self, mut report: wire::BackupReport, now: Instant) {
        let mut stored_report = self.lock();
        if let Some((earlier, received)) = &*stored_report
            && earlier.complete_until_ms > report.complete_until_ms
        {
            if now.duration_since(*received) <= BACKUP_REPORT_AGE_MAX {
                return;
            }
            // Carry over the last known backup, because a restarted backup process reports none until it completes a
            // new backup.
            if report.complete_until_ms == 0 {
                (report.complete_until_ms, report.batch) = (earlier.complete_until_ms, earlier.batch);
            }
        }
        *stored_report = Some((report, now));
    }

    fn latest(&self, now: Instant) -> Option<wire::BackupReport> {
        let (report, received) = self.lock().clone()?;
        Some(wire::BackupReport { age_ms: duration_to_millis(now.duration_since(received)), ..report })
    }

    fn lock(&self) -> MutexGuard<'_, Option<(wire::BackupReport, Instant)>> {
        self.0.lock()
    }
}

/// The latest report of each configured prover, and when it arrived.
#[derive(Debug, Default)]
pub(super) struct ProverReports(Mutex<BTreeMap<ledger::Party, (wire::ProverReport, Instant)>>);

impl ProverReports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ledger::Party, (wire::ProverReport, Instant)>> {
        self.0.lock()
    }
}

impl Api {
    /// Records the state of a prover, if its key is configured.
    pub(crate) fn record_prover_report(&self, report: wire::ProverReport) -> Result<(), Problem> {
        let configured_keys = self.replica()?.state().configuration().provers.keys;
        let mut reports = self.0.prover_reports.lock();
        reports.insert(proto::convert::decode_canonical("key", &report.key)?, (report, Instant::now()));
        reports.retain(|key, _| configured_keys.contains(key));
        Ok(())
    }

    pub(crate) fn prover_reports(&self) -> Vec<wire::ProverReport> {
        let reports = self.0.prover_reports.lock().clone().into_values();
        reports
            .map(|(report, received)| wire::ProverReport { age_ms: duration_to_millis(received.elapsed()), ..report })
            .collect()
    }

    /// Records the state of a backup process.
    ///
    /// # Errors
    /// Fails if the reporting process backs up another cluster.
    pub fn record_backup_report(&self, report: wire::BackupReport) -> Result<(), Problem> {
        self.require_initialized()?;
        if report.complete_until_ms > 0 && report.incarnation != self.incarnation_bytes() {
            return Err(Problem::bad_request("incarnation", "belongs to another cluster: correct --endpoint"));
        }
        self.0.backup_reports.add(report, Instant::now());
        Ok(())
    }

    /// The latest report of a backup process, if any has arrived since the node started.
    pub(crate) fn backup_report(&self) -> Option<wire::BackupReport> {
        self.0.backup_reports.latest(Instant::now())
    }

    /// The status of every member, or the reason why this node cannot get it.
    ///
    /// # Errors
    /// Fails while the node is starting, or if it does not belong to a cluster.
    pub async fn cluster_status(&self) -> Result<wire::ClusterStatus, Problem> {
        self.require_initialized()?;
        let local_status = &self.node_status().await?;
        let members = local_status.members.iter().map(|member| async move {
            let status = if member.node == local_status.node {
                Ok(local_status.clone())
            } else {
                let timed_out = |_elapsed| Err(Problem::new(ProblemKind::Timeout, "it did not respond"));
                timeout(MEMBER_STATUS_TIMEOUT, self.fetch_member_status(member.node)).await.unwrap_or_else(timed_out)
            };
            wire::MemberStatus {
                member: Some(member.clone()),
                problem: status.as_ref().err().map(|problem| problem.message.clone()).unwrap_or_default(),
                status: status.ok(),
            }
        });
        Ok(wire::ClusterStatus { node: local_status.node, members: join_all(members).await })
    }

    /// Returns the health summary that any client may read. It omits the backup repository and the backup process's
    /// messages.
    pub(crate) fn overview(&self) -> Result<wire::NodeOverview, Problem> {
        let backup = self.backup_report();
        Ok(wire::NodeOverview {
            cluster: Some(self.cluster_info()?),
            conditions: self.health_details().conditions,
            backup_batch: backup.as_ref().map(|report| report.batch),
            is_backup_failing: backup.is_some_and(|it| {
                it.age_ms > duration_to_millis(BACKUP_REPORT_AGE_MAX)
                    || it.health.is_some_and(|health| !health.conditions.is_empty())
            }),
        })
    }

    /// Returns this node's health in machine-readable form.
    pub(super) fn health_details(&self) -> wire::HealthDetails {
        let details = health_details(&self.health_monitor().report(), self.channels().identity());
        wire::HealthDetails { validator_lists: self.channels().validator_lists.to_wire(), ..details }
    }
}

/// Builds the wire message with a process's active health conditions and its TLS state.
#[must_use]
pub fn health_details(report: &HealthReport, identity: Option<&tls::Identity>) -> wire::HealthDetails {
    let conditions = report
        .active_conditions()
        .map(|it| wire::HealthCondition { name: it.name.to_owned(), message: it.message.to_owned() });
    let expires = identity.and_then(tls::Identity::expires);
    wire::HealthDetails {
        conditions: conditions.collect(),
        certificate_expires_ms: expires
            .map(|at| duration_to_millis(at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())),
        revocation_list: identity.and_then(tls::Identity::revocation_status).map(|status| status.lists.id()),
        requires_client_certificate: identity.is_some_and(tls::Identity::requires_client_certificate),
        validator_lists: Vec::new(),
    }
}

/// Converts a duration to whole milliseconds for the wire format, saturating at `u64::MAX`.
#[must_use]
pub fn duration_to_millis(time: Duration) -> u64 {
    saturating::millis(time)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_older_backup_is_reported_only_after_the_more_current_process_stops_reporting() {
        let (reports, start) = (BackupReports::default(), Instant::now());
        assert_eq!(reports.latest(start), None);
        // Each row is (time in seconds, reported backup time, (expected backup time, expected report age in
        // milliseconds)).
        for (second, reported, expected) in
            [(0, 0, (0, 0)), (5, 900, (900, 0)), (10, 400, (900, 5_000)), (36, 400, (400, 0)), (70, 0, (400, 0))]
        {
            let now = start + Duration::from_secs(second);
            reports.add(wire::BackupReport { complete_until_ms: reported, ..Default::default() }, now);
            let latest = reports.latest(now).unwrap();
            assert_eq!((latest.complete_until_ms, latest.age_ms), expected, "at {second} s");
        }
    }
}
