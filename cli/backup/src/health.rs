//! The health conditions of `seriatim backup run`.

use std::time::Duration;

use service::health::HealthReport;

use crate::BackupMetrics;

/// A backup is overdue after twice its planned interval plus this margin, which allows for a leader election or a
/// restart.
const OVERDUE_MARGIN: Duration = Duration::from_secs(60);

impl BackupMetrics {
    /// Adds the backup's health conditions to `report`. `now` is the current Unix time.
    pub fn check_health(&self, report: &mut HealthReport, now: Duration) {
        let overdue = |part: &str, time: Duration, interval: Duration| {
            let age = now.saturating_sub(time);
            (!time.is_zero() && age > interval.saturating_mul(2).saturating_add(OVERDUE_MARGIN))
                .then(|| format!("the last {part} began {} s ago. See the process's log for the cause", age.as_secs()))
        };
        report.add_not_ready_condition(
            "no_backup",
            self.last_log_backup_started_at.is_zero().then(|| "no backup is complete yet".to_owned()),
        );
        let storage_failure_message = "the repository's storage failed. Check its free space and the credentials; the process's log has the error";
        let has_failed = self.log_storage_failed || self.snapshot_storage_failed;
        report.add_not_ready_condition("repository_failed", has_failed.then(|| storage_failure_message.to_owned()));
        report.add_not_ready_condition(
            "backup_overdue",
            overdue("successful copy of new batches", self.last_log_backup_started_at, self.log_backup_interval),
        );
        let missing = self.missing_batch_count;
        let incomplete = || {
            format!(
                "the log has no intact copy of {missing} batches, which `seriatim backup list` shows. See \
                 docs/runbooks/archive.md"
            )
        };
        report.add_warning_condition("archive_gap", (missing > 0).then(incomplete));
        let count = self.incomplete_snapshot_count;
        let corrupt = || {
            format!(
                "{count} of the snapshots cannot be restored, because an object is lost or corrupt. See docs/runbooks/archive.md"
            )
        };
        report.add_warning_condition("snapshot_corrupt", (count > 0).then(corrupt));
        let ignored = "this repository lets the nodes prune nothing, because the ledger has recorded another archive, or \
                       this one has been moved or has lost ids/. See docs/runbooks/archive.md#move-the-archive";
        report.add_warning_condition("not_the_archive", self.is_ignored_as_archive.then(|| ignored.to_owned()));
        let unconfirmed = "--keep-log is shorter than the repository's setting, which stays in effect. To delete the older batches, \
                           start the process once with `--accept-lost old-batches`";
        report.add_warning_condition(
            "retention_unconfirmed",
            self.has_unconfirmed_log_retention.then(|| unconfirmed.to_owned()),
        );
        report.add_warning_condition(
            "snapshot_overdue",
            overdue("complete snapshot", self.last_snapshot_started_at, self.snapshot_interval),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_ready_only_while_the_repository_is_current() {
        let seconds = Duration::from_secs;
        let current = BackupMetrics {
            last_snapshot_started_at: seconds(1_000),
            snapshot_interval: seconds(3_600),
            last_log_backup_started_at: seconds(1_000),
            log_backup_interval: seconds(10),
            ..BackupMetrics::default()
        };
        for (metrics, now, expected) in [
            (BackupMetrics::default(), 1_000, &["no_backup"][..]),
            (current, 1_050, &[]),
            (BackupMetrics { snapshot_storage_failed: true, ..current }, 1_050, &["repository_failed"]),
            (current, 1_100, &["backup_overdue"]),
            (
                BackupMetrics { last_log_backup_started_at: seconds(9_000), ..current },
                9_000,
                &["snapshot_overdue"],
            ),
        ] {
            let mut report = HealthReport::default();
            metrics.check_health(&mut report, seconds(now));
            assert_eq!(report.active_conditions().map(|condition| condition.name).collect::<Vec<_>>(), expected);
        }
    }
}
