//! Deletes backup data that is not needed to restore any point in time within `--keep`. Deletion takes two steps.
//!
//! A snapshot first *expires*: its manifest moves to `expired/`, and it can still be read. After a grace period the
//! manifest is deleted, and with it the chunks and the log that nothing else needs. Neither step touches what a reader
//! has pinned.
//!
//! No single clock is trusted: data counts as old only if both the local clock and the ledger's clock agree. Both
//! clocks may be on one machine, so the longest pause between snapshots is also excluded from the age if that pause is
//! unusually long.
//!
//! When the storage is full, there is no grace period and no pause is excluded, because no backup can be stored until
//! data is deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use ledger::coverage::BatchSet;
use node::backup::BackupManifest;
use seams::saturating;

use crate::guards::Safeguard;
use crate::snapshots::{CHUNKS_DIRECTORY, SnapshotName, chunk_names};
use crate::{BackupPlan, LogRetention, Repository, RepositoryFault};

pub(crate) const EXPIRED_SNAPSHOTS_DIRECTORY: &str = "expired";
/// The maximum grace period of an expired snapshot, chosen to be longer than a restore takes.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);
/// The shortest retention period (`--keep`) for which expired snapshots get a grace period before deletion. Shorter
/// periods are meant for experiments.
const RETENTION_WITH_GRACE_PERIOD_MIN: Duration = Duration::from_secs(60);
/// The maximum plausible difference between the local clock and the ledger's clock.
const CLOCK_SKEW_MAX_MS: u64 = 3_600_000;

/// Simultaneous readings of the local clock and the ledger's clock, in milliseconds of Unix time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReadings {
    pub(crate) local_ms: u64,
    pub(crate) ledger_ms: u64,
}

impl ClockReadings {
    pub(crate) fn earlier_reading_ms(self) -> u64 {
        match (Safeguard::LocalClockAgeCheck.is_enabled(), Safeguard::LedgerClockAgeCheck.is_enabled()) {
            (true, true) => self.local_ms.min(self.ledger_ms),
            (true, false) => self.local_ms,
            (false, _) => self.ledger_ms,
        }
    }
}

pub(crate) fn saturating_millis(duration: Duration) -> u64 {
    saturating::millis(duration)
}

/// How long a snapshot can still be read after it has expired.
pub(crate) fn grace_period(retention: Duration) -> Duration {
    if retention < RETENTION_WITH_GRACE_PERIOD_MIN { Duration::ZERO } else { GRACE_PERIOD_MAX.min(retention / 2) }
}

/// Whether the storage accepts new objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StorageSpaceStatus {
    Available,
    Full,
}

/// Computes the age of backup data for retention. If the longest gap between snapshots is unusually long, it is
/// excluded from the age, because it may be a clock jump.
#[derive(Debug)]
struct BackupAgeCalculator {
    now_ms: u64,
    /// The end of the longest pause between snapshots, in milliseconds of Unix time.
    longest_snapshot_gap_end_ms: u64,
    excluded_snapshot_gap_ms: u64,
}

impl BackupAgeCalculator {
    /// Creates an age calculator from the snapshot times.
    ///
    /// The longest gap between snapshots is treated as a clock jump if it is longer than twice `interval` and longer
    /// than every other gap. Comparing with the other gaps allows for backups that cron runs less often than
    /// `interval`.
    fn new(now_ms: u64, mut snapshots_ms: Vec<u64>, interval: Duration) -> Self {
        // Include the pause from the newest snapshot until now, because the clocks may have jumped while that snapshot
        // was taken.
        snapshots_ms.push(now_ms);
        snapshots_ms.sort_unstable();
        let mut pauses: Vec<_> = snapshots_ms.windows(2).map(|pair| (pair[1] - pair[0], pair[1])).collect();
        pauses.sort_unstable();
        let (longest_ms, pause_end_ms) =
            pauses.pop().filter(|_| Safeguard::ClockJumpTolerance.is_enabled()).unwrap_or_default();
        let usual_ms =
            pauses.pop().map_or(0, |(length_ms, _)| length_ms).max(saturating_millis(interval).saturating_mul(2));
        Self {
            now_ms,
            longest_snapshot_gap_end_ms: pause_end_ms,
            excluded_snapshot_gap_ms: if longest_ms > usual_ms { longest_ms } else { 0 },
        }
    }

    /// Returns the cut-off time, in Unix milliseconds, before which data is at least `age` old. A suspected clock jump
    /// does not count towards the age.
    fn cutoff_ms(&self, age: Duration) -> u64 {
        let time_ms = self.now_ms.saturating_sub(saturating_millis(age));
        if time_ms < self.longest_snapshot_gap_end_ms {
            time_ms.saturating_sub(self.excluded_snapshot_gap_ms)
        } else {
            time_ms
        }
    }
}

