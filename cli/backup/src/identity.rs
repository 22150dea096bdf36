//! The id by which the ledger recognises its archive.
//!
//! An id belongs to one repository at one location. A copy of the archive therefore gets its own id, and cannot let the
//! nodes prune batches that the original lacks.

use std::collections::BTreeSet;

use seams::{Entropy, next_u64};

use crate::{Repository, RepositoryFault};

/// The directory of markers that consist of the hash of a location, and the repository's id at that location.
const IDS_DIRECTORY: &str = "ids";
/// The directory of markers that hold each id under which the repository has confirmed batches. Before protocol 13, the
/// ledger does not record its archive, and this is the only evidence.
const CONFIRMED_DIRECTORY: &str = "confirmed";

#[derive(Debug, Clone, Copy)]
pub(crate) struct ArchiveIdentity {
    pub(crate) id: u64,
    /// Whether the repository has acted as the ledger's archive.
    pub(crate) has_confirmed: bool,
    /// Whether this process is the first to use the repository as an archive.
    pub(crate) is_new: bool,
}

impl Repository {
    /// Returns the repository's identity, after creating one if necessary. Call this before the log's retention is
    /// stored.
    pub(crate) async fn ensure_archive_identity(
        &self,
        entropy: &dyn Entropy,
    ) -> Result<ArchiveIdentity, RepositoryFault> {
        let (location, ids) = (hash_location(&self.location), self.list_numbered_objects(IDS_DIRECTORY).await?);
        if let Some((_, id)) = ids.iter().copied().find(|(other, _)| *other == location) {
            let has_confirmed = self.list_numbered_objects(CONFIRMED_DIRECTORY).await?.contains(&(id, 0));
            return Ok(ArchiveIdentity { id, has_confirmed, is_new: false });
        }
        // Release 0.5.0 stored no id, and confirmed batches from every repository with a retention of its own.
        let (id, has_confirmed) = (next_u64(entropy), ids.is_empty() && self.log_retention().await?.is_some());
        if has_confirmed {
            self.record_confirmation(id).await?;
        }
        self.put_marker(IDS_DIRECTORY, (location, id)).await?;
        Ok(ArchiveIdentity { id, has_confirmed, is_new: !has_confirmed })
    }

    pub(crate) async fn record_confirmation(&self, id: u64) -> Result<(), RepositoryFault> {
        self.put_marker(CONFIRMED_DIRECTORY, (id, 0)).await
    }

    /// Lists the ids that the repository has at any location.
    pub(crate) async fn archive_ids(&self) -> Result<BTreeSet<u64>, RepositoryFault> {
        Ok(self.list_numbered_objects(IDS_DIRECTORY).await?.into_iter().map(|(_, id)| id).collect())
    }
}

pub(crate) fn hash_location(location: &str) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(location.as_bytes()).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}
