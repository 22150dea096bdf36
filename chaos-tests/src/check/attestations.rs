//! Invariant 11: compares a prover's attestation of every batch with a replay of the evidence.

use std::time::Duration;

use checker::Replay;
use checker::attestation::Findings;
use client::{AuditFault, AuditOptions, Client, Consistency, Numbered, TrustedNodes};
use ledger::{Head, Party};
use proto::Problem;
use tokio::time::{Instant, sleep};

use super::{CheckResults, Property};

/// How long a prover may take to catch up once all faults are over.
const PROOF_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks that one of `provers` attested every batch, and that the attestations match a replay of the node's evidence.
/// If the ledger has pruned its first batches, the audit resumes from `start`.
pub async fn check(node: &Client, name: &str, provers: &[Party], start: Option<Replay>) -> CheckResults {
    let mut findings = CheckResults::default();
    if let Err(fault) = audit(node, name, provers, start, &mut findings).await {
        let message = format!("{name}: {fault:#}");
        match fault.downcast_ref() {
            Some(AuditFault::Record { .. } | AuditFault::Refuted { .. }) => {
                findings.record_violation(Property::Attestations, message)
            }
            Some(AuditFault::Problem(_)) | None => findings.record_undecided(Property::Attestations, message),
        }
    }
    findings
}

/// Checks that every batch is attested, and that the final state of each retained attestation matches its head in
/// `heads`, which must be in ascending order. Unlike [`check`], this function replays no evidence, so it works on a
/// pruned ledger.
pub async fn check_heads(node: &Client, name: &str, heads: &[Head]) -> CheckResults {
    let mut findings = CheckResults::default();
    if let Err(fault) = compare_with_heads(node, heads, &mut findings).await {
        findings.record_undecided(Property::Attestations, format!("{name}: {fault:#}"));
    }
    findings
}

async fn compare_with_heads(node: &Client, heads: &[Head], findings: &mut CheckResults) -> anyhow::Result<()> {
    let status = node.proof_status(Consistency::Linearizable).await?;
    for (batch, alarm) in status.provers.into_iter().filter_map(|prover| prover.alarm) {
        findings
            .record_violation(Property::Attestations, format!("a prover raised an alarm at batch {batch}: {alarm}"));
    }
    let (attested, last) = (status.attested_batch, heads.last().map_or(0, |head| head.batch));
    anyhow::ensure!(
        attested >= last,
        "only {attested} of {last} batches are attested. Check the provers, or raise --wait"
    );
    let head_of = |batch: u64| heads.get(heads.partition_point(|head| head.batch < batch));
    let mut next = 0;
    while let Some(&Head { batch, .. }) = head_of(next) {
        next = batch + 1;
        let attestations = match node.attestations_of(batch).await {
            Err(Problem { earliest_batch: Some(earliest), .. }) => {
                next = next.max(earliest);
                continue;
            }
            attestations => attestations?,
        };
        anyhow::ensure!(!attestations.is_empty(), "batch {batch} has no attestation");
        for Numbered { number, attestation } in attestations {
            findings.count_checks(Property::Attestations, 1);
            let Findings { statement, verdict, .. } = &attestation.findings;
            let end = head_of(statement.last_batch).filter(|head| head.batch == statement.last_batch);
            next = next.max(statement.last_batch.saturating_add(1));
            if let Err(fault) = attestation.verify_signature(&[attestation.prover]) {
                findings.record_violation(Property::Attestations, format!("attestation {number} is invalid: {fault}"));
            } else if !verdict.is_proved() {
                findings.record_undecided(
                    Property::Attestations,
                    format!("attestation {number} has the verdict {verdict}"),
                );
            } else if let Some(end) = end.filter(|end| !statement.after.agrees_with(end)) {
                findings.record_violation(
                    Property::Attestations,
                    format!("attestation {number} does not match the head of batch {}", end.batch),
                );
            }
        }
    }
    Ok(())
}