/// Returns when a snapshot was taken, in Unix milliseconds. This is its recorded start time or the log time of its last
/// batch, whichever is later. A start time in the future is ignored.
fn snapshot_time_ms(snapshot: &SnapshotName, manifest: Option<&BackupManifest>, clocks: ClockReadings) -> u64 {
    let is_plausible = snapshot.taken_at_ms <= clocks.local_ms.max(clocks.ledger_ms).saturating_add(CLOCK_SKEW_MAX_MS);
    let last_batch_ms = manifest.map_or(0, |manifest| manifest.head().log_time.unix_millis());
    if is_plausible { snapshot.taken_at_ms.max(last_batch_ms) } else { last_batch_ms }
}

impl Repository {
    /// Removes the data that is not needed to restore any time within the plan's retention period. Returns the number
    /// of snapshots that expired.
    pub(crate) async fn enforce_retention(
        &self,
        plan: &BackupPlan,
        clocks: ClockReadings,
        space: StorageSpaceStatus,
    ) -> Result<usize, RepositoryFault> {
        let pinned_snapshots = self.pinned_snapshots().await?;
        let Some(retention) = plan.retention else { return Ok(0) };
        if clocks.local_ms.abs_diff(clocks.ledger_ms) > CLOCK_SKEW_MAX_MS {
            tracing::warn!(
                ?clocks,
                "this machine's clock differs from the ledger's, so retention uses the earlier time. Correct the \
                 clock that is wrong"
            );
        }
        let mut snapshots = Vec::new();
        for snapshot in self.snapshots().await? {
            let manifest = self.intact_manifest(&snapshot).await?;
            snapshots.push((snapshot, snapshot_time_ms(&snapshot, manifest.as_ref(), clocks), manifest));
        }
        let times = snapshots
            .iter()
            .filter(|_| space == StorageSpaceStatus::Available)
            .map(|(_, time_ms, _)| *time_ms)
            .collect();
        let age_calculator = BackupAgeCalculator::new(clocks.earlier_reading_ms(), times, plan.snapshot_interval);
        // Retain the last intact snapshot before the retention period, because a restore to the start of that period
        // needs it.
        let old_count =
            snapshots.iter().take_while(|(_, time_ms, _)| *time_ms <= age_calculator.cutoff_ms(retention)).count();
        let unneeded_count =
            snapshots[..old_count].iter().rposition(|(.., manifest)| manifest.is_some()).unwrap_or_default();
        // Retain snapshots that backfill has not searched yet, because they may hold the only copy of batches that are
        // missing from the archive.
        let unsearched_snapshots = match (plan.log_retention, space) {
            (Some(_), StorageSpaceStatus::Available) => {
                let stored =
                    self.list_log(0).await?.batches().difference(&self.scrub_record().await?.log_damage.absent);
                let first_required = self.first_required_batch(plan.log_retention, &stored, clocks.local_ms).await?;
                self.unsearched_snapshots(self, &BatchSet::from(first_required..=u64::MAX).difference(&stored)).await?
            }
            _ => Vec::new(),
        };
        let is_deletable = |snapshot: &SnapshotName| {
            pinned_snapshots.first().is_none_or(|oldest| snapshot < oldest)
                && unsearched_snapshots.iter().all(|(other, _)| other != snapshot)
        };
        let expiring_snapshots: Vec<_> =
            snapshots[..unneeded_count].iter().filter(|(snapshot, ..)| is_deletable(snapshot)).collect();
        if expiring_snapshots.len() < unneeded_count {
            tracing::info!(
                snapshots = unneeded_count - expiring_snapshots.len(),
                "retaining old snapshots for a running restore, verification or backfill"
            );
        }
        for (snapshot, _, manifest) in &expiring_snapshots {
            if let Some(manifest) = manifest.as_ref().filter(|_| space == StorageSpaceStatus::Available) {
                let content = [&clocks.ledger_ms.to_le_bytes()[..], manifest.to_json().to_string().as_bytes()].concat();
                self.put(&snapshot.path_in(EXPIRED_SNAPSHOTS_DIRECTORY), content).await?;
            }
            self.delete(vec![snapshot.path()]).await?;
        }
        let grace = if Safeguard::GracePeriod.is_enabled() && space == StorageSpaceStatus::Available {
            grace_period(retention)
        } else {
            Duration::ZERO
        };
        for snapshot in self.snapshots_in(EXPIRED_SNAPSHOTS_DIRECTORY).await?.into_iter().filter(is_deletable) {
            let expiry_record = RepositoryFault::skip_if_corrupt(self.expiry_time_and_manifest(&snapshot).await)?;
            if grace.is_zero()
                || expiry_record.is_none_or(|(expired_at_ms, _)| expired_at_ms <= age_calculator.cutoff_ms(grace))
            {
                self.delete(vec![snapshot.path_in(EXPIRED_SNAPSHOTS_DIRECTORY)]).await?;
            }
        }
        if let Some(oldest) = self.delete_unused_chunks().await? {
            // A prover that recovers from a checkpoint needs the log after it.
            let batch =
                self.expire_checkpoints(&oldest, retention).await?.map_or(oldest.batch, |it| it.min(oldest.batch));
            match plan.log_retention {
                Some(LogRetention::Forever) => {}
                Some(LogRetention::Period(period)) => {
                    self.expire_log(batch, Some(age_calculator.cutoff_ms(period))).await?
                }
                None => self.expire_log(batch, None).await?,
            }
        }
        Ok(expiring_snapshots.len())
    }

