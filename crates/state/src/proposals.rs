//! Indexes open proposals (terms that have unspent allocations) by terms and by party.
//!
//! An allocation contains only the id of its terms. The full terms are in the transaction that created the allocation,
//! which may be pruned while the allocation is still unspent. The terms are therefore also stored separately:
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `terms`, terms, allocation | the terms in full |
//! | `party`, party, terms, allocation | empty |
//! | `proposals` | the batch that these rows reflect |
//!
//! These rows are derived from the rest of the state. If they lag behind it, an older release wrote the state, and the
//! rows are rebuilt.

use std::collections::BTreeSet;
use std::sync::Arc;

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::view::LiveOutput;
use ledger::{Contract, Head, Limits, OutputId, Party, Sequence, Terms, TermsId};
use storage::{KvChanges, KvStore, Table, WriteOptions};

use super::codec;
use super::overlay::Overlay;
use super::proposed::find_allocation_terms;
use super::query::{ReadKey, collect_without_short_circuit};
use super::tables::{self, StateView};
use super::unspent::UnspentChange;
use super::{BatchRecord, StateFault};

/// The maximum number of proposals per page of results.
pub const PROPOSALS_PER_PAGE_MAX: usize = 100;
/// The maximum number of allocations reported for one proposal. Usually there is one for each leg.
const ALLOCATIONS_PER_PROPOSAL_MAX: usize = 1_000;
/// Number of rows read per store scan.
const ROWS_PER_SCAN: usize = 4_096;

const TERMS_INDEX_KEY_PREFIX: &[u8] = b"terms";
const PARTY_INDEX_KEY_PREFIX: &[u8] = b"party";
const LAST_INDEXED_BATCH_KEY: &[u8] = b"proposals";

/// A proposed trade that is not yet settled or refunded: its terms and the allocations that fund it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenProposal {
    /// The proposed settlement terms, which have not been accepted yet.
    pub terms: Terms,
    /// The allocations that hold funds in escrow for the proposed terms.
    pub allocations: Vec<LiveOutput>,
}

/// A page of open proposals, sorted by the ids of their terms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenProposals {
    /// The proposals on this page.
    pub proposals: Vec<OpenProposal>,
    /// The ledger head at which these proposals were read.
    pub head: Head,
    /// True if more proposals follow.
    pub has_more: bool,
}

