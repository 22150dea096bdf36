//! Runs workloads against an in-process ledger on simulated time, and checks the reported counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bench::audit::{ExpectedState, audit};
use bench::meter::Meter;
use bench::preload::preload_outputs;
use bench::report::Report;
use bench::schedule::ArrivalSchedule;
use bench::signers::Algorithm;
use bench::trade::{TradeOptions, TradingSummary, TradingWorkload, TransactionsPerSettlement};
use client::Client;
use client::testkit::LocalLedger;
use tokio::time::Instant;

const RUN_DURATION: Duration = Duration::from_secs(4);

async fn open_market(client: &Client, steps: TransactionsPerSettlement, has_hot_party: bool) -> TradingWorkload {
    let options = TradeOptions {
        pair_count: 3,
        transactions_per_settlement: steps,
        settlements_per_transaction: 2,
        has_hot_party,
        policy_algorithm: None,
        run_id: 1,
    };
    TradingWorkload::set_up(client, options).await.unwrap()
}

/// Runs an open-loop workload of 50 settlements per second, which arrive two at a time.
async fn run_open_loop(market: TradingWorkload, client: &Client) -> (TradingSummary, Report) {
    let meter = Arc::new(Meter::default());
    let begin = Instant::now();
    meter.set_measured_interval(begin, RUN_DURATION);
    let schedule = ArrivalSchedule::new(50, 2).unwrap();
    let connections = [client.clone(), client.clone()];
    let summary = market.run_open_loop(&connections, Arc::clone(&meter), schedule, begin, RUN_DURATION).await;
    let mut report = Report::default();
    meter.fill_report(&mut report, RUN_DURATION.as_secs_f64());
    (summary, report)
}

#[tokio::test(start_paused = true)]
async fn offered_settlements_commit_and_pass_the_audit() {
    for (steps, has_hot_party) in [
        (TransactionsPerSettlement::OneTransaction, false),
        (TransactionsPerSettlement::OneTransaction, true),
        (TransactionsPerSettlement::TwoTransactions, false),
        (TransactionsPerSettlement::TwoTransactions, true),
    ] {
        let ledger = LocalLedger::new("load");
        let client = ledger.client();
        let (summary, mut report) = run_open_loop(open_market(&client, steps, has_hot_party).await, &client).await;
        assert_eq!((summary.problems, summary.unknown_outcome_count), (Vec::<String>::new(), 0));
        let offered = report.offered.unwrap();
        assert_eq!((offered.settlements, offered.pushed_back), (200, 0));
        assert_eq!(u64::try_from(summary.acknowledged_transactions.len()).unwrap(), ledger.size());
        let transactions = if steps == TransactionsPerSettlement::OneTransaction { 100 } else { 200 };
        assert_eq!(ledger.size(), 2 + transactions, "two issues, and two settlements in each transaction");
        let expected =
            ExpectedState { acknowledged_transactions: &summary.acknowledged_transactions, supply: &summary.supply };
        audit(&[client], &expected, &|_, _| {}, &mut report).await;
        assert!(report.has_passed(), "{:?}", report.problems);
    }
}

#[tokio::test(start_paused = true)]
async fn parties_with_policies_settle_with_either_algorithm() {
    for (algorithm, steps, has_hot_party, size) in [
        (Algorithm::Ed25519, TransactionsPerSettlement::TwoTransactions, false, 6 + 2 + 200),
        (Algorithm::P256, TransactionsPerSettlement::OneTransaction, true, 4 + 2 + 100),
    ] {
        let ledger = LocalLedger::new("load");
        let client = ledger.client();
        let options = TradeOptions {
            pair_count: 3,
            transactions_per_settlement: steps,
            settlements_per_transaction: 2,
            has_hot_party,
            policy_algorithm: Some(algorithm),
            run_id: 1,
        };
        let (summary, mut report) =
            run_open_loop(TradingWorkload::set_up(&client, options).await.unwrap(), &client).await;
        assert_eq!((summary.problems, ledger.size()), (Vec::<String>::new(), size), "policies, issuances and trades");
        let expected =
            ExpectedState { acknowledged_transactions: &summary.acknowledged_transactions, supply: &summary.supply };
        audit(&[client], &expected, &|_, _| {}, &mut report).await;
        assert!(report.has_passed(), "{:?}", report.problems);
    }
}

#[tokio::test(start_paused = true)]
async fn settlements_that_cannot_start_count_as_pushed_back() {
    let ledger = LocalLedger::new("load");
    let node = ledger.node();
    let client = ledger.client_builder().node(node.clone()).connect().unwrap();
    let market = open_market(&client, TransactionsPerSettlement::TwoTransactions, false).await;
    node.stop();
    let (summary, report) = run_open_loop(market, &client).await;
    let offered = report.offered.unwrap();
    assert_eq!((offered.settlements, offered.pushed_back, report.settlements_committed), (200, 200, 0));
    assert_eq!(
        (summary.problems, summary.acknowledged_transactions.len()),
        (Vec::<String>::new(), 2),
        "refused pairs remain usable"
    );
}

#[tokio::test(start_paused = true)]
async fn preloading_creates_the_requested_number_of_outputs() {
    let ledger = LocalLedger::new("load");
    let client = ledger.client();
    let last = AtomicU64::new(0);
    let preloaded = preload_outputs(&client, 1, 2_345, &|done| last.store(done, Ordering::Relaxed)).await.unwrap();
    assert_eq!((preloaded.acknowledged_transactions.len(), last.into_inner()), (3, 2_345));
    let supply = [preloaded.supply];
    let mut report = Report::default();
    let expected = ExpectedState { acknowledged_transactions: &preloaded.acknowledged_transactions, supply: &supply };
    audit(&[client], &expected, &|_, _| {}, &mut report).await;
    assert!(report.has_passed(), "{:?}", report.problems);
}

#[tokio::test(start_paused = true)]
async fn the_audit_is_exact_for_a_supply_beyond_128_bits() {
    let nodes = [LocalLedger::new("load").client()];
    let bank = client::Account::open(&nodes[0], client::Key::from_seed([1; 32])).await.unwrap();
    let issues = [(bank.asset("BIG".parse().unwrap()), ledger::Quantity::new(i128::MAX)); 3];
    for (asset, quantity) in issues {
        assert!(bank.issue(asset.symbol, bank.party(), quantity).await.unwrap().is_committed());
    }
    for count in 1..=issues.len() {
        let mut report = Report::default();
        audit(
            &nodes,
            &ExpectedState { acknowledged_transactions: &[], supply: &issues[..count] },
            &|_, _| {},
            &mut report,
        )
        .await;
        assert_eq!(report.conserved, count == issues.len(), "{:?}", report.problems);
    }
}
