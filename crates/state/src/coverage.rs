//! Tracks which batches are proved and archived, from protocol 12 on.
//!
//! Invariants:
//! 1. A batch becomes proved once the currently required number of provers have proved it, and then stays proved.
//! 2. Every batch up to the attested batch is proved or acknowledged.
//! 3. While pruning waits for the archive, no batch or attestation is pruned before the archive has confirmed it.
//! 4. From protocol 13 on, only one repository can confirm batches: the first to do so, or the one that has replaced
//!    it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::identifier::append_canonical_bytes;
use ledger::protocol::Protocol;

use super::attestations::batch_reached_by_quorum;
use super::{AppliedEntry, CoreMetadata, EntryResult, LedgerState};

/// The maximum number of disjoint batch ranges that one prover may prove, so that a stolen prover key cannot inflate
/// the state.
pub(super) const PROVED_BATCH_RANGES_PER_PROVER_MAX: usize = 256;
/// The prefix of a log entry that holds an [`ArchiveConfirmation`]: the protocol version, a zero log time, and a unique
/// tag.
const ARCHIVE_CONFIRMATION_PREFIX: [u8; 10] = [Protocol::COVERAGE.number(), 0, 0, 0, 0, 0, 0, 0, 0, 6];
/// The prefix of a log entry that holds an [`ArchiveConfirmation`] and an [`ArchiveClaim`].
const CLAIMED_CONFIRMATION_PREFIX: [u8; 10] = [Protocol::ARCHIVE_ID.number(), 0, 0, 0, 0, 0, 0, 0, 0, 7];

/// The stored record of which batches have been proved and archived.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct CoverageRow {
    /// The batches that each prover has proved. Proofs that follow a prover's first refuted or inconclusive verdict are
    /// excluded.
    proved_batches_by_prover: BTreeMap<Party, BatchSet>,
    pub(super) batches_proved_by_quorum: BatchSet,
    pub(super) last_archived_batch: u64,
    /// The sequence number of the newest attestation that may be pruned. Later attestations are retained even if their
    /// batches are pruned.
    pub(super) last_prunable_attestation_number: u64,
}

/// The pruning settings that protocol version 12 adds: whether batches must be archived before they are pruned, and
/// which unproved batches the operator has acknowledged. Unlike [`CoverageRow`], these settings can be derived from the
/// batches alone.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct CoverageSettings {
    pub(super) pruning_waits_for_archive: bool,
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
    pub last_attestation_number: u64,
}

/// Identifies the repository that sent an [`ArchiveConfirmation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchiveClaim {
    /// The repository's id.
    pub archive_id: u64,
    /// The id of the archive that this repository replaces. The claim fails if the ledger has another archive by then.
    pub replaced_archive_id: Option<u64>,
}

impl ArchiveConfirmation {
    /// Encodes the confirmation as a log entry. A claim needs protocol 13.
    pub fn encode(&self, claim: Option<ArchiveClaim>) -> Bytes {
        let mut bytes = claim.map_or(ARCHIVE_CONFIRMATION_PREFIX, |_| CLAIMED_CONFIRMATION_PREFIX).to_vec();
        append_canonical_bytes(&mut bytes, self);
        claim.iter().for_each(|claim| append_canonical_bytes(&mut bytes, claim));
        bytes.into()
    }

    /// Decodes a log entry as an archive confirmation. Returns `None` if the entry is of another kind, or needs a newer
    /// protocol than `supported`.
    pub(super) fn decode(entry: &[u8], supported: Protocol) -> Option<std::io::Result<(Self, Option<ArchiveClaim>)>> {
        if let Some(rest) =
            entry.strip_prefix(&CLAIMED_CONFIRMATION_PREFIX).filter(|_| supported >= Protocol::ARCHIVE_ID)
        {
            return Some(borsh::from_slice(rest).map(|(confirmation, claim)| (confirmation, Some(claim))));
        }
        let rest = entry.strip_prefix(&ARCHIVE_CONFIRMATION_PREFIX).filter(|_| supported >= Protocol::COVERAGE)?;
        Some(Self::try_from_slice(rest).map(|confirmation| (confirmation, None)))
    }
}

impl CoverageRow {
    pub(super) fn batches_proved_by(&self, key: &Party) -> BatchSet {
        self.proved_batches_by_prover.get(key).cloned().unwrap_or_default()
    }

