//! Retains batches as evidence for provers after they have been pruned from the ledger's history, from protocol 10 on.
//!
//! The beginning of history decides outcomes, so it must follow from the batches alone and cannot wait for attestations. Evidence
//! (batch records, their heads and Merkle tiles, and attestations) therefore has a second replicated boundary. That boundary is where
//! history began when the last attested batch was applied, because a prover that crashes resumes from an earlier checkpoint.
//! If pruning waits for the archive, the last archived batch limits the boundary in the same way.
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
use super::{CoreRow, LedgerState};

/// The maximum number of deferred pruning steps, which covers eight retention periods. In a longer outage, neighbouring
/// steps are merged.
const DEFERRED_STEPS_MAX: usize = 256;

/// The boundary before which evidence is pruned, and the state that holds that boundary back.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct EvidenceRetention {
    boundary: FirstRetainedBatch,
    /// Deferred pruning steps, oldest first. Each pairs the batch that advanced the start of history with the new
    /// start.
    deferred_steps: VecDeque<(u64, FirstRetainedBatch)>,
    /// Ranges of batches (first and last) that are pruned only as a whole. Each ends with the batch that was newest when the range
    /// was added, so its batches get one more retention period.
    grace_ranges: Vec<(u64, u64)>,
    /// The first batch that each key has attested.
    first_batches: BTreeMap<Party, u64>,
    /// The open gaps, by the key that reported them. Removing a key does not close its gap.
    gaps: BTreeMap<Party, ProofGap>,
    /// The last batch for which a prover was configured: `u64::MAX` while there is one, and 0 if there has been none.
    last_batch_with_provers: u64,
}

/// Retained batches that a prover failed to prove, and that the required number of other keys have not proved either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct ProofGap {
    /// The first batch that still needs proofs.
    pub first_batch: u64,
    /// The last batch that still needs proofs.
    pub last_batch: u64,
    /// Whether the prover reported an error, and not only inconclusive verdicts.
    pub is_refuted: bool,
    /// Whether this is the key's first gap. Only the first gap gets a grace period, so that a faulty spare prover
    /// cannot postpone pruning for ever.
    is_first: bool,
}

impl EvidenceRetention {
    /// Returns whether the evidence boundary, the deferred steps and `history` are in ascending order.
    pub(super) fn is_consistent_with(&self, history: FirstRetainedBatch) -> bool {
        [self.boundary]
            .into_iter()
            .chain(self.deferred_steps.iter().map(|(_, step)| *step))
            .chain([history])
            .is_sorted()
    }

    /// Returns the batches that each key has proved, which before protocol 12 always form a single range.
    pub(super) fn proved_ranges(&self, provers: &BTreeMap<Party, ProverProgress>) -> BTreeMap<Party, BatchSet> {
        let range = |(key, first): (&Party, &u64)| Some((*key, (*first..=provers.get(key)?.proved_batch).into()));
        self.first_batches.iter().filter_map(range).collect()
    }

    /// Moves each gap past the batches that enough keys have proved. Proofs of removed keys count, as they do in an audit.
    fn close_gaps(&mut self, proved: &BatchSet, newest_batch: u64) {
        self.gaps.retain(|_, gap| {
            gap.first_batch = proved.first_missing(gap.first_batch);
            let is_open = gap.first_batch <= gap.last_batch;
            if !is_open && gap.is_first {
                // auditors need time to replay the disputed batch
                self.grace_ranges.push((self.boundary.batch, newest_batch));
            }
            is_open
        });
    }

    /// The latest deferred step that is allowed once this batch is attested and archived.
    fn step_allowed_by(&self, reached_batch: u64) -> Option<FirstRetainedBatch> {
        let due = self.deferred_steps.iter().rev().filter(|(batch, _)| *batch <= reached_batch);
        due.map(|(_, step)| *step)
            .find(|step| !self.grace_ranges.iter().any(|(first, last)| *first < step.batch && step.batch <= *last))
    }

    /// Moves the boundary, and drops the pruned parts of the gaps, which can never be proved.
    fn advance_boundary(&mut self, boundary: FirstRetainedBatch) {
        assert!(boundary >= self.boundary, "pruned evidence does not come back");
        self.boundary = boundary;
        self.deferred_steps.retain(|(_, step)| *step > boundary);
        self.grace_ranges.retain(|(first, _)| *first >= boundary.batch);
        self.gaps.retain(|_, gap| {
            gap.first_batch = gap.first_batch.max(self.boundary.batch);
            gap.first_batch <= gap.last_batch
        });
    }
}

impl CoreRow {
    /// The first batch whose evidence is retained.
    pub(super) fn evidence_boundary(&self) -> FirstRetainedBatch {
        self.evidence.as_ref().map_or(self.history.beginning().into(), |evidence| evidence.boundary)
    }

    pub(super) fn proof_gaps(&self) -> impl Iterator<Item = (Party, ProofGap)> {
        self.evidence.iter().flat_map(|evidence| &evidence.gaps).map(|(key, gap)| (*key, *gap))
    }

