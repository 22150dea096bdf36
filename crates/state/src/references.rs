//! Queries on references and on the settlement or refund of terms, covering the whole reference retention period
//! ([`ledger::reference_retention`]). A query reads the batch if this node still has it, and otherwise the rows
//! retained from that batch ([`super::retained_references`]).

use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::effects::Refund;
use ledger::history::Mark;
use ledger::reference_retention::{ForgottenReferences, ReferenceStatus};
use ledger::transaction::ReceivedTransaction;
use ledger::{
    EventKind, Head, Limits, NoteId, Party, Sequence, SettlementEvent, SettlementReference, TermsId, TransactionId,
};
use seams::sync::Mutex;
use storage::Table;

use super::query::{QueryReads, ReadKey};
use super::retained_references::{self, PrunedCommitSummary};
use super::tables::{self, StateView};
use super::{BatchRecord, CoreMetadata, LedgerState, StateFault, codec, proposals};

/// The events of a transaction, and the head after its batch.
type EventsAndHead = (Arc<[SettlementEvent]>, Head);

/// The log position and batch of the transaction that settled a trade or committed a note (a payment reference or an
/// asset description).
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitLocation {
    pub(super) sequence: Sequence,
    pub(super) batch: u64,
    /// The transaction's id and the number of its settlement event. Present only once the batch is due for pruning;
    /// before that, they are read from the batch.
    pub(super) pruned_commit_summary: Option<PrunedCommitSummary>,
}

impl CommitLocation {
    pub(super) fn decode(row: &[u8]) -> Result<Self, StateFault> {
        let (sequence, batch) =
            codec::read_transaction_location(row).ok_or(StateFault::UnreadableRow("transactions"))?;
        Ok(Self { sequence, batch, pruned_commit_summary: PrunedCommitSummary::decode(row)? })
    }
}

impl LedgerState {
    /// Returns how long references are retained, in milliseconds of log time, or `None` for ever. Before protocol 7,
    /// this is the history retention period.
    pub fn reference_retention_ms(&self) -> Option<u64> {
        let core = &self.read_lock_memory_state().core_metadata;
        core.reference_retention.as_ref().map_or(core.configuration.keep_history_ms, |references| references.keep_ms())
    }

    /// Returns the current head, and which references have been pruned as of that head.
    pub fn head_and_pruned_references(&self) -> (Head, Option<ForgottenReferences>) {
        self.read_lock_memory_state().core_metadata.head_and_pruned_references()
    }

