//! Stores instructions and settings in an SQLite database. Writes are committed in groups, and every later call sees
//! them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use borsh::BorshDeserialize;
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::canonical_bytes;
use ledger::{LogTime, Party, SettlementReference};
use proto::Problem;
use rusqlite::types::FromSqlError;
use rusqlite::{Connection, OptionalExtension, Result, Row, params};
use seams::sync::Mutex;
use tokio::sync::watch;

use super::entry::{QueuedInstruction, QueuedOutcome, QueuedState};
use super::settings_copy::SettingsCopy;
use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, report_storage_failure};
use crate::base::sqlite::{Database, Schema, in_transaction, to_sql_integer};
use crate::settle::settings::SettlementRules;
use crate::settle::stop_enforcer::Cancellation;

/// The instruction database's file name in the data directory.
pub(crate) const FILE_NAME: &str = "instructions.sqlite";
const SCHEMA: Schema = Schema {
    worker_name: "instructions",
    migrations: &[SCHEMA_V1, SCHEMA_V2],
    describe_error: |fault| format!("{fault}. If it is corrupt, restore it from a backup"),
};
/// The SQL statement that marks the database as a backup, so that a desk that starts from it puts all open instructions
/// on hold.
pub(crate) const MARK_AS_BACKUP_SQL: &str = "UPDATE day SET doubt = max(doubt, 1)";

const SCHEMA_V1: &str = "
    -- `ended` is the time at which the instruction reached a final state.
    CREATE TABLE instructions (number INTEGER PRIMARY KEY, state TEXT NOT NULL, ended INTEGER, file INTEGER, entry BLOB NOT NULL);
    CREATE INDEX instructions_by_end ON instructions (ended);
    CREATE INDEX instructions_by_state ON instructions (state) WHERE ended IS NOT NULL;
    CREATE INDEX instructions_by_file ON instructions (file) WHERE file IS NOT NULL;
    CREATE TABLE given (reference TEXT, party BLOB, number INTEGER NOT NULL, PRIMARY KEY (reference, party)) WITHOUT ROWID;
    -- `doubt` is 1 in a backup, and 2 after the journal was recreated.
    CREATE TABLE day (one INTEGER PRIMARY KEY, settings BLOB, doubt INTEGER NOT NULL);
    INSERT INTO day VALUES (1, NULL, 0);
";

/// The migration to storage format 2, in which each stored instruction is followed by its holds, approval and
/// cancellation. Open instructions in format 1 are converted when they are loaded.
const SCHEMA_V2: &str = "
    ALTER TABLE instructions ADD COLUMN is_exception INTEGER NOT NULL DEFAULT 0;
    CREATE INDEX exceptions ON instructions (is_exception) WHERE is_exception = 1;
    -- `is_pending` is 1 until the ledger is known to have the cancellation
    CREATE TABLE cancellations (
        reference TEXT, party BLOB, token TEXT NOT NULL, is_pending INTEGER NOT NULL, PRIMARY KEY (reference, party)
    ) WITHOUT ROWID;
    CREATE INDEX pending_cancellations ON cancellations (is_pending) WHERE is_pending = 1;
    INSERT INTO cancellations
        SELECT reference, party, 'a token', 1 FROM given JOIN instructions USING (number) WHERE state = 'cancelled';
";
const ADD_CANCELLATION_SQL: &str = "INSERT OR IGNORE INTO cancellations VALUES (?, ?, ?, 1)";

/// The kind of restore after which the store may disagree with the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestoreKind {
    /// The store was restored from a backup, and is missing later changes.
    Backup,
    /// The journal is new, so the ledger may be missing settlements that the store records.
    NewJournal,
}

/// The state that a desk reads from the instruction store at startup.
#[derive(Debug)]
pub(super) struct InstructionStartupState {
    pub(super) rules: SettlementRules,
    pub(super) restore_kind: Option<RestoreKind>,
    pub(super) last_instruction_number: u64,
}

/// Selects the instructions that a scan of the store returns.
#[derive(Debug, Clone, Copy)]
pub(super) enum InstructionScanFilter {
    All,
    Open,
    Ended(QueuedState),
    FromFile(u64),
    WithViolation,
}

