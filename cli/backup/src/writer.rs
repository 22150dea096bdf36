//! Writer leases, which ensure that only one process writes to a repository at a time.
//!
//! A writer stores a lease object under the next sequence number, and renews the lease by changing the object's
//! content. Before every write or deletion, the writer checks that its lease still has the highest number. A new writer
//! watches the highest-numbered lease: it fails if that lease is renewed, and takes over if the lease is released or
//! unchanged for [`LEASE_DURATION`]. No two clocks are compared, and the storage needs neither conditional writes nor
//! permission to delete.
//!
//! Known limitation: a request that was sent before a takeover cannot be cancelled.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use seams::{OsEntropy, next_u64};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::checkpoints::{CHECKPOINT_CHUNKS_DIRECTORY, CHECKPOINTS_DIRECTORY};
use crate::guards::Safeguard;
use crate::lineage::IDENTITIES_DIRECTORY;
use crate::log::LOG_DIRECTORY;
use crate::readers::PINS_DIRECTORY;
use crate::renewal::RenewalTask;
use crate::repository::{LeaseId, METADATA_FILE, parse_name_numbers};
use crate::reserve::RESERVED_SPACE_DIRECTORY;
use crate::retention::EXPIRED_SNAPSHOTS_DIRECTORY;
use crate::snapshots::{CHUNKS_DIRECTORY, SNAPSHOTS_DIRECTORY};
use crate::store::{WRITER_RETRY_TIMEOUT, with_retries};
use crate::{Repository, RepositoryFault};

pub(crate) const WRITERS_DIRECTORY: &str = "writers";
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a writer's lease stays valid without renewal. This allows several renewals to fail before the writer is
/// replaced.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(20);
/// How often a new writer polls the previous writer's lease.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct LeaseContent {
    /// A human-readable description of the writer's process and host.
    process: String,
    /// The boot id of the writer's host, if the writer holds a file lock on the repository's directory. A process on
    /// the same host that acquires the lock knows that this writer has exited.
    locked_by: Option<String>,
    renewals: u64,
    released: bool,
}

/// The exclusive right to write to a repository. A dropped lease is no longer renewed, and expires.
#[derive(Debug)]
pub struct WriterLease {
    repository: Repository,
    id: LeaseId,
    renewal_task: RenewalTask,
    _lock: Option<File>,
}

fn lease_path((number, writer): LeaseId) -> String {
    format!("{WRITERS_DIRECTORY}/{number:020}-{writer}")
}

fn read_kernel_parameter(name: &str) -> Option<String> {
    fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok().map(|value| value.trim().to_owned())
}

impl WriterLease {
    /// Acquires the writer lease, and removes the leases and unfinished uploads of earlier writers.
    ///
    /// # Errors
    /// If another writer is running, or the storage fails.
    pub async fn acquire(repository: Repository) -> Result<Self, RepositoryFault> {
        let mut repository = Repository { retry_timeout: WRITER_RETRY_TIMEOUT, ..repository };
        let lock = repository.lock_directory().await?;
        let machine = read_kernel_parameter("hostname").unwrap_or_else(|| "an unknown machine".to_owned());
        let content = LeaseContent {
            process: format!("process {} on {machine}", std::process::id()),
            locked_by: lock.as_ref().and_then(|_| read_kernel_parameter("random/boot_id")),
            ..LeaseContent::default()
        };
        let id = (repository.wait_for_previous_lease(&content).await?.saturating_add(1), next_u64(&OsEntropy));
        with_retries(repository.retry_timeout, || repository.store_lease(id, &content).boxed()).await?;
        repository.writer_lease_id = Some(id);
        let renewal = RenewalTask::spawn(repository.clone().run_lease_renewal(id, content));
        let earlier_leases: Vec<_> = repository
            .list_numbered_objects(WRITERS_DIRECTORY)
            .await?
            .into_iter()
            .filter(|lease| *lease < id)
            .collect();
        if earlier_leases.iter().any(|(number, _)| *number == id.0) {
            // Wait for one lease duration, because a competing writer that started at the same time may have a request
            // in flight.
            sleep(LEASE_DURATION).await;
        }
        repository.check_metadata_and_lease().await?;
        // Delete the earlier writers' leases. Ignore errors, because the storage may forbid deletion and superseded
        // leases are harmless.
        drop(repository.storage.remove(&earlier_leases.into_iter().map(lease_path).collect::<Vec<_>>()).await);
        if let Some(directory) = &repository.directory {
            remove_unfinished_uploads(directory);
        }
        Ok(Self { repository, id, renewal_task: renewal, _lock: lock })
    }

