//! The journal's tables, and how events enter them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};

use borsh::BorshDeserialize;
use client::BatchEvents;
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Head, Party, SettlementEvent, SettlementReference, TermsId, TransactionId};
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Params, Result, Row, params};

use super::alike;
use crate::disk::{DeskDisk, SharedDatabase};
use crate::error::DeskFault;
use crate::record::SettlementRecord;

/// The version of the tables and of the encodings in them.
const FORMAT: i64 = 2;

/// The tables of format 1.
pub(super) const TABLES_1: &str = "
    -- each event with the settlement after it; `status` is null once a later event has followed
    CREATE TABLE events (position INTEGER PRIMARY KEY, terms BLOB, status TEXT, time INTEGER NOT NULL, record BLOB NOT NULL);
    CREATE INDEX events_by_terms ON events (terms) WHERE terms IS NOT NULL;
    CREATE INDEX events_by_status ON events (status) WHERE status IS NOT NULL;
    CREATE INDEX events_by_time ON events (time);
    -- the event to which each reference was given
    CREATE TABLE given (reference TEXT, party BLOB, position INTEGER NOT NULL, PRIMARY KEY (reference, party)) WITHOUT ROWID;
    -- references of transactions that were sent, and whose outcomes the ledger forgot before the desk learned them
    CREATE TABLE forgotten (reference TEXT, party BLOB, sent BLOB NOT NULL, PRIMARY KEY (reference, party)) WITHOUT ROWID;
    -- assets that were taken in minor units
    CREATE TABLE counted (asset BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE followed (one INTEGER PRIMARY KEY, head BLOB, parties BLOB);
    INSERT INTO followed VALUES (1, NULL, NULL);
";

/// What format 2 adds to them.
const TABLES_2: &str = "
";

/// How far the journal has followed the ledger, and for whom.
#[derive(Debug, Clone, Default)]
pub(crate) struct FollowedLedger {
    pub(crate) head: Option<Head>,
    pub(crate) parties: BTreeSet<Party>,
}

/// What the journal knows of a party's reference.
#[derive(Debug)]
pub(super) enum ReferenceState {
    Unused,
    /// The settlement as it is now.
    Given(Box<SettlementRecord>),
    /// It was sent in this transaction, and nobody knows the outcome any more.
    Forgotten(TransactionId),
}

#[derive(Debug)]
pub(super) struct JournalTables<'a> {
    pub(super) connection: &'a Connection,
    /// Whether the table `forgotten` has a row. It hardly ever has, so most instructions save a query.
    pub(super) has_forgotten: &'a AtomicBool,
}

/// Opens the database, and creates its tables if it is new. Also returns whether the table `forgotten` has a row.
pub(super) fn open(disk: &dyn DeskDisk, path: &Path) -> Result<(SharedDatabase, bool), DeskFault> {
    let open = || {
        let database = disk.open_database(path)?;
        let connection = database.lock().unwrap_or_else(PoisonError::into_inner);
        connection.set_prepared_statement_cache_capacity(64);
        match connection.query_row("PRAGMA user_version", [], |row| row.get(0))? {
            0 => connection
                .execute_batch(&format!("BEGIN; {TABLES_1} {TABLES_2} PRAGMA user_version = {FORMAT}; COMMIT;"))?,
            1 => {
                alike::add_second_rows(&connection)?;
                connection.execute_batch(&format!("BEGIN; {TABLES_2} PRAGMA user_version = {FORMAT}; COMMIT;"))?;
            }
            FORMAT => {}
            other => return Ok(Err(other)),
        }
        let has_forgotten = connection.prepare("SELECT 1 FROM forgotten")?.exists([])?;
        drop(connection);
        Ok(Ok((database, has_forgotten)))
    };
    let damaged = |fault: rusqlite::Error| format!("{fault}. If it is damaged, --new-journal reads the ledger anew");
    let newer =
        |format: i64| format!("it has format {format}, and this program reads {FORMAT}: use the one that wrote it");
    open().map_err(damaged).and_then(|opened| opened.map_err(newer)).map_err(|why| DeskFault::file(path, why))
}