    /// Deletes the file chunks that no snapshot refers to. Returns the oldest readable snapshot, before
    /// which no restore needs the log. This cannot race with a snapshot upload, because both run in the same task.
    async fn delete_unused_chunks(&self) -> Result<Option<SnapshotName>, RepositoryFault> {
        let readable_snapshots = self.snapshots_including_expired().await?;
        if !self.pinned_snapshots().await?.is_subset(&readable_snapshots) {
            tracing::info!("a reader pinned a snapshot during its deletion, so its files are retained for now");
            return Ok(None);
        }
        let mut manifests = Vec::new();
        for snapshot in self.snapshots().await? {
            manifests.push(self.manifest(&snapshot).await?);
        }
        for snapshot in self.snapshots_in(EXPIRED_SNAPSHOTS_DIRECTORY).await? {
            let expiry_record = RepositoryFault::skip_if_corrupt(self.expiry_time_and_manifest(&snapshot).await)?;
            manifests.extend(expiry_record.map(|(_, manifest)| manifest));
        }
        let needed_chunks: BTreeSet<_> =
            manifests.iter().flat_map(|manifest| manifest.snapshot_manifest().files()).flat_map(chunk_names).collect();
        let Some(oldest) = readable_snapshots.first() else { return Ok(None) };
        let chunks = self.list(CHUNKS_DIRECTORY).await?.into_iter().map(|chunk| String::from(chunk.location));
        self.delete(chunks.filter(|chunk| !needed_chunks.contains(chunk)).collect()).await?;
        Ok(Some(*oldest))
    }

    /// Returns the time at which a snapshot expired, by the ledger's clock, and the snapshot's manifest.
    async fn expiry_time_and_manifest(
        &self,
        snapshot: &SnapshotName,
    ) -> Result<(u64, BackupManifest), RepositoryFault> {
        let name = snapshot.path_in(EXPIRED_SNAPSHOTS_DIRECTORY);
        let content = self.get(&name).await?;
        let (expired_at_ms, manifest) = content.split_first_chunk().ok_or(RepositoryFault::ObjectCorrupt(name))?;
        Ok((u64::from_le_bytes(*expired_at_ms), BackupManifest::read(manifest)?))
    }

    /// Lists all snapshots, including expired ones that are not deleted yet. Like
    /// [`Self::current_or_expired_manifest`], this reads `snapshots/` before `expired/`, so that a manifest that moves
    /// concurrently is not missed.
    pub(crate) async fn snapshots_including_expired(&self) -> Result<BTreeSet<SnapshotName>, RepositoryFault> {
        Ok(self.snapshots().await?.into_iter().chain(self.snapshots_in(EXPIRED_SNAPSHOTS_DIRECTORY).await?).collect())
    }

    /// Reads a snapshot's manifest, even if the snapshot has expired. Logs a warning and returns `None` if the manifest
    /// is corrupt.
    pub(crate) async fn current_or_expired_manifest(
        &self,
        snapshot: &SnapshotName,
    ) -> Result<Option<BackupManifest>, RepositoryFault> {
        let read = self.manifest(snapshot).await;
        if matches!(read, Err(RepositoryFault::ObjectCorrupt(_))) {
            match self.expiry_time_and_manifest(snapshot).await {
                Err(RepositoryFault::ObjectCorrupt(_)) => {}
                expired => {
                    tracing::warn!(
                        batch = snapshot.batch,
                        "this snapshot is older than --keep and will be deleted soon unless it is pinned"
                    );
                    return expired.map(|(_, manifest)| Some(manifest));
                }
            }
        }
        RepositoryFault::skip_if_corrupt(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_unusually_long_gap_between_snapshots_is_excluded_from_their_age() {
        // Columns: the snapshot times (the last is the current time), an age, and the expected cut-off time for that
        // age.
        for (snapshots, age, expected) in [
            (vec![100, 110, 120, 130], 25, 105),
            (vec![100, 110, 120, 1_120], 25, 95),
            (vec![100, 110, 1_110, 1_120, 1_130, 1_140], 25, 1_115),
            (vec![100, 200, 300, 400], 150, 250),
            (vec![100], 500, 0),
        ] {
            let age_calculator =
                BackupAgeCalculator::new(snapshots[snapshots.len() - 1], snapshots.clone(), Duration::from_millis(10));
            assert_eq!(age_calculator.cutoff_ms(Duration::from_millis(age)), expected, "{snapshots:?}");
        }
    }
}
