//! Tests of crash recovery: a restarted client resolves the outcomes of its earlier transactions, and no funds stay
//! locked.

use std::path::{Path, PathBuf};
use std::time::Duration;

use client::strategy::{CostModel, Outbox, Request, StrategyOptions, Unsettled};
use client::{Outcome, Proposal};
use ledger::{Quantity, Rejection};
use seams::TaskGroup;
use tokio::time::sleep;

use super::fixture::{INITIAL_HOLDING, StrategyFixture, settle_all};

const STRATEGIES: [&str; 8] =
    ["serial", "batching:5", "per-position:1", "bookkeeping:1", "bookkeeping:20", "shards:6:2", "p99:6:2", "split"];

fn options_with_outbox(directory: &Path) -> StrategyOptions {
    StrategyOptions { outbox: Some(Outbox::open(directory).unwrap()), ..StrategyOptions::default() }
}

/// Returns the paths of the transaction files in the outbox `directory`.
fn outbox_files(directory: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "transactions")).collect()
}

/// Simulates a process that submits all proposals for settlement and is killed after `lifetime`.
async fn run_and_kill(
    fixture: &StrategyFixture,
    config: &str,
    options: StrategyOptions,
    proposals: Vec<Proposal>,
    lifetime: Duration,
) {
    let process = TaskGroup::new();
    process
        .scope(async {
            let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
            for proposal in proposals {
                drop(strategy.settle(Request::Settle(proposal)));
            }
            sleep(lifetime).await;
            process.abort_all();
        })
        .await;
    // wait for pending disk writes to finish, which works because the paused clock advances only when no thread is busy
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_transaction_is_not_left_in_the_outbox() {
    for broken in [false, true] {
        let fixture = StrategyFixture::open(None).await;
        let directory = tempfile::tempdir().unwrap();
        let strategy =
            fixture.open_strategy_with(&"serial".parse().unwrap(), options_with_outbox(directory.path())).await;
        let proposal = fixture.commit_proposals(&[7]).await.remove(0);
        fixture.node.stop();
        let settlement = strategy.settle(Request::Settle(proposal));
        sleep(Duration::from_secs(1)).await;
        if broken {
            // make it impossible to remove the transaction's file
            let file = outbox_files(directory.path()).remove(0);
            std::fs::remove_file(&file).unwrap();
            std::fs::create_dir(&file).unwrap();
        }
        let result = settlement.await;
        if broken {
            assert!(matches!(result, Err(Unsettled::Unknown { .. })), "{result:?}");
        } else {
            assert!(matches!(result, Err(Unsettled::Refused(_))), "{result:?}");
            assert_eq!(outbox_files(directory.path()), Vec::<PathBuf>::new());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_resolves_outcomes_concurrently() {
    let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
    let directory = tempfile::tempdir().unwrap();
    let outbox = Outbox::open(directory.path()).unwrap();
    for _ in 0..40 {
        let mut issue = fixture.client.begin().await.unwrap();
        issue.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(1));
        outbox.keep(&issue.prepare().unwrap().sign(&fixture.bank).unwrap().finish().unwrap()).await.unwrap();
    }
    let started = tokio::time::Instant::now();
    let recovered = outbox.recover(&fixture.client).await.unwrap();
    assert!(recovered.len() == 40 && recovered.iter().all(|(_, outcome)| outcome.is_committed()));
    // recovery is concurrent, so it takes one commit latency rather than forty
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(outbox.kept().unwrap().len(), 40, "outcomes stay until a strategy is opened");
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    fixture.open_strategy_with(&"serial".parse().unwrap(), options).await;
    assert_eq!(outbox.kept().unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_stays_in_the_outbox_until_a_recovery_reports_its_outcome() {
    let fixture = StrategyFixture::open(None).await;
    let directory = tempfile::tempdir().unwrap();
    let outbox = Outbox::open(directory.path()).unwrap();
    let mut issue = fixture.client.begin().await.unwrap();
    issue.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(1));
    outbox.keep(&issue.prepare().unwrap().sign(&fixture.bank).unwrap().finish().unwrap()).await.unwrap();
    let node = fixture.ledger.node();
    node.stop();
    let disconnected = fixture.ledger.client_builder().node(node).connect().unwrap();
    let result = outbox.recover(&disconnected).await.unwrap();
    assert!(matches!(result[0].1, Outcome::Unknown { .. }), "{result:?}");
    // Open a strategy, which resolves the stored transaction's outcome but does not report it to the application.
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    fixture.open_strategy_with(&"serial".parse().unwrap(), options).await;
    // Store a new transaction, which recovery must skip because it belongs to this process. Otherwise it could be sent
    // after recovery had reported it as failed.
    let mut issue = fixture.client.begin().await.unwrap();
    issue.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(2));
    outbox.keep(&issue.prepare().unwrap().sign(&fixture.bank).unwrap().finish().unwrap()).await.unwrap();
    let result = outbox.recover(&fixture.client).await.unwrap();
    assert!(result.len() == 1 && result[0].1.is_committed(), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_recovery_loses_no_transaction() {
    let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
    let directory = tempfile::tempdir().unwrap();
    let torn = directory.path().join("torn.unfinished");
    std::fs::write(&torn, b"half of a file").unwrap();
    let outbox = Outbox::open(directory.path()).unwrap();
    assert!(!torn.exists(), "a partially written file is removed");
    let mut issue = fixture.client.begin().await.unwrap();
    issue.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(1));
    outbox.keep(&issue.prepare().unwrap().sign(&fixture.bank).unwrap().finish().unwrap()).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(100), outbox.recover(&fixture.client)).await.is_err());
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    fixture.open_strategy_with(&"serial".parse().unwrap(), options).await;
    assert_eq!(outbox.kept().unwrap().len(), 1, "the application has not received the outcome that it requested");
}

#[tokio::test(start_paused = true)]
async fn a_panic_keeps_the_transaction_in_the_outbox_and_releases_the_lock() {
    let fixture = StrategyFixture::open(None).await;
    let directory = tempfile::tempdir().unwrap();
    let strategy = fixture.open_strategy_with(&"serial".parse().unwrap(), options_with_outbox(directory.path())).await;
    let proposals = fixture.commit_proposals(&[7, 3]).await;
    let (results, _) = settle_all(&*strategy, proposals).await;
    let mut results = results.into_iter().map(Result::unwrap);
    let (held, lost) = (results.next().unwrap(), results.next().unwrap());
    let panicked = tokio::spawn(async move {
        let _unrecorded = lost;
        panic!("the disk is full");
    });
    assert!(panicked.await.is_err());
    drop(strategy);
    // Give the strategy's background tasks time to exit.
    sleep(Duration::from_secs(60)).await;
    let next = Outbox::open(directory.path()).unwrap();
    assert_eq!(next.kept().unwrap().len(), 2);
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn a_settlement_stays_in_the_outbox_until_its_last_result_is_dropped() {
    for (config, terms) in [("batching:3", false), ("command", true)] {
        let fixture = StrategyFixture::open(None).await;
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
        let requests = if terms { fixture.unfunded_terms(&[7]) } else { fixture.commit_proposals(&[7; 3]).await };
        let terms_ids: Vec<_> = requests.iter().map(|proposal| proposal.terms.id()).collect();
        let (results, _) = settle_all(&*strategy, requests).await;
        // drop all results except one
        let mut results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
        let last = results.pop().unwrap().kept;
        drop(results);
        sleep(Duration::from_millis(1)).await;
        let stored = outbox.kept().unwrap();
        assert_eq!(
            stored.iter().flat_map(|transaction| transaction.settles()).collect::<Vec<_>>(),
            terms_ids,
            "{config}"
        );
        drop(last);
        sleep(Duration::from_millis(1)).await;
        assert_eq!(outbox.kept().unwrap(), [], "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_request_settles_once_whenever_the_client_is_killed() {
    for config in STRATEGIES {
        for lifetime in [0, 1, 240, 255, 270, 400, 520, 800, 1_300] {
            let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
            let directory = tempfile::tempdir().unwrap();
            let proposals = fixture.commit_proposals(&[7; 20]).await;
            let lifetime = Duration::from_millis(lifetime);
            run_and_kill(&fixture, config, options_with_outbox(directory.path()), proposals.clone(), lifetime).await;
            let sent = Outbox::open(directory.path()).unwrap().kept().unwrap().len();

            let strategy =
                fixture.open_strategy_with(&config.parse().unwrap(), options_with_outbox(directory.path())).await;
            assert_eq!(outbox_files(directory.path()), Vec::<PathBuf>::new(), "{config}: all are known");
            let stock = strategy.stocks().get(&fixture.stock).copied().unwrap_or_default();
            assert_eq!(stock.claimed_positions, 0, "{config}: no claim outlives its process");
            // proposals that the first process settled are rejected, and the others settle now
            let (results, _) = settle_all(&*strategy, proposals).await;
            for outcome in &results {
                let before = matches!(outcome, Err(Unsettled::Rejected(Rejection::InputSpent { .. })));
                assert!(before || outcome.is_ok(), "{config} after {lifetime:?}, {sent} sent: {outcome:?}");
            }
            let (held, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
            assert_eq!(held, INITIAL_HOLDING - 140, "{config} after {lifetime:?}: each request settles once");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_clients_transaction_is_completed_after_a_restart() {
    let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
    let directory = tempfile::tempdir().unwrap();
    let proposals = fixture.commit_proposals(&[7; 3]).await;
    run_and_kill(
        &fixture,
        "batching:3",
        options_with_outbox(directory.path()),
        proposals.clone(),
        Duration::from_millis(50),
    )
    .await;
    assert_eq!(Outbox::open(directory.path()).unwrap().kept().unwrap().len(), 1);
    let (held, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
    assert_eq!(held, INITIAL_HOLDING, "nothing has happened yet");
    let recovered = Outbox::open(directory.path()).unwrap().recover(&fixture.client).await.unwrap();
    assert!(recovered[0].1.is_committed(), "{recovered:?}");
    let (held, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
    assert_eq!(held, INITIAL_HOLDING - 21);
}

#[tokio::test(start_paused = true)]
async fn a_killed_clients_commands_are_completed_after_a_restart() {
    // kill the client before any command is applied, between the first and the last, and after all of them
    for lifetime in [1, 265, 300, 500] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let directory = tempfile::tempdir().unwrap();
        let lifetime = Duration::from_millis(lifetime);
        run_and_kill(
            &fixture,
            "command",
            options_with_outbox(directory.path()),
            fixture.unfunded_terms(&[7; 40]),
            lifetime,
        )
        .await;
        let strategy =
            fixture.open_strategy_with(&"command".parse().unwrap(), options_with_outbox(directory.path())).await;
        assert_eq!(outbox_files(directory.path()), Vec::<PathBuf>::new(), "all are known");
        let (held, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
        assert_eq!(
            held,
            INITIAL_HOLDING - 280,
            "after {lifetime:?}: each request settles once, and nobody had to ask again"
        );
        let (results, _) = settle_all(&*strategy, fixture.unfunded_terms(&[7])).await;
        assert!(results[0].is_ok(), "{results:?}");
    }
}

/// Returns a fixture in which a killed client has left 400 units locked in a proposal that has since expired.
async fn fixture_with_expired_allocation() -> StrategyFixture {
    let fixture = StrategyFixture::open(None).await;
    let process = TaskGroup::new();
    process
        .scope(async {
            let strategy = fixture.open_strategy("per-position:1").await;
            let expires_at = fixture.client.now().plus_millis(60_000);
            let locked = strategy.settle(Request::Propose { terms: fixture.sale(400), expires_at }).await;
            assert!(locked.is_ok(), "{locked:?}");
            process.abort_all();
        })
        .await;
    fixture.ledger.clock().advance(Duration::from_secs(61));
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_strategy_refunds_expired_allocations() {
    let fixture = fixture_with_expired_allocation().await;
    let strategy = fixture.open_strategy("per-position:1").await;
    sleep(Duration::from_secs(1)).await;
    let stock = strategy.stocks()[&fixture.stock];
    assert_eq!(
        (stock.free, stock.allocated),
        (Quantity::new(INITIAL_HOLDING), Quantity::ZERO),
        "the expired allocation is refunded"
    );
    assert_eq!(
        fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0,
        INITIAL_HOLDING
    );
    // an allocation that expires while the strategy is running is refunded too
    let expires_at = fixture.client.now().plus_millis(60_000);
    assert!(strategy.settle(Request::Propose { terms: fixture.sale(400), expires_at }).await.is_ok());
    fixture.ledger.clock().advance(Duration::from_secs(61));
    sleep(2 * StrategyOptions::default().refresh_every + Duration::from_secs(1)).await;
    assert_eq!(strategy.stocks()[&fixture.stock].total().minor_units(), INITIAL_HOLDING);
}

#[tokio::test(start_paused = true)]
async fn the_split_strategy_uses_the_funds_of_expired_allocations() {
    let fixture = fixture_with_expired_allocation().await;
    let strategy = fixture.open_strategy("split").await;
    let (results, _) = settle_all(&*strategy, fixture.commit_proposals(&[INITIAL_HOLDING]).await).await;
    assert!(results[0].is_ok(), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn strategies_that_share_an_outbox_do_not_wait_for_each_others_transactions() {
    let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
    let directory = tempfile::tempdir().unwrap();
    let options = options_with_outbox(directory.path());
    let first = fixture.open_strategy_with(&"serial".parse().unwrap(), options.clone()).await;
    let proposal = fixture.commit_proposals(&[7]).await.remove(0);
    let settlement = first.settle(Request::Settle(proposal));
    sleep(Duration::from_millis(10)).await;
    assert_eq!(outbox_files(directory.path()).len(), 1, "the transaction is in flight");
    let started = tokio::time::Instant::now();
    let _second = fixture.open_strategy_with(&"serial".parse().unwrap(), options).await;
    assert!(started.elapsed() < Duration::from_millis(100), "it waited for {:?}", started.elapsed());
    assert!(settlement.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_committed_transaction_stays_in_the_outbox_until_its_result_is_received() {
    for config in ["serial", "shards:6:2", "split", "command"] {
        let fixture = StrategyFixture::open(None).await;
        let directory = tempfile::tempdir().unwrap();
        let strategy =
            fixture.open_strategy_with(&config.parse().unwrap(), options_with_outbox(directory.path())).await;
        let mut offers = fixture.sales_for_strategy(config, &[7, 3]).await.into_iter();
        let settlement = strategy.settle(Request::Settle(offers.next().unwrap()));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(
            fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0,
            INITIAL_HOLDING - 7,
            "{config}: the transaction has committed"
        );
        assert_eq!(outbox_files(directory.path()).len(), 1, "{config}: the result has not been received");
        assert!(settlement.await.is_ok(), "{config}");
        // let the outbox finish its writes: simulated time advances only when no thread is busy
        sleep(Duration::from_millis(1)).await;
        assert_eq!(outbox_files(directory.path()), Vec::<PathBuf>::new(), "{config}");
        // Drop the settlement future before its result arrives, so that the transaction must stay in the outbox.
        drop(strategy.settle(Request::Settle(offers.next().unwrap())));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(
            fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0,
            INITIAL_HOLDING - 10,
            "{config}: the transaction has committed"
        );
        assert_eq!(outbox_files(directory.path()).len(), 1, "{config}: the result has not been received");
    }
}

/// A clock that is half a minute ahead of the ledger's.
#[derive(Debug)]
struct FastClock(std::sync::Arc<client::testkit::ManualClock>);

impl seams::Clock for FastClock {
    fn unix_millis(&self) -> u64 {
        self.0.unix_millis() + 30_000
    }
}

#[tokio::test(start_paused = true)]
async fn an_unexpired_allocation_does_not_block_the_refund_of_an_expired_one() {
    let fixture = StrategyFixture::open(None).await;
    for (size, seconds) in [(400, 60), (30, 80)] {
        let strategy = fixture.open_strategy("per-position:1").await;
        let expires_at = fixture.client.now().plus_millis(seconds * 1_000);
        assert!(strategy.settle(Request::Propose { terms: fixture.sale(size), expires_at }).await.is_ok());
    }
    fixture.ledger.clock().advance(Duration::from_secs(61));
    let clock = std::sync::Arc::new(FastClock(fixture.ledger.clock()));
    let client = fixture.ledger.client_builder().clock(clock).node(fixture.ledger.node()).connect().unwrap();
    let config = "per-position:1".parse().unwrap();
    let strategy =
        client::strategy::open(&client, fixture.hot_party.clone(), &config, &StrategyOptions::default()).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    assert_eq!(strategy.stocks()[&fixture.stock].free.minor_units(), INITIAL_HOLDING - 30);
}
