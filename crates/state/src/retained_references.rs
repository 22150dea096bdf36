//! The rows that are retained from a pruned batch until the reference retention period ends
//! ([`ledger::reference_retention`]).
//!
//! | Key in `Transactions` | Value |
//! |---|---|
//! | id of a note or of settled terms (replaces its earlier row) | log position, batch, [`RETAINED_ROW_TAG`], [`PrunedCommitSummary`] |
//! | [`EVENT_PREFIX`], log position, number | an event that has a reference or returns funds |
//! | [`HEAD_PREFIX`], the last log position in a batch with such a row | the head after that batch |
//!
//! Flushes write these rows for batches that have left the retained history. The rows therefore cost nothing while a
//! batch is retained or when a transaction is applied, and the references in the history need no migration when
//! protocol 7 is activated.
//!
//! Invariant: a batch within the reference retention period expires on disk only once its retained references are
//! durable. Replicas reach that point at different times, which changes no query result.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::history::Mark;
use ledger::identifier::{append_canonical_bytes, canonical_bytes};
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceMemory;
use ledger::{
    Allocation, EventKind, Head, Leg, Limits, Origin, Party, Sequence, SettlementEvent, SettlementReference, TermsId,
    TransactionId,
};
use storage::{KvChanges, KvStore, Table};

use super::query::StoreReader;
use super::{BatchRecord, LedgerState, StateFault, codec};

/// The `Meta` key that stores the first batch that must stay on disk ([`FirstRetainedBatch`]).
pub(super) const FIRST_RETAINED_BATCH_KEY: &[u8] = b"first-whole-batch";
/// The key prefix of the event rows that are retained from pruned batches. It is 16 bytes long, so that it cannot
/// collide with the hashes that are the table's other keys.
const EVENT_PREFIX: &[u8; 16] = b"seriatim event..";
const HEAD_PREFIX: &[u8; 16] = b"seriatim head...";
/// The tag byte that identifies a `Transactions` row as retained from a pruned batch. Ordinary rows have 0 or 1 (the
/// first byte of an outcome) at the same offset.
const RETAINED_ROW_TAG: u8 = Protocol::REFERENCES.number();

/// The record that remains of a settlement or a note (a payment reference or an asset description) after its batch is
/// pruned. It identifies the transaction that committed it.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(super) struct PrunedCommitSummary {
    pub(super) transaction: TransactionId,
    /// The number of the settlement event within the transaction, or `None` if this record is for a note instead of a
    /// settlement.
    pub(super) settlement_event_number: Option<u16>,
}

impl PrunedCommitSummary {
    /// Decodes a row of the `Transactions` table. Returns `None` if the row is not a retained reference.
    pub(super) fn decode(row: &[u8]) -> Result<Option<Self>, StateFault> {
        let retained_commit = pruned_commit_summary_bytes(row).map(Self::try_from_slice);
        retained_commit.transpose().map_err(|_reason| StateFault::UnreadableRow("transactions (remnant)"))
    }
}

fn pruned_commit_summary_bytes(row: &[u8]) -> Option<&[u8]> {
    row.get(codec::TRANSACTION_LOCATION_BYTES..)?.strip_prefix(&[RETAINED_ROW_TAG])
}

/// The stored form of a retained event, which omits the transaction id and the log position.
#[derive(BorshSerialize, BorshDeserialize)]
struct EventRow {
    index_in_transaction: u16,
    kind: EventKind,
    terms: Option<TermsId>,
    legs: Vec<Leg>,
    nonce: u64,
    allocations: Vec<(Origin, Allocation)>,
    references: Vec<(Party, SettlementReference)>,
}

/// The first batch that must stay on disk, and its first log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(super) struct FirstRetainedBatch {
    pub(super) batch: u64,
    pub(super) sequence: Sequence,
}

impl From<Mark> for FirstRetainedBatch {
    fn from(mark: Mark) -> Self {
        Self { batch: mark.batch, sequence: mark.sequence }
    }
}

/// The payment references and events that one flush copies out of batches that are about to be pruned, so that they can
/// still be queried.
#[derive(Debug)]
pub(super) struct RetainedReferences {
    /// The rows to write, as (log position, key, value).
    rows_to_write: Vec<(Sequence, Vec<u8>, Vec<u8>)>,
    /// The first batch from which `rows_to_write` were extracted.
    first_extracted_batch: FirstRetainedBatch,
    next_batch_to_extract: FirstRetainedBatch,
}

