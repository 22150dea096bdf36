//! The state that a replay carries from chunk to chunk: unspent outputs, spent outputs with their consumers, and the
//! log positions of transactions.
//!
//! Outputs are looked up by their creating transaction and index, and then compared by content. This avoids hashing
//! each input to compute its id.

mod past;
mod snapshot;

use std::collections::BTreeMap;
use std::ops::Bound;

use ledger::digest::UnspentDigest;
use ledger::protocol::Protocol;
use ledger::{AssetType, Contract, Hash, Intent, Origin, OutputId, Party, Sequence, TermsId, TransactionId, merkle};

use crate::archive::{ArchiveHandle, Fact, FactKey};
use crate::commands::SelectablePosition;
use crate::contracts::{ContractSlot, ContractStore};
use crate::controls::{GrantCounts, count_grant};
use crate::evidence::{Chunk, Fate, Touched};
use crate::frontier::Frontier;
use crate::hashing::{IdMap, NameHashing};
use crate::policies::ReplayedPolicies;
use crate::retention::ReplayedHistory;
use crate::segments::SegmentedVec;

pub use snapshot::{Snapshot, SnapshotFault};

/// How much of the ledger's history a replay has available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryCoverage {
    /// The complete history is available, so an output or transaction that is not found never existed.
    Complete,
    /// Only the history since a snapshot is available, so an output or transaction that is not found may predate the
    /// snapshot.
    SinceSnapshot,
    /// No history is available. The replay assumes that the initial state listed in the evidence is correct, and its
    /// results depend on that assumption.
    AssumedFromEvidence,
}

/// The replay's record of a transaction that was sequenced or that consumed an output.
#[derive(Debug, Clone, Copy)]
struct TransactionRow {
    /// The transaction's index in `transaction_ids`.
    row_index: u32,
    /// The transaction's log position. `None` if the transaction predates the replay's snapshot and the snapshot does
    /// not record the position.
    log_position: Option<Sequence>,
    /// The index of the transaction's first output in the output list. A rejected transaction has no outputs.
    first_output_index: usize,
    output_count: usize,
}

impl TransactionRow {
    /// Returns the index range of the transaction's outputs in the output list.
    const fn output_indexes(&self) -> std::ops::Range<usize> {
        self.first_output_index..self.first_output_index.saturating_add(self.output_count)
    }
}

/// The id and state of one output, as stored by the replay. A transaction's outputs occupy consecutive rows in the
/// output list.
#[derive(Debug, Clone, Copy)]
struct OutputRow {
    id: OutputId,
    state: StoredOutputState,
}

#[derive(Debug, Clone, Copy)]
enum StoredOutputState {
    /// The output has not been created.
    NotCreated,
    /// The output was created before the snapshot from which the replay started, and its state is unknown.
    Unknown,
    /// The output is unspent, and its contract is stored in this slot.
    Unspent(ContractSlot),
    /// The output was consumed by the transaction with this row index.
    SpentByTransactionRow(u32),
}

/// The replay's own knowledge of an output that a chunk consumes, references or creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputStatus {
    /// The output is known to be unspent, spent or absent.
    Known(Fate),
    /// The evidence lists the output with the wrong id.
    WrongId,
    /// The output's state is unknown, because it may predate the snapshot from which the replay started.
    Unknown,
}

/// The result of looking up one of a chunk's touched outputs in the replay's state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocatedOutput {
    creating_transaction: Option<TransactionRow>,
    output_index: Option<usize>,
    output_row: Option<OutputRow>,
    /// Whether the stored output is unspent and matches the evidence in every field except the parties and the asset.
    /// Those interned fields are compared later.
    non_interned_fields_match: bool,
}

