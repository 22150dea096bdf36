//! An abstraction over the engine's file system and the threads that perform blocking I/O.

pub(crate) mod local;
pub(crate) mod key_directory;
pub(crate) mod memory;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use client::AddressBook;
use client::strategy::{Outbox, OutboxFault};
use proto::{Problem, ProblemKind};
use rusqlite::Connection;
use seams::sync::Mutex;
use tokio::sync::oneshot;

/// How long a write waits for another process to release its lock on the database.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A job that may block on disk I/O or run a long computation.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// A shared database connection. The in-memory disk holds a clone, so that the database outlives the engine.
pub type SharedDatabase = Arc<Mutex<Connection>>;

/// The storage for an engine's files. Every method except [`Self::execute`] may block.
pub trait DeskDisk: Send + Sync + Debug + 'static {
    /// Runs a job on a blocking thread, or inline in a simulation. Must be called on the async runtime.
    fn execute(&self, job: BlockingJob);

    /// Starts a worker that runs jobs in submission order.
    fn start_worker(&self, name: &str) -> io::Result<Box<dyn Worker>>;

    /// Creates a directory that only its owner can read, unless it already exists.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Whether a file exists at `path`.
    fn exists(&self, path: &Path) -> bool;

    /// Returns a file's modification time.
    fn modified_at(&self, path: &Path) -> io::Result<SystemTime>;

    /// Renames a file. A database file can be renamed only while it is closed.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Reads the content of a text file.
    fn read_text(&self, path: &Path) -> io::Result<String>;

    /// Replaces a text file, or creates one that only its owner can read, atomically and durably.
    fn write_text(&self, path: &Path, text: &str) -> io::Result<()>;

    /// Appends to an existing text file durably. A crash may leave a part of `text`.
    fn append_text(&self, path: &Path, text: &str) -> io::Result<()> {
        self.write_text(path, &(self.read_text(path)? + text))
    }

    /// Reads the address book file at `path`, if it exists, and returns `base` extended with the file's entries.
    fn read_address_book(&self, path: &Path, base: AddressBook) -> io::Result<AddressBook>;

    /// Saves an address book, as [`AddressBook::save`] does.
    fn write_address_book(&self, path: &Path, book: &AddressBook) -> io::Result<()>;

    /// Opens the outbox. Fails with [`io::ErrorKind::ResourceBusy`] if another engine has it open.
    fn open_outbox(&self, directory: &Path) -> Result<Outbox, OutboxFault>;

    /// Opens or creates a database whose commits are durable.
    fn open_database(&self, path: &Path) -> rusqlite::Result<SharedDatabase>;

    /// Creates a temporary database and runs the SQL in `setup`. The database is deleted when it is closed or the
    /// process crashes.
    fn create_scratch_database(&self, path: &Path, setup: &str) -> io::Result<Connection>;

    /// Creates a temporary file that is deleted when its last handle is dropped or the process crashes.
    fn create_scratch_file(&self, path: &Path) -> io::Result<Arc<dyn ScratchFile>>;
}

/// Runs jobs sequentially. Dropping the worker waits for its queued jobs to finish.
pub trait Worker: Send + Sync + Debug {
    /// Queues a job to run after all earlier jobs. If the worker has failed, the job is dropped.
    fn execute(&self, job: BlockingJob);
}

/// An anonymous temporary file. Its methods may block.
pub trait ScratchFile: Send + Sync + Debug {
    /// Appends bytes to the file.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Reads from `offset` and returns the number of bytes read, which is 0 at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
}

impl dyn DeskDisk {
    /// Runs blocking work off the runtime, and returns its result.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Problem> {
        let (reply, result) = oneshot::channel();
        self.execute(Box::new(move || drop(reply.send(work()))));
        result.await.map_err(|_dropped| Problem::new(ProblemKind::Internal, "a blocking task was stopped"))
    }
}
