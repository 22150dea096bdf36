//! Creates, opens, migrates and sets aside the journal file, and explains how to recover from failures.

use std::path::Path;
use std::time::Duration;

use ledger::LogTime;
use rusqlite::{Connection, ErrorCode, ffi};

use super::normalised_references;
use super::tables::{SCHEMA_V1, SCHEMA_V2};
use crate::base::disk::{DeskDisk, LOCK_TIMEOUT};
use crate::base::error::DeskFault;
use crate::base::sqlite::{Database, Schema, format_version, in_transaction, is_locked, rename};
use crate::model::record::format_rfc3339;

/// The journal's file name in the data directory.
pub(crate) const FILE_NAME: &str = "journal.sqlite";

const CORRUPTION_ADVICE: &str =
    "Restore it from a backup, or start once with --new-journal to rebuild it from the history that the ledger retains";

const SCHEMA: Schema =
    Schema { worker_name: "journal", migrations: &[SCHEMA_V1, SCHEMA_V2], describe_error: explain_error };

/// Opens the journal, creating it if necessary. With `set_aside_at`, an existing journal is first renamed with that
/// timestamp.
pub(super) fn open(disk: &dyn DeskDisk, path: &Path, set_aside_at: Option<LogTime>) -> Result<Database, DeskFault> {
    if let Some(now) = set_aside_at.filter(|_| disk.exists(path)) {
        let aside = path.with_extension(format!("until-{}.sqlite", format_rfc3339(now).replace(':', "-")));
        rename(disk, path, &aside)?;
        tracing::warn!(file = %aside.display(), "the old journal was set aside");
    }
    if !disk.exists(path) {
        create(disk, path)?;
    }
    let (database, ()) = Database::open(disk, path, &SCHEMA, |connection, format| match format {
        0 => {
            let reason =
                "the file is empty or has no tables, which can happen if it was copied while the desk was running";
            Err(rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_ERROR),
                Some(format!("{reason}. {CORRUPTION_ADVICE}")),
            ))
        }
        1 => {
            normalised_references::add_alias_rows(connection)?;
            // When upgrading from format 1, mark the existing outbox and all previously issued cursors as valid for
            // this journal.
            connection.execute("UPDATE origin SET is_outbox_own = 1, plain_until = ?", [i64::MAX]).map(drop)
        }
        _ => Ok(()),
    })?;
    database.run_blocking(checkpoint_wal).map_err(|fault| DeskFault::file(path, explain_error(&fault)))?;
    Ok(database)
}

/// Creates the journal under a temporary name and then renames it, so that a crash never leaves a journal without
/// tables.
fn create(disk: &dyn DeskDisk, path: &Path) -> Result<(), DeskFault> {
    let new = path.with_extension("new.sqlite");
    let fill = || {
        let database = disk.open_database(&new)?;
        let connection = database.lock();
        if format_version(&connection)? == 0 {
            in_transaction(&connection, |connection| SCHEMA.migrate(connection, 0))?;
        }
        checkpoint_wal(&connection)
    };
    fill().map_err(|fault| DeskFault::file(&new, fault))?;
    // Move aside any write-ahead log left by a deleted journal, because SQLite would apply it to the new journal.
    rename(disk, path, &path.with_extension("deleted.sqlite"))?;
    rename(disk, &new, path)
}

/// Checkpoints the write-ahead log into the database file, as far as readers in other processes allow.
pub(super) fn checkpoint_wal(connection: &Connection) -> rusqlite::Result<()> {
    connection.busy_timeout(Duration::ZERO)?;
    let result = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_counts| Ok(()));
    connection.busy_timeout(LOCK_TIMEOUT).and(result)
}

/// Formats an SQLite error with advice for the operator. A new journal is suggested only for corruption.
pub(super) fn explain_error(fault: &rusqlite::Error) -> String {
    let is_one_of = |codes: &[ErrorCode]| fault.sqlite_error_code().is_some_and(|code| codes.contains(&code));
    let advice = if is_locked(fault) {
        "Another process has locked the file, such as `sqlite3` in a transaction: release that lock. The journal is \
         not corrupt"
            .to_owned()
    } else if is_one_of(&[ErrorCode::CannotOpen, ErrorCode::ReadOnly, ErrorCode::PermissionDenied]) {
        "The desk's user needs write access to the journal, the files beside it and their directory".to_owned()
    } else if is_one_of(&[ErrorCode::DiskFull, ErrorCode::SystemIoFailure]) {
        "Check that its disk works and has free space".to_owned()
    } else if is_one_of(&[ErrorCode::DatabaseCorrupt, ErrorCode::NotADatabase])
        || matches!(fault, rusqlite::Error::FromSqlConversionFailure(..))
        || fault.to_string().starts_with("no such ")
    {
        format!("The journal is corrupt. {CORRUPTION_ADVICE}")
    } else {
        return fault.to_string();
    };
    format!("{fault}. {advice}")
}
