//! Holds recent changes in memory until a flush. They are net changes: an output that is both created and consumed
//! leaves no row in the unspent set.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock, RwLockReadGuard};

use bytes::Bytes;
use foldhash::{HashMap, HashMapExt};
use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::BatchEffects;
use ledger::effects::Refund;
use ledger::governance::SignedChange;
use ledger::history::KeptHistory;
use ledger::merkle::TileId;
use ledger::view::LiveOutput;
use ledger::{AssetDescription, AssetType, Limits, LogTime, OutputId, Party, Sequence, TermsId, TransactionId};
use seams::sync::Mutex;

use super::codec::{self, OwnerKey, OwnerPrefix};
use super::first_use::AssetFirstUses;
use super::owners::{OwnerChanges, OwnerIndex};
use super::policies::RecentPolicies;
use super::proposed::{ProposalIndex, find_allocation_terms};
use super::query::{ReadKey, StoreReader};
use super::spent::SpentOutputs;
use super::unspent::UnspentChange;
use super::{BatchRecord, StateFault};

/// The deliberately injected bugs that let a batch spend an output twice. They disable this module's double-spend
/// assertion, so that the simulator's own checks have to detect them.
const DOUBLE_SPEND_BUGS: [InjectedBug; 3] =
    [InjectedBug::StaleInputs, InjectedBug::OutputConflictsIgnored, InjectedBug::NoDeduplication];

/// The changes since the last flush began, by table.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    pub(super) unspent_changes: HashMap<OutputId, UnspentChange>,
    /// An index of `unspent_changes` by owner, built at the first query.
    owner_index: OnceLock<OwnerIndex>,
    was_owner_index_queried: AtomicBool,
    /// An index of new allocations by terms and by party, built at the first query.
    proposal_index: OnceLock<Arc<Mutex<ProposalIndex>>>,
    pub(super) spent_outputs: SpentOutputs,
    /// The log position and batch number of each transaction, by transaction id. The ids of the terms that it settled
    /// and of the notes that it carries map to the same location.
    pub(super) transaction_locations: HashMap<TransactionId, (Sequence, u64)>,
    pub(super) refunds: BTreeMap<TermsId, Refund>,
    /// The first description of each asset in this overlay, with its log position.
    pub(super) asset_descriptions: BTreeMap<AssetType, (Sequence, AssetDescription)>,
    pub(super) asset_first_uses: AssetFirstUses,
    pub(super) policies: RecentPolicies,
    /// The configuration changes that the governors signed, by change number.
    pub(super) signed_changes: BTreeMap<u64, SignedChange>,
    pub(super) batches: BTreeMap<u64, Arc<BatchRecord>>,
    /// The Merkle root after each batch, keyed by log size and batch number.
    pub(super) merkle_roots: BTreeMap<(Sequence, u64), [u8; 32]>,
    pub(super) merkle_tiles: BTreeMap<TileId, Vec<u8>>,
    /// New rows of the `Attestations` table, by key.
    pub(super) attestation_rows_by_key: BTreeMap<Vec<u8>, Bytes>,
    /// Number of log entries applied.
    pub(super) applied_log_entry_count: usize,
    /// The latest expiry time (`valid_until`) of any transaction that was applied before this overlay was created.
    pub(super) prior_transaction_expiry_max: LogTime,
    size_bytes: usize,
}

impl Overlay {
    /// Creates an empty overlay for the changes that follow the batches in `history`.
    pub(super) fn new(history: &KeptHistory) -> Self {
        Self { prior_transaction_expiry_max: history.expired_by(), ..Self::default() }
    }

    /// Creates the empty overlay that replaces this one. An index that was queried in this overlay is maintained from
    /// the start in the new one, because it is likely to be queried again.
    pub(super) fn create_successor(&self, history: &KeptHistory) -> Self {
        let owners = if self.was_owner_index_queried.load(Ordering::Relaxed) {
            OnceLock::from(OwnerIndex::default())
        } else {
            OnceLock::new()
        };
        let was_queried = |proposal_index: &Arc<Mutex<ProposalIndex>>| proposal_index.lock().was_queried();
        let proposal_index = match self.proposal_index.get().is_some_and(was_queried) {
            true => OnceLock::from(Arc::default()),
            false => OnceLock::new(),
        };
        // Preallocate the hash tables to avoid repeated rehashing. The next overlay will have about as many rows as
        // this overlay.
        let unspent = HashMap::with_capacity(self.unspent_changes.len());
        let transactions = HashMap::with_capacity(self.transaction_locations.len());
        Self {
            owner_index: owners,
            proposal_index,
            unspent_changes: unspent,
            transaction_locations: transactions,
            spent_outputs: self.spent_outputs.empty_with_same_capacity(),
            ..Self::new(history)
        }
    }

