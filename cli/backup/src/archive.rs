//! Reads the ledger's archived history from a backup repository, using the repository's [index](crate::index). Reading
//! needs no write access.

mod catalog;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;

use client::Numbered;
use client::archive::{ArchiveContents, ArchiveReadFuture, LogArchive, StoredCheckpoint};
use futures::FutureExt;
use ledger::batch::BatchRecord;
use ledger::coverage::BatchSet;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::{Body, TransactionId};
use proto::{Problem, ProblemKind};
use tokio::sync::Mutex;

use crate::store::StorageFuture;
use crate::{Repository, RepositoryFault, SearchKey};
use catalog::LogCatalog;
pub use search::ArchivedTransaction;

/// A reader of a repository's archived log. Its memory use does not grow with the length of the indexed log.
#[derive(Debug)]
pub struct ArchiveReader {
    repository: Repository,
    catalog: Mutex<LogCatalog>,
}

impl ArchiveReader {
    /// Creates a reader without accessing the repository.
    #[must_use]
    pub fn new(repository: Repository) -> Self {
        Self { catalog: Mutex::new(LogCatalog::new(repository.clone(), false)), repository }
    }

    /// Creates a reader that treats lost and corrupt objects as gaps.
    pub(crate) fn skipping_damaged_objects(repository: Repository) -> Self {
        Self { catalog: Mutex::new(LogCatalog::new(repository.clone(), true)), repository }
    }

    /// Returns the batches that are not known to be lost or corrupt. The index, and thus [`LogArchive::contents`],
    /// still lists damaged batches.
    pub async fn intact_batches(&self) -> Result<BatchSet, Problem> {
        Ok(self.repository.intact_batches().await.map_err(to_problem)?.0)
    }

    pub(crate) async fn end_of_object(&self, batch: u64) -> Result<u64, Problem> {
        self.read_with_refresh(move |catalog| catalog.end_of_object(batch).boxed()).await
    }

    /// Runs `read` on the cached index. If an object is missing, reloads the index and retries once, because the writer
    /// may have merged index files in the meantime.
    async fn read_with_refresh<T>(&self, read: impl Fn(&mut LogCatalog) -> StorageFuture<'_, T>) -> Result<T, Problem> {
        let mut catalog = self.catalog.lock().await;
        if catalog.is_empty() {
            catalog.refresh().await.map_err(to_problem)?;
        }
        match read(&mut catalog).await {
            Err(RepositoryFault::ObjectCorrupt(_)) => {}
            result => return result.map_err(to_problem),
        }
        catalog.refresh().await.map_err(to_problem)?;
        read(&mut catalog).await.map_err(to_problem)
    }

    pub(crate) async fn attestations_stored_with_batches(
        &self,
        first: u64,
        last: u64,
    ) -> Result<Vec<Numbered>, Problem> {
        self.read_with_refresh(move |catalog| catalog.attestations_stored_with_batches(first, last).boxed()).await
    }
}

impl LogArchive for ArchiveReader {
    fn contents(&self) -> ArchiveReadFuture<'_, ArchiveContents> {
        self.read_with_refresh(|catalog| catalog.contents().boxed()).boxed()
    }

    fn read_batches_from(&self, first: u64) -> ArchiveReadFuture<'_, Vec<BatchRecord>> {
        self.read_with_refresh(move |catalog| catalog.read_batches_from(first).boxed()).boxed()
    }

    fn read_transaction(&self, id: TransactionId) -> ArchiveReadFuture<'_, Option<Body>> {
        async move { Ok(self.find_transactions(&SearchKey::Transaction(id)).await?.first().and_then(|it| it.body())) }
            .boxed()
    }

    fn read_attestations(&self, first: u64, last: u64) -> ArchiveReadFuture<'_, Vec<Numbered>> {
        self.read_with_refresh(move |catalog| catalog.attestations(first, last).boxed()).boxed()
    }

    fn read_subtree_hashes(&self, requested: BTreeSet<Subtree>) -> ArchiveReadFuture<'_, SubtreeHashes> {
        self.read_with_refresh(move |catalog| catalog.subtree_hashes(requested.clone()).boxed()).boxed()
    }

    fn download_checkpoint<'a>(&'a self, checkpoint: StoredCheckpoint, file: &'a Path) -> ArchiveReadFuture<'a, ()> {
        async move { self.repository.download_checkpoint(checkpoint, file).await.map_err(to_problem) }.boxed()
    }
}

fn to_problem(fault: RepositoryFault) -> Problem {
    let RepositoryFault::ObjectCorrupt(name) = &fault else {
        return Problem::new(ProblemKind::StorageFailed, fault.to_string());
    };
    let message = format!("{name} in the archive has expired, is missing or is corrupt. See docs/runbooks/archive.md");
    Problem::new(ProblemKind::StorageFailed, message)
}