/// The ledger state that a replay maintains. Transactions are indexed by id. Their outputs are in one append-only list,
/// and the contracts of unspent outputs are stored separately. An output is addressed by its creator and index, so
/// creating an output needs no lookup, and resolving an input needs no hash.
#[derive(Debug, Clone)]
pub(crate) struct ReplayState {
    history_coverage: HistoryCoverage,
    transactions: IdMap<TransactionId, TransactionRow>,
    transaction_ids: SegmentedVec<TransactionId>,
    outputs: SegmentedVec<OutputRow>,
    contracts: ContractStore,
    /// Maps each log size at which a batch ended to the Merkle root at that size, and to the number of the last batch
    /// that ended there.
    roots_by_log_size: BTreeMap<Sequence, (Hash, u64)>,
    /// The first retained log position. The ledger behaves as if earlier history had never existed.
    first_retained_log_position: Sequence,
    /// The first retained batch. It cannot be derived from the log position, because a batch without transactions has a
    /// head but occupies no position.
    first_retained_batch: u64,
    /// The first log position whose notes and settled terms the ledger retains.
    references_retained_from: Sequence,
    /// The first log position of the current batch. Nothing within the current batch is pruned.
    batch_first_log_position: Sequence,
    /// The number of transaction rows that remained after the last compaction. The next compaction runs once the table
    /// has grown to twice this size.
    row_count_after_compaction: usize,
    /// The log size from which the Merkle root at the end of every batch is known.
    roots_known_from_log_size: Sequence,
    /// Maps the id of each settled set of terms, and of each committed note, to the row index of its transaction.
    transaction_rows_by_settled_terms: IdMap<TermsId, u32>,
    /// The index of unspent positions from which commands select their inputs. The index is built when the first
    /// command is replayed, and maintained from then on.
    position_index: Option<PositionIndex>,
    /// The active protocol version.
    protocol: Protocol,
    /// The signing policies of all parties. The table is empty before protocol 11, and is never pruned or archived.
    policies: ReplayedPolicies,
    /// The flags of issuer controls that are set. They are derived from the unspent outputs.
    grant_counts: GrantCounts,
    /// The archive for older history. If `None`, all retained history stays in memory.
    pub(crate) archive: Option<ArchiveHandle>,
}

impl ReplayState {
    /// Creates an empty state. The hash seed prevents clients from choosing ids that all fall into one hash bucket.
    pub(crate) fn new(history: HistoryCoverage, seed: u64) -> Self {
        Self {
            history_coverage: history,
            transactions: IdMap::with_hasher(NameHashing::with_seed(seed)),
            transaction_ids: SegmentedVec::default(),
            outputs: SegmentedVec::default(),
            contracts: ContractStore::new(seed),
            roots_by_log_size: BTreeMap::new(),
            first_retained_log_position: Sequence::default(),
            first_retained_batch: ReplayedHistory::default().first_batch(),
            references_retained_from: Sequence::default(),
            batch_first_log_position: Sequence::default(),
            row_count_after_compaction: 0,
            roots_known_from_log_size: Sequence::default(),
            transaction_rows_by_settled_terms: IdMap::with_hasher(NameHashing::with_seed(seed)),
            position_index: None,
            protocol: Protocol::FIRST,
            policies: ReplayedPolicies::default(),
            grant_counts: GrantCounts::new(),
            archive: None,
        }
    }

    pub(crate) fn from_snapshot(snapshot: &Snapshot, seed: u64) -> Result<Self, SnapshotFault> {
        let history = if snapshot.whole { HistoryCoverage::Complete } else { HistoryCoverage::SinceSnapshot };
        let mut state = Self { protocol: snapshot.protocol, ..Self::new(history, seed) };
        if snapshot.protocol >= Protocol::POLICIES && snapshot.frontier != Frontier::genesis() {
            state.policies = snapshot.policies.clone().ok_or(SnapshotFault::PoliciesMissing)?;
        }
        let mut digest = UnspentDigest::default();
        let mut counts: BTreeMap<TransactionId, (Option<Sequence>, usize)> = BTreeMap::new();
        for (id, sequence) in &snapshot.sequenced {
            counts.insert(*id, (Some(*sequence), 0));
        }
        let unspent = snapshot.live.iter().map(|(origin, _, created_at)| (origin, Some(*created_at)));
        for (origin, sequence) in unspent.chain(snapshot.spent.iter().map(|(origin, ..)| (origin, None))) {
            let count = counts.entry(origin.transaction).or_default();
            *count = (count.0.or(sequence), count.1.max(usize::from(origin.index).saturating_add(1)));
        }
        let placeholder = if snapshot.whole { StoredOutputState::NotCreated } else { StoredOutputState::Unknown };
        for (id, (sequence, outputs)) in counts {
            state.add_transaction_row(id, sequence, outputs, placeholder);
        }
        for (origin, contract, _) in &snapshot.live {
            let id = origin.output_id(contract);
            digest.insert(&id);
            count_grant(&mut state.grant_counts, contract, false, true);
            let slot = state.contracts.insert(contract);
            state.restore_output(origin, OutputRow { id, state: StoredOutputState::Unspent(slot) })?;
        }
        if digest != snapshot.frontier.unspent {
            return Err(SnapshotFault::Digest);
        }
        for (origin, id, by) in &snapshot.spent {
            let by = state
                .transaction_row_index(by)
                .unwrap_or_else(|| state.add_transaction_row(*by, None, 0, placeholder).row_index);
            state.restore_output(origin, OutputRow { id: *id, state: StoredOutputState::SpentByTransactionRow(by) })?;
        }
        for (terms, settled_by) in &snapshot.settled {
            state
                .transaction_rows_by_settled_terms
                .extend(state.transaction_row_index(settled_by).map(|row| (*terms, row)));
        }
        state.roots_by_log_size.extend(snapshot.roots.iter().map(|(size, root, batch)| (*size, (*root, *batch))));
        state.first_retained_log_position = snapshot.kept.first();
        state.first_retained_batch = snapshot.kept.first_batch();
        state.references_retained_from = snapshot.kept.first_reference();
        state.batch_first_log_position = snapshot.frontier.next;
        state.row_count_after_compaction = state.transaction_ids.len();
        state.roots_known_from_log_size = if snapshot.whole { Sequence::default() } else { snapshot.frontier.next };
        Ok(state)
    }

