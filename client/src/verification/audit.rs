//! Audits, which verify a ledger without trusting any single node. The checker replays the whole history and verifies
//! all signatures. The final state is compared with a head that trusted nodes signed, and each attestation is compared
//! with the evidence that it covers. No solver is needed.

mod attestations;
mod evidence;
mod unproved;
mod archived;

use std::collections::BTreeMap;
use std::fmt;

use checker::attestation::ProofStatistics;
use checker::collect::{Collected, TestimonyFault};
use checker::signatures::{PrecheckedBatch, precheck_batches};
use checker::{Attestation, Chunk, Finding, Frontier, Replay};
use ledger::batch::BatchRecord;
use ledger::change::DecodedChange;
use ledger::entry::ConfigurationChange;
use ledger::merkle::verify_consistency;
use ledger::{Hash, Head, LogTime, Party, SignedHead};
use proto::convert::Consistency;
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use seams::saturating;
use tokio::time::sleep;

use crate::connection::client::{Client, ConsistencyProof};
use crate::verification::heads::TrustedNodes;
use crate::verification::trust::Trust;

pub use archived::{ArchiveAudit, AuditEnd, AuditProgress};
use attestations::{AttestationResults, ReplayedHistory};
use evidence::EvidenceReader;
pub use unproved::{ProverRemoval, UnprovedVerdict};

/// The keys that an audit trusts, and the batches that it covers.
#[derive(Debug, Clone)]
pub struct AuditOptions {
    /// The nodes whose signatures make a head trustworthy.
    pub nodes: TrustedNodes,
    /// The provers whose attestations the audit trusts.
    pub provers: Vec<Party>,
    /// The number of trusted provers that must attest each batch.
    pub required: usize,
    /// The first batch that has to be attested, counted from 1.
    pub first_batch: u64,
    /// The last batch that has to be attested; `None` for the newest.
    pub last_batch: Option<u64>,
}

/// The report of an audit.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Audit {
    /// The number of replayed batches.
    pub batches: u64,
    /// The number of transactions in the replayed batches.
    pub transactions: u64,
    /// Whether enough trusted nodes signed a head that covers all replayed batches.
    pub signed: bool,
    /// The number of validly signed attestations from trusted provers.
    pub attestations: u64,
    /// The number of batches in the range for which enough provers proved exactly the replayed evidence.
    pub attested_batches: u64,
    /// The number of transactions in the attested batches.
    pub attested_transactions: u64,
    /// The number of batches in the range that have too few attestations.
    pub missing_batches: u64,
    /// The number of attestations with the verdict "refuted", including superseded attestations.
    pub refuted: u64,
    /// The number of attestations with the verdict "inconclusive", including superseded attestations.
    pub inconclusive: u64,
    /// The total cost of the proofs, as reported by the provers.
    pub statistics: ProofStatistics,
    /// Log times of the replayed batches, by batch number.
    pub log_times: BTreeMap<u64, LogTime>,
    /// A description of each problem found in signatures and attestations.
    pub problems: Vec<String>,
}

/// The point in the ledger's history at which an audit starts.
#[derive(Debug)]
#[non_exhaustive]
pub enum AuditStart {
    /// Start at the ledger's first batch.
    Genesis,
    /// Start after the last batch of this prover checkpoint, as [`Client::audit`] does.
    Copy(Replay),
    /// Continue an earlier audit that ended with this replay state, as [`Client::resume_audit`] does.
    Resume(Replay),
}

