//! Compares attestations with the batches that were replayed.

use std::collections::{BTreeMap, BTreeSet};

use checker::attestation::{BATCHES_PER_ATTESTATION_MAX, count_agreeing_provers};
use checker::{Attestation, Verdict};
use ledger::coverage::BatchSet;
use ledger::{Hash, Party};
use proto::Problem;
use seams::saturating;

use super::evidence::EvidenceReader;
use super::{Audit, AuditOptions, DismissedProvers, ProverRemoval, Replayed, UnprovedVerdict, compare};
use crate::connection::client::{Client, Numbered};
use crate::transaction::text::visible_text;
use crate::verification::trust::Trust;

/// The results of an audit's replay, against which attestations are checked.
pub(super) struct ReplayedHistory<'a> {
    pub(super) batches: &'a BTreeMap<u64, Replayed>,
    pub(super) removed_provers: &'a DismissedProvers,
    pub(super) trust: Option<&'a Trust>,
    /// Whether the ledger has batches after the audited range. Those batches may remove provers.
    pub(super) has_later_batches: bool,
    /// The ledger's current provers, and the source of that list (the trust file or the nodes). The list is looked up
    /// only to check whether the prover of a REFUTED or INCONCLUSIVE verdict has since been removed.
    pub(super) current_provers: Option<(BTreeSet<Party>, ProverRemoval)>,
    /// For an archive audit, which works in segments (ranges of batches), the last batch of the current segment.
    /// Attestations that end after this batch are reported with a later segment.
    pub(super) segment_last_batch: Option<u64>,
}

impl ReplayedHistory<'_> {
    fn should_report(&self, attestation: &Attestation) -> bool {
        self.segment_last_batch.is_none_or(|end| attestation.findings.statement.last_batch <= end)
    }
}

/// The result of checking the attestations that one node or archive provides for the audited batches.
pub(super) struct AttestationResults {
    /// A partial audit summary, in which only the attestation fields are set.
    pub(super) partial_audit_summary: Audit,
    /// The number of attested batches whose attestations also cover signatures.
    pub(super) batch_count_with_attested_signatures: u64,
    pub(super) superseded_verdicts: Vec<UnprovedVerdict>,
    pub(super) unresolved_verdicts: Vec<UnprovedVerdict>,
    pub(super) unattested_batches: BatchSet,
}

impl AttestationResults {
    fn is_fully_attested(&self) -> bool {
        self.partial_audit_summary.problems.is_empty() && self.partial_audit_summary.missing_batches == 0
    }
}

impl Client {
    /// Fetches and checks the attestations, starting at attestation number `from`.
    ///
    /// If the list is invalid or incomplete, the serving node may be faulty, so the other nodes are tried. Another
    /// node's list is accepted only if it includes every validly signed attestation of the first list, so that no node
    /// can hide a verdict.
    pub(super) async fn audit_attestations(
        &self,
        options: &AuditOptions,
        (from, last_batch): (u64, u64),
        mut history: ReplayedHistory<'_>,
        reader: &mut EvidenceReader<'_>,
    ) -> Result<AttestationResults, Problem> {
        let first_list = self.try_each_node(|| self.attestations(from), |_| true).await?;
        let source = self.endpoint_in_use();
        let needs_removal = |Numbered { attestation, .. }: &Numbered| {
            !attestation.findings.verdict.is_proved() && !history.removed_provers.0.contains_key(&attestation.prover)
        };
        if history.has_later_batches && first_list.iter().any(needs_removal) {
            history.current_provers = self.current_provers(history.trust, options).await;
        }
        let found = check_attestations(options, last_batch, &first_list, &history);
        if found.is_fully_attested() || options.provers.is_empty() {
            return Ok(found);
        }
        let genuine = |candidates: &[Numbered]| -> BTreeSet<Hash> {
            let candidates = candidates
                .iter()
                .map(|it| &it.attestation)
                .filter(|it| it.findings.statement.first_batch <= last_batch);
            candidates.filter(|it| it.verify_signature(&options.provers).is_ok()).map(Attestation::hash).collect()
        };
        for _ in 1..self.endpoint_count() {
            self.fail_over_from(self.endpoint_cursor());
            let Ok(other_node) = self.attestations(from).await else { continue };
            let alternative = check_attestations(options, last_batch, &other_node, &history);
            if !alternative.is_fully_attested() || !genuine(&first_list).is_subset(&genuine(&other_node)) {
                continue;
            }
            // Compare only the attestation numbers that both lists cover, because an honest node may lag behind or may
            // have pruned fewer old attestations.
            let overlap_start =
                first_list.first().map_or(0, |it| it.number).max(other_node.first().map_or(0, |it| it.number));
            let [suspect, correct] = [&first_list, &other_node]
                .map(|candidates| candidates.iter().skip_while(move |it| it.number < overlap_start));
            if let Some((_, correct)) = suspect.zip(correct).find(|(suspect, correct)| suspect != correct) {
                let other_node = self.endpoint_name();
                let description =
                    format!("it withholds or corrupts attestation {}, which {other_node} serves", correct.number);
                reader.record_false_response(source, correct.attestation.findings.statement.first_batch, description);
            }
            return Ok(alternative);
        }
        Ok(found)
    }
}

