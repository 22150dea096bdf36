//! Finds the batches that a prover reported as REFUTED or INCONCLUSIVE, and that a new key therefore has to prove.
//!
//! Before protocol 12, a prover key that starts after an unproved batch can never go back to prove it. The proof status
//! omits removed keys, so unproved batches are found by reading the retained attestations.

use std::collections::BTreeMap;

use checker::{Statement, Verdict};
use client::{Client, Numbered};
use ledger::Party;
use ledger::coverage::BatchSet;
use proto::Problem;

/// A summary of the ledger's attestations. Its size depends only on the number of keys and unproved batches.
#[derive(Debug, Default)]
pub(super) struct VerdictIndex {
    /// The number of the last attestation that was read.
    last_read_attestation_number: u64,
    /// The first batch that the ledger retains.
    pub(super) earliest_retained_batch: u64,
    verdicts_by_prover: BTreeMap<Party, ProverVerdicts>,
}

/// The batches that one prover key has attested, grouped by verdict and sorted in ascending order.
#[derive(Debug, Default)]
pub(super) struct ProverVerdicts {
    proved_batches: BatchSet,
    pub(super) refuted_batches: Vec<u64>,
    pub(super) inconclusive_batches: Vec<u64>,
    pub(super) last_batch: u64,
}

impl VerdictIndex {
    /// Reads the attestations that were added since the last call.
    pub(super) async fn update(&mut self, client: &Client) -> Result<(), Problem> {
        client
            .for_each_attestation(self.last_read_attestation_number.saturating_add(1), |found| self.add(&found))
            .await?;
        self.earliest_retained_batch = match client.attestations_of(1).await {
            Ok(_) => 1,
            Err(problem) => problem.earliest_batch.ok_or(problem)?,
        };
        Ok(())
    }

    fn add(&mut self, Numbered { number, attestation }: &Numbered) {
        self.last_read_attestation_number = *number;
        let verdict = &attestation.findings.verdict;
        if !verdict.is_proved() && attestation.verify_signature(&[attestation.prover]).is_err() {
            return;
        }
        let Statement { first_batch, last_batch, .. } = attestation.findings.statement;
        let key = self.verdicts_by_prover.entry(attestation.prover).or_default();
        key.last_batch = key.last_batch.max(last_batch);
        match verdict {
            Verdict::Proved => key.proved_batches.insert(first_batch..=last_batch),
            Verdict::Refuted(_) => key.refuted_batches.extend(first_batch..=last_batch),
            Verdict::Inconclusive(_) => key.inconclusive_batches.extend(first_batch..=last_batch),
        }
    }

    /// The last batch that has the required number of proofs; 0 if the retained attestations show none.
    pub(super) fn last_proved_batch(&self, required: u16) -> u64 {
        BatchSet::batches_with_quorum(self.verdicts_by_prover.values().map(|key| &key.proved_batches), required.into())
            .last()
            .unwrap_or(0)
    }

    pub(super) fn verdicts_of(&self, key: &Party) -> Option<&ProverVerdicts> {
        self.verdicts_by_prover.get(key)
    }

    /// Returns the retained batches that a new prover key must prove, in ascending order. A batch is included if
    /// `predecessor` failed to prove it, or if another key failed and the batch has fewer than `required` proofs.
    /// Batches that `predecessor` proved are left to other provers, so that one prover does not count twice.
    pub(super) fn batches_to_prove(&self, predecessor: Option<&Party>, required: u16) -> Vec<u64> {
        let predecessor_verdicts = predecessor.and_then(|key| self.verdicts_of(key));
        let needs_proof = |batch: u64| {
            let proofs = self.verdicts_by_prover.values().filter(|key| key.proved_batches.contains(batch)).count();
            proofs < usize::from(required.max(1))
                && !predecessor_verdicts.is_some_and(|key| key.proved_batches.contains(batch))
        };
        let mut gaps = Vec::new();
        for (key, verdicts) in &self.verdicts_by_prover {
            let unproved_batches = verdicts.refuted_batches.iter().chain(&verdicts.inconclusive_batches).copied();
            let retained_batches = unproved_batches.filter(|batch| *batch >= self.earliest_retained_batch);
            gaps.extend(retained_batches.filter(|batch| predecessor == Some(key) || needs_proof(*batch)));
        }
        gaps.sort_unstable();
        gaps.dedup();
        gaps
    }
}