    /// Looks up the settlement event that carries the party's `reference`. Returns the event and the head after its
    /// batch.
    pub fn event_by_reference(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<Option<(SettlementEvent, Head)>, StateFault> {
        self.query(|view| view.event_by_reference(party, reference, &self.limits))
    }

    /// Returns the status of a party's payment or trade reference, read at a single ledger head. The status includes
    /// the event that used the reference, any event that settled or refunded its proposal, and how far references have
    /// been pruned.
    pub fn reference_status(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceStatus, StateFault> {
        self.query_reference_status(party, reference, &Mutex::default())
    }

    /// Returns the status of each reference. The statuses may be read at different heads. A transaction that carries
    /// several of the references is decoded only once.
    pub fn reference_statuses(
        &self,
        references: &[(Party, SettlementReference)],
    ) -> Result<Vec<ReferenceStatus>, StateFault> {
        let reads = Mutex::default();
        references.iter().map(|(party, reference)| self.query_reference_status(party, reference, &reads)).collect()
    }

    fn query_reference_status(
        &self,
        party: &Party,
        reference: &SettlementReference,
        reads: &Mutex<QueryReads>,
    ) -> Result<ReferenceStatus, StateFault> {
        self.query_with_cached_reads(reads, |view| {
            let (head, pruned) = view.memory.core_metadata.head_and_pruned_references();
            let mut status = ReferenceStatus::absent(head, pruned);
            status.found = view.event_by_reference(party, reference, &self.limits)?;
            if let Some((proposal, _)) = status.found.as_ref().filter(|(event, _)| event.kind == EventKind::Proposed) {
                status.ended = view.settlement_or_refund_event(proposal, &self.limits)?;
            }
            Ok(status)
        })
    }

    /// Returns the status of the reference attached to the most recent allocation of an open proposal.
    pub fn proposal_reference_status(&self, terms: &TermsId) -> Result<ReferenceStatus, StateFault> {
        self.query(|view| {
            let (head, pruned) = view.memory.core_metadata.head_and_pruned_references();
            let mut status = ReferenceStatus::absent(head, pruned);
            let allocations = view.open_proposal(terms, &self.limits)?.into_iter().flat_map(|open| open.allocations);
            let latest_allocation = allocations.map(|output| (output.place.sequence, output.origin.transaction)).max();
            if let Some((sequence, transaction)) =
                latest_allocation.filter(|(it, _)| *it >= view.reference_retention_start().sequence)
                && let Some((events, head)) = view.events_at(transaction, sequence, &self.limits)?
            {
                let mut proposal_events =
                    events.iter().filter(|it| it.kind == EventKind::Proposed && it.terms == Some(*terms));
                status.found =
                    proposal_events.find(|event| !event.references.is_empty()).map(|event| (event.clone(), head));
            }
            Ok(status)
        })
    }

    /// The transaction that settled these terms.
    pub fn settling_transaction_id(&self, terms: &TermsId) -> Result<Option<TransactionId>, StateFault> {
        Ok(self.query(|view| view.find_settlement(terms, &self.limits))?.map(|(_, transaction, _)| transaction))
    }

    /// The last refund of funds that were locked to these terms.
    pub fn refund(&self, terms: &TermsId) -> Result<Option<Refund>, StateFault> {
        self.query(|view| view.refund(terms))
    }
}

impl CoreMetadata {
    fn head_and_pruned_references(&self) -> (Head, Option<ForgottenReferences>) {
        (*self.commitments.head(), ForgottenReferences::before(self.reference_retention_start()))
    }
}

impl StateView<'_> {
    /// Returns the point in the log from which payment and trade references are retained. It is the same on every
    /// replica, even if older rows are still on this node's disk.
    pub(super) fn reference_retention_start(&self) -> Mark {
        if is_injected(InjectedBug::ReferencePrunedWithHistory) {
            return self.history_start();
        }
        self.memory.core_metadata.reference_retention_start()
    }

    /// Returns the parties to the trade that an allocation funds, by reading the trade's proposal event. If the
    /// proposal's batch was pruned, the event is found only if it has a payment reference that is still retained.
    pub(super) fn trade_parties_for_allocation(
        &self,
        output: &ledger::view::LiveOutput,
        limits: &Limits,
    ) -> Result<Option<std::collections::BTreeSet<Party>>, StateFault> {
        let ledger::Contract::Allocation(locked) = &output.contract else { return Ok(None) };
        if output.place.sequence < self.reference_retention_start().sequence {
            return Ok(None);
        }
        let found = self.events_at(output.origin.transaction, output.place.sequence, limits)?;
        let mut events = found.iter().flat_map(|(events, _)| events.iter());
        let proposal = events.find(|event| event.kind == EventKind::Proposed && event.terms == Some(locked.terms));
        Ok(proposal.map(|event| event.parties().collect()))
    }

    /// Searches the recent in-memory changes for the transaction that committed `key`, which is the id of settlement
    /// terms or of a note (a payment reference or an asset description).
    pub(super) fn commit_location_in_memory(&self, key: &TermsId) -> Option<CommitLocation> {
        let key = codec::settlement_row_key(key);
        let (sequence, batch) = *self.overlays().find_map(|overlay| overlay.transaction_locations.get(&key))?;
        Some(CommitLocation { sequence, batch, pruned_commit_summary: None })
    }

    pub(super) fn commit_location(&self, key: &TermsId) -> Result<Option<CommitLocation>, StateFault> {
        let read_from_disk =
            || self.stored_transaction_row(key.as_bytes())?.map(|row| CommitLocation::decode(&row)).transpose();
        let location = self.commit_location_in_memory(key).map_or_else(read_from_disk, |recent| Ok(Some(recent)))?;
        Ok(location.filter(|location| location.sequence >= self.reference_retention_start().sequence))
    }

    /// Returns the id of the transaction at this location, which must be within the reference retention period.
    pub(super) fn transaction_id_at(&self, location: CommitLocation) -> Result<TransactionId, StateFault> {
        if let Some(retained_commit) = location.pruned_commit_summary {
            return Ok(retained_commit.transaction);
        }
        let transaction =
            self.batch_if_still_stored(location.batch)?.and_then(|it| Some(it.record(location.sequence)?.transaction));
        transaction.ok_or(StateFault::UnreadableRow("transactions (terms)"))
    }

    fn event_by_reference(
        &self,
        party: &Party,
        reference: &SettlementReference,
        limits: &Limits,
    ) -> Result<Option<(SettlementEvent, Head)>, StateFault> {
        let Some(location) = self.commit_location(&NoteId::of_reference(party, reference).index_key())? else {
            return Ok(None);
        };
        let (events, head) = self.events_at_location(location, limits)?;
        let event = events.iter().find(|event| event.has_reference(party, reference)).cloned();
        Ok(Some((event.ok_or(StateFault::UnreadableRow("transactions (reference)"))?, head)))
    }

    /// Finds the transaction that settled `terms`. Returns its location, its id and the number of its settlement event.
    fn find_settlement(
        &self,
        terms: &TermsId,
        limits: &Limits,
    ) -> Result<Option<(CommitLocation, TransactionId, u16)>, StateFault> {
        let Some(location) = self.commit_location(terms)? else { return Ok(None) };
        if let Some(PrunedCommitSummary { transaction, settlement_event_number: settled_event }) =
            location.pruned_commit_summary
        {
            return Ok(settled_event.map(|number| (location, transaction, number)));
        }
        // If the batch has been pruned, report the terms as not settled. A real settlement would have been handled
        // above, so this row must belong to a transaction id, which the same table also indexes.
        let Some(batch) = self.batch_if_still_stored(location.batch)? else { return Ok(None) };
        let (events, _) = self.decode_events(batch, location.sequence, *limits)?;
        let settlement_event =
            events.iter().find(|event| event.kind == EventKind::Settled && event.terms == Some(*terms));
        Ok(settlement_event.map(|event| (location, event.transaction, event.number)))
    }

    fn refund(&self, terms: &TermsId) -> Result<Option<Refund>, StateFault> {
        let refund = match self.overlays().find_map(|overlay| overlay.refunds.get(terms)) {
            Some(recent) => Some(*recent),
            None => tables::read_refund(self.store, terms)?,
        };
        Ok(refund.filter(|refund| refund.sequence >= self.reference_retention_start().sequence))
    }

    /// Returns the settlement or refund event that closed a proposal, or `None` if the proposal is still open.
    fn settlement_or_refund_event(
        &self,
        proposal: &SettlementEvent,
        limits: &Limits,
    ) -> Result<Option<(SettlementEvent, Head)>, StateFault> {
        let Some(terms) = &proposal.terms else { return Ok(None) };
        if let Some((location, transaction, number)) = self.find_settlement(terms, limits)? {
            let (events, head) = self.events_at_location(location, limits)?;
            // Reconstruct the settlement event from the proposal if necessary, because pruning discards settlement
            // events that have no reference.
            let reconstruct_event = || SettlementEvent {
                transaction,
                sequence: location.sequence,
                number,
                kind: EventKind::Settled,
                allocations: Vec::new(),
                references: Vec::new(),
                ..proposal.clone()
            };
            return Ok(Some((
                events.iter().find(|event| event.number == number).cloned().unwrap_or_else(reconstruct_event),
                head,
            )));
        }
        if self.open_proposal(terms, limits)?.is_some() {
            return Ok(None);
        }
        let Some(Refund { transaction, sequence, .. }) = self.refund(terms)? else { return Ok(None) };
        let (events, head) =
            self.events_at(transaction, sequence, limits)?.ok_or(StateFault::UnreadableRow("transactions (refund)"))?;
        let event = events.iter().rfind(|event| retained_references::is_refund(event) && event.terms == Some(*terms));
        Ok(Some((event.cloned().ok_or(StateFault::UnreadableRow("transactions (refund)"))?, head)))
    }

    /// Returns a transaction's events and the head after its batch. If the batch was pruned, only refunds and events
    /// with references are returned.
    fn events_at(
        &self,
        transaction: TransactionId,
        sequence: Sequence,
        limits: &Limits,
    ) -> Result<Option<EventsAndHead>, StateFault> {
        let mut recent = self.overlays().filter_map(|overlay| overlay.batch_containing(sequence));
        let batch = match recent.find(|batch| batch.record(sequence).is_some()) {
            Some(recent) => Some(recent),
            None => self
                .store
                .load(ReadKey::BatchAtPosition(sequence), move |kv| proposals::stored_batch_containing(kv, sequence))?,
        };
        match batch {
            Some(batch) => self.decode_events(batch, sequence, *limits).map(Some),
            None if retained_references::has_retained_events(self.store, sequence)? => {
                self.retained_events(transaction, sequence).map(Some)
            }
            None => Ok(None),
        }
    }

    /// Returns the events of the transaction at this location, and the head after its batch. If the batch was pruned,
    /// events without references may be missing.
    fn events_at_location(&self, location: CommitLocation, limits: &Limits) -> Result<EventsAndHead, StateFault> {
        if let Some(retained_commit) = location.pruned_commit_summary {
            return self.retained_events(retained_commit.transaction, location.sequence);
        }
        let batch =
            self.batch_if_still_stored(location.batch)?.ok_or(StateFault::UnreadableRow("batches (missing)"))?;
        self.decode_events(batch, location.sequence, *limits)
    }

    fn decode_events(
        &self,
        batch: Arc<BatchRecord>,
        sequence: Sequence,
        limits: Limits,
    ) -> Result<EventsAndHead, StateFault> {
        self.store.load(ReadKey::Events(sequence), move |_| {
            Ok((decode_transaction_events(&batch, sequence, &limits)?.into(), batch.head))
        })
    }

    fn retained_events(&self, transaction: TransactionId, sequence: Sequence) -> Result<EventsAndHead, StateFault> {
        let key = ReadKey::DerivedValue("remnant events", sequence.get().to_be_bytes().to_vec());
        self.store.load(key, move |kv| {
            retained_references::read_events(kv, transaction, sequence).map(|(events, head)| (events.into(), head))
        })
    }

    /// Returns a batch if this node still has it, even if it is older than the retained history.
    pub(super) fn batch_if_still_stored(&self, number: u64) -> Result<Option<Arc<BatchRecord>>, StateFault> {
        match self.batch_in_memory(number) {
            Some(recent) => Ok(Some(recent)),
            None => self.store.load(ReadKey::Batch(number), move |kv| {
                kv.get(Table::Batches, &number.to_be_bytes())?
                    .map(|row| tables::read_batch(&row).map(Arc::new))
                    .transpose()
            }),
        }
    }
}

/// Decodes the events of the transaction at log position `sequence` in `batch`.
fn decode_transaction_events(
    batch: &BatchRecord,
    sequence: Sequence,
    limits: &Limits,
) -> Result<Vec<SettlementEvent>, StateFault> {
    let events = batch.records.binary_search_by_key(&sequence, |record| record.sequence).ok().and_then(|position| {
        let decoded_transaction = ReceivedTransaction::decode(&batch.transaction_bytes(position, limits)?).ok()?;
        Some(batch.records.get(position)?.events(&decoded_transaction))
    });
    events.ok_or(StateFault::UnreadableRow("batches (transaction)"))
}