impl JournalTables<'_> {
    pub(super) fn followed(&self) -> Result<FollowedLedger> {
        let head = self.one("SELECT head FROM followed WHERE head IS NOT NULL", [])?;
        let parties = self.one("SELECT parties FROM followed WHERE parties IS NOT NULL", [])?;
        Ok(FollowedLedger { head, parties: parties.unwrap_or_default() })
    }

    /// Notes whose events the journal has up to this head.
    pub(super) fn set_followed(&self, followed: &FollowedLedger) -> Result<()> {
        let row = params![followed.head.as_ref().map(canonical_bytes), canonical_bytes(&followed.parties)];
        self.connection.execute("UPDATE followed SET head = ?, parties = ?", row).map(drop)
    }

    /// Adds the events of batches, durably and all at once. Those that it has already are left as they are.
    pub(super) fn add(&self, batches: &[BatchEvents]) -> Result<()> {
        let transaction = self.connection.unchecked_transaction()?;
        for BatchEvents { head, events } in batches {
            events.iter().try_for_each(|event| self.add_event(event, head))?;
        }
        if let Some(last) = batches.last() {
            self.execute("UPDATE followed SET head = ?", [canonical_bytes(&last.head)])?;
        }
        transaction.commit()
    }

    fn add_event(&self, event: &SettlementEvent, head: &Head) -> Result<()> {
        let before = event.terms.map(|terms| self.of_terms(&terms)).transpose()?.flatten();
        let superseded = before.as_ref().map(|before| before.position);
        if superseded.is_some_and(|newest| newest >= SettlementRecord::position_of(event)) {
            return Ok(());
        }
        let Some(record) = SettlementRecord::after(before, event, head.into()) else { return Ok(()) };
        if let Some(superseded) = superseded {
            self.execute("UPDATE events SET status = NULL WHERE position = ?", [integer(superseded)])?;
        }
        let (position, time) = (integer(record.position), integer(record.time.unix_millis()));
        let terms = record.terms.as_ref().map(TermsId::as_bytes);
        let row = params![position, terms, record.status().name(), time, canonical_bytes(&record)];
        self.execute("INSERT OR IGNORE INTO events VALUES (?, ?, ?, ?, ?)", row)?;
        for (party, reference) in &event.references {
            self.add_given(party, reference, position)?;
        }
        Ok(())
    }

    pub(super) fn of_terms(&self, terms: &TermsId) -> Result<Option<SettlementRecord>> {
        self.one("SELECT record FROM events WHERE terms = ? ORDER BY position DESC LIMIT 1", [terms.as_bytes()])
    }

    pub(super) fn of_reference(&self, party: &Party, reference: &SettlementReference) -> Result<ReferenceState> {
        let key = params![reference.as_str(), party.as_bytes()];
        if let Some(record) =
            self.one("SELECT record FROM given JOIN events USING (position) WHERE reference = ? AND party = ?", key)?
        {
            return Ok(ReferenceState::Given(Box::new(self.newest(record)?)));
        }
        let forgotten = self
            .has_forgotten
            .load(Ordering::Relaxed)
            .then(|| self.one("SELECT sent FROM forgotten WHERE reference = ? AND party = ?", key));
        Ok(forgotten.transpose()?.flatten().map_or(ReferenceState::Unused, ReferenceState::Forgotten))
    }

    /// The parties that have used a reference.
    pub(super) fn users_of(&self, reference: &SettlementReference) -> Result<Vec<Party>> {
        let query =
            "SELECT party FROM given WHERE reference = ?1 UNION SELECT party FROM forgotten WHERE reference = ?1";
        self.connection.prepare_cached(query)?.query_map([reference.as_str()], decoded)?.collect()
    }

    /// The same settlement after its last event.
    fn newest(&self, record: SettlementRecord) -> Result<SettlementRecord> {
        Ok(record.terms.map(|terms| self.of_terms(&terms)).transpose()?.flatten().unwrap_or(record))
    }

    pub(super) fn set_forgotten(
        &self,
        sent: &TransactionId,
        references: &[(Party, SettlementReference)],
    ) -> Result<()> {
        self.has_forgotten.store(true, Ordering::Relaxed);
        let transaction = self.connection.unchecked_transaction()?;
        for (party, reference) in references {
            for form in [reference.to_string()].into_iter().chain(alike::other_form(reference.as_str())) {
                let row = params![form, party.as_bytes(), sent.as_bytes()];
                self.execute("INSERT OR IGNORE INTO forgotten VALUES (?, ?, ?)", row)?;
            }
        }
        transaction.commit()
    }

    pub(super) fn was_counted(&self, asset: &AssetType) -> Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM counted WHERE asset = ?")?.exists([canonical_bytes(asset)])
    }

    pub(super) fn set_counted(&self, asset: &AssetType) -> Result<()> {
        self.execute("INSERT OR IGNORE INTO counted VALUES (?)", [canonical_bytes(asset)])
    }

    /// The position of the newest event, if there is any.
    pub(super) fn last_position(&self) -> Result<Option<u64>> {
        let last: Option<SettlementRecord> =
            self.one("SELECT record FROM events ORDER BY position DESC LIMIT 1", [])?;
        Ok(last.map(|record| record.position))
    }

    fn execute(&self, statement: &str, values: impl Params) -> Result<()> {
        self.connection.prepare_cached(statement)?.execute(values).map(drop)
    }

    pub(super) fn one<T: BorshDeserialize>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        self.connection.prepare_cached(query)?.query_row(values, decoded).optional()
    }
}

/// Decodes the first column.
pub(super) fn decoded<T: BorshDeserialize>(row: &Row<'_>) -> Result<T> {
    let wrong = |fault| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, fault);
    let bytes = row.get_ref(0)?.as_blob().map_err(|fault| wrong(fault.into()))?;
    T::try_from_slice(bytes).map_err(|fault| wrong(fault.into()))
}

/// SQLite's integers are signed. No ledger reaches the positions and times that are cut off here.
pub(super) fn integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
