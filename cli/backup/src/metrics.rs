//! The metrics of `seriatim backup run`.

use std::fmt;
use std::time::Duration;

use service::metrics::{Metrics, MetricsWriter};

/// Metrics that show how up to date a backup repository is. Times are Unix times, and are zero until the first backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupMetrics {
    /// When the newest complete snapshot began.
    pub last_snapshot_started_at: Duration,
    /// The planned time between two snapshots.
    pub snapshot_interval: Duration,
    /// The start time of the last successful log backup. Every transaction acknowledged before this time can be
    /// restored.
    pub last_log_backup_started_at: Duration,
    /// The planned time between two log backups.
    pub log_backup_interval: Duration,
    /// The last batch that can be restored.
    pub last_restorable_batch: u64,
    /// The incarnation id of the cluster that produced `last_restorable_batch`. `None` before the first backup, or if
    /// the cluster's protocol version is below 6.
    pub incarnation: Option<[u8; 16]>,
    /// The total number of failed snapshot and log backup attempts.
    pub failure_count: u64,
    /// Whether a snapshot has failed with a storage error since the last complete snapshot.
    pub snapshot_storage_failed: bool,
    /// Whether a log backup has failed with a storage error since the last complete log backup.
    pub log_storage_failed: bool,
    /// The number of batches that are missing or corrupt in the log, and could not be copied from any source.
    pub missing_batch_count: u64,
    /// The number of snapshots that cannot be restored, because an object is lost or corrupt.
    pub incomplete_snapshot_count: u64,
    /// Every part of the repository has been reread since this time. Zero before the first complete scrub.
    pub last_scrub_started_at: Duration,
    /// Whether pruning waits for an archive, which is another repository.
    pub is_ignored_as_archive: bool,
    /// Whether a shorter retention of the log awaits the operator's confirmation.
    pub has_unconfirmed_log_retention: bool,
}

impl Metrics for BackupMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let parts = |snapshot, log| {
            [("snapshot", snapshot), ("log", log)].map(|(part, value)| (vec![("part", part.to_owned())], value))
        };
        let help = "Start of the last successful snapshot or log backup, in Unix time; 0 before the first";
        writer.seconds_gauges(
            "backup_success_timestamp",
            help,
            &parts(self.last_snapshot_started_at, self.last_log_backup_started_at),
        )?;
        writer.seconds_gauges(
            "backup_interval",
            "Configured interval between backups",
            &parts(self.snapshot_interval, self.log_backup_interval),
        )?;
        writer.gauge("backup_batch", "Last batch that can be restored", self.last_restorable_batch)?;
        writer.gauge(
            "backup_missing_batches",
            "Batches that are missing or corrupt in the archive",
            self.missing_batch_count,
        )?;
        writer.seconds_gauges(
            "backup_scrub_timestamp",
            "Unix time since which every part of the repository has been reread; 0 before the first scrub",
            &[(Vec::new(), self.last_scrub_started_at)],
        )?;
        writer.counter("backup_failures", "Failed backup attempts", self.failure_count)
    }
}