pub(super) fn check_attestations(
    options: &AuditOptions,
    last_batch: u64,
    attestations: &[Numbered],
    history: &ReplayedHistory<'_>,
) -> AttestationResults {
    let mut audit = Audit::default();
    let mut by_end: BTreeMap<u64, Vec<&Attestation>> = BTreeMap::new();
    for attestation in collect_trusted_attestations(options, attestations, history, &mut audit) {
        by_end.entry(attestation.findings.statement.last_batch).or_default().push(attestation);
    }
    // An attestation covers at most `BATCHES_PER_ATTESTATION_MAX` batches, which bounds the search for a batch's
    // attestations.
    let span_max = saturating::to_u64(BATCHES_PER_ATTESTATION_MAX);
    let required_prover_count = |replayed_batch: &Replayed| {
        options.required.max(history.trust.map_or(1, |trust| trust.provers_required(replayed_batch.after.epoch)))
    };
    let is_proved = |batch: u64, counts: fn(&Attestation) -> bool| {
        let covering_attestations =
            by_end.range(batch..batch.saturating_add(span_max)).flat_map(|(_, found)| found.iter().copied());
        let (provers, evidence) = count_agreeing_provers(batch, covering_attestations.filter(|it| counts(it)));
        history.batches.get(&batch).is_some_and(|replayed_batch| {
            provers >= required_prover_count(replayed_batch) && evidence == Some(replayed_batch.evidence)
        })
    };
    let (mut batches_with_signatures, mut unattested) = (0, BatchSet::default());
    for batch in options.first_batch..=last_batch {
        match history.batches.get(&batch) {
            Some(replayed_batch) if is_proved(batch, |_| true) => {
                audit.attested_batches += 1;
                audit.attested_transactions += replayed_batch.transactions;
                batches_with_signatures += u64::from(is_proved(batch, Attestation::covers_signatures));
            }
            Some(replayed_batch) if required_prover_count(replayed_batch) == 0 => {}
            Some(_) | None => unattested.insert(batch..=batch),
        }
    }
    audit.missing_batches = unattested.count();
    let (mut superseded, mut unresolved) = (Vec::new(), Vec::new());
    for found in attestations.iter().filter(|found| !found.attestation.findings.verdict.is_proved()) {
        let Numbered { number, attestation } = found;
        if attestation.verify_signature(&[attestation.prover]).is_err()
            || history.removed_provers.permit(attestation).is_err()
            || !history.should_report(attestation)
        {
            continue;
        }
        let unproved_verdict = UnprovedVerdict::from_attestation(found, history, |batch| is_proved(batch, |_| true));
        if unproved_verdict.is_superseded() {
            superseded.push(unproved_verdict);
        } else if options.provers.contains(&unproved_verdict.prover)
            && history.batches.contains_key(&unproved_verdict.last_batch)
        {
            let (verdict, remedy) =
                (visible_text(&unproved_verdict.verdict.to_string()).into_owned(), unproved_verdict.explanation());
            audit.problems.push(format!("attestation {number} does not hold: its verdict is {verdict}. {remedy}"));
        } else {
            unresolved.push(unproved_verdict);
        }
    }
    AttestationResults {
        partial_audit_summary: audit,
        batch_count_with_attested_signatures: batches_with_signatures,
        superseded_verdicts: superseded,
        unresolved_verdicts: unresolved,
        unattested_batches: unattested,
    }
}

