//! Tests provers and audits against a node that serves different signatures from those in the log.

use client::{AuditFault, AuditOptions, AuditReport, AuditStart, Client, Consistency, SignedTransaction, TrustedNodes};
use ledger::batch::BatchRecord;
use ledger::{ClusterId, RecordedOutcome, Rejection, Signature};
use proto::ProblemKind;
use test_cluster::byzantine::{alternative_signature, replace_signature, signature_of, start_byzantine_node};

use crate::provers::{commit_transactions, node_addresses, register_provers, start, wait_until_attested};
use crate::support::{TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, eventually, key, with_timeout};

/// Starts three nodes with provers 7 and 8, and commits five transactions. Returns the cluster, the third transaction
/// and its batch.
async fn start_sample_ledger() -> (TestCluster, SignedTransaction, u64) {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    register_provers(&cluster, &[7, 8], 1).await;
    commit_transactions(&client, 2).await;
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 9).await;
    let batch = commit(&client, &transaction).await;
    commit_transactions(&client, 2).await;
    (cluster, transaction, batch)
}

/// Returns the nodes' addresses, with the first replaced by a proxy that falsifies batch records.
pub(crate) async fn addresses_with_byzantine_node(
    cluster: &TestCluster,
    forgery: impl Fn(&mut BatchRecord) + Send + Sync + 'static,
) -> Vec<String> {
    let mut nodes = node_addresses(cluster);
    nodes[0] = start_byzantine_node(&nodes[0], forgery).await;
    nodes
}

fn signature_corrupter(transaction: &SignedTransaction) -> impl Fn(&mut BatchRecord) + Send + Sync + use<> {
    replace_signature(signature_of(transaction), Signature::from_bytes([3; 64]))
}

/// An entropy source of all zeros, which makes a client try its first node first.
#[derive(Debug)]
struct ZeroEntropy;

impl seams::Entropy for ZeroEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

pub(crate) fn client_of(nodes: &[String]) -> Client {
    Client::builder().entropy(std::sync::Arc::new(ZeroEntropy)).endpoints(nodes).connect().unwrap()
}

pub(crate) async fn audit(cluster: &TestCluster, nodes: &[String], provers: &[u8]) -> Result<AuditReport, AuditFault> {
    let options = AuditOptions {
        nodes: TrustedNodes { cluster: ClusterId::of_name(TEST_CLUSTER_NAME), required: 2, keys: cluster.node_keys() },
        provers: provers.iter().map(|number| key(*number).party()).collect(),
        required: provers.len(),
        first_batch: 1,
        last_batch: None,
    };
    with_timeout(client_of(nodes).audit_report(&options, AuditStart::Genesis, |_, _| {})).await
}