    /// Updates and returns the index of this overlay's new allocations, by terms and by party. The index may include
    /// allocations that have since been consumed.
    pub(super) fn proposal_index(
        &self,
        store: StoreReader<'_>,
        limits: Limits,
    ) -> Result<MutexGuard<'_, ProposalIndex>, StateFault> {
        let build_index = || {
            ProposalIndex::from_allocations(self.unspent_changes.values().filter_map(UnspentChange::created_allocation))
        };
        let shared_index = self.proposal_index.get_or_init(|| Arc::new(Mutex::new(build_index())));
        let mut proposal_index = shared_index.lock();
        let (new, end) = proposal_index.mark_queried_and_list_unindexed();
        let unspent: Vec<_> =
            new.iter().filter_map(|id| self.unspent_changes.get(id)?.created_allocation().copied()).collect();
        let Some(newest) = unspent.last() else {
            proposal_index.index_allocations(Vec::new(), end);
            return Ok(proposal_index);
        };
        drop(proposal_index);
        let (key, index) =
            (ReadKey::DerivedValue("new proposals", newest.id.as_bytes().to_vec()), Arc::clone(shared_index));
        let batches: HashMap<_, _> = unspent
            .iter()
            .map(|output| (output.place.sequence, self.batch_containing(output.place.sequence)))
            .collect();
        store.load(key, move |_| {
            let found = find_allocation_terms(unspent, |sequence| Ok(batches[&sequence].clone()), &limits)?;
            index.lock().index_allocations(found, end);
            Ok(())
        })?;
        Ok(shared_index.lock())
    }

    /// Returns the batch of this overlay that contains log position `sequence`.
    pub(super) fn batch_containing(&self, sequence: Sequence) -> Option<Arc<BatchRecord>> {
        let ((_, number), _) = self.merkle_roots.range((sequence.plus(1), 0)..).next()?;
        self.batches.get(number).cloned()
    }

    /// The changes to a holder's outputs.
    pub(super) fn output_changes_for_holder(&self, holder: &Party) -> Option<RwLockReadGuard<'_, OwnerChanges>> {
        self.was_owner_index_queried.store(true, Ordering::Relaxed);
        let owners = self.owner_index.get_or_init(|| {
            let mut owners = OwnerIndex::default();
            self.unspent_changes
                .iter()
                .for_each(|(id, change)| owners.add(&change.owner_key_and_is_unspent().0.holder(), id));
            owners
        });
        owners.changes_for(holder, &self.unspent_changes)
    }

    /// Emits the changed rows of the `Owners` table in key order. `unspent` must hold the entries of
    /// [`Self::unspent_changes`] sorted by output id. Each owner's outputs are then already in order, and only the
    /// owners have to be sorted.
    pub(super) fn emit_owner_rows(unspent: &[(&OutputId, &UnspentChange)], emit: &mut dyn FnMut(&OwnerKey, bool)) {
        let mut by_owner: HashMap<OwnerPrefix, Vec<(&OutputId, bool)>> = HashMap::new();
        for (id, change) in unspent {
            let (key, is_unspent) = change.owner_key_and_is_unspent();
            by_owner.entry(*key.prefix()).or_default().push((*id, is_unspent));
        }
        let mut by_owner: Vec<_> = by_owner.into_iter().collect();
        by_owner.sort_unstable_by_key(|(owner, _)| *owner);
        for (owner, outputs) in &by_owner {
            outputs.iter().for_each(|(id, is_unspent)| emit(&OwnerKey::new(owner, id), *is_unspent));
        }
    }

    /// Approximate number of changed rows.
    pub(super) fn row_count(&self) -> usize {
        self.unspent_changes.len() + self.spent_outputs.len() + self.transaction_locations.len() + self.refunds.len()
    }

    /// Returns the size of the overlay's batches, attestations and policy changes, in bytes.
    pub(super) const fn size_bytes(&self) -> usize {
        self.size_bytes + self.policies.size_bytes
    }

    /// Approximate size of all rows and their keys, in bytes.
    pub(super) fn estimated_write_bytes(&self) -> usize {
        const BYTES_PER_UNSPENT_OUTPUT: usize = 330; // including the row of the owner
        const BYTES_PER_SPENT_OUTPUT: usize = 60;
        const BYTES_PER_TRANSACTION: usize = 260; // including the outcome, which the batch has too
        const OVERHEAD_BYTES_PER_BATCH: usize = 1_024; // without bundle and outcomes
        self.unspent_changes.len() * BYTES_PER_UNSPENT_OUTPUT
            + self.spent_outputs.len() * BYTES_PER_SPENT_OUTPUT
            + (self.transaction_locations.len() + self.refunds.len()) * BYTES_PER_TRANSACTION
            + self.batches.len() * OVERHEAD_BYTES_PER_BATCH
            + self.size_bytes()
    }

    /// Adds a batch's changes to the unspent set. `older` is the overlay before this one, if there is one.
    pub(super) fn add_effects(&mut self, older: Option<&Overlay>, effects: &BatchEffects) {
        for consumed in effects.consumed.iter().filter(|consumed| !consumed.born_in_batch) {
            self.consume_output(older, &consumed.output);
        }
        self.unspent_changes.reserve(effects.created.len());
        if let Some(proposal_index) = self.proposal_index.get_mut() {
            proposal_index.lock().add(&effects.created);
        }
        for output in &effects.created {
            if let Some(owners) = self.owner_index.get_mut() {
                owners.add(&output.contract.holder(), &output.id);
            }
            let before = self.unspent_changes.insert(output.id, UnspentChange::Created(Box::new(*output)));
            assert!(
                !matches!(before, Some(UnspentChange::Created(_))) || is_injected(InjectedBug::NoDeduplication),
                "an output is created once"
            );
        }
        self.spent_outputs.add_effects(effects);
    }

    fn consume_output(&mut self, older: Option<&Overlay>, output: &LiveOutput) {
        let before = self.unspent_changes.remove(&output.id);
        // An output that was created in this overlay exists nowhere else, so its consumption need not be recorded.
        if matches!(before, Some(UnspentChange::Created(_))) {
            if let Some(owners) = self.owner_index.get_mut() {
                owners.remove(&OwnerKey::from_output(output));
            }
        } else {
            debug_assert!(
                older.is_none_or(|older| !matches!(
                    older.unspent_changes.get(&output.id),
                    Some(UnspentChange::Consumed(_))
                )),
                "an output that the previous overlay consumed is not consumed again"
            );
            let key = OwnerKey::from_output(output);
            self.unspent_changes.insert(output.id, UnspentChange::Consumed(Box::new(key)));
            assert!(before.is_none() || DOUBLE_SPEND_BUGS.into_iter().any(is_injected), "an output is consumed once");
            if let Some(owners) = self.owner_index.get_mut() {
                owners.add(&key.holder(), &output.id);
            }
        }
    }

    /// Records which transactions of a batch settled which terms.
    pub(super) fn add_settled_terms(&mut self, batch: u64, settled: &[(TermsId, Sequence)]) {
        let rows = settled.iter().map(|(terms, sequence)| (codec::settlement_row_key(terms), (*sequence, batch)));
        self.transaction_locations.extend(rows);
    }

    /// Adds the rows of an attestation.
    pub(super) fn add_attestation(&mut self, rows: [(Vec<u8>, Vec<u8>); 2]) {
        for (key, row) in rows {
            self.size_bytes += row.len();
            self.attestation_rows_by_key.insert(key, row.into());
        }
    }

    /// Adds a batch to the history.
    pub(super) fn add_batch(&mut self, record: BatchRecord, tiles: Vec<(TileId, Vec<u8>)>) -> Arc<BatchRecord> {
        let batch = record.head.batch;
        assert!(
            self.batches.last_key_value().is_none_or(|(last, _)| last + 1 == batch),
            "batches are numbered without a gap"
        );
        for outcome in &record.records {
            self.transaction_locations.insert(outcome.transaction, (outcome.sequence, batch));
        }
        self.merkle_roots.insert((record.head.size, batch), *record.head.log_root.as_bytes());
        for (id, tile) in tiles {
            assert!(self.merkle_tiles.insert(id, tile).is_none(), "tile {id} is completed once");
        }
        self.size_bytes += record.bundle.len() + record.chosen_bytes_about();
        let record = Arc::new(record);
        self.batches.insert(batch, Arc::clone(&record));
        record
    }
}
