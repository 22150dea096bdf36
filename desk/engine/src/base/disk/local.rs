//! The production implementation of [`DeskDisk`], which uses the local file system and OS threads.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the one real implementation")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::SystemTime;

use client::AddressBook;
use client::strategy::{Outbox, OutboxFault};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, ffi};
use seams::sync::Mutex;

use super::{BlockingJob, DeskDisk, ScratchFile, SharedDatabase, Worker};
use crate::base::disk::LOCK_TIMEOUT;

/// The machine's file system.
#[derive(Debug, Clone, Copy)]
pub struct LocalDisk;

impl DeskDisk for LocalDisk {
    fn execute(&self, job: BlockingJob) {
        drop(tokio::task::spawn_blocking(job));
    }

    fn start_worker(&self, name: &str) -> io::Result<Box<dyn Worker>> {
        let (jobs, queue) = mpsc::channel::<BlockingJob>();
        let work = move || queue.into_iter().for_each(|job| job());
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(work)?;
        Ok(Box::new(WorkerThread(Some((jobs, thread)))))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn modified_at(&self, path: &Path) -> io::Result<SystemTime> {
        fs::metadata(path)?.modified()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        seams::files::sync_directory_of(to)
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        seams::files::read_text(path)
    }

    fn write_text(&self, path: &Path, text: &str) -> io::Result<()> {
        match path.exists() || path.is_symlink() {
            true => seams::files::edit(path, 0o600, |_| Ok(text.into())),
            false => seams::files::replace_with_mode(path, text.as_bytes(), 0o600),
        }
    }

    fn append_text(&self, path: &Path, text: &str) -> io::Result<()> {
        let mut file = File::options().append(true).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_data()
    }

    fn read_address_book(&self, path: &Path, base: AddressBook) -> io::Result<AddressBook> {
        base.extended_by(path).map_err(io::Error::other)
    }

    fn write_address_book(&self, path: &Path, book: &AddressBook) -> io::Result<()> {
        book.save(path).map_err(io::Error::other)
    }

    fn open_outbox(&self, directory: &Path) -> Result<Outbox, OutboxFault> {
        Outbox::open(directory)
    }

    fn open_database(&self, path: &Path) -> rusqlite::Result<SharedDatabase> {
        let may_have_stale_wal = is_database_newer_than_wal(path);
        let connection = Connection::open(path)?;
        connection.busy_timeout(LOCK_TIMEOUT)?;
        if may_have_stale_wal {
            check_wal_consistency(&connection)?;
        }
        // Allow concurrent readers, sync on every commit, use a 64 MiB cache, and checkpoint the WAL at 64 MiB.
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
             PRAGMA cache_size = -65536; PRAGMA wal_autocheckpoint = 16384; PRAGMA temp_store = MEMORY;",
        )?;
        Ok(Arc::new(Mutex::new(connection)))
    }

    fn create_scratch_database(&self, path: &Path, setup: &str) -> io::Result<Connection> {
        let open_result =
            Connection::open(path).and_then(|connection| connection.execute_batch(setup).map(|()| connection));
        fs::remove_file(path)?;
        open_result.map_err(io::Error::other)
    }

    fn create_scratch_file(&self, path: &Path) -> io::Result<Arc<dyn ScratchFile>> {
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        fs::remove_file(path)?;
        Ok(Arc::new(file))
    }
}

/// Whether the database file is newer than the write-ahead log left by a crash. This happens, for example, if the
/// database was restored from a backup.
fn is_database_newer_than_wal(path: &Path) -> bool {
    let (Ok(database), Ok(log)) = (fs::metadata(path), fs::metadata(path.with_extension("sqlite-wal"))) else {
        return false;
    };
    log.len() > 0 && (database.ctime(), database.ctime_nsec()) > (log.mtime(), log.mtime_nsec())
}

/// Checks that the database is consistent with its write-ahead log, and modifies neither if it is not. SQLite applies a
/// WAL file to whichever database is next to it.
fn check_wal_consistency(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    let integrity = match connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0)) {
        Err(fault) if fault.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) => fault.to_string(),
        integrity => integrity?,
    };
    if integrity != "ok" {
        let reason = "the database does not match its -wal file. If you restored it from a backup, remove the files \
            that end in -wal and -shm";
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ERROR), Some(reason.to_owned())));
    }
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).map(drop)
}

impl ScratchFile for File {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        Write::write_all(&mut &*self, bytes)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, buffer, offset)
    }
}

/// A [`Worker`] that runs on a dedicated thread. The field is `None` only during `drop`.
#[derive(Debug)]
struct WorkerThread(Option<(mpsc::Sender<BlockingJob>, JoinHandle<()>)>);

impl Worker for WorkerThread {
    fn execute(&self, job: BlockingJob) {
        if let Some((jobs, _)) = &self.0 {
            drop(jobs.send(job));
        }
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.0.take() {
            drop(jobs);
            drop(thread.join());
        }
    }
}
