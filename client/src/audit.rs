//! Verification without trusting any single node: the checker replays the ledger's whole history, the end is compared with
//! a head that trusted nodes signed, and every attestation with the evidence that it is about. No solver is needed.

use std::collections::BTreeMap;

use checker::attestation::{BATCHES_MAX, ProofStatistics, agreed};
use checker::collect::{self, Collected, Testimony, TestimonyFault};
use checker::{Attestation, Chunk, Finding, Frontier, Replay, Verdict};
use futures::StreamExt;
use ledger::batch::BatchRecord;
use ledger::entry::ConfigurationChange;
use ledger::merkle::verify_consistency;
use ledger::{Hash, LogTime, Party};
use proto::convert::Consistency;
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use crate::client::{Client, Numbered};
use crate::heads::TrustedNodes;

/// The keys that an audit trusts, and the batches that it covers.
#[derive(Debug, Clone)]
pub struct AuditOptions {
    /// The nodes whose signatures make a head trustworthy.
    pub nodes: TrustedNodes,
    /// The provers whose attestations count.
    pub provers: Vec<Party>,
    /// How many of them have to agree about a batch.
    pub required: usize,
    /// The first batch that has to be attested, counted from 1.
    pub first_batch: u64,
    /// The last batch that has to be attested; `None` for the newest.
    pub last_batch: Option<u64>,
}

/// The report of an audit.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Audit {
    /// Batches that were replayed.
    pub batches: u64,
    /// Transactions in them.
    pub transactions: u64,
    /// Whether enough trusted nodes signed a head that contains the end of the replay.
    pub signed: bool,
    /// Attestations of trusted provers with valid signatures.
    pub attestations: u64,
    /// Batches of the range that enough provers proved, about exactly the evidence that was replayed.
    pub attested_batches: u64,
    /// Transactions in them.
    pub attested_transactions: u64,
    /// Batches of the range that lack enough attestations.
    pub missing_batches: u64,
    /// Attestations with the verdict "refuted".
    pub refuted: u64,
    /// Attestations with the verdict "inconclusive".
    pub inconclusive: u64,
    /// The cost of the proofs according to the provers, added up.
    pub statistics: ProofStatistics,
    /// Log times of the replayed batches, by batch number.
    pub log_times: BTreeMap<u64, LogTime>,
    /// Everything that is wrong with signatures and attestations, in words.
    pub problems: Vec<String>,
}

/// Why an audit could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum AuditFault {
    /// No node provided what is needed.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// A batch's record contradicts itself.
    #[error("the record of batch {batch} cannot be decoded: {source}")]
    Record {
        /// The number of the batch.
        batch: u64,
        /// The part of the record that does not fit.
        source: TestimonyFault,
    },
    /// The replay contradicts what the record claims about a batch.
    #[error("batch {batch} is refuted by the replay: {finding}")]
    Refuted {
        /// The number of the batch.
        batch: u64,
        /// The finding, in detail.
        finding: Box<Finding>,
    },
}

/// Provers whose keys were removed, each with the batch that removed it, according to the replayed batches.
///
/// From that batch on, nodes discard whatever such a key signs. So an attestation by it about a later batch has never been
/// in the ledger, and may be a forgery by whoever has the key now. Its attestations about earlier batches stay valid.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DismissedProvers(BTreeMap<Party, u64>);

impl DismissedProvers {
    /// Applies a batch's change of the configuration. Batches have to come in order.
    pub fn take(&mut self, record: &BatchRecord) {
        let changes = record.change.iter().flat_map(ledger::governance::plain_changes);
        for change in changes.filter(|change| ledger::setting::Setting::of(change).is_none()) {
            if let ConfigurationChange::RemoveProvers(keys) = &change {
                self.0.extend(keys.iter().map(|key| (*key, record.head.batch)));
            }
            if let ConfigurationChange::AddProvers(keys) = &change {
                self.0.retain(|key, _| !keys.contains(key));
            }
        }
    }

