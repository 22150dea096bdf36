//! Point-in-time recovery: assembles a backup from a snapshot and the log up to a chosen target.

use std::str::FromStr;
use std::sync::Arc;

use ledger::Head;
use node::backup::{
    Backup, BackupFault, BackupManifest, BackupProgressCallback, BackupSource, LostPolicyChanges, verify_signatures,
};
use seams::saturating;
use seams::scratch::ScratchDirectory;
use state::LedgerState;
use storage::FileEntry;
use tokio::runtime::Handle;

use crate::log::{LogObject, contiguous_objects_after};
use crate::readers::SnapshotPin;
use crate::snapshots::{SnapshotName, chunk_name};
use crate::{Repository, RepositoryFault};

/// The point in time to which a ledger is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryTarget {
    /// Restore up to and including this batch.
    Batch(u64),
    /// Restore up to this log time, in milliseconds of Unix time.
    Time(u64),
}

impl FromStr for RecoveryTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().to_ascii_uppercase();
        let time = || {
            let to_the_minute = || {
                ["%FT%R%#z", "%F %R %#z"]
                    .into_iter()
                    .find_map(|form| chrono::DateTime::parse_from_str(&text.replace("UTC", "Z"), form).ok())
            };
            let time: chrono::DateTime<chrono::FixedOffset> = text.parse().ok().or_else(to_the_minute)?;
            u64::try_from(time.timestamp_millis()).ok().map(Self::Time)
        };
        text.parse()
            .map(Self::Batch)
            .ok()
            .or_else(time)
            .ok_or("specify a batch number, or a time with its zone: 2026-12-24T17:30:00Z or 2026-12-24T18:30:00+01:00")
    }
}

impl RecoveryTarget {
    /// Compares `head` with the target. `Less` means that the head precedes the target.
    fn compare_head_to_target(self, head: &Head) -> std::cmp::Ordering {
        match self {
            Self::Batch(batch) => head.batch.cmp(&batch),
            Self::Time(millis) => head.log_time.unix_millis().cmp(&millis),
        }
    }
}

/// Returns the ranges of history that support point-in-time recovery, each as its first and last head.
pub async fn restorable_ranges(repository: &Repository) -> Result<Vec<(Head, Head)>, RepositoryFault> {
    let (snapshots, mut ranges) = (repository.snapshots().await?, Vec::<(Head, Head)>::new());
    let Some(oldest) = snapshots.first() else { return Ok(ranges) };
    let mut log = repository.log_objects_with(oldest.batch + 1..=u64::MAX).await?;
    let corrupt = repository.scrub_record().await?.log_damage.corrupt;
    log.retain(|(first, last)| corrupt.first_missing(*first) <= *last);
    for snapshot in snapshots {
        if ranges.last().is_none_or(|(_, last)| last.batch < snapshot.batch)
            && let Some(manifest) = repository.intact_manifest(&snapshot).await?
        {
            let end = repository.find_log_end(&contiguous_objects_after(&log, snapshot.batch)).await?;
            ranges.push((*manifest.head(), end.map_or(*manifest.head(), |end| end.head)));
        }
    }
    Ok(ranges)
}

/// Assembles a backup that ends at `target`, or by default at the newest batch. The backup starts from the snapshot of
/// batch `from`, or by default from the newest snapshot before the target.
///
/// Reading the backup blocks, so do it outside the async runtime. Hold the returned pin until then, so that the
/// snapshot is not deleted.
///
/// # Errors
/// If the storage fails, or the repository does not cover the target.
pub async fn assemble_backup(
    repository: Repository,
    target: Option<RecoveryTarget>,
    from: Option<u64>,
) -> Result<(Backup, SnapshotPin), RepositoryFault> {
    let (recovery, pin) = plan_recovery(repository, target, from).await?;
    // The scratch directory is optional, because a restore does not need it and may have no writable temporary
    // directory.
    let scratch = ScratchDirectory::below(&std::env::temp_dir()).ok();
    let path = scratch.as_ref().map_or_else(std::env::temp_dir, |scratch| scratch.path().join("verify"));
    let manifest = recovery.manifest.clone();
    let source = RecoverySource { plan: recovery, target, runtime: Handle::current(), _scratch_directory: scratch };
    Ok((Backup::from_source(manifest, Arc::new(source), path), pin))
}

