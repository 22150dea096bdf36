//! Tests history pruning on a running cluster: which data remains available, and how requests for pruned data fail.

use bytes::Bytes;
use client::{Client, Consistency, SignedTransaction};
use ledger::Quantity;
use proto::convert::{Decision, SubmissionResult};
use proto::{Problem, ProblemKind, wire};

use crate::policies::{ALICE, Keys};
use crate::support::{
    TestCluster, asset, build_signed_issuance, commit, commit_sample_transaction, eventually, key, with_timeout,
};

/// The minimum history retention period, in milliseconds.
const RETENTION_MS: u64 = 10_000;

async fn submit_for_decision(cluster: &TestCluster, transaction: &SignedTransaction) -> Decision {
    let submission = wire::Submission { tag: 1, transactions: vec![transaction.bytes().clone()] };
    let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
    let response = with_timeout(cluster.ledger_stub(1).await.submit(request)).await.unwrap().into_inner();
    SubmissionResult::try_from(&response.results[0]).unwrap().answers.unwrap().remove(0).decision
}

/// Commits transactions until the batch is pruned.
async fn commit_until_pruned(cluster: &TestCluster, client: &Client, batch: u64) {
    eventually(|| async {
        commit_sample_transaction(client).await;
        (cluster.node(1).replica().state().earliest_batch() > batch).then_some(())
    })
    .await;
}

async fn expect_watch_updates_error(cluster: &TestCluster, from_batch: u64) -> (ProblemKind, Option<u64>) {
    let request = wire::WatchUpdatesRequest { from_batch, ..Default::default() };
    let problem = Problem::from(cluster.ledger_stub(1).await.watch_updates(request).await.unwrap_err());
    (problem.kind, problem.earliest_batch)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pruned_transaction_is_reported_as_pruned_and_its_outputs_stay_spendable() {
    let cluster = TestCluster::start(1).await;
    let mut admin = cluster.admin_stub(1).await;
    with_timeout(admin.keep_history(wire::KeepHistoryRequest { keep_ms: Some(RETENTION_MS) })).await.unwrap();
    let client = cluster.client();
    let retired = Keys::founding().rotate(&cluster, 21).await;
    let under_policy = retired.issue(&cluster).await.sequence;
    retired.rotate(&cluster, 22).await;
    let first = build_signed_issuance(&client, &key(1), key(7).party(), 5).await;
    let batch = commit(&client, &first).await;
    assert!(matches!(submit_for_decision(&cluster, &first).await, Decision::Sequenced { .. }));
    let size = cluster.node(1).replica().state().head().size;
    commit_until_pruned(&cluster, &client, batch).await;

    let state = cluster.node(1).replica().state();
    let unspent = state.unspent_count();
    assert!(matches!(submit_for_decision(&cluster, &first).await, Decision::Unknown(_)));
    // Resubmitting a pruned transaction returns an unknown outcome. The client does not retry, because the outcome is
    // no longer stored.
    let client::Outcome::Unknown { problem, .. } = client.submit(&first).await else {
        panic!("the transaction was pruned")
    };
    assert_eq!(problem.kind, ProblemKind::PositionUnavailable);
    assert_eq!(json::problem(&problem)["effect"], "unknown");
    assert_eq!(state.unspent_count(), unspent);
    let transaction = Bytes::copy_from_slice(first.id().as_bytes());
    let request = wire::GetTransactionRequest { transaction: transaction.clone(), ..Default::default() };
    let status = with_timeout(cluster.ledger_stub(1).await.get_transaction(request)).await.unwrap().into_inner();
    let valid_until = first.valid_until().unix_millis();
    assert!(status.record.is_empty() && valid_until <= status.forgotten_until_ms, "{status:?}");
    let receipt =
        cluster.ledger_stub(1).await.get_receipt(wire::GetReceiptRequest { transaction, passes: Vec::new() }).await;
    assert_eq!(Problem::from(receipt.unwrap_err()).kind, ProblemKind::NotFound);

    let (kind, earliest) = expect_watch_updates_error(&cluster, batch).await;
    assert_eq!((kind, earliest.is_some_and(|earliest| earliest > batch)), (ProblemKind::PositionUnavailable, true));
    let problem = client.evidence(batch).await.err().unwrap();
    assert_eq!((problem.kind, problem.earliest_batch), (ProblemKind::PositionUnavailable, earliest));
    let proof = wire::GetConsistencyRequest { old_size: size.get(), new_size: state.head().size.get() };
    let refused = cluster.ledger_stub(1).await.get_consistency(proof).await.unwrap_err();
    assert_eq!(Problem::from(refused).kind, ProblemKind::PositionUnavailable);

    // policies are never pruned
    let signed = cluster.node(1).api().policy_statement(key(ALICE).party(), under_policy).await.unwrap().unwrap();
    assert!(Some(signed.statement.id) == retired.policy && signed.statement.covers(under_policy));
    let late = client.submit(&build_signed_issuance(&client, &key(ALICE), key(7).party(), 5).await).await;
    assert_eq!(late.rejection().map(ledger::Rejection::code), Some(126));

    // the output of the pruned transaction can still be spent, and watchers still learn its origin
    let page = client.holdings(&key(7).party(), None, 10, Consistency::Linearizable).await.unwrap();
    let mut spending = client.begin().await.unwrap();
    let usd = asset(&key(1));
    spending.spend(&page.outputs[0]).transfer(key(7).party(), key(8).party(), usd, Quantity::new(5));
    let spending = spending.prepare().unwrap().sign(&key(7)).unwrap().finish().unwrap();
    let batch = commit(&client, &spending).await;
    let update = state.batch_output_changes(batch).unwrap().unwrap();
    assert_eq!(update.consumed[0].0, page.outputs[0]);
}
