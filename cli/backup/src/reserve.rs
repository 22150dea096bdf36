//! An object that only occupies space, and is deleted when the storage is full.
//!
//! The newest snapshot is deleted only after its successor is complete. Expired snapshots share most of their files with it, so
//! deleting them can free too little for that successor, or even for the writer's claim.

use crate::{Repository, RepositoryFault};

pub(crate) const RESERVE_DIRECTORY: &str = "reserve";
/// The maximum size of the reserve object. It equals the size of the largest other object, so the same request timeouts
/// suffice.
const RESERVE_BYTES_MAX: u64 = 8 << 20;

impl Repository {
    /// Reserves about `snapshot_bytes` of storage, up to `RESERVE_BYTES_MAX`.
    pub(crate) async fn reserve_space(&self, snapshot_bytes: u64) -> Result<(), RepositoryFault> {
        let bytes = snapshot_bytes.min(RESERVE_BYTES_MAX);
        if self.list(RESERVE_DIRECTORY).await?.iter().any(|object| object.size >= bytes / 2) {
            return Ok(());
        }
        self.put(&reserve_path(), vec![0; usize::try_from(bytes).unwrap_or_default()]).await
    }

    pub(crate) async fn release_reserve(&self) -> Result<(), RepositoryFault> {
        self.delete(vec![reserve_path()]).await
    }
}

fn reserve_path() -> String {
    format!("{RESERVE_DIRECTORY}/space")
}