/// Selects the snapshot and log objects that [`assemble_backup`] reads, and pins the snapshot.
pub(crate) async fn plan_recovery(
    repository: Repository,
    target: Option<RecoveryTarget>,
    from: Option<u64>,
) -> Result<(RecoveryPlan, SnapshotPin), RepositoryFault> {
    let snapshots = repository.snapshots_including_expired().await?;
    for snapshot in snapshots.iter().rev().filter(|snapshot| from.is_none_or(|batch| batch == snapshot.batch)) {
        let Some(manifest) = repository.current_or_expired_manifest(snapshot).await? else { continue };
        if target.is_some_and(|target| target.compare_head_to_target(manifest.head()).is_gt()) {
            continue;
        }
        let log = repository.log_objects_with(snapshot.batch + 1..=u64::MAX).await?;
        let objects = contiguous_objects_after(&log, snapshot.batch);
        let last_reached_batch = objects.last().map_or(snapshot.batch, |(_, last)| *last);
        let is_uncovered = match target {
            None => {
                log.iter().any(|(_, last)| *last > last_reached_batch)
                    || snapshots.iter().any(|later| later.batch > last_reached_batch)
            }
            Some(RecoveryTarget::Batch(batch)) => batch > last_reached_batch,
            Some(RecoveryTarget::Time(millis)) => {
                let end = repository.find_log_end(&objects).await?.map_or(*manifest.head(), |end| end.head);
                let was_idle = snapshots.iter().any(|later| later.batch == end.batch && later.taken_at_ms >= millis);
                // Refuse a target time after the end of the log only if the last log object is intact. If that object
                // is corrupt, the restore proceeds, so that replaying the log reports the corruption.
                end.batch == last_reached_batch && end.log_time.unix_millis() < millis && !was_idle
            }
        };
        if is_uncovered {
            return Err(RepositoryFault::TargetNotRestorable(format!(
                "the log ends, or has a gap, after batch {last_reached_batch}: use --until {last_reached_batch} to restore up to that batch"
            )));
        }
        let pin = SnapshotPin::acquire(&repository, snapshot).await;
        let recovery = RecoveryPlan { repository, snapshot: *snapshot, manifest, log_object_batch_ranges: objects };
        // Check that the snapshot still exists now that it is pinned. The writer deletes a manifest before it looks for
        // pins, so either the writer sees this pin or this check sees the deletion.
        recovery.require_snapshot_retained().await?;
        return Ok((recovery, pin));
    }
    Err(RepositoryFault::TargetNotRestorable(
        "the repository has no intact snapshot from which to start this restore".to_owned(),
    ))
}

/// The inputs of a restore: a snapshot, and the log objects to replay on top of it.
#[derive(Debug)]
pub(crate) struct RecoveryPlan {
    repository: Repository,
    snapshot: SnapshotName,
    pub(crate) manifest: BackupManifest,
    pub(crate) log_object_batch_ranges: Vec<(u64, u64)>,
}

impl RecoveryPlan {
    pub(crate) async fn read_chunk(&self, file: &FileEntry, offset: u64) -> Result<Vec<u8>, RepositoryFault> {
        self.explain_missing_object(self.repository.get(&chunk_name(file, offset)).await).await
    }

    pub(crate) async fn log_object(&self, range: (u64, u64)) -> Result<LogObject, RepositoryFault> {
        self.explain_missing_object(self.repository.log_object(range).await).await
    }

