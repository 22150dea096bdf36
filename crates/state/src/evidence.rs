//! Retains batches as evidence for provers after they have been pruned from the ledger's history, from protocol 10 on.
//!
//! The start of the retained history affects transaction outcomes, so it must depend only on the batches and cannot
//! wait for attestations. Evidence (batch records, their heads and Merkle tiles, and attestations) therefore has its
//! own replicated pruning boundary.
//!
//! Evidence is pruned only as far as history had been pruned at the last attested batch. This leaves a margin for a
//! crashed prover, which resumes from an earlier checkpoint. If batches must be archived before pruning, the last
//! archived batch limits the boundary in the same way.
//!
//! Invariants: the evidence boundary never moves back, never passes the beginning of history, and affects no outcome.

use std::collections::{BTreeMap, VecDeque};

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::coverage::BatchSet;
use ledger::protocol::Protocol;

use super::attestations::{AdmittedAttestation, ProverProgress};
use super::retained_references::FirstRetainedBatch;
use super::{CoreMetadata, LedgerState};

/// The maximum number of pruning operations that can be postponed until their batches are proved or archived. This is
/// enough for eight retention periods. In a longer outage, adjacent operations are merged.
const DEFERRED_PRUNING_BOUNDARIES_MAX: usize = 256;

/// Tracks which old batches must be retained because provers still need them. It records the first retained batch, and
/// the unproved ranges and grace periods that delay pruning.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct EvidenceRetention {
    pruning_boundary: FirstRetainedBatch,
    /// The pruning operations that are postponed until their batches are proved or archived, oldest first. Each entry
    /// is the batch at which pruning became due, and the first batch to retain afterwards.
    deferred_pruning_boundaries: VecDeque<(u64, FirstRetainedBatch)>,
    /// Inclusive batch ranges that are retained for one extra retention period. A range ends at the batch that was
    /// newest when the range was added, and is pruned only as a whole.
    batch_ranges_in_grace_period: Vec<(u64, u64)>,
    /// The first batch that each prover has attested.
    first_attested_batch_by_prover: BTreeMap<Party, u64>,
    /// The ranges of batches that still need proofs, keyed by the prover that failed to prove each range. Removing the
    /// prover does not remove its entry.
    gaps_by_prover: BTreeMap<Party, ProofGap>,
    /// The last batch at which any prover was configured. It is `u64::MAX` while a prover is configured, and 0 if no
    /// prover has ever been configured.
    last_batch_with_configured_provers: u64,
}

/// A range of retained batches that one prover failed to prove, and that too few other provers have proved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct ProofGap {
    /// The first batch that still needs proofs.
    pub first_batch: u64,
    /// The last batch that still needs proofs.
    pub last_batch: u64,
    /// Whether the prover reported an error, and not only inconclusive verdicts.
    pub is_refuted: bool,
    /// Whether this is the first range that the prover failed to prove. Once other provers have proved the range,
    /// pruning is delayed for auditors. Later ranges get no such delay, so that a faulty spare prover cannot postpone
    /// pruning for ever.
    is_first_gap_of_prover: bool,
}

impl EvidenceRetention {
    /// Checks that the pruning boundaries are in ascending order: first the current boundary for prover data, then the
    /// postponed boundaries, and last the start of the retained history (`history_start`).
    pub(super) fn has_ordered_pruning_boundaries(&self, history_start: FirstRetainedBatch) -> bool {
        [self.pruning_boundary]
            .into_iter()
            .chain(self.deferred_pruning_boundaries.iter().map(|(_, step)| *step))
            .chain([history_start])
            .is_sorted()
    }

    /// Returns the batches that each prover has proved. Before protocol 12, these always form a single range per
    /// prover.
    pub(super) fn proved_ranges(&self, provers: &BTreeMap<Party, ProverProgress>) -> BTreeMap<Party, BatchSet> {
        let range = |(key, first): (&Party, &u64)| Some((*key, (*first..=provers.get(key)?.last_proved_batch).into()));
        self.first_attested_batch_by_prover.iter().filter_map(range).collect()
    }

    /// Shrinks each range of unproved batches by dropping its leading batches that are now in `proved`, and removes the
    /// ranges that become empty. Proofs from removed provers are accepted, as they are in an audit.
    fn close_gaps(&mut self, proved: &BatchSet, newest_batch: u64) {
        self.gaps_by_prover.retain(|_, gap| {
            gap.first_batch = proved.first_missing(gap.first_batch);
            let is_open = gap.first_batch <= gap.last_batch;
            if !is_open && gap.is_first_gap_of_prover {
                // Extend retention after the proof gap closes, to give auditors time to replay the disputed batch.
                self.batch_ranges_in_grace_period.push((self.pruning_boundary.batch, newest_batch));
            }
            is_open
        });
    }