fn build_key(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

/// Returns the proposal index keys for an allocation: the key of the row that stores its terms, and one key for each
/// party to the terms.
fn terms_and_party_index_keys(output: &OutputId, terms: &Terms) -> (Vec<u8>, Vec<Vec<u8>>) {
    let terms_id = terms.id();
    let party_key =
        |party: Party| build_key(&[PARTY_INDEX_KEY_PREFIX, party.as_bytes(), terms_id.as_bytes(), output.as_bytes()]);
    (
        build_key(&[TERMS_INDEX_KEY_PREFIX, terms_id.as_bytes(), output.as_bytes()]),
        terms.parties().into_iter().map(party_key).collect(),
    )
}

/// Returns whether a key of the `Meta` table belongs to the proposal index.
pub(super) fn is_proposal_index_key(key: &[u8]) -> bool {
    key.starts_with(TERMS_INDEX_KEY_PREFIX) || key.starts_with(PARTY_INDEX_KEY_PREFIX) || key == LAST_INDEXED_BATCH_KEY
}

fn read_terms(row: &[u8]) -> Result<Terms, StateFault> {
    Terms::try_from_slice(row).map_err(|_reason| StateFault::UnreadableRow("meta/terms"))
}

/// The changes that a flush makes to the proposal index.
#[derive(Debug, Default)]
pub(super) struct ProposalChanges {
    /// The rows to write, in order, as (key, value). A value of `None` deletes the row.
    rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl ProposalChanges {
    /// Computes the proposal index changes needed to flush `overlay`. All earlier overlays must already have been
    /// written to the store.
    pub(super) fn from_overlay(kv: &dyn KvStore, overlay: &Overlay, limits: &Limits) -> Result<Self, StateFault> {
        let mut changes = Self::default();
        let is_consumed =
            |change: &UnspentChange| matches!(change, UnspentChange::Consumed(owner) if owner.is_allocation());
        let consumed_allocations = overlay.unspent_changes.iter().filter(|(_, change)| is_consumed(change));
        let mut consumed_allocations: Vec<OutputId> = consumed_allocations.map(|(id, _)| *id).collect();
        consumed_allocations.sort_unstable();
        for ids in consumed_allocations.chunks(ROWS_PER_SCAN) {
            changes.remove_allocations(kv, ids)?;
        }
        let created_allocations =
            overlay.unspent_changes.values().filter_map(UnspentChange::created_allocation).copied();
        changes.add_allocations(find_allocation_terms(
            created_allocations,
            |position| Ok(overlay.batch_containing(position)),
            limits,
        )?);
        Ok(changes)
    }

    fn add_allocations(&mut self, allocations: Vec<(LiveOutput, Arc<Terms>)>) {
        for (output, terms) in allocations {
            let (terms_key, party_keys) = terms_and_party_index_keys(&output.id, &terms);
            self.rows.push((terms_key, Some(canonical_bytes(&*terms))));
            self.rows.extend(party_keys.into_iter().map(|key| (key, Some(Vec::new()))));
        }
    }

    fn remove_allocations(&mut self, kv: &dyn KvStore, ids: &[OutputId]) -> Result<(), StateFault> {
        let output_keys: Vec<&[u8]> = ids.iter().map(|id| id.as_bytes().as_slice()).collect();
        let mut allocations = Vec::new();
        for (id, row) in ids.iter().zip(kv.get_many(Table::Unspent, &output_keys)?) {
            let output = row
                .and_then(|row| codec::decode_unspent_row(*id, &row))
                .ok_or(StateFault::UnreadableRow("live (void)"))?;
            if let Contract::Allocation(locked) = &output.contract {
                allocations.push((build_key(&[TERMS_INDEX_KEY_PREFIX, locked.terms.as_bytes(), id.as_bytes()]), *id));
            }
        }
        allocations.sort_unstable();
        let terms_keys: Vec<&[u8]> = allocations.iter().map(|(key, _)| key.as_slice()).collect();
        let found = kv.get_many(Table::Meta, &terms_keys)?;
        for ((_, id), row) in allocations.iter().zip(found) {
            // Skip an allocation that has no index rows, because its terms were pruned before the index was built.
            if let Some(row) = row {
                let (terms_keys, party_keys) = terms_and_party_index_keys(id, &read_terms(&row)?);
                self.rows.extend(party_keys.into_iter().chain([terms_keys]).map(|key| (key, None)));
            }
        }
        Ok(())
    }

    pub(super) fn write_to(&self, batch: u64, changes: &mut dyn KvChanges) {
        for (key, row) in &self.rows {
            match row {
                Some(row) => changes.put(Table::Meta, key, row),
                None => changes.delete(Table::Meta, key),
            }
        }
        changes.put(Table::Meta, LAST_INDEXED_BATCH_KEY, &batch.to_be_bytes());
    }

    /// Size of the rows and their keys, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.rows.iter().map(|(key, row)| key.len() + row.as_ref().map_or(0, Vec::len)).sum()
    }
}

/// Rebuilds the proposal index unless it is up to date as of `batch`, which must be the newest batch in the store.
pub(super) fn rebuild_index_if_stale(kv: &dyn KvStore, batch: u64, limits: &Limits) -> Result<(), StateFault> {
    let indexed_batch = kv.get(Table::Meta, LAST_INDEXED_BATCH_KEY)?.unwrap_or_else(|| Bytes::from_static(&[0; 8]));
    if *indexed_batch == batch.to_be_bytes() {
        return Ok(());
    }
    let mut changes = ProposalChanges::default();
    for prefix in [TERMS_INDEX_KEY_PREFIX, PARTY_INDEX_KEY_PREFIX] {
        visit_rows_with_prefix(kv, Table::Meta, prefix, &mut |key, _| {
            changes.rows.push((key.to_vec(), None));
            Ok(())
        })?;
    }
    let mut allocations = Vec::new();
    visit_rows_with_prefix(kv, Table::Unspent, &[], &mut |key, row| {
        let id: [u8; 32] = key.try_into().map_err(|_reason| StateFault::UnreadableRow("live (key)"))?;
        let output =
            codec::decode_unspent_row(OutputId::from_bytes(id), row).ok_or(StateFault::UnreadableRow("live"))?;
        if matches!(output.contract, Contract::Allocation(_)) {
            allocations.push(output);
        }
        Ok(())
    })?;
    changes.add_allocations(find_allocation_terms(
        allocations,
        |position| stored_batch_containing(kv, position),
        limits,
    )?);
    let write_options = WriteOptions { estimated_bytes: changes.size_bytes(), ..WriteOptions::default() };
    kv.write(write_options, &|target| changes.write_to(batch, target))?;
    Ok(kv.sync()?)
}

/// Returns the batch that contains log position `position`, if that batch is still on disk.
pub(super) fn stored_batch_containing(
    kv: &dyn KvStore,
    position: Sequence,
) -> Result<Option<Arc<BatchRecord>>, StateFault> {
    let from = codec::head_key(position.plus(1), 0);
    let rows = kv.scan(Table::Heads, &[], &from, 1)?;
    let Some((key, _)) = rows.first() else { return Ok(None) };
    let (_, number) = codec::read_head_key(key).ok_or(StateFault::UnreadableRow("heads"))?;
    let Some(row) = kv.get(Table::Batches, &number.to_be_bytes())? else { return Ok(None) };
    let batch = tables::read_batch(&row)?;
    // Check that the batch contains the log position. If the position was pruned, the scan has found a later batch
    // instead.
    let contains_position = batch.record(position).is_some();
    Ok(contains_position.then(|| Arc::new(batch)))
}

/// Receives the key and the value of a row.
pub(super) type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), StateFault> + 'a;

