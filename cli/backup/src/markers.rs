//! A repository's metadata objects: the log's retention setting, signed heads and changes, and records of restores.

use std::time::Duration;

use client::archive::ArchivedRestore;
use ledger::SignedHead;
use ledger::governance::SignedChange;
use ledger::identifier::canonical_bytes;

use crate::retention::saturating_millis;
use crate::{Repository, RepositoryFault};

const RETENTION_DIRECTORY: &str = "retention";
const HEADS_DIRECTORY: &str = "heads";
/// The object with all changes that the governors have signed. The name is the format version.
const SIGNED_CHANGES_PATH: &str = "changes/1";
const RESTORES_DIRECTORY: &str = "restores";

/// How long a repository keeps its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogRetention {
    /// The log is never deleted.
    Forever,
    /// Batches are deleted once they are this old and precede the oldest snapshot.
    Period(Duration),
}

impl LogRetention {
    /// Whether this setting would delete batches that `other` retains.
    #[must_use]
    pub fn is_shorter_than(self, other: Self) -> bool {
        match (self, other) {
            (Self::Forever, _) => false,
            (Self::Period(_), Self::Forever) => true,
            (Self::Period(own), Self::Period(other)) => saturating_millis(own) < saturating_millis(other),
        }
    }
}

fn marker_path(directory: &str, (major, minor): (u64, u64)) -> String {
    format!("{directory}/{major:020}-{minor}")
}

impl Repository {
    /// Returns the stored retention setting of the log (`--keep-log`). A repository with this setting serves as the
    /// ledger's archive. Without it, the log expires with the snapshots.
    ///
    /// # Errors
    /// If the storage fails, or the stored setting is corrupt.
    pub async fn log_retention(&self) -> Result<Option<LogRetention>, RepositoryFault> {
        let period = |retention_ms| {
            if retention_ms == 0 {
                LogRetention::Forever
            } else {
                LogRetention::Period(Duration::from_millis(retention_ms))
            }
        };
        Ok(self.list_markers(RETENTION_DIRECTORY).await?.pop().map(|(_, retention_ms)| period(retention_ms)))
    }

    /// Records the log's retention, so that a later run without `--keep-log` does not delete the archive.
    ///
    /// # Errors
    /// If the storage fails, or a previously stored setting is corrupt.
    pub async fn set_log_retention(&self, retention: LogRetention) -> Result<(), RepositoryFault> {
        let retention_ms = if let LogRetention::Period(period) = retention { saturating_millis(period) } else { 0 };
        match self.list_markers(RETENTION_DIRECTORY).await?.pop() {
            Some((_, recorded)) if recorded == retention_ms => Ok(()),
            last => {
                if last.is_some() {
                    tracing::warn!(?retention, "the retention of the archive's log has changed");
                }
                self.put_marker(RETENTION_DIRECTORY, (last.map_or(1, |(number, _)| number + 1), retention_ms)).await
            }
        }
    }

    /// Lists the restores of the ledger that the archive has recorded, oldest first.
    ///
    /// # Errors
    /// If the storage fails, or the record of a restore is corrupt.
    pub async fn restores(&self) -> Result<Vec<ArchivedRestore>, RepositoryFault> {
        let markers = self.list_markers(RESTORES_DIRECTORY).await?.into_iter();
        Ok(markers
            .map(|(restored_batch, previous_last_batch)| ArchivedRestore {
                last_surviving_batch: restored_batch,
                last_batch_before_restore: previous_last_batch,
            })
            .collect())
    }

    pub(crate) async fn add_restore(&self, restore: &ArchivedRestore) -> Result<(), RepositoryFault> {
        self.put_marker(RESTORES_DIRECTORY, (restore.last_surviving_batch, restore.last_batch_before_restore)).await
    }

    pub(crate) async fn signed_head(&self) -> Result<Option<SignedHead>, RepositoryFault> {
        let mut missing = None;
        // Retry if the signed head is missing, because the writer may replace it between the listing and the read.
        while let Some(newest) = self.list_numbered_objects(HEADS_DIRECTORY).await?.pop() {
            match self.get_decoded(&marker_path(HEADS_DIRECTORY, newest)).await {
                Err(RepositoryFault::ObjectCorrupt(_)) if missing.replace(newest) != Some(newest) => {}
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    /// Stores a signed head, and deletes the `previous` head if it is of the same epoch. The last head of each epoch is
    /// retained, because the signing keys can change between epochs.
    pub(crate) async fn add_signed_head(
        &self,
        signed: &SignedHead,
        previous: Option<ledger::Head>,
    ) -> Result<(), RepositoryFault> {
        let name = |head: ledger::Head| marker_path(HEADS_DIRECTORY, (head.batch, head.epoch));
        self.put(&name(signed.head), canonical_bytes(signed)).await?;
        let replaced_head_path = previous.filter(|previous| previous.epoch == signed.head.epoch).map(name);
        // Ignore errors, because the storage may forbid deletion.
        drop(self.storage.remove(replaced_head_path.as_slice()).await);
        Ok(())
    }

    /// Stores the governors' changes, with which an auditor's trust file can follow the keys without a running node.
    pub(crate) async fn set_signed_changes(&self, changes: &[SignedChange]) -> Result<(), RepositoryFault> {
        if changes.is_empty() { Ok(()) } else { self.put(SIGNED_CHANGES_PATH, canonical_bytes(&changes)).await }
    }

    pub(crate) async fn signed_changes(&self) -> Result<Vec<SignedChange>, RepositoryFault> {
        match self.get_decoded(SIGNED_CHANGES_PATH).await {
            Err(RepositoryFault::ObjectCorrupt(_)) => Ok(Vec::new()),
            changes => changes,
        }
    }

    /// Stores a marker: an empty object whose name encodes `numbers`.
    pub(crate) async fn put_marker(&self, directory: &str, numbers: (u64, u64)) -> Result<(), RepositoryFault> {
        self.put(&marker_path(directory, numbers), Vec::new()).await
    }

    /// Lists the markers (empty objects whose names encode two numbers) in `directory`. Each marker is also read, so
    /// that its checksum or authentication tag verifies its name.
    async fn list_markers(&self, directory: &str) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let markers = self.list_numbered_objects(directory).await?;
        for marker in &markers {
            self.get(&marker_path(directory, *marker)).await?;
        }
        Ok(markers)
    }
}