    pub(super) fn add_proof(&mut self, key: Party, batches: RangeInclusive<u64>) {
        let first_batch = if is_injected(InjectedBug::SkippedBatchesAttested) { 1 } else { *batches.start() };
        self.proved_batches_by_prover.entry(key).or_default().insert(first_batch..=*batches.end());
    }
}

impl CoreMetadata {
    /// Starts tracking which batches are proved and archived, when protocol version 12 is activated. The record is
    /// initialised with the range that each prover has proved so far, so earlier unproved batches are detected even if
    /// they have been pruned.
    pub(super) fn start_tracking_coverage(&mut self) {
        if self.coverage.is_some() || self.configuration.protocol < Protocol::COVERAGE {
            return;
        }
        let proved_by = self
            .evidence_retention
            .iter()
            .flat_map(|evidence| evidence.proved_ranges(&self.attestation_state.progress_by_prover))
            .collect();
        self.coverage = Some(CoverageRow {
            proved_batches_by_prover: proved_by,
            last_prunable_attestation_number: self.attestation_state.attestation_count,
            ..CoverageRow::default()
        });
    }

    /// Recomputes which batches are proved and which attestations may be pruned, after an attestation or a settings
    /// change.
    pub(super) fn update_coverage(&mut self) {
        let waits_for_archive = self.pruning_limit_from_archive().is_some();
        let Some(coverage) = &mut self.coverage else { return };
        let provers = &self.configuration.provers;
        let mut quorum =
            BatchSet::batches_with_quorum(coverage.proved_batches_by_prover.values(), provers.required.into());
        if provers.required > 1 {
            // Count only batches that enough currently configured provers have reached. Otherwise, a prover's removed
            // key and its replacement could count as two provers.
            let last_proved_batches =
                provers.keys.iter().filter_map(|key| coverage.proved_batches_by_prover.get(key)?.last());
            quorum = quorum.intersection(
                &(1..=batch_reached_by_quorum(provers.required, last_proved_batches).unwrap_or(0)).into(),
            );
        }
        coverage.batches_proved_by_quorum = coverage.batches_proved_by_quorum.union(&quorum);
        if !waits_for_archive {
            coverage.last_prunable_attestation_number = self.attestation_state.attestation_count;
        }
    }

    /// Returns the first batch at or after `from` that is neither proved nor part of an acknowledged gap.
    pub(super) fn first_batch_needing_proof(&self, from: u64) -> u64 {
        let acknowledged_gaps = &self.coverage_settings.acknowledged_gaps;
        self.coverage
            .as_ref()
            .map_or(from, |coverage| coverage.batches_proved_by_quorum.union(acknowledged_gaps).first_missing(from))
    }

    /// Returns the last proved batch before the first batch that still needs a proof. Returns `None` before protocol
    /// version 12.
    pub(super) fn last_proved_batch_before_gap(&self) -> Option<u64> {
        let proved_batches = &self.coverage.as_ref()?.batches_proved_by_quorum;
        Some(proved_batches.difference(&(self.first_batch_needing_proof(1)..=u64::MAX).into()).last().unwrap_or(0))
    }

    /// Returns the last batch that the archive has confirmed, or `None` if pruning does not wait for the archive.
    pub(super) fn pruning_limit_from_archive(&self) -> Option<u64> {
        let waits =
            self.coverage_settings.pruning_waits_for_archive && !is_injected(InjectedBug::UnarchivedBatchesPruned);
        self.coverage.as_ref().filter(|_| waits).map(|coverage| coverage.last_archived_batch)
    }

    /// The number of the last attestation that may be pruned.
    pub(super) fn last_prunable_attestation_number(&self) -> u64 {
        self.coverage.as_ref().map_or(u64::MAX, |coverage| coverage.last_prunable_attestation_number)
    }

    fn first_retained_unarchived_batch(&self) -> Option<u64> {
        Some((self.pruning_limit_from_archive()? + 1).max(self.evidence_pruning_boundary().batch))
    }

