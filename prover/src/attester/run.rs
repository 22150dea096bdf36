//! Accumulates consecutive checked batches, and builds one attestation that covers all of them.

use std::collections::BTreeSet;

use crate::{ENCODER_VERSION, solver_version};
use checker::attestation::{ATTESTATION_VERSION, Findings, ProofStatistics, Versions};
use checker::{CHECKER_VERSION, Statement, Verdict};
use ledger::{ClusterId, Hash};

use super::batch_checker::CheckedBatch;

/// The number of checked batches that triggers an immediate attestation. It is below an attestation's limit, to leave
/// room for batches that are still being checked.
pub(crate) const UNATTESTED_BATCHES_MAX: usize = 256;
/// The number of accumulated pattern hashes (32 bytes each) that triggers an immediate attestation. The last batch may
/// take the total above this limit.
const UNATTESTED_PATTERNS_MAX: usize = 2_048;

/// Consecutive batches that have been checked but not yet attested.
#[derive(Default)]
pub(crate) struct UnattestedBatches {
    batches: Vec<CheckedBatch>,
    patterns: BTreeSet<Hash>,
}

impl UnattestedBatches {
    pub(crate) fn from_batch(checked: CheckedBatch) -> Self {
        let mut run = Self::default();
        run.add(checked);
        run
    }

    pub(crate) fn add(&mut self, mut checked: CheckedBatch) {
        self.patterns.append(&mut checked.patterns);
        self.batches.push(checked);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.batches.len() >= UNATTESTED_BATCHES_MAX || self.patterns.len() >= UNATTESTED_PATTERNS_MAX
    }

    pub(crate) fn take(&mut self) -> Self {
        std::mem::take(self)
    }

    pub(crate) fn log_times_ms(&self) -> Vec<u64> {
        self.batches.iter().map(|checked| checked.head.log_time.unix_millis()).collect()
    }

    /// Builds the unsigned content of an attestation for these batches. Returns `None` if there are no batches, or if a
    /// batch's record could not be decoded.
    pub(crate) fn into_findings(self, cluster: ClusterId, predecessor: Hash) -> Option<Findings> {
        let (first, last) = (self.batches.first()?, self.batches.last()?);
        let statement = Statement {
            version: ATTESTATION_VERSION,
            cluster,
            group: last.head.group,
            first_batch: first.head.batch,
            last_batch: last.head.batch,
            before: first.frontier_before,
            after: last.frontier_after,
            evidence: self.batches.iter().map(|checked| checked.evidence_digest).collect::<Option<_>>()?,
        };
        let mut statistics = ProofStatistics::default();
        self.batches.iter().for_each(|checked| statistics.add(&checked.statistics));
        let verdict = self.batches.iter().map(|checked| &checked.verdict).find(|verdict| !verdict.is_proved());
        let solver = solver_version().to_owned();
        Some(Findings {
            statement,
            verdict: verdict.cloned().unwrap_or(Verdict::Proved),
            versions: Versions { checker: CHECKER_VERSION, encoder: ENCODER_VERSION, solver },
            patterns: self.patterns.into_iter().collect(),
            statistics,
            predecessor,
        })
    }
}

/// Redacts a verdict's description for a private ledger. Attestations are public, and the description may contain
/// parties and amounts. The ids stay, because they are hashes.
pub(crate) fn redact_description(verdict: &mut Verdict) {
    const REDACTION_NOTICE: &str =
        "The ledger is private: the prover's log and `seriatim verify ledger` have the details";
    tracing::warn!(%verdict, "these details are omitted from the attestation because the ledger is private");
    match verdict {
        Verdict::Proved => {}
        Verdict::Refuted(counterexample) => REDACTION_NOTICE.clone_into(&mut counterexample.words),
        Verdict::Inconclusive(description) => REDACTION_NOTICE.clone_into(description),
    }
}

#[cfg(test)]
mod tests {
    use checker::{Counterexample, Invariant};

    use super::*;

    #[test]
    fn a_private_verdict_keeps_its_kind_and_transactions_but_no_amount() {
        let transaction = ledger::TransactionId::from_bytes([7; 32]);
        let refuted = Counterexample::new(Invariant::Conservation, "71234501 are missing").naming(transaction, None);
        for mut verdict in [Verdict::Refuted(Box::new(refuted)), Verdict::Inconclusive("71234501 units".to_owned())] {
            let (kind, was_named) =
                (std::mem::discriminant(&verdict), verdict.to_string().contains(&transaction.to_string()));
            redact_description(&mut verdict);
            assert!(!verdict.to_string().contains("71234501"), "{verdict}");
            assert_eq!(
                (std::mem::discriminant(&verdict), verdict.to_string().contains(&transaction.to_string())),
                (kind, was_named)
            );
        }
    }
}
