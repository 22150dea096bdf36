//! A repository's metadata objects: the log's retention setting, signed heads and changes, and records of restores.

use std::collections::BTreeSet;
use std::time::Duration;

use client::archive::ArchivedRestore;
use ledger::SignedHead;
use ledger::governance::SignedChange;
use ledger::identifier::canonical_bytes;

use crate::retention::saturating_millis;
use crate::{Repository, RepositoryFault};

const RETENTION_DIRECTORY: &str = "retention";
pub(crate) const HEADS_DIRECTORY: &str = "heads";
pub(crate) const SIGNED_CHANGES_DIRECTORY: &str = "changes";
/// The object with all changes that the governors have signed. The name is the format version.
const SIGNED_CHANGES_PATH: &str = "changes/1";
pub(crate) const RESTORES_DIRECTORY: &str = "restores";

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
    /// ledger's archive. Without it, the log expires with the snapshots. A corrupt setting counts as `Forever`.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn log_retention(&self) -> Result<Option<LogRetention>, RepositoryFault> {
        Ok(self.retention_marker().await?.map(|(_, period_ms)| match period_ms {
            None | Some(0) => LogRetention::Forever,
            Some(period_ms) => LogRetention::Period(Duration::from_millis(period_ms)),
        }))
    }

    /// Returns the number of the newest retention setting, and its period unless the marker is corrupt. Reading the
    /// marker verifies its name, so that nobody can shorten the retention without the repository's key.
    async fn retention_marker(&self) -> Result<Option<(u64, Option<u64>)>, RepositoryFault> {
        let Some(marker) = self.list_numbered_objects(RETENTION_DIRECTORY).await?.pop() else { return Ok(None) };
        let content = RepositoryFault::skip_if_corrupt(self.get(&marker_path(RETENTION_DIRECTORY, marker)).await)?;
        Ok(Some((marker.0, content.map(|_| marker.1))))
    }

    /// Records the log's retention, so that a later run without `--keep-log` does not delete the archive.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn set_log_retention(&self, retention: LogRetention) -> Result<(), RepositoryFault> {
        let retention_ms = if let LogRetention::Period(period) = retention { saturating_millis(period) } else { 0 };
        match self.retention_marker().await? {
            Some((_, recorded)) if recorded == Some(retention_ms) => Ok(()),
            last => {
                if last.is_some() {
                    let keep_log = match retention {
                        LogRetention::Forever => "forever".to_owned(),
                        LogRetention::Period(period) => humantime::format_duration(period).to_string(),
                    };
                    tracing::warn!(keep_log, "the retention of the archive's log has changed");
                }
                self.put_marker(RETENTION_DIRECTORY, (last.map_or(1, |(number, _)| number + 1), retention_ms)).await
            }
        }
    }

    /// Lists the restores of the ledger that the archive has recorded, oldest first.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn restores(&self) -> Result<Vec<ArchivedRestore>, RepositoryFault> {
        let markers = self.list_numbered_objects(RESTORES_DIRECTORY).await?.into_iter();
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

    /// Returns the newest signed head that is intact.
    pub(crate) async fn signed_head(&self) -> Result<Option<SignedHead>, RepositoryFault> {
        let mut unreadable = BTreeSet::new();
        // List again after a failure, because the writer may replace a head between the listing and the read.
        loop {
            let heads = self.list_numbered_objects(HEADS_DIRECTORY).await?;
            let Some(newest) = heads.into_iter().rfind(|head| !unreadable.contains(head)) else { return Ok(None) };
            match RepositoryFault::skip_if_corrupt(self.get_decoded(&marker_path(HEADS_DIRECTORY, newest)).await)? {
                None => unreadable.insert(newest),
                signed => return Ok(signed),
            };
        }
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
        let is_stored = self.fetch_raw(SIGNED_CHANGES_PATH).await?.is_some();
        if is_stored { self.get_decoded(SIGNED_CHANGES_PATH).await } else { Ok(Vec::new()) }
    }

    /// Stores a marker: an empty object whose name encodes `numbers`.
    pub(crate) async fn put_marker(&self, directory: &str, numbers: (u64, u64)) -> Result<(), RepositoryFault> {
        self.put(&marker_path(directory, numbers), Vec::new()).await
    }
}
