//! Views of attestations and evidence.

use checker::attestation::ProofStatistics;
use checker::attestation::Versions;
use checker::{Attestation, Frontier};
use ledger::coverage::{BatchSet, ProofCoverage};
use proto::convert::{ProofStatus, ProverStatus};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{canonical_hex, to_strings, to_views, verdict_name};

/// The ledger's state before or after a range of batches.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Frontier)]
pub struct FrontierView {
    batch: u64,
    size: u64,
    log_root: String,
    unspent_digest: String,
    log_time_ms: u64,
    epoch: u64,
}

impl From<&Frontier> for FrontierView {
    fn from(frontier: &Frontier) -> Self {
        Self {
            batch: frontier.batch,
            size: frontier.next.get(),
            log_root: frontier.log_root.to_string(),
            unspent_digest: frontier.unspent.to_string(),
            log_time_ms: frontier.log_time.unix_millis(),
            epoch: frontier.epoch,
        }
    }
}

/// The versions of the checker, encoder and solver that produced a prover's verdict.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Versions)]
pub struct VersionsView {
    checker: u16,
    encoder: u16,
    solver: String,
}

impl From<&Versions> for VersionsView {
    fn from(versions: &Versions) -> Self {
        Self { checker: versions.checker, encoder: versions.encoder, solver: versions.solver.clone() }
    }
}

/// Statistics on the work that a prover did to reach its verdict.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Statistics)]
pub struct StatisticsView {
    transactions: u64,
    chunks: u64,
    components: u64,
    windows: u64,
    pattern_hits: u64,
    pattern_misses: u64,
    audits: u64,
    solver_checks: u64,
    solver_unknown: u64,
    undecided: u64,
    solver_us: u64,
    total_us: u64,
}

impl From<&ProofStatistics> for StatisticsView {
    fn from(statistics: &ProofStatistics) -> Self {
        Self {
            transactions: statistics.transactions,
            chunks: statistics.chunks,
            components: statistics.components,
            windows: statistics.windows,
            pattern_hits: statistics.pattern_hits,
            pattern_misses: statistics.pattern_misses,
            audits: statistics.audits,
            solver_checks: statistics.solver_checks,
            solver_unknown: statistics.solver_unknown,
            undecided: statistics.undecided,
            solver_us: statistics.solver_us,
            total_us: statistics.total_us,
        }
    }
}

/// A prover's signed verdict on a range of batches.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Attestation)]
pub struct AttestationView {
    number: u64,
    prover: String,
    hash: String,
    predecessor: String,
    /// The prover's verdict: `PROVED`, `REFUTED` or `INCONCLUSIVE`.
    verdict: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
    /// Whether the prover verified the signatures of all transactions in these batches.
    covers_signatures: bool,
    first_batch: u64,
    last_batch: u64,
    before: FrontierView,
    after: FrontierView,
    evidence: Vec<String>,
    versions: VersionsView,
    patterns: usize,
    statistics: StatisticsView,
    canonical: String,
}

impl AttestationView {
    /// Creates the view of an attestation with the given sequence number.
    #[must_use]
    pub fn new(number: u64, attestation: &Attestation) -> Self {
        let Attestation { findings, prover, .. } = attestation;
        Self {
            number,
            prover: prover.to_string(),
            hash: attestation.hash().to_string(),
            predecessor: findings.predecessor.to_string(),
            verdict: verdict_name(&findings.verdict),
            why: (!findings.verdict.is_proved()).then(|| findings.verdict.to_string()),
            covers_signatures: attestation.covers_signatures(),
            first_batch: findings.statement.first_batch,
            last_batch: findings.statement.last_batch,
            before: (&findings.statement.before).into(),
            after: (&findings.statement.after).into(),
            evidence: to_strings(&findings.statement.evidence),
            versions: (&findings.versions).into(),
            patterns: findings.patterns.len(),
            statistics: (&findings.statistics).into(),
            canonical: canonical_hex(attestation),
        }
    }
}

/// The attestations that cover one batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchAttestations)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct BatchAttestationsView {
    pub attestations: Vec<AttestationView>,
}

/// A page of attestations.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Attestations)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct AttestationsView {
    pub attestations: Vec<AttestationView>,
    /// The value of the `from` parameter that requests the next page, if there is a next page.
    pub next: Option<u64>,
}

/// The data that a prover needs to check one batch: the bundle, outcomes, consumed outputs and ledger head.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Evidence)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct EvidenceView {
    pub batch: u64,
    pub canonical: String,
}

/// A batch that a prover has refuted.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Alarm)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct AlarmView {
    pub batch: u64,
    pub words: String,
}

/// The progress of one prover.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Prover)]
pub struct ProverView {
    key: String,
    /// The hash of the prover's last attestation.
    last: Option<String>,
    number: u64,
    last_batch: u64,
    proved_batches: u64,
    inconclusive_batches: u64,
    alarm: Option<AlarmView>,
}

impl From<&ProverStatus> for ProverView {
    fn from(prover: &ProverStatus) -> Self {
        Self {
            key: prover.key.to_string(),
            last: prover.last.map(|hash| hash.to_string()),
            number: prover.number,
            last_batch: prover.last_batch,
            proved_batches: prover.proved,
            inconclusive_batches: prover.inconclusive,
            alarm: prover.alarm.clone().map(|(batch, message)| AlarmView { batch, words: message }),
        }
    }
}

/// A summary of how much of the ledger the provers have proved.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ProofStatus)]
pub struct ProofStatusView {
    attestations: u64,
    attested_batch: u64,
    required: u16,
    provers: Vec<ProverView>,
    /// The ranges of batches that were skipped or pruned without a proof. These gaps prevent `attested_batch` and
    /// pruning from advancing. The list is empty before protocol version 12.
    gaps: Vec<BatchRangeView>,
    /// Unproved batches that the operator or the governors have acknowledged.
    acknowledged_gaps: Vec<BatchRangeView>,
}

/// An inclusive range of batch numbers.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchRange)]
pub struct BatchRangeView {
    first_batch: u64,
    last_batch: u64,
}

/// Converts a set of batches to a list of contiguous ranges.
#[must_use]
pub fn to_batch_range_views(batches: &BatchSet) -> Vec<BatchRangeView> {
    batches.ranges().map(|range| BatchRangeView { first_batch: *range.start(), last_batch: *range.end() }).collect()
}

impl ProofStatusView {
    /// Creates the view from the provers' progress and the ledger's proof gaps.
    #[must_use]
    pub fn new(status: &ProofStatus, coverage: &ProofCoverage) -> Self {
        Self {
            gaps: to_batch_range_views(&coverage.proof_gaps),
            acknowledged_gaps: to_batch_range_views(&coverage.acknowledged_gaps),
            attestations: status.attestations,
            attested_batch: status.attested_batch,
            required: status.required,
            provers: to_views(&status.provers),
        }
    }
}
