//! Measures the cost of `settle` API calls in transactions, requests and sequential round trips.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::settle::{Account, Asset, ErrorKind, Ledger, SwapStep, Trade};
use client::testkit::{DEFAULT_SUPPORTED_METHODS, Interceptor, LocalLedger, LocalNode, NodeCall, ResponseFuture};
use client::{BatchStream, Key, LedgerApi};
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, TryFutureExt};
use proto::wire;
use seams::sync::Mutex;
use tokio::time::{Instant, sleep};

/// The simulated round-trip time. With a paused clock, only round trips and short linger delays advance time, so the
/// elapsed time measures the number of sequential round trips.
const ROUND_TRIP: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
struct MeteredNode {
    node: Arc<LocalNode>,
    requests: Arc<Mutex<Vec<&'static str>>>,
}

async fn after_round_trip<T>(response: T) -> T {
    sleep(ROUND_TRIP).await;
    response
}

impl Interceptor for MeteredNode {
    fn intercept<T: Send + 'static>(&self, method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        self.requests.lock().push(method);
        call(&*self.node).then(after_round_trip).boxed()
    }

    fn supports(method: &str) -> bool {
        DEFAULT_SUPPORTED_METHODS.contains(&method)
            && !matches!(method, "find_reference" | "list_policy_changes" | "get_policy_statement")
    }

    /// Accepts calls addressed to a ledger, as a real node does, so that the client need not recheck the node's
    /// identity after an idle period.
    fn addressed(&self, _ledger: proto::addressee::Addressee) -> Option<Arc<dyn LedgerApi>> {
        Some(self.clone().into_node())
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        let delay =
            |it: BatchStream| BatchStream { incoming: it.incoming.map(after_round_trip).buffered(1_000).boxed(), ..it };
        self.node.submit_batches().map_ok(delay).boxed()
    }
}

struct CostFixture {
    local_ledger: LocalLedger,
    node: MeteredNode,
    ledger: Ledger,
    alice: Account,
    bob: Account,
    usd: Asset,
    purchase: Trade,
    sale: Trade,
}

#[derive(Debug)]
struct Cost {
    transaction_count: u64,
    round_trip_count: u128,
    requests: Vec<&'static str>,
}

async fn connect(local: &LocalLedger, node: &MeteredNode) -> Ledger {
    Ledger::builder("costs")
        .client(|client| client.node(node.clone().into_node()).clock(local.clock()))
        .connect()
        .await
        .unwrap()
}

fn key(number: u32) -> Key {
    Key::from_seed(number.to_le_bytes().repeat(8).try_into().unwrap())
}

fn expect_message(step: SwapStep) -> Vec<u8> {
    let SwapStep::Send(message) = step else { panic!("the swap has settled") };
    message
}

impl CostFixture {
    /// Creates a ledger with two funded parties that have completed one swap.
    async fn open() -> Self {
        let local_ledger = LocalLedger::new("costs");
        local_ledger.set_incarnation([1; 16]);
        let node = MeteredNode { node: local_ledger.node(), requests: Arc::default() };
        let ledger = connect(&local_ledger, &node).await;
        let alice = ledger.account(key(1)).await.unwrap();
        let bob = connect(&local_ledger, &node).await.account(key(2)).await.unwrap();
        let usd = alice.define_asset("USD", "US dollar", 2).await.unwrap();
        let bond = bob.define_asset("BOND", "Bond", 0).await.unwrap();
        alice.issue("funds", alice.party(), usd.amount("100000").unwrap()).await.unwrap();
        bob.issue("funds", bob.party(), bond.amount("100000").unwrap()).await.unwrap();
        let (cash, bonds) = (usd.amount("10").unwrap(), bond.amount("1").unwrap());
        let purchase = Trade::new(bob.party(), cash.clone(), bonds.clone());
        let fixture = Self {
            sale: Trade::new(alice.party(), bonds, cash),
            local_ledger,
            node,
            ledger,
            alice,
            bob,
            usd,
            purchase,
        };
        fixture.swap("first").await;
        fixture
    }