    /// Builds a state without history from the unverified initial state listed in `chunk`. Only the unspent positions
    /// that the chunk's commands can select are loaded.
    pub(crate) fn assumed_from_chunk(chunk: &Chunk) -> Self {
        let mut state = Self::new(HistoryCoverage::AssumedFromEvidence, 0);
        if chunk.entries.iter().any(|entry| matches!(entry.received.transaction().body.intent, Intent::Command(_))) {
            let mut holdings = PositionIndex::default();
            let unspent = chunk.touched.iter().filter(|output| output.before.is_live());
            unspent.filter_map(selectable_position).for_each(|held| holdings.add(held));
            state.position_index = Some(holdings);
        }
        state
    }

    fn restore_output(&mut self, origin: &Origin, row: OutputRow) -> Result<(), SnapshotFault> {
        match self.output_mut(origin) {
            Some(slot) if matches!(slot.state, StoredOutputState::NotCreated | StoredOutputState::Unknown) => {
                *slot = row;
                Ok(())
            }
            Some(_) | None => Err(SnapshotFault::Repeated),
        }
    }

    fn add_transaction_row(
        &mut self,
        id: TransactionId,
        sequence: Option<Sequence>,
        outputs: usize,
        fate: StoredOutputState,
    ) -> TransactionRow {
        let row = u32::try_from(self.transaction_ids.len()).expect("fewer than 2^32 transactions fit in memory");
        let first_output = self.outputs.len();
        self.transaction_ids.push(id);
        let placeholder = OutputRow { id: OutputId::from_bytes([0; 32]), state: fate };
        (0..outputs).for_each(|_| self.outputs.push(placeholder));
        let row = TransactionRow {
            row_index: row,
            log_position: sequence,
            first_output_index: first_output,
            output_count: outputs,
        };
        self.transactions.insert(id, row);
        row
    }

    fn transaction_row_index(&self, id: &TransactionId) -> Option<u32> {
        self.transactions.get(id).map(|transaction| transaction.row_index)
    }

    fn transaction_id(&self, row: u32) -> Option<TransactionId> {
        self.transaction_ids.get(usize::try_from(row).ok()?).copied()
    }

    fn creating_transaction(&self, origin: &Origin) -> Option<&TransactionRow> {
        self.transactions.get(&origin.transaction)
    }

    /// Converts the `index` of an output within the transaction `creator` to its index in the replay's output list.
    /// Returns `None` if the transaction has no such output.
    fn output_index(creator: &TransactionRow, index: u16) -> Option<usize> {
        let index = usize::from(index);
        (index < creator.output_count).then(|| creator.first_output_index.saturating_add(index))
    }

    fn output_mut(&mut self, origin: &Origin) -> Option<&mut OutputRow> {
        let slot = Self::output_index(self.creating_transaction(origin)?, origin.index)?;
        self.outputs.get_mut(slot)
    }

