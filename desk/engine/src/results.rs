//! A separate database of failed instructions and file results, so that users can look them up later, even after a
//! restart.
//!
//! Invariants:
//! 1. No settlement depends on this database. A single instruction that succeeds never touches it, and one that fails
//!    does not wait for it.
//! 2. Its size is bounded by [`RESULT_RETENTION_PERIOD`], and by the limits on failures and on files.
//! 3. An entry contains the result as it was reported to the sender. It is therefore visible only to callers with
//!    access to all of the sender's parties.
//!
//! Entries are deliberately not synced individually. An entry survives a process crash, but a power failure may lose
//! the last few seconds.

mod terms;
mod failures;
mod files;
mod recording;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ledger::{LogTime, Party};
use proto::Problem;
use rusqlite::Connection;
use rusqlite::types::Type;
use seams::sync::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, EngineError, report_storage_failure};
use crate::base::sqlite::{Database, Schema, in_transaction};
use crate::engine::Engine;
use crate::model::visibility::Visibility;
use crate::model::written_terms::truncate_text;

pub use failures::{FailureFilter, FailurePage, FailureState, FailureView};
pub use files::{FileFilter, FileState, FileSummary, FileSummaryPage, LineResult, LineResultPage, QueuedKey};
pub use recording::{FileOrigin, FileResultPart, RecordedFile};

/// The results database's file name in the data directory.
pub(crate) const FILE_NAME: &str = "results.sqlite";
const SCHEMA: Schema = Schema {
    worker_name: "results",
    migrations: &[TABLES_SQL],
    describe_error: |fault| format!("{fault}. {CORRUPTION_ADVICE}"),
};
const CORRUPTION_ADVICE: &str =
    "If the file is corrupt, move it away with its -wal and -shm files. No settlement depends on it";
/// How long failed instructions and trade file results are retained.
const RESULT_RETENTION_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The number of ids available per millisecond. An id combines a timestamp with a counter, so that it does not reveal
/// how many entries other callers have created.
const IDS_PER_MILLISECOND: u64 = 1_000;

const TABLES_SQL: &str = "
    -- `audience` lists the parties of the sender's party-scoped token, or is null. `subject` links later attempts to
    -- this one. `batch` is the journal's last batch before the attempt.
    CREATE TABLE failures (
        id INTEGER PRIMARY KEY, audience TEXT, subject TEXT NOT NULL, state TEXT NOT NULL, file INTEGER, batch INTEGER NOT NULL,
        reference TEXT NOT NULL, marks TEXT NOT NULL, content TEXT NOT NULL);
    CREATE INDEX failures_by_state ON failures (state);
    CREATE INDEX open_failures_by_subject ON failures (subject) WHERE state = 'open';
    CREATE INDEX failures_by_file ON failures (file, state) WHERE file IS NOT NULL;
    CREATE TABLE files (
        id INTEGER PRIMARY KEY, audience TEXT, sender TEXT NOT NULL, name TEXT, is_done INTEGER NOT NULL, bytes INTEGER NOT NULL,
        content TEXT NOT NULL);
    CREATE INDEX done_files_by_name ON files (sender, name) WHERE is_done;
    -- A few hundred lines of a file, and the corresponding part of its response file.
    CREATE TABLE parts (
        file INTEGER, number INTEGER, last_line INTEGER NOT NULL, statuses TEXT NOT NULL, lines TEXT NOT NULL, answer BLOB NOT NULL,
        PRIMARY KEY (file, number));
    CREATE TABLE totals (one INTEGER PRIMARY KEY, failures INTEGER NOT NULL, files INTEGER NOT NULL, bytes INTEGER NOT NULL);
    INSERT INTO totals VALUES (1, 0, 0, 0);";

/// The sender of an instruction or a file.
#[derive(Debug, Clone)]
pub struct RequestSender {
    /// The sender's name, such as the name of a token.
    pub name: String,
    /// The parties whose data the sender may see.
    pub visibility: Visibility,
}

/// An error as originally reported.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PastProblem {
    /// The error number.
    pub code: u16,
    /// The error name.
    pub name: String,
    /// The message that describes this occurrence of the error.
    pub detail: String,
    /// Whether the outcome is unknown, so that the instruction may have taken effect.
    pub is_unknown: bool,
}

impl From<&EngineError> for PastProblem {
    fn from(error: &EngineError) -> Self {
        let detail = truncate_text(&error.detail());
        Self { code: error.code(), name: error.name().to_owned(), detail, is_unknown: error.is_outcome_unknown() }
    }
}

