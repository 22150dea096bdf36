//! Tests the stream of ledger updates.

use bytes::Bytes;
use proto::convert::Update;
use proto::{Problem, ProblemKind, wire};

use crate::support::{TestCluster, build_signed_issuance, commit, key, with_timeout};

async fn watch(cluster: &TestCluster, node: u64, request: wire::WatchUpdatesRequest) -> tonic::Streaming<wire::Update> {
    cluster.ledger_stub(node).await.watch_updates(request).await.unwrap().into_inner()
}

async fn next_update(updates: &mut tonic::Streaming<wire::Update>) -> Update {
    Update::try_from(&with_timeout(updates.message()).await.unwrap().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_resumes_at_another_node_without_gap_or_repetition() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let mut seen = Vec::new();
    let mut last = 0;
    for (node, quantity) in [(1, 1), (2, 2), (3, 3)] {
        let transaction = build_signed_issuance(&client, &key(1), key(2).party(), quantity).await;
        let batch = commit(&client, &transaction).await;
        let request = wire::WatchUpdatesRequest { from_batch: last + 1, with_records: true, ..Default::default() };
        let mut updates = watch(&cluster, node, request).await;
        while last < batch {
            let update = next_update(&mut updates).await;
            assert_eq!(update.head.batch, last + 1);
            last = update.head.batch;
            seen.extend(update.records.iter().map(|record| record.transaction));
        }
        assert_eq!(seen.last(), Some(&transaction.id()));
    }
    assert_eq!(seen.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_of_a_party_gets_its_outputs_and_the_ledgers_progress() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let parties = vec![Bytes::copy_from_slice(key(2).party().as_bytes())];
    let request = wire::WatchUpdatesRequest { from_batch: 1, parties, with_progress: true, ..Default::default() };
    let mut updates = watch(&cluster, 1, request).await;
    let other = commit(&client, &build_signed_issuance(&client, &key(1), key(3).party(), 1).await).await;
    let watched_batch = commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 2).await).await;
    let mut reached = 0;
    loop {
        let update = next_update(&mut updates).await;
        assert!(update.head.batch > reached);
        reached = update.head.batch;
        assert!(update.records.is_empty());
        let is_for_party = update.created.iter().all(|output| output.contract.holder() == key(2).party());
        assert!(is_for_party && (reached == watched_batch) != update.created.is_empty());
        if reached == watched_batch {
            break;
        }
    }
    assert!(other < watched_batch);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watching_an_invalid_party_is_refused() {
    let cluster = TestCluster::start(1).await;
    let request = wire::WatchUpdatesRequest { parties: vec![Bytes::from_static(b"short")], ..Default::default() };
    let refused = cluster.ledger_stub(1).await.watch_updates(request).await.unwrap_err();
    assert_eq!(Problem::from(refused).kind, ProblemKind::BadRequest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_many_subscribers_gets_exactly_its_outputs_and_reaches_the_head() {
    let cluster = TestCluster::start(1).await;
    let (client, mut streams, mut batches) = (cluster.client(), Vec::new(), Vec::new());
    for owner in 2..100 {
        let parties = vec![Bytes::copy_from_slice(key(owner).party().as_bytes())];
        let request = wire::WatchUpdatesRequest { from_batch: 1, parties, with_progress: true, ..Default::default() };
        streams.push((owner, watch(&cluster, 1, request).await));
    }
    for (quantity, owner) in (1..).zip([2, 3, 3, 50, 2, 99, 100]) {
        batches.push((
            owner,
            commit(&client, &build_signed_issuance(&client, &key(1), key(owner).party(), quantity).await).await,
        ));
    }
    for (owner, mut stream) in streams {
        let (mut reached, mut received) = (0, Vec::new());
        while reached < batches.last().unwrap().1 {
            let update = next_update(&mut stream).await;
            assert!(std::mem::replace(&mut reached, update.head.batch) < reached);
            received.extend(update.created.iter().map(|_| (owner, reached)));
        }
        assert_eq!(received, Vec::from_iter(batches.iter().copied().filter(|(to, _)| *to == owner)));
    }
}