    pub(crate) const fn history_coverage(&self) -> HistoryCoverage {
        self.history_coverage
    }

    pub(crate) fn log_position_of(&self, transaction: &TransactionId) -> Option<Sequence> {
        if let Some(row) = self.transactions.get(transaction) {
            return row.log_position.filter(|sequence| *sequence >= self.first_retained_log_position);
        }
        let Fact::Sequenced(_, sequence) = self.archived_fact(FactKey::Sequenced(*transaction))? else { return None };
        Some(sequence)
    }

    /// Returns the transaction that settled these terms, unless that record has been pruned.
    pub(crate) fn settling_transaction(&self, terms: &TermsId) -> Option<TransactionId> {
        if let Some(row) = self.transaction_rows_by_settled_terms.get(terms) {
            return self.settling_transaction_if_retained(*row).map(|(winner, _)| winner);
        }
        let Fact::Settled(_, by, _) = self.archived_fact(FactKey::Settled(*terms))? else { return None };
        Some(by)
    }

    /// Returns the id and log position of the transaction in `row`, if its notes and settled terms are still retained.
    fn settling_transaction_if_retained(&self, row: u32) -> Option<(TransactionId, Sequence)> {
        let transaction_id = self.transaction_id(row)?;
        let position = self.transactions.get(&transaction_id)?.log_position?;
        (position >= self.references_retained_from).then_some((transaction_id, position))
    }

    /// Returns whether the active protocol version forbids settling the same terms twice.
    pub(crate) fn forbids_repeat_settlement(&self) -> bool {
        self.protocol >= Protocol::TERMS_SETTLE_ONCE
    }

    /// Returns whether the active protocol version allows transactions to carry notes. Always true for a replay without
    /// history, because that replay does not know the active version.
    pub(crate) fn allows_notes(&self) -> bool {
        self.protocol >= Protocol::NOTES || self.history_coverage() == HistoryCoverage::AssumedFromEvidence
    }

    /// The active protocol version.
    pub(crate) const fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Returns all parties' signing policies, or `None` if the active protocol version does not support policies.
    pub(crate) fn policies(&self) -> Option<&ReplayedPolicies> {
        (self.protocol >= Protocol::POLICIES).then_some(&self.policies)
    }

    /// Returns the flags that are set, or `None` if the active protocol version has no issuer controls.
    pub(crate) fn grant_counts(&self) -> Option<&GrantCounts> {
        (self.protocol >= Protocol::CONTROLS).then_some(&self.grant_counts)
    }

    /// Sets the protocol version under which later batches are replayed.
    pub(crate) const fn activate_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Returns the Merkle root at a log size, or `None` if no batch ended there. Fails if the size predates the
    /// replay's snapshot.
    pub(crate) fn root_at(&self, size: Sequence) -> Result<Option<Hash>, HistoryMissing> {
        match self.roots_by_log_size.get(&size) {
            Some((root, _)) => Ok(Some(*root)),
            None if size < self.roots_known_from_log_size => Err(HistoryMissing),
            None => match self.archived_fact(FactKey::Root(size)) {
                Some(Fact::Root(_, root, _)) => Ok(Some(root)),
                Some(_) | None => Ok(None),
            },
        }
    }

    pub(crate) fn record_root(&mut self, size: Sequence, root: Hash, batch: u64) {
        self.roots_by_log_size.insert(size, (root, batch));
    }

    /// Starts a batch whose first transaction has the log position `next`.
    pub(crate) const fn begin_batch(&mut self, next: Sequence) {
        self.batch_first_log_position = next;
    }

    /// Returns a snapshot of the retained in-memory state, from which a replay can resume.
    pub(crate) fn snapshot(
        &self,
        frontier: Frontier,
        log: merkle::MerkleFrontier,
        retention: ReplayedHistory,
    ) -> Snapshot {
        let mut snapshot = Snapshot {
            frontier,
            log,
            live: Vec::new(),
            spent: Vec::new(),
            sequenced: Vec::new(),
            roots: Vec::new(),
            kept: retention,
            whole: self.history_coverage == HistoryCoverage::Complete,
            protocol: self.protocol,
            settled: Vec::new(),
            policies: self.policies().cloned(),
        };
        snapshot.add_history(self.export_history());
        for transaction_id in self.transaction_ids.iter() {
            let Some(row) = self.transactions.get(transaction_id) else { continue };
            for (index, output) in (0_u16..).zip(self.outputs.range(row.output_indexes())) {
                let origin = Origin { transaction: *transaction_id, index };
                if let StoredOutputState::Unspent(slot) = output.state {
                    let contract = self.contracts.get(slot);
                    snapshot.live.extend(contract.zip(row.log_position).map(|(contract, at)| (origin, contract, at)));
                }
            }
        }
        snapshot
    }