/// The complete findings of an audit.
#[derive(Debug)]
#[non_exhaustive]
pub struct AuditReport {
    /// The audit's summary counts and list of problems.
    pub audit: Audit,
    /// The replay state after the last audited batch, from which a later audit can resume.
    pub replay: Replay,
    /// A head that covers all replayed batches and is signed by enough trusted nodes. It is `None` if [`Audit::signed`]
    /// is false.
    pub head: Option<SignedHead>,
    /// The number of signatures that the audit verified, which is every signature of the replayed transactions.
    pub signatures: u64,
    /// The number of attested batches for which enough attestations also cover the transactions' signatures.
    pub batches_attested_with_signatures: u64,
    /// The first false response from each faulty node. These are not listed in the audit's problems, because other
    /// nodes supplied the correct data.
    pub lies: Vec<NodeLie>,
    /// The REFUTED and INCONCLUSIVE verdicts that no longer apply. For each verdict, the prover (trusted or not) has
    /// been removed, the audit has replayed the batches, and enough trusted provers have proved them.
    pub superseded: Vec<UnprovedVerdict>,
    /// The REFUTED and INCONCLUSIVE verdicts that the audit could not evaluate, because their prover is not trusted or
    /// their batches were not replayed. They count neither as superseded nor as problems.
    pub unresolved: Vec<UnprovedVerdict>,
    /// The number of replayed transactions in which the client signed a ledger head that the replay confirmed. Such a
    /// signature proves, without relying on any node, that the transaction was sequenced after that head.
    pub client_ordered_transactions: u64,
    /// The batches in the audited range that have too few attestations.
    #[doc(hidden)]
    pub unattested_batches: ledger::coverage::BatchSet,
    /// The replayed batches that changed the configuration.
    #[doc(hidden)]
    pub configuration_changes: Vec<BatchRecord>,
}

/// A Byzantine fault: false data that a node served during an audit.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeLie {
    /// The node's address.
    pub endpoint: String,
    /// The batch for which the node served false data.
    pub batch: u64,
    /// A description of the false data.
    pub what: String,
}

impl fmt::Display for NodeLie {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "node {} served false data for batch {}: {}", self.endpoint, self.batch, self.what)
    }
}

/// Why an audit could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum AuditFault {
    /// No node provided the required data, or an invalid batch came from only one node, which may itself be faulty.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// A batch's record contradicts itself.
    #[error("the record of batch {batch} cannot be decoded: {source}")]
    Record {
        /// The number of the batch.
        batch: u64,
        /// The inconsistency in the record.
        source: TestimonyFault,
    },
    /// The replay contradicts what the record claims about a batch.
    #[error("batch {batch} is refuted by the replay: {finding}")]
    Refuted {
        /// The number of the batch.
        batch: u64,
        /// The details of the contradiction that the replay found.
        finding: Box<Finding>,
    },
}

/// Tracks the provers that the replayed batches removed, and the batch in which each was removed.
///
/// From the batch that removes a prover, nodes discard everything that its key signs. An attestation of a later batch
/// by that key was therefore never on the ledger, and may be forged by the key's current holder. Its attestations of
/// earlier batches remain valid.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DismissedProvers(BTreeMap<Party, u64>);

impl DismissedProvers {
    /// Records the provers that a batch's configuration change adds or removes. Batches must be passed in order.
    pub fn take(&mut self, record: &BatchRecord) {
        let changes = record.change.iter().flat_map(ledger::governance::plain_changes);
        for change in changes {
            let DecodedChange::Ordinary(change) = DecodedChange::decode_with_newest_protocol(&change) else { continue };
            if let ConfigurationChange::RemoveProvers(keys) = change {
                self.0.extend(keys.iter().map(|key| (*key, record.head.batch)));
            }
            if let ConfigurationChange::AddProvers(keys) = change {
                self.0.retain(|key, _| !keys.contains(key));
            }
        }
    }