    /// Returns a repository handle whose writes and deletions fail once another writer has taken over.
    pub fn repository(&self) -> Repository {
        self.repository.clone()
    }

    /// Marks the lease as released, so that a new writer can start immediately. The lease object is not deleted,
    /// because an older lease would then become valid again. If the release fails, the lease expires.
    pub async fn release(self) {
        drop(self.renewal_task);
        let released_lease = LeaseContent { released: true, ..LeaseContent::default() };
        drop(timeout(LEASE_RENEWAL_INTERVAL, self.repository.renew_lease(self.id, &released_lease)).await);
    }
}

/// Removes unfinished uploads, which are files named `OBJECT#NUMBER` that no listing shows.
fn remove_unfinished_uploads(directory: &Path) {
    // Create the directory in which readers mark snapshots as in use. Creating it before any reader does makes the
    // writer its owner, so the writer can list every user's entries.
    drop(fs::create_dir(directory.join(PINS_DIRECTORY)));
    let archive_directories = [
        "heads",
        "restores",
        "retention",
        "searched",
        "index/1/runs",
        "index/1/keys",
        "index/1/trees",
        "ids",
        "confirmed",
        "scrub",
        "changes",
        CHECKPOINTS_DIRECTORY,
        CHECKPOINT_CHUNKS_DIRECTORY,
    ];
    for subdirectory in [
        "",
        SNAPSHOTS_DIRECTORY,
        EXPIRED_SNAPSHOTS_DIRECTORY,
        CHUNKS_DIRECTORY,
        LOG_DIRECTORY,
        IDENTITIES_DIRECTORY,
        PINS_DIRECTORY,
        WRITERS_DIRECTORY,
        RESERVED_SPACE_DIRECTORY,
    ]
    .into_iter()
    .chain(archive_directories)
    {
        for entry in fs::read_dir(directory.join(subdirectory)).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let Some((object, number)) = name.to_str().and_then(|name| name.split_once('#')) else { continue };
            if number.parse::<u64>().is_ok() && (!subdirectory.is_empty() || object == METADATA_FILE) {
                let file = entry.path();
                match fs::remove_file(&file) {
                    Ok(()) => tracing::info!(file = %file.display(), "removed an unfinished upload"),
                    Err(fault) => {
                        tracing::warn!(file = %file.display(), %fault, "an unfinished upload could not be removed: remove it manually")
                    }
                }
            }
        }
    }
}

impl Repository {
    /// Checks that no other process has taken over this handle's writer lease, if it has one. The request is not
    /// retried.
    pub(crate) async fn check_lease(&self) -> Result<(), RepositoryFault> {
        let Some(own_lease) = self.writer_lease_id.filter(|_| Safeguard::WriterFencing.is_enabled()) else {
            return Ok(());
        };
        let leases = self.storage.list_objects(WRITERS_DIRECTORY).await?;
        match leases.iter().filter_map(parse_name_numbers::<2>).map(LeaseId::from).max() {
            Some(highest) if highest == own_lease => Ok(()),
            Some(highest) if highest > own_lease => Err(RepositoryFault::SecondWriter(format!(
                "{}, which has taken over",
                self.describe_lease_holder(highest).await
            ))),
            // Treat a missing lease as a retryable error, because the next renewal stores it again unless the whole
            // repository has disappeared.
            _ => Err(RepositoryFault::StoreUnavailable(format!("{} has disappeared", lease_path(own_lease)))),
        }
    }

    /// Approximates the storage's clock by the modification time of this writer's lease object, in milliseconds of Unix
    /// time.
    pub(crate) async fn storage_time_ms(&self) -> Result<i64, RepositoryFault> {
        let leases = self.list(WRITERS_DIRECTORY).await?;
        let own_lease =
            leases.iter().find(|lease| parse_name_numbers::<2>(lease).map(LeaseId::from) == self.writer_lease_id);
        let missing_lease = || RepositoryFault::StoreFailed("the writer's claim has disappeared".to_owned());
        Ok(own_lease.ok_or_else(missing_lease)?.last_modified.timestamp_millis())
    }

