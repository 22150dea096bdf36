//! Tests how each settlement strategy handles failures.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{CostModel, Request, StrategyOptions, Unsettled};
use client::testkit::{ManualClock, Mishap};
use client::{Account, Prepared, Shortage};
use ledger::{AssetType, Command, Quantity, Rejection};
use seams::Clock;

use super::fixture::{INITIAL_HOLDING, StrategyFixture, settle_all};

/// All strategies that settle proposals, except `naive`, which deliberately does not avoid input conflicts.
const STRATEGIES: [&str; 10] = [
    "serial",
    "batching:20",
    "per-position:1",
    "per-position:20",
    "bookkeeping:1",
    "bookkeeping:20",
    "shards:8:1",
    "shards:8:10",
    "p99:8:4",
    "split",
];

#[tokio::test(start_paused = true)]
async fn withdrawn_and_rejected_proposals_do_not_fail_the_rest_of_their_batch() {
    for config in STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.commit_proposals(&[5; 60]).await;
        let other = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
        assert!(other.withdraw(&proposals[7].allocations).await.unwrap().is_committed());
        assert!(other.reject(&proposals[33]).await.unwrap().is_committed());
        let (results, _) = settle_all(&*strategy, proposals).await;
        for (index, outcome) in results.iter().enumerate() {
            let spent = matches!(outcome, Err(Unsettled::Rejected(Rejection::InputSpent { .. })));
            assert_eq!(spent, [7, 33].contains(&index), "{config}, {index}: {outcome:?}");
            assert!(spent || outcome.is_ok(), "{config}, {index}: {outcome:?}");
        }
        let (balance, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
        assert_eq!(balance, INITIAL_HOLDING - 58 * 5, "{config}");
        let stock = strategy.stocks()[&fixture.stock];
        assert_eq!((stock.free.minor_units(), stock.claimed_positions), (balance, 0), "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_proposal_withdrawn_during_settlement_does_not_affect_others() {
    for config in STRATEGIES {
        let mut withdrawn_in_time = 0;
        for delay in [1, 200, 300, 600, 2_000] {
            let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
            let strategy = fixture.open_strategy(config).await;
            let proposals = fixture.commit_proposals(&[5; 12]).await;
            let allocations = proposals[3].allocations.clone();
            let other = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
            let withdrawing = async {
                tokio::time::sleep(Duration::from_millis(delay)).await;
                other.withdraw(&allocations).await.is_ok_and(|outcome| outcome.is_committed())
            };
            let ((results, _), withdrawn) = tokio::join!(settle_all(&*strategy, proposals), withdrawing);
            withdrawn_in_time += i128::from(withdrawn);
            for (index, outcome) in results.iter().enumerate() {
                assert_eq!(outcome.is_err(), withdrawn && index == 3, "{config}, {delay} ms, {index}: {outcome:?}");
            }
            let (balance, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
            assert_eq!(balance, INITIAL_HOLDING - 5 * (12 - i128::from(withdrawn)), "{config}, {delay} ms");
            assert_eq!(strategy.stocks()[&fixture.stock].claimed_positions, 0, "{config}, {delay} ms");
        }
        assert!((1..5).contains(&withdrawn_in_time), "{config}: {withdrawn_in_time} of 5 were withdrawn in time");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_retries_fails_on_an_input_conflict() {
    for (retries_max, settles) in [(0, false), (1, true)] {
        let fixture = StrategyFixture::open(None).await;
        let options = StrategyOptions { retries_max, ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&"serial".parse().unwrap(), options).await;
        let proposals = fixture.commit_proposals(&[5]).await;
        let other_process = Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap();
        assert!(
            other_process
                .transfer(fixture.hot_party.party(), fixture.stock, Quantity::new(1_000))
                .await
                .unwrap()
                .is_committed()
        );
        let (results, _) = settle_all(&*strategy, proposals).await;
        let result = matches!(results[0], Err(Unsettled::Rejected(Rejection::InputSpent { .. })));
        assert_eq!((results[0].is_ok(), result), (settles, !settles), "{results:?}");
        assert_eq!(strategy.metrics().lost_races, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_command_strategy_reports_shortages_and_merges_fragmented_funds() {
    let fixture = StrategyFixture::open(None).await;
    let strategy = fixture.open_strategy("command").await;
    let settle = async |quantity| settle_all(&*strategy, fixture.unfunded_terms(&[quantity])).await.0.remove(0);
    let result = settle(INITIAL_HOLDING + 1).await;
    assert!(matches!(result, Err(Unsettled::Shortage(Shortage::Insufficient { .. }))), "{result:?}");
    let hot = Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap();
    let expires_at = fixture.client.now().plus_millis(60_000);
    let (proposed, _) = hot.propose(&fixture.sale(INITIAL_HOLDING - 10), expires_at).await.unwrap();
    assert!(proposed.is_committed(), "{proposed:?}");
    let result = settle(20).await;
    let Err(Unsettled::Shortage(Shortage::Locked { free, allocated, .. })) = result else { panic!("{result:?}") };
    assert_eq!((free, allocated), (Quantity::new(10), Quantity::new(INITIAL_HOLDING - 10)));
    fixture.ledger.clock().advance(Duration::from_secs(61));
    let settled = settle(20).await;
    assert!(settled.is_ok(), "the expired allocation is refunded: {settled:?}");
    // Issue more positions than one command may consume, so that the strategy must merge them first.
    let dust_asset = AssetType { issuer: fixture.bank.party(), symbol: "CRUMBS".parse().unwrap() };
    fixture
        .commit_as_bank(|transaction| {
            for _ in 0..300 {
                transaction.issue(dust_asset, fixture.hot_party.party(), Quantity::new(1));
            }
            transaction
        })
        .await;
    let mut terms = fixture.unfunded_terms(&[290]);
    terms[0].terms.legs[1].asset = dust_asset;
    let (results, _) = settle_all(&*strategy, terms).await;
    assert!(results[0].is_ok(), "{results:?}");
    assert_eq!(strategy.metrics().upkeep, 1);
}

#[tokio::test(start_paused = true)]
async fn expired_allocations_are_reported_and_do_not_stop_others() {
    for config in STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let late = fixture.commit_proposals(&[5; 3]).await;
        fixture.ledger.clock().advance(Duration::from_secs(3_601));
        let mut proposals = fixture.commit_proposals(&[5; 3]).await;
        proposals.extend(late);
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results[..3].iter().all(Result::is_ok), "{config}: {results:?}");
        let expired = |outcome: &Result<_, Unsettled>| {
            matches!(outcome, Err(Unsettled::Rejected(Rejection::AllocationExpired { .. })))
        };
        assert!(results[3..].iter().all(expired), "{config}: {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_proposals_fail_without_wasting_one_transaction_per_proposal() {
    for config in ["serial", "batching:20", "per-position:20", "shards:4:20", "p99:4:20", "split"] {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let mut late = fixture.commit_proposals(&[5; 400]).await;
        let later = late.split_off(300);
        fixture.ledger.clock().advance(Duration::from_secs(3_601));
        let (results, _) = settle_all(&*strategy, late).await;
        assert!(results.iter().all(Result::is_err), "{config}: {results:?}");
        // Few transactions are wasted, because the strategy learns the log time from the first rejections and then
        // detects expired proposals itself.
        let metrics = strategy.metrics();
        assert!(metrics.wasted <= 8, "{config}: {metrics:?}");
        let (results, _) = settle_all(&*strategy, later).await;
        assert!(results.iter().all(Result::is_err), "{config}: {results:?}");
        assert_eq!(
            strategy.metrics().transactions,
            metrics.transactions,
            "{config}: later expired proposals need no transaction"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_request_does_not_linger_on_a_fast_ledger() {
    let quick = CostModel {
        latency_fixed: Duration::from_millis(1),
        latency_per_settlement: Duration::ZERO,
        work_fixed: Duration::ZERO,
        work_per_settlement: Duration::ZERO,
        ..CostModel::SLOW_LEDGER
    };
    let fixture = StrategyFixture::open(Some(quick)).await;
    let strategy = fixture.open_strategy("batching:50").await;
    // the first request gives the strategy its estimate of the commit latency
    for (proposal, elapsed_ms_max) in fixture.commit_proposals(&[5; 3]).await.into_iter().zip([100, 1, 1]) {
        let started = tokio::time::Instant::now();
        assert!(strategy.settle(Request::Settle(proposal)).await.is_ok());
        assert!(started.elapsed() <= Duration::from_millis(elapsed_ms_max), "{:?}", started.elapsed());
    }
}

/// A clock that is ten minutes behind the wrapped clock.
#[derive(Debug)]
struct LaggingClock(Arc<ManualClock>);

impl Clock for LaggingClock {
    fn unix_millis(&self) -> u64 {
        self.0.unix_millis() - 600_000
    }
}

#[tokio::test(start_paused = true)]
async fn a_strategy_with_a_slow_clock_learns_the_time_from_the_ledger() {
    for config in ["serial", "batching:20", "shards:4:5", "split"] {
        let fixture = StrategyFixture::open(None).await;
        let proposals = fixture.commit_proposals(&[5; 20]).await;
        let client = fixture
            .ledger
            .client_builder()
            .node(fixture.ledger.node())
            .clock(Arc::new(LaggingClock(fixture.ledger.clock())))
            .connect()
            .unwrap();
        let (parsed, options) = (config.parse().unwrap(), StrategyOptions::default());
        let strategy = client::strategy::open(&client, fixture.hot_party.clone(), &parsed, &options).await.unwrap();
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {results:?}");
        // a transaction's expiry is not caused by any one request, so the strategy must not split the batch
        let metrics = strategy.metrics();
        assert!(metrics.transactions <= metrics.committed + 4, "{config}: {metrics:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_is_retried_with_other_positions_after_an_input_conflict() {
    for config in STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.commit_proposals(&[5; 20]).await;
        // Simulate a second process with the same key, which spends a position without the strategy's knowledge.
        let other_process = Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap();
        let moved =
            other_process.transfer(fixture.hot_party.party(), fixture.stock, Quantity::new(1_000)).await.unwrap();
        assert!(moved.is_committed(), "{moved:?}");
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {results:?}");
        let (balance, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
        assert_eq!(balance, INITIAL_HOLDING - 100, "{config}");
        // Expect an input conflict except with `split`, which rereads its positions, and `bookkeeping`, which spends no
        // positions.
        let races = config != "split" && !config.starts_with("bookkeeping");
        assert_eq!(strategy.metrics().lost_races > 0, races, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_funds_are_insufficient_and_claimed_funds_are_locked() {
    for config in STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.commit_proposals(&[INITIAL_HOLDING + 1, 5]).await;
        let (results, _) = settle_all(&*strategy, proposals).await;
        let insufficient = matches!(results[0], Err(Unsettled::Shortage(Shortage::Insufficient { .. })));
        let allows_negative = config.starts_with("bookkeeping");
        assert!(if allows_negative { results[0].is_ok() } else { insufficient }, "{config}: {:?}", results[0]);
        assert!(results[1].is_ok(), "{config}: {:?}", results[1]);
    }
    for config in ["serial", "per-position:1", "shards:4:1"] {
        let fixture = StrategyFixture::open(None).await;
        let options = StrategyOptions { patience: Duration::from_secs(5), ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
        let proposals = fixture.commit_proposals(&[5, INITIAL_HOLDING - 5]).await;
        // Make the first request hang, so that its input position stays reserved.
        fixture.node.plan([Mishap::Hang]);
        let mut proposals = proposals.into_iter();
        let hanging = strategy.settle(Request::Settle(proposals.next().unwrap()));
        tokio::time::sleep(Duration::from_millis(10)).await;
        let second = strategy.settle(Request::Settle(proposals.next().unwrap())).await;
        if config == "shards:4:1" {
            assert!(matches!(second, Err(Unsettled::Shortage(Shortage::Locked { .. }))), "{second:?}");
        } else {
            // `serial` and `per-position:1` send one transaction at a time here, so the second request waits in the
            // queue instead of timing out on reserved positions.
            assert!(second.is_ok(), "{config}: {second:?}");
        }
        assert!(hanging.await.is_ok(), "{config}: the request commits when it is resubmitted");
    }
}

#[tokio::test(start_paused = true)]
async fn funds_in_own_proposals_are_locked_and_not_insufficient() {
    for config in ["serial", "per-position:1", "shards:4:1", "p99:4:1", "split"] {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let propose = |quantity| {
            let expires_at = fixture.client.now().plus_millis(3_600_000);
            strategy.settle(Request::Propose { terms: fixture.sale(quantity), expires_at })
        };
        let locked = propose(INITIAL_HOLDING - 10).await.unwrap().proposal.unwrap();
        let result = propose(20).await;
        let Err(Unsettled::Shortage(Shortage::Locked { free, allocated, .. })) = result else {
            panic!("{config}: {result:?}")
        };
        assert_eq!((free, allocated), (Quantity::new(10), Quantity::new(INITIAL_HOLDING - 10)), "{config}");
        let other = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
        assert!(other.settle(&locked).await.unwrap().is_committed(), "{config}");
        tokio::time::sleep(Duration::from_millis(1)).await;
        // the strategy rereads the ledger before it fails a request for insufficient funds
        let result = propose(20).await;
        assert!(matches!(result, Err(Unsettled::Shortage(Shortage::Insufficient { .. }))), "{config}: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shortage_in_a_multi_asset_request_reports_the_locked_asset() {
    let fixture = StrategyFixture::open(None).await;
    fixture
        .commit_as_bank(|transaction| transaction.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(100)))
        .await;
    let options = StrategyOptions { patience: Duration::from_secs(1), ..StrategyOptions::default() };
    let strategy = fixture.open_strategy_with(&"shards:4:1".parse().unwrap(), options).await;
    let proposal = fixture.commit_proposals(&[5]).await.remove(0);
    // Make the next request hang, so that its stock position stays reserved.
    fixture.node.plan([Mishap::Hang]);
    let hanging = strategy.settle(Request::Settle(proposal));
    tokio::time::sleep(Duration::from_millis(10)).await;
    let mut terms = fixture.sale(4);
    terms
        .legs
        .iter_mut()
        .for_each(|leg| (leg.payer, leg.receiver) = (fixture.hot_party.party(), fixture.counterparty.party()));
    let expires_at = fixture.client.now().plus_millis(60_000);
    let locked = strategy.settle(Request::Propose { terms, expires_at }).await;
    let Err(Unsettled::Shortage(Shortage::Locked { wanted, claimed, .. })) = locked else { panic!("{locked:?}") };
    assert_eq!((wanted, claimed), (Quantity::new(4), Quantity::new(INITIAL_HOLDING)));
    assert!(hanging.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_request_has_insufficient_funds_if_concurrent_requests_have_spent_them() {
    let fixture = StrategyFixture::open(None).await;
    let strategy = fixture.open_strategy("split").await;
    let (results, _) = settle_all(
        &*strategy,
        fixture.commit_proposals(&[INITIAL_HOLDING / 10 * 6, INITIAL_HOLDING / 2, INITIAL_HOLDING / 5]).await,
    )
    .await;
    assert!(results[0].is_ok() && results[2].is_ok(), "{results:?}");
    let Err(Unsettled::Shortage(Shortage::Insufficient { free, .. })) = &results[1] else { panic!("{results:?}") };
    assert_eq!(*free, Quantity::new(INITIAL_HOLDING / 5), "the funds left by the other requests");
    // If the first of two concurrent requests fails, the second request can use its funds.
    let proposals = fixture.commit_proposals(&[INITIAL_HOLDING / 10, INITIAL_HOLDING / 5]).await;
    let other = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
    assert!(other.withdraw(&proposals[0].allocations).await.unwrap().is_committed());
    let (results, _) = settle_all(&*strategy, proposals).await;
    assert!(results[0].is_err() && results[1].is_ok(), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_limit_fail_at_once() {
    for config in ["serial", "split", "command"] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let options = StrategyOptions { requests_max: 2, ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
        let mut proposals = fixture.sales_for_strategy(config, &[5; 4]).await;
        let last = proposals.pop().unwrap();
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results[..2].iter().all(Result::is_ok), "{config}: {results:?}");
        assert!(matches!(results[2], Err(Unsettled::TooManyOpen)), "{config}: {results:?}");
        assert!(strategy.settle(Request::Settle(last)).await.is_ok(), "{config}: there is room again");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_settle_once_despite_lost_responses_and_lost_submissions() {
    for config in STRATEGIES.into_iter().chain(["command"]) {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.sales_for_strategy(config, &[5; 30]).await;
        fixture.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest, Mishap::LoseAnswer, Mishap::LoseRequest]);
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {results:?}");
        let (balance, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
        assert_eq!(balance, INITIAL_HOLDING - 150, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_batched_with_a_withdrawn_proposal_use_up_no_retries() {
    for config in ["batching:20", "per-position:20", "bookkeeping:20", "shards:8:10"] {
        let fixture = StrategyFixture::open(None).await;
        let options = StrategyOptions { retries_max: 0, ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
        let proposals = fixture.commit_proposals(&[5; 40]).await;
        let other = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
        assert!(other.withdraw(&proposals[3].allocations).await.unwrap().is_committed());
        let (results, _) = settle_all(&*strategy, proposals).await;
        let failed: Vec<usize> = (0..40).filter(|index| results[*index].is_err()).collect();
        assert_eq!(failed, [3], "{config}: {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_not_split_if_no_node_responds() {
    let batched = [("batching:20", 3), ("per-position:20", 3), ("bookkeeping:20", 3), ("shards:8:20", 8), ("split", 1)];
    for (config, batches) in batched {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.commit_proposals(&[5; 60]).await;
        fixture.node.stop();
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_err), "{config}: {results:?}");
        let sent = strategy.metrics().transactions;
        assert!(sent <= batches, "{config}: {sent} transactions");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_to_a_split_leaves_no_request_with_an_unknown_outcome() {
    let fixture = StrategyFixture::open(None).await;
    let strategy = fixture.open_strategy("split").await;
    let proposals = fixture.commit_proposals(&[5; 200]).await;
    fixture.node.plan([Mishap::LoseAnswer]);
    let node = fixture.node.clone();
    let stops = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(2_050)).await;
        node.stop();
    });
    fixture.node.stop();
    fixture.node.start();
    let (results, _) = settle_all(&*strategy, proposals).await;
    stops.await.unwrap();
    let unknown = results.iter().filter(|outcome| matches!(outcome, Err(Unsettled::Unknown { .. }))).count();
    assert_eq!(unknown, 0, "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn positions_that_cannot_be_merged_do_not_block_requests() {
    for config in ["serial", "shards:8:1", "p99:8:4"] {
        let fixture = StrategyFixture::open(None).await;
        // any party can issue its own asset to others, in the maximum quantity and any number of times
        let outsider = Account::open(&fixture.client, client::Key::from_seed([9; 32])).await.unwrap();
        for _ in 0..130 {
            let paid =
                outsider.issue("JUNK".parse().unwrap(), fixture.hot_party.party(), Quantity::new(i128::MAX)).await;
            assert!(paid.unwrap().is_committed());
        }
        let strategy = fixture.open_strategy(config).await;
        let (results, _) = settle_all(&*strategy, fixture.commit_proposals(&[5; 20]).await).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_requests_survive_repeated_input_conflicts() {
    for config in ["batching:20", "per-position:20", "shards:1:20"] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy(config).await;
        let proposals = fixture.commit_proposals(&[INITIAL_HOLDING / 1_000; 400]).await;
        let (client, hot) = (fixture.client.clone(), fixture.hot_party);
        let payment = Command::Transfer {
            asset: fixture.stock,
            from: hot.party(),
            to: fixture.counterparty.party(),
            quantity: Quantity::new(1),
        };
        // a second process with the same key periodically spends the only position, which leaves the strategy without
        // funds until it rereads the ledger
        let other_process = tokio::spawn(async move {
            for _ in 0..5 {
                tokio::time::sleep(Duration::from_millis(1_300)).await;
                let context = client.context().await.unwrap();
                let command = Prepared::command(&context, payment.clone()).unwrap();
                let paid = client.submit(&command.sign(&hot).unwrap().finish().unwrap()).await;
                assert!(paid.is_committed(), "{paid:?}");
            }
        });
        let (results, _) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        assert_eq!(strategy.metrics().lost_races, 5, "{config}");
        other_process.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn time_in_the_queue_does_not_count_towards_the_timeout() {
    for config in ["serial", "batching:2", "per-position:2", "shards:1:2"] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        // Use a timeout that is longer than one transaction (250 ms), but much shorter than the time to drain the
        // queue.
        let options = StrategyOptions { patience: Duration::from_secs(1), ..StrategyOptions::default() };
        let strategy = fixture.open_strategy_with(&config.parse().unwrap(), options).await;
        let (results, elapsed) = settle_all(&*strategy, fixture.commit_proposals(&[5; 80]).await).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        assert!(elapsed > Duration::from_secs(4), "{config}: {elapsed:?} is too short to reach the timeout");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unpayable_request_fails_even_if_no_node_responds() {
    for config in ["serial", "shards:4:1", "p99:4:1"] {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let proposal = fixture.commit_proposals(&[INITIAL_HOLDING + 1]).await.remove(0);
        // advance the paused clock, so that the request is newer than the strategy's last read of the ledger
        tokio::time::sleep(Duration::from_millis(1)).await;
        fixture.node.stop();
        let result = tokio::time::timeout(Duration::from_secs(3_600), strategy.settle(Request::Settle(proposal))).await;
        assert!(matches!(result, Ok(Err(Unsettled::Refused(_)))), "{config}: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn terms_with_a_zero_or_negative_leg_fail_without_affecting_other_requests() {
    for config in STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let expires_at = fixture.client.now().plus_millis(60_000);
        let bad = [0, -5].map(|size| strategy.settle(Request::Propose { terms: fixture.sale(size), expires_at }));
        let (results, _) = settle_all(&*strategy, fixture.commit_proposals(&[5; 20]).await).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {results:?}");
        for bad in bad {
            let result = bad.await;
            assert!(matches!(result, Err(Unsettled::Unsupported(_))), "{config}: {result:?}");
        }
    }
}
