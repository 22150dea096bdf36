//! Tests of the option `sign_observed_head`: which head is signed, how many requests that costs, and the behaviour with
//! pruning, restores and faulty nodes.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use client::strategy::{Outbox, Request, SignsAll, StrategyOptions, open};
use client::testkit::{Interceptor, LocalLedger, LocalNode, Mishap, NodeCall, ResponseFuture};
use client::{
    Account, AccountFault, Client, Consistency, LedgerApi, LedgerMismatch, Outcome, Problem, SignedTransaction,
    Submitter, SubmitterOptions, UpdateStream,
};
use futures::future::{join_all, ready};
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{AssetType, Hash, Sequence, TransactionId};
use proto::wire;
use seams::sync::Mutex;

use crate::support::{describe_outcome, key, quantity, symbol};

/// An endpoint that counts requests for heads. Its update streams are silent, so that they do not refresh the client's
/// head.
#[derive(Debug, Clone)]
struct CountingEndpoint(Arc<Mutex<EndpointState>>);

#[derive(Debug)]
struct EndpointState {
    node: Arc<LocalNode>,
    head_request_count: usize,
    /// If set, overrides the encoded ledger head in the endpoint's `Submit` responses.
    reported_head: Option<Bytes>,
}

impl CountingEndpoint {
    fn new(ledger: &LocalLedger) -> Self {
        Self(Arc::new(Mutex::new(EndpointState {
            node: ledger.node(),
            head_request_count: 0,
            reported_head: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, EndpointState> {
        self.0.lock()
    }
}

impl Interceptor for CountingEndpoint {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        call(&*self.state().node)
    }

    fn supports(method: &str) -> bool {
        method == "list_proposals"
    }

    fn submit(&self, request: wire::SubmitRequest) -> ResponseFuture<wire::SubmitResponse> {
        let reported = self.state().reported_head.clone();
        let response = self.state().node.submit(request);
        response.map_ok(|it| wire::SubmitResponse { seen_head: reported.unwrap_or(it.seen_head), ..it }).boxed()
    }

    fn get_head(&self, request: wire::GetHeadRequest) -> ResponseFuture<wire::GetHeadResponse> {
        self.state().head_request_count += 1;
        self.state().node.get_head(request)
    }

    fn watch_updates(&self, _: wire::WatchUpdatesRequest) -> ResponseFuture<UpdateStream> {
        ready(Ok(stream::pending().boxed())).boxed()
    }
}

fn mock_cluster<const N: usize>() -> (LocalLedger, [CountingEndpoint; N], Client) {
    let ledger = LocalLedger::new("heads");
    let endpoints = [(); N].map(|()| CountingEndpoint::new(&ledger));
    let builder =
        endpoints.iter().fold(ledger.client_builder(), |builder, endpoint| builder.node(endpoint.clone().into_node()));
    let client = builder.sign_observed_head(true).prefer_leader(false).connect().unwrap();
    (ledger, endpoints, client)
}

fn usd() -> AssetType {
    AssetType { issuer: key(1).party(), symbol: symbol("USD") }
}

async fn new_issue(client: &Client) -> Result<SignedTransaction, Problem> {
    let prepared = client.begin().await?.issue(usd(), key(1).party(), quantity(1_000)).prepare().unwrap();
    Ok(prepared.sign(&key(1)).unwrap().finish().unwrap())
}

async fn commit_issues(client: &Client, count: usize) {
    for _ in 0..count {
        assert_eq!(describe_outcome(&client.submit(&new_issue(client).await.unwrap()).await), "committed");
    }
}

fn head_size(transaction: &[u8]) -> Option<u64> {
    ReceivedTransaction::decode(transaction).unwrap().transaction().body.seen_head.map(|head| head.size.get())
}

async fn logged_head_size(ledger: &LocalLedger, id: &TransactionId) -> Option<u64> {
    head_size(&ledger.client().transaction(id, Consistency::Local, true).await.unwrap().body.unwrap())
}

async fn prune_all_observed_heads(ledger: &LocalLedger) {
    commit_issues(&ledger.client(), 2).await;
    ledger.prune_history();
}

async fn receiver_balance(ledger: &LocalLedger) -> i128 {
    let held = ledger.client().all_holdings(&key(2).party()).await.unwrap();
    held.iter().filter_map(|output| output.contract.value()).map(|(_, held)| held.minor_units()).sum()
}

fn assert_reports_restore(problem: &Problem) {
    assert_eq!(LedgerMismatch::of(problem), Some(LedgerMismatch::OtherIncarnation), "{problem}");
    assert!(problem.message.contains("restored") && problem.message.contains("restart the client"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn the_observed_head_advances_with_each_outcome_without_further_requests() {
    let (_ledger, [endpoint], client) = mock_cluster();
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    join_all((0..10).map(|_| new_issue(&client))).await;
    for size in 0..100 {
        let issue = new_issue(&client).await.unwrap();
        assert_eq!(head_size(issue.bytes()), Some(size));
        let outcome = if size % 2 == 0 { client.submit(&issue).await } else { submitter.submit(issue).await };
        assert!(outcome.is_committed());
    }
    assert_eq!(endpoint.state().head_request_count, 1);
}

#[tokio::test(start_paused = true)]
async fn reads_and_streams_advance_the_observed_head() {
    let ledger = LocalLedger::new("heads");
    let client = ledger.client_builder().node(ledger.node()).sign_observed_head(true).connect().unwrap();
    commit_issues(&client, 1).await;
    commit_issues(&ledger.client(), 1).await;
    client.all_holdings(&key(1).party()).await.unwrap();
    assert_eq!(head_size(new_issue(&client).await.unwrap().bytes()), Some(2));
    let mut updates = client.updates(&client::Watch::default()).await.unwrap();
    commit_issues(&ledger.client(), 1).await;
    updates.next().await.unwrap().unwrap();
    assert_eq!(head_size(new_issue(&client).await.unwrap().bytes()), Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_missing_or_stale_head_in_a_response_costs_one_request() {
    let stale = borsh::to_vec(&SeenHead { size: Sequence::default(), log_root: ledger::merkle::empty_root() }).unwrap();
    for reported in [Vec::new(), vec![7], stale] {
        let (_ledger, [endpoint], client) = mock_cluster();
        endpoint.state().reported_head = Some(reported.into());
        commit_issues(&client, 3).await;
        assert_eq!(head_size(new_issue(&client).await.unwrap().bytes()), Some(3));
        assert_eq!(endpoint.state().head_request_count, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn only_single_signer_transactions_include_a_head_and_their_ids_stay_stable() {
    let (ledger, [_], client) = mock_cluster();
    assert_eq!(head_size(new_issue(&ledger.client()).await.unwrap().bytes()), None);
    let mut builder = client.begin().await.unwrap();
    let id = builder.issue(usd(), key(2).party(), quantity(1)).prepare().unwrap().id();
    commit_issues(&client, 1).await;
    assert_eq!(builder.prepare().unwrap().id(), id, "preparing twice must not create a second payment");
    assert_eq!(builder.signer(key(2).party()).prepare().unwrap().body().seen_head, None);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_head_from_the_application_is_not_mistaken_for_a_restore() {
    let (_ledger, [endpoint], client) = mock_cluster();
    let head = client.position(Consistency::Local).await.unwrap();
    let mut builder = client.begin().await.unwrap();
    builder.after_head(&ledger::Head { log_root: Hash::from_bytes([1; 32]), ..head }).grant(usd(), key(2).party());
    let signed = builder.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    assert_eq!(describe_outcome(&client.submit(&signed).await), "HeadUnknown");
    commit_issues(&client, 1).await;
    assert_eq!(endpoint.state().head_request_count, 1);
}

#[tokio::test(start_paused = true)]
async fn an_account_replaces_a_pruned_head_and_pays_once_although_responses_are_lost() {
    let (ledger, [endpoint], client) = mock_cluster();
    commit_issues(&client, 1).await;
    let account = Account::open(&client, key(1)).await.unwrap().with_reference("R-1".parse().unwrap());
    prune_all_observed_heads(&ledger).await;
    endpoint.state().node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
    let outcome = account.transfer(key(2).party(), usd(), quantity(7)).await.unwrap();
    let Outcome::Committed { record, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!(logged_head_size(&ledger, &record.transaction).await, Some(4));
    assert_eq!((ledger.size(), receiver_balance(&ledger).await), (5, 7));
}

// This test uses the real clock, because a paused clock would advance while the outbox writes to disk.
#[tokio::test]
async fn every_strategy_signs_a_head_and_replaces_a_pruned_one() {
    let names = [
        "naive",
        "serial",
        "split",
        "batching:5",
        "per-position:5",
        "bookkeeping:5",
        "shards:2:5",
        "p99:2:5",
        "command",
    ];
    for name in names {
        let (ledger, [_], client) = mock_cluster();
        commit_issues(&client, 1).await;
        let grant = client.begin().await.unwrap().grant(usd(), key(1).party()).prepare().unwrap();
        assert!(client.submit(&grant.sign(&key(1)).unwrap().finish().unwrap()).await.is_committed());
        let directory = tempfile::tempdir().unwrap();
        let options = StrategyOptions {
            outbox: Some(Outbox::open(directory.path()).unwrap()),
            co_signer: Some(Arc::new(SignsAll(key(1)))),
            ..StrategyOptions::default()
        };
        let strategy = open(&client, key(1), &name.parse().unwrap(), &options).await.unwrap();
        for number in 0..3 {
            prune_all_observed_heads(&ledger).await;
            let size = ledger.size();
            let settled =
                strategy.settle(Request::pay(key(1).party(), key(2).party(), usd(), quantity(7), number)).await;
            assert!(logged_head_size(&ledger, &settled.expect(name).transaction).await >= Some(size), "{name}");
        }
        assert_eq!(receiver_balance(&ledger).await, 21, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_replaces_its_head_before_the_ledger_rejects_it() {
    let (ledger, [_], client) = mock_cluster();
    ledger.limit_validity(Duration::from_secs(60));
    commit_issues(&client, 1).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    prune_all_observed_heads(&ledger).await;
    commit_issues(&client, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_is_reported_for_every_transaction_whatever_the_new_log_size() {
    for new_size in [0, 2, 3, 9] {
        let (_ledger, endpoints, client) = mock_cluster::<3>();
        commit_issues(&client, 3).await;
        let account = Account::open(&client, key(1)).await.unwrap();
        let restored = LocalLedger::new("heads");
        commit_issues(&restored.client(), new_size).await;
        endpoints.iter().for_each(|endpoint| endpoint.state().node = restored.node());
        for _ in 0..3 {
            let result = account.issue(symbol("USD"), key(2).party(), quantity(1)).await;
            let Err(AccountFault::Problem(problem)) = result else { panic!("{result:?}") };
            assert_reports_restore(&problem);
        }
        assert_eq!(receiver_balance(&restored).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_after_reconnecting_does_not_conceal_a_rollback() {
    let (_ledger, [endpoint], client) = mock_cluster();
    commit_issues(&client, 2).await;
    endpoint.state().node.stop();
    client.position(Consistency::Local).await.unwrap_err();
    let restored = LocalLedger::new("heads");
    commit_issues(&restored.client(), 5).await;
    endpoint.state().node = restored.node();
    client.position(Consistency::Local).await.unwrap();
    assert_reports_restore(&new_issue(&client).await.unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reports_false_heads_causes_one_error() {
    for size in [2, 3, u64::MAX] {
        let (_ledger, endpoints, client) = mock_cluster::<3>();
        commit_issues(&client, 1).await;
        let faulty = client.endpoint_in_use();
        let forged = SeenHead { size: Sequence::new(size), log_root: Hash::from_bytes([1; 32]) };
        endpoints[faulty].state().reported_head = Some(borsh::to_vec(&forged).unwrap().into());
        commit_issues(&client, 1).await;
        assert_eq!(describe_outcome(&client.submit(&new_issue(&client).await.unwrap()).await), "HeadUnknown");
        assert_reports_restore(&new_issue(&client).await.unwrap_err());
        commit_issues(&client, 3).await;
        assert_ne!(client.endpoint_in_use(), faulty);
        commit_issues(&client.each(Duration::from_secs(5))[faulty], 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_is_not_mistaken_for_a_restore() {
    for offset in [1, 2] {
        let (ledger, endpoints, client) = mock_cluster::<3>();
        commit_issues(&client, 3).await;
        endpoints[(client.endpoint_in_use() + offset) % 3].state().node = LocalLedger::new("heads").node();
        prune_all_observed_heads(&ledger).await;
        assert_eq!(describe_outcome(&client.submit(&new_issue(&client).await.unwrap()).await), "HeadUnknown");
        commit_issues(&client, 3).await;
    }
}
