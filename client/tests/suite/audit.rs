//! Tests that audits terminate, fail over to other nodes, and detect invalid evidence and attestations.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use checker::attestation::{Findings, ProofStatistics, Versions};
use checker::collect::{self, BatchClaims};
use checker::{Attestation, Replay, Statement, Verdict};

use client::{
    Audit, AuditFault, AuditOptions, AuditReport, AuditStart, BatchStream, Client, EvidenceStream, LedgerApi, Problem,
    ProblemKind, TrustedNodes, UpdateStream,
};
use futures::future::{BoxFuture, ready};
use futures::stream::{self, pending};
use futures::{FutureExt, StreamExt};
use ledger::apply::BatchEffects;
use ledger::batch::BatchRecord;
use ledger::commitments::Commitments;
use ledger::entry::ConfigurationChange;
use ledger::identifier::canonical_bytes;
use ledger::signature::SigningKey;
use ledger::{ClusterId, Hash, LogTime, Party, SignedHead};
use proto::convert::Consistency;
use proto::wire;
use seams::Entropy;

/// A limit on evidence streams per node that no test should reach. It detects endless retries.
const STREAMS_MAX: usize = 100;

fn cluster_id() -> ClusterId {
    ClusterId::of_name("audited")
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

/// Returns the records of `batches` batches, each of which is a configuration change.
fn batch_records(batches: u8) -> Vec<BatchRecord> {
    records_for_changes(
        (1..=batches).map(|batch| ConfigurationChange::AddProvers(vec![Party::from_bytes([batch; 32])])),
    )
}

fn records_for_changes(changes: impl IntoIterator<Item = ConfigurationChange>) -> Vec<BatchRecord> {
    let mut commitments = Commitments::genesis(cluster_id(), 0);
    let mut records = Vec::new();
    for (batch, change) in (1..).zip(changes) {
        let tiles = commitments.advance(&BatchEffects::default(), LogTime::from_unix_millis(batch), batch);
        assert!(tiles.is_empty(), "a change of the configuration adds no leaf");
        records.push(BatchRecord::of_configuration(*commitments.head(), change));
    }
    records
}

/// Returns a prover's findings for each batch, unsigned and without predecessor links.
fn findings_per_batch(records: &[BatchRecord]) -> Vec<Findings> {
    let mut replay = Replay::genesis(cluster_id(), 0, 1);
    let findings = |record: &BatchRecord| {
        let chunks = collect::chunks(&BatchClaims::from_record(record).unwrap(), &replay);
        for chunk in &chunks {
            replay.accept(chunk).unwrap();
        }
        Findings {
            statement: Statement::of(&chunks).unwrap(),
            verdict: Verdict::Proved,
            versions: Versions { checker: 1, encoder: 1, solver: "none".to_owned() },
            patterns: Vec::new(),
            statistics: ProofStatistics::default(),
            predecessor: Attestation::NONE,
        }
    };
    records.iter().map(findings).collect()
}

/// Signs the findings as a chain, in which each attestation refers to its predecessor.
fn sign_chain(findings: Vec<Findings>, signer: u8) -> Vec<Attestation> {
    let mut predecessor = Attestation::NONE;
    let sign = |findings: Findings| {
        let signed = Findings { predecessor, ..findings }.sign(&key(signer));
        predecessor = signed.hash();
        signed
    };
    findings.into_iter().map(sign).collect()
}

/// How a node sends evidence.
#[derive(Debug, Clone, Copy)]
enum EvidenceDelivery {
    /// The node sends every batch.
    Complete,
    /// The connection fails after the node has sent the given number of batches on a stream.
    BreaksAfter(usize),
    /// The node opens the stream but sends nothing.
    Stalls,
    /// The node reports that it has pruned the batches.
    ReportsPruned,
    /// The node omits the first requested batch.
    SkipsFirstBatch,
}

/// A mock node that serves preset batch records and attestations.
#[derive(Debug)]
struct ScriptedNode {
    records: Vec<BatchRecord>,
    attestations: Vec<Attestation>,
    /// The last batch for which the node serves a signed head.
    last_signed_batch: u64,
    delivery: EvidenceDelivery,
    streams_opened: AtomicUsize,
}

impl ScriptedNode {
    fn new(records: Vec<BatchRecord>, attestations: Vec<Attestation>) -> Self {
        let signed = records.last().unwrap().head.batch;
        Self {
            records,
            attestations,
            last_signed_batch: signed,
            delivery: EvidenceDelivery::Complete,
            streams_opened: AtomicUsize::new(0),
        }
    }

    fn with_delivery(delivery: EvidenceDelivery) -> Arc<Self> {
        Arc::new(Self { delivery, ..Self::new(batch_records(3), Vec::new()) })
    }

    fn streams_opened(&self) -> usize {
        self.streams_opened.load(Ordering::SeqCst)
    }
}

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, Problem>> {
    ready(Err(Problem::new(ProblemKind::Unsupported, "an audit does not ask for it"))).boxed()
}

impl LedgerApi for ScriptedNode {
    fn get_head(&self, request: wire::GetHeadRequest) -> BoxFuture<'static, Result<wire::GetHeadResponse, Problem>> {
        let local = Consistency::of(request.consistency.as_ref()).unwrap() == Consistency::Local;
        let head = match local {
            true => self.records[usize::try_from(self.last_signed_batch).unwrap() - 1].head,
            false => self.records.last().unwrap().head,
        };
        let signatures = if local { vec![head.sign(&key(0))] } else { Vec::new() };
        let signed_head = canonical_bytes(&SignedHead { head, signatures }).into();
        ready(Ok(wire::GetHeadResponse { signed_head })).boxed()
    }

    fn watch_evidence(
        &self,
        request: wire::WatchEvidenceRequest,
    ) -> BoxFuture<'static, Result<EvidenceStream, Problem>> {
        assert!(
            self.streams_opened.fetch_add(1, Ordering::SeqCst) < STREAMS_MAX,
            "the audit opened too many evidence streams"
        );
        let from = usize::try_from(request.from_batch).unwrap() - 1;
        let messages = self
            .records
            .iter()
            .skip(from)
            .map(|record| Ok(wire::BatchEvidence { batch: record.head.batch, record: record.encode().into() }));
        let messages = stream::iter(messages.collect::<Vec<_>>());
        let lost = || Err(Problem::new(ProblemKind::OutcomeUnknown, "the connection was lost"));
        let evidence = match self.delivery {
            EvidenceDelivery::Complete => messages.boxed(),
            EvidenceDelivery::BreaksAfter(batches) => messages.take(batches).chain(stream::once(ready(lost()))).boxed(),
            EvidenceDelivery::Stalls => pending().boxed(),
            EvidenceDelivery::ReportsPruned => {
                return ready(Err(Problem::new(ProblemKind::PositionUnavailable, "forgotten"))).boxed();
            }
            EvidenceDelivery::SkipsFirstBatch => messages.skip(1).boxed(),
        };
        ready(Ok(evidence)).boxed()
    }

    fn list_attestations(
        &self,
        _request: wire::ListAttestationsRequest,
    ) -> BoxFuture<'static, Result<wire::ListAttestationsResponse, Problem>> {
        let numbered = (1..).zip(&self.attestations).map(|(number, attestation)| wire::NumberedAttestation {
            number,
            attestation: canonical_bytes(attestation).into(),
        });
        ready(Ok(wire::ListAttestationsResponse { attestations: numbered.collect(), next: 0 })).boxed()
    }

    fn submit(&self, _: wire::SubmitRequest) -> BoxFuture<'static, Result<wire::SubmitResponse, Problem>> {
        unsupported()
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        unsupported()
    }

    fn get_transaction(
        &self,
        _: wire::GetTransactionRequest,
    ) -> BoxFuture<'static, Result<wire::TransactionStatus, Problem>> {
        unsupported()
    }

    fn get_receipt(&self, _: wire::GetReceiptRequest) -> BoxFuture<'static, Result<wire::GetReceiptResponse, Problem>> {
        unsupported()
    }

    fn get_consistency(
        &self,
        _: wire::GetConsistencyRequest,
    ) -> BoxFuture<'static, Result<wire::GetConsistencyResponse, Problem>> {
        unsupported()
    }

    fn list_holdings(
        &self,
        _: wire::ListHoldingsRequest,
    ) -> BoxFuture<'static, Result<wire::ListHoldingsResponse, Problem>> {
        unsupported()
    }

    fn watch_updates(&self, _: wire::WatchUpdatesRequest) -> BoxFuture<'static, Result<UpdateStream, Problem>> {
        unsupported()
    }

    fn get_cluster(&self, _: wire::GetClusterRequest) -> BoxFuture<'static, Result<wire::ClusterInfo, Problem>> {
        unsupported()
    }
}

