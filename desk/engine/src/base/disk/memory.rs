//! An in-memory disk for simulations and tests. It needs no threads and can simulate a power failure.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use client::AddressBook;
use client::strategy::{Outbox, OutboxDisk, OutboxFault};
use rusqlite::Connection;
use rusqlite::types::Value;
use seams::Entropy;
use seams::saturating;
use seams::sync::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{BlockingJob, DeskDisk, ScratchFile, SharedDatabase, Worker};

/// An in-memory file system. Writes are durable immediately, but removals only after a sync. Clones share the same
/// files.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    files: Arc<Mutex<MemoryFiles>>,
    /// The files whose removal is not durable yet.
    unsynced_removals: Arc<Mutex<MemoryFiles>>,
    /// The source of random job delays. If `None`, jobs run immediately.
    job_delay_entropy: Option<Arc<dyn Entropy>>,
}

type MemoryFiles = BTreeMap<PathBuf, MemoryFile>;

#[derive(Debug, Clone)]
enum MemoryFile {
    Bytes(Vec<u8>),
    AddressBook(AddressBook),
    Database(SharedDatabase),
}

impl MemoryDisk {
    /// Creates a disk that randomly delays some jobs by a few milliseconds on the runtime's clock, so that other tasks
    /// interleave with them.
    #[must_use]
    pub fn with_delays(entropy: Arc<dyn Entropy>) -> Self {
        Self { job_delay_entropy: Some(entropy), ..Self::default() }
    }

    /// Returns a new disk with only this disk's durable contents, as after a power failure or a volume snapshot.
    pub fn durable_copy(&self) -> rusqlite::Result<Self> {
        let mut files = self.unsynced_removals.lock().clone();
        files.extend(self.files.lock().clone());
        for file in files.values_mut() {
            if let MemoryFile::Database(database) = file {
                let copy = copy_database(&database.lock())?;
                *database = Arc::new(Mutex::new(copy));
            }
        }
        Ok(Self {
            files: Arc::new(Mutex::new(files)),
            unsynced_removals: Arc::default(),
            job_delay_entropy: self.job_delay_entropy.clone(),
        })
    }

    /// Returns a random delay for the next job, or `None` if the job should run immediately.
    fn next_job_delay(&self) -> Option<Duration> {
        let mut random = [0];
        self.job_delay_entropy.as_ref()?.fill(&mut random);
        let [random] = random;
        (random % 4 == 0).then(|| Duration::from_millis(u64::from(random / 32)))
    }

    fn run_job(&self, job: BlockingJob) {
        let Some(delay) = self.next_job_delay() else { return job() };
        drop(seams::tasks::spawn(async move {
            tokio::time::sleep(delay).await;
            job();
        }));
    }
}

fn copy_database(source: &Connection) -> rusqlite::Result<Connection> {
    let copy = Connection::open_in_memory()?;
    let mut objects = source.prepare("SELECT type = 'table', name, sql FROM sqlite_schema WHERE sql IS NOT NULL")?;
    for object in objects.query_map([], |row| <(bool, String, String)>::try_from(row))? {
        let (is_table, name, definition) = object?;
        copy.execute_batch(&definition)?;
        if is_table {
            let mut select = source.prepare(&format!("SELECT * FROM {name}"))?;
            let columns = select.column_count();
            let mut insert = copy.prepare(&format!("INSERT INTO {name} VALUES ({})", vec!["?"; columns].join(", ")))?;
            let values = |row: &rusqlite::Row<'_>| (0..columns).map(|column| row.get(column)).collect();
            for row in select.query_map([], values)? {
                let row: Vec<Value> = row?;
                insert.execute(rusqlite::params_from_iter(row))?;
            }
        }
    }
    for pragma in ["user_version", "application_id"] {
        copy.pragma_update(None, pragma, source.pragma_query_value(None, pragma, |row| row.get::<_, i64>(0))?)?;
    }
    Ok(copy)
}

impl DeskDisk for MemoryDisk {
    fn execute(&self, job: BlockingJob) {
        self.run_job(job);
    }

