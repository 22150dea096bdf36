//! Makes one backup of a repository: a snapshot, and the log from there to a chosen moment.

use std::os::unix::fs::PermissionsExt;
use std::str::FromStr;
use std::sync::Arc;

use ledger::Head;
use node::backup::{Backup, BackupFault, BackupProgress, BackupSource};
use storage::{FileEntry, LedgerState};
use tempfile::TempDir;
use tokio::runtime::Handle;

use super::snapshots::chunk_name;
use super::{Repository, RepositoryFault};

/// The moment up to which a ledger is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryTarget {
    /// The end of this batch.
    Batch(u64),
    /// This log time, in milliseconds of Unix time.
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
        text.parse().map(Self::Batch).ok().or_else(time).ok_or(
            "give the number of a batch, or a time with its zone: 2026-12-24T17:30:00Z or 2026-12-24T18:30:00+01:00",
        )
    }
}

impl RecoveryTarget {
    /// Where the head lies, seen from the target.
    fn compare(self, head: &Head) -> std::cmp::Ordering {
        match self {
            Self::Batch(batch) => head.batch.cmp(&batch),
            Self::Time(millis) => head.log_time.unix_millis().cmp(&millis),
        }
    }
}

/// The objects that continue after a batch, up to the first gap. They overlap if a write that seemed to fail was repeated.
fn continuation(log: &[(u64, u64)], mut batch: u64) -> Vec<(u64, u64)> {
    let mut objects = Vec::new();
    for (first, last) in log.iter().copied() {
        if first <= batch + 1 && batch < last {
            objects.push((first, last));
            batch = last;
        }
    }
    objects
}

async fn last_head(repository: &Repository, start: &Head, objects: &[(u64, u64)]) -> Result<Head, RepositoryFault> {
    match objects.last() {
        Some(last) => Ok(repository.end_of(*last).await?.head),
        None => Ok(*start),
    }
}

/// The first and the last head of each stretch within which every moment can be restored.
pub(crate) async fn restorable(repository: &Repository) -> Result<Vec<(Head, Head)>, RepositoryFault> {
    let (log, mut stretches) = (repository.log().await?, Vec::<(Head, Head)>::new());
    for snapshot in repository.snapshots().await? {
        if stretches.last().is_none_or(|(_, last)| last.batch < snapshot.batch) {
            let first = *repository.manifest(&snapshot).await?.head();
            stretches.push((first, last_head(repository, &first, &continuation(&log, first.batch)).await?));
        }
    }
    Ok(stretches)
}

/// The backup that ends at the target, or with the newest batch. It has to be read outside of the runtime's threads.
pub(crate) async fn recover(repository: Repository, target: Option<RecoveryTarget>) -> Result<Backup, RepositoryFault> {
    let mut snapshots = repository.snapshots().await?;
    let none = if snapshots.is_empty() {
        "the repository has no complete snapshot"
    } else {
        "the repository begins after --until"
    };
    snapshots.retain(|snapshot| !matches!(target, Some(RecoveryTarget::Batch(batch)) if snapshot.batch > batch));
    for snapshot in snapshots.iter().rev() {
        let manifest = match repository.manifest(snapshot).await {
            // an older snapshot and the log lead to the same ledger
            Err(RepositoryFault::ObjectDamaged(_)) if target.is_some() => continue,
            manifest => manifest?,
        };
        if target.is_some_and(|target| target.compare(manifest.head()).is_gt()) {
            continue;
        }
        let log = repository.log().await?;
        let objects = continuation(&log, snapshot.batch);
        let reached = objects.last().map_or(snapshot.batch, |(_, last)| *last);
        let falls_short = match target {
            None => log.iter().any(|(_, last)| *last > reached),
            Some(RecoveryTarget::Batch(batch)) => batch > reached,
            // if the end is damaged, rolling forward finds out whether it is needed
            Some(time) => match last_head(&repository, manifest.head(), &objects).await {
                Err(RepositoryFault::ObjectDamaged(_)) => false,
                last => time.compare(&last?).is_lt(),
            },
        };
        if falls_short {
            return Err(RepositoryFault::NotCovered(format!(
                "the log ends, or has a gap, after batch {reached}: give --until {reached} to restore that much"
            )));
        }
        // a restore needs none, and may have nowhere to make it
        let scratch = tempfile::Builder::new()
            .prefix("seriatim-verify-")
            .permissions(PermissionsExt::from_mode(0o700))
            .tempdir()
            .ok();
        let path = scratch.as_ref().map_or_else(std::env::temp_dir, |scratch| scratch.path().to_owned());
        let source = Recovery { repository, objects, target, runtime: Handle::current(), _scratch: scratch };
        return Ok(Backup::of_source(manifest, Arc::new(source), path));
    }
    Err(RepositoryFault::NotCovered(none.to_owned()))
}

#[derive(Debug)]
struct Recovery {
    repository: Repository,
    objects: Vec<(u64, u64)>,
    target: Option<RecoveryTarget>,
    runtime: Handle,
    _scratch: Option<TempDir>,
}

impl BackupSource for Recovery {
    fn piece(&self, file: &FileEntry, offset: u64) -> Result<Vec<u8>, BackupFault> {
        if offset >= file.length() {
            return Ok(Vec::new());
        }
        Ok(self.runtime.block_on(self.repository.get(&chunk_name(file, offset)))?)
    }

    fn roll_forward(&self, state: &LedgerState, progress: BackupProgress<'_>) -> Result<(), BackupFault> {
        let is_wanted = |record: &&ledger::batch::BatchRecord| {
            self.target.is_none_or(|target| target.compare(&record.head).is_le())
        };
        let (mut bytes, count) = (0, u64::try_from(self.objects.len()).unwrap_or(u64::MAX));
        for (done, (first, last)) in (1..).zip(self.objects.iter().copied()) {
            let reached = state.head().batch;
            if first > reached + 1 || self.target == Some(RecoveryTarget::Batch(reached)) {
                break;
            }
            let object = self.runtime.block_on(self.repository.log_object((first, last)))?;
            for record in object.batches.iter().filter(|record| record.head.batch > reached).take_while(is_wanted) {
                state.redo(record)?;
                bytes += u64::try_from(record.bundle.len()).unwrap_or_default();
            }
            object.attestations.into_iter().try_for_each(|attestation| state.redo_attestation(attestation))?;
            progress(bytes, bytes.max(bytes / done * count));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_in_any_zone_and_never_without_one() {
        for typed in [
            "1970-01-02T00:00:00Z",
            "1970-01-02 01:00:00+01:00",
            " 1970-01-02 00:00:00.000 utc",
            "1970-01-02T00:00Z",
            "1970-01-02 01:00 +0100",
        ] {
            assert_eq!(typed.parse(), Ok(RecoveryTarget::Time(86_400_000)), "{typed}");
        }
        assert_eq!("17".parse(), Ok(RecoveryTarget::Batch(17)));
        for typed in ["1970-01-02 00:00:00", "1970-01-02", "yesterday", ""] {
            assert!(typed.parse::<RecoveryTarget>().is_err(), "{typed}");
        }
    }

    #[test]
    fn the_log_continues_over_overlaps_and_ends_at_a_gap() {
        let log = [(1, 3), (4, 6), (4, 9), (7, 8), (11, 12)];
        assert_eq!(continuation(&log, 3), [(4, 6), (4, 9)]);
        assert_eq!(continuation(&log, 9), []);
        assert_eq!(continuation(&log, 10), [(11, 12)]);
    }
}
