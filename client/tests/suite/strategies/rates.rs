//! Tests that the strategies reach the throughput and latency that the `SLOW_LEDGER` cost model predicts.

use std::time::Duration;

use client::strategy::{CostModel, SplitPlan, StrategyConfig, StrategyOptions, Unsettled};
use ledger::Rejection;

use super::fixture::{StrategyFixture, settle_all};

const SLOW_LEDGER: CostModel = CostModel::SLOW_LEDGER;

/// Asserts that `actual` is within 5% of `expected`.
fn assert_near(label: &str, actual: f64, expected: f64) {
    assert!((actual / expected - 1.0).abs() <= 0.05, "{label}: {actual:.2}, not about {expected:.2}");
}

/// Settles `count` requests at once, and returns how many were settled per second.
async fn settlements_per_second(config: &str, count: usize) -> f64 {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let strategy = fixture.open_strategy(config).await;
    let proposals = fixture.sales_for_strategy(config, &vec![1; count]).await;
    let (results, elapsed) = settle_all(&*strategy, proposals).await;
    let failed = results.iter().find(|outcome| outcome.is_err());
    assert!(failed.is_none(), "{config}: {failed:?}");
    assert_eq!(strategy.metrics().wasted, 0, "{config} wastes nothing");
    f64::from(u32::try_from(count).unwrap()) / elapsed.as_secs_f64()
}

#[tokio::test(start_paused = true)]
async fn serial_and_batched_rates_on_one_position_match_the_model() {
    assert_near("serial", settlements_per_second("serial", 20).await, 3.85);
    assert_near("batches of 50", settlements_per_second("batching:50", 1_000).await, 66.7);
    assert_near("batches of 10", settlements_per_second("batching:10", 200).await, 10.0 / 0.35);
    assert_near("a hot position, unbatched", settlements_per_second("per-position:1", 20).await, 3.85);
    assert_near("a hot position, batched", settlements_per_second("per-position:50", 1_000).await, 66.7);
    assert_near("commands", settlements_per_second("command", 1_000).await, 100.0);
}

#[tokio::test(start_paused = true)]
async fn shard_throughput_follows_littles_law() {
    // use a long run, so that the initial split and the idle shards at the end do not affect the rate
    for shards in [10, 50] {
        let actual = settlements_per_second(&format!("shards:{shards}:1"), 40 * shards).await;
        assert_near("unbatched shards", actual, f64::from(u32::try_from(shards).unwrap()) / 0.26);
    }
}

#[tokio::test(start_paused = true)]
async fn batching_waits_at_most_half_the_commit_latency_and_never_delays_a_single_request() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let linger = Duration::from_secs(60);
    let strategy =
        fixture.open_strategy_with(&StrategyConfig::Batching { batch: 50, linger }, StrategyOptions::default()).await;
    let single_latency = SLOW_LEDGER.latency_fixed + SLOW_LEDGER.latency_per_settlement;
    let mut elapsed = Vec::new();
    let pair_latency = single_latency + SLOW_LEDGER.latency_per_settlement;
    for count in [2, 2, 1] {
        let (results, time) = settle_all(&*strategy, fixture.commit_proposals(&vec![1; count]).await).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        elapsed.push(time.as_secs_f64());
    }
    assert_near("before anything is known", elapsed[0], (linger + pair_latency).as_secs_f64());
    assert_near("once transactions are known", elapsed[1], pair_latency.as_secs_f64() * 1.5);
    assert_near("a lone request", elapsed[2], single_latency.as_secs_f64());
}

#[tokio::test(start_paused = true)]
async fn the_naive_strategy_commits_one_transaction_and_all_others_conflict_with_it() {
    let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
    let strategy = fixture.open_strategy("naive").await;
    let proposals = fixture.commit_proposals(&[1; 200]).await;
    let (results, _) = settle_all(&*strategy, proposals).await;
    let winners: Vec<_> = results.iter().flatten().map(|settled| settled.transaction).collect();
    assert_eq!(winners.len(), 1);
    let lost_to_winner = |fault: &Unsettled| matches!(fault, Unsettled::Rejected(Rejection::InputSpent { winner, .. }) if *winner == winners[0]);
    assert_eq!(
        results.iter().filter_map(|outcome| outcome.as_ref().err()).filter(|fault| lost_to_winner(fault)).count(),
        199
    );
    let metrics = strategy.metrics();
    assert_eq!((metrics.wasted, metrics.settled, metrics.failed), (199, 1, 199));
}

#[tokio::test(start_paused = true)]
async fn split_plan_durations_match_the_cost_model() {
    let gather = Duration::from_millis(5);
    let tree = SplitPlan { fan_outs: vec![10, 10, 10], batch: 1 };
    let single_batch = SplitPlan { fan_outs: Vec::new(), batch: 1_000 };
    // When `plan` is `None`, the planner chooses a single split into 250 positions, followed by 250 transactions of
    // four settlements each.
    for (plan, count, expected) in [(Some(tree), 1_000, 1.79), (None, 1_000, 0.54), (Some(single_batch), 200, 2.25)] {
        let fixture = StrategyFixture::open(Some(SLOW_LEDGER)).await;
        let config = StrategyConfig::Split { plan: plan.clone(), gather };
        let strategy = fixture.open_strategy_with(&config, StrategyOptions::default()).await;
        let proposals = fixture.commit_proposals(&vec![1; count]).await;
        let (results, elapsed) = settle_all(&*strategy, proposals).await;
        assert!(results.iter().all(Result::is_ok), "{:?}", results.iter().find(|outcome| outcome.is_err()));
        assert_near(&format!("{plan:?}"), (elapsed - gather).as_secs_f64(), expected);
        let (held, _) = fixture.balance_and_position_count(fixture.hot_party.party(), fixture.stock).await;
        assert_eq!(held, super::fixture::INITIAL_HOLDING - i128::try_from(count).unwrap());
    }
}