    fn would_advance_archive(&self, confirmation: &ArchiveConfirmation, claim: Option<ArchiveClaim>) -> bool {
        let ArchiveConfirmation { first_batch, last_batch, last_attestation_number: last_attestation } = *confirmation;
        let is_accepted = match claim {
            Some(_) if self.configuration.protocol < Protocol::ARCHIVE_ID => false,
            _ if self.archive_id.is_none() || is_injected(InjectedBug::SecondRepositoryConfirms) => true,
            Some(claim) => [Some(claim.archive_id), claim.replaced_archive_id].contains(&self.archive_id),
            None => false,
        };
        // A new archive is recorded even if it has no new batch, so that it can take over on an idle ledger.
        let is_new_archive = claim.is_some_and(|claim| Some(claim.archive_id) != self.archive_id);
        let continues_archive = |next: u64| first_batch <= next && next - u64::from(is_new_archive) <= last_batch;
        is_accepted
            && self.first_retained_unarchived_batch().is_some_and(continues_archive)
            && last_batch <= self.commitments.head().batch
            && last_attestation <= self.attestation_state.attestation_count
    }
}

impl LedgerState {
    /// Returns a report of the proved batches, the proof gaps and the archive's progress.
    pub fn coverage(&self) -> ProofCoverage {
        let core = &self.read_lock_memory_state().core_metadata;
        let CoverageRow { proved_batches_by_prover: proved_by, batches_proved_by_quorum: proved, .. } =
            core.coverage.clone().unwrap_or_default();
        let (is_tracked, earliest_evidence_batch) = (core.coverage.is_some(), core.evidence_pruning_boundary().batch);
        let acknowledged_gaps = core.coverage_settings.acknowledged_gaps.difference(&proved);
        // Count pruned, unproved batches as a proof gap only if proofs are expected. A ledger without provers routinely
        // prunes unproved batches.
        let last_pruned = (is_tracked && core.expects_proofs()).then(|| earliest_evidence_batch - 1);
        let batches_due_for_proof = BatchSet::from(1..=proved.last().max(last_pruned).unwrap_or(0));
        ProofCoverage {
            is_tracked,
            proof_gaps: batches_due_for_proof.difference(&proved).difference(&acknowledged_gaps),
            proved_batches: proved,
            acknowledged_gaps,
            proved_batches_by_prover: proved_by,
            earliest_batch_with_evidence: earliest_evidence_batch,
            incarnation: core.disk_registry.as_ref().map(|it| it.incarnation.as_bytes().to_vec()).unwrap_or_default(),
            incarnation_first_batch: core.disk_registry.as_ref().map_or(0, |registry| registry.first_batch),
            last_archived_batch: core.pruning_limit_from_archive(),
            archive_id: core.archive_id,
        }
    }

    /// The number of unarchived batches that are retained beyond the retention period.
    pub fn batch_count_held_for_archive(&self) -> u64 {
        let core = &self.read_lock_memory_state().core_metadata;
        core.first_retained_unarchived_batch()
            .map_or(0, |first| core.retained_history.beginning().batch.saturating_sub(first))
    }

    /// Returns the oldest retained batch that cannot be pruned until it has been archived, if any.
    pub fn oldest_unarchived_batch(&self) -> Option<u64> {
        let core = &self.read_lock_memory_state().core_metadata;
        core.first_retained_unarchived_batch().filter(|batch| *batch <= core.commitments.head().batch)
    }

    /// Returns whether `confirmation` would have an effect. It has one only if pruning waits for the archive, the
    /// repository is or becomes that archive, and the confirmed range leaves no retained batch out.
    #[must_use]
    pub fn would_advance_archive(&self, confirmation: &ArchiveConfirmation, claim: Option<ArchiveClaim>) -> bool {
        self.read_lock_memory_state().core_metadata.would_advance_archive(confirmation, claim)
    }

    pub(super) fn apply_archive_confirmation(
        &self,
        (confirmation, claim): &(ArchiveConfirmation, Option<ArchiveClaim>),
        position: &Bytes,
    ) -> AppliedEntry {
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(position);
        let core = &mut memory.core_metadata;
        if core.would_advance_archive(confirmation, *claim)
            && let Some(coverage) = &mut core.coverage
        {
            core.archive_id = claim.map(|claim| claim.archive_id).or(core.archive_id);
            coverage.last_archived_batch = confirmation.last_batch;
            coverage.last_prunable_attestation_number =
                coverage.last_prunable_attestation_number.max(confirmation.last_attestation_number);
            core.advance_evidence_boundary();
        }
        AppliedEntry { bundle_digest: None, result: EntryResult::NothingToReport, head: *core.commitments.head() }
    }
}
