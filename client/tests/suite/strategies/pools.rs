//! Tests that position pools maintain their target size, serve requests of every size, and starve no request.

use std::time::Duration;

use client::strategy::{CostModel, Metrics, Request, Settlement, Strategy, StrategyConfig, StrategyOptions, Unsettled};
use client::{Prepared, Shortage};
use futures::future::join_all;
use ledger::{AssetType, Command, Quantity, Rejection};
use proptest::prelude::*;
use tokio::time::{Instant, sleep};

use super::fixture::{INITIAL_HOLDING, StrategyFixture, settle_all};

const SLOW_LEDGER: CostModel = CostModel::SLOW_LEDGER;

/// Runs a future on simulated time.
fn run_with_simulated_time<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(future)
}

/// Sends requests at a fixed pace, and returns their results.
async fn settle_at_interval(
    fixture: &StrategyFixture,
    strategy: &dyn Strategy,
    sizes: &[i128],
    interval: Duration,
) -> Vec<Result<client::strategy::Settled, Unsettled>> {
    let proposals = fixture.commit_proposals(sizes).await;
    let mut pending: Vec<Settlement> = Vec::new();
    for proposal in proposals {
        pending.push(strategy.settle(Request::Settle(proposal)));
        sleep(interval).await;
    }
    join_all(pending).await
}

/// Returns a deterministic sequence of pseudo-random 64-bit values (splitmix64).
fn random_u64s(seed: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(seed), |state| Some(state.wrapping_add(0x9E37_79B9_7F4A_7C15))).skip(1).map(|state| {
        let word = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        word ^ (word >> 31)
    })
}

/// Returns deterministic request sizes with a long tail: each doubling of the size halves its frequency.
fn long_tailed_sizes(seed: u64, count: usize, scale: i128) -> Vec<i128> {
    let size = |random: u64| {
        // Use the number of leading zeros as the size's exponent, so that each doubling of the size is half as likely.
        let class = random.leading_zeros().min(14);
        scale * (1_i128 << class) + i128::from(random % 7)
    };
    random_u64s(seed).take(count).map(size).collect()
}

/// Returns request sizes from a Pareto distribution with exponent 3/2. The 99th percentile of 2,000 samples has a
/// standard error of about 15%.
fn pareto_sizes(seed: u64, count: usize, smallest: f64) -> Vec<i128> {
    let size = |word: u64| {
        // map the upper 32 bits to the interval (0, 1]
        let part = (f64::from(u32::try_from(word >> 32).unwrap()) + 1.0) / (f64::from(u32::MAX) + 1.0);
        i128::from(Duration::from_secs_f64(smallest / part.powf(2.0 / 3.0)).as_secs())
    };
    random_u64s(seed).take(count).map(size).collect()
}

#[tokio::test(start_paused = true)]
async fn a_shard_pool_maintains_its_size_and_conserves_funds() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let strategy = fixture.open_strategy("shards:20:1").await;
    let sizes = long_tailed_sizes(1, 600, 10);
    let results = settle_at_interval(&fixture, &*strategy, &sizes, Duration::from_millis(20)).await;
    assert!(results.iter().all(Result::is_ok), "{:?}", results.iter().find(|outcome| outcome.is_err()));
    let stock = strategy.stocks()[&fixture.stock];
    assert_eq!((stock.positions(), stock.claimed_positions), (20, 0));
    let (balance, positions) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
    assert_eq!((balance, positions), (INITIAL_HOLDING - sizes.iter().sum::<i128>(), 20));
    let metrics = strategy.metrics();
    assert_eq!((metrics.lost_races, metrics.wasted), (0, 0));
    // Expect few maintenance transactions. Payments rebalance the stock pool themselves, so only the 600 received cash
    // positions, which no request spends, need merging.
    assert!((4..=6).contains(&metrics.upkeep), "{metrics:?}");
    let (paid, positions) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.cash).await;
    assert_eq!(paid, 600);
    assert!(positions < 20 + 2 * 100, "{positions} positions of cash");
}