impl RetainedReferences {
    /// Copies the payment references out of the next batches that are due for pruning.
    ///
    /// The work per flush is limited to twice the size of the flushed batches, plus a fixed allowance, so a large
    /// backlog is cleared gradually.
    pub(super) fn extract_from_prunable_batches(state: &LedgerState) -> Result<Self, StateFault> {
        let (references_start, history_start, written_bytes) = {
            let memory = state.read_lock_memory_state();
            let core = memory.metadata_for_next_flush();
            (
                core.reference_retention_start(),
                core.retained_history.beginning(),
                memory.current_overlay.size_bytes(),
            )
        };
        let mut retained_references =
            Self::resume_from(state.kv.get(Table::Meta, FIRST_RETAINED_BATCH_KEY)?.as_deref(), references_start)?;
        let (mut bytes, bytes_max) = (0, 2 * written_bytes + state.flush_thresholds.bytes / 2);
        while retained_references.next_batch_to_extract.batch < history_start.batch && bytes <= bytes_max {
            let batch =
                state.query(|view| view.batch_if_still_stored(retained_references.next_batch_to_extract.batch))?;
            let batch = batch.ok_or(StateFault::UnreadableRow("batches (missing)"))?;
            let references = state.read_lock_memory_state().core_metadata.reference_retention.clone();
            let settled_at =
                |key: &TermsId| Ok(state.query(|view| view.commit_location(key))?.map(|location| location.sequence));
            retained_references.add_batch(&batch, references.as_ref(), &settled_at, &state.limits)?;
            bytes += batch.bundle.len();
        }
        Ok(retained_references)
    }

    /// Creates an empty collection that resumes extracting references where the last flush stopped. `stored_boundary`
    /// is the value of the [`FIRST_RETAINED_BATCH_KEY`] row.
    pub(super) fn resume_from(stored_boundary: Option<&[u8]>, references_start: Mark) -> Result<Self, StateFault> {
        let stored_boundary = stored_boundary.map(FirstRetainedBatch::try_from_slice).transpose();
        let stored_boundary = stored_boundary.map_err(|_reason| StateFault::UnreadableRow("meta/first-whole-batch"))?;
        let first_batch = stored_boundary.unwrap_or(references_start.into()).max(references_start.into());
        Ok(Self { rows_to_write: Vec::new(), first_extracted_batch: first_batch, next_batch_to_extract: first_batch })
    }

    /// Discards the collected rows, so that a later flush extracts them again.
    pub(super) fn defer_to_next_flush(self) -> Self {
        Self { rows_to_write: Vec::new(), next_batch_to_extract: self.first_extracted_batch, ..self }
    }

    /// Extracts the reference and event rows of the next batch. `settled_at` returns the log position at which the
    /// given terms are recorded as settled.
    pub(super) fn add_batch(
        &mut self,
        batch: &BatchRecord,
        references: Option<&ReferenceMemory>,
        settled_at: &dyn Fn(&TermsId) -> Result<Option<Sequence>, StateFault>,
        limits: &Limits,
    ) -> Result<(), StateFault> {
        let (head, rows_before) = (&batch.head, self.rows_to_write.len());
        // If the batch was applied before reference retention was activated, retain only the settlements that are
        // already indexed. Terms that settled before protocol version 4 were never indexed, and must stay unindexed.
        let is_after_activation = references.is_some_and(|it| head.batch > it.made_after_batch());
        let transactions = batch.records.iter().zip(batch.transactions(limits)?);
        for (record, received) in transactions.filter(|(record, _)| record.outcome.is_committed()) {
            let (sequence, events) = (record.sequence, record.events(&received));
            let notes = received.transaction().body.notes.iter().map(|note| (note.id().index_key(), None));
            let settlement_events = events.iter().filter(|event| event.kind == EventKind::Settled);
            for (key, settled_event) in
                notes.chain(settlement_events.filter_map(|it| Some((it.terms?, Some(it.number)))))
            {
                if settled_event.is_some() && !is_after_activation && settled_at(&key)? != Some(sequence) {
                    continue;
                }
                let mut row =
                    [codec::encode_transaction_location(sequence, head.batch).as_slice(), &[RETAINED_ROW_TAG]].concat();
                append_canonical_bytes(
                    &mut row,
                    &PrunedCommitSummary { transaction: record.transaction, settlement_event_number: settled_event },
                );
                self.rows_to_write.push((sequence, key.as_bytes().to_vec(), row));
            }
            for event in events.into_iter().filter(|event| !event.references.is_empty() || is_refund(event)) {
                let SettlementEvent { number, kind, terms, legs, nonce, allocations, references, .. } = event;
                let row = EventRow { index_in_transaction: number, kind, terms, legs, nonce, allocations, references };
                let key = [row_key(EVENT_PREFIX, sequence).as_slice(), &number.to_be_bytes()].concat();
                self.rows_to_write.push((sequence, key, canonical_bytes(&row)));
            }
        }
        if let Some((last, ..)) = self.rows_to_write.get(rows_before..).and_then(<[_]>::last) {
            self.rows_to_write.push((*last, row_key(HEAD_PREFIX, *last), canonical_bytes(head)));
        }
        self.next_batch_to_extract = FirstRetainedBatch { batch: head.batch + 1, sequence: head.size };
        Ok(())
    }