#[derive(Debug)]
pub(super) struct InstructionStore {
    database: Database,
    path: PathBuf,
    settings_copy: SettingsCopy,
    pending_writes: Arc<Mutex<BTreeMap<u64, QueuedInstruction>>>,
    /// The error of a failed write. Once set, every call to the store fails.
    write_error: watch::Sender<Option<String>>,
}

impl InstructionStore {
    pub(super) fn open(
        disk: &Arc<dyn DeskDisk>,
        directory: &Path,
        is_journal_new: bool,
    ) -> Result<(Self, InstructionStartupState), DeskFault> {
        let path = directory.join(FILE_NAME);
        let (database, (settings, restore_kind, last_number)) =
            Database::open(&**disk, &path, &SCHEMA, |connection, format| {
                if format > 0 && is_journal_new {
                    connection.execute_batch("UPDATE day SET doubt = 2")?;
                    // Mark all cancellations for publishing again, because a restored ledger may have lost them.
                    connection.execute(
                        "UPDATE cancellations SET is_pending = ?",
                        [!is_injected(InjectedBug::CancellationsNotRepublished)],
                    )?;
                }
                let query = "SELECT settings, doubt, (SELECT coalesce(max(number), 0) FROM instructions) FROM day";
                connection.query_row(query, [], |row| <(Option<Vec<u8>>, i64, i64)>::try_from(row))
            })?;
        let restore_kind =
            (restore_kind > 0).then_some(if restore_kind == 1 { RestoreKind::Backup } else { RestoreKind::NewJournal });
        let stored_rules = settings
            .as_deref()
            .map(SettlementRules::decode)
            .transpose()
            .map_err(|reason| DeskFault::file(&path, reason))?;
        let settings_copy = SettingsCopy::new(disk, directory);
        let rules = settings_copy.reconcile(stored_rules.clone())?;
        if let Some(rules) = rules.as_ref().filter(|_| rules != stored_rules) {
            tracing::warn!(
                "the settings in {FILE_NAME} were missing or outdated, and have been restored from their copy"
            );
            database
                .run_blocking(|it| write_settings(it, &rules.encode()))
                .map_err(|fault| DeskFault::file(&path, fault))?;
        }
        let store = Self {
            database,
            settings_copy,
            path,
            pending_writes: Arc::default(),
            write_error: watch::Sender::default(),
        };
        Ok((
            store,
            InstructionStartupState {
                rules: rules.unwrap_or_default(),
                restore_kind,
                last_instruction_number: last_number.unsigned_abs(),
            },
        ))
    }

    /// Schedules an atomic write of these entries, without waiting for it.
    pub(super) fn write(&self, entries: Vec<QueuedInstruction>) {
        let mut unwritten = self.pending_writes.lock();
        let needs_job = unwritten.is_empty() && !entries.is_empty();
        unwritten.extend(entries.into_iter().map(|entry| (entry.serial_number, entry)));
        if !needs_job {
            return;
        }
        let (unwritten, failure) = (Arc::clone(&self.pending_writes), self.write_error.clone());
        drop(self.database.run(move |connection| {
            let entries = std::mem::take(&mut *unwritten.lock());

            let has_failed = failure.borrow().is_some();
            if !has_failed && let Err(fault) = write_all(connection, entries.values()) {
                failure.send_replace(Some(fault.to_string()));
            }
        }));
    }

    /// Waits until all earlier writes are durable.
    pub(super) async fn sync(&self) -> Result<(), Problem> {
        self.run(|_connection| Ok(())).await
    }

    /// Waits until a write to the store fails, and returns the error.
    pub(super) async fn wait_for_write_failure(&self) -> DeskFault {
        let failure =
            self.write_error.subscribe().wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        let reason = failure.unwrap_or_default();
        DeskFault::file(&self.path, format!("{reason}. Check that its disk works and has free space, and start again"))
    }

    /// Stores the settings and their copy. The write starts immediately, even if the future is not polled.
    pub(super) fn set_settings(&self, settings: Vec<u8>) -> impl Future<Output = Result<(), Problem>> {
        let copy = self.settings_copy.clone();
        let write_result =
            self.run(move |connection| write_settings(connection, &settings).map(|()| copy.write(&settings)));
        async { write_result.await?.map_err(|fault| report_storage_failure("copy of the settings", fault)) }
    }

