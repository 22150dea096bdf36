//! Tests in which strategies in several processes spend the same party's funds.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::strategy::{CostModel, Request, Strategy, StrategyOptions, open};
use client::testkit::Interceptor;
use futures::future::join_all;
use seams::Entropy;
use tokio::time::sleep;

use super::fixture::StrategyFixture;
use crate::endpoints::host::FreezableNode;

/// A deterministic entropy source, implemented as a linear congruential generator.
#[derive(Debug)]
struct SeededEntropy(AtomicU64);

impl Entropy for SeededEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        for byte in buffer {
            let state = self.0.load(Ordering::SeqCst).wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            self.0.store(state, Ordering::SeqCst);
            *byte = state.to_be_bytes()[0];
        }
    }
}

/// Opens a strategy with its own client, as a separate process would. A higher `process_index` adds latency, so that
/// the process loses every close race.
async fn open_process_strategy(fixture: &StrategyFixture, config: &str, process_index: u64) -> Arc<dyn Strategy> {
    let node = FreezableNode::new(&fixture.ledger, None);
    node.configure(|behaviour| behaviour.response_latency = Duration::from_millis(1 + 5 * process_index));
    let entropy = Arc::new(SeededEntropy(AtomicU64::new(1_000 + process_index)));
    let client = fixture.ledger.client_builder().entropy(entropy).node(node.into_node()).connect().unwrap();
    open(&client, fixture.hot_party.clone(), &config.parse().unwrap(), &StrategyOptions::default()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn processes_spend_the_whole_balance_without_a_failure() {
    for config in ["shards:4:200", "serial", "per-position:20", "p99:4:4", "split"] {
        for (count, units) in [(1, 1_200), (1_200, 1)] {
            let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
            fixture.issue_positions(fixture.cash, count, units).await;
            let run = async |process_index| {
                let strategy = open_process_strategy(&fixture, config, process_index).await;
                for _ in 0..5 {
                    let paid = fixture.pay(&*strategy, fixture.cash, 60).await;
                    assert!(paid.is_ok(), "{config}, {count} positions, process {process_index}: {paid:?}");
                }
            };
            join_all((0..4).map(run)).await;
            assert_eq!(
                fixture.balance_and_position_count(fixture.hot_party.party(), fixture.cash).await,
                (0, 0),
                "{config}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn busy_processes_do_not_starve_processes_that_start_later() {
    const PROCESS_COUNT: u64 = 4;
    const CALLERS_PER_PROCESS: u64 = 6;
    for config in ["shards:4:200", "shards:4:1", "serial", "per-position:2", "p99:4:1"] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let (served_callers, expires_at) = (Cell::new(0), fixture.client.now().plus_millis(60_000));
        // every caller continues until all callers have been served three times
        let call = async |strategy: &dyn Strategy| {
            for round in (0..).take_while(|_| served_callers.get() < PROCESS_COUNT * CALLERS_PER_PROCESS) {
                let proposed = strategy.settle(Request::Propose { terms: fixture.sale(5), expires_at }).await;
                assert!(proposed.is_ok(), "{config}: {proposed:?}");
                served_callers.set(served_callers.get() + u64::from(round == 2));
            }
        };
        let run = async |process_index| {
            sleep(Duration::from_millis(600 * process_index)).await;
            let strategy = open_process_strategy(&fixture, config, process_index).await;
            join_all((0..CALLERS_PER_PROCESS).map(|_| call(&*strategy))).await;
            strategy.metrics()
        };
        let metrics = join_all((0..PROCESS_COUNT).map(run)).await;
        let (lost_races, committed) =
            metrics.iter().fold((0, 0), |sums, it| (sums.0 + it.lost_races, sums.1 + it.committed));
        assert!(lost_races < committed, "{config}: {metrics:?}");
    }
}
