//! The seam to the engine's files, and to the threads that may block on them.

pub(crate) mod local;
pub(crate) mod key_folder;
pub(crate) mod memory;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use client::AddressBook;
use client::strategy::{Outbox, OutboxFault};
use proto::{Problem, ProblemKind};
use rusqlite::Connection;
use tokio::sync::oneshot;

/// How long a write waits for another program that writes to the same database.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Work that may block on the disk, or computes for long.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// An open database. A disk in memory keeps a clone, so that it outlives the engine.
pub type SharedDatabase = Arc<Mutex<Connection>>;

/// Where an engine keeps its files. Every call but [`Self::execute`] may block.
#[expect(clippy::missing_errors_doc, reason = "each call fails if the disk does")]
pub trait DeskDisk: Send + Sync + Debug + 'static {
    /// Runs a job: on a thread that may block, or at once in a simulation. Called on the runtime.
    fn execute(&self, job: BlockingJob);

    /// Starts a worker for jobs that have to keep their order.
    fn start_worker(&self, name: &str) -> io::Result<Box<dyn Worker>>;

    /// Creates a folder that only its owner can read, unless it exists.
    fn create_folder(&self, path: &Path) -> io::Result<()>;

    /// Whether there is such a file.
    fn exists(&self, path: &Path) -> bool;

    /// When a file was last changed.
    fn modified(&self, path: &Path) -> io::Result<SystemTime>;

    /// Renames a file, also that of a database which is not open.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// The content of a text file.
    fn read_text(&self, path: &Path) -> io::Result<String>;

    /// Replaces a text file, or creates one that only its owner can read, atomically and durably.
    fn write_text(&self, path: &Path, text: &str) -> io::Result<()>;

    /// Adds the entries of an address book's file to `base`, if the file exists.
    fn read_address_book(&self, path: &Path, base: AddressBook) -> io::Result<AddressBook>;

    /// Saves an address book, as [`AddressBook::save`] does.
    fn write_address_book(&self, path: &Path, book: &AddressBook) -> io::Result<()>;

    /// Opens the outbox. Fails with [`io::ErrorKind::ResourceBusy`] while another engine has it.
    fn open_outbox(&self, folder: &Path) -> Result<Outbox, OutboxFault>;

    /// Opens or creates a database whose commits are durable.
    fn open_database(&self, path: &Path) -> rusqlite::Result<SharedDatabase>;

    /// Creates a database that is gone once it is closed, also by a crash, and runs `setup` in it.
    fn scratch_database(&self, path: &Path, setup: &str) -> io::Result<Connection>;

    /// Creates a file that is gone with its last user, also after a crash.
    fn scratch_file(&self, path: &Path) -> io::Result<Arc<dyn ScratchFile>>;
}

/// Runs jobs one after another. Dropping it waits for those that it was given.
pub trait Worker: Send + Sync + Debug {
    /// Runs a job after all earlier ones. A worker that has failed drops it.
    fn execute(&self, job: BlockingJob);
}

/// A file without a name. Its calls may block.
#[expect(clippy::missing_errors_doc, reason = "each call fails if the disk does")]
pub trait ScratchFile: Send + Sync + Debug {
    /// Adds bytes at its end.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Reads from an offset, and returns the number of bytes: 0 at the end.
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize>;
}

impl dyn DeskDisk {
    /// Runs blocking work off the runtime, and returns its result.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Problem> {
        let (reply, result) = oneshot::channel();
        self.execute(Box::new(move || drop(reply.send(work()))));
        result.await.map_err(|_dropped| Problem::new(ProblemKind::Internal, "a blocking task was stopped"))
    }
}
