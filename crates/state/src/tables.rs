//! Reads and writes the state's tables. Reads combine the recent changes in memory (the overlays) with the rows on
//! disk.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use borsh::BorshDeserialize;
use bytes::Bytes;
use foldhash::HashMap;
use ledger::check::LedgerIdentity;
use ledger::controls::Flag;
use ledger::digest::UnspentDigest;
use ledger::effects::Refund;
use ledger::history::Mark;
use ledger::identifier::append_canonical_bytes;
use ledger::merkle::{TileId, TileSource};
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceMemory;
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{AssetType, Hash, LogTime, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};
use storage::{KvChanges, KvStore, StorageFault, Table};

use super::codec::{self, OwnerKey, SpentKey, SpentOutputRef};
use super::overlay::Overlay;
use super::query::StoreReader;
use super::references::CommitLocation;
use super::unspent::UnspentChange;
use super::{
    BatchRecord, CoreMetadata, DiskRegistry, FlushedOverlay, Governance, MemoryState, StateFault, assets, governance,
    policies, restore_hold,
};

/// The `Meta` key of the core row, which holds the ledger-wide metadata.
pub(super) const CORE_METADATA_KEY: &[u8] = b"core";
/// The `Meta` key of the registry, which records the cluster's incarnation and its members' disks.
pub(super) const DISK_REGISTRY_KEY: &[u8] = b"registry";
/// The key in the `Meta` table of the row that tracks how long payment and trade references are retained.
const REFERENCE_RETENTION_KEY: &[u8] = b"references";
/// The `Meta` key of the settings that the governors signed most recently.
const GOVERNANCE_KEY: &[u8] = b"governance";
/// The `Meta` key whose presence marks the ledger as private.
const IS_PRIVATE_LEDGER_KEY: &[u8] = b"private";
/// The `Meta` key of the head and state hash from a governed ledger's most recent restore.
pub(super) const LAST_RESTORE_KEY: &[u8] = b"restored";
/// The `Meta` key of the row that records which old batches are retained as evidence for provers.
pub(super) const EVIDENCE_RETENTION_KEY: &[u8] = b"evidence";
/// The `Meta` key of the setting that allows batches to be pruned before the provers have attested them.
const PRUNE_UNATTESTED_SETTING_KEY: &[u8] = b"prune-unattested";
/// The `Meta` key of the row that records which batches have been proved and archived.
pub(super) const COVERAGE_KEY: &[u8] = b"coverage";
/// The `Meta` key of the id of the repository that is the archive.
pub(super) const ARCHIVE_ID_KEY: &[u8] = b"archive";
/// The key in the `Meta` table of two settings: which unproved batches the operator has acknowledged, and whether
/// batches must be archived before they are pruned.
const COVERAGE_SETTINGS_KEY: &[u8] = b"coverage-settings";

pub(super) fn read_core_metadata(kv: &dyn KvStore, identity: &LedgerIdentity) -> Result<CoreMetadata, StateFault> {
    read_core_metadata_with(&|key| kv.get(Table::Meta, key), identity)
}

/// A function that reads one row of the `Meta` table by key.
pub(super) type MetaRowReader<'a> = dyn Fn(&[u8]) -> Result<Option<Bytes>, StorageFault> + 'a;

