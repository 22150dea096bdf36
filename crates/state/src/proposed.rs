//! Looks up the full settlement terms of allocations in the batches that created them, and indexes the recent
//! allocations that are still in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use ledger::view::LiveOutput;
use ledger::{Contract, Limits, OutputId, Party, Sequence, Terms, TermsId};

use super::{BatchRecord, StateFault};

/// Finds the full terms of allocations in the transactions that created them. `batch_at` returns the batch that
/// contains a log position. Allocations whose batch is pruned are omitted, as are outputs that are not allocations.
pub(super) fn find_allocation_terms(
    outputs: impl IntoIterator<Item = LiveOutput>,
    batch_at: impl Fn(Sequence) -> Result<Option<Arc<BatchRecord>>, StateFault>,
    limits: &Limits,
) -> Result<Vec<(LiveOutput, Arc<Terms>)>, StateFault> {
    let mut by_sequence: BTreeMap<Sequence, Vec<(TermsId, LiveOutput)>> = BTreeMap::new();
    for output in outputs {
        if let Contract::Allocation(locked) = &output.contract {
            by_sequence.entry(output.place.sequence).or_default().push((locked.terms, output));
        }
    }
    let mut found = Vec::new();
    while let Some((sequence, _)) = by_sequence.first_key_value() {
        let Some(batch) = batch_at(*sequence)? else {
            by_sequence.pop_first();
            continue;
        };
        // Process all allocations from this batch together, so that the batch is read only once.
        let first_sequence = batch.records.first().ok_or(StateFault::UnreadableRow("batches (places)"))?.sequence;
        let position = |sequence: &Sequence| usize::try_from(sequence.get().checked_sub(first_sequence.get())?).ok();
        let is_in_batch =
            |sequence: &Sequence| position(sequence).is_some_and(|position| position < batch.records.len());
        let positions: BTreeSet<usize> =
            by_sequence.keys().take_while(|sequence| is_in_batch(sequence)).filter_map(position).collect();
        if positions.is_empty() {
            return Err(StateFault::UnreadableRow("batches (places)"));
        }
        let proposed_terms = batch.proposed(&positions, limits)?;
        let proposed_terms: BTreeMap<TermsId, Arc<Terms>> =
            proposed_terms.into_iter().map(|(terms_id, terms)| (terms_id, Arc::new(terms))).collect();
        for _ in positions {
            let (_, outputs) = by_sequence.pop_first().expect("its position was taken from it");
            let attach_terms =
                |(terms_id, output): (TermsId, LiveOutput)| Some((output, Arc::clone(proposed_terms.get(&terms_id)?)));
            found.extend(outputs.into_iter().filter_map(attach_terms));
        }
    }
    Ok(found)
}

/// An index, by terms and by party, of the allocations created in one overlay (a layer of recent changes in memory).
/// Consumed allocations stay in the index until the overlay is replaced.
#[derive(Debug, Default)]
pub(super) struct ProposalIndex {
    was_queried: bool,
    /// The ids of all recently created allocations. They are indexed lazily: the first `indexed_allocation_count` have
    /// been processed, skipping any that were already consumed.
    allocation_ids: Vec<OutputId>,
    indexed_allocation_count: usize,
    terms_by_allocation: BTreeMap<(TermsId, OutputId), Arc<Terms>>,
    party_terms_pairs: BTreeSet<(Party, TermsId)>,
}

impl ProposalIndex {
    pub(super) fn from_allocations<'a>(allocations: impl Iterator<Item = &'a LiveOutput>) -> Self {
        Self { allocation_ids: allocations.map(|output| output.id).collect(), ..Self::default() }
    }

    /// Returns whether the index has been queried.
    pub(super) const fn was_queried(&self) -> bool {
        self.was_queried
    }

    pub(super) fn add(&mut self, created: &[LiveOutput]) {
        let allocations = created.iter().filter(|output| matches!(output.contract, Contract::Allocation(_)));
        self.allocation_ids.extend(allocations.map(|output| output.id));
    }

    /// Marks the index as queried. Returns the allocations that are not indexed yet, and the total number of
    /// allocations, which the caller passes to [`Self::index_allocations`] as `end`.
    pub(super) fn mark_queried_and_list_unindexed(&mut self) -> (&[OutputId], usize) {
        self.was_queried = true;
        (&self.allocation_ids[self.indexed_allocation_count..], self.allocation_ids.len())
    }

    /// Indexes the allocations in `found` by terms and by party, and marks the first `end` allocations as indexed.
    pub(super) fn index_allocations(&mut self, found: Vec<(LiveOutput, Arc<Terms>)>, end: usize) {
        for (output, terms) in found {
            let Contract::Allocation(locked) = output.contract else { continue };
            self.party_terms_pairs.extend(terms.parties().into_iter().map(|party| (party, locked.terms)));
            self.terms_by_allocation.insert((locked.terms, output.id), terms);
        }
        self.indexed_allocation_count = self.indexed_allocation_count.max(end);
    }

    /// Returns up to `limit` ids of terms that involve `party`, starting after the id `after`.
    pub(super) fn terms_ids(&self, party: &Party, after: Option<TermsId>, limit: usize) -> Vec<TermsId> {
        let lowest = (*party, TermsId::from_bytes([0; 32]));
        let from = after.map_or(Bound::Included(lowest), |after| Bound::Excluded((*party, after)));
        let terms_ids = self.party_terms_pairs.range((from, Bound::Unbounded)).take_while(|(named, _)| named == party);
        terms_ids.take(limit).map(|(_, terms)| *terms).collect()
    }

    pub(super) fn allocations(&self, terms: TermsId) -> impl Iterator<Item = (OutputId, &Arc<Terms>)> {
        let output = |byte| OutputId::from_bytes([byte; 32]);
        self.terms_by_allocation
            .range((terms, output(0))..=(terms, output(u8::MAX)))
            .map(|((_, id), terms)| (*id, terms))
    }
}
