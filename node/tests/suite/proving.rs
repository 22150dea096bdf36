//! Tests provers against a running cluster: unbroken attestation chains after crashes, agreement between provers, and
//! falsified evidence.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use client::{AuditOptions, Client, Consistency, TrustedNodes};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use ledger::batch::BatchRecord;
use ledger::{ClusterId, Party, RecordedOutcome, Rejection};
use proto::wire::proofs_client::ProofsClient;
use proto::wire::proofs_server::{Proofs, ProofsServer};
use proto::{Problem, ProblemKind, wire};
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};

use crate::provers::{
    commit_transactions, node_addresses, options, register_provers, start, start_with, wait_until_attested,
};
use crate::support::{TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, eventually, key, with_timeout};

async fn audit(cluster: &TestCluster, client: &Client, provers: &[u8], required: usize) -> client::Audit {
    let provers: Vec<Party> = provers.iter().map(|number| key(*number).party()).collect();
    let keys = cluster.node_keys();
    let nodes = TrustedNodes { cluster: ClusterId::of_name(TEST_CLUSTER_NAME), required: keys.len() / 2 + 1, keys };
    let last = client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch;
    let options = AuditOptions { nodes, provers, required, first_batch: 1, last_batch: Some(last) };
    with_timeout(Box::pin(client.audit(&options, None, |_, _| {}))).await.unwrap().0
}