    async fn measure(&self, work: impl Future) -> Cost {
        sleep(10 * ROUND_TRIP).await;
        self.local_ledger.clock().advance(10 * ROUND_TRIP);
        self.node.requests.lock().clear();
        let (size, started) = (self.local_ledger.size(), Instant::now());
        work.await;
        Cost {
            transaction_count: self.local_ledger.size() - size,
            round_trip_count: started.elapsed().as_millis() / ROUND_TRIP.as_millis(),
            requests: self.node.requests.lock().clone(),
        }
    }

    async fn offer_and_countersign(&self, reference: &str) -> Vec<u8> {
        let offer = expect_message(self.alice.offer(reference, &self.purchase).await.unwrap());
        expect_message(self.bob.countersign(reference, &self.sale, &offer).await.unwrap())
    }

    async fn swap(&self, reference: &str) {
        self.alice.complete(reference, &self.purchase, &self.offer_and_countersign(reference).await).await.unwrap();
    }

    /// Pays one minor unit to each receiver concurrently, and returns how many of the payments were repeats.
    async fn pay_each(&self, payer: &Account, receivers: &[&Account]) -> usize {
        let payments = receivers.iter().enumerate().map(|(number, to)| async move {
            payer.pay(&format!("P-{number}"), to.party(), self.usd.minor_units(1).unwrap()).await
        });
        try_join_all(payments).await.unwrap().iter().filter(|it| it.is_repeat()).count()
    }
}

