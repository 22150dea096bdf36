//! Imports open proposals into the journal from the ledger's state, if the journal is missing their events.
//!
//! The ledger's state has no references. However, the nonce of terms that a desk or wallet proposed is a hash of the
//! proposer's reference, so the first query with that reference recovers it.

use std::sync::atomic::Ordering;

use ledger::identifier::canonical_bytes;
use ledger::{EventKind, Party, SettlementReference, Terms, TermsId};
use proto::Problem;
use rusqlite::{OptionalExtension, Result, params};

use super::Journal;
use super::tables::JournalTables;
use crate::base::sqlite::{decode_first_column, to_sql_integer};
use crate::model::record::SettlementRecord;

impl Journal {
    /// Imports open proposals whose terms are not in the journal. The ledger's state was read no later than `batch`.
    pub(crate) async fn import_proposals(&self, records: Vec<SettlementRecord>, batch: u64) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            records.into_iter().try_for_each(|record| tables.import_record(record))?;
            tables.execute("UPDATE origin SET adopted_at = ?", [to_sql_integer(batch)])?;
            transaction.commit()
        };
        self.run_database_job_unverified(write)
            .await
            .map(|()| _ = self.proposal_import_count.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns how many times open proposals have been imported from the ledger's state since startup.
    pub(crate) fn proposal_import_count(&self) -> u64 {
        self.proposal_import_count.load(Ordering::Relaxed)
    }

    /// Corrects settlement records to match the ledger's state. If a settlement has ended, adds an event at an unused
    /// position before `gap_end`. Otherwise replaces the settlement's last record.
    pub(crate) async fn apply_record_corrections(
        &self,
        records: Vec<SettlementRecord>,
        gap_end: u64,
    ) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let (transaction, mut free_position) =
                (tables.connection.unchecked_transaction()?, gap_end.saturating_sub(1));
            for record in records {
                while free_position > record.journal_position && tables.event_at(free_position)?.is_some() {
                    free_position -= 1;
                }
                if record.allocations.is_empty() && free_position > record.journal_position {
                    tables.execute(
                        "UPDATE events SET status = NULL WHERE position = ?",
                        [to_sql_integer(record.journal_position)],
                    )?;
                    tables.import_record(SettlementRecord { journal_position: free_position, ..record })?;
                } else {
                    let row = params![
                        record.status().name(),
                        canonical_bytes(&record),
                        to_sql_integer(record.journal_position)
                    ];
                    tables.execute("UPDATE events SET status = ?, record = ? WHERE position = ?", row)?;
                }
            }
            transaction.commit()
        };
        self.run_database_job_unverified(write).await
    }

    /// Returns the latest record of each open proposal.
    pub(crate) async fn open_proposals(&self) -> Result<Vec<SettlementRecord>, Problem> {
        let query = "SELECT record FROM events WHERE status = 'open' ORDER BY position";
        self.run_database_job_unverified(move |tables| {
            tables.connection.prepare_cached(query)?.query_map([], decode_first_column)?.collect()
        })
        .await
    }

    /// Finds a settlement by the id of its terms, even if the journal has not been verified against the ledger yet.
    /// Used by the follower.
    pub(crate) async fn find_by_terms_unverified(&self, terms: TermsId) -> Result<Option<SettlementRecord>, Problem> {
        self.run_database_job_unverified(move |tables| tables.find_by_terms(&terms)).await
    }
}

impl JournalTables<'_> {
    fn import_record(&self, mut record: SettlementRecord) -> Result<()> {
        // Use the next free position, because one transaction may have made several proposals, and their event indexes
        // are unknown.
        while self.event_at(record.journal_position)?.is_some() {
            record.journal_position += 1;
        }
        let (position, terms) =
            (to_sql_integer(record.journal_position), record.terms_id.as_ref().map(TermsId::as_bytes));
        // For a record built from the ledger's state, reuse the preceding event's time. The record's own time is only
        // an upper bound, and the `time` column must never decrease.
        let query = "SELECT time FROM events WHERE position < ? ORDER BY position DESC LIMIT 1";
        let time = match record.is_from_ledger_state() {
            true => self.connection.query_row(query, [position], |row| row.get(0)).optional()?.unwrap_or(0),
            false => to_sql_integer(record.time.unix_millis()),
        };
        let row = params![position, terms, record.status().name(), time, canonical_bytes(&record)];
        self.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?)", row)?;
        for (party, reference, _) in &record.references {
            self.index_reference(party, reference, position)?;
        }
        for (_, locked) in record.allocations.iter().filter(|_| record.references.is_empty()) {
            self.has_proposals_without_reference.store(true, Ordering::Relaxed);
            let row = params![locked.payer.as_bytes(), record.nonce.to_be_bytes(), position];
            self.execute("INSERT OR IGNORE INTO unnamed VALUES (?, ?, ?)", row)?;
        }
        Ok(())
    }

    /// Adds `reference` to a proposal that was imported from the ledger's state without one. The proposal is identified
    /// by its nonce, which is derived from `party`'s reference. Returns whether a proposal was found.
    pub(super) fn attach_reference(&self, party: &Party, reference: &SettlementReference) -> Result<bool> {
        if !self.has_proposals_without_reference.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let nonce = Terms::referenced(Vec::new(), party, reference).nonce;
        let key = params![party.as_bytes(), nonce.to_be_bytes()];
        let query = "SELECT record FROM unnamed JOIN events USING (position) WHERE party = ? AND nonce = ?";
        let Some(adopted) = self.query_one::<SettlementRecord>(query, key)? else { return Ok(false) };
        let transaction = self.connection.unchecked_transaction()?;
        for mut record in self.settlement_history_at(adopted.journal_position)? {
            if record.event_kind_for_reference(party, reference).is_none() {
                record.references.insert(0, (*party, reference.clone(), EventKind::Proposed));
            }
            let row = params![canonical_bytes(&record), to_sql_integer(record.journal_position)];
            self.execute("UPDATE events SET record = ? WHERE position = ?", row)?;
        }
        self.index_reference(party, reference, to_sql_integer(adopted.journal_position))?;
        self.execute("DELETE FROM unnamed WHERE party = ? AND nonce = ?", key)?;
        transaction.commit().map(|()| true)
    }

    /// Adds `reference` to any party's proposal that was imported from the ledger's state, if the proposal's nonce was
    /// derived from that reference.
    pub(super) fn attach_reference_for_all_parties(&self, reference: &SettlementReference) -> Result<()> {
        if !self.has_proposals_without_reference.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut statement = self.connection.prepare_cached("SELECT DISTINCT party FROM unnamed")?;
        let parties = statement.query_map([], decode_first_column)?.collect::<Result<Vec<Party>>>()?;
        parties.iter().try_for_each(|party| self.attach_reference(party, reference).map(drop))
    }
}