    /// Returns how far the batches retained for provers may be pruned, given that all batches up to `reached_batch` are
    /// proved and archived.
    fn latest_allowed_pruning_boundary(&self, reached_batch: u64) -> Option<FirstRetainedBatch> {
        let due_steps = self.deferred_pruning_boundaries.iter().rev().filter(|(batch, _)| *batch <= reached_batch);
        due_steps.map(|(_, step)| *step).find(|step| {
            !self.batch_ranges_in_grace_period.iter().any(|(first, last)| *first < step.batch && step.batch <= *last)
        })
    }

    /// Moves the start of the batches retained for provers forward to `boundary`. Also removes the pruned batches from
    /// the unproved ranges, because they can no longer be proved.
    fn advance_pruning_boundary(&mut self, boundary: FirstRetainedBatch) {
        assert!(boundary >= self.pruning_boundary, "pruned evidence does not come back");
        self.pruning_boundary = boundary;
        self.deferred_pruning_boundaries.retain(|(_, step)| *step > boundary);
        self.batch_ranges_in_grace_period.retain(|(first, _)| *first >= boundary.batch);
        self.gaps_by_prover.retain(|_, gap| {
            gap.first_batch = gap.first_batch.max(self.pruning_boundary.batch);
            gap.first_batch <= gap.last_batch
        });
    }
}

impl CoreMetadata {
    /// Returns the oldest batch that is still stored for provers. It may be older than the retained history.
    pub(super) fn evidence_pruning_boundary(&self) -> FirstRetainedBatch {
        self.evidence_retention
            .as_ref()
            .map_or(self.retained_history.beginning().into(), |evidence| evidence.pruning_boundary)
    }

    pub(super) fn proof_gaps(&self) -> impl Iterator<Item = (Party, ProofGap)> {
        self.evidence_retention.iter().flat_map(|evidence| &evidence.gaps_by_prover).map(|(key, gap)| (*key, *gap))
    }

    /// Starts retaining old batches for provers, when protocol version 10 is activated. Existing unproved ranges are
    /// estimated from each prover's progress, because reading all attestations would stall the log. Each such range
    /// extends to the prover's last attested batch.
    pub(super) fn activate_evidence_retention(&mut self) {
        if self.evidence_retention.is_some() || self.configuration.protocol < Protocol::PRUNING_WAITS {
            return;
        }
        let (boundary, provers) = (self.evidence_pruning_boundary(), &self.attestation_state.progress_by_prover);
        let has_provers = !self.configuration.provers.keys.is_empty();
        let gap = |(key, progress): (&Party, &ProverProgress)| {
            let first_batch =
                progress.first_unproved_batch().filter(|first| has_provers && *first >= boundary.batch)?;
            let is_refuted = progress.alarm.is_some() || progress.inconclusive_batch_count == 0;
            Some((
                *key,
                ProofGap {
                    first_batch,
                    last_batch: progress.last_attested_batch,
                    is_refuted,
                    is_first_gap_of_prover: true,
                },
            ))
        };
        self.evidence_retention = Some(EvidenceRetention {
            pruning_boundary: boundary,
            deferred_pruning_boundaries: VecDeque::new(),
            batch_ranges_in_grace_period: Vec::new(),
            first_attested_batch_by_prover: provers
                .iter()
                .map(|(key, progress)| (*key, progress.estimate_first_attested_batch()))
                .collect(),
            gaps_by_prover: provers.iter().filter_map(gap).collect(),
            last_batch_with_configured_provers: 0,
        });
    }

    /// Records that the start of the retained history advanced at `batch`. The older batches are deleted later, once
    /// neither the provers nor the archive need them.
    pub(super) fn defer_pruning(&mut self, batch: u64) {
        let Some(EvidenceRetention { deferred_pruning_boundaries: deferred_steps, .. }) = &mut self.evidence_retention
        else {
            return;
        };
        if deferred_steps.len() >= DEFERRED_PRUNING_BOUNDARIES_MAX {
            // Drop every second pruning step to bound the queue. This is safe, because skipping a step only retains
            // evidence for longer.
            *deferred_steps = deferred_steps.iter().copied().step_by(2).collect();
        }
        deferred_steps.push_back((batch, self.retained_history.beginning().into()));
        self.advance_evidence_boundary();
    }