pub(super) fn read_core_metadata_with(
    meta: &MetaRowReader<'_>,
    identity: &LedgerIdentity,
) -> Result<CoreMetadata, StateFault> {
    let Some(row) = meta(CORE_METADATA_KEY)? else {
        return Ok(CoreMetadata::genesis(identity));
    };
    let mut core = CoreMetadata::decode(&row).ok_or(StateFault::UnreadableRow("meta/core"))?;
    let registry = meta(DISK_REGISTRY_KEY)?.map(|row| DiskRegistry::try_from_slice(&row));
    core.disk_registry = registry.transpose().map_err(|_reason| StateFault::UnreadableRow("meta/registry"))?;
    if (Protocol::REFERENCES..=Protocol::NEWEST).contains(&core.configuration.protocol) {
        let references = meta(REFERENCE_RETENTION_KEY)?.and_then(|row| ReferenceMemory::try_from_slice(&row).ok());
        core.reference_retention = Some(references.ok_or(StateFault::UnreadableRow("meta/references"))?);
        let governance = meta(GOVERNANCE_KEY)?.map(|row| Governance::try_from_slice(&row));
        core.governance = governance.transpose().map_err(|_reason| StateFault::UnreadableRow("meta/governance"))?;
        let last_restore = meta(LAST_RESTORE_KEY)?.map(|row| borsh::from_slice(&row));
        core.last_restore = last_restore.transpose().map_err(|_reason| StateFault::UnreadableRow("meta/restored"))?;
        core.is_private = meta(IS_PRIVATE_LEDGER_KEY)?.is_some();
    }
    if (Protocol::PRUNING_WAITS..=Protocol::NEWEST).contains(&core.configuration.protocol) {
        let evidence = meta(EVIDENCE_RETENTION_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.evidence_retention = Some(evidence.ok_or(StateFault::UnreadableRow("meta/evidence"))?);
        let is_allowed = meta(PRUNE_UNATTESTED_SETTING_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.may_prune_unattested_batches = is_allowed.ok_or(StateFault::UnreadableRow("meta/prune-unattested"))?;
    }
    if (Protocol::POLICIES..=Protocol::NEWEST).contains(&core.configuration.protocol) {
        let summary = meta(policies::POLICY_SUMMARY_ROW_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.policy_summary = Some(summary.ok_or(StateFault::PoliciesCorrupt("their digest is missing"))?);
    }
    if (Protocol::COVERAGE..=Protocol::NEWEST).contains(&core.configuration.protocol) {
        let coverage = meta(COVERAGE_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.coverage = Some(coverage.ok_or(StateFault::UnreadableRow("meta/coverage"))?);
        let settings = meta(COVERAGE_SETTINGS_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.coverage_settings = settings.ok_or(StateFault::UnreadableRow("meta/coverage-settings"))?;
    }
    if (Protocol::ARCHIVE_ID..=Protocol::NEWEST).contains(&core.configuration.protocol) {
        let id = meta(ARCHIVE_ID_KEY)?.and_then(|row| borsh::from_slice(&row).ok());
        core.archive_id = id.ok_or(StateFault::UnreadableRow("meta/archive"))?;
    }
    let hold = meta(restore_hold::RESTORE_HOLD_KEY)?.map(|row| borsh::from_slice(&row).map(Arc::new));
    core.restore_hold = hold.transpose().map_err(|_reason| StateFault::UnreadableRow("meta/restore-hold"))?;
    let head = core.commitments.head();
    if (head.cluster, head.group) != (identity.cluster, identity.group) {
        return Err(StateFault::SnapshotFromOtherLedger);
    }
    Ok(core)
}

/// Number of unspent outputs read per store scan while their digest is computed.
const ROWS_PER_SCAN: usize = 4_096;

/// Checks that the digest and count of the stored unspent outputs match those that the head commits to.
pub(super) fn verify_unspent_set_digest(kv: &dyn KvStore, core: &CoreMetadata) -> Result<(), StateFault> {
    let head = core.commitments.head();
    let (mut digest, mut rows) = (UnspentDigest::default(), 0);
    let mut from = Vec::new();
    loop {
        let page = kv.scan(Table::Unspent, &[], &from, ROWS_PER_SCAN)?;
        for (key, _) in &page {
            let id: [u8; 32] = key.as_ref().try_into().map_err(|_reason| StateFault::UnreadableRow("live (key)"))?;
            digest.insert(&OutputId::from_bytes(id));
            rows += 1;
        }
        match page.last() {
            // Continue the scan just after the last key of this page.
            Some((last, _)) if page.len() == ROWS_PER_SCAN => from = [last.as_ref(), &[0]].concat(),
            Some(_) | None => break,
        }
    }
    if (digest, rows) == (head.unspent, core.unspent_count) {
        return Ok(());
    }
    Err(StateFault::UnspentSetMismatch { batch: head.batch, found_count: rows, expected_count: core.unspent_count })
}

/// Sorts rows by id, because the store writes sorted rows faster. The first eight bytes nearly always decide the order,
/// so they are compared first as one integer.
fn sort_by_id<T>(rows: &mut [T], id: impl Fn(&T) -> &[u8; 32]) {
    let leading_u64 = |row: &T| id(row).first_chunk().copied().map(u64::from_be_bytes);
    rows.sort_unstable_by(|one, other| leading_u64(one).cmp(&leading_u64(other)).then_with(|| id(one).cmp(id(other))));
}

fn emit_transactions(overlay: &Overlay, changes: &mut dyn KvChanges) {
    // Most transactions have the same plain `Committed` outcome, so only the other outcomes are put into a lookup
    // table.
    let default_outcome = RecordedOutcome::Committed { chosen: Vec::new() };
    let records = overlay.batches.values().flat_map(|batch| &batch.records);
    let unusual =
        records.filter(|record| record.outcome != default_outcome).map(|record| (record.sequence, &record.outcome));
    let unusual: HashMap<Sequence, &RecordedOutcome> = unusual.collect();
    let mut rows: Vec<_> = overlay.transaction_locations.iter().map(|(id, location)| (*id, *location)).collect();
    sort_by_id(&mut rows, |(id, _)| id.as_bytes());
    let mut row = Vec::new();
    for (id, (sequence, batch)) in rows {
        row.clear();
        codec::append_transaction_row(
            &mut row,
            sequence,
            batch,
            unusual.get(&sequence).copied().unwrap_or(&default_outcome),
        );
        changes.put(Table::Transactions, id.as_bytes(), &row);
    }
}

/// Adds all of an overlay's changes and the ledger metadata to `changes`. All rows are encoded into one reused buffer.
pub(super) fn emit_overlay_rows(overlay: &Overlay, core: &CoreMetadata, changes: &mut dyn KvChanges) {
    let mut row = Vec::new();
    let mut encode = |write: &dyn Fn(&mut Vec<u8>), changes: &mut dyn KvChanges, table: Table, key: &[u8]| {
        row.clear();
        write(&mut row);
        changes.put(table, key, &row);
    };
    let mut unspent: Vec<_> = overlay.unspent_changes.iter().collect();
    sort_by_id(&mut unspent, |(id, _)| id.as_bytes());
    for (id, change) in &unspent {
        match change {
            UnspentChange::Created(output) => {
                encode(&|row| codec::append_unspent_row(row, output), changes, Table::Unspent, id.as_bytes());
            }
            UnspentChange::Consumed(_) => changes.delete(Table::Unspent, id.as_bytes()),
        }
    }
    Overlay::emit_owner_rows(&unspent, &mut |key, unspent_flag| match unspent_flag {
        true => changes.put(Table::Owners, key.as_bytes(), &[]),
        false => changes.delete(Table::Owners, key.as_bytes()),
    });
    drop(unspent);
    let history_start = core.retained_history.beginning();
    // Omit spent outputs whose creating transaction was pruned, because their spenders are never looked up.
    overlay.spent_outputs.emit_rows(history_start.sequence, &mut |key, row| changes.put(Table::Spent, key, row));
    emit_transactions(overlay, changes);
    for (terms, refund) in &overlay.refunds {
        encode(&|row| append_canonical_bytes(row, refund), changes, Table::Transactions, &codec::refund_key(terms));
    }
    for (asset, (sequence, description)) in &overlay.asset_descriptions {
        encode(
            &|row| append_canonical_bytes(row, description),
            changes,
            Table::Meta,
            &assets::description_key(asset, *sequence),
        );
    }
    for (number, record) in &overlay.batches {
        encode(&|row| append_canonical_bytes(row, &**record), changes, Table::Batches, &number.to_be_bytes());
    }
    for ((size, number), root) in &overlay.merkle_roots {
        changes.put(Table::Heads, &codec::head_key(*size, *number), root);
    }
    for (tile, hashes) in &overlay.merkle_tiles {
        changes.put(Table::MerkleTiles, &tile.key(), hashes);
    }
    for (key, row) in &overlay.attestation_rows_by_key {
        changes.put(Table::Attestations, key, row);
    }
    encode(&|row| core.encode_into(row), changes, Table::Meta, CORE_METADATA_KEY);
    if let Some(registry) = &core.disk_registry {
        encode(&|row| append_canonical_bytes(row, registry), changes, Table::Meta, DISK_REGISTRY_KEY);
    }
    if let Some(references) = &core.reference_retention {
        encode(&|row| append_canonical_bytes(row, references), changes, Table::Meta, REFERENCE_RETENTION_KEY);
    }
    if let Some(governance) = &core.governance {
        encode(&|row| append_canonical_bytes(row, governance), changes, Table::Meta, GOVERNANCE_KEY);
    }
    if let Some(evidence) = &core.evidence_retention {
        encode(&|row| append_canonical_bytes(row, evidence), changes, Table::Meta, EVIDENCE_RETENTION_KEY);
        encode(
            &|row| row.push(core.may_prune_unattested_batches.into()),
            changes,
            Table::Meta,
            PRUNE_UNATTESTED_SETTING_KEY,
        );
    }
    if let Some(coverage) = &core.coverage {
        encode(&|row| append_canonical_bytes(row, coverage), changes, Table::Meta, COVERAGE_KEY);
        encode(
            &|row| append_canonical_bytes(row, &core.coverage_settings),
            changes,
            Table::Meta,
            COVERAGE_SETTINGS_KEY,
        );
    }
    if core.configuration.protocol >= Protocol::ARCHIVE_ID {
        encode(&|row| append_canonical_bytes(row, &core.archive_id), changes, Table::Meta, ARCHIVE_ID_KEY);
    }
    overlay.policies.write_to(changes);
    if let Some(summary) = &core.policy_summary {
        encode(&|row| append_canonical_bytes(row, summary), changes, Table::Meta, policies::POLICY_SUMMARY_ROW_KEY);
    }
    if let Some(hold) = &core.restore_hold {
        encode(&|row| append_canonical_bytes(row, &**hold), changes, Table::Meta, restore_hold::RESTORE_HOLD_KEY);
    }
    if core.is_private {
        encode(&|row| row.push(1), changes, Table::Meta, IS_PRIVATE_LEDGER_KEY);
    }
    if let Some(restored) = &core.last_restore {
        encode(&|row| append_canonical_bytes(row, restored), changes, Table::Meta, LAST_RESTORE_KEY);
    }
    for (number, signed) in &overlay.signed_changes {
        encode(
            &|row| append_canonical_bytes(row, signed),
            changes,
            Table::Meta,
            &governance::signed_change_key(*number),
        );
    }
}

pub(super) fn read_refund(store: StoreReader<'_>, terms: &TermsId) -> Result<Option<Refund>, StateFault> {
    let row = store.get(Table::Transactions, &codec::refund_key(terms))?;
    row.map(|row| Refund::try_from_slice(&row).map_err(|_reason| StateFault::UnreadableRow("transactions (refund)")))
        .transpose()
}

pub(super) fn read_batch(value: &[u8]) -> Result<BatchRecord, StateFault> {
    BatchRecord::try_from_slice(value).map_err(|_reason| StateFault::UnreadableRow("batches"))
}

/// A transaction's log position and batch number.
type TransactionLocation = (Sequence, u64);

/// A consistent read view over the in-memory overlays and the store.
pub(super) struct StateView<'a> {
    pub(super) store: StoreReader<'a>,
    pub(super) memory: &'a MemoryState,
}

impl StateView<'_> {
    /// Returns all overlays (layers of recent changes in memory), newest first.
    pub(super) fn overlays(&self) -> impl Iterator<Item = &Overlay> {
        self.overlays_awaiting_flush().chain(self.flushed_overlay().map(|flushed| &*flushed.changes))
    }

    /// The overlays whose changes are not in the store yet, newest first.
    pub(super) fn overlays_not_on_disk(&self) -> impl Iterator<Item = &Overlay> {
        let overlay_being_written =
            self.flushed_overlay().filter(|flushed| !flushed.is_fully_written).map(|flushed| &*flushed.changes);
        self.overlays_awaiting_flush().chain(overlay_being_written)
    }

    pub(super) fn overlays_awaiting_flush(&self) -> impl DoubleEndedIterator<Item = &Overlay> {
        std::iter::once(&self.memory.current_overlay)
            .chain(self.memory.frozen_changes.as_ref().map(|frozen| &frozen.changes))
    }

    fn flushed_overlay(&self) -> Option<&FlushedOverlay> {
        self.memory.flushed_overlay.as_ref()
    }

    pub(super) fn unspent_output(&self, id: &OutputId) -> Result<Option<LiveOutput>, StateFault> {
        match self.overlays().find_map(|overlay| overlay.unspent_changes.get(id)) {
            Some(UnspentChange::Created(output)) => Ok(Some(**output)),
            Some(UnspentChange::Consumed(_)) => Ok(None),
            None => match self.store.get(Table::Unspent, id.as_bytes())? {
                Some(value) => {
                    codec::decode_unspent_row(*id, &value).map(Some).ok_or(StateFault::UnreadableRow("live"))
                }
                None => Ok(None),
            },
        }
    }

    /// Returns whether the recent in-memory changes have created or consumed the output.
    pub(super) fn is_changed_in_memory(&self, id: &OutputId) -> bool {
        self.memory.current_overlay.unspent_changes.contains_key(id) || self.output_location_in_memory(id).is_some()
    }

    /// Looks up an output's log position and index in the recent in-memory changes. Returns `Some(None)` if those
    /// changes consumed the output, and `None` if they do not mention it.
    pub(super) fn output_location_in_memory(&self, id: &OutputId) -> Option<Option<Place>> {
        let older = || self.overlays().skip(1).find_map(|overlay| overlay.unspent_changes.get(id));
        Some(match self.memory.current_overlay.unspent_changes.get(id).or_else(older)? {
            UnspentChange::Created(output) => Some(output.place),
            UnspentChange::Consumed(_) => None,
        })
    }

    /// Returns the start of the retained history. This does not depend on the rows that this node still has on disk, so
    /// it is the same on every replica.
    pub(super) fn history_start(&self) -> Mark {
        self.memory.core_metadata.retained_history.beginning()
    }

    /// Returns the log position and batch number of a sequenced transaction.
    pub(super) fn transaction_location(&self, id: &TransactionId) -> Result<Option<TransactionLocation>, StateFault> {
        Ok(self.find_transaction(id)?.map(|(location, _)| location))
    }

    /// Returns the location of a sequenced transaction, and its stored row if that was read from disk.
    fn find_transaction(&self, id: &TransactionId) -> Result<Option<(TransactionLocation, Option<Bytes>)>, StateFault> {
        let found = match self.overlays().find_map(|overlay| overlay.transaction_locations.get(id)) {
            Some(location) => Some((*location, None)),
            None => match self.stored_transaction_row(id.as_bytes())? {
                Some(row) => Some((
                    codec::read_transaction_location(&row).ok_or(StateFault::UnreadableRow("transactions"))?,
                    Some(row),
                )),
                None => None,
            },
        };
        Ok(found.filter(|((sequence, _), _)| *sequence >= self.history_start().sequence))
    }

    /// Reads the row with this id from the `Transactions` table on disk. The id may identify a transaction, a set of
    /// terms or a note.
    pub(super) fn stored_transaction_row(&self, id: &[u8; 32]) -> Result<Option<Bytes>, StateFault> {
        if self.memory.transactions_bloom_filter.may_contain(id) {
            self.store.get(Table::Transactions, id)
        } else {
            Ok(None)
        }
    }

    /// Checks whether any of the given terms have already settled. Each terms id is paired with the log position from
    /// which to search. Returns the smallest settled id, and the transaction that settled it.
    fn find_first_settled(
        &self,
        terms: &[(TermsId, Sequence)],
    ) -> Result<Option<(TermsId, TransactionId)>, StateFault> {
        let in_memory_from = self.first_log_position_in_memory();
        let mut found: Vec<(&TermsId, &Sequence, CommitLocation)> = Vec::new();
        let mut on_disk: Vec<(&TermsId, &Sequence)> = Vec::new();
        for (terms_id, since) in terms {
            match self.commit_location_in_memory(terms_id) {
                Some(location) => found.push((terms_id, since, location)),
                None if *since < in_memory_from
                    && self.memory.transactions_bloom_filter.may_contain(terms_id.as_bytes()) =>
                {
                    on_disk.push((terms_id, since));
                }
                None => {}
            }
        }
        if !on_disk.is_empty() {
            let keys: Vec<&[u8]> = on_disk.iter().map(|(terms_id, _)| terms_id.as_bytes().as_slice()).collect();
            for ((terms_id, since), row) in on_disk.into_iter().zip(self.store.get_many(Table::Transactions, &keys)?) {
                let Some(row) = row else { continue };
                found.push((terms_id, since, CommitLocation::decode(&row)?));
            }
        }
        // Ignore settlements that predate the reference retention period, because only some replicas may still have
        // their rows.
        let references_start = self.reference_retention_start().sequence;
        let retained_settlements =
            found.into_iter().filter(|(_, since, location)| location.sequence >= references_start.max(**since));
        let Some((terms_id, _, location)) = retained_settlements.min_by_key(|(terms_id, ..)| **terms_id) else {
            return Ok(None);
        };
        Ok(Some((*terms_id, self.transaction_id_at(location)?)))
    }

    /// Returns the log position from which all transactions are in memory.
    pub(super) fn first_log_position_in_memory(&self) -> Sequence {
        let first_position = |overlay: &Overlay| {
            let mut batches = overlay.batches.values();
            batches.find_map(|batch| batch.records.first()).map(|record| record.sequence)
        };
        self.overlays().filter_map(first_position).min().unwrap_or(self.memory.core_metadata.commitments.head().size)
    }

    pub(super) fn batch(&self, number: u64) -> Result<Option<Arc<BatchRecord>>, StateFault> {
        if number < self.history_start().batch { Ok(None) } else { self.batch_if_still_stored(number) }
    }

    /// Checks that a batch is not pruned.
    pub(super) fn check_batch_retained(&self, number: u64) -> Result<(), StateFault> {
        check_retained(number, self.history_start().batch)
    }

    /// Checks that a batch's record and attestations are not pruned.
    pub(super) fn check_evidence_retained(&self, number: u64) -> Result<(), StateFault> {
        check_retained(number, self.memory.core_metadata.evidence_pruning_boundary().batch)
    }

    /// Returns the batch that contains log position `sequence`, if that batch is retained.
    pub(super) fn batch_containing(&self, sequence: Sequence) -> Result<Option<Arc<BatchRecord>>, StateFault> {
        if sequence < self.history_start().sequence {
            return Ok(None);
        }
        self.first_head_at_or_after(sequence.plus(1))?.map_or(Ok(None), |(_, number, _)| self.batch(number))
    }

    /// Returns the batch with this number if it is still in memory.
    pub(super) fn batch_in_memory(&self, number: u64) -> Option<Arc<BatchRecord>> {
        self.overlays().find_map(|overlay| overlay.batches.get(&number)).map(Arc::clone)
    }

    /// Reads a batch's encoded record from disk.
    pub(super) fn batch_bytes(&self, number: u64) -> Result<Option<Bytes>, StateFault> {
        self.store.get(Table::Batches, &number.to_be_bytes())
    }

    /// Returns the Merkle root of the log at `size` without reading the disk. Returns `None` unless `size` is zero or
    /// the end of a retained batch whose head is in memory.
    pub(super) fn log_root_in_memory(&self, size: Sequence) -> Option<Hash> {
        if size == Sequence::default() {
            return Some(ledger::merkle::empty_root());
        }
        let (newest, first_batch) = (self.memory.core_metadata.commitments.head(), self.history_start().batch);
        if newest.size == size && newest.batch >= first_batch {
            return Some(newest.log_root);
        }
        let found = self
            .overlays()
            .find_map(|overlay| overlay.merkle_roots.range((size, first_batch)..=(size, u64::MAX)).next());
        found.map(|(_, root)| Hash::from_bytes(*root))
    }

    /// Finds the first retained batch whose head has a log size of at least `size`. Returns that log size, the batch
    /// number and the Merkle root.
    pub(super) fn first_head_at_or_after(
        &self,
        size: Sequence,
    ) -> Result<Option<(Sequence, u64, [u8; 32])>, StateFault> {
        let history_start = self.history_start();
        // Search the disk before the in-memory changes, because the disk has the oldest batches.
        let from = codec::head_key(size, history_start.batch);
        if size <= self.first_log_position_in_memory()
            && let Some((key, root)) = self.store.scan(Table::Heads, &[], &from, 1)?.first()
        {
            let found = codec::read_head_key(key).zip(root.as_ref().try_into().ok());
            return found
                .map(|((size, batch), root)| Some((size, batch, root)))
                .ok_or(StateFault::UnreadableRow("heads"));
        }
        let older = self
            .flushed_overlay()
            .map(|flushed| &*flushed.changes)
            .into_iter()
            .chain(self.overlays_awaiting_flush().rev());
        let mut found = older.filter_map(|overlay| overlay.merkle_roots.range((size, history_start.batch)..).next());
        Ok(found.next().map(|((size, batch), root)| (*size, *batch, *root)))
    }

    /// Returns, in order, up to `limit` keys of unspent outputs that start with `prefix` and sort after `after`. The
    /// prefix must begin with a holder.
    pub(super) fn scan_owner_index(
        &self,
        prefix: &[u8],
        after: Option<OwnerKey>,
        limit: usize,
    ) -> Result<Vec<OwnerKey>, StateFault> {
        let lowest = OwnerKey::lower_bound(prefix);
        let after = after.filter(|after| *after >= lowest);
        let from = after.map_or(Bound::Included(lowest), Bound::Excluded);
        let holder_changes: Vec<_> = self
            .overlays_not_on_disk()
            .filter_map(|overlay| overlay.output_changes_for_holder(&lowest.holder()))
            .collect();
        let in_range = |(key, _): &(&OwnerKey, &bool)| key.as_bytes().starts_with(prefix);
        let rows = holder_changes.iter().map(|holder_changes| holder_changes.rows().range((from, Bound::Unbounded)));
        let mut overlays: Vec<_> = rows.map(|rows| rows.take_while(in_range).peekable()).collect();
        let mut stored_keys = OwnerKeyCursor::new(self.store, prefix, after, limit);
        let mut keys = Vec::new();
        while keys.len() < limit {
            let in_memory = overlays.iter_mut().filter_map(|rows| rows.peek().map(|(key, _)| **key)).min();
            let Some(next) = in_memory.into_iter().chain(stored_keys.peek()?).min() else { break };
            let mut is_unspent = stored_keys.skip_if_next(&next);
            for rows in overlays.iter_mut().rev() {
                if let Some((_, unspent_flag)) = rows.next_if(|(key, _)| **key == next) {
                    is_unspent = *unspent_flag;
                }
            }
            if is_unspent {
                keys.push(next);
            }
        }
        debug_assert!(keys.is_sorted_by(|one, next| one < next), "the layers merge into one ascending list");
        Ok(keys)
    }
}

/// A cursor over the keys with a given prefix in the `Owners` table on disk. It reads one page at a time, on demand.
struct OwnerKeyCursor<'a> {
    store: StoreReader<'a>,
    prefix: &'a [u8],
    next_page_start: Vec<u8>,
    /// The number of rows to read in the next scan, or zero once all rows are read.
    next_page_row_count: usize,
    buffer: VecDeque<OwnerKey>,
}

impl<'a> OwnerKeyCursor<'a> {
    const FIRST_PAGE_ROWS_MAX: usize = 1_024;

    fn new(store: StoreReader<'a>, prefix: &'a [u8], after: Option<OwnerKey>, limit: usize) -> Self {
        let from = after.map_or_else(Vec::new, |after| [after.as_bytes(), &[0]].concat());
        Self {
            store,
            prefix,
            next_page_start: from,
            next_page_row_count: limit.saturating_add(1).min(Self::FIRST_PAGE_ROWS_MAX),
            buffer: VecDeque::new(),
        }
    }

    fn peek(&mut self) -> Result<Option<OwnerKey>, StateFault> {
        if self.buffer.is_empty() && self.next_page_row_count > 0 {
            let rows = self.store.scan(Table::Owners, self.prefix, &self.next_page_start, self.next_page_row_count)?;
            let full = rows.len() == self.next_page_row_count;
            for (key, _) in rows.iter() {
                self.buffer.push_back(OwnerKey::from_bytes(key).ok_or(StateFault::UnreadableRow("owners"))?);
            }
            match rows.last() {
                // Double the size of the next page. Another page is needed when many of the stored outputs have since
                // been consumed.
                Some((last, _)) if full => {
                    self.next_page_start = [last.as_ref(), &[0]].concat();
                    self.next_page_row_count = self.next_page_row_count.saturating_mul(2);
                }
                Some(_) | None => self.next_page_row_count = 0,
            }
        }
        Ok(self.buffer.front().copied())
    }

    /// Advances the cursor if `key` is its next key, and returns whether it advanced.
    fn skip_if_next(&mut self, key: &OwnerKey) -> bool {
        let is_stored = self.buffer.front() == Some(key);
        if is_stored {
            self.buffer.pop_front();
        }
        is_stored
    }
}

fn check_retained(batch: u64, earliest_batch: u64) -> Result<(), StateFault> {
    if (1..earliest_batch).contains(&batch) { Err(StateFault::Pruned { earliest_batch }) } else { Ok(()) }
}

pub(super) fn to_view_fault(fault: StateFault) -> ViewFault {
    ViewFault(Box::new(fault))
}

impl LedgerView for StateView<'_> {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        match self.output_location_in_memory(id) {
            Some(position) => Ok(position),
            None => Ok(self.unspent_output(id).map_err(to_view_fault)?.map(|output| output.place)),
        }
    }

    fn spender(&self, id: &OutputId, origin: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        let Some((sequence, _)) = self.transaction_location(&origin.transaction).map_err(to_view_fault)? else {
            return Ok(None);
        };
        let recent = self.overlays().find_map(|overlay| overlay.spent_outputs.find_spender(sequence, origin.index, id));
        if recent.is_some() {
            return Ok(recent);
        }
        // Scan without a row limit, because the key prefix covers only 256 outputs and therefore at most 256 rows.
        let group = SpentKey::new(sequence, origin.index, Sequence::default()).prefix();
        for (_, value) in self.store.scan(Table::Spent, &group, &[], usize::MAX).map_err(to_view_fault)?.iter() {
            let row = codec::decode_spent_row(value, SpentOutputRef::new(origin.index, id));
            if let (spender, true) = row.ok_or_else(|| to_view_fault(StateFault::UnreadableRow("spent")))? {
                return Ok(Some(spender));
            }
        }
        Ok(None)
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        let Some(((sequence, number), row)) = self.find_transaction(id).map_err(to_view_fault)? else {
            return Ok(None);
        };
        let outcome = match row {
            Some(row) => codec::read_outcome(&row),
            None => self.batch_in_memory(number).and_then(|batch| Some(batch.record(sequence)?.outcome.clone())),
        };
        outcome
            .map(|outcome| Some((sequence, outcome)))
            .ok_or_else(|| to_view_fault(StateFault::UnreadableRow("transactions (outcome)")))
    }

    /// Returns `false` if the transaction cannot have been sequenced. This usually saves a disk read for a new
    /// transaction, whose expiry is later than that of every transaction stored only on disk.
    fn may_have_outcome(&self, id: &TransactionId, valid_until: LogTime) -> bool {
        self.overlays().all(|overlay| valid_until <= overlay.prior_transaction_expiry_max)
            || self.overlays().any(|overlay| overlay.transaction_locations.contains_key(id))
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        self.find_first_settled(terms).map_err(to_view_fault)
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        if let Some(root) = self.log_root_in_memory(size) {
            return Ok(Some(root));
        }
        let found = self.first_head_at_or_after(size).map_err(to_view_fault)?;
        Ok(found.filter(|(at, ..)| *at == size).map(|(_, _, root)| Hash::from_bytes(root)))
    }

    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        let keys = self.scan_owner_index(&codec::positions_prefix(owner, asset), None, limit).map_err(to_view_fault)?;
        let output = |key: &OwnerKey| {
            let output = self.unspent_output(&key.output_id()).map_err(to_view_fault)?;
            output.ok_or_else(|| to_view_fault(StateFault::UnreadableRow("owners (void)")))
        };
        keys.iter().map(output).collect()
    }

    fn grant_count(&self, flag: &Flag) -> Result<i128, ViewFault> {
        Ok(self.memory.holders.grant_count(flag))
    }
}

impl TileSource for StateView<'_> {
    type Tile = Vec<u8>;
    type Error = StateFault;

    fn tile(&self, id: TileId) -> Result<Option<Self::Tile>, Self::Error> {
        if let Some(tile) = self.overlays().find_map(|overlay| overlay.merkle_tiles.get(&id)) {
            return Ok(Some(tile.clone()));
        }
        Ok(self.store.get(Table::MerkleTiles, &id.key())?.map(|tile| tile.to_vec()))
    }
}