    /// Checks that the attestation's prover had not been removed by the last batch that the attestation covers.
    ///
    /// # Errors
    /// A description of the conflict, if the prover had already been removed.
    pub fn permit(&self, attestation: &Attestation) -> Result<(), String> {
        let last_batch = attestation.findings.statement.last_batch;
        match self.0.get(&attestation.prover) {
            Some(removed_at) if last_batch >= *removed_at => {
                Err(format!("its prover was removed in batch {removed_at}, but it covers batch {last_batch}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The result of replaying one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replayed {
    /// The hash of the batch's evidence, as it appears in attestations.
    pub evidence: Hash,
    /// The frontier (log position, Merkle root and UTXO set digest) before the batch was replayed.
    pub before: Frontier,
    /// The frontier (log position, Merkle root and UTXO set digest) after the batch was replayed.
    pub after: Frontier,
    /// The number of transactions in the batch.
    pub transactions: u64,
}

/// Replays the next batch after the replay's frontier, and verifies the batch's signatures.
///
/// # Errors
/// If the record is not the result of a serial execution, or has an invalid signature.
#[expect(clippy::missing_panics_doc, reason = "one record has one result")]
pub fn replay_batch(record: &BatchRecord, replay: &mut Replay) -> Result<Replayed, AuditFault> {
    replay_prechecked_batch(
        record,
        precheck_batches([record]).pop().expect("one record has one result"),
        replay,
        BatchRollbackMode::Never,
    )
    .map(|(replayed, _)| replayed)
}

/// Whether a refuted batch must leave the replay state unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchRollbackMode {
    /// A refuted batch may leave some of its chunks applied to the replay.
    Never,
    /// A refuted batch leaves the replay unchanged. This requires collecting the evidence of a large batch twice.
    OnFault,
}

/// Replays a batch whose signatures have already been checked. Also returns the number of transactions that include a
/// client-signed head which matches the log.
fn replay_prechecked_batch(
    record: &BatchRecord,
    prechecked: Result<PrecheckedBatch, TestimonyFault>,
    replay: &mut Replay,
    rollback: BatchRollbackMode,
) -> Result<(Replayed, u64), AuditFault> {
    let batch = record.head.batch;
    let prechecked = prechecked.map_err(|source| AuditFault::Record { batch, source })?;
    if let Err(found) = prechecked.verified_signature_count() {
        return Err(AuditFault::Refuted { batch, finding: Box::new(found.clone().into()) });
    }
    let before = *replay.frontier();
    let is_split = record.records.len() > checker::collect::CHUNK_TRANSACTIONS_MAX;
    let single_chunk =
        (rollback == BatchRollbackMode::OnFault && is_split).then(|| prechecked.clone().into_single_chunk(replay));
    let chunks = prechecked.into_chunks(replay);
    for chunk in single_chunk.as_ref().unwrap_or(&chunks) {
        replay.accept_collected(chunk).map_err(|finding| match replay.archive_fault() {
            Some(fault) => Problem::new(ProblemKind::StorageFailed, fault).into(),
            None => AuditFault::Refuted { batch, finding: Box::new(finding) },
        })?;
    }
    let transactions = saturating::to_u64(record.records.len());
    let client_ordered = chunks.iter().flat_map(|chunk| &chunk.chunk().entries).filter(|entry| {
        entry
            .received
            .transaction()
            .body
            .seen_head
            .is_some_and(|seen_head| entry.observed_root == Some(seen_head.log_root))
    });
    let replayed_batch = Replayed {
        evidence: Chunk::digest(chunks.iter().map(Collected::chunk)),
        before,
        after: *replay.frontier(),
        transactions,
    };
    Ok((replayed_batch, saturating::to_u64(client_ordered.count())))
}

/// Checks that an attestation has the verdict "proved" for exactly the replayed evidence. Any batches that it covers
/// before the replayed range are not compared.
///
/// # Errors
/// A description of the mismatch between the attestation and the replay.
pub fn compare(attestation: &Attestation, replayed: &BTreeMap<u64, Replayed>) -> Result<(), String> {
    let statement = &attestation.findings.statement;
    if !attestation.findings.verdict.is_proved() {
        return Err(format!("its verdict is {}", attestation.findings.verdict));
    }
    let first_replayed = replayed.first_key_value().map_or(1, |(batch, _)| *batch);
    for batch in statement.first_batch.max(first_replayed)..=statement.last_batch {
        let Some(replayed_batch) = replayed.get(&batch) else { return Err(format!("batch {batch} was not replayed")) };
        if statement.evidence_of(batch) != Some(replayed_batch.evidence) {
            return Err(format!("it covers different evidence for batch {batch}"));
        }
    }
    let start_matches = replayed.get(&statement.first_batch).is_none_or(|first| first.before == statement.before);
    let end_matches = replayed.get(&statement.last_batch).is_some_and(|last| last.after == statement.after);
    if start_matches && end_matches {
        return Ok(());
    }
    Err("it begins or ends at a different frontier".to_owned())
}

/// Checks that enough trusted nodes signed a head, and that its log contains the frontier `end`. `proof` is awaited
/// only if a consistency proof is needed.
async fn head_covers_frontier(
    options: &AuditOptions,
    signed: &SignedHead,
    end: &Frontier,
    proof: impl Future<Output = Result<ConsistencyProof, Problem>>,
    problems: &mut Vec<String>,
) -> Result<bool, Problem> {
    // Refuse a head that is older than the last replayed batch. It proves nothing about later batches, even if its
    // content matches.
    if signed.head.batch < end.batch || !options.nodes.signed(signed) {
        problems.push(format!("no head of batch {} or later is signed by enough trusted nodes", end.batch));
        return Ok(false);
    }
    if signed.head.batch == end.batch {
        let agrees = end.agrees_with(&signed.head);
        if !agrees {
            problems.push(format!("the signed head of batch {} does not match its evidence", end.batch));
        }
        return Ok(agrees);
    }
    if end.next.get() == 0 || signed.head.size == end.next {
        return Ok(end.next.get() == 0 || signed.head.log_root == end.log_root);
    }
    let (old, new) = (end.next.get(), signed.head.size.get());
    let result = verify_consistency(old, &end.log_root, new, &signed.head.log_root, &proof.await?.hashes);
    if let Err(fault) = &result {
        problems
            .push(format!("the signed head of batch {} does not continue the evidence: {fault}", signed.head.batch));
    }
    Ok(result.is_ok())
}

fn invalid_range_error(batches: std::ops::RangeInclusive<u64>, first_replayed: u64, newest: u64) -> Problem {
    let (first, last) = batches.into_inner();
    let remedy = if first_replayed > newest {
        "Audit again when the ledger has a newer batch, or start from an older checkpoint"
    } else {
        "Choose batches in that range"
    };
    let message = format!(
        "{first} to {last} cannot be audited: the replay begins with batch {first_replayed}, and the ledger ends with \
         batch {newest}. {remedy}"
    );
    Problem::bad_request("batches", message)
}

impl Client {
    /// Replays the ledger and verifies the attestations of a range of batches. Returns the report and the final replay
    /// state. The audit starts at the first batch, or after the last batch that `start` has replayed. `on_batch` is
    /// called with every accepted record and the number of the audit's last batch.
    ///
    /// A replay without the full history takes the missing state from each batch's evidence. Attestations of trusted
    /// provers confirm that evidence; without them, the evidence is accepted unverified.
    ///
    /// # Errors
    /// If no node provides the required data, or a batch is refuted. Problems with attestations and signatures are
    /// listed in the report instead.
    pub async fn audit(
        &self,
        options: &AuditOptions,
        start: Option<Replay>,
        on_batch: impl FnMut(&BatchRecord, u64),
    ) -> Result<(Audit, Replay), AuditFault> {
        let report = self.audit_report(options, start.map_or(AuditStart::Genesis, AuditStart::Copy), on_batch).await?;
        Ok((report.audit, report.replay))
    }

    /// Resumes an earlier audit from its final replay state, `start`, at a cost that does not grow with the history.
    /// Unlike [`Self::audit`], this skips older attestations and begins with the first that covers the last replayed
    /// batch. If there are no new batches, it checks that the ledger still ends at `start`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::audit`].
    pub async fn resume_audit(
        &self,
        options: &AuditOptions,
        start: Replay,
        on_batch: impl FnMut(&BatchRecord, u64),
    ) -> Result<(Audit, Replay), AuditFault> {
        let report = self.audit_report(options, AuditStart::Resume(start), on_batch).await?;
        Ok((report.audit, report.replay))
    }

    /// Runs an audit like [`Self::audit`] or [`Self::resume_audit`], and also reports signature coverage and the nodes
    /// that served false data.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::audit`].
    pub async fn audit_report(
        &self,
        options: &AuditOptions,
        start: AuditStart,
        on_batch: impl FnMut(&BatchRecord, u64),
    ) -> Result<AuditReport, AuditFault> {
        self.audit_with_trust(None, options, start, on_batch).await
    }

    /// Runs an audit. If `trust` is given, its newest head marks the end of the ledger, and it determines which provers
    /// are trusted in each epoch.
    pub(crate) async fn audit_with_trust(
        &self,
        trust: Option<&Trust>,
        options: &AuditOptions,
        start: AuditStart,
        mut on_batch: impl FnMut(&BatchRecord, u64),
    ) -> Result<AuditReport, AuditFault> {
        let head = self.head_to_audit(trust, options).await?;
        // Choose the initial replay state and, for a resumed audit, the number of the first attestation to read.
        let (mut replay, resumed_at) = match start {
            AuditStart::Genesis => (Replay::genesis(head.cluster, head.group, self.nonce()), None),
            AuditStart::Copy(replay) => (replay, None),
            AuditStart::Resume(replay) => {
                // read all attestations if the replay's last batch is pruned or not attested
                let last_batch_attestations = self.attestations_of(replay.frontier().batch).await.unwrap_or_default();
                (replay, Some(last_batch_attestations.iter().map(|found| found.number).min().unwrap_or(1)))
            }
        };
        let (first, newest) = (replay.frontier().batch + 1, head.batch);
        let last_batch = options.last_batch.unwrap_or(newest);
        let nothing_is_new =
            resumed_at.is_some() && last_batch == newest && options.first_batch == first && first - 1 == newest;
        if !nothing_is_new && (last_batch > newest || options.first_batch < first || options.first_batch > last_batch) {
            return Err(invalid_range_error(options.first_batch..=last_batch, first, newest).into());
        }
        let mut changes = Vec::new();
        let mut replayed_batches: BTreeMap<u64, Replayed> = BTreeMap::new();
        let mut removed_provers = DismissedProvers::default();
        let mut on_accepted = |record: &BatchRecord, replayed_batch: Replayed| {
            on_batch(record, last_batch);
            removed_provers.take(record);
            changes.extend(record.change.is_some().then(|| record.clone()));
            replayed_batches.insert(record.head.batch, replayed_batch);
        };
        let mut reader = EvidenceReader::new(self, options.nodes.keys.len());
        reader.replay_up_to(last_batch, &mut replay, &mut on_accepted).await?;
        let mut problems = Vec::new();
        let head = self
            .find_head_covering_frontier(options, trust.map(Trust::newest), replay.frontier(), &mut problems)
            .await?;
        let range = (resumed_at.unwrap_or(1), last_batch);
        let history = ReplayedHistory {
            batches: &replayed_batches,
            removed_provers: &removed_provers,
            trust,
            has_later_batches: last_batch < newest,
            current_provers: None,
            segment_last_batch: None,
        };
        let AttestationResults {
            partial_audit_summary: mut audit,
            batch_count_with_attested_signatures: with_signatures,
            superseded_verdicts: superseded,
            unresolved_verdicts: unresolved,
            unattested_batches: unattested,
        } = self.audit_attestations(options, range, history, &mut reader).await?;
        problems.append(&mut audit.problems);
        let audit = Audit {
            batches: saturating::to_u64(replayed_batches.len()),
            transactions: replayed_batches.values().map(|replayed_batch| replayed_batch.transactions).sum(),
            signed: head.is_some(),
            log_times: replayed_batches
                .iter()
                .map(|(batch, replayed_batch)| (*batch, replayed_batch.after.log_time))
                .collect(),
            problems,
            ..audit
        };
        let EvidenceReader {
            verified_signature_count: signatures,
            false_responses,
            confirmed_seen_head_count: client_ordered_transactions,
            ..
        } = reader;
        Ok(AuditReport {
            audit,
            replay,
            head,
            signatures,
            batches_attested_with_signatures: with_signatures,
            lies: false_responses,
            superseded,
            unresolved,
            client_ordered_transactions,
            unattested_batches: unattested,
            configuration_changes: changes,
        })
    }

    async fn head_to_audit(&self, trust: Option<&Trust>, options: &AuditOptions) -> Result<Head, Problem> {
        match trust {
            Some(trust) => trust.undisputed_head(),
            None => self.newest_head(options).await,
        }
    }

    /// Determines the ledger's latest head. Uses the median of the nodes' responses, so that no single node can shorten
    /// or stall the audit, unless trusted nodes signed a later head.
    async fn newest_head(&self, options: &AuditOptions) -> Result<Head, Problem> {
        let first_response = self.try_each_node(|| self.head(Consistency::Linearizable), |_| true).await?;
        let mut heads = self.heads_of_other_nodes(self.endpoint_in_use()).await;
        heads.push(first_response.clone());
        heads.retain(|signed| signed.head.cluster == options.nodes.cluster);
        let votes = |signed: &&SignedHead| heads.iter().filter(|other| other.head.group == signed.head.group).count();
        let group = heads.iter().max_by_key(votes).map(|signed| signed.head.group);
        heads.retain(|signed| Some(signed.head.group) == group);
        // Use the first node's head if the audit has an explicit last batch and that head covers it.
        let is_covered = |last: u64| (options.first_batch..=first_response.head.batch).contains(&last);
        if options.last_batch.is_some_and(is_covered) && heads.contains(&first_response) {
            return Ok(first_response.head);
        }
        // among heads of the same batch, sort those signed by trusted nodes last
        heads.sort_by_cached_key(|signed| (signed.head.batch, options.nodes.signed(signed)));
        let heads_from_median = heads.get(heads.len() / 2..).unwrap_or_default();
        Ok(heads_from_median
            .iter()
            .rfind(|signed| options.nodes.signed(signed))
            .or(heads_from_median.first())
            .unwrap_or(&first_response)
            .head)
    }

    /// Sends a request to each node in turn until a response is acceptable. Returns the first response if none is.
    async fn try_each_node<T, F>(
        &self,
        request: impl Fn() -> F,
        is_acceptable: impl Fn(&T) -> bool,
    ) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let first_response = request().await;
        // Stop after an error with `Retry::Elsewhere`, because that call has already tried the other nodes.
        let is_final = |problem: &Problem| problem.retry() == Retry::Elsewhere;
        if first_response.as_ref().map_or_else(is_final, &is_acceptable) {
            return first_response;
        }
        for _ in 1..self.endpoint_count() {
            self.fail_over_from(self.endpoint_cursor());
            match request().await {
                Ok(response) if is_acceptable(&response) => return Ok(response),
                Err(problem) if is_final(&problem) => break,
                Ok(_) | Err(_) => {}
            }
        }
        first_response
    }

    /// Returns a head that enough trusted nodes signed and whose log contains the frontier `end`, or `None` if there is
    /// no such head.
    async fn find_head_covering_frontier(
        &self,
        options: &AuditOptions,
        known_head: Option<&SignedHead>,
        end: &Frontier,
        problems: &mut Vec<String>,
    ) -> Result<Option<SignedHead>, Problem> {
        // Try the latest head first, and poll if it has too few signatures, because nodes collect them shortly after
        // creating a head.
        let signed = match known_head {
            Some(known_head) => known_head.clone(),
            None => self.try_each_node(|| self.head(Consistency::Local), |_| true).await?,
        };
        let signed = if signed.head.batch >= end.batch && options.nodes.signed(&signed) {
            signed
        } else {
            self.poll_signed_head(options, end.batch).await?
        };
        let (old, new) = (end.next, signed.head.size);
        let is_valid = |proof: &ConsistencyProof| {
            verify_consistency(old.get(), &end.log_root, new.get(), &signed.head.log_root, &proof.hashes).is_ok()
        };
        let proof = self.try_each_node(|| self.consistency(old, new), is_valid);
        Ok(head_covers_frontier(options, &signed, end, proof, problems).await?.then_some(signed))
    }

    /// Polls the nodes for a head at or after `batch` that enough trusted nodes have signed. Returns the last response
    /// if none is found.
    async fn poll_signed_head(&self, options: &AuditOptions, batch: u64) -> Result<SignedHead, Problem> {
        let mut last_response = Err(Problem::new(ProblemKind::Timeout, "no signed head"));
        for _ in 0..20 {
            last_response = self.head(Consistency::Local).await;
            if last_response.as_ref().is_ok_and(|signed| signed.head.batch >= batch && options.nodes.signed(signed)) {
                break;
            }
            self.fail_over_from(self.endpoint_cursor());
            sleep(std::time::Duration::from_millis(200)).await;
        }
        last_response
    }
}