    /// Adds the extracted rows from log position `references_start` onwards to `changes`. Call this after adding the
    /// other in-memory changes, because these rows overwrite some of them.
    pub(super) fn write_to(&self, references_start: Mark, changes: &mut dyn KvChanges) {
        // Skip the references that were pruned after these rows were collected, because a party may have reused them
        // since.
        for (_, key, row) in self.rows_to_write.iter().filter(|(sequence, ..)| *sequence >= references_start.sequence) {
            changes.put(Table::Transactions, key, row);
        }
        if self.next_batch_to_extract > references_start.into() {
            changes.put(Table::Meta, FIRST_RETAINED_BATCH_KEY, &canonical_bytes(&self.next_batch_to_extract));
        }
    }

    /// Returns the first batch that must remain on disk once the extracted reference rows are durable.
    pub(super) fn first_retained_batch(&self, references_start: Mark) -> FirstRetainedBatch {
        self.next_batch_to_extract.max(references_start.into())
    }

    /// Returns the 32-byte ids among the extracted rows' keys, for adding to the Bloom filter of stored ids.
    pub(super) fn ids_for_bloom_filter(&self) -> impl Iterator<Item = &[u8; 32]> {
        self.rows_to_write.iter().filter_map(|(_, key, _)| key.as_slice().try_into().ok())
    }

    /// Size of the rows and their keys, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.rows_to_write.iter().map(|(_, key, row)| key.len() + row.len()).sum()
    }
}

fn row_key(prefix: &[u8; 16], sequence: Sequence) -> Vec<u8> {
    [prefix.as_slice(), &sequence.get().to_be_bytes()].concat()
}

/// Returns the log position of a row that was retained from a pruned batch, or `None` for any other row.
pub(super) fn retained_row_log_position(key: &[u8], value: &[u8]) -> Option<Sequence> {
    match key.strip_prefix(EVENT_PREFIX).or_else(|| key.strip_prefix(HEAD_PREFIX)) {
        Some(rest) => Some(Sequence::new(u64::from_be_bytes(*rest.first_chunk()?))),
        None => pruned_commit_summary_bytes(value)
            .and(codec::read_transaction_location(value))
            .map(|(position, _)| position),
    }
}

/// Whether the event returns locked funds.
pub(super) const fn is_refund(event: &SettlementEvent) -> bool {
    matches!(event.kind, EventKind::Rejected | EventKind::Withdrawn | EventKind::Expired)
}

/// Returns whether any event of the transaction at `sequence` was retained from its pruned batch.
pub(super) fn has_retained_events(store: StoreReader<'_>, sequence: Sequence) -> Result<bool, StateFault> {
    Ok(!store.scan(Table::Transactions, &row_key(EVENT_PREFIX, sequence), &[], 1)?.is_empty())
}

/// Returns the retained events of a pruned transaction, and the head after its batch.
pub(super) fn read_events(
    kv: &dyn KvStore,
    transaction: TransactionId,
    sequence: Sequence,
) -> Result<(Vec<SettlementEvent>, Head), StateFault> {
    let event = |row: &[u8]| {
        let EventRow { index_in_transaction: number, kind, terms, legs, nonce, allocations, references } =
            EventRow::try_from_slice(row).map_err(|_reason| StateFault::UnreadableRow("transactions (event)"))?;
        Ok(SettlementEvent { transaction, sequence, number, kind, terms, legs, nonce, allocations, references })
    };
    let rows = kv.scan(Table::Transactions, &row_key(EVENT_PREFIX, sequence), &[], usize::MAX)?;
    let events = rows.iter().map(|(_, row)| event(row)).collect::<Result<_, StateFault>>()?;
    let heads = kv.scan(Table::Transactions, HEAD_PREFIX, &row_key(HEAD_PREFIX, sequence), 1)?;
    let head = heads.first().and_then(|(_, row)| Head::try_from_slice(row).ok());
    Ok((events, head.ok_or(StateFault::UnreadableRow("transactions (head)"))?))
}