async fn remove_prover(cluster: &TestCluster, prover: Party) {
    let remove = vec![Bytes::copy_from_slice(prover.as_bytes())];
    let request = wire::ConfigureProversRequest { remove, ..Default::default() };
    with_timeout(cluster.admin_stub(1).await.configure_provers(request)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_the_solver_cannot_decide_raises_an_alarm_until_a_successor_proves_it() {
    let cluster = TestCluster::start(1).await;
    let (client, directory, old) = (cluster.client(), tempfile::tempdir().unwrap(), key(7).party());
    register_provers(&cluster, &[7, 8], 1).await;
    let mut starved = options(7, directory.path());
    (starved.prover_settings.solver.resource_limit, starved.prover_settings.solver.retries_max) = (1, 0);
    let starved = start_with(starved, &node_addresses(&cluster));
    wait_until_attested(&client).await;
    commit_transactions(&client, 1).await;
    let (batch, reason) = eventually(|| async {
        client.proof_status(Consistency::Linearizable).await.unwrap().prover(&old)?.alarm.clone()
    })
    .await;
    assert!(reason.starts_with("INCONCLUSIVE"), "{reason}");
    let has_file = |prefix: String| {
        let mut files = std::fs::read_dir(directory.path()).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with(&prefix))
    };
    assert!(has_file(format!("refuted-{batch}-")));
    eventually(|| async { starved.checkpoint_before(batch, false).unwrap() }).await;
    starved.stop().await;

    let successor = prover::attester::AttesterOptions { previous_key: Some(old), ..options(8, directory.path()) };
    let _successor = start_with(successor, &node_addresses(&cluster));
    wait_until_attested(&client).await;
    assert_eq!(audit(&cluster, &client, &[7, 8], 1).await.problems.len(), 1, "the old key is still configured");
    remove_prover(&cluster, old).await;
    wait_until_attested(&client).await;
    let found = audit(&cluster, &client, &[7, 8], 1).await;
    assert_eq!((found.problems, found.missing_batches, found.inconclusive), (Vec::new(), 0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_prover_takes_over_from_a_prover_whose_key_was_already_removed() {
    let cluster = TestCluster::start(1).await;
    let (client, directory, old) = (cluster.client(), tempfile::tempdir().unwrap(), key(7).party());
    register_provers(&cluster, &[7], 1).await;
    let first = start(&node_addresses(&cluster), 7, directory.path());
    wait_until_attested(&client).await;
    first.stop().await;
    commit_transactions(&client, 2).await;
    remove_prover(&cluster, old).await;
    register_provers(&cluster, &[8], 1).await;
    let successor = prover::attester::AttesterOptions { previous_key: Some(old), ..options(8, directory.path()) };
    let _successor = start_with(successor, &node_addresses(&cluster));
    wait_until_attested(&client).await;
    let found = audit(&cluster, &client, &[7, 8], 1).await;
    assert_eq!((found.problems, found.missing_batches, found.attested_transactions), (Vec::new(), 0, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_attests_every_batch_once_across_stops_and_crashes() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 3).await;
    register_provers(&cluster, &[7], 0).await;
    let first = start(&node_addresses(&cluster), 7, directory.path());
    wait_until_attested(&client).await;
    first.stop().await;

    // batches committed while the prover is stopped are attested after its next start
    commit_transactions(&client, 4).await;
    let second = start(&node_addresses(&cluster), 7, directory.path());
    wait_until_attested(&client).await;
    commit_transactions(&client, 3).await;
    drop(second);

    // Restart the prover with an empty directory. It reads from the ledger which batch to attest next.
    let elsewhere = tempfile::tempdir().unwrap();
    cluster.stop_node(1).await;
    commit_transactions(&client, 2).await;
    let third = start(&node_addresses(&cluster), 7, elsewhere.path());
    let newest = wait_until_attested(&client).await;
    let metrics = third.metrics();
    assert!(
        metrics.is_key_configured && metrics.refuted_batch_count == 0 && metrics.faults_by_node_address.is_empty(),
        "{metrics:?}"
    );
    third.stop().await;
    cluster.start_node(1).await;

    let found = audit(&cluster, &client, &[7], 1).await;
    assert_eq!(found.problems, Vec::<String>::new());
    assert!(found.signed);
    assert_eq!(
        (found.attested_batches, found.missing_batches, found.refuted, found.inconclusive),
        (newest, 0, 0, 0)
    );
    assert_eq!(found.attested_transactions, 12);
    let chain = client.attestations(1).await.unwrap();
    let mut next = 1;
    for numbered in &chain {
        let statement = &numbered.attestation.findings.statement;
        assert_eq!(statement.first_batch, next, "no gap and no repetition");
        assert!(numbered.attestation.findings.versions.solver.starts_with("z3 "));
        next = statement.last_batch + 1;
    }
    assert_eq!(next, newest + 1);
    // an auditor that trusts none of these provers counts no batch as attested
    let untrusted = audit(&cluster, &client, &[8], 1).await;
    assert_eq!((untrusted.attested_batches, untrusted.missing_batches), (0, newest));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_prover_key_continues_after_the_old_one_even_after_a_crash() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    register_provers(&cluster, &[7], 0).await;
    let first = start(&node_addresses(&cluster), 7, directory.path());
    commit_transactions(&client, 3).await;
    wait_until_attested(&client).await;
    drop(first);
    commit_transactions(&client, 2).await;
    let last_of_old_key = client.proof_status(Consistency::Linearizable).await.unwrap().provers[0].last_batch;

    let succeeding = || {
        let mut options = options(8, directory.path());
        options.previous_key = Some(key(7).party());
        options
    };
    let (old, new) = (key(7).party(), key(8).party());
    register_provers(&cluster, &[8], 0).await;
    let successor = start_with(succeeding(), &node_addresses(&cluster));
    commit_transactions(&client, 1).await;
    wait_until_attested(&client).await;
    successor.stop().await;

    // Remove the old prover key. The new key now has its own attestation chain, and must continue it after a restart.
    remove_prover(&cluster, old).await;
    commit_transactions(&client, 2).await;
    let alone = start_with(succeeding(), &node_addresses(&cluster));
    let newest = wait_until_attested(&client).await;
    alone.stop().await;
    let attestations = client.attestations(1).await.unwrap();
    let mut next = 1;
    for numbered in &attestations {
        let (statement, prover) = (&numbered.attestation.findings.statement, numbered.attestation.prover);
        assert_eq!(statement.first_batch, next, "no gap and no repetition");
        assert_eq!(prover, if next <= last_of_old_key { old } else { new });
        next = statement.last_batch + 1;
    }
    assert_eq!(next, newest + 1);
    let found = audit(&cluster, &client, &[7, 8], 1).await;
    assert_eq!((found.problems, found.attested_batches, found.missing_batches), (Vec::new(), newest, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proved_batches_are_attested_before_a_graceful_stop() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    register_provers(&cluster, &[7], 0).await;
    let mut options = options(7, directory.path());
    options.attestation_interval = std::time::Duration::from_secs(3_600);
    let prover = start_with(options, &node_addresses(&cluster));
    // the first attestation is sent at once, the next one only after an hour
    eventually(|| async { (prover.metrics().attestation_count > 0).then_some(()) }).await;
    commit_transactions(&client, 3).await;
    let newest = client.position(Consistency::Linearizable).await.unwrap().batch;
    eventually(|| async { (prover.metrics().last_checked_batch >= newest).then_some(()) }).await;
    assert!(client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch < newest);
    prover.stop().await;
    assert_eq!(client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch, newest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_attested_once_enough_provers_have_proved_it_from_the_same_evidence() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    register_provers(&cluster, &[7, 8], 2).await;
    let first = start(&node_addresses(&cluster), 7, one.path());
    commit_transactions(&client, 2).await;
    let newest = client.position(Consistency::Linearizable).await.unwrap().batch;
    eventually(|| async { (first.metrics().last_attested_batch >= newest).then_some(()) }).await;
    assert_eq!(client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch, 0);
    let second = start(&node_addresses(&cluster), 8, two.path());
    let newest = wait_until_attested(&client).await;
    first.stop().await;
    second.stop().await;
    let found = audit(&cluster, &client, &[7, 8], 2).await;
    assert_eq!(found.problems, Vec::<String>::new());
    assert_eq!((found.attested_batches, found.missing_batches), (newest, 0));
}

/// The fault that a [`FaultyProxy`] injects between a node and a prover.
#[derive(Clone, Copy)]
enum ProxyFault {
    /// The proxy falsifies the outcome of the first transaction in each batch.
    FalsifiesOutcomes,
    /// The proxy refuses the given number of attestations, and forwards all later ones.
    RefusesAttestations(usize),
    /// Sends no evidence, like a node that is cut off from the others.
    SendsNothing,
    /// The proxy closes each evidence stream after sending the given number of batches.
    DisconnectsAfterBatches(usize),
}

/// A proxy between a prover and a node that injects one fault and otherwise forwards all calls.
struct FaultyProxy {
    node: ProofsClient<Channel>,
    fault: ProxyFault,
    attestation_count: AtomicUsize,
}

fn falsify_outcome(record: &mut BatchRecord) {
    let log_time = record.head.log_time;
    if let Some(line) = record.records.first_mut() {
        line.outcome = RecordedOutcome::Rejected(Rejection::Expired { log_time });
    }
}

#[tonic::async_trait]
impl Proofs for FaultyProxy {
    type WatchEvidenceStream = BoxStream<'static, Result<wire::BatchEvidence, Status>>;
    type WatchAttestationsStream = BoxStream<'static, Result<wire::NumberedAttestation, Status>>;

    async fn watch_evidence(
        &self,
        request: Request<wire::WatchEvidenceRequest>,
    ) -> Result<Response<Self::WatchEvidenceStream>, Status> {
        if matches!(self.fault, ProxyFault::SendsNothing) {
            return Ok(Response::new(stream::pending().boxed()));
        }
        let evidence = self.node.clone().watch_evidence(request.into_inner()).await?.into_inner();
        if let ProxyFault::DisconnectsAfterBatches(batches) = self.fault {
            return Ok(Response::new(evidence.take(batches).boxed()));
        }
        let falsifies = matches!(self.fault, ProxyFault::FalsifiesOutcomes);
        let evidence = evidence.map(move |message| {
            let message = message?;
            if !falsifies {
                return Ok(message);
            }
            let mut record: BatchRecord = borsh::from_slice(&message.record).unwrap();
            falsify_outcome(&mut record);
            Ok(wire::BatchEvidence { record: record.encode().into(), ..message })
        });
        Ok(Response::new(evidence.boxed()))
    }

    async fn submit_attestation(
        &self,
        request: Request<wire::SubmitAttestationRequest>,
    ) -> Result<Response<wire::SubmitAttestationResponse>, Status> {
        if let ProxyFault::RefusesAttestations(count) = self.fault
            && self.attestation_count.fetch_add(1, Ordering::SeqCst) < count
        {
            return Err(Problem::new(ProblemKind::AttestationRefused, "not today").into());
        }
        self.node.clone().submit_attestation(request.into_inner()).await
    }

    async fn get_attestation(
        &self,
        request: Request<wire::GetAttestationRequest>,
    ) -> Result<Response<wire::GetAttestationResponse>, Status> {
        self.node.clone().get_attestation(request.into_inner()).await
    }

    async fn list_attestations(
        &self,
        request: Request<wire::ListAttestationsRequest>,
    ) -> Result<Response<wire::ListAttestationsResponse>, Status> {
        self.node.clone().list_attestations(request.into_inner()).await
    }

    async fn watch_attestations(
        &self,
        _request: Request<wire::WatchAttestationsRequest>,
    ) -> Result<Response<Self::WatchAttestationsStream>, Status> {
        Ok(Response::new(stream::pending().boxed()))
    }

    async fn get_coverage(
        &self,
        request: Request<wire::GetProofStatusRequest>,
    ) -> Result<Response<wire::Coverage>, Status> {
        self.node.clone().get_coverage(request.into_inner()).await
    }

    async fn get_subtrees(
        &self,
        request: Request<wire::GetSubtreesRequest>,
    ) -> Result<Response<wire::GetSubtreesResponse>, Status> {
        self.node.clone().get_subtrees(request.into_inner()).await
    }

    async fn report_prover(
        &self,
        request: Request<wire::ProverReport>,
    ) -> Result<Response<wire::AdminResponse>, Status> {
        self.node.clone().report_prover(request.into_inner()).await
    }

    async fn get_proof_status(
        &self,
        request: Request<wire::GetProofStatusRequest>,
    ) -> Result<Response<wire::ProofStatus>, Status> {
        self.node.clone().get_proof_status(request.into_inner()).await
    }
}

/// Starts a proxy in front of node 1 that injects `fault`, and returns the proxy's address.
async fn start_proxy(cluster: &TestCluster, fault: ProxyFault) -> String {
    let node = ProofsClient::connect(format!("http://{}", cluster.address(1))).await.unwrap();
    let listener = tokio::net::TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let service = ProofsServer::new(FaultyProxy { node, fault, attestation_count: AtomicUsize::new(0) });
    let serving = Server::builder().add_service(service).serve_with_incoming(incoming);
    drop(tokio::spawn(serving));
    address
}

/// Returns the number of the earliest attested batch.
async fn first_attested_batch(client: &Client) -> u64 {
    client.attestations(1).await.unwrap()[0].attestation.findings.statement.first_batch
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_retries_batches_whose_attestation_was_refused() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 3).await;
    register_provers(&cluster, &[7], 0).await;
    let node = start_proxy(&cluster, ProxyFault::RefusesAttestations(2)).await;
    let prover = start(&[node], 7, directory.path());
    wait_until_attested(&client).await;
    assert_eq!(first_attested_batch(&client).await, 1);
    prover.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unattested_batches_are_attested_after_a_restart() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 3).await;
    register_provers(&cluster, &[7], 0).await;
    let newest = client.position(Consistency::Linearizable).await.unwrap().batch;
    let node = start_proxy(&cluster, ProxyFault::RefusesAttestations(usize::MAX)).await;
    let prover = start(&[node], 7, directory.path());
    eventually(|| async { (prover.metrics().last_checked_batch >= newest).then_some(()) }).await;
    prover.stop().await;
    let again = start(&node_addresses(&cluster), 7, directory.path());
    wait_until_attested(&client).await;
    assert_eq!(first_attested_batch(&client).await, 1);
    again.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_node_does_not_block_a_prover() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 3).await;
    register_provers(&cluster, &[7], 0).await;
    let nodes = [vec![start_proxy(&cluster, ProxyFault::SendsNothing).await], node_addresses(&cluster)].concat();
    let prover = start(&nodes, 7, directory.path());
    wait_until_attested(&client).await;
    assert_eq!(prover.metrics().faults_by_node_address.len(), 0);
    prover.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_not_checked_again_when_their_node_disconnects() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 12).await;
    register_provers(&cluster, &[7], 0).await;
    let nodes =
        [vec![start_proxy(&cluster, ProxyFault::DisconnectsAfterBatches(8)).await], node_addresses(&cluster)].concat();
    let prover = start(&nodes, 7, directory.path());
    let newest = wait_until_attested(&client).await;
    assert_eq!(prover.metrics().proved_batch_count, newest);
    assert_eq!(first_attested_batch(&client).await, 1);
    prover.stop().await;
    let found = audit(&cluster, &client, &[7], 1).await;
    assert_eq!((found.attested_batches, found.missing_batches), (newest, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_reports_a_node_that_falsifies_evidence_and_uses_another_node() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    commit_transactions(&client, 3).await;
    register_provers(&cluster, &[7], 0).await;
    let byzantine_node = start_proxy(&cluster, ProxyFault::FalsifiesOutcomes).await;
    let nodes = [vec![byzantine_node.clone()], node_addresses(&cluster)].concat();
    let prover = start(&nodes, 7, directory.path());
    let newest = wait_until_attested(&client).await;
    let metrics = prover.metrics();
    assert_eq!(metrics.faults_by_node_address.keys().collect::<Vec<_>>(), [&byzantine_node]);
    prover.stop().await;
    let found = audit(&cluster, &client, &[7], 1).await;
    assert_eq!((found.attested_batches, found.refuted), (newest, 0));
    let files = std::fs::read_dir(directory.path()).unwrap();
    let files: Vec<String> = files.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(files.iter().any(|name| name.starts_with("refuted-") && name.ends_with(".record")), "{files:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evidence_falsified_by_all_nodes_is_attested_as_refuted_and_raises_the_alarm() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 5).await;
    let batch = commit(&client, &transaction).await;
    register_provers(&cluster, &[7], 0).await;
    let prover = start(&[start_proxy(&cluster, ProxyFault::FalsifiesOutcomes).await], 7, directory.path());
    for (node, _) in cluster.running_nodes() {
        let node = cluster.client_for_node(node);
        let (at, message) = eventually(|| async {
            let status = node.proof_status(Consistency::Linearizable).await.unwrap();
            status.prover(&key(7).party()).and_then(|prover| prover.alarm.clone())
        })
        .await;
        assert!(at == batch && message.contains(&transaction.id().to_string()), "{at}: {message}");
    }
    let refutation = client.attestations_of(batch).await.unwrap().remove(0).attestation;
    assert!(matches!(refutation.findings.verdict, checker::Verdict::Refuted(_)));
    let before = client.attestations_of(batch - 1).await.unwrap().remove(0).attestation;
    assert!(before.findings.verdict.is_proved(), "what came before is proved");
    eventually(|| async { prover.metrics().stuck_reason }).await;
    let (_, _, metrics) = crate::http::get_text(format!("{}/metrics", cluster.http_url(2))).await;
    assert!(metrics.contains(&format!("seriatim_prover_alarm{{key=\"{}\"}} 1", key(7).party())), "{metrics}");
    prover.stop().await;
    let found = audit(&cluster, &client, &[7], 1).await;
    assert_eq!((found.attested_batches, found.refuted), (batch - 1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_archives_old_history_and_still_checks_against_it() {
    let cluster = TestCluster::start(1).await;
    let (client, nodes, directory) = (cluster.client(), node_addresses(&cluster), tempfile::tempdir().unwrap());
    let archiving = |number: u8| {
        let mut options = options(number, &directory.path().join(number.to_string()));
        options.replay_archive_options =
            Some(prover::attester::ReplayArchiveOptions { open_archive: state::open_archive, in_memory_row_count: 16 });
        options
    };
    register_provers(&cluster, &[7, 8], 1).await;
    let first = start_with(archiving(7), &nodes);
    let account = client::Account::open(&client, key(2)).await.unwrap();
    let (symbol, all) = ("CASH".parse().unwrap(), ledger::Quantity::new(5));
    assert!(account.issue(symbol, account.party(), all).await.unwrap().is_committed());
    let held = async || client.holdings(&account.party(), None, 1, Consistency::Linearizable).await.unwrap().outputs[0];
    let spend = async |output: ledger::view::LiveOutput| {
        let mut transaction = client.begin().await.unwrap();
        transaction.spend(&output);
        client.submit(&transaction.prepare().unwrap().sign(&key(2)).unwrap().finish().unwrap()).await
    };
    let oldest = held().await;
    wait_until_attested(&client).await;
    first.stop().await;
    // Build a backlog while the prover is stopped. On restart, the prover reads it all at once and reaches its limit on
    // checkpoints of unattested batches.
    for _ in 0..60 {
        assert!(spend(held().await).await.is_committed());
    }
    let first = start_with(archiving(7), &nodes);
    wait_until_attested(&client).await;
    assert!(first.metrics().replayed_transaction_count < 16, "{:?}", first.metrics());
    first.stop().await;
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
    let mut open_files = descriptors.filter_map(|it| it.ok()?.path().read_link().ok());
    assert_eq!(open_files.find(|it| it.starts_with(directory.path().join("7")) && it.ends_with("LOCK")), None);

    // one prover starts from its own files, the other from an exported checkpoint
    let again = start_with(archiving(7), &nodes);
    let (mut other, checkpoint) = (archiving(8), directory.path().join("copy"));
    std::io::copy(&mut again.newest_checkpoint().unwrap().unwrap(), &mut std::fs::File::create(&checkpoint).unwrap())
        .unwrap();
    other.initial_checkpoint = Some(checkpoint);
    let other = start_with(other, &nodes);
    let late = spend(oldest).await;
    assert!(
        matches!(late, client::Outcome::Rejected { rejection: Rejection::InputSpent { .. }, .. }),
        "{late:?}"
    );
    let newest = wait_until_attested(&client).await;
    for prover in [again, other] {
        eventually(|| async { (prover.metrics().last_attested_batch == newest).then_some(()) }).await;
        assert_eq!(
            prover.metrics().proved_batch_count,
            1,
            "a clean stop saves a checkpoint at the last attested batch"
        );
        prover.stop().await;
    }
    let found = audit(&cluster, &client, &[7, 8], 1).await;
    assert_eq!((found.problems, found.missing_batches), (Vec::new(), 0));
    let names = std::fs::read_dir(directory.path().join("7")).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(names.filter(|name| name.to_string_lossy().ends_with(".archive")).count() <= 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_audit_reads_only_new_attestations_and_their_predecessor() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let client = cluster.client();
    register_provers(&cluster, &[7], 0).await;
    let _prover = start(&node_addresses(&cluster), 7, directory.path());
    let mut ends = Vec::new();
    for _ in 0..4 {
        commit_transactions(&client, 1).await;
        ends.push((
            wait_until_attested(&client).await,
            u64::try_from(client.attestations(1).await.unwrap().len()).unwrap(),
        ));
    }
    let [.., (checkpoint_batch, old), (newest, all)] = ends[..] else { unreachable!("four rounds") };
    let nodes = TrustedNodes { cluster: ClusterId::of_name(TEST_CLUSTER_NAME), required: 1, keys: cluster.node_keys() };
    let first = AuditOptions {
        nodes,
        provers: vec![key(7).party()],
        required: 1,
        first_batch: 1,
        last_batch: Some(checkpoint_batch),
    };
    let (_, checkpoint) = client.audit(&first, None, |_, _| {}).await.unwrap();
    let second = AuditOptions { first_batch: checkpoint_batch + 1, last_batch: Some(newest), ..first };
    let (found, checkpoint) = client.resume_audit(&second, checkpoint, |_, _| {}).await.unwrap();
    assert_eq!(
        (found.attestations, found.attested_batches, found.problems),
        (all - old + 1, newest - checkpoint_batch, Vec::new())
    );
    let quiet_day = AuditOptions { first_batch: newest + 1, last_batch: None, ..second };
    let (found, checkpoint) = client.resume_audit(&quiet_day, checkpoint, |_, _| {}).await.unwrap();
    assert_eq!((found.batches, found.signed, found.problems), (0, true, Vec::new()));
    let Err(refusal) = client.audit(&quiet_day, Some(checkpoint), |_, _| {}).await else {
        panic!("an audit that is not resumed must cover a batch");
    };
    assert!(refusal.to_string().contains("Audit again when the ledger has a newer batch"), "{refusal}");
}
