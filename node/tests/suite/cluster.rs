//! Tests submissions, reads and receipts over a cluster's gRPC API.

use std::collections::BTreeSet;

use bytes::Bytes;
use client::{Consistency, Outcome};
use ledger::{ClusterId, Quantity, Rejection, Sequence};
use node::config::{ValidatorConfig, ValidatorSettings};
use node::roles::RunningValidator;
use proto::convert::{Decision, SubmissionResult};
use proto::{Problem, ProblemKind, wire};
use tokio_stream::StreamExt;

use crate::http::get_text;
use crate::support::{
    TEST_CLUSTER_NAME, TestCluster, asset, build_signed_issuance, commit, eventually, key, with_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_is_readable_on_every_node_at_every_consistency() {
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let client = cluster.client_for_node(follower);
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 100).await;
    let batch = commit(&client, &transaction).await;
    for (node, _) in cluster.running_nodes() {
        let client = cluster.client_for_node(node);
        let status = client.transaction(&transaction.id(), Consistency::Linearizable, true).await.unwrap();
        let (record, found) = status.sequenced.unwrap();
        assert_eq!((found, status.body), (batch, Some(transaction.bytes().clone())));
        let at_least = Consistency::AtLeast(record.sequence.plus(1));
        let page = client.holdings(&key(2).party(), None, 10, at_least).await.unwrap();
        assert_eq!(page.outputs.len(), 1);
        assert_eq!(page.outputs[0].contract.value(), Some((asset(&key(1)), Quantity::new(100))));
        // the reads above ensure that this node has applied the transaction
        let local = client.transaction(&transaction.id(), Consistency::Local, false).await.unwrap();
        assert_eq!(local.sequenced.unwrap().0, record);
        let head = client.head(Consistency::Linearizable).await.unwrap();
        assert!(head.head.size > record.sequence);
        assert_eq!(head.signers_among(&[cluster.node(node).replica().public_key()]), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_with_three_signatures_verifies_offline_and_heads_are_consistent() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 100).await;
    commit(&client, &transaction).await;
    let (ledger, keys) = (ClusterId::of_name(TEST_CLUSTER_NAME), cluster.node_keys());
    let receipt = eventually(|| async {
        let receipt = client.receipt(&transaction.id()).await.unwrap();
        receipt.verify(&ledger, &keys, 3).is_ok().then_some(receipt)
    })
    .await;
    assert!(receipt.verify(&ClusterId::of_name("another"), &keys, 1).is_err());
    assert!(receipt.verify(&ledger, &[key(9).party()], 1).is_err());

    commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 7).await).await;
    let (old, new) = (receipt.head.head, client.head(Consistency::Linearizable).await.unwrap().head);
    let proof = client.consistency(old.size, new.size).await.unwrap();
    assert_eq!((proof.old_root, proof.new_root), (old.log_root, new.log_root));
    let verified =
        ledger::merkle::verify_consistency(old.size.get(), &old.log_root, new.size.get(), &new.log_root, &proof.hashes);
    verified.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resubmission_is_idempotent_and_a_double_spend_names_the_first_spender() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let (bank, alice, bob) = (key(1), key(2), key(3));
    let issued = build_signed_issuance(&client, &bank, alice.party(), 100).await;
    assert_eq!(commit(&client, &issued).await, commit(&client, &issued).await);

    let page = client.holdings(&alice.party(), None, 10, Consistency::Linearizable).await.unwrap();
    let mut rivals = Vec::new();
    for quantity in [60, 70] {
        let mut transaction = client.begin().await.unwrap();
        transaction.spend_all(&page.outputs).transfer(
            alice.party(),
            bob.party(),
            asset(&bank),
            Quantity::new(quantity),
        );
        rivals.push(transaction.prepare().unwrap().sign(&alice).unwrap().finish().unwrap());
    }
    commit(&client, &rivals[0]).await;
    let lost = with_timeout(client.submit(&rivals[1])).await;
    let Outcome::Rejected { rejection: Rejection::InputSpent { winner, .. }, record: Some(record) } = lost else {
        panic!("{lost:?}")
    };
    // Expect a stamp of 2, because the node had applied both earlier transactions when it received the double spend.
    assert_eq!((record.stamp, record.sequence), (Sequence::new(2), Sequence::new(2)));
    assert_eq!(winner, rivals[0].id());

    // the metrics show the rejection's reason, the kind of input, and that the transaction was ordered without effect
    let metrics = cluster.node(1).replica().gateway().transaction_metrics();
    let rejections: Vec<_> = metrics.rejections.by_reason().filter(|(_, _, count)| *count > 0).collect();
    assert_eq!(rejections, [(206, "InputSpent", 1)]);
    let lost = metrics.conflicts.by_label().map(|(input, count)| (input, count.get()));
    assert_eq!(lost, [("position", 1), ("allocation", 0), ("grant", 0), ("reference", 0)]);
    assert_eq!((metrics.applied_outcomes.committed.get(), metrics.applied_outcomes.rejected.get()), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_returns_one_result_per_submission_with_the_same_tag() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let mut submissions = Vec::new();
    for tag in 1..=300 {
        let transaction = build_signed_issuance(&client, &key(1), key(2).party(), i128::from(tag)).await;
        submissions.push(wire::Submission { tag, transactions: vec![transaction.bytes().clone()] });
    }
    submissions.push(wire::Submission { tag: 301, transactions: vec![Bytes::from_static(b"nonsense")] });
    submissions.push(wire::Submission { tag: 302, transactions: Vec::new() });
    let mut stub = cluster.ledger_stub(cluster.follower().await).await;

    let one_by_one = stub.submit_stream(tokio_stream::iter(submissions.clone())).await.unwrap().into_inner();
    let results: Vec<_> = with_timeout(one_by_one.map(|result| result.unwrap()).collect()).await;
    assert_stream_results(&results);

    let requests =
        submissions.chunks(100).map(|chunk| wire::SubmitRequest { submissions: chunk.to_vec(), timeout_ms: 0 });
    let requests: Vec<_> = requests.collect();
    let batches = stub.submit_batches(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let groups: Vec<_> = with_timeout(batches.map(|response| response.unwrap().results).collect()).await;
    assert_stream_results(&groups.concat());
}

fn assert_stream_results(results: &[wire::SubmissionResult]) {
    let results: Vec<SubmissionResult> = results.iter().map(|result| result.try_into().unwrap()).collect();
    let tags: BTreeSet<u64> = results.iter().map(|result| result.tag).collect();
    assert_eq!((results.len(), tags), (302, (1..=302).collect()));
    for SubmissionResult { tag, answers: responses } in results {
        match tag {
            301 => assert_eq!(responses.unwrap()[0].decision, Decision::Rejected(Rejection::Malformed {})),
            302 => assert_eq!(responses.unwrap_err().kind, ProblemKind::BadRequest),
            _ => assert!(matches!(responses.unwrap()[0].decision, Decision::Sequenced { .. })),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_are_refused_with_grpc_error_details() {
    let cluster = TestCluster::start(1).await;
    let mut stub = cluster.ledger_stub(1).await;
    let short = wire::GetTransactionRequest { transaction: Bytes::from_static(b"short"), ..Default::default() };
    let problem = Problem::from(stub.get_transaction(short).await.unwrap_err());
    assert_eq!((problem.kind, problem.violations[0].field.as_str()), (ProblemKind::BadRequest, "transaction"));
    let cursor = wire::ListHoldingsRequest {
        owner: Bytes::copy_from_slice(key(1).party().as_bytes()),
        after: Bytes::from_static(b"no page's end"),
        ..Default::default()
    };
    assert_eq!(Problem::from(stub.list_holdings(cursor).await.unwrap_err()).violations[0].field, "after");
    let unknown = wire::GetReceiptRequest { transaction: Bytes::from(vec![7; 32]), passes: Vec::new() };
    assert_eq!(Problem::from(stub.get_receipt(unknown).await.unwrap_err()).kind, ProblemKind::NotFound);
    let future = wire::GetHeadRequest { consistency: Some(Consistency::AtLeast(Sequence::new(1 << 40)).into()) };
    assert_eq!(Problem::from(stub.get_head(future).await.unwrap_err()).kind, ProblemKind::StaleRead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_grpc_health_check_reports_serving() {
    let cluster = TestCluster::start(1).await;
    let channel = tonic::transport::Channel::from_shared(format!("http://{}", cluster.address(1))).unwrap();
    let channel = channel.connect().await.unwrap();
    let health = tonic_health::pb::health_client::HealthClient::new(channel);
    eventually(|| {
        let mut health = health.clone();
        async move {
            let request = tonic_health::pb::HealthCheckRequest { service: "seriatim.v1.Ledger".to_owned() };
            let status = health.check(request).await.unwrap().into_inner().status();
            (status == tonic_health::pb::health_check_response::ServingStatus::Serving).then_some(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_uses_a_validator_that_joins_and_continues_after_it_stops() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    let settings = ValidatorSettings {
        cluster: Some(TEST_CLUSTER_NAME.to_owned()),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        nodes: Some(std::iter::once(cluster.address(1)).collect()),
        key_file: Some(directory.path().join("validator.key")),
        ..ValidatorSettings::default()
    };
    let validator = RunningValidator::start(ValidatorConfig::try_from(settings).unwrap()).await.unwrap();
    let validator_key = validator.ready_info().key.parse().unwrap();
    let http = validator.ready_info().http;
    let ready = async || get_text(format!("http://{http}/health/ready")).await.2;
    // the validator is not ready before its key is configured
    let advice = format!("seriatim admin add-validator {}", validator.ready_info().key);
    eventually(|| async { ready().await.ends_with(&advice).then_some(()) }).await;
    cluster.node(1).api().configure_validators(vec![validator_key], Vec::new(), None).await.unwrap();
    let pool = cluster.node(1).replica().validator_pool();
    eventually(|| async {
        pool.status().iter().any(|known| known.state == validator::ValidatorState::Healthy).then_some(())
    })
    .await;
    let fallbacks_before = pool.metrics().local_fallback_bundle_count;
    commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 5).await).await;
    assert!(validator.service().metrics().transaction_count > 0);
    assert_eq!(pool.metrics().local_fallback_bundle_count, fallbacks_before);
    eventually(|| async { (ready().await == "ready").then_some(()) }).await;
    let (_, _, metrics) = get_text(format!("http://{http}/metrics")).await;
    assert!(metrics.contains("seriatim_validation_transactions_total "), "{metrics}");
    with_timeout(validator.stop()).await;
    commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 6).await).await;
}

/// Checks both gRPC reflection versions, because the official Python and Java gRPC clients still use `v1alpha`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_are_listed_to_clients_of_both_versions_of_reflection() {
    use tonic::transport::Channel;
    use tonic_reflection::pb::{v1, v1alpha};

    let cluster = TestCluster::start(1).await;
    let url = format!("http://{}", cluster.address(1));
    let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
    let listed = |names: Vec<String>| assert!(names.contains(&"seriatim.v1.Ledger".to_owned()), "{names:?}");
    macro_rules! ask {
        ($version:ident) => {{
            let mut stub = $version::server_reflection_client::ServerReflectionClient::new(channel.clone());
            let wanted = $version::server_reflection_request::MessageRequest::ListServices(String::new());
            let request = $version::ServerReflectionRequest { host: String::new(), message_request: Some(wanted) };
            let responses = stub.server_reflection_info(futures::stream::iter([request])).await.unwrap();
            let response = responses.into_inner().message().await.unwrap().unwrap().message_response.unwrap();
            let $version::server_reflection_response::MessageResponse::ListServicesResponse(list) = response else {
                panic!("{response:?}")
            };
            listed(list.service.into_iter().map(|service| service.name).collect());
        }};
    }
    ask!(v1);
    ask!(v1alpha);
}