    pub(crate) fn unspent_contracts(&self) -> impl Iterator<Item = Contract> {
        let rows = self.transaction_ids.iter().filter_map(|transaction_id| self.transactions.get(transaction_id));
        rows.flat_map(|row| self.outputs.range(row.output_indexes())).filter_map(|output| match output.state {
            StoredOutputState::Unspent(slot) => self.contracts.get(slot),
            StoredOutputState::NotCreated
            | StoredOutputState::Unknown
            | StoredOutputState::SpentByTransactionRow(_) => None,
        })
    }

    /// Returns whether the ledger still records which transaction spent an output. The record exists if the output's
    /// creating transaction has not been pruned, or if the spending transaction is in the current batch.
    fn is_spend_record_retained(&self, creator: &TransactionRow, spender_row: u32) -> bool {
        creator.log_position.is_none_or(|sequence| sequence >= self.first_retained_log_position)
            || self
                .transaction_id(spender_row)
                .and_then(|transaction_id| self.transactions.get(&transaction_id)?.log_position)
                .is_some_and(|sequence| sequence >= self.batch_first_log_position)
    }

    /// Looks up the stored row of each output that a chunk touches. Each lookup stage runs as a separate tight loop, so
    /// that the CPU can overlap the cache misses.
    pub(crate) fn locate_outputs(&self, touched: &[Touched]) -> Vec<LocatedOutput> {
        // Cache the last transaction lookup, because the outputs of one transaction are usually listed consecutively.
        let mut last_lookup: Option<(TransactionId, Option<TransactionRow>)> = None;
        let locate = |output: &Touched| {
            let creator = match last_lookup {
                Some((id, creator)) if id == output.origin.transaction => creator,
                Some(_) | None => self.creating_transaction(&output.origin).copied(),
            };
            last_lookup = Some((output.origin.transaction, creator));
            let slot = creator.and_then(|creator| Self::output_index(&creator, output.origin.index));
            LocatedOutput {
                creating_transaction: creator,
                output_index: slot,
                output_row: None,
                non_interned_fields_match: false,
            }
        };
        let mut located_outputs: Vec<LocatedOutput> = touched.iter().map(locate).collect();
        for located_outputs in &mut located_outputs {
            located_outputs.output_row = located_outputs.output_index.and_then(|slot| self.outputs.get(slot)).copied();
        }
        for (located_outputs, output) in located_outputs.iter_mut().zip(touched) {
            if let Some(OutputRow { state: StoredOutputState::Unspent(slot), .. }) = located_outputs.output_row {
                located_outputs.non_interned_fields_match =
                    self.contracts.non_interned_fields_match(slot, &output.contract);
            }
        }
        located_outputs
    }

    /// Returns the status of a touched output according to the in-memory state. Also verifies the output's id, unless
    /// `ids_are_trusted` is set.
    pub(crate) fn output_status(
        &self,
        output: &Touched,
        located: &LocatedOutput,
        ids_are_trusted: bool,
    ) -> OutputStatus {
        let creator = located.creating_transaction.as_ref();
        let row = located.output_row.as_ref();
        if let (Some(TransactionRow { log_position: Some(created_at), .. }), Some(row)) = (creator, row)
            && let StoredOutputState::Unspent(slot) = row.state
            && located.non_interned_fields_match
            && self.contracts.interned_fields_match(slot, &output.contract)
        {
            let fate = Fate::Live { created_at: *created_at };
            return if row.id == output.id { OutputStatus::Known(fate) } else { OutputStatus::WrongId };
        }
        if !ids_are_trusted && output.origin.output_id(&output.contract) != output.id {
            return OutputStatus::WrongId;
        }
        match row.map(|row| (row.id, row.state)) {
            Some((id, StoredOutputState::SpentByTransactionRow(by))) if id == output.id => {
                match (creator, self.transaction_id(by)) {
                    (Some(creator), Some(_)) if !self.is_spend_record_retained(creator, by) => {
                        OutputStatus::Known(Fate::Absent)
                    }
                    (_, Some(by)) => OutputStatus::Known(Fate::Spent { by }),
                    (_, None) => OutputStatus::Unknown,
                }
            }
            Some((_, StoredOutputState::Unknown)) => OutputStatus::Unknown,
            Some((
                _,
                StoredOutputState::NotCreated
                | StoredOutputState::Unspent(_)
                | StoredOutputState::SpentByTransactionRow(_),
            )) => OutputStatus::Known(Fate::Absent),
            // Treat an output that is not stored as absent only if the history is complete, or its transaction came
            // after the snapshot. The snapshot may omit the outputs of an older transaction.
            None if self.history_coverage == HistoryCoverage::Complete || self.is_sequenced_after_snapshot(creator) => {
                OutputStatus::Known(Fate::Absent)
            }
            None => OutputStatus::Unknown,
        }
    }