/// Calls `visit` for every row of `table` whose key starts with `prefix`.
pub(super) fn visit_rows_with_prefix(
    kv: &dyn KvStore,
    table: Table,
    prefix: &[u8],
    visit: &mut RowVisitor<'_>,
) -> Result<(), StateFault> {
    let mut from = prefix.to_vec();
    loop {
        let rows = kv.scan(table, prefix, &from, ROWS_PER_SCAN)?;
        rows.iter().try_for_each(|(key, row)| visit(key, row))?;
        match rows.last() {
            Some((last, _)) if rows.len() == ROWS_PER_SCAN => from = [last.as_ref(), &[0]].concat(),
            Some(_) | None => return Ok(()),
        }
    }
}

impl StateView<'_> {
    pub(super) fn open_proposals(
        &self,
        party: &Party,
        after: Option<&TermsId>,
        limit: usize,
        limits: &Limits,
    ) -> Result<OpenProposals, StateFault> {
        let head = *self.memory.core_metadata.commitments.head();
        let mut proposals = Vec::new();
        let (mut after, mut page) = (after.copied(), limit + 1);
        loop {
            let (terms_ids, is_last) = self.terms_ids_for_party(party, after, page, limits)?;
            // Double the size of the next scan. Another scan is needed only if many of the scanned proposals turn out
            // to be closed.
            (after, page) = (terms_ids.last().copied().or(after), page * 2);
            for proposal in
                collect_without_short_circuit(terms_ids.iter().map(|terms_id| self.open_proposal(terms_id, limits)))?
                    .into_iter()
                    .flatten()
            {
                if proposals.len() == limit {
                    return Ok(OpenProposals { proposals, head, has_more: true });
                }
                proposals.push(proposal);
            }
            if is_last {
                return Ok(OpenProposals { proposals, head, has_more: false });
            }
        }
    }

    /// Returns one page of the terms ids of proposals that involve `party`, starting after the id `after`. Also returns
    /// whether this is the last page. Some of the proposals may already be closed.
    fn terms_ids_for_party(
        &self,
        party: &Party,
        after: Option<TermsId>,
        limit: usize,
        limits: &Limits,
    ) -> Result<(BTreeSet<TermsId>, bool), StateFault> {
        let prefix = build_key(&[PARTY_INDEX_KEY_PREFIX, party.as_bytes()]);
        // Start the scan just past the last index row for the terms id `after`.
        let from = after.map_or_else(Vec::new, |after| build_key(&[&prefix, after.as_bytes(), &[u8::MAX; 33]]));
        let terms_id =
            |key: &[u8]| key.get(prefix.len()..)?.first_chunk::<32>().map(|terms_id| TermsId::from_bytes(*terms_id));
        let rows = self.store.scan(Table::Meta, &prefix, &from, limit)?;
        let stored_ids = rows.iter().map(|(key, _)| terms_id(key).ok_or(StateFault::UnreadableRow("meta/party")));
        let mut sources: Vec<Vec<TermsId>> = vec![stored_ids.collect::<Result<_, _>>()?];
        for overlay in self.overlays_not_on_disk() {
            sources.push(overlay.proposal_index(self.store, *limits)?.terms_ids(party, after, limit));
        }
        // A source that returned `limit` ids may have further ids. End the page where the earliest of these sources
        // stopped, so that the next page skips no id.
        let last_ids_of_full_scans =
            sources.iter().filter(|terms_ids| terms_ids.len() == limit).filter_map(|terms_ids| terms_ids.last());
        let end = last_ids_of_full_scans.min().copied();
        let terms_ids = sources.into_iter().flatten().filter(|terms_id| end.is_none_or(|end| *terms_id <= end));
        Ok((terms_ids.collect(), end.is_none()))
    }

    pub(super) fn open_proposal(
        &self,
        terms_id: &TermsId,
        limits: &Limits,
    ) -> Result<Option<OpenProposal>, StateFault> {
        let mut allocation_ids = BTreeSet::new();
        let mut terms = None;
        for overlay in self.overlays_not_on_disk() {
            for (output, known) in overlay.proposal_index(self.store, *limits)?.allocations(*terms_id) {
                allocation_ids.insert(output);
                terms.get_or_insert_with(|| Terms::clone(known));
            }
        }
        let prefix = build_key(&[TERMS_INDEX_KEY_PREFIX, terms_id.as_bytes()]);
        let (stored, stored_terms) = self.store.load(ReadKey::DerivedValue("proposal", prefix.clone()), move |kv| {
            let rows = kv.scan(Table::Meta, &prefix, &[], ALLOCATIONS_PER_PROPOSAL_MAX)?;
            let ids: Option<Vec<_>> =
                rows.iter().map(|(key, _)| key.last_chunk().copied().map(OutputId::from_bytes)).collect();
            Ok((
                ids.ok_or(StateFault::UnreadableRow("meta/terms"))?,
                rows.first().map(|(_, row)| read_terms(row)).transpose()?,
            ))
        })?;
        allocation_ids.extend(stored);
        let unspent = collect_without_short_circuit(allocation_ids.iter().map(|output| self.unspent_output(output)))?;
        let allocations: Vec<LiveOutput> = unspent.into_iter().flatten().take(ALLOCATIONS_PER_PROPOSAL_MAX).collect();
        Ok(terms.or(stored_terms).filter(|_| !allocations.is_empty()).map(|terms| OpenProposal { terms, allocations }))
    }
}