    /// Locks the repository's directory. Returns `None` for object storage and for file systems without locks.
    async fn lock_directory(&self) -> Result<Option<File>, RepositoryFault> {
        let Some(directory) = self.directory.as_ref().and_then(|directory| File::open(directory).ok()) else {
            return Ok(None);
        };
        // Retry briefly, because a process that was just killed may still hold the lock.
        for _ in 0..4 {
            match directory.try_lock() {
                Ok(()) => return Ok(Some(directory)),
                Err(TryLockError::Error(_)) => return Ok(None),
                Err(TryLockError::WouldBlock) => sleep(POLL_INTERVAL).await,
            }
        }
        let highest = self.list_numbered_objects(WRITERS_DIRECTORY).await?.pop().unwrap_or_default();
        Err(RepositoryFault::SecondWriter(self.describe_lease_holder(highest).await))
    }

    async fn describe_lease_holder(&self, lease: LeaseId) -> String {
        let process = self.read_lease(lease).await.map(|content| content.process).unwrap_or_default();
        if process.is_empty() { "an unknown process".to_owned() } else { process }
    }

    /// Reads a writer's lease. A missing or corrupt lease is treated as empty.
    async fn read_lease(&self, lease: LeaseId) -> Result<LeaseContent, RepositoryFault> {
        let content = self
            .fetch_raw(&lease_path(lease))
            .await?
            .and_then(|object| self.protection.verify_and_decode(&lease_path(lease), object));
        Ok(content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default())
    }

    /// Waits until the previous writer's lease is released or has expired, and returns its sequence number. Fails if
    /// that writer is still running.
    async fn wait_for_previous_lease(&self, own_lease: &LeaseContent) -> Result<u64, RepositoryFault> {
        let mut observed_lease = None;
        loop {
            let Some(highest) = self.list_numbered_objects(WRITERS_DIRECTORY).await?.pop() else { return Ok(0) };
            let content = self.read_lease(highest).await?;
            let is_unlocked = own_lease.locked_by.is_some() && own_lease.locked_by == content.locked_by;
            if content.released || is_unlocked || !Safeguard::WriterLease.is_enabled() {
                return Ok(highest.0);
            }
            let (seen, since) = observed_lease.get_or_insert_with(|| {
                tracing::info!(
                    writer = content.process,
                    "waiting up to {LEASE_DURATION:?} to see whether the previous writer is still running"
                );
                ((highest, content.clone()), Instant::now())
            });
            if *seen != (highest, content) {
                return Err(RepositoryFault::SecondWriter(self.describe_lease_holder(highest).await));
            }
            if since.elapsed() >= LEASE_DURATION {
                return Ok(highest.0);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn store_lease(&self, id: LeaseId, content: &LeaseContent) -> Result<(), RepositoryFault> {
        let object = self.protection.protect(&lease_path(id), serde_json::json!(content).to_string().into_bytes());
        self.storage.store(&lease_path(id), object.into()).await
    }

    async fn renew_lease(&self, id: LeaseId, content: &LeaseContent) -> Result<(), RepositoryFault> {
        // Avoid writing into the mount point of an unmounted disk.
        if self.directory.is_some() && self.storage.fetch(METADATA_FILE).await?.is_none() {
            return Ok(());
        }
        self.store_lease(id, content).await
    }

    async fn run_lease_renewal(self, id: LeaseId, mut content: LeaseContent) {
        let mut pause = LEASE_RENEWAL_INTERVAL;
        loop {
            sleep(pause).await;
            content.renewals += 1;
            // Time out each renewal, so that one hanging request cannot let the lease expire.
            let renewal_result = timeout(LEASE_RENEWAL_INTERVAL, self.renew_lease(id, &content)).await;
            pause = if renewal_result.is_err() { Duration::ZERO } else { LEASE_RENEWAL_INTERVAL };
            if !matches!(renewal_result, Ok(Ok(()))) {
                tracing::warn!(
                    result = ?renewal_result,
                    "the writer's lease was not renewed, so a second writer could take over. The storage must allow overwriting"
                );
            }
        }
    }
}