pub(crate) fn byzantine_nodes(report: &AuditReport) -> Vec<(&str, u64)> {
    report.lies.iter().map(|forgery| (forgery.endpoint.as_str(), forgery.batch)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_corrupts_a_signature_is_reported_and_nothing_is_refuted() {
    let (cluster, transaction, batch) = start_sample_ledger().await;
    let (client, nodes) =
        (cluster.client(), addresses_with_byzantine_node(&cluster, signature_corrupter(&transaction)).await);
    let directory = tempfile::tempdir().unwrap();
    let prover = start(&nodes, 7, directory.path());
    let awaited = wait_until_attested(&client).await;
    let faulty = prover.metrics().faults_by_node_address;
    assert!(faulty.len() == 1 && faulty[&nodes[0]].contains(&transaction.id().to_string()), "{faulty:?}");
    prover.stop().await;
    // Read the attested batch again, because the prover may have attested another batch before it stopped.
    let newest = client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch;
    assert!(newest >= awaited);
    // The audit must identify the faulty node even with only one honest node, because only the honest node serves a
    // valid transaction signature.
    for endpoints in [&nodes[..], &nodes[..2]] {
        let report = audit(&cluster, endpoints, &[7]).await.unwrap();
        assert_eq!((byzantine_nodes(&report), &report.audit.problems), (vec![(nodes[0].as_str(), batch)], &Vec::new()));
        assert!(report.lies[0].what.contains(&transaction.id().to_string()), "{}", report.lies[0]);
        assert_eq!((report.signatures, report.batches_attested_with_signatures), (5, newest));
        let (record, forgeries) = client_of(endpoints).compared_batch(batch).await.unwrap();
        assert_eq!((record, forgeries.len()), (client.compared_batch(batch).await.unwrap().0, 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_valid_signature_does_not_make_honest_provers_disagree() {
    let (cluster, transaction, batch) = start_sample_ledger().await;
    let again = replace_signature(signature_of(&transaction), alternative_signature(&transaction, &key(1)));
    let (client, nodes) = (cluster.client(), addresses_with_byzantine_node(&cluster, again).await);
    assert_eq!(audit(&cluster, &nodes[..1], &[]).await.unwrap().signatures, 5, "the other signature is valid");
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    register_provers(&cluster, &[], 2).await;
    let provers = [start(&nodes, 7, one.path()), start(&nodes[1..], 8, other.path())];
    let newest = wait_until_attested(&client).await;
    assert_eq!(provers[0].metrics().faults_by_node_address.keys().collect::<Vec<_>>(), [&nodes[0]]);
    let status = client.proof_status(Consistency::Linearizable).await.unwrap();
    assert!(status.provers.iter().all(|prover| prover.alarm.is_none()), "{status:?}");
    let report = audit(&cluster, &nodes, &[7, 8]).await.unwrap();
    assert_eq!(
        (byzantine_nodes(&report), report.audit.attested_batches),
        (vec![(nodes[0].as_str(), batch)], newest)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_signature_that_no_second_node_confirms_is_neither_proved_nor_refuted() {
    let (cluster, transaction, batch) = start_sample_ledger().await;
    let (client, byzantine_node) = (
        cluster.client(),
        addresses_with_byzantine_node(&cluster, signature_corrupter(&transaction)).await.remove(0),
    );
    let down = crate::addresses::reserve_free_addresses(1)[0].to_string();
    for endpoints in [
        vec![byzantine_node.clone()],
        vec![byzantine_node.clone(), down.clone()],
        vec![byzantine_node.clone(), byzantine_node.clone()],
    ] {
        let Err(AuditFault::Problem(problem)) = audit(&cluster, &endpoints, &[]).await else { panic!("{endpoints:?}") };
        let mentions = |part: &str| problem.message.contains(part);
        assert!(
            mentions("cannot be checked") && mentions(&byzantine_node) && mentions(&transaction.id().to_string()),
            "{problem}"
        );
        assert_eq!(client_of(&endpoints).compared_batch(batch).await.unwrap_err().kind, ProblemKind::DoubtfulAnswer);
    }
    for (number, endpoints) in [(7, vec![byzantine_node.clone()]), (8, vec![byzantine_node, down])] {
        let directory = tempfile::tempdir().unwrap();
        let prover = start(&endpoints, number, directory.path());
        // Wait until the batch has failed the prover's check twice, which shows that the prover keeps retrying.
        eventually(|| async { (prover.metrics().refuted_batch_count > 1).then_some(()) }).await;
        assert_eq!((prover.metrics().last_attested_batch, prover.metrics().stuck_reason), (batch - 1, None));
    }
    assert_eq!(client.attestations_of(batch).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_skips_nodes_that_are_down_or_falsify_an_outcome() {
    let (cluster, _, batch) = start_sample_ledger().await;
    let rejecting = move |record: &mut BatchRecord| {
        if record.head.batch == batch {
            record.records[0].outcome =
                RecordedOutcome::Rejected(Rejection::Expired { log_time: record.head.log_time });
        }
    };
    let nodes = addresses_with_byzantine_node(&cluster, rejecting).await;
    let endpoints = [crate::addresses::reserve_free_addresses(1)[0].to_string(), nodes[0].clone(), nodes[1].clone()];
    let report = audit(&cluster, &endpoints, &[]).await.unwrap();
    assert_eq!((byzantine_nodes(&report), report.audit.transactions), (vec![(nodes[0].as_str(), batch)], 5));
    assert!(report.audit.signed);
}
