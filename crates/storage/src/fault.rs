//! Faults of stored data. Each message says what the operator has to do.
//!
//! Faults can be cloned, because one failed sync fails every append that waited for it.

use std::{
    fmt::Write as _,
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use rustix::io::Errno;

/// The advice to the operator that is appended to every corruption error message.
const CORRUPTION_ADVICE: &str = "Corrupt tables can be repaired, but a corrupt log needs a new node under a new node id: see \
    docs/runbooks/corruption.md";

/// Why stored data could not be read or written. The message says what to do.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageFault {
    /// Stored bytes are not the bytes that were written.
    #[error("{corrupt_item} is corrupt ({location}): {detail}. {CORRUPTION_ADVICE}", location = .location.display())]
    Corruption {
        /// The corrupt file, or its directory if the file is not known.
        location: PathBuf,
        /// The item being read, for example `log entry 17`.
        corrupt_item: String,
        /// The difference between the expected and the found content.
        detail: String,
    },
    /// The log is missing an entry within its index range.
    #[error(
        "the log in {location} is missing entry {index}, although it holds {first_index}..{end_index}. This replica cannot be \
         trusted: keep the node stopped, set its data directory aside, and add it to the cluster as a new node under \
         a new node id", location = .location.display()
    )]
    MissingEntry {
        /// Directory of the log.
        location: PathBuf,
        /// The first index that is missing, or that should not be there.
        index: u64,
        /// First index that the log holds.
        first_index: u64,
        /// One past the last index that the log holds.
        end_index: u64,
    },
    /// The disk with the data is full.
    #[error(
        "no space left while {action} ({location}). Free space or enlarge the file system, then restart the \
         node; nothing that was acknowledged is lost", location = .location.display()
    )]
    DiskFull {
        /// The file or directory being written.
        location: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The error of the operating system or of RocksDB.
        source: Arc<dyn std::error::Error + Send + Sync>,
    },
    /// Another process has the directory open.
    #[error(
        "{location} is in use by {lock_holder} (in a container, the process id is local to that container). Stop that \
         process, or use a separate data directory. Never delete the LOCK file to bypass this check", location = .location.display()
    )]
    Locked {
        /// The directory that another process uses.
        location: PathBuf,
        /// The process that holds the lock, if known.
        lock_holder: String,
    },
    /// The directory holds the data of another node or cluster.
    #[error(
        "{location} belongs to node \"{found_identity}\", but this process is node \"{expected_identity}\". Correct the data directory \
         or the node id in the configuration. Never reuse a node id with different data",
        location = .location.display()
    )]
    WrongIdentity {
        /// The directory that belongs to another node or cluster.
        location: PathBuf,
        /// Identity the directory was created with.
        found_identity: String,
        /// Identity this process was started with.
        expected_identity: String,
    },
    /// The directory was written by another version, or by other software.
    #[error(
        "{location} is not in a format this version reads: found {found_format}, need \"{supported_format}\". Start the \
         version that wrote it, or choose an empty directory", location = .location.display()
    )]
    UnknownFormat {
        /// The directory that this binary cannot read.
        location: PathBuf,
        /// The format found in the directory.
        found_format: String,
        /// The format that this version reads and writes.
        supported_format: &'static str,
    },
    /// The operating system refused an operation.
    #[error(
        "input/output error while {action} ({location}): {source}. Check the device, its mount and its \
         permissions, then restart the node; nothing that was acknowledged is lost",
        location = .location.display()
    )]
    Io {
        /// The file or directory on which the operation failed.
        location: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The error of the operating system or of RocksDB.
        source: Arc<dyn std::error::Error + Send + Sync>,
    },
    /// An entry's index does not directly follow the last index in the log. None of the entry's batch was written.
    #[error(
        "log entry {index} cannot be written to a log that holds {first_index}..{end_index}, because entries must be consecutive. \
         This is a bug; please report it"
    )]
    NonContiguousLogIndex {
        /// Index that was to be written.
        index: u64,
        /// The first index in the log, or the lowest index that an empty log accepts.
        first_index: u64,
        /// One past the last index that the log holds.
        end_index: u64,
    },
    /// The received snapshot files do not match the snapshot's manifest. The store's existing content is unchanged.
    #[error("the received snapshot does not match its manifest: {detail}. Fetch the snapshot again")]
    SnapshotMismatch {
        /// The name of the mismatched file, and how the file differs from the manifest.
        detail: String,
    },
    /// The engine was closed during a request. It is unknown whether the request was written.
    #[error("the storage engine has stopped; whether the last write succeeded is unknown until the next start")]
    EngineClosed,
}

