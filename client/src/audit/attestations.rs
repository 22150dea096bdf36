//! Compares attestations with the batches that were replayed.

use std::collections::{BTreeMap, BTreeSet};

use checker::attestation::{BATCHES_MAX, agreed};
use checker::{Attestation, Verdict};
use ledger::{Hash, Party};
use proto::Problem;

use super::evidence::EvidenceReader;
use super::{Audit, AuditOptions, DismissedProvers, Replayed, compare};
use crate::client::{Client, Numbered};
use crate::trust::Trust;

/// What one node's attestations say about the range of an audit.
pub(super) struct AttestedRange {
    /// Only the fields about attestations are set.
    pub(super) audit: Audit,
    /// The attested batches whose attestations cover signatures.
    pub(super) with_signatures: u64,
}

impl AttestedRange {
    fn is_complete(&self) -> bool {
        self.audit.problems.is_empty() && self.audit.missing_batches == 0
    }
}

impl Client {
    /// Checks the attestations from the number `from` on. If they fall short, a node may have spoiled or withheld some, so those of
    /// the other nodes are tried. These have to include all that trusted provers did sign: no node can hide a finding that way.
    pub(super) async fn audit_attestations(
        &self,
        options: &AuditOptions,
        (from, last_batch): (u64, u64),
        batches: (&BTreeMap<u64, Replayed>, &DismissedProvers, Option<&Trust>),
        reader: &mut EvidenceReader<'_>,
    ) -> Result<AttestedRange, Problem> {
        let first = self.at_any_node(|| self.attestations(from), |_| true).await?;
        let source = self.endpoint_in_use();
        let found = check_attestations(options, last_batch, &first, batches);
        if found.is_complete() || options.provers.is_empty() {
            return Ok(found);
        }
        let genuine = |all: &[Numbered]| -> BTreeSet<Hash> {
            let all = all.iter().map(|it| &it.attestation).filter(|it| it.findings.statement.first_batch <= last_batch);
            all.filter(|it| it.verify_signature(&options.provers).is_ok()).map(Attestation::hash).collect()
        };
        for _ in 1..self.endpoints() {
            self.leave_endpoint(self.endpoint());
            let Ok(other) = self.attestations(from).await else { continue };
            let better = check_attestations(options, last_batch, &other, batches);
            if !better.is_complete() || !genuine(&first).is_subset(&genuine(&other)) {
                continue;
            }
            // a node that only lacks the newest ones is behind, and one that has more old ones has pruned later
            let begins = first.first().map_or(0, |it| it.number).max(other.first().map_or(0, |it| it.number));
            let [theirs, right] = [&first, &other].map(|all| all.iter().skip_while(move |it| it.number < begins));
            if let Some((_, right)) = theirs.zip(right).find(|(theirs, right)| theirs != right) {
                let other = self.endpoint_name();
                let what = format!("it withholds or corrupts attestation {}, which {other} serves", right.number);
                reader.note_lie(source, right.attestation.findings.statement.first_batch, what);
            }
            return Ok(better);
        }
        Ok(found)
    }
}

fn check_attestations(
    options: &AuditOptions,
    last_batch: u64,
    attestations: &[Numbered],
    (replayed, dismissed, trust): (&BTreeMap<u64, Replayed>, &DismissedProvers, Option<&Trust>),
) -> AttestedRange {
    let (mut audit, mut with_signatures) = (Audit::default(), 0);
    let mut chains: BTreeMap<Party, Vec<&Attestation>> = BTreeMap::new();
    for Numbered { number, attestation } in attestations {
        if !options.provers.contains(&attestation.prover) {
            continue;
        }
        let signed = attestation.verify_signature(&options.provers).map_err(|fault| fault.to_string());
        if let Err(reason) = signed.and_then(|()| dismissed.permit(attestation)) {
            audit.problems.push(format!("attestation {number} cannot be trusted: {reason}"));
            continue;
        }
        if trust.is_some_and(|trust| !trust.trusts_prover(&attestation.prover, &attestation.findings.statement.after)) {
            audit
                .problems
                .push(format!("attestation {number} cannot be trusted: its prover was retired before its last batch"));
            continue;
        }
        audit.attestations += 1;
        match &attestation.findings.verdict {
            Verdict::Proved => {}
            Verdict::Refuted(_) => audit.refuted += 1,
            Verdict::Inconclusive(_) => audit.inconclusive += 1,
        }
        audit.statistics.add(&attestation.findings.statistics);
        let first_replayed = replayed.first_key_value().map_or(options.first_batch, |(batch, _)| *batch);
        if (first_replayed..=last_batch).contains(&attestation.findings.statement.last_batch)
            && let Err(reason) = compare(attestation, replayed)
        {
            audit.problems.push(format!("attestation {number} does not hold: {reason}"));
        }
        chains.entry(attestation.prover).or_default().push(attestation);
    }
    audit.problems.extend(chains.iter().filter_map(|(prover, chain)| chain_problem(prover, chain)));
    let mut by_end: BTreeMap<u64, Vec<&Attestation>> = BTreeMap::new();
    for attestation in chains.into_values().flatten() {
        by_end.entry(attestation.findings.statement.last_batch).or_default().push(attestation);
    }
    // no attestation covers more batches than this
    let span_max = u64::try_from(BATCHES_MAX).unwrap_or(u64::MAX);
    for batch in options.first_batch..=last_batch {
        let about = by_end.range(batch..batch.saturating_add(span_max)).flat_map(|(_, found)| found.iter().copied());
        let (provers, evidence) = agreed(batch, about.clone());
        let of_epoch = trust.zip(replayed.get(&batch)).map(|(trust, here)| trust.provers_required(here.after.epoch));
        let required = options.required.max(of_epoch.unwrap_or(1));
        match replayed.get(&batch) {
            Some(here) if provers >= required && evidence == Some(here.evidence) => {
                audit.attested_batches += 1;
                audit.attested_transactions += here.transactions;
                let (provers, evidence) = agreed(batch, about.filter(|it| it.covers_signatures()));
                with_signatures += u64::from(provers >= required && evidence == Some(here.evidence));
            }
            Some(_) if required == 0 => {}
            Some(_) | None => audit.missing_batches += 1,
        }
    }
    AttestedRange { audit, with_signatures }
}

/// Checks that a prover's attestations form a chain, whatever their verdicts. Returns what is wrong.
fn chain_problem(prover: &Party, chain: &[&Attestation]) -> Option<String> {
    let first = &chain.first()?.findings;
    if first.statement.first_batch == 1 && first.predecessor != Attestation::NONE {
        return Some(format!("the chain of prover {prover} begins with batch 1, but refers to a predecessor"));
    }
    let (mut before, mut predecessor) = (&first.statement.before, first.predecessor);
    for attestation in chain {
        if let Err(fault) = attestation.verify_link(before, predecessor) {
            return Some(format!("the chain of prover {prover} is broken: {fault}"));
        }
        (before, predecessor) = (&attestation.findings.statement.after, attestation.hash());
    }
    None
}