#[tokio::test(start_paused = true)]
async fn a_swap_takes_one_commit_and_two_round_trips() {
    let fixture = CostFixture::open().await;
    for number in 0..5 {
        let cost = fixture.measure(fixture.swap(&format!("S-{number}"))).await;
        assert_eq!((cost.transaction_count, cost.round_trip_count), (1, 2), "swap {number}: {cost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_open_swaps_block_neither_each_other_nor_a_payment() {
    let fixture = CostFixture::open().await;
    let references = Vec::from_iter((0..20).map(|number| format!("S-{number}")));
    let acceptances = futures::future::join_all(references.iter().map(|it| fixture.offer_and_countersign(it))).await;
    assert_eq!(fixture.measure(fixture.pay_each(&fixture.alice, &[&fixture.bob])).await.round_trip_count, 1);
    for (reference, acceptance) in references.iter().zip(&acceptances) {
        fixture.alice.complete(reference, &fixture.purchase, acceptance).await.unwrap();
    }
    assert_eq!(fixture.bob.balance(&fixture.usd).await.unwrap().total().to_string(), "210.01 USD");
}

#[tokio::test(start_paused = true)]
async fn a_swap_cannot_settle_if_another_process_has_used_its_reference() {
    let fixture = CostFixture::open().await;
    let other = fixture.ledger.account(key(2)).await.unwrap();
    other.pay("S", fixture.alice.party(), fixture.usd.amount("1").unwrap()).await.unwrap();
    fixture.local_ledger.clock().advance(Duration::from_secs(1));
    let acceptance = fixture.offer_and_countersign("S").await;
    assert_eq!(
        fixture.alice.complete("S", &fixture.purchase, &acceptance).await.unwrap_err().kind(),
        ErrorKind::Rejected
    );
    assert_eq!(fixture.bob.wait("S").await.unwrap_err().kind(), ErrorKind::ReferenceConflict);
}

#[tokio::test(start_paused = true)]
async fn a_proposal_and_its_acceptance_take_three_round_trips() {
    let fixture = CostFixture::open().await;
    let trade = async {
        fixture.alice.propose("T", &fixture.purchase).await.unwrap();
        fixture.bob.accept("T", &fixture.sale).await.unwrap();
    };
    let cost = fixture.measure(trade).await;
    assert_eq!((cost.transaction_count, cost.round_trip_count), (2, 3), "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn repeating_payments_after_a_crash_costs_no_more_than_the_originals() {
    let fixture = CostFixture::open().await;
    let receivers = vec![&fixture.bob; 2_000];
    let original = fixture.measure(fixture.pay_each(&fixture.alice, &receivers)).await;
    let ledger = connect(&fixture.local_ledger, &fixture.node).await;
    ledger.asset(&fixture.usd.id().to_string()).await.unwrap();
    let restarted = ledger.account(key(1)).await.unwrap();
    let recovery = fixture.measure(async { assert_eq!(fixture.pay_each(&restarted, &receivers).await, 2_000) }).await;
    assert!(recovery.transaction_count <= original.transaction_count, "{recovery:?}, {original:?}");
    assert!(recovery.round_trip_count <= original.round_trip_count, "{recovery:?}, {original:?}");
    assert!(recovery.requests.len() <= 40, "{recovery:?}");
}

#[tokio::test(start_paused = true)]
async fn neither_a_balance_nor_an_idle_account_reads_outputs() {
    let fixture = CostFixture::open().await;
    assert_eq!(fixture.measure(fixture.bob.balance(&fixture.usd)).await.requests, ["get_balances"]);
    let idle = fixture.measure(sleep(Duration::from_secs(600))).await;
    assert!(!idle.requests.contains(&"list_holdings"), "{idle:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_their_lookups() {
    let fixture = CostFixture::open().await;
    let (ledger, id) = (connect(&fixture.local_ledger, &fixture.node).await, fixture.usd.id().to_string());
    let read = |_| async {
        futures::try_join!(ledger.asset(&id), fixture.alice.lookup("first"), fixture.alice.balance(&fixture.usd))
            .unwrap()
    };
    let cost = fixture.measure(futures::future::join_all((0..100).map(read))).await;
    assert!(cost.requests.len() <= 6, "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn one_subscription_serves_ten_thousand_accounts() {
    let fixture = CostFixture::open().await;
    let customers = try_join_all((10..10_010).map(|number| fixture.ledger.account(key(number)))).await.unwrap();
    fixture.pay_each(&fixture.alice, &Vec::from_iter(&customers)).await;
    let mut events = fixture.ledger.events(&customers, None).unwrap().until(fixture.ledger.cursor().await.unwrap());
    let mut waiting: BTreeSet<_> = customers.iter().map(Account::party).collect();
    let read = async {
        while let Some(event) = events.next().await.unwrap() {
            assert!(waiting.remove(&event.party()));
            assert_eq!(event.changes(), [fixture.usd.minor_units(1).unwrap()]);
        }
    };
    let subscriptions = fixture.measure(read).await.requests.iter().filter(|it| it.starts_with("watch")).count();
    assert_eq!((waiting.len(), subscriptions), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn past_balances_of_two_thousand_parties_take_one_pass() {
    let fixture = CostFixture::open().await;
    let customers = try_join_all((10..2_010).map(|number| fixture.ledger.account(key(number)))).await.unwrap();
    let customers = Vec::from_iter(&customers);
    fixture.pay_each(&fixture.alice, &customers).await;
    let cursor = fixture.ledger.cursor().await.unwrap();
    let bob = [&fixture.bob];
    futures::future::join_all(customers[..200].iter().map(|customer| fixture.pay_each(customer, &bob))).await;
    let read = async {
        let balances = fixture.ledger.balances_at(customers.iter().map(|it| it.party()), &cursor).await.unwrap();
        let cent = fixture.usd.minor_units(1).unwrap();
        assert_eq!(balances.values().filter(|it| *it[0].total() == cent).count(), 2_000);
    };
    assert_eq!(fixture.measure(read).await.requests.iter().filter(|it| it.starts_with("watch")).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_open_account_releases_the_expired_hold_of_an_exited_process() {
    for is_payer in [true, false] {
        let fixture = CostFixture::open().await;
        let (customer, shop, funds) = (key(10), key(11), fixture.usd.amount("5").unwrap());
        fixture.alice.pay("funds-2", customer.party(), funds.clone()).await.unwrap();
        let observer = if is_payer { customer.clone() } else { shop.clone() };
        let account = fixture.ledger.account(observer).await.unwrap();
        let mut events = account.events(Some(fixture.ledger.cursor().await.unwrap()));

        let worker = connect(&fixture.local_ledger, &fixture.node).await;
        let placed =
            worker.account(customer).await.unwrap().hold("H", shop.party(), funds, Duration::from_secs(5)).await;
        worker.close().await;
        assert_eq!(events.next().await.unwrap().unwrap().settlement(), &placed.unwrap());
        fixture.local_ledger.clock().advance(Duration::from_secs(60));
        let expiry = tokio::time::timeout(Duration::from_secs(60), events.next()).await.unwrap().unwrap().unwrap();
        assert_eq!((expiry.settlement().state(), expiry.changes()), (client::settle::State::Expired, &[][..]));
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_swaps_share_their_polls_and_split_funds_concurrently() {
    let fixture = &CostFixture::open().await;
    let swaps = |burst: u32| {
        futures::future::join_all((0..500).map(move |it| async move { fixture.swap(&format!("S-{burst}-{it}")).await }))
    };
    // The first burst divides each party's single position into shards.
    swaps(1).await;
    let cost = fixture.measure(swaps(2)).await;
    assert!(cost.requests.len() <= 100, "{} requests", cost.requests.len());
    // Expect a lookup, a round of splits for each party, a split for the last few swaps, and the commit. Each party
    // needs four splits, so one at a time would take at least seven round trips.
    assert!(cost.round_trip_count <= 5, "{} round trips", cost.round_trip_count);
    assert_eq!(fixture.bob.balance(&fixture.usd).await.unwrap().total(), &fixture.usd.amount("10010").unwrap());
}

#[tokio::test(start_paused = true)]
async fn concurrent_acceptances_share_their_reads() {
    let fixture = &CostFixture::open().await;
    let references: Vec<_> = (0..500).map(|number| format!("T-{number}")).collect();
    try_join_all(references.iter().map(|it| fixture.alice.propose(it, &fixture.purchase))).await.unwrap();
    let acceptances = try_join_all(references.iter().map(|it| fixture.bob.accept(it, &fixture.sale)));
    let cost = fixture.measure(async { acceptances.await.unwrap() }).await;
    assert!(cost.requests.len() <= 100, "{} requests", cost.requests.len());
}

/// A node of release 0.5.0, which looks up only references in bulk.
#[derive(Debug)]
struct EarlierNode(Arc<LocalNode>);

impl Interceptor for EarlierNode {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        call(&*self.0)
    }

    fn get_references(&self, request: wire::GetReferencesRequest) -> ResponseFuture<wire::ReferenceStatuses> {
        self.0.get_references(wire::GetReferencesRequest { transactions: Vec::new(), terms: Vec::new(), ..request })
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_trades_settle_through_a_node_without_bulk_lookups() {
    let mut fixture = CostFixture::open().await;
    let node = EarlierNode(fixture.local_ledger.node()).into_node();
    let builder = Ledger::builder("costs").client(|client| client.node(node).clock(fixture.local_ledger.clock()));
    fixture.bob = builder.connect().await.unwrap().account(key(2)).await.unwrap();
    let fixture = &fixture;
    let trade = async |number: u32| {
        let reference = format!("T-{number}");
        fixture.alice.propose(&reference, &fixture.purchase).await.unwrap();
        fixture.bob.accept(&reference, &fixture.sale).await.unwrap();
        fixture.swap(&format!("S-{number}")).await;
    };
    futures::future::join_all((0..10).map(trade)).await;
    assert_eq!(fixture.bob.balance(&fixture.usd).await.unwrap().total(), &fixture.usd.amount("210").unwrap());
}
