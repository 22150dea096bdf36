//! Tests node restarts and leader failover.

use client::{Consistency, Submitter, SubmitterOptions};
use futures::future::join_all;
use node::api::status::Health;
use proto::{ProblemKind, wire};
use seams::traces::Arrival;

use crate::support::{
    TestCluster, build_signed_issuance, commit, commit_sample_transaction, eventually, key, with_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_catches_up() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let before = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
    commit(&client, &before).await;
    let absent = cluster.follower().await;
    cluster.stop_node(absent).await;
    let during = build_signed_issuance(&client, &key(1), key(2).party(), 2).await;
    commit(&client, &during).await;
    cluster.start_node(absent).await;
    let restarted_client = cluster.client_for_node(absent);
    for transaction in [&before, &during] {
        let status = restarted_client.transaction(&transaction.id(), Consistency::Linearizable, false).await.unwrap();
        assert!(status.sequenced.is_some());
    }
    let head = |node| cluster.node(node).replica().state().head();
    eventually(|| async { (head(1) == head(2) && head(2) == head(3)).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_transfers_leadership_without_failing_clients() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    commit_sample_transaction(&client).await;
    let old = cluster.leader().await;
    cluster.stop_node(old).await;
    commit_sample_transaction(&client).await;
    let new = cluster.leader().await;
    assert_ne!(new, old);
    cluster.spawn_node(old).await;
    commit_sample_transaction(&cluster.client_for_node(old)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cluster_restart_preserves_the_ledger() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
    let batch = commit(&client, &transaction).await;
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    for node in 1..=3 {
        cluster.spawn_node(node).await;
    }
    let status = with_timeout(client.transaction(&transaction.id(), Consistency::Linearizable, false)).await.unwrap();
    assert_eq!(status.sequenced.unwrap().1, batch);
    assert!(commit_sample_transaction(&client).await > batch);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_not_ready_while_it_has_no_quorum() {
    let mut cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = (1..=3).filter(|node| *node != leader).collect();
    let health = |cluster: &TestCluster| cluster.node(leader).api().health();
    eventually(|| async { (health(&cluster) == Health::Ready).then_some(()) }).await;
    for follower in &followers {
        cluster.stop_node(*follower).await;
    }
    eventually(|| async { (health(&cluster) == Health::NoLeader).then_some(()) }).await;
    cluster.start_node(followers[0]).await;
    eventually(|| async { (health(&cluster) == Health::Ready).then_some(()) }).await;
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_client_holds_its_permits_while_its_transactions_wait() {
    let mut cluster = TestCluster::start(3).await;
    // Limit the queue to the initial admission permits: 768 for bulk traffic and 128 for light traffic. Otherwise slow
    // round trips would add permits, up to the queue's size.
    for node in 1..=3 {
        cluster.stop_node(node).await;
        cluster.spawn_node_with(node, |config| config.queued_transactions_max = Some(768 + 128)).await;
        eventually(|| async { (cluster.node(node).api().health() == Health::Ready).then_some(()) }).await;
    }

    let client = cluster.client();
    let issuer = key(1);
    let prepared =
        join_all((1..=832).map(|quantity| build_signed_issuance(&client, &issuer, key(2).party(), quantity))).await;
    let leader = cluster.leader().await;
    for follower in (1..=3).filter(|node| *node != leader) {
        cluster.stop_node(follower).await;
    }
    let submission =
        |signed: &client::SignedTransaction| wire::Submission { tag: 0, transactions: vec![signed.bytes().clone()] };
    let request = |some: &[client::SignedTransaction], timeout_ms| wire::SubmitRequest {
        submissions: some.iter().map(submission).collect(),
        timeout_ms,
    };
    let api = cluster.node(leader).api().clone();
    let queued = || cluster.node(leader).replica().gateway().queued_transaction_count();
    // The first 768 transactions use all the gateway's permits for bulk traffic, so it must refuse the rest.
    let (first, late) = prepared.split_at(768);
    let (first_request, submitter) = (request(first, 60_000), api.clone());
    let submitting = tokio::spawn(async move { submitter.submit(None, first_request, &Arrival::default()).await });
    eventually(|| async { (queued() == first.len()).then_some(()) }).await;
    submitting.abort();
    assert!(with_timeout(submitting).await.unwrap_err().is_cancelled());

    let results = with_timeout(api.submit(None, request(late, 300), &Arrival::default())).await.unwrap();
    let refused = |result: &proto::convert::SubmissionResult| matches!(&result.answers, Err(problem) if problem.kind == ProblemKind::Overloaded);
    assert!(results.len() == late.len() && results.iter().all(refused), "{results:?}");
    assert_eq!(queued(), first.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lightly_loaded_submitter_prefers_the_leader_unless_disabled() {
    let mut cluster = TestCluster::start(3).await;
    let clients =
        [true, true, false].map(|prefer| cluster.access(None).client().prefer_leader(prefer).connect().unwrap());
    let submitters = clients.each_ref().map(|client| Submitter::start(client, SubmitterOptions::default()));
    // This closure commits a transaction through the given client, and returns the id of the node that bundled it.
    let commit_and_find_gateway = async |cluster: &TestCluster, client_index: usize| {
        let bundles = |node| cluster.node(node).replica().gateway().metrics().bundle_count;
        let before = [1, 2, 3].map(|node| (node, bundles(node)));
        let transaction = build_signed_issuance(&clients[client_index], &key(1), key(2).party(), 1).await;
        assert!(submitters[client_index].submit(transaction).await.is_committed());
        before.into_iter().find(|(node, count)| bundles(*node) > *count).unwrap().0
    };
    let first = commit_and_find_gateway(&cluster, 2).await;
    for _ in 0..20 {
        assert_eq!(commit_and_find_gateway(&cluster, 2).await, first);
    }
    for _ in 0..2 {
        for client_index in 0..2 {
            eventually(|| async {
                (commit_and_find_gateway(&cluster, client_index).await == cluster.leader().await).then_some(())
            })
            .await;
        }
        let leader = cluster.leader().await;
        cluster.stop_node(leader).await;
        cluster.start_node(leader).await;
    }
}