/// The database of a desk's failed instructions and trade file results.
#[derive(Debug)]
pub struct ResultStore {
    database: Database,
    engine: Arc<Engine>,
    last_id: Mutex<u64>,
    unwritten_failures: Arc<Mutex<Vec<failures::NewFailure>>>,
    /// The ids of the files that this process is executing.
    running_file_ids: Mutex<BTreeSet<u64>>,
}

impl ResultStore {
    /// Opens the database in the engine's data directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the database is unusable, or was written by a newer release.
    pub fn open(
        engine: &Arc<Engine>,
        disk: &dyn DeskDisk,
        directory: &Path,
        is_journal_new: bool,
    ) -> Result<Arc<Self>, DeskFault> {
        let path = directory.join(FILE_NAME);
        let (database, last_id) = Database::open(disk, &path, &SCHEMA, |connection, _format| {
            if is_journal_new {
                // Reset the batch numbers of unresolved failures, because the ledger may have been replaced by one
                // whose batch numbers start again.
                connection.execute("UPDATE failures SET batch = 0 WHERE state = 'open'", [])?;
            }

            failures::prune(connection, oldest_retained_id(engine.client().now()))?;
            files::prune(connection, oldest_retained_id(engine.client().now()), &BTreeSet::new())?;

            let query =
                "SELECT max((SELECT coalesce(max(id), 0) FROM failures), (SELECT coalesce(max(id), 0) FROM files))";
            connection.query_row(query, [], |row| row.get::<_, i64>(0))
        })?;
        let settings = "PRAGMA synchronous = NORMAL; PRAGMA cache_size = -8192; PRAGMA wal_autocheckpoint = 2048;";
        database.run_blocking(|it| it.execute_batch(settings)).map_err(|fault| DeskFault::file(&path, fault))?;
        Ok(Arc::new(Self {
            database,
            engine: Arc::clone(engine),
            last_id: Mutex::new(last_id.unsigned_abs()),
            unwritten_failures: Arc::default(),
            running_file_ids: Mutex::default(),
        }))
    }

    /// Allocates an id for a file or a failure. Ids always increase.
    pub fn next_id(&self) -> u64 {
        let (now, mut last) = (first_id_at(self.engine.client().now()), self.last_id.lock());
        *last = now.max(last.saturating_add(1));
        *last
    }

    /// Returns the smallest id within the retention period. Older entries are hidden, and deleted by the next write.
    fn oldest_retained_id(&self) -> u64 {
        oldest_retained_id(self.engine.client().now())
    }

    /// Runs a job in one database transaction, after all previously submitted jobs. The job runs even if the result is
    /// not awaited.
    fn run<T: Send + 'static, J: FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static>(
        &self,
        job: J,
    ) -> impl Future<Output = Result<T, Problem>> + Send + use<T, J> {
        let result =
            self.database.run(|it| in_transaction(it, job).map_err(|fault| report_storage_failure(FILE_NAME, fault)));
        async move { result.await.map_err(|error| report_storage_failure(FILE_NAME, error))? }
    }
}

fn first_id_at(time: LogTime) -> u64 {
    time.unix_millis().saturating_mul(IDS_PER_MILLISECOND)
}

fn oldest_retained_id(now: LogTime) -> u64 {
    let retention = RESULT_RETENTION_PERIOD.as_secs() * 1_000;
    first_id_at(LogTime::from_unix_millis(now.unix_millis().saturating_sub(retention)))
}

/// Encodes the parties that a sender may see for the `audience` column: a space-separated list, or `None` for all
/// parties.
fn encode_visibility(visibility: &Visibility) -> Option<String> {
    visibility.scope().map(|parties| parties.iter().map(Party::to_string).collect::<Vec<_>>().join(" "))
}

/// Whether the reader has access to every party that the stored result's sender could see. Both arguments are in the
/// format of [`encode_visibility`].
fn is_visible_to(reader: Option<&str>, audience: Option<&str>) -> bool {
    reader.is_none_or(|reader| {
        audience.is_some_and(|parties| !parties.is_empty() && parties.split(' ').all(|party| reader.contains(party)))
    })
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("an entry has only strings as keys")
}

fn from_json_column<T: DeserializeOwned>(row: &rusqlite::Row<'_>, column: usize) -> rusqlite::Result<T> {
    serde_json::from_str(&row.get::<_, String>(column)?)
        .map_err(|fault| rusqlite::Error::FromSqlConversionFailure(column, Type::Text, Box::new(fault)))
}