    fn start_worker(&self, _name: &str) -> io::Result<Box<dyn Worker>> {
        let (disk, (jobs, mut queue)) = (self.clone(), mpsc::unbounded_channel::<BlockingJob>());
        drop(seams::tasks::spawn(async move {
            while let Some(job) = queue.recv().await {
                if let Some(delay) = disk.next_job_delay() {
                    tokio::time::sleep(delay).await;
                }
                job();
            }
        }));
        Ok(Box::new(TaskWorker(jobs)))
    }

    fn create_directory(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        self.files.lock().contains_key(path)
    }

    /// Always fails as unsupported. Only the engine writes to the in-memory disk, so the engine never needs to detect
    /// changed files.
    fn modified_at(&self, _path: &Path) -> io::Result<SystemTime> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.files.lock().remove(from).ok_or(io::ErrorKind::NotFound)?;
        self.files.lock().insert(to.to_owned(), file);
        Ok(())
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        String::from_utf8(self.read(path)?).map_err(io::Error::other)
    }

    fn write_text(&self, path: &Path, text: &str) -> io::Result<()> {
        self.replace(path, text.as_bytes())
    }

    fn read_address_book(&self, path: &Path, mut base: AddressBook) -> io::Result<AddressBook> {
        if let Some(MemoryFile::AddressBook(book)) = self.files.lock().get(path) {
            book.parties().try_for_each(|(name, party)| base.name_party(name, party)).map_err(io::Error::other)?;
            book.assets().try_for_each(|asset| base.name_asset(asset)).map_err(io::Error::other)?;
        }
        Ok(base)
    }

    fn write_address_book(&self, path: &Path, book: &AddressBook) -> io::Result<()> {
        self.files.lock().insert(path.to_owned(), MemoryFile::AddressBook(book.clone()));
        Ok(())
    }

    fn open_outbox(&self, directory: &Path) -> Result<Outbox, OutboxFault> {
        Ok(Outbox::on_disk(directory, self.clone()))
    }

    fn open_database(&self, path: &Path) -> rusqlite::Result<SharedDatabase> {
        if let Some(MemoryFile::Database(database)) = self.files.lock().get(path) {
            return Ok(Arc::clone(database));
        }
        let database = Arc::new(Mutex::new(Connection::open_in_memory()?));
        self.files.lock().insert(path.to_owned(), MemoryFile::Database(Arc::clone(&database)));
        Ok(database)
    }

    fn create_scratch_database(&self, _path: &Path, setup: &str) -> io::Result<Connection> {
        let connection = Connection::open_in_memory().map_err(io::Error::other)?;
        connection.execute_batch(setup).map_err(io::Error::other)?;
        Ok(connection)
    }

    fn create_scratch_file(&self, _path: &Path) -> io::Result<Arc<dyn ScratchFile>> {
        Ok(Arc::new(MemoryScratchFile::default()))
    }
}

impl OutboxDisk for MemoryDisk {
    fn execute(&self, _runtime: &Handle, job: BlockingJob) {
        self.run_job(job);
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.files.lock().keys().filter(|path| path.parent() == Some(directory)).cloned().collect())
    }

    fn exists(&self, path: &Path) -> bool {
        self.files.lock().contains_key(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let Some(MemoryFile::Bytes(bytes)) = self.files.lock().get(path).cloned() else {
            return Err(io::ErrorKind::NotFound.into());
        };
        Ok(bytes)
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.files.lock().insert(path.to_owned(), MemoryFile::Bytes(content.to_vec()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.unsynced_removals.lock().extend(self.files.lock().remove_entry(path));
        Ok(())
    }

    fn sync(&self, directory: &Path) -> io::Result<()> {
        self.unsynced_removals.lock().retain(|path, _| path.parent() != Some(directory));
        Ok(())
    }
}

#[derive(Debug)]
struct TaskWorker(mpsc::UnboundedSender<BlockingJob>);

impl Worker for TaskWorker {
    fn execute(&self, job: BlockingJob) {
        drop(self.0.send(job));
    }
}

#[derive(Debug, Default)]
struct MemoryScratchFile(Mutex<Vec<u8>>);

impl ScratchFile for MemoryScratchFile {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().extend(bytes);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let bytes = self.0.lock();
        io::Read::read(&mut bytes.get(saturating::to_usize(offset)..).unwrap_or_default(), buffer)
    }
}
