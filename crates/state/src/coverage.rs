//! Tracks which batches are proved and archived, from protocol 12 on.
//!
//! Invariants:
//! 1. A batch becomes proved once the currently required number of provers have proved it, and then stays proved.
//! 2. Every batch up to the attested batch is proved or acknowledged.
//! 3. While pruning waits for the archive, no batch or attestation is pruned before the archive has confirmed it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::coverage::{BatchSet, Coverage};
use ledger::identifier::append_canonical_bytes;
use ledger::protocol::Protocol;

use super::attestations::batch_reached_by_quorum;
use super::{AppliedEntry, CoreRow, EntryResult, LedgerState};

/// The maximum number of disjoint batch ranges that one prover may prove, so that a stolen prover key cannot inflate
/// the state.
pub(super) const KEY_RANGES_MAX: usize = 256;
/// The prefix of a log entry that holds an [`ArchiveConfirmation`]: the protocol version, a zero log time, and a unique
/// tag.
const ENTRY_PREFIX: [u8; 10] = [Protocol::COVERAGE.number(), 0, 0, 0, 0, 0, 0, 0, 0, 6];

/// The stored record of which batches have been proved and archived.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct CoverageRow {
    /// The batches that each prover has proved. Proofs that follow a prover's first refuted or inconclusive verdict are
    /// excluded.
    proved_by: BTreeMap<Party, BatchSet>,
    pub(super) proved: BatchSet,
    pub(super) archived_batch: u64,
    /// The sequence number of the newest attestation that may be pruned. Later attestations are retained even if their
    /// batches are pruned.
    pub(super) released_attestations: u64,
}

/// The pruning settings that protocol version 12 adds: whether batches must be archived before they are pruned, and
/// which unproved batches the operator has acknowledged. Unlike [`CoverageRow`], these settings can be derived from the
/// batches alone.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct CoverageSettings {
    pub(super) waits_for_archive: bool,
    pub(super) acknowledged_gaps: BatchSet,
}

/// A log entry that records which batches and attestations the archive has stored. The entry creates no batch and is
/// idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchiveConfirmation {
    /// The first batch of the contiguous range that the archive has stored.
    pub first_batch: u64,
    /// The last batch of the contiguous range that the archive has stored.
    pub last_batch: u64,
    /// The number of the last attestation that the archive has stored.
    pub last_attestation: u64,
}

impl ArchiveConfirmation {
    /// Encodes the confirmation as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut bytes = ENTRY_PREFIX.to_vec();
        append_canonical_bytes(&mut bytes, self);
        bytes.into()
    }

    /// Decodes a log entry as an archive confirmation. Returns `None` if the entry is of another kind.
    pub(super) fn decode(entry: &[u8]) -> Option<std::io::Result<Self>> {
        entry.strip_prefix(&ENTRY_PREFIX).map(Self::try_from_slice)
    }
}

impl CoverageRow {
    pub(super) fn proved_by(&self, key: &Party) -> BatchSet {
        self.proved_by.get(key).cloned().unwrap_or_default()
    }

    pub(super) fn add_proof(&mut self, key: Party, batches: RangeInclusive<u64>) {
        let first = if is_injected(InjectedBug::SkippedBatchesAttested) { 1 } else { *batches.start() };
        self.proved_by.entry(key).or_default().insert(first..=*batches.end());
    }
}

impl CoreRow {
    /// Starts tracking which batches are proved and archived, when protocol version 12 is activated. The record is
    /// initialised with the range that each prover has proved so far, so earlier unproved batches are detected even if
    /// they have been pruned.
    pub(super) fn activate_coverage(&mut self) {
        if self.coverage.is_some() || self.configuration.protocol < Protocol::COVERAGE {
            return;
        }
        let proved_by =
            self.evidence.iter().flat_map(|evidence| evidence.proved_ranges(&self.proofs.provers)).collect();
        self.coverage =
            Some(CoverageRow { proved_by, released_attestations: self.proofs.count, ..CoverageRow::default() });
    }

    /// Recomputes which batches are proved and which attestations may be pruned, after an attestation or a settings
    /// change.
    pub(super) fn update_coverage(&mut self) {
        let waits_for_archive = self.awaited_archive_batch().is_some();
        let Some(coverage) = &mut self.coverage else { return };
        let provers = &self.configuration.provers;
        let mut quorum = BatchSet::quorum(coverage.proved_by.values(), provers.required.into());
        if provers.required > 1 {
            // Count only batches that enough currently configured provers have reached. Otherwise, a prover's removed
            // key and its replacement could count as two provers.
            let ends = provers.keys.iter().filter_map(|key| coverage.proved_by.get(key)?.last());
            quorum = quorum.intersection(&(1..=batch_reached_by_quorum(provers.required, ends).unwrap_or(0)).into());
        }
        coverage.proved = coverage.proved.union(&quorum);
        if !waits_for_archive {
            coverage.released_attestations = self.proofs.count;
        }
    }

