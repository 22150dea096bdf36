//! The error type of backup repository operations.

use std::error::Error;
use std::io::ErrorKind;

use node::backup::BackupFault;
use proto::Problem;
use service::lost_state::LostStateFault;

/// An error from an operation on a backup repository.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryFault {
    /// The location is invalid, or its directory cannot be created.
    #[error("{0}. Specify a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH")]
    UnusableLocation(String),
    /// A storage request failed permanently, so a retry would not help.
    #[error("the repository's storage failed: {0}. Check its address, the credentials and its free space")]
    StoreFailed(String),
    /// The storage failed, and a retry may succeed.
    #[error("the repository's storage failed: {0}. Check its address, the credentials and the network")]
    StoreUnavailable(String),
    /// Another process is already writing to the repository.
    #[error(
        "another process is writing to this repository: {0}. Stop one of the two processes, or use a separate \
         repository for each"
    )]
    SecondWriter(String),
    /// There is no repository at the location.
    #[error(
        "{0} is not a backup repository: it has no repository.json. `seriatim backup run` creates a repository in an \
         empty location"
    )]
    NoRepository(String),
    /// The repository is recorded as having existed, but is now missing.
    #[error(transparent)]
    RepositoryLost(#[from] LostStateFault),
    /// The local file that records the repository's existence cannot be read or written.
    #[error("the inventory cannot be used: {0}. Set --state-dir to a writable directory")]
    StateInventoryIo(std::io::Error),
    /// The encryption key is missing, unreadable or does not match the repository.
    #[error("{0}")]
    WrongKey(String),
    /// The named object is missing or corrupt. Command output reports this error under its released name,
    /// `ObjectDamaged`.
    #[error(
        "{0} in the repository is missing or corrupt. Try another snapshot with --snapshot, or an earlier point in \
         time with --until"
    )]
    ObjectCorrupt(String),
    /// The node's ledger has a different history from the ledger in the repository.
    #[error(
        "{0}. If the ledger was restored or recreated, back it up into a new repository. Otherwise correct --endpoint"
    )]
    Forked(String),
    /// The repository's log cannot be continued without a gap, because the ledger has already pruned the given batch.
    #[error(
        "the ledger has pruned batch {0}, at which the repository's log ends. Backups resume after the gap with a new \
         snapshot"
    )]
    LogGap(u64),
    /// The requested point in time cannot be restored.
    #[error("{0}. `seriatim backup list` shows what can be restored")]
    TargetNotRestorable(String),
    /// The previous repository cannot be read, or is not a predecessor of the current repository.
    #[error("{0}")]
    PreviousRepositoryUnusable(String),
    /// A request to a node failed.
    #[error(transparent)]
    Node(#[from] Problem),
    /// A snapshot is invalid, or cannot be restored.
    #[error(transparent)]
    Backup(#[from] BackupFault),
}

impl RepositoryFault {
    pub(crate) const fn is_storage_failure(&self) -> bool {
        matches!(self, Self::StoreFailed(_) | Self::StoreUnavailable(_))
    }

    /// Whether the storage has run out of space or quota.
    pub fn is_storage_full(&self) -> bool {
        matches!(self, Self::StoreFailed(text) if indicates_full_storage(text))
    }

    /// Logs a warning and returns `None` if `read` failed because an object is corrupt. Other errors are propagated.
    pub(crate) fn skip_if_corrupt<T>(read: Result<T, Self>) -> Result<Option<T>, Self> {
        if let Err(Self::ObjectCorrupt(object)) = &read {
            tracing::warn!(object, "skipping a corrupt object in the repository");
            return Ok(None);
        }
        read.map(Some)
    }
}

impl From<object_store::Error> for RepositoryFault {
    fn from(fault: object_store::Error) -> Self {
        // Append the root cause, such as "connection refused", because the storage library's error message omits it.
        let root_cause = std::iter::successors(fault.source(), |&cause| cause.source()).last();
        let (text, cause) = (fault.to_string(), root_cause.map(ToString::to_string).unwrap_or_default());
        let text = if text.contains(&cause) { text } else { format!("{text}: {cause}") };
        if is_transient(&fault) && !indicates_full_storage(&text) {
            Self::StoreUnavailable(text)
        } else {
            Self::StoreFailed(text)
        }
    }
}

impl From<RepositoryFault> for BackupFault {
    fn from(fault: RepositoryFault) -> Self {
        let name = match fault {
            RepositoryFault::Backup(fault) => return fault,
            RepositoryFault::UnusableLocation(_) => "Location",
            RepositoryFault::StoreFailed(_) | RepositoryFault::StoreUnavailable(_) => "StoreFailed",
            RepositoryFault::SecondWriter(_) => "SecondWriter",
            RepositoryFault::NoRepository(_) => "NoRepository",
            RepositoryFault::RepositoryLost(_) => "RepositoryLost",
            RepositoryFault::StateInventoryIo(_) => "Inventory",
            RepositoryFault::WrongKey(_) => "WrongKey",
            RepositoryFault::ObjectCorrupt(_) => "ObjectDamaged",
            RepositoryFault::Forked(_) => "Forked",
            RepositoryFault::LogGap(_) => "LogGap",
            RepositoryFault::TargetNotRestorable(_) => "NotCovered",
            RepositoryFault::PreviousRepositoryUnusable(_) => "NotContinued",
            RepositoryFault::Node(ref problem) => problem.kind.name(),
        };
        Self::RepositoryUnusable { error_name: name, message: fault.to_string() }
    }
}

/// Returns whether an error message reports that the storage is full. Object stores use various status codes for this,
/// so only the text is reliable.
fn indicates_full_storage(error: &str) -> bool {
    let patterns =
        ["QuotaExceeded", "StorageFull", "Insufficient Storage", "No space left on device", "Disk quota exceeded"];
    patterns.iter().any(|pattern| error.contains(pattern))
}

/// Returns whether a retry may succeed. Denied access, an invalid request, a missing bucket and full storage are
/// permanent errors, and are reported immediately.
fn is_transient(fault: &object_store::Error) -> bool {
    let is_permanent = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref::<std::io::Error>().is_some_and(|cause| {
            matches!(
                cause.kind(),
                ErrorKind::PermissionDenied
                    | ErrorKind::ReadOnlyFilesystem
                    | ErrorKind::StorageFull
                    | ErrorKind::QuotaExceeded
                    | ErrorKind::NotADirectory
                    | ErrorKind::IsADirectory
            )
        })
    };
    // The storage library exposes a response's status only as text. S3 also uses 400 for an interrupted upload.
    let text = fault.to_string();
    let is_interrupted =
        ["RequestTimeout", "IncompleteBody", "BadDigest", "Mismatch"].iter().any(|it| text.contains(it));
    let is_refused = text.contains("404 Not Found") || (text.contains("400 Bad Request") && !is_interrupted);
    matches!(fault, object_store::Error::Generic { .. })
        && !is_refused
        && !std::iter::successors(fault.source(), |&cause| cause.source()).any(is_permanent)
        // S3 reports a denied deletion inside a response with status 200.
        && !text.contains("AccessDenied")
}
