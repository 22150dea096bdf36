//! The storage interface of an outbox, which lets a simulator hold the files in memory.

use std::fmt::Debug;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use tokio::runtime::Handle;

/// The file that is locked while the directory is in use. The lock is released when the process exits, even after a
/// crash.
pub(super) const LOCK_FILE: &str = "in-use";

/// The storage backend of an outbox. Every method except [`Self::execute`] may block.
#[expect(clippy::missing_errors_doc, reason = "each call fails if the disk does")]
pub trait OutboxDisk: Send + Sync + Debug + 'static {
    /// Runs a job that calls this trait's blocking methods, either on a thread that may block or inline in a
    /// simulation.
    fn execute(&self, runtime: &Handle, job: Box<dyn FnOnce() + Send>);

    /// Lists the paths of the files in a directory.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;

    /// Returns whether a file exists at `path`.
    fn exists(&self, path: &Path) -> bool;

    /// Reads the entire content of a file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Replaces or creates a file, atomically and durably.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()>;

    /// Removes a file if it exists. The file may reappear after a crash unless [`Self::sync`] is called afterwards.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the removals in a directory durable.
    fn sync(&self, directory: &Path) -> io::Result<()>;
}

/// A local directory that is locked for the exclusive use of one outbox.
#[derive(Debug)]
pub(super) struct LockedDirectory {
    /// The lock file, which holds the lock while it is open.
    _lock: File,
}

impl LockedDirectory {
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let lock = File::create(directory.join(LOCK_FILE))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::new(
                io::ErrorKind::ResourceBusy,
                "this outbox is in use: use a separate directory for each process, and clone the outbox to share \
                 it within a process",
            ),
            TryLockError::Error(error) => error,
        })?;
        seams::files::remove_partial(directory)?;
        Ok(Self { _lock: lock })
    }
}

impl OutboxDisk for LockedDirectory {
    fn execute(&self, runtime: &Handle, job: Box<dyn FnOnce() + Send>) {
        drop(runtime.spawn_blocking(job));
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        seams::files::replace(path, content)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn sync(&self, directory: &Path) -> io::Result<()> {
        match File::open(directory) {
            Ok(directory) => directory.sync_all(),
            // Treat a missing directory as synced, because it has no files left.
            Err(missing) if missing.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }
}