    /// Returns the first batch at or after `from` that is neither proved nor part of an acknowledged gap.
    pub(super) fn first_batch_needing_proof(&self, from: u64) -> u64 {
        let acknowledged = &self.coverage_settings.acknowledged_gaps;
        self.coverage.as_ref().map_or(from, |coverage| coverage.proved.union(acknowledged).first_missing(from))
    }

    /// Returns the last proved batch before the first batch that still needs a proof. Returns `None` before protocol
    /// version 12.
    pub(super) fn covered_batch(&self) -> Option<u64> {
        let proved = &self.coverage.as_ref()?.proved;
        Some(proved.difference(&(self.first_batch_needing_proof(1)..=u64::MAX).into()).last().unwrap_or(0))
    }

    /// Returns the last batch that the archive has confirmed, or `None` if pruning does not wait for the archive.
    pub(super) fn awaited_archive_batch(&self) -> Option<u64> {
        let waits = self.coverage_settings.waits_for_archive && !is_injected(InjectedBug::UnarchivedPruned);
        self.coverage.as_ref().filter(|_| waits).map(|coverage| coverage.archived_batch)
    }

    /// The number of the last attestation that may be pruned.
    pub(super) fn released_attestations(&self) -> u64 {
        self.coverage.as_ref().map_or(u64::MAX, |coverage| coverage.released_attestations)
    }

    fn first_unarchived_retained(&self) -> Option<u64> {
        Some((self.awaited_archive_batch()? + 1).max(self.evidence_boundary().batch))
    }

    fn advances_archive(&self, confirmation: &ArchiveConfirmation) -> bool {
        let ArchiveConfirmation { first_batch, last_batch, last_attestation } = *confirmation;
        self.first_unarchived_retained().is_some_and(|next| (first_batch..=last_batch).contains(&next))
            && last_batch <= self.commitments.head().batch
            && last_attestation <= self.proofs.count
    }
}

impl LedgerState {
    /// Returns a report of the proved batches, the proof gaps and the archive's progress.
    pub fn coverage(&self) -> Coverage {
        let core = &self.read().core;
        let CoverageRow { proved_by, proved, .. } = core.coverage.clone().unwrap_or_default();
        let (is_tracked, earliest_evidence_batch) = (core.coverage.is_some(), core.evidence_boundary().batch);
        let acknowledged = core.coverage_settings.acknowledged_gaps.difference(&proved);
        // Count pruned, unproved batches as a proof gap only if proofs are expected. A ledger without provers routinely
        // prunes unproved batches.
        let last_pruned = (is_tracked && core.expects_proofs()).then(|| earliest_evidence_batch - 1);
        let passed = BatchSet::from(1..=proved.last().max(last_pruned).unwrap_or(0));
        Coverage {
            is_tracked,
            gaps: passed.difference(&proved).difference(&acknowledged),
            proved,
            acknowledged,
            proved_by,
            earliest_evidence_batch,
            incarnation: core.registry.as_ref().map(|it| it.incarnation.as_bytes().to_vec()).unwrap_or_default(),
            incarnation_first_batch: core.registry.as_ref().map_or(0, |registry| registry.first_batch),
            archived_batch: core.awaited_archive_batch(),
        }
    }

    /// The number of unarchived batches that are retained beyond the retention period.
    pub fn batches_held_for_archive(&self) -> u64 {
        let core = &self.read().core;
        core.first_unarchived_retained().map_or(0, |first| core.history.beginning().batch.saturating_sub(first))
    }

    /// Returns the oldest retained batch that cannot be pruned until it has been archived, if any.
    pub fn oldest_unarchived(&self) -> Option<u64> {
        let core = &self.read().core;
        core.first_unarchived_retained().filter(|batch| *batch <= core.commitments.head().batch)
    }

    /// Returns whether `confirmation` would advance the last archived batch. It does so only if pruning waits for the
    /// archive, and the confirmed range includes the oldest retained batch that is not yet archived.
    #[must_use]
    pub fn advances_archive(&self, confirmation: &ArchiveConfirmation) -> bool {
        self.read().core.advances_archive(confirmation)
    }

    pub(super) fn confirm_archive(&self, confirmation: &ArchiveConfirmation, position: &Bytes) -> AppliedEntry {
        let mut memory = self.write();
        memory.advance_position(position);
        let core = &mut memory.core;
        if core.advances_archive(confirmation)
            && let Some(coverage) = &mut core.coverage
        {
            coverage.archived_batch = confirmation.last_batch;
            coverage.released_attestations = coverage.released_attestations.max(confirmation.last_attestation);
            core.release_evidence();
        }
        AppliedEntry { bundle: None, result: EntryResult::Nothing, head: *core.commitments.head() }
    }
}