/// Checks that an audit detects the false attestations of a Byzantine prover, even when it trusts only that prover.
pub async fn check_byzantine_prover(node: &Client, name: &str, prover: Party) -> CheckResults {
    let mut findings = CheckResults::default();
    let audited = async {
        let (audit, _) = node.audit(&audit_options(node, &[prover], 1, None).await?, None, |_, _| {}).await?;
        anyhow::Ok(audit)
    };
    match audited.await {
        Ok(audit) => {
            findings.count_checks(Property::Attestations, usize::try_from(audit.attestations).unwrap_or_default());
            if !audit.problems.iter().any(|problem| problem.contains("does not hold")) {
                let message = format!("{name}: the audit did not detect {} false attestations", audit.attestations);
                findings.record_violation(Property::Attestations, message);
            }
        }
        Err(fault) => findings.record_violation(Property::Attestations, format!("{name}: {fault:#}")),
    }
    findings
}

/// Returns the options for an audit that trusts `provers`. The audit runs from `first_batch` to `last_batch`, or to the
/// end of the log if `last_batch` is `None`.
async fn audit_options(
    node: &Client,
    provers: &[Party],
    first_batch: u64,
    last_batch: Option<u64>,
) -> anyhow::Result<AuditOptions> {
    let cluster = node.fetch_cluster().await?;
    Ok(AuditOptions {
        nodes: TrustedNodes::named_by(&cluster, 1),
        provers: provers.to_vec(),
        required: 1,
        first_batch,
        last_batch,
    })
}

async fn audit(
    node: &Client,
    name: &str,
    provers: &[Party],
    start: Option<Replay>,
    findings: &mut CheckResults,
) -> anyhow::Result<()> {
    let (newest, timed_out) = await_proofs(node, findings).await?;
    // Audit only up to batch `newest`, because the provers have had no time to prove later batches.
    let last = newest.min(node.head(Consistency::Linearizable).await?.head.batch);
    let first = start.as_ref().map_or(0, |replay| replay.frontier().batch) + 1;
    if first > last {
        return Ok(());
    }
    let (audit, _) = node.audit(&audit_options(node, provers, first, Some(last)).await?, start, |_, _| {}).await?;
    findings.count_checks(Property::Attestations, usize::try_from(audit.attested_batches)?);
    let mut problems = audit.problems;
    if !audit.signed {
        problems.push("no head signed by the node covers the end of the replay".to_owned());
    }
    if audit.missing_batches > 0 {
        let message = format!("{} batches are not attested", audit.missing_batches);
        if timed_out {
            findings.record_undecided(Property::Attestations, format!("{name}: {message}"));
        } else {
            problems.push(message);
        }
    }
    if audit.refuted > 0 || audit.inconclusive > 0 {
        problems.push(format!(
            "{} attestations have the verdict refuted, and {} inconclusive",
            audit.refuted, audit.inconclusive
        ));
    }
    for problem in problems {
        findings.record_violation(Property::Attestations, format!("{name}: {problem}"));
    }
    Ok(())
}

/// Waits until every existing batch is attested. Returns the newest batch number, and whether the wait timed out.
async fn await_proofs(node: &Client, findings: &mut CheckResults) -> anyhow::Result<(u64, bool)> {
    let deadline = Instant::now() + PROOF_TIMEOUT;
    let newest = node.position(Consistency::Linearizable).await?.batch;
    loop {
        let status = node.proof_status(Consistency::Linearizable).await?;
        if status.attested_batch >= newest {
            return Ok((newest, false));
        }
        if Instant::now() > deadline {
            let message =
                format!("after {PROOF_TIMEOUT:?}, only {} of {newest} batches are attested", status.attested_batch);
            findings.record_violation(Property::Recovery, message);
            return Ok((newest, true));
        }
        sleep(Duration::from_millis(200)).await;
    }
}