    fn is_sequenced_after_snapshot(&self, creator: Option<&TransactionRow>) -> bool {
        creator
            .and_then(|creator| creator.log_position)
            .is_some_and(|sequence| sequence >= self.roots_known_from_log_size)
    }

    /// Returns the id and state of the output with this origin and content. An unknown output is reported as absent.
    pub(crate) fn look_up_output(&self, origin: &Origin, contract: &Contract) -> (OutputId, Fate) {
        let creator = self.creating_transaction(origin).copied();
        let slot = creator.and_then(|creator| Self::output_index(&creator, origin.index));
        self.output_id_and_fate(creator, slot.and_then(|slot| self.outputs.get(slot)), origin, contract)
    }

    /// Returns the id and state of each output. This is a faster, batched form of [`Self::look_up_output`], whose tight
    /// loops let the CPU overlap cache misses.
    pub(crate) fn look_up_outputs<'a>(
        &self,
        outputs: impl Iterator<Item = (&'a Origin, &'a Contract)>,
    ) -> Vec<(OutputId, Fate)> {
        let outputs: Vec<_> = outputs.collect();
        let creators: Vec<Option<TransactionRow>> =
            outputs.iter().map(|(origin, _)| self.creating_transaction(origin).copied()).collect();
        let row = |(creator, (origin, _)): (&Option<TransactionRow>, &(&Origin, &Contract))| {
            self.outputs.get(Self::output_index(creator.as_ref()?, origin.index)?)
        };
        let rows: Vec<Option<&OutputRow>> = creators.iter().zip(&outputs).map(row).collect();
        let found = creators.into_iter().zip(rows).zip(outputs);
        found
            .map(|((creator, row), (origin, contract))| self.output_id_and_fate(creator, row, origin, contract))
            .collect()
    }

    fn output_id_and_fate(
        &self,
        creator: Option<TransactionRow>,
        row: Option<&OutputRow>,
        origin: &Origin,
        contract: &Contract,
    ) -> (OutputId, Fate) {
        match (creator.and_then(|creator| creator.log_position), row.map(|row| (row.id, row.state))) {
            (Some(created_at), Some((id, StoredOutputState::Unspent(slot))))
                if self.contracts.matches(slot, contract) =>
            {
                (id, Fate::Live { created_at })
            }
            (_, Some((spent, StoredOutputState::SpentByTransactionRow(by)))) => {
                let id = origin.output_id(contract);
                let is_retained = creator.is_some_and(|creator| self.is_spend_record_retained(&creator, by));
                let by = self.transaction_id(by).filter(|_| id == spent && is_retained);
                (id, by.map_or(Fate::Absent, |by| Fate::Spent { by }))
            }
            _ => {
                let id = origin.output_id(contract);
                (id, self.archived_output_state(origin, id))
            }
        }
    }

    /// Applies the effects of a verified chunk to the state, including the terms that the chunk settled. `located` is
    /// the result of [`Self::locate_outputs`] for the chunk's outputs.
    pub(crate) fn apply_chunk(
        &mut self,
        chunk: &Chunk,
        located: &[LocatedOutput],
        settled: &BTreeMap<TermsId, TransactionId>,
    ) {
        self.policies.apply(chunk);
        let rows: Vec<TransactionRow> = self.add_transaction_rows(chunk);
        for (terms, settled_by) in settled {
            self.transaction_rows_by_settled_terms
                .extend(self.transaction_row_index(settled_by).map(|row| (*terms, row)));
        }
        let find_row = |id: &TransactionId, hint: usize| {
            let has_id = |slot: usize| chunk.entries.get(slot).is_some_and(|entry| entry.id() == *id);
            let found = (hint..chunk.entries.len()).chain(0..hint).find(|slot| has_id(*slot));
            found.and_then(|slot| Some((slot, *rows.get(slot)?)))
        };
        // Start each search for a transaction at the previous match, because the outputs that one transaction creates
        // or consumes are usually listed consecutively.
        let (mut creator_hint, mut consumer_hint) = (0, 0);
        for (output, located) in chunk.touched.iter().zip(located) {
            if output.before == output.after {
                continue;
            }
            let slot = located.output_index.or_else(|| {
                let (hint, creator) = find_row(&output.origin.transaction, creator_hint)?;
                creator_hint = hint;
                Self::output_index(&creator, output.origin.index)
            });
            let fate = match output.after {
                Fate::Live { .. } => StoredOutputState::Unspent(self.contracts.insert(&output.contract)),
                Fate::Spent { by } => match find_row(&by, consumer_hint) {
                    Some((hint, consumer)) => {
                        consumer_hint = hint;
                        StoredOutputState::SpentByTransactionRow(consumer.row_index)
                    }
                    None => StoredOutputState::Unknown,
                },
                Fate::Absent => StoredOutputState::NotCreated,
            };
            self.update_output(output, slot, fate);
        }
    }

    fn add_transaction_rows(&mut self, chunk: &Chunk) -> Vec<TransactionRow> {
        let mut output_counts: IdMap<TransactionId, usize> = IdMap::default();
        let mut rows = Vec::with_capacity(chunk.entries.len());
        for entry in &chunk.entries {
            let outputs = match (&entry.received.transaction().body.intent, entry.outcome.is_committed()) {
                (_, false) => 0,
                (Intent::Movements(movements), true) => movements.outputs.len(),
                (Intent::Command(_), true) => {
                    if output_counts.is_empty() {
                        for output in &chunk.touched {
                            let count = output_counts.entry(output.origin.transaction).or_default();
                            *count = count.saturating_add(1);
                        }
                    }
                    output_counts.get(&entry.id()).copied().unwrap_or_default()
                }
            };
            rows.push(self.add_transaction_row(
                entry.id(),
                Some(entry.sequence),
                outputs,
                StoredOutputState::NotCreated,
            ));
        }
        rows
    }

    fn update_output(&mut self, output: &Touched, slot: Option<usize>, fate: StoredOutputState) {
        let row = slot.and_then(|slot| self.outputs.get_mut(slot));
        let before = row.map(|row| std::mem::replace(row, OutputRow { id: output.id, state: fate }).state);
        if let Some(StoredOutputState::Unspent(slot)) = before {
            self.contracts.remove(slot);
        }
        count_grant(&mut self.grant_counts, &output.contract, output.before.is_live(), output.after.is_live());
        if let (Some(holdings), Some(held)) = (&mut self.position_index, selectable_position(output)) {
            if output.after.is_live() { holdings.add(held) } else { holdings.remove(&held) }
        }
    }

    /// Builds the index of unspent positions from which commands select their inputs, unless the index already exists.
    pub(crate) fn ensure_position_index(&mut self) {
        if self.position_index.is_some() {
            return;
        }
        let mut holdings = PositionIndex::default();
        for transaction_id in self.transaction_ids.iter() {
            let Some(creator) = self.transactions.get(transaction_id) else { continue };
            for (index, row) in (0_u16..).zip(self.outputs.range(creator.output_indexes())) {
                let StoredOutputState::Unspent(slot) = row.state else { continue };
                let origin = Origin { transaction: *transaction_id, index };
                let candidate = self
                    .contracts
                    .get(slot)
                    .and_then(|contract| selectable_position_from_contract(row.id, origin, &contract));
                candidate.into_iter().for_each(|candidate| holdings.add(candidate));
            }
        }
        self.position_index = Some(holdings);
    }

    /// Returns the index of positions that commands select from, if it has been built.
    pub(crate) const fn position_index(&self) -> Option<&PositionIndex> {
        self.position_index.as_ref()
    }

    /// Returns the number of unspent outputs and the number of transactions in memory.
    pub(crate) fn utxo_and_transaction_counts(&self) -> (usize, usize) {
        (self.contracts.len(), self.transaction_ids.len())
    }
}