impl StorageFault {
    /// Whether the call had no effect and may succeed later without a restart.
    pub fn retry_is_safe(&self) -> bool {
        matches!(self, Self::SnapshotMismatch { .. } | Self::Locked { .. })
    }

    /// Shorthand for [`StorageFault::Corruption`].
    pub fn corruption(location: &Path, subject: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::Corruption { location: location.to_path_buf(), corrupt_item: subject.into(), detail: detail.into() }
    }

    /// Classifies an error of the operating system.
    #[must_use]
    pub fn from_io(error: io::Error, action: &'static str, location: &Path) -> Self {
        let is_disk_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        Self::from_source(is_disk_full, Arc::new(error), action, location)
    }

    /// Whether stored data is corrupt.
    pub const fn is_corruption(&self) -> bool {
        matches!(self, Self::Corruption { .. } | Self::MissingEntry { .. })
    }

    /// Returns the error message without the general advice on corruption, for callers that suggest their own remedy.
    pub fn message_without_advice(&self) -> String {
        if let Self::Corruption { location, corrupt_item: subject, detail } = self {
            return format!("{subject} is corrupt ({}): {detail}", location.display());
        }
        self.to_string()
    }

    /// Classifies a failed read of a file that must exist. A missing file and a bad sector are corruption.
    pub(crate) fn from_read_error(error: io::Error, file: &Path) -> Self {
        match Errno::from_io_error(&error) {
            Some(Errno::NOENT) => Self::corruption(file, "the stored data", "this file is missing"),
            Some(Errno::IO | Errno::BADMSG) => Self::corruption(file, "a file", error.to_string()),
            Some(_) | None => Self::from_io(error, "reading a file", file),
        }
    }

    /// Classifies an error of RocksDB.
    pub(crate) fn from_rocks(error: rocksdb::Error, action: &'static str, location: &Path) -> Self {
        Self::from_rocks_status(error.as_ref(), action, location)
    }

    /// Classifies a failure to open a database that must exist. A missing file is corruption.
    pub(crate) fn from_rocks_open(error: rocksdb::Error, location: &Path) -> Self {
        if error.as_ref().contains("does not exist") {
            return Self::corrupt_database(error.as_ref(), location);
        }
        Self::from_rocks(error, "opening the ledger", location)
    }

    /// Classifies a status of RocksDB, which reports the operating system's errors as text.
    pub(crate) fn from_rocks_status(message: &str, action: &'static str, location: &Path) -> Self {
        let is_file_missing = message.contains("No such file or directory");
        let is_bad_sector = message.contains("While pread") && message.contains("Input/output error");
        if message.starts_with("Corruption") || is_file_missing || is_bad_sector {
            return Self::corrupt_database(message, location);
        }
        if message.contains("lock file") || message.contains("lock hold") {
            return Self::Locked {
                location: location.to_path_buf(),
                lock_holder: format!("another process ({message})"),
            };
        }
        let is_disk_full = message.contains("No space left") || message.contains("Disk quota exceeded");
        Self::from_source(is_disk_full, Arc::new(io::Error::other(message)), action, location)
    }

    fn corrupt_database(status: &str, location: &Path) -> Self {
        Self::corruption(location, "the database", status.trim_start_matches("Corruption: ").trim_end_matches('.'))
    }

    fn from_source(
        is_disk_full: bool,
        source: Arc<dyn std::error::Error + Send + Sync>,
        action: &'static str,
        location: &Path,
    ) -> Self {
        let location = location.to_path_buf();
        if is_disk_full { Self::DiskFull { location, action, source } } else { Self::Io { location, action, source } }
    }
}

/// Records a writer's first fault, so that all later writes fail too. Retrying would be unsafe, because after a failed
/// sync, a later sync may report success although the data never reached the disk.
#[derive(Debug, Default)]
pub(crate) struct StickyWriteFault(OnceLock<StorageFault>);

impl StickyWriteFault {
    /// Returns the first fault, if there was one.
    pub(crate) fn check(&self) -> Result<(), StorageFault> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns `outcome` unchanged, recording the first failure so that every later [`StickyWriteFault::check`] returns
    /// it.
    pub(crate) fn record_failure<T>(&self, outcome: Result<T, StorageFault>) -> Result<T, StorageFault> {
        outcome.inspect_err(|fault| {
            self.0.get_or_init(|| fault.clone());
        })
    }
}

/// Formats bytes for a message: as text if they are printable, otherwise in hexadecimal.
pub(crate) fn display_bytes(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        Ok(_) | Err(_) => bytes.iter().fold(String::from("0x"), |mut text, byte| {
            write!(text, "{byte:02x}").expect("writing to a String cannot fail");
            text
        }),
    }
}
