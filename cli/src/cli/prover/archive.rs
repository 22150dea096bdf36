//! Gives a prover read access to the archive. The repository is opened on demand, so that a missing or unreachable
//! repository does not prevent proving.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::backup::{ArchiveReader, Repository, StorageSettings};
use client::Numbered;
use client::archive::{ArchiveContents, ArchiveReadFuture, LogArchive, StoredCheckpoint};
use futures::FutureExt;
use ledger::batch::BatchRecord;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use proto::{Problem, ProblemKind};
use tokio::sync::Mutex;

/// How long a failing archive request is retried. After this time, the prover tries to get a checkpoint from another
/// prover before it returns to the archive.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The archive's location, and the key and storage settings files that are needed to read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ArchiveAccessConfig {
    pub(super) location: String,
    pub(super) key_file: Option<PathBuf>,
    /// The file with the storage variables. If `None`, the variables are read from the environment.
    pub(super) env_file: Option<PathBuf>,
}

impl ArchiveAccessConfig {
    async fn open(&self) -> Result<ArchiveReader, Problem> {
        let storage_error = |reason: String| Problem::new(ProblemKind::StorageFailed, reason);
        let settings = match &self.env_file {
            Some(file) => {
                StorageSettings::read_file(file).map_err(|fault| storage_error(format!("--archive-env {fault}")))?
            }
            None => StorageSettings::from_environment(),
        };
        let open_result = Repository::open_with_settings(&self.location, self.key_file.as_deref(), &settings).await;
        let repository = open_result
            .map_err(|fault| storage_error(fault.to_string().replace("--key-file", "--archive-key-file")))?;
        Ok(ArchiveReader::new(repository.with_retry_timeout(RETRY_TIMEOUT)))
    }
}

/// An archive reader that opens the repository on first use. After a failed read, the repository is reopened with the
/// current key and settings files.
#[derive(Debug)]
pub(super) struct LazyArchive {
    access: ArchiveAccessConfig,
    reader: Mutex<Option<ArchiveReader>>,
}

impl LazyArchive {
    pub(super) fn new(access: ArchiveAccessConfig) -> Self {
        Self { access, reader: Mutex::new(None) }
    }

    async fn read<T>(&self, read: impl FnOnce(&ArchiveReader) -> ArchiveReadFuture<'_, T>) -> Result<T, Problem> {
        // Take the archive reader out of the mutex, so that the lock is not held during the read. A caller that stops
        // polling this future without dropping it would otherwise block all other reads.
        let cached_reader = self.reader.lock().await.take();
        let reader = match cached_reader {
            Some(reader) => reader,
            None => self.access.open().await?,
        };
        let result = read(&reader).await?;
        *self.reader.lock().await = Some(reader);
        Ok(result)
    }
}

impl LogArchive for LazyArchive {
    fn contents(&self) -> ArchiveReadFuture<'_, ArchiveContents> {
        self.read(|reader| reader.contents()).boxed()
    }

    fn read_batches_from(&self, first: u64) -> ArchiveReadFuture<'_, Vec<BatchRecord>> {
        self.read(move |reader| reader.read_batches_from(first)).boxed()
    }

    fn read_attestations(&self, first: u64, last: u64) -> ArchiveReadFuture<'_, Vec<Numbered>> {
        self.read(move |reader| reader.read_attestations(first, last)).boxed()
    }

    fn read_subtree_hashes(&self, requested: BTreeSet<Subtree>) -> ArchiveReadFuture<'_, SubtreeHashes> {
        self.read(move |reader| reader.read_subtree_hashes(requested)).boxed()
    }

    fn download_checkpoint<'a>(&'a self, checkpoint: StoredCheckpoint, file: &'a Path) -> ArchiveReadFuture<'a, ()> {
        async move { self.access.open().await?.download_checkpoint(checkpoint, file).await }.boxed()
    }
}