/// The error for a query about history that predates the replay's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HistoryMissing;

/// Converts an output to a candidate input for commands. Returns `None` unless the output is a position with a positive
/// quantity.
pub(crate) fn selectable_position(output: &Touched) -> Option<SelectablePosition> {
    selectable_position_from_contract(output.id, output.origin, &output.contract)
}

/// Builds a candidate input for commands from an output's id, origin and contract. Returns `None` unless the contract
/// is a position with a positive quantity.
pub(crate) fn selectable_position_from_contract(
    id: OutputId,
    origin: Origin,
    contract: &Contract,
) -> Option<SelectablePosition> {
    match contract {
        Contract::Position(position) if position.quantity.is_positive() => {
            Some(SelectablePosition { id, origin, position: *position })
        }
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}

/// Unspent, positive positions by owner and asset, sorted by output id.
#[derive(Debug, Clone, Default)]
pub(crate) struct PositionIndex {
    by_owner_and_asset: BTreeMap<(Party, AssetType), BTreeMap<OutputId, SelectablePosition>>,
}

impl PositionIndex {
    fn add(&mut self, candidate: SelectablePosition) {
        self.by_owner_and_asset
            .entry((candidate.position.owner, candidate.position.asset))
            .or_default()
            .insert(candidate.id, candidate);
    }

    fn remove(&mut self, candidate: &SelectablePosition) {
        if let Some(positions) = self.by_owner_and_asset.get_mut(&(candidate.position.owner, candidate.position.asset))
        {
            positions.remove(&candidate.id);
        }
    }
}

/// The positions that the current chunk has created or consumed, as an overlay on a [`PositionIndex`].
#[derive(Debug, Default)]
pub(crate) struct PositionChanges {
    /// Changed positions by owner and asset. `None` marks a consumed position.
    by_owner_and_asset: BTreeMap<(Party, AssetType), BTreeMap<OutputId, Option<SelectablePosition>>>,
}

/// The data needed to undo one change to [`PositionChanges`]: the position, and its entry before the change.
pub(crate) type PositionUndoRecord = (SelectablePosition, Option<Option<SelectablePosition>>);

impl PositionChanges {
    /// Records that a position was created or consumed. Returns a record with which [`Self::undo`] can revert the
    /// change.
    pub(crate) fn set(&mut self, candidate: SelectablePosition, is_unspent: bool) -> PositionUndoRecord {
        let positions =
            self.by_owner_and_asset.entry((candidate.position.owner, candidate.position.asset)).or_default();
        (candidate, positions.insert(candidate.id, is_unspent.then_some(candidate)))
    }

    /// Reverts a change that [`Self::set`] recorded. Multiple changes must be reverted in reverse order.
    pub(crate) fn undo(&mut self, (candidate, before): PositionUndoRecord) {
        let positions =
            self.by_owner_and_asset.entry((candidate.position.owner, candidate.position.asset)).or_default();
        match before {
            Some(before) => positions.insert(candidate.id, before),
            None => positions.remove(&candidate.id),
        };
    }

    /// Returns the first unspent position of an owner and asset whose id is greater than `after`.
    pub(crate) fn next_position(
        &self,
        base: Option<&PositionIndex>,
        owner: &(Party, AssetType),
        after: Option<OutputId>,
    ) -> Option<SelectablePosition> {
        let start = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let changed_positions = self.by_owner_and_asset.get(owner);
        let next_added =
            changed_positions.and_then(|changed_positions| changed_positions.range(start).find_map(|(_, held)| *held));
        let is_changed =
            |id: &OutputId| changed_positions.is_some_and(|changed_positions| changed_positions.contains_key(id));
        let unchanged = base.and_then(|base| base.by_owner_and_asset.get(owner));
        let unchanged = unchanged
            .and_then(|unchanged| unchanged.range(start).find(|(id, _)| !is_changed(id)).map(|(_, held)| *held));
        match (next_added, unchanged) {
            (Some(next_added), Some(unchanged)) => {
                Some(if next_added.id < unchanged.id { next_added } else { unchanged })
            }
            (next_added, unchanged) => next_added.or(unchanged),
        }
    }
}