    /// Records an accepted attestation, and allows pruning of the batches that provers no longer need.
    pub(super) fn record_attestation(&mut self, admitted: &AdmittedAttestation) {
        let AdmittedAttestation { prover, first_batch, last_batch, is_valid_proof: is_proof, .. } = *admitted;
        if let Some(coverage) =
            self.coverage.as_mut().filter(|_| is_proof && admitted.progress.first_unproved_batch().is_none())
        {
            coverage.add_proof(prover, first_batch..=last_batch);
        }
        if let Some(evidence) = &mut self.evidence_retention {
            let before = self.attestation_state.progress_by_prover.get(&prover);
            evidence.first_attested_batch_by_prover.entry(prover).or_insert(first_batch);
            if before.is_none() && first_batch >= evidence.pruning_boundary.batch {
                // Extend the retention of a new prover's backlog, because the prover may attest all of those batches
                // before it writes its first checkpoint.
                evidence.batch_ranges_in_grace_period.push((first_batch, self.commitments.head().batch));
            }
            if !is_proof && last_batch >= evidence.pruning_boundary.batch {
                let is_first = before.is_none_or(|before| before.first_unproved_batch().is_none());
                let first_batch = first_batch.max(evidence.pruning_boundary.batch);
                let new_gap = ProofGap { first_batch, last_batch, is_refuted: false, is_first_gap_of_prover: is_first };
                let gap = evidence.gaps_by_prover.entry(prover).or_insert(new_gap);
                gap.last_batch = last_batch;
                gap.is_refuted |= admitted.raised_alarm.is_some();
            }
        }
        self.attestation_state.record_attestation(admitted);
        self.advance_evidence_boundary();
    }

    /// Prunes the old batches that are retained for provers, as far as the attestations, the archive and the settings
    /// allow.
    pub(super) fn advance_evidence_boundary(&mut self) {
        self.update_coverage();
        let provers = &self.configuration.provers;
        if let Some(evidence) = &mut self.evidence_retention {
            let newest_batch = self.commitments.head().batch;
            let proved_batches = match &self.coverage {
                Some(coverage) => coverage.batches_proved_by_quorum.clone(),
                None => BatchSet::batches_with_quorum(
                    evidence.proved_ranges(&self.attestation_state.progress_by_prover).values(),
                    provers.required.into(),
                ),
            };
            evidence.close_gaps(&proved_batches, newest_batch);
            // Use `newest_batch + 1`, because a configuration change that removes the last prover takes effect before
            // its own batch is added.
            let last_batch_if_provers_removed = evidence.last_batch_with_configured_provers.min(newest_batch + 1);
            evidence.last_batch_with_configured_provers =
                if provers.keys.is_empty() { last_batch_if_provers_removed } else { u64::MAX };
        }
        let pruning_limit_batch = self
            .pruning_waits_for_provers()
            .then(|| self.attested_through_batch())
            .into_iter()
            .chain(self.pruning_limit_from_archive())
            .min();
        let Some(evidence) = &mut self.evidence_retention else { return };
        let next = pruning_limit_batch.map_or(Some(self.retained_history.beginning().into()), |batch| {
            evidence.latest_allowed_pruning_boundary(batch)
        });
        if let Some(next) = next {
            evidence.advance_pruning_boundary(next);
        }
    }

    fn pruning_waits_for_provers(&self) -> bool {
        // Continue to wait for one retention period after the last prover is removed, so that the operator has time to
        // add a replacement.
        let had_provers = self
            .evidence_retention
            .as_ref()
            .is_some_and(|it| it.last_batch_with_configured_provers >= self.retained_history.beginning().batch);
        (had_provers || self.expects_proofs())
            && !self.may_prune_unattested_batches
            && !is_injected(InjectedBug::UnattestedBatchesPruned)
    }

    /// Returns whether batches are expected to be proved: either a prover is configured, or some batches that a prover
    /// failed to prove still need proofs. The second case covers an operator who is replacing the only prover key.
    pub(super) fn expects_proofs(&self) -> bool {
        !self.configuration.provers.keys.is_empty() || self.proof_gaps().next().is_some()
    }

    fn first_retained_unattested_batch(&self) -> u64 {
        (self.attested_through_batch() + 1).max(self.evidence_pruning_boundary().batch)
    }
}

impl LedgerState {
    /// The first batch whose record and attestations are retained. It is never after [`Self::earliest_batch`].
    pub fn earliest_evidence_batch(&self) -> u64 {
        self.read_lock_memory_state().core_metadata.evidence_pruning_boundary().batch
    }

    /// Whether the operator or the governors have allowed pruning of unattested batches.
    pub fn may_prune_unattested_batches(&self) -> bool {
        self.read_lock_memory_state().core_metadata.may_prune_unattested_batches
    }

    /// The number of unattested batches that are retained beyond the retention period.
    pub fn batch_count_held_for_provers(&self) -> u64 {
        let core = &self.read_lock_memory_state().core_metadata;
        if core.pruning_waits_for_provers() {
            core.retained_history.beginning().batch.saturating_sub(core.first_retained_unattested_batch())
        } else {
            0
        }
    }

    /// The oldest retained batch that is waiting for proofs.
    pub fn oldest_unattested_batch(&self) -> Option<u64> {
        let core = &self.read_lock_memory_state().core_metadata;
        Some(core.first_batch_needing_proof(core.first_retained_unattested_batch()))
            .filter(|batch| core.expects_proofs() && *batch <= core.commitments.head().batch)
    }
}