#[tokio::test(start_paused = true)]
async fn the_maximum_shard_count_is_accepted() {
    for config in ["shards:18446744073709551615:1", "p99:18446744073709551615:18446744073709551615"] {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let results = settle_at_interval(&fixture, &*strategy, &[7; 30], Duration::from_millis(5)).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
    }
}

#[tokio::test(start_paused = true)]
async fn received_positions_are_merged_in_the_background() {
    for config in ["serial", "per-position:1", "p99:20:1"] {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_strategy(config).await;
        let results = settle_at_interval(&fixture, &*strategy, &[7; 450], Duration::from_millis(20)).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        let (paid, positions) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.cash).await;
        assert_eq!(paid, 450, "{config}");
        assert!(positions <= 20 + 100, "{config}: {positions} positions of cash");
        assert_eq!(strategy.metrics().lost_races, 0, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn proceeds_are_merged_with_small_positions_while_the_largest_stays_free() {
    for config in ["serial", "batching:3", "per-position:1"] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        fixture
            .commit_as_bank(|issue| issue.issue(fixture.cash, fixture.hot_party.party(), Quantity::new(1_000)))
            .await;
        let strategy = fixture.open_strategy(config).await;
        let watched = async {
            loop {
                assert!(strategy.stocks()[&fixture.cash].free >= Quantity::new(1_000), "{config}");
                sleep(Duration::from_millis(50)).await;
            }
        };
        let results = tokio::select! {
            results = settle_at_interval(&fixture, &*strategy, &[7; 300], Duration::from_millis(300)) => results,
            () = watched => unreachable!("it watches for ever"),
        };
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        let (paid, positions) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.cash).await;
        assert_eq!((paid, positions), (1_300, 2), "{config}");
        assert_eq!(strategy.metrics().upkeep, 0, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_after_an_input_conflict_merges_no_small_positions() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let (asset, from) = (fixture.cash, fixture.hot_party.party());
    fixture.commit_as_bank(|issue| (0..17).fold(issue, |issue, _| issue.issue(asset, from, Quantity::new(50)))).await;
    let proposal = fixture.commit_proposals(&[7]).await.remove(0);
    let strategy = fixture.open_strategy("per-position:1").await;
    let (client, hot, to) = (fixture.client.clone(), fixture.hot_party.clone(), fixture.counterparty.party());
    // Simulate a second process with the same key. It spends the small cash positions one by one, at intervals that are
    // shorter than a settlement's latency.
    let other_process = tokio::spawn(async move {
        loop {
            let payment = Command::Transfer { asset, from, to, quantity: Quantity::new(1) };
            let command = Prepared::command(&client.context().await.unwrap(), payment).unwrap();
            let (client, signed) = (client.clone(), command.sign(&hot).unwrap().finish().unwrap());
            tokio::spawn(async move { client.submit(&signed).await });
            sleep(Duration::from_millis(40)).await;
        }
    });
    sleep(Duration::from_millis(500)).await;
    let settled = strategy.settle(Request::Settle(proposal)).await;
    other_process.abort();
    assert_eq!(settled.map(|settled| settled.retries).map_err(|fault| fault.to_string()), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn received_positions_join_the_pool_and_are_merged_by_payments() {
    let fixture = StrategyFixture::open(None).await;
    for _ in 0..40 {
        fixture
            .commit_as_bank(|transaction| {
                transaction.issue(fixture.stock, fixture.hot_party.party(), Quantity::new(100))
            })
            .await;
    }
    let strategy = fixture.open_strategy("shards:10:1").await;
    assert_eq!(strategy.stocks()[&fixture.stock].positions(), 41);
    let results = settle_at_interval(&fixture, &*strategy, &[50; 30], Duration::from_millis(5)).await;
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(strategy.stocks()[&fixture.stock].positions(), 10);
}

#[tokio::test(start_paused = true)]
async fn requests_of_many_assets_are_all_served() {
    let assets = 300;
    let fixture = StrategyFixture::open(None).await;
    let (issuer, owner) = (fixture.bank.party(), fixture.hot_party.party());
    let asset = |number: usize| AssetType { issuer, symbol: format!("A{number}").parse().unwrap() };
    for chunk in (0..assets).collect::<Vec<_>>().chunks(60) {
        let units = Quantity::new(1_000);
        fixture
            .commit_as_bank(|issue| chunk.iter().fold(issue, |issue, number| issue.issue(asset(*number), owner, units)))
            .await;
    }
    for config in ["per-position:1", "per-position:3", "serial", "shards:3:1", "p99:3:1"] {
        let strategy = fixture.open_strategy(config).await;
        let expires_at = fixture.client.now().plus_millis(3_600_000);
        let pending = (0..4 * assets).map(|number| {
            // Make every tenth request also pay a second asset, so that it competes with the requests for that asset.
            let mut terms = fixture.sale(7);
            let set_leg = |terms: &mut ledger::Terms, leg: usize, number: usize| {
                terms.legs[leg] = ledger::Leg {
                    payer: owner,
                    receiver: fixture.counterparty.party(),
                    asset: asset(number % assets),
                    quantity: Quantity::new(7),
                };
            };
            set_leg(&mut terms, 1, number);
            if number % 10 == 0 {
                set_leg(&mut terms, 0, number + 1);
            }
            strategy.settle(Request::Propose { terms, expires_at })
        });
        let results = join_all(pending.collect::<Vec<_>>()).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        let metrics = strategy.metrics();
        assert_eq!((metrics.lost_races, metrics.wasted), (0, 0), "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_for_two_assets_does_not_break_up_other_batches() {
    for config in ["shards:1:20", "p99:4:20"] {
        let fixture = StrategyFixture::open(None).await;
        // a request is queued under its alphabetically first asset, so ZINC is always the second asset
        let second = AssetType { issuer: fixture.bank.party(), symbol: "ZINC".parse().unwrap() };
        fixture
            .commit_as_bank(|transaction| transaction.issue(second, fixture.hot_party.party(), Quantity::new(1_000)))
            .await;
        let strategy = fixture.open_strategy(config).await;
        let expires_at = fixture.client.now().plus_millis(3_600_000);
        let pending = (0..100).map(|number| {
            let mut terms = fixture.sale(7);
            if number % 10 == 5 {
                let (payer, receiver) = (fixture.hot_party.party(), fixture.counterparty.party());
                terms.legs[0] = ledger::Leg { payer, receiver, asset: second, quantity: Quantity::new(1) };
            }
            strategy.settle(Request::Propose { terms, expires_at })
        });
        let results = join_all(pending.collect::<Vec<_>>()).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        // expect one transaction for each of the ten two-asset requests, and batches for the requests between them
        let metrics = strategy.metrics();
        let sent = metrics.transactions - metrics.upkeep;
        assert!(sent <= 25, "{config}: {sent} transactions");
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_settlement_collects_its_inputs_without_starving_other_requests() {
    for (share, config) in [(60, "shards:50:1"), (95, "shards:50:1"), (60, "p99:50:1"), (95, "p99:50:1")] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy(config).await;
        let small = settle_at_interval(&fixture, &*strategy, &[100; 200], Duration::from_millis(20)).await;
        assert!(small.iter().all(Result::is_ok));
        let mut sizes = vec![100; 120];
        sizes[60] = INITIAL_HOLDING / 100 * share;
        let proposals = fixture.commit_proposals(&sizes).await;
        let mut pending = Vec::new();
        for proposal in proposals {
            let (started, settlement) = (Instant::now(), strategy.settle(Request::Settle(proposal)));
            pending.push(async move { (settlement.await, started.elapsed()) });
            sleep(Duration::from_millis(20)).await;
        }
        let results = join_all(pending).await;
        for (position, (outcome, elapsed)) in results.iter().enumerate() {
            assert!(outcome.is_ok(), "{config}, {position}: {outcome:?}");
            // allow about one commit latency each for the transactions in flight, the large request, and the requests
            // behind it
            assert!(*elapsed < Duration::from_millis(2_500), "{config}, {share} %, {position}: {elapsed:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_whole_holding_can_be_spent_at_once() {
    for config in ["shards:20:1", "p99:20:1", "per-position:1"] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy(config).await;
        let small = settle_at_interval(&fixture, &*strategy, &[10; 40], Duration::from_millis(300)).await;
        assert!(small.iter().all(Result::is_ok));
        let (results, _) = settle_all(&*strategy, fixture.commit_proposals(&[INITIAL_HOLDING - 400]).await).await;
        assert!(results[0].is_ok(), "{config}: {results:?}");
        let (results, _) = settle_all(&*strategy, fixture.commit_proposals(&[1]).await).await;
        assert!(
            matches!(results[0], Err(Unsettled::Shortage(Shortage::Insufficient { .. }))),
            "{config}: {results:?}"
        );
        assert_eq!(
            fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await,
            (0, 0),
            "{config}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_for_the_whole_pool_is_not_starved_by_small_ones() {
    for config in ["shards:30:1", "p99:100:1"] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy(config).await;
        let small = 4_000;
        let proposals = fixture.commit_proposals(&vec![1_000; small]).await;
        // request all funds that the small requests do not need, so that every position in the pool must be collected
        let large =
            fixture.commit_proposals(&[INITIAL_HOLDING - 1_000 * i128::try_from(small).unwrap()]).await.remove(0);
        let mut large = Some(large);
        let mut pending = Vec::new();
        let mut measured_task = None;
        for (number, proposal) in proposals.into_iter().enumerate() {
            pending.push(strategy.settle(Request::Settle(proposal)));
            if let Some(large) = if number == small / 4 { large.take() } else { None } {
                let (started, settlement) = (Instant::now(), strategy.settle(Request::Settle(large)));
                measured_task = Some(tokio::spawn(async move { (settlement.await, started.elapsed()) }));
            }
            sleep(Duration::from_millis(10)).await;
        }
        let (outcome, elapsed) = measured_task.unwrap().await.unwrap();
        assert!(outcome.is_ok(), "{config}: {outcome:?}");
        assert!(elapsed < Duration::from_secs(3), "{config}: {elapsed:?}");
        let results = join_all(pending).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        assert_eq!(fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0, 0, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_for_one_and_for_two_assets_do_not_starve_each_other() {
    for config in ["shards:4:1", "p99:4:1"] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let (owner, other) = (fixture.hot_party.party(), fixture.counterparty.party());
        // a request is queued under its alphabetically first asset, so a request for STOCK and ZINC waits in the STOCK
        // queue
        let zinc = AssetType { issuer: fixture.bank.party(), symbol: "ZINC".parse().unwrap() };
        fixture.commit_as_bank(|transaction| transaction.issue(zinc, owner, Quantity::new(1_000_000))).await;
        let strategy = fixture.open_strategy(config).await;
        let expires_at = fixture.client.now().plus_millis(3_600_000);
        let paying = |units: i128, with_stock: bool| {
            let mut terms = fixture.sale(7);
            terms.legs.truncate(if with_stock { 2 } else { 1 });
            terms.legs.push(ledger::Leg { payer: owner, receiver: other, asset: zinc, quantity: Quantity::new(units) });
            Request::Propose { terms, expires_at }
        };
        // the queue keeps growing, because requests take 250 ms each and run four at a time, or one at a time if they
        // need stock
        for (others, measured, seconds_max) in
            [((10, false), (500_000, true), 10), ((10, true), (10, false), 10), ((10, true), (400_000, false), 28)]
        {
            let mut pending = Vec::new();
            let mut measured_task = None;
            for number in 0..400 {
                pending.push(strategy.settle(paying(others.0, others.1)));
                if number == 100 {
                    let (started, settlement) = (Instant::now(), strategy.settle(paying(measured.0, measured.1)));
                    measured_task = Some(tokio::spawn(async move { (settlement.await, started.elapsed()) }));
                }
                sleep(Duration::from_millis(10)).await;
            }
            let (outcome, elapsed) = measured_task.unwrap().await.unwrap();
            assert!(outcome.is_ok(), "{config}: {outcome:?}");
            // the measured request waits for the requests ahead of it, but not for the 300 behind it
            assert!(elapsed < Duration::from_secs(seconds_max), "{config}: {elapsed:?}");
            let results = join_all(pending).await;
            assert!(
                results.iter().all(Result::is_ok),
                "{config}: {:?}",
                results.iter().find(|outcome| outcome.is_err())
            );
        }
    }
}

/// Returns the fraction of requests, settled between two metric snapshots, that spent the pool's remainder (the large
/// position that holds the funds not split into shards).
fn remainder_usage_ratio(before: &Metrics, after: &Metrics) -> f64 {
    let part = |after: u64, before: u64| f64::from(u32::try_from(after - before).unwrap());
    part(after.on_remainder, before.on_remainder) / part(after.settled, before.settled)
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_p99_pool_rarely_spends_its_remainder_position_after_request_sizes_change() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let strategy = fixture.open_strategy("p99:60:1").await;
    let interval = Duration::from_millis(12);
    for scale in [10, 200, 10] {
        // Warm up first, because the strategy's size estimate is based on about the last 2,000 requests.
        let settling = settle_at_interval(&fixture, &*strategy, &long_tailed_sizes(2, 2_400, scale), interval).await;
        assert!(settling.iter().all(Result::is_ok));
        let before = strategy.metrics();
        let settled = settle_at_interval(&fixture, &*strategy, &long_tailed_sizes(3, 1_500, scale), interval).await;
        assert!(settled.iter().all(Result::is_ok));
        let share = remainder_usage_ratio(&before, &strategy.metrics());
        assert!(share <= 0.01, "sizes of {scale}: {share} of the requests touched the remainder");
        let position_count = strategy.stocks()[&fixture.stock].positions();
        assert!(position_count <= 2 * 60, "{position_count} positions");
    }
    assert_eq!(strategy.metrics().lost_races, 0);
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_p99_pool_rarely_spends_its_remainder_position_with_a_noisy_size_estimate() {
    for seed in [1, 6, 9, 11] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy("p99:100:1").await;
        let interval = Duration::from_millis(5);
        let sizes = pareto_sizes(seed, 2_500, 500.0);
        let (first, rest) = sizes.split_at(500);
        assert!(settle_at_interval(&fixture, &*strategy, first, interval).await.iter().all(Result::is_ok));
        let before = strategy.metrics();
        assert!(settle_at_interval(&fixture, &*strategy, rest, interval).await.iter().all(Result::is_ok));
        let share = remainder_usage_ratio(&before, &strategy.metrics());
        assert!(share <= 0.01, "seed {seed}: {share} of the requests touched the remainder");
        let position_count = strategy.stocks()[&fixture.stock].positions();
        assert!(position_count <= 2 * 100, "{position_count} positions");
    }
}

#[tokio::test(start_paused = true)]
async fn bookkeeping_nets_negative_positions_in_the_background_without_input_conflicts() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let strategy = fixture.open_strategy("bookkeeping:1").await;
    let sizes = vec![INITIAL_HOLDING / 500; 1_000];
    let results = settle_at_interval(&fixture, &*strategy, &sizes, Duration::from_millis(2)).await;
    assert!(results.iter().all(Result::is_ok), "{:?}", results.iter().find(|outcome| outcome.is_err()));
    sleep(Duration::from_secs(2)).await;
    let (balance, positions) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
    assert_eq!(balance, -INITIAL_HOLDING, "twice the initial holding has been paid");
    assert!(positions < 100, "{positions} positions are left");
    let metrics = strategy.metrics();
    assert_eq!((metrics.lost_races, metrics.wasted), (0, 0));
    // Expect at most 20 merge transactions, because each of the two assets has about 1,000 positions and each merge
    // combines at least 100.
    assert!((2..=20).contains(&metrics.upkeep), "{metrics:?}");
}

#[tokio::test(start_paused = true)]
async fn the_bookkeeping_strategy_cannot_pay_an_asset_without_a_grant() {
    let fixture = StrategyFixture::open(None).await;
    let strategy = fixture.open_strategy("bookkeeping:1").await;
    // Propose to pay cash, for which the party has no grant.
    let expires_at = fixture.client.now().plus_millis(60_000);
    let proposed = strategy.settle(Request::Propose { terms: fixture.purchase(1), expires_at }).await;
    assert!(matches!(proposed, Err(Unsettled::Unsupported(_))), "{proposed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_revoked_grant_is_reported_first_by_the_ledger_and_then_by_the_strategy() {
    for config in ["bookkeeping:1", "bookkeeping:20"] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let strategy = fixture.open_strategy(config).await;
        let revoked = async {
            while strategy.metrics().settled < 100 {
                sleep(Duration::from_millis(1)).await;
            }
            fixture.commit_as_bank(|transaction| transaction.revoke(&fixture.grant)).await;
        };
        let (results, ()) =
            tokio::join!(settle_at_interval(&fixture, &*strategy, &[5; 600], Duration::from_millis(2)), revoked);
        let stages: Vec<u8> = results
            .iter()
            .map(|outcome| match outcome {
                Ok(_) => 0,
                Err(Unsettled::Rejected(Rejection::ReferenceSpent { .. })) => 1,
                Err(Unsettled::Unsupported(_)) => 2,
                Err(other) => panic!("{config}: {other:?}"),
            })
            .collect();
        let result = stages[0] == 0 && stages.contains(&1) && stages.last() == Some(&2);
        assert!(result, "{config}: {stages:?}");
        let settled = stages.iter().map(|stage| i128::from(*stage == 0)).sum::<i128>();
        assert_eq!(
            fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0,
            INITIAL_HOLDING - 5 * settled,
            "{config}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn positions_beyond_the_input_limit_are_merged_first() {
    for config in ["serial", "shards:4:1", "per-position:10", "split"] {
        let fixture = StrategyFixture::open(None).await;
        let (cash, owner) = (fixture.cash, fixture.hot_party.party());
        fixture
            .commit_as_bank(|issue| (0..1_500).fold(issue, |issue, _| issue.issue(cash, owner, Quantity::new(1))))
            .await;
        // Pay cash in this test, because the party holds its cash only in positions of one unit.
        let strategy = fixture.open_strategy(config).await;
        let terms = fixture.purchase(1_400);
        let expires_at = fixture.client.now().plus_millis(60_000);
        let proposed = strategy.settle(Request::Propose { terms, expires_at }).await;
        assert!(proposed.is_ok(), "{config}: {proposed:?}");
        assert!(strategy.metrics().upkeep >= 1, "{config}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// Checks that, for any pool configuration, request sizes and arrival rate, every request settles, no funds are
    /// lost or stay reserved, and no transaction is wasted.
    #[test]
    fn any_pool_settles_everything_exactly_once(
        seed in any::<u64>(), target in 1_usize..40, batch in 1_usize..12, interval in 0_u64..40, sized in any::<bool>(),
    ) {
        run_with_simulated_time(async move {
            let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
            let linger = Duration::from_millis(2);
            let config = if sized {
                StrategyConfig::P99 { target, batch, linger }
            } else {
                StrategyConfig::Shards { target, batch, linger }
            };
            let options = StrategyOptions { patience: Duration::from_secs(600), ..StrategyOptions::default() };
            let strategy = fixture.open_strategy_with(&config, options).await;
            let sizes = long_tailed_sizes(seed, 150, 1_000);
            let results = settle_at_interval(&fixture, &*strategy, &sizes, Duration::from_millis(interval)).await;
            assert!(results.iter().all(Result::is_ok), "{:?}", results.iter().find(|outcome| outcome.is_err()));
            // Wait for background rebalancing, which is slow because it handles only a quarter of the pool at a time.
            sleep(Duration::from_secs(20)).await;
            let total = INITIAL_HOLDING - sizes.iter().sum::<i128>();
            assert_eq!(fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await.0, total);
            let stock = strategy.stocks()[&fixture.stock];
            assert_eq!((stock.free.minor_units(), stock.claimed_positions), (total, 0));
            let metrics = strategy.metrics();
            assert_eq!((metrics.settled, metrics.wasted, metrics.in_flight), (150, 0, 0));
        });
    }
}
