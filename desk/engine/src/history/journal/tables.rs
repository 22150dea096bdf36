//! The journal's SQL schema, and the queries that insert and find events.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use borsh::BorshDeserialize;
use client::BatchEvents;
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Head, Party, SettlementEvent, SettlementReference, TermsId, TransactionId};
use rusqlite::{Connection, OptionalExtension, Params, Result, params};

use super::gaps::{GapCause, HistoryPoint, JournalGap};
use super::normalised_references;
use crate::base::sqlite::{decode_first_column, to_sql_integer};
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};

/// The schema of journal format 1.
pub(super) const SCHEMA_V1: &str = "
    -- Each event, with the settlement's resulting state. `status` is null once a later event supersedes it.
    CREATE TABLE events (position INTEGER PRIMARY KEY, terms BLOB, status TEXT, time INTEGER NOT NULL, record BLOB NOT NULL);
    CREATE INDEX events_by_terms ON events (terms) WHERE terms IS NOT NULL;
    CREATE INDEX events_by_status ON events (status) WHERE status IS NOT NULL;
    CREATE INDEX events_by_time ON events (time);
    -- The event that used each reference.
    CREATE TABLE given (reference TEXT, party BLOB, position INTEGER NOT NULL, PRIMARY KEY (reference, party)) WITHOUT ROWID;
    -- References of submitted transactions whose outcomes the ledger pruned before the desk learned them.
    CREATE TABLE forgotten (reference TEXT, party BLOB, sent BLOB NOT NULL, PRIMARY KEY (reference, party)) WITHOUT ROWID;
    -- Assets whose amounts the desk has interpreted as minor units.
    CREATE TABLE counted (asset BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE followed (one INTEGER PRIMARY KEY, head BLOB, parties BLOB);
    INSERT INTO followed VALUES (1, NULL, NULL);
";

/// The tables that journal format 2 adds to format 1.
pub(super) const SCHEMA_V2: &str = "
    -- The parts of the history that are missing from the journal.
    CREATE TABLE gaps (name BLOB PRIMARY KEY, gap BLOB NOT NULL) WITHOUT ROWID;
    -- The cluster incarnation that the journal follows, whether the outbox belongs to it, the last journal position
    -- for which untagged cursors are valid, and the batch at which open proposals were last imported from the ledger.
    CREATE TABLE origin (
        one INTEGER PRIMARY KEY, life BLOB, is_outbox_own INTEGER NOT NULL, plain_until INTEGER, adopted_at INTEGER);
    INSERT INTO origin VALUES (1, NULL, 0, NULL, NULL);
    -- The tag of each followed incarnation, and the position up to which its history matches the current ledger.
    CREATE TABLE lives (tag BLOB PRIMARY KEY, until INTEGER NOT NULL) WITHOUT ROWID;
    -- Proposals imported from the ledger's state, whose references are unknown.
    CREATE TABLE unnamed (party BLOB, nonce BLOB, position INTEGER NOT NULL, PRIMARY KEY (party, nonce)) WITHOUT ROWID;
    -- The proof of each transaction, and the positions up to which receipts and attestations have been fetched.
    CREATE TABLE proofs (sequence INTEGER PRIMARY KEY, provers INTEGER NOT NULL, proof BLOB NOT NULL);
    CREATE TABLE proved (one INTEGER PRIMARY KEY, receipts INTEGER NOT NULL, attestations INTEGER NOT NULL);
    INSERT INTO proved VALUES (1, 0, 0);
    -- Proposals withdrawn because of a hold or a later date, after `count` releases. References are `NoteId`s.
    CREATE TABLE held (reference BLOB, count INTEGER, PRIMARY KEY (reference, count)) WITHOUT ROWID;
    -- References that their party has stopped, and has not resubmitted without a hold since.
    CREATE TABLE unreleased (reference BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE cancelled (reference BLOB PRIMARY KEY) WITHOUT ROWID;
    -- The message for which a settlement was confirmed, if the ledger does not identify it.
    CREATE TABLE claims (
        party BLOB, giver BLOB, reference TEXT, instruction TEXT NOT NULL, PRIMARY KEY (party, giver, reference)
    ) WITHOUT ROWID;
    CREATE INDEX claims_by_instruction ON claims (party, instruction);
    -- The trade that a free-of-payment delivery refers to. The ledger stores only the delivery's own reference.
    CREATE TABLE deliveries (party BLOB, reference TEXT, trade TEXT NOT NULL, PRIMARY KEY (party, reference)) WITHOUT ROWID;
    CREATE INDEX deliveries_by_trade ON deliveries (party, trade);
";

/// The journal's progress: the last ledger head that it has recorded, and the parties whose events it records.
#[derive(Debug, Clone, Default)]
pub(crate) struct FollowedLedger {
    pub(crate) head: Option<Head>,
    pub(crate) parties: BTreeSet<Party>,
}

/// The state of a party's reference in the journal.
#[derive(Debug)]
pub(super) enum ReferenceState {
    Unused,
    /// The reference has been used. Contains the current state of its settlement.
    Used(Box<SettlementRecord>),
    /// The reference was submitted in this transaction, whose outcome the ledger has pruned.
    OutcomePruned(TransactionId),
}

#[derive(Debug)]
pub(super) struct JournalTables<'a> {
    pub(super) connection: &'a Connection,
    /// Whether the table `forgotten` (pruned outcomes) has any rows. It rarely does, so most instructions skip a query.
    pub(super) has_pruned_outcomes: &'a AtomicBool,
    /// Whether the table `unnamed` (proposals with unknown references) has any rows. If not, lookups skip a query.
    pub(super) has_proposals_without_reference: &'a AtomicBool,
}

impl JournalTables<'_> {
    pub(super) fn followed_ledger(&self) -> Result<FollowedLedger> {
        let head = self.query_one("SELECT head FROM followed WHERE head IS NOT NULL", [])?;
        let parties = self.query_one("SELECT parties FROM followed WHERE parties IS NOT NULL", [])?;
        Ok(FollowedLedger { head, parties: parties.unwrap_or_default() })
    }

    /// Stores the followed parties and the journal's head.
    pub(super) fn set_followed_ledger(&self, followed: &FollowedLedger) -> Result<()> {
        let row = params![followed.head.as_ref().map(canonical_bytes), canonical_bytes(&followed.parties)];
        self.connection.execute("UPDATE followed SET head = ?, parties = ?", row).map(drop)
    }

    /// Atomically and durably adds the events of `batches`, and stores the journal's new head. Events that are already
    /// stored are left unchanged. Returns whether a gap was recorded.
    pub(super) fn add_batches(&self, batches: &[BatchEvents], new_head: Option<&Head>) -> Result<bool> {
        let (transaction, mut has_new_gap) = (self.connection.unchecked_transaction()?, false);
        for BatchEvents { head, events } in batches {
            for event in events {
                has_new_gap |= event.legs.is_empty() && self.record_gap_for_unknown_proposal(event, head)?;
                self.add_event(event, head)?;
            }
        }
        match new_head {
            Some(head) => self.execute("UPDATE followed SET head = ?", [canonical_bytes(head)])?,
            None => self.rewind_proof_fetching(batches)?,
        }
        transaction.commit().map(|()| has_new_gap)
    }

    /// Moves the proof archiver's saved position back, so that it also fetches proofs for the backfilled events in
    /// `batches`.
    fn rewind_proof_fetching(&self, batches: &[BatchEvents]) -> Result<()> {
        let Some(first) = batches.iter().flat_map(|batch| &batch.events).next() else { return Ok(()) };
        let query = "UPDATE proved SET receipts = min(receipts, ?1), attestations = min(attestations, ?1)";
        self.execute(query, [to_sql_integer(SettlementRecord::event_position(first))])
    }

    /// Records a [`JournalGap`] for a refund whose proposal the journal may have missed. The refund's event cannot be
    /// stored either, because it does not include the proposal's legs. Returns whether a gap was recorded.
    fn record_gap_for_unknown_proposal(&self, refund: &SettlementEvent, head: &Head) -> Result<bool> {
        // Ignore refunds after the last import of open proposals, because that import added every proposal of the
        // desk's parties that was still open.
        let query = "SELECT 1 FROM origin WHERE adopted_at >= ?";
        if !self.connection.prepare_cached(query)?.exists([to_sql_integer(head.batch)])?
            || refund.terms.map(|terms| self.find_by_terms(&terms)).transpose()?.flatten().is_some()
        {
            return Ok(false);
        }
        // The proposal's counterparty is unknown, so attribute the missing event to every party whose history is
        // incomplete.
        let parties = self.gaps()?.into_iter().flat_map(|gap| gap.parties).collect();
        let from = HistoryPoint { batch: head.batch, sequence: refund.sequence, time: head.log_time };
        let gap_end = HistoryPoint { batch: head.batch + 1, sequence: refund.sequence.plus(1), ..from };
        self.add_gap(&JournalGap { from, until: gap_end, cause: GapCause::UnknownProposal, parties }).map(|()| true)
    }

    fn add_event(&self, event: &SettlementEvent, head: &Head) -> Result<()> {
        let previous = event.terms.map(|terms| self.find_by_terms(&terms)).transpose()?.flatten();
        if previous.as_ref().is_some_and(|newest| newest.journal_position >= SettlementRecord::event_position(event)) {
            return Ok(());
        }
        // Start a new settlement if these terms have already settled, because terms can settle again once the ledger
        // has pruned them.
        let previous = previous.filter(|it| it.status() != SettlementStatus::Settled || event.references.is_empty());
        let superseded_position = previous.as_ref().map(|previous| previous.journal_position);
        let Some(record) = SettlementRecord::apply_event(previous, event, head.into()) else { return Ok(()) };
        if let Some(superseded_position) = superseded_position {
            self.execute("UPDATE events SET status = NULL WHERE position = ?", [to_sql_integer(superseded_position)])?;
        }
        let (position, time) = (to_sql_integer(record.journal_position), to_sql_integer(record.time.unix_millis()));
        let terms = record.terms_id.as_ref().map(TermsId::as_bytes);
        let row = params![position, terms, record.status().name(), time, canonical_bytes(&record)];
        self.execute("INSERT OR IGNORE INTO events VALUES (?, ?, ?, ?, ?)", row)?;
        for (party, reference) in &event.references {
            self.index_reference(party, reference, position)?;
        }
        self.index_offer(&record)
    }

    /// Indexes an offer under the seller's instruction reference. The entry is removed if the offer ends without
    /// settling.
    fn index_offer(&self, record: &SettlementRecord) -> Result<()> {
        let Some((seller, seller_reference)) = OfferReference::seller_reference_of(record) else { return Ok(()) };
        match record.status() {
            SettlementStatus::Open => {
                let row =
                    params![seller_reference.as_str(), seller.as_bytes(), to_sql_integer(record.journal_position)];
                self.execute("INSERT OR IGNORE INTO given VALUES (?, ?, ?)", row)
            }
            SettlementStatus::Settled => {
                self.index_reference(&seller, &seller_reference, to_sql_integer(record.journal_position))
            }
            SettlementStatus::Unknown => Ok(()),
            SettlementStatus::Rejected | SettlementStatus::Withdrawn | SettlementStatus::Expired => {
                let delete_alias = "DELETE FROM given WHERE reference = ? AND party = ?
                             AND position IN (SELECT position FROM events WHERE terms = ?)";
                let is_ledger_reference = record.event_kind_for_reference(&seller, &seller_reference).is_some();
                let row = params![
                    seller_reference.as_str(),
                    seller.as_bytes(),
                    record.terms_id.as_ref().map(TermsId::as_bytes)
                ];
                if is_ledger_reference { Ok(()) } else { self.execute(delete_alias, row) }
            }
        }
    }

    pub(super) fn find_by_terms(&self, terms: &TermsId) -> Result<Option<SettlementRecord>> {
        self.query_one("SELECT record FROM events WHERE terms = ? ORDER BY position DESC LIMIT 1", [terms.as_bytes()])
    }

    pub(super) fn find_by_reference(&self, party: &Party, reference: &SettlementReference) -> Result<ReferenceState> {
        let key = params![reference.as_str(), party.as_bytes()];
        if let Some(record) = self
            .query_one("SELECT record FROM given JOIN events USING (position) WHERE reference = ? AND party = ?", key)?
        {
            return Ok(ReferenceState::Used(Box::new(self.latest_record(record)?)));
        }
        if self.attach_reference(party, reference)? {
            return self.find_by_reference(party, reference);
        }
        let pruned_transaction = self
            .has_pruned_outcomes
            .load(Ordering::Relaxed)
            .then(|| self.query_one("SELECT sent FROM forgotten WHERE reference = ? AND party = ?", key));
        Ok(pruned_transaction.transpose()?.flatten().map_or(ReferenceState::Unused, ReferenceState::OutcomePruned))
    }

    /// The parties that have used a reference.
    pub(super) fn parties_using_reference(&self, reference: &SettlementReference) -> Result<Vec<Party>> {
        self.attach_reference_for_all_parties(reference)?;
        let query =
            "SELECT party FROM given WHERE reference = ?1 UNION SELECT party FROM forgotten WHERE reference = ?1";
        self.connection.prepare_cached(query)?.query_map([reference.as_str()], decode_first_column)?.collect()
    }

    /// Returns the latest record of the settlement that `record` belongs to.
    fn latest_record(&self, record: SettlementRecord) -> Result<SettlementRecord> {
        let open_terms = record.terms_id.filter(|_| record.status() != SettlementStatus::Settled);
        Ok(open_terms.map(|terms| self.find_by_terms(&terms)).transpose()?.flatten().unwrap_or(record))
    }

    pub(super) fn record_pruned_outcome(
        &self,
        transaction_id: &TransactionId,
        references: &[(Party, SettlementReference)],
    ) -> Result<()> {
        self.has_pruned_outcomes.store(true, Ordering::Relaxed);
        let transaction = self.connection.unchecked_transaction()?;
        for (party, reference) in references {
            for form in
                [reference.to_string()].into_iter().chain(normalised_references::normalised_alias(reference.as_str()))
            {
                let row = params![form, party.as_bytes(), transaction_id.as_bytes()];
                self.execute("INSERT OR IGNORE INTO forgotten VALUES (?, ?, ?)", row)?;
            }
        }
        transaction.commit()
    }

    pub(super) fn was_counted_in_minor_units(&self, asset: &AssetType) -> Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM counted WHERE asset = ?")?.exists([canonical_bytes(asset)])
    }

    pub(super) fn set_counted_in_minor_units(&self, asset: &AssetType) -> Result<()> {
        self.execute("INSERT OR IGNORE INTO counted VALUES (?)", [canonical_bytes(asset)])
    }

    pub(super) fn event_at(&self, position: u64) -> Result<Option<SettlementRecord>> {
        self.query_one("SELECT record FROM events WHERE position = ?", [to_sql_integer(position)])
    }

    pub(super) fn execute(&self, statement: &str, values: impl Params) -> Result<()> {
        self.connection.prepare_cached(statement)?.execute(values).map(drop)
    }

    pub(super) fn query_one<T: BorshDeserialize>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        self.connection.prepare_cached(query)?.query_row(values, decode_first_column).optional()
    }
}