/// An entropy source that returns only zeros, so that clients start with their first node.
#[derive(Debug)]
struct ZeroEntropy;

impl Entropy for ZeroEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

async fn audit(nodes: &[Arc<ScriptedNode>], provers: &[u8]) -> Result<Audit, AuditFault> {
    audit_report(nodes, provers).await.map(|report| report.audit)
}

async fn audit_report(nodes: &[Arc<ScriptedNode>], provers: &[u8]) -> Result<AuditReport, AuditFault> {
    let builder = Client::builder().entropy(Arc::new(ZeroEntropy));
    let builder = nodes.iter().fold(builder, |builder, node| {
        let node: Arc<dyn LedgerApi> = Arc::<ScriptedNode>::clone(node);
        builder.node(node)
    });
    let options = AuditOptions {
        nodes: TrustedNodes { cluster: cluster_id(), keys: vec![key(0).party()], required: 1 },
        provers: provers.iter().map(|number| key(*number).party()).collect(),
        required: 1,
        first_batch: 1,
        last_batch: None,
    };
    let client = builder.connect().unwrap();
    let audit_result = client.audit_report(&options, AuditStart::Genesis, |_, _| {});
    tokio::time::timeout(Duration::from_secs(3_600), audit_result).await.expect("the audit terminates")
}

