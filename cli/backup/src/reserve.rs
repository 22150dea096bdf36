//! Reserves storage space with a placeholder object, which is deleted when the storage is full to make room for a new
//! snapshot.
//!
//! Deleting expired snapshots may free too little space for a new snapshot, or even for the writer's lease. They share
//! most of their files with the newest snapshot, which cannot be deleted until its successor is complete.

use crate::{Repository, RepositoryFault};

pub(crate) const RESERVED_SPACE_DIRECTORY: &str = "reserve";
/// The maximum size of the placeholder object that reserves storage space. It matches the largest regular object, so
/// the same request timeouts suffice.
const RESERVED_SPACE_BYTES_MAX: u64 = 8 << 20;

impl Repository {
    /// Reserves about `snapshot_bytes` of storage, up to `RESERVED_SPACE_BYTES_MAX`.
    pub(crate) async fn reserve_space(&self, snapshot_bytes: u64) -> Result<(), RepositoryFault> {
        let bytes = snapshot_bytes.min(RESERVED_SPACE_BYTES_MAX);
        if self.list(RESERVED_SPACE_DIRECTORY).await?.iter().any(|object| object.size >= bytes / 2) {
            return Ok(());
        }
        self.put(&reserved_space_path(), vec![0; usize::try_from(bytes).unwrap_or_default()]).await
    }

    pub(crate) async fn release_reserved_space(&self) -> Result<(), RepositoryFault> {
        self.delete(vec![reserved_space_path()]).await
    }
}

fn reserved_space_path() -> String {
    format!("{RESERVED_SPACE_DIRECTORY}/space")
}