/// Returns the attestations that are validly signed by trusted provers. Adds their counts to `audit`, and records a
/// problem for each attestation that contradicts the replay and for each broken hash chain.
fn collect_trusted_attestations<'a>(
    options: &AuditOptions,
    attestations: &'a [Numbered],
    history @ ReplayedHistory { batches: replayed, removed_provers, trust, .. }: &ReplayedHistory<'_>,
    audit: &mut Audit,
) -> Vec<&'a Attestation> {
    let mut chains: BTreeMap<Party, Vec<&Attestation>> = BTreeMap::new();
    for Numbered { number, attestation } in attestations {
        if !options.provers.contains(&attestation.prover) {
            continue;
        }
        let signed = attestation.verify_signature(&options.provers).map_err(|fault| fault.to_string());
        if let Err(reason) = signed.and_then(|()| removed_provers.permit(attestation)) {
            audit.problems.push(format!("attestation {number} cannot be trusted: {reason}"));
            continue;
        }
        if trust.is_some_and(|trust| !trust.trusts_prover(&attestation.prover, &attestation.findings.statement.after)) {
            audit
                .problems
                .push(format!("attestation {number} cannot be trusted: its prover was retired before its last batch"));
            continue;
        }
        chains.entry(attestation.prover).or_default().push(attestation);
        if !history.should_report(attestation) {
            continue;
        }
        audit.attestations += 1;
        match &attestation.findings.verdict {
            Verdict::Proved => {}
            Verdict::Refuted(_) => audit.refuted += 1,
            Verdict::Inconclusive(_) => audit.inconclusive += 1,
        }
        audit.statistics.add(&attestation.findings.statistics);
        if attestation.findings.verdict.is_proved()
            && replayed.contains_key(&attestation.findings.statement.last_batch)
            && let Err(reason) = compare(attestation, replayed)
        {
            audit.problems.push(format!("attestation {number} does not hold: {reason}"));
        }
    }
    // Skip the hash chain check in an archive audit. A restore forks a prover's chain of attestations, and the archive
    // contains both branches.
    if history.segment_last_batch.is_none() {
        audit.problems.extend(chains.iter().filter_map(|(prover, chain)| find_chain_defect(prover, chain)));
    }
    chains.into_values().flatten().collect()
}

/// Checks that a prover's attestations form a chain, regardless of their verdicts. Returns a description of the first
/// defect, if any.
fn find_chain_defect(prover: &Party, attestations: &[&Attestation]) -> Option<String> {
    let first_findings = &attestations.first()?.findings;
    if first_findings.statement.first_batch == 1 && first_findings.predecessor != Attestation::NONE {
        return Some(format!("the chain of prover {prover} begins with batch 1, but refers to a predecessor"));
    }
    let mut previous = *attestations.first()?;
    for attestation in attestations.iter().skip(1) {
        let (earlier, next) = (&previous.findings, &attestation.findings);
        // Skip a backfill (an attestation that closes an earlier proof gap), which has no predecessor and is not part
        // of the chain. A backfill can also be first in the list, if the start of the chain was pruned.
        if next.predecessor == Attestation::NONE && next.statement.last_batch < earlier.statement.first_batch {
            continue;
        }
        let skips = next.statement.before.batch > earlier.statement.last_batch;
        let follows_backfill = earlier.predecessor == Attestation::NONE
            && earlier.statement.first_batch > 1
            && (skips || next.predecessor == Attestation::NONE);
        // Require this attestation to start at the previous attestation's end frontier only if that one was proved and
        // no batches were skipped. The end frontier of an unproved attestation may have come from a faulty node.
        let before =
            if earlier.verdict.is_proved() && !skips { &earlier.statement.after } else { &next.statement.before };
        if let Err(fault) = attestation.verify_link(before, previous.hash())
            && !follows_backfill
        {
            return Some(format!("the chain of prover {prover} is broken: {fault}"));
        }
        previous = attestation;
    }
    None
}