    /// Starts to retain evidence when protocol 10 is activated. Earlier gaps are derived from the provers' progress, because reading
    /// all attestations would stall the log. Such a gap extends to its key's last attestation.
    pub(super) fn activate_evidence_retention(&mut self) {
        if self.evidence.is_some() || self.configuration.protocol < Protocol::PRUNING_WAITS {
            return;
        }
        let (boundary, provers) = (self.evidence_boundary(), &self.proofs.provers);
        let has_provers = !self.configuration.provers.keys.is_empty();
        let gap = |(key, progress): (&Party, &ProverProgress)| {
            let first_batch = progress.first_unproved().filter(|first| has_provers && *first >= boundary.batch)?;
            let is_refuted = progress.alarm.is_some() || progress.inconclusive == 0;
            Some((*key, ProofGap { first_batch, last_batch: progress.last_batch, is_refuted, is_first: true }))
        };
        self.evidence = Some(EvidenceRetention {
            boundary,
            deferred_steps: VecDeque::new(),
            grace_ranges: Vec::new(),
            first_batches: provers.iter().map(|(key, progress)| (*key, progress.first_batch_upper_bound())).collect(),
            gaps: provers.iter().filter_map(gap).collect(),
            last_batch_with_provers: 0,
        });
    }

    /// Records that this batch has moved the beginning of history.
    pub(super) fn defer_pruning(&mut self, batch: u64) {
        let Some(EvidenceRetention { deferred_steps, .. }) = &mut self.evidence else { return };
        if deferred_steps.len() >= DEFERRED_STEPS_MAX {
            // leaving out a step only retains evidence for longer
            *deferred_steps = deferred_steps.iter().copied().step_by(2).collect();
        }
        deferred_steps.push_back((batch, self.history.beginning().into()));
        self.release_evidence();
    }

    /// Records an admitted attestation, and releases the evidence that is no longer needed.
    pub(super) fn record_attestation(&mut self, admitted: &AdmittedAttestation) {
        let AdmittedAttestation { prover, first_batch, last_batch, is_proof, .. } = *admitted;
        if let Some(coverage) =
            self.coverage.as_mut().filter(|_| is_proof && admitted.progress.first_unproved().is_none())
        {
            coverage.add_proof(prover, first_batch..=last_batch);
        }
        if let Some(evidence) = &mut self.evidence {
            let before = self.proofs.provers.get(&prover);
            evidence.first_batches.entry(prover).or_insert(first_batch);
            if before.is_none() && first_batch >= evidence.boundary.batch {
                // a new prover may get through its whole backlog before it writes a checkpoint
                evidence.grace_ranges.push((first_batch, self.commitments.head().batch));
            }
            if !is_proof && last_batch >= evidence.boundary.batch {
                let is_first = before.is_none_or(|before| before.first_unproved().is_none());
                let first_batch = first_batch.max(evidence.boundary.batch);
                let opened = ProofGap { first_batch, last_batch, is_refuted: false, is_first };
                let gap = evidence.gaps.entry(prover).or_insert(opened);
                gap.last_batch = last_batch;
                gap.is_refuted |= admitted.raised_alarm.is_some();
            }
        }
        self.proofs.record(admitted);
        self.release_evidence();
    }

    /// Moves the evidence boundary as far as the attestations, the archive and the settings allow.
    pub(super) fn release_evidence(&mut self) {
        self.update_coverage();
        let provers = &self.configuration.provers;
        if let Some(evidence) = &mut self.evidence {
            let newest_batch = self.commitments.head().batch;
            let proved = match &self.coverage {
                Some(coverage) => coverage.proved.clone(),
                None => {
                    BatchSet::quorum(evidence.proved_ranges(&self.proofs.provers).values(), provers.required.into())
                }
            };
            evidence.close_gaps(&proved, newest_batch);
            // a configuration change is activated before its batch is added
            let if_removed = evidence.last_batch_with_provers.min(newest_batch + 1);
            evidence.last_batch_with_provers = if provers.keys.is_empty() { if_removed } else { u64::MAX };
        }
        let awaited = self
            .waits_for_provers()
            .then(|| self.attested_batch())
            .into_iter()
            .chain(self.awaited_archive_batch())
            .min();
        let Some(evidence) = &mut self.evidence else { return };
        let next = awaited.map_or(Some(self.history.beginning().into()), |batch| evidence.step_allowed_by(batch));
        if let Some(next) = next {
            evidence.advance_boundary(next);
        }
    }

    fn waits_for_provers(&self) -> bool {
        // an operator who removes the last key has one retention period to add its replacement
        let had_provers =
            self.evidence.as_ref().is_some_and(|it| it.last_batch_with_provers >= self.history.beginning().batch);
        (had_provers || self.expects_proofs()) && !self.prunes_unattested && !is_injected(InjectedBug::UnattestedPruned)
    }

    /// Returns whether the ledger has provers or an open proof gap. An open gap counts even without provers, because
    /// the operator may be replacing the only key.
    pub(super) fn expects_proofs(&self) -> bool {
        !self.configuration.provers.keys.is_empty() || self.proof_gaps().next().is_some()
    }

    fn first_unattested_retained(&self) -> u64 {
        (self.attested_batch() + 1).max(self.evidence_boundary().batch)
    }
}

impl LedgerState {
    /// The first batch whose record and attestations are retained. It is never after [`Self::earliest_batch`].
    pub fn earliest_evidence_batch(&self) -> u64 {
        self.read().core.evidence_boundary().batch
    }

    /// Whether the operator or the governors have allowed pruning of unattested batches.
    pub fn prunes_unattested(&self) -> bool {
        self.read().core.prunes_unattested
    }

    /// The number of unattested batches that are retained beyond the retention period.
    pub fn batches_held_for_provers(&self) -> u64 {
        let core = &self.read().core;
        if core.waits_for_provers() {
            core.history.beginning().batch.saturating_sub(core.first_unattested_retained())
        } else {
            0
        }
    }

    /// The oldest retained batch that is waiting for proofs.
    pub fn oldest_unattested(&self) -> Option<u64> {
        let core = &self.read().core;
        Some(core.first_batch_needing_proof(core.first_unattested_retained()))
            .filter(|batch| core.expects_proofs() && *batch <= core.commitments.head().batch)
    }
}
