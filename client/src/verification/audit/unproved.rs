//! Decides whether a REFUTED or INCONCLUSIVE verdict has been superseded.
//!
//! A verdict is superseded if the audit replayed the batch, the required number of trusted provers proved the replayed
//! evidence, and the operator or the governors removed the key that signed the verdict. An invalid batch never reaches
//! this check, because its replay aborts the audit.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use checker::Verdict;
use futures::future::join_all;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use proto::convert::Consistency;

use super::AuditOptions;
use super::attestations::ReplayedHistory;
use crate::connection::client::{Client, Numbered};
use crate::transaction::text::visible_text;
use crate::verification::trust::Trust;

/// The timeout for the status request that asks a node for its configured provers.
const PROOF_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// An attestation with a REFUTED or INCONCLUSIVE verdict, together with the audit's own findings about its batches.
#[derive(Debug, Clone, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
#[non_exhaustive]
pub struct UnprovedVerdict {
    /// The attestation's sequence number on the ledger.
    pub attestation: u64,
    /// The prover key that signed the attestation.
    pub prover: Party,
    /// The first batch that the attestation covers.
    pub first_batch: u64,
    /// The last batch that the attestation covers.
    pub last_batch: u64,
    /// The verdict, with the prover's reason.
    pub verdict: Verdict,
    /// Whether the audit replayed all of the covered batches, and therefore found them valid.
    pub is_replayed: bool,
    /// Whether the required number of trusted provers proved the replayed evidence of all covered batches.
    pub is_proved_by_others: bool,
    /// Whether the prover saw different evidence than the audit, which points to a faulty node or checkpoint.
    pub has_different_evidence: bool,
    /// How the audit knows that the prover's key was removed, or `None` if no removal is known.
    pub removal: Option<ProverRemoval>,
}

/// How an audit knows that a prover's key was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
#[non_exhaustive]
pub enum ProverRemoval {
    /// The prover's key was removed by the batch with this number, which the audit replayed.
    Replayed(u64),
    /// The prover's key is not among the trust file's current provers, so it was removed after the audited range.
    TrustFile,
    /// The nodes agree that the prover's key is no longer configured, so it was removed after the audited range. Used
    /// only if the audit has no trust file.
    ReportedByNodes,
}

impl UnprovedVerdict {
    /// Evaluates an unproved attestation against the replay. `is_proved` returns whether enough trusted provers proved
    /// the replayed evidence of a batch.
    pub(super) fn from_attestation(
        numbered: &Numbered,
        history: &ReplayedHistory<'_>,
        is_proved: impl Fn(u64) -> bool,
    ) -> Self {
        let (prover, findings) = (numbered.attestation.prover, &numbered.attestation.findings);
        let statement = &findings.statement;
        let batches = || statement.first_batch..=statement.last_batch;
        let mut replayed_batches = history.batches.range(batches());
        let later_removal = history.current_provers.as_ref().filter(|(keys, _)| !keys.contains(&prover));
        let replayed_removal = history.removed_provers.0.get(&prover).map(|batch| ProverRemoval::Replayed(*batch));
        Self {
            attestation: numbered.number,
            prover,
            first_batch: statement.first_batch,
            last_batch: statement.last_batch,
            verdict: findings.verdict.clone(),
            is_replayed: batches().all(|batch| history.batches.contains_key(&batch)),
            is_proved_by_others: batches().all(is_proved),
            has_different_evidence: replayed_batches
                .any(|(batch, replayed_batch)| statement.evidence_of(*batch) != Some(replayed_batch.evidence)),
            removal: replayed_removal.or(later_removal.map(|(_, source)| *source)),
        }
    }

    pub(super) fn is_superseded(&self) -> bool {
        let is_approved = self.removal.is_some() || is_injected(InjectedBug::SupersededWithoutApproval);
        self.is_replayed && self.is_proved_by_others && is_approved
    }

    /// Returns a message that explains why this unproved verdict no longer applies, or which steps would supersede it.
    pub(super) fn explanation(&self) -> String {
        let Self { prover, first_batch, .. } = self;
        if !self.is_replayed {
            return "This audit did not replay the batches concerned. To check the verdict, audit a range that includes them"
                .to_owned();
        }
        let valid = format!("The replay found batch {first_batch} valid");
        let prove = format!(
            "have the required number of trusted provers prove the batch (start an upgraded prover with a new key and \
             `--succeeds {prover}`)"
        );
        let remove = format!("run `seriatim admin remove-prover {prover}`");
        let remedy = match (self.is_proved_by_others, self.removal) {
            (true, Some(ProverRemoval::Replayed(batch))) => {
                return format!("{valid}, trusted provers proved it, and the key was removed in batch {batch}");
            }
            (true, Some(_)) => {
                return format!("{valid}, trusted provers proved it, and the key was removed after the audited range");
            }
            (true, None) => remove,
            (false, Some(_)) => prove,
            (false, None) => format!("{prove}, then {remove}"),
        };
        format!("{valid}. To supersede the verdict, {remedy}. See docs/runbooks/proof-alarms.md")
    }
}

impl fmt::Display for UnprovedVerdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { attestation, prover, first_batch, .. } = self;
        let verdict = visible_text(&self.verdict.to_string()).into_owned();
        write!(formatter, "attestation {attestation} of prover {prover} reports batch {first_batch} as {verdict}. ")?;
        if self.has_different_evidence {
            formatter.write_str("That prover saw different evidence than this audit. ")?;
        }
        formatter.write_str(&self.explanation())
    }
}

impl Client {
    /// Returns the ledger's current provers and the source of the list: the trust file if `trust` is given, and
    /// otherwise the nodes.
    pub(super) async fn current_provers(
        &self,
        trust: Option<&Trust>,
        options: &AuditOptions,
    ) -> Option<(BTreeSet<Party>, ProverRemoval)> {
        match trust {
            Some(trust) => Some((trust.keys().provers.keys.clone(), ProverRemoval::TrustFile)),
            None => {
                self.fetch_configured_provers(options.nodes.required).await.zip(Some(ProverRemoval::ReportedByNodes))
            }
        }
    }

    /// Asks all nodes for their configured provers, and returns the union. Returns `None` if fewer than `quorum` nodes
    /// respond. `quorum` is capped at the client's number of endpoints.
    async fn fetch_configured_provers(&self, quorum: usize) -> Option<BTreeSet<Party>> {
        let nodes = self.each(PROOF_STATUS_TIMEOUT);
        let responses = join_all(nodes.iter().map(|node| node.proof_status(Consistency::Linearizable))).await;
        let statuses: Vec<_> = responses.into_iter().flatten().collect();
        let keys = statuses.iter().flat_map(|status| &status.provers).map(|prover| prover.key);
        (statuses.len() >= quorum.min(nodes.len()).max(1)).then(|| keys.collect())
    }
}