    /// Stores the cancellation of a reference that has no queued instruction. The write starts even if the future is
    /// not polled.
    pub(super) fn add_cancellation(
        &self,
        party: Party,
        reference: SettlementReference,
        actor: String,
    ) -> impl Future<Output = Result<(), Problem>> {
        self.run(move |it| {
            it.execute(ADD_CANCELLATION_SQL, params![reference.as_str(), party.as_bytes(), actor]).map(drop)
        })
    }

    pub(super) async fn pending_cancellations(&self) -> Result<Vec<Cancellation>, Problem> {
        let read = |row: &Row<'_>| {
            let reference = row.get::<_, String>(0)?.parse().map_err(|fault| FromSqlError::Other(Box::new(fault)))?;
            Ok(Cancellation {
                reference,
                party: Party::from_bytes(row.get(1)?),
                cancelled_by: row.get(2)?,
                revision: None,
            })
        };
        self.run(move |it| {
            it.prepare("SELECT reference, party, token FROM cancellations WHERE is_pending = 1")?
                .query_map([], read)?
                .collect()
        })
        .await
    }

    pub(super) async fn mark_cancellations_published(&self, cancellations: Vec<Cancellation>) -> Result<(), Problem> {
        let update = move |connection: &Connection| {
            let mut update = connection
                .prepare_cached("UPDATE cancellations SET is_pending = 0 WHERE reference = ? AND party = ?")?;
            cancellations
                .iter()
                .try_for_each(|it| update.execute(params![it.reference.as_str(), it.party.as_bytes()]).map(drop))
        };
        self.run(|connection| in_transaction(connection, update)).await
    }

    pub(super) async fn clear_restore_flag(&self) -> Result<(), Problem> {
        self.run(|connection| connection.execute_batch("UPDATE day SET doubt = 0")).await
    }

    pub(super) async fn get(&self, number: u64) -> Result<Option<QueuedInstruction>, Problem> {
        let query = "SELECT entry FROM instructions WHERE number = ?";
        self.run(move |it| {
            it.prepare_cached(query)?.query_row([to_sql_integer(number)], instruction_from_row).optional()
        })
        .await
    }

    /// Returns the serial number of the instruction that uses each of these references, if any.
    pub(super) async fn instruction_numbers(
        &self,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<Vec<Option<u64>>, Problem> {
        Ok(self
            .find_instructions_by_reference(references)
            .await?
            .into_iter()
            .map(|found| found.map(|(number, _)| number))
            .collect())
    }

    /// Returns, for each reference, the number of its instruction and whether that is cancelled or expired.
    pub(super) async fn find_instructions_by_reference(
        &self,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<Vec<Option<(u64, bool)>>, Problem> {
        self.run(move |connection| {
            let mut query = connection.prepare_cached(
                "SELECT number, state IN ('cancelled', 'expired') FROM given JOIN instructions USING (number)
                 WHERE reference = ? AND party = ?",
            )?;
            let mut state_of = |(party, reference): &(Party, SettlementReference)| {
                let key = params![reference.as_str(), party.as_bytes()];
                query.query_row(key, |row| Ok((instruction_number_from_row(row)?, row.get(1)?))).optional()
            };
            references.iter().map(&mut state_of).collect()
        })
        .await
    }

    /// Returns the parties that have queued an instruction under `reference`, each with the instruction's number.
    pub(super) async fn parties_and_numbers_for_reference(
        &self,
        reference: SettlementReference,
    ) -> Result<Vec<(Party, u64)>, Problem> {
        self.run(move |connection| {
            let mut query = connection.prepare_cached("SELECT number, party FROM given WHERE reference = ?")?;
            query
                .query_map([reference.as_str()], |row| {
                    Ok((Party::from_bytes(row.get(1)?), instruction_number_from_row(row)?))
                })?
                .collect()
        })
        .await
    }

    /// Returns at most `limit` instructions whose numbers are below `before`, newest first.
    pub(super) async fn scan(
        &self,
        scan: InstructionScanFilter,
        before: u64,
        limit: usize,
    ) -> Result<Vec<QueuedInstruction>, Problem> {
        let condition = match scan {
            InstructionScanFilter::WithViolation => "AND is_exception = 1".to_owned(),
            InstructionScanFilter::All => String::new(),
            InstructionScanFilter::Open => "AND ended IS NULL".to_owned(),
            InstructionScanFilter::Ended(state) => format!("AND ended IS NOT NULL AND state = '{}'", state.name()),
            InstructionScanFilter::FromFile(file) => format!("AND file = {}", file.cast_signed()),
        };
        let query = format!("SELECT entry FROM instructions WHERE number < ? {condition} ORDER BY number DESC");
        self.run(move |it| {
            it.prepare(&query)?.query_map([to_sql_integer(before)], instruction_from_row)?.take(limit).collect()
        })
        .await
    }

    /// Folds `add` over the instructions that reached a final state at or after `since`, starting from `sum`.
    pub(super) async fn fold_ended_instructions<T: Send + 'static>(
        &self,
        since: LogTime,
        mut sum: T,
        add: fn(&mut T, &QueuedInstruction),
    ) -> Result<T, Problem> {
        self.run(move |connection| {
            let mut query = connection.prepare("SELECT entry FROM instructions WHERE ended >= ?")?;
            for entry in query.query_map([to_sql_integer(since.unix_millis())], instruction_from_row)? {
                add(&mut sum, &entry?);
            }
            Ok(sum)
        })
        .await
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T, Problem>> {
        let failure = self.write_error.subscribe();
        let result = self.database.run(move |connection| {
            let failure = failure.borrow().clone();
            failure.map_or_else(|| job(connection).map_err(|fault| fault.to_string()), Err)
        });
        let disk_error = |reason| report_storage_failure("instruction database", reason);
        async move { result.await.unwrap_or_else(|error| Err(error.to_string())).map_err(disk_error) }
    }
}

fn write_all<'a>(connection: &Connection, entries: impl Iterator<Item = &'a QueuedInstruction>) -> Result<()> {
    let transaction = connection.unchecked_transaction()?;
    let mut insert_instruction =
        connection.prepare_cached("INSERT OR REPLACE INTO instructions VALUES (?, ?, ?, ?, ?, ?)")?;
    let mut insert_reference = connection.prepare_cached("INSERT OR IGNORE INTO given VALUES (?, ?, ?)")?;
    for entry in entries {
        assert_eq!(entry.outcome.is_some(), entry.state.is_final(), "exactly the final states have an end");
        let (number, file) = (to_sql_integer(entry.serial_number), entry.file_id.map(u64::cast_signed));
        let ended_at_ms = entry.outcome.as_ref().map(|(_, time)| to_sql_integer(time.unix_millis()));
        let (bytes, is_exception) =
            (canonical_bytes(&(entry, &entry.controls)), entry.controls.violation_description.is_some());
        insert_instruction.execute(params![number, entry.state.name(), ended_at_ms, file, bytes, is_exception])?;
        for (party, reference) in entry.references() {
            insert_reference.execute(params![reference.as_str(), party.as_bytes(), number])?;
            if let Some((QueuedOutcome::Cancelled(actor), _)) = &entry.outcome {
                connection.prepare_cached(ADD_CANCELLATION_SQL)?.execute(params![
                    reference.as_str(),
                    party.as_bytes(),
                    actor
                ])?;
            }
        }
    }
    transaction.commit()
}

fn write_settings(connection: &Connection, settings: &[u8]) -> Result<()> {
    connection.execute("UPDATE day SET settings = ?", [settings]).map(drop)
}

fn instruction_from_row(row: &Row<'_>) -> Result<QueuedInstruction> {
    let (mut bytes, corrupt) = (row.get_ref(0)?.as_blob()?, |fault| FromSqlError::Other(Box::new(fault)));
    let mut entry = QueuedInstruction::deserialize(&mut bytes).map_err(corrupt)?;
    if !bytes.is_empty() {
        entry.controls = BorshDeserialize::try_from_slice(bytes).map_err(corrupt)?;
    }
    Ok(entry)
}

fn instruction_number_from_row(row: &Row<'_>) -> Result<u64> {
    row.get(0).map(i64::unsigned_abs)
}