    /// Checks that the ledger can have accepted this attestation.
    ///
    /// # Errors
    /// The reason why it cannot, in words.
    pub fn permit(&self, attestation: &Attestation) -> Result<(), String> {
        let last = attestation.findings.statement.last_batch;
        match self.0.get(&attestation.prover) {
            Some(dismissed) if last >= *dismissed => {
                Err(format!("batch {dismissed} dismissed its prover, and it is about batch {last}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// A batch that was replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replayed {
    /// The hash of its evidence, which attestations name.
    pub evidence: Hash,
    /// The frontier before the batch.
    pub before: Frontier,
    /// The frontier after the batch.
    pub after: Frontier,
    /// The number of its transactions.
    pub transactions: u64,
}

/// Replays the record of the batch that follows the replay's frontier.
///
/// # Errors
/// If the record is not the result of a serial execution.
pub fn replay_batch(record: &BatchRecord, replay: &mut Replay) -> Result<Replayed, AuditFault> {
    let batch = record.head.batch;
    let testimony = Testimony::of_record(record).map_err(|source| AuditFault::Record { batch, source })?;
    let before = *replay.frontier();
    let chunks = collect::collected(testimony, replay);
    for chunk in &chunks {
        replay.accept_collected(chunk).map_err(|finding| match replay.archive_fault() {
            Some(fault) => Problem::new(ProblemKind::StorageFailed, fault).into(),
            None => AuditFault::Refuted { batch, finding: Box::new(finding) },
        })?;
    }
    let transactions = u64::try_from(record.records.len()).unwrap_or(u64::MAX);
    Ok(Replayed {
        evidence: Chunk::digest(chunks.iter().map(Collected::chunk)),
        before,
        after: *replay.frontier(),
        transactions,
    })
}

/// Checks that an attestation has the verdict "proved" about exactly the evidence that was replayed. If it starts before
/// the replayed batches, only the rest of it is compared.
///
/// # Errors
/// The difference, in words.
pub fn compare(attestation: &Attestation, replayed: &BTreeMap<u64, Replayed>) -> Result<(), String> {
    let statement = &attestation.findings.statement;
    if !attestation.findings.verdict.is_proved() {
        return Err(format!("it says {}", attestation.findings.verdict));
    }
    let first_replayed = replayed.first_key_value().map_or(1, |(batch, _)| *batch);
    for batch in statement.first_batch.max(first_replayed)..=statement.last_batch {
        let Some(here) = replayed.get(&batch) else { return Err(format!("batch {batch} was not replayed")) };
        if statement.evidence_of(batch) != Some(here.evidence) {
            return Err(format!("it is about other evidence of batch {batch}"));
        }
    }
    let start_matches = replayed.get(&statement.first_batch).is_none_or(|first| first.before == statement.before);
    let end_matches = replayed.get(&statement.last_batch).is_some_and(|last| last.after == statement.after);
    if start_matches && end_matches {
        return Ok(());
    }
    Err("it begins or ends at another frontier".to_owned())
}

impl Client {
    /// Replays the ledger and verifies the attestations of a range of batches. Returns the report, and the replay at its end.
    /// Starts with the first batch, or after the last one that `start` has replayed. A replay that does not know the whole past
    /// takes missing state from the evidence of each batch. Trusted provers vouch for that evidence; without them, it is
    /// believed. Calls `seen` with every record and the number of the last batch.
    ///
    /// # Errors
    /// If no node provides what is needed, or a batch is refuted. Faults of attestations and signatures are in the report
    /// instead.
    pub async fn audit(
        &self,
        options: &AuditOptions,
        start: Option<Replay>,
        seen: impl FnMut(&BatchRecord, u64),
    ) -> Result<(Audit, Replay), AuditFault> {
        self.audit_from(None, options, start, seen).await
    }

    /// Continues an audit that ended with the replay `start`, at a cost that does not grow with history. Unlike [`Self::audit`], it skips
    /// the attestations that were ordered before any about the last batch of `start`, so it finds no fault among those. If no batch
    /// is new, it checks that the ledger still ends where `start` does.
    ///
    /// # Errors
    /// As [`Self::audit`].
    pub async fn resume_audit(
        &self,
        options: &AuditOptions,
        start: Replay,
        seen: impl FnMut(&BatchRecord, u64),
    ) -> Result<(Audit, Replay), AuditFault> {
        // all are read if that batch is pruned, or not attested
        let last = self.attestations_of(start.frontier().batch).await.unwrap_or_default();
        let first_attestation = last.iter().map(|found| found.number).min().unwrap_or(1);
        self.audit_from(Some(first_attestation), options, Some(start), seen).await
    }

    /// `resumed_at` is the number of the first attestation that a resumed audit reads.
    async fn audit_from(
        &self,
        resumed_at: Option<u64>,
        options: &AuditOptions,
        start: Option<Replay>,
        mut seen: impl FnMut(&BatchRecord, u64),
    ) -> Result<(Audit, Replay), AuditFault> {
        let signed = self.head(Consistency::Linearizable).await?;
        let genesis = || Replay::genesis(signed.head.cluster, signed.head.group, self.nonce());
        let mut replay = start.unwrap_or_else(genesis);
        let (first, newest) = (replay.frontier().batch + 1, signed.head.batch);
        let last_batch = options.last_batch.unwrap_or(newest);
        let nothing_is_new =
            resumed_at.is_some() && last_batch == newest && options.first_batch == first && first - 1 == newest;
        if !nothing_is_new && (last_batch > newest || options.first_batch < first || options.first_batch > last_batch) {
            let message = format!(
                "{} to {last_batch} cannot be audited: the replay begins with batch {first}, and the ledger ends with batch {newest}",
                options.first_batch
            );
            return Err(Problem::bad_request("batches", message).into());
        }
        let mut audit = Audit::default();
        let mut replayed: BTreeMap<u64, Replayed> = BTreeMap::new();
        let mut dismissed = DismissedProvers::default();
        let mut take = |record: BatchRecord, replay: &mut Replay| {
            seen(&record, last_batch);
            let here = replay_batch(&record, replay)?;
            dismissed.take(&record);
            audit.batches += 1;
            audit.transactions += here.transactions;
            audit.log_times.insert(record.head.batch, record.head.log_time);
            replayed.insert(record.head.batch, here);
            Ok(())
        };
        self.replay_up_to(last_batch, &mut replay, &mut take).await?;
        audit.signed = self.is_signed(options, replay.frontier(), &mut audit.problems).await?;
        let attestations = self.attestations(resumed_at.unwrap_or(1)).await?;
        check_attestations(options, last_batch, &attestations, (&replayed, &dismissed), &mut audit);
        Ok((audit, replay))
    }

    /// Passes every batch up to `last_batch` to `take`. Switches to the next node when one stops sending.
    async fn replay_up_to(
        &self,
        last_batch: u64,
        replay: &mut Replay,
        take: &mut impl FnMut(BatchRecord, &mut Replay) -> Result<(), AuditFault>,
    ) -> Result<(), AuditFault> {
        let mut failures: u32 = 0;
        while replay.frontier().batch < last_batch {
            let resumed_after = replay.frontier().batch;
            let mut evidence = self.evidence(resumed_after + 1).await?;
            // the endpoint that answered the call above
            let endpoint = self.endpoint();
            let problem = loop {
                if replay.frontier().batch >= last_batch {
                    return Ok(());
                }
                match timeout(self.silence_max(), evidence.next()).await {
                    Ok(Some(Ok(record))) => take(record, replay)?,
                    Ok(Some(Err(problem))) => break problem,
                    Ok(None) => break Problem::new(ProblemKind::OutcomeUnknown, "the node ended the evidence"),
                    Err(_elapsed) => break Problem::new(ProblemKind::Timeout, "the node sends no more evidence"),
                }
            };
            failures = if replay.frontier().batch > resumed_after { 1 } else { failures + 1 };
            if problem.retry() == Retry::Never || failures > self.endpoints() {
                return Err(problem.into());
            }
            self.leave_endpoint(endpoint);
            sleep(self.backoff(failures, &problem)).await;
        }
        Ok(())
    }

    /// Whether a head that enough trusted nodes signed continues this frontier.
    async fn is_signed(
        &self,
        options: &AuditOptions,
        end: &Frontier,
        problems: &mut Vec<String>,
    ) -> Result<bool, Problem> {
        // a new head gets its signatures a moment later, so this one may still lack some
        let signed = self.head(Consistency::Local).await?;
        let signed = if signed.head.batch >= end.batch && options.nodes.signed(&signed) {
            signed
        } else {
            self.signed_head(options, end.batch).await?
        };
        // an older head proves nothing about later batches, even if its content matches
        if signed.head.batch < end.batch || !options.nodes.signed(&signed) {
            problems.push(format!("no head of batch {} or later is signed by enough trusted nodes", end.batch));
            return Ok(false);
        }
        if signed.head.batch == end.batch {
            let agrees = end.agrees_with(&signed.head);
            if !agrees {
                problems.push(format!("the signed head of batch {} is not where its evidence leads", end.batch));
            }
            return Ok(agrees);
        }
        if end.next.get() == 0 || signed.head.size == end.next {
            return Ok(end.next.get() == 0 || signed.head.log_root == end.log_root);
        }
        let proof = self.consistency(end.next, signed.head.size).await?;
        let (old, new) = (end.next.get(), signed.head.size.get());
        let proved = verify_consistency(old, &end.log_root, new, &signed.head.log_root, &proof.hashes);
        if let Err(fault) = &proved {
            problems.push(format!(
                "the signed head of batch {} does not continue the evidence: {fault}",
                signed.head.batch
            ));
        }
        Ok(proved.is_ok())
    }

    /// Polls for a head of this batch or a later one that has enough signatures.
    async fn signed_head(&self, options: &AuditOptions, batch: u64) -> Result<ledger::SignedHead, Problem> {
        let mut last = Err(Problem::new(ProblemKind::Timeout, "no signed head"));
        for _ in 0..20 {
            last = self.head(Consistency::Local).await;
            if last.as_ref().is_ok_and(|signed| signed.head.batch >= batch && options.nodes.signed(signed)) {
                break;
            }
            sleep(std::time::Duration::from_millis(200)).await;
        }
        last
    }
}

fn check_attestations(
    options: &AuditOptions,
    last_batch: u64,
    attestations: &[Numbered],
    (replayed, dismissed): (&BTreeMap<u64, Replayed>, &DismissedProvers),
    audit: &mut Audit,
) {
    let mut chains: BTreeMap<Party, Vec<&Attestation>> = BTreeMap::new();
    for Numbered { number, attestation } in attestations {
        if !options.provers.contains(&attestation.prover) {
            continue;
        }
        let signed = attestation.verify_signature(&options.provers).map_err(|fault| fault.to_string());
        if let Err(reason) = signed.and_then(|()| dismissed.permit(attestation)) {
            audit.problems.push(format!("attestation {number} proves nothing: {reason}"));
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
        let (provers, evidence) = agreed(batch, about);
        match replayed.get(&batch) {
            Some(here) if provers >= options.required.max(1) && evidence == Some(here.evidence) => {
                audit.attested_batches += 1;
                audit.attested_transactions += here.transactions;
            }
            Some(_) | None => audit.missing_batches += 1,
        }
    }
}

/// Checks that a prover's attestations form a chain, whatever their verdicts. Returns what is wrong.
fn chain_problem(prover: &Party, chain: &[&Attestation]) -> Option<String> {
    let first = &chain.first()?.findings;
    if first.statement.first_batch == 1 && first.predecessor != Attestation::NONE {
        return Some(format!("the chain of prover {prover} begins with batch 1 and names a predecessor"));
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