    /// Replaces a corruption error with a more accurate error if retention has deleted the snapshot.
    async fn explain_missing_object<T>(&self, read: Result<T, RepositoryFault>) -> Result<T, RepositoryFault> {
        if matches!(read, Err(RepositoryFault::ObjectCorrupt(_))) {
            self.require_snapshot_retained().await?;
        }
        read
    }

    async fn require_snapshot_retained(&self) -> Result<(), RepositoryFault> {
        if self.repository.snapshots_including_expired().await?.contains(&self.snapshot) {
            return Ok(());
        }
        Err(RepositoryFault::TargetNotRestorable(format!(
            "the snapshot of batch {} was older than --keep and has just been deleted. Choose a later point in time. \
             Grant write access to readers/ in the repository, so that snapshots can be pinned while they are read",
            self.snapshot.batch
        )))
    }
}

#[derive(Debug)]
struct RecoverySource {
    plan: RecoveryPlan,
    target: Option<RecoveryTarget>,
    runtime: Handle,
    _scratch_directory: Option<ScratchDirectory>,
}

impl BackupSource for RecoverySource {
    fn read_file_chunk(&self, file: &FileEntry, offset: u64) -> Result<Vec<u8>, BackupFault> {
        if offset >= file.length() {
            return Ok(Vec::new());
        }
        Ok(self.runtime.block_on(self.plan.read_chunk(file, offset))?)
    }

    fn lost_policy_changes(&self, restored: &Head) -> Result<LostPolicyChanges, BackupFault> {
        crate::find_lost_policy_changes(&self.plan.repository, restored.batch, restored.size, &self.runtime)
    }

    fn roll_forward(&self, state: &LedgerState, progress: BackupProgressCallback<'_>) -> Result<u64, BackupFault> {
        let is_within_target = |record: &&ledger::batch::BatchRecord| {
            self.target.is_none_or(|target| target.compare_head_to_target(&record.head).is_le())
        };
        let (mut bytes, count) = (0, saturating::to_u64(self.plan.log_object_batch_ranges.len()));
        let mut signatures = 0;
        for (done, (first, last)) in (1..).zip(self.plan.log_object_batch_ranges.iter().copied()) {
            let last_applied_batch = state.head().batch;
            if first > last_applied_batch + 1 || self.target == Some(RecoveryTarget::Batch(last_applied_batch)) {
                break;
            }
            let object = self.runtime.block_on(self.plan.log_object((first, last)))?;
            let new = object.batches.iter().filter(|record| record.head.batch > last_applied_batch);
            let records: Vec<_> = new.take_while(is_within_target).collect();
            signatures += verify_signatures(&records)?;
            let redo_attestations =
                || object.attestations.iter().try_for_each(|it| state.replay_attestation(it.clone()));
            for record in records {
                if record.change.is_some() {
                    // Replay the attestations before a configuration change, because the change may remove a prover,
                    // whose attestations would then be refused.
                    redo_attestations()?;
                }
                state.replay_batch(record)?;
                bytes += u64::try_from(record.bundle.len()).unwrap_or_default();
            }
            redo_attestations()?;
            progress(bytes, bytes.max(bytes / done * count));
        }
        Ok(signatures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_time_accepts_any_time_zone_but_requires_one() {
        for text in [
            "1970-01-02T00:00:00Z",
            "1970-01-02 01:00:00+01:00",
            " 1970-01-02 00:00:00.000 utc",
            "1970-01-02T00:00Z",
            "1970-01-02 01:00 +0100",
        ] {
            assert_eq!(text.parse(), Ok(RecoveryTarget::Time(86_400_000)), "{text}");
        }
        assert_eq!("17".parse(), Ok(RecoveryTarget::Batch(17)));
        for text in ["1970-01-02 00:00:00", "1970-01-02", "yesterday", ""] {
            assert!(text.parse::<RecoveryTarget>().is_err(), "{text}");
        }
    }
}
