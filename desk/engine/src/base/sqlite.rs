//! Code shared by the desk's SQLite databases: opening, schema migration, and the worker that runs their jobs in order.

use std::path::Path;
use std::sync::Arc;

use borsh::BorshDeserialize;
use rusqlite::types::Type;
use rusqlite::{Connection, ErrorCode, Result, Row};
use seams::saturating;
use tokio::sync::oneshot;

use crate::base::disk::{DeskDisk, SharedDatabase, Worker};
use crate::base::error::DeskFault;

/// An open SQLite database, with the worker thread that runs its queries in order.
#[derive(Debug)]
pub(crate) struct Database {
    /// The worker that runs the jobs. It is dropped first, so that queued jobs finish before the database closes. Each
    /// request waits for at most one job, which bounds the queue.
    worker: Box<dyn Worker>,
    connection: SharedDatabase,
}

/// The schema migrations and settings of one of the desk's SQLite databases.
#[derive(Debug)]
pub(crate) struct Schema {
    /// The name of the worker's thread.
    pub(crate) worker_name: &'static str,
    /// The SQL migration scripts. The script at index `n` upgrades format version `n` to `n + 1`. Version 0 is an empty
    /// file.
    pub(crate) migrations: &'static [&'static str],
    /// Formats an SQLite error with advice on how to fix it.
    pub(crate) describe_error: fn(&rusqlite::Error) -> String,
}

impl Schema {
    /// Upgrades a database from version `from_version` to the newest version. Must be called inside a transaction.
    pub(crate) fn migrate(&self, connection: &Connection, from_version: usize) -> Result<()> {
        let (steps, newest) = (self.migrations[from_version..].concat(), self.migrations.len());
        connection.execute_batch(&format!("{steps} PRAGMA user_version = {newest};"))
    }
}

impl Database {
    /// Opens or creates a database and migrates it. `prepare` runs in the same transaction as the migration, and
    /// receives the format version from before the migration.
    pub(crate) fn open<T>(
        disk: &dyn DeskDisk,
        path: &Path,
        schema: &Schema,
        prepare: impl FnOnce(&Connection, usize) -> Result<T>,
    ) -> Result<(Self, T), DeskFault> {
        let file_error = |fault| DeskFault::file(path, (schema.describe_error)(&fault));
        let shared_connection = disk.open_database(path).map_err(file_error)?;
        let connection = shared_connection.lock();
        connection.set_prepared_statement_cache_capacity(64);
        let (found, newest) = (format_version(&connection).map_err(file_error)?, schema.migrations.len());
        let Some(format) = usize::try_from(found).ok().filter(|format| *format <= newest) else {
            let reason = format!(
                "the file has format {found}, but this binary supports formats up to {newest}: use the \
                version that wrote the file"
            );
            return Err(DeskFault::file(path, reason));
        };
        let prepare_output = in_transaction(&connection, |connection| {
            if format < newest {
                schema.migrate(connection, format)?;
            }
            prepare(connection, format)
        });
        let prepare_output = prepare_output.map_err(file_error)?;
        drop(connection);
        let worker = disk.start_worker(schema.worker_name).map_err(|fault| DeskFault::file(path, fault))?;
        Ok((Self { worker, connection: shared_connection }, prepare_output))
    }

    /// Runs a job on the calling thread. Use it only during start-up.
    pub(crate) fn run_blocking<T>(&self, job: impl FnOnce(&Connection) -> T) -> T {
        job(&self.connection.lock())
    }

    /// Queues a job immediately and returns a receiver for its result. The job runs after all earlier jobs, even if the
    /// receiver is dropped.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let ((reply, result), connection) = (oneshot::channel(), Arc::clone(&self.connection));
        self.worker.execute(Box::new(move || {
            drop(reply.send(job(&connection.lock())));
        }));
        result
    }
}

/// Runs `job` in a transaction, which commits if the job succeeds and rolls back otherwise.
pub(crate) fn in_transaction<T>(connection: &Connection, job: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
    let transaction = connection.unchecked_transaction()?;
    let value = job(&transaction)?;
    transaction.commit().map(|()| value)
}

/// Renames a database file and its `-wal` and `-shm` files, skipping any that do not exist.
pub(crate) fn rename(disk: &dyn DeskDisk, from: &Path, to: &Path) -> Result<(), DeskFault> {
    for extension in ["sqlite", "sqlite-wal", "sqlite-shm"] {
        let (from, to) = (from.with_extension(extension), to.with_extension(extension));
        if disk.exists(&from) {
            disk.rename(&from, &to).map_err(|fault| DeskFault::file(&from, fault))?;
        }
    }
    Ok(())
}

pub(crate) fn format_version(connection: &Connection) -> Result<i64> {
    connection.query_row("PRAGMA user_version", [], |row| row.get(0))
}

pub(crate) fn is_locked(fault: &rusqlite::Error) -> bool {
    matches!(fault.sqlite_error_code(), Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// Decodes the first column of `row` from a Borsh blob.
pub(crate) fn decode_first_column<T: BorshDeserialize>(row: &Row<'_>) -> Result<T> {
    let conversion_error = |fault| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, fault);
    let bytes = row.get_ref(0)?.as_blob().map_err(|fault| conversion_error(fault.into()))?;
    T::try_from_slice(bytes).map_err(|fault| conversion_error(fault.into()))
}

/// Converts to SQLite's signed integer type, saturating at `i64::MAX`. No log position or time reaches that limit.
pub(crate) fn to_sql_integer(number: u64) -> i64 {
    saturating::to_i64(number)
}