fn expect_problem_kind(audit_result: Result<Audit, AuditFault>) -> ProblemKind {
    match audit_result {
        Err(AuditFault::Problem(problem)) => problem.kind,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn an_audit_resumes_a_broken_stream_of_evidence() {
    let node = ScriptedNode::with_delivery(EvidenceDelivery::BreaksAfter(1));
    let result = audit(&[Arc::clone(&node)], &[]).await.unwrap();
    assert_eq!((result.batches, result.signed, node.streams_opened()), (3, true, 3));
}

#[tokio::test(start_paused = true)]
async fn an_audit_fails_over_when_a_nodes_evidence_stalls() {
    for delivery in [EvidenceDelivery::BreaksAfter(0), EvidenceDelivery::Stalls] {
        let (node, another) =
            (ScriptedNode::with_delivery(delivery), ScriptedNode::with_delivery(EvidenceDelivery::Complete));
        let result = audit(&[Arc::clone(&node), Arc::clone(&another)], &[]).await.unwrap();
        assert_eq!((result.batches, node.streams_opened(), another.streams_opened()), (3, 1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn an_audit_fails_if_all_nodes_stall() {
    for (delivery, kind) in [
        (EvidenceDelivery::BreaksAfter(0), ProblemKind::OutcomeUnknown),
        (EvidenceDelivery::Stalls, ProblemKind::Timeout),
    ] {
        let nodes = [ScriptedNode::with_delivery(delivery), ScriptedNode::with_delivery(delivery)];
        assert_eq!(expect_problem_kind(audit(&nodes, &[]).await), kind);
        assert!(nodes.iter().all(|node| (1..=2).contains(&node.streams_opened())));
    }
}

#[tokio::test(start_paused = true)]
async fn batches_after_the_newest_signed_head_count_as_unsigned() {
    let node = Arc::new(ScriptedNode { last_signed_batch: 2, ..ScriptedNode::new(batch_records(3), Vec::new()) });
    let result = audit(&[node], &[]).await.unwrap();
    assert_eq!((result.batches, result.signed), (3, false));
    assert_eq!(result.problems, ["no head of batch 3 or later is signed by enough trusted nodes"]);
}

#[tokio::test(start_paused = true)]
async fn attestations_that_match_the_replay_are_counted() {
    let records = batch_records(4);
    let proofs = findings_per_batch(&records);
    // Build a single attestation that covers all four batches, for the second prover.
    let mut combined_findings = proofs[3].clone();
    combined_findings.statement.first_batch = 1;
    combined_findings.statement.before = proofs[0].statement.before;
    combined_findings.statement.evidence = proofs.iter().flat_map(|it| it.statement.evidence.clone()).collect();
    let attestations = [sign_chain(proofs, 1), sign_chain(vec![combined_findings], 2)].concat();
    let result = audit(&[Arc::new(ScriptedNode::new(records, attestations))], &[1, 2]).await.unwrap();
    assert_eq!(result.problems, Vec::<String>::new());
    assert_eq!((result.attestations, result.attested_batches, result.missing_batches), (5, 4, 0));
}

/// Each case corrupts a chain of four single-batch attestations in one way, and checks the audit's report.
#[tokio::test(start_paused = true)]
async fn an_audit_reports_invalid_attestations() {
    let inconclusive = || Verdict::Inconclusive("too hard".to_owned());
    type Corruption<'a> = dyn Fn(&mut Vec<Findings>, &mut Vec<Attestation>) + 'a;
    let cases: [(&str, u64, &Corruption<'_>); 5] = [
        ("attestation 3 does not hold: it covers different evidence for batch 3", 3, &|findings, signed| {
            findings[2].statement.evidence[0] = Hash::from_bytes([9; 32]);
            *signed = sign_chain(findings.clone(), 1);
        }),
        ("attestation 4 does not hold: it begins or ends at a different frontier", 4, &|findings, signed| {
            findings[3].statement.after.log_root = Hash::from_bytes([9; 32]);
            *signed = sign_chain(findings.clone(), 1);
        }),
        (
            "of batch 3 does not continue the previous attestation: it refers to a different predecessor",
            4,
            &|findings, signed| {
                signed[2] = findings[2].clone().sign(&key(1));
            },
        ),
        (
            "of batch 4 does not continue the previous attestation: it refers to a different predecessor",
            3,
            &|findings, signed| {
                findings[1].verdict = inconclusive();
                *signed = sign_chain(findings.clone(), 1);
                signed[3] = findings[3].clone().sign(&key(1));
            },
        ),
        ("attestation 2 cannot be trusted: the signature is not the prover's", 3, &|_findings, signed| {
            signed[1].findings.statistics.chunks = 7;
        }),
    ];
    for (expected, attested, corrupt) in cases {
        let records = batch_records(4);
        let mut findings = findings_per_batch(&records);
        let mut signed = sign_chain(findings.clone(), 1);
        corrupt(&mut findings, &mut signed);
        let result = audit(&[Arc::new(ScriptedNode::new(records, signed))], &[1]).await.unwrap();
        assert!(
            result.problems.iter().any(|problem| problem.contains(expected)),
            "{expected}: {:?}",
            result.problems
        );
        assert_eq!((result.attested_batches, result.missing_batches), (attested, 4 - attested), "{expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_provers_attestations_count_only_for_batches_before_its_removal() {
    let (old, new) = (key(1).party(), key(2).party());
    let records = records_for_changes([
        ConfigurationChange::AddProvers(vec![old]),
        ConfigurationChange::AddProvers(vec![new]),
        ConfigurationChange::RemoveProvers(vec![old]),
        ConfigurationChange::RequireProvers(2),
    ]);
    let proofs = findings_per_batch(&records);
    let before_removal = [sign_chain(proofs[..2].to_vec(), 1), sign_chain(proofs[2..].to_vec(), 2)].concat();
    let result = audit(&[Arc::new(ScriptedNode::new(records.clone(), before_removal))], &[1, 2]).await.unwrap();
    assert_eq!((result.problems, result.attested_batches, result.missing_batches), (Vec::new(), 4, 0));
    // Forge attestations with the removed prover key, as an attacker who stole it could.
    let forged = sign_chain(proofs, 1);
    let result = audit(&[Arc::new(ScriptedNode::new(records, forged))], &[1, 2]).await.unwrap();
    assert_eq!((result.attested_batches, result.missing_batches), (2, 2));
    assert_eq!(
        result.problems,
        [
            "attestation 3 cannot be trusted: its prover was removed in batch 3, but it covers batch 3",
            "attestation 4 cannot be trusted: its prover was removed in batch 3, but it covers batch 4",
        ]
    );
}

fn faulty_nodes(report: &AuditReport) -> Vec<(&str, u64)> {
    report.lies.iter().map(|fault| (fault.endpoint.as_str(), fault.batch)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_faulty_first_node_cannot_shorten_or_stop_an_audit() {
    let honest = || ScriptedNode::with_delivery(EvidenceDelivery::Complete);
    let overreporting = ScriptedNode { last_signed_batch: 3, ..ScriptedNode::new(batch_records(9), Vec::new()) };
    for first in [
        ScriptedNode::with_delivery(EvidenceDelivery::ReportsPruned),
        ScriptedNode::with_delivery(EvidenceDelivery::SkipsFirstBatch),
        Arc::new(ScriptedNode::new(batch_records(1), Vec::new())),
        Arc::new(overreporting),
        Arc::new(ScriptedNode { last_signed_batch: 1, ..ScriptedNode::new(batch_records(3), Vec::new()) }),
    ] {
        let result = audit(&[Arc::clone(&first), honest(), honest()], &[]).await.unwrap();
        assert_eq!((result.batches, result.signed), (3, true), "{first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_serves_a_forged_change_with_the_correct_head_is_outvoted() {
    let (true_records, mut other) = (batch_records(3), batch_records(3));
    other[1].change = Some(ConfigurationChange::RequireProvers(1));
    let attestations = sign_chain(findings_per_batch(&true_records), 1);
    let node = |records: &Vec<BatchRecord>| Arc::new(ScriptedNode::new(records.clone(), attestations.clone()));
    for (faulty_node, name) in [(0, "endpoint 0"), (1, "endpoint 1")] {
        let nodes = [0, 1, 2].map(|it| node(if it == faulty_node { &other } else { &true_records }));
        let result = audit_report(&nodes, &[1]).await.unwrap();
        assert_eq!((faulty_nodes(&result), result.audit.attested_batches), (vec![(name, 2)], 3));
    }
    // with only two nodes there is no majority, so neither is blamed, but the batch counts as unattested
    let result = audit_report(&[node(&other), node(&true_records)], &[1]).await.unwrap();
    assert_eq!((faulty_nodes(&result), result.audit.missing_batches), (Vec::new(), 1));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_batch_from_the_majority_is_refuted_despite_a_valid_minority() {
    let mut wrong = batch_records(3);
    wrong[1].change = None;
    let nodes =
        [batch_records(3), wrong.clone(), wrong].map(|records| Arc::new(ScriptedNode::new(records, Vec::new())));
    assert!(matches!(audit(&nodes, &[]).await, Err(AuditFault::Refuted { batch: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn corrupt_attestations_are_refetched_from_another_node_without_losing_findings() {
    let node = |attestations: &[Attestation]| Arc::new(ScriptedNode::new(batch_records(3), attestations.to_vec()));
    let honest = sign_chain(findings_per_batch(&batch_records(3)), 1);
    let mut corrupted = honest.clone();
    corrupted[1].findings.statistics.chunks = 7;
    for (first, named) in [(&corrupted[..], vec![("endpoint 0", 2)]), (&honest[..1], Vec::new())] {
        let result = audit_report(&[node(first), node(&honest)], &[1]).await.unwrap();
        assert_eq!(
            (faulty_nodes(&result), &result.audit.problems, result.audit.attested_batches),
            (named, &Vec::new(), 3)
        );
    }
    let undecided = Findings {
        verdict: Verdict::Inconclusive("too hard".to_owned()),
        ..findings_per_batch(&batch_records(3)).remove(0)
    };
    let all = [honest.clone(), sign_chain(vec![undecided], 2)].concat();
    assert_eq!(audit(&[node(&all), node(&honest)], &[1, 2]).await.unwrap().inconclusive, 1);
}

#[tokio::test(start_paused = true)]
async fn attestations_from_before_an_upgrade_count_but_cover_no_signatures() {
    let mut findings = findings_per_batch(&batch_records(3));
    findings[2].versions.checker = checker::CHECKER_VERSION;
    let result =
        audit_report(&[Arc::new(ScriptedNode::new(batch_records(3), sign_chain(findings, 1)))], &[1]).await.unwrap();
    assert_eq!((result.audit.attested_batches, result.batches_attested_with_signatures), (3, 1));
}
