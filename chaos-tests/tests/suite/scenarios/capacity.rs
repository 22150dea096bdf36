//! Tests that gateways use the capacity of unequal validators and slow disks, and share it among clients. Nodes have
//! the production limits. All times are simulated.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::workload::WorkloadMarket;
use node::api::RateLimitKey;
use proto::convert::Decision;
use proto::wire;
use sequencer::NodeId;
use tokio::time::sleep;

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    saturated_validators_check_each_transaction_once, ValidatorSpeedIgnored => "checks";
    a_slower_validator_adds_its_capacity;
    a_very_slow_validator_does_not_lower_throughput;
    many_transactions_share_a_slow_log_sync, InFlightLimitIgnoresDisk => "per sync";
    a_light_client_overtakes_a_flood, QueueIgnoresClients => "overtaken";
}

/// The number of transactions in each request of the load.
const REQUEST_SIZE: u64 = 16;

/// A cluster with clients that keep a fixed number of transactions in flight.
struct LoadedCluster {
    scenario: Scenario,
    market: Arc<WorkloadMarket>,
    committed_count: Arc<AtomicU64>,
}

impl LoadedCluster {
    /// Starts a cluster whose validators check the given numbers of transactions per second.
    async fn start(seed: u64, speeds: &[u32]) -> Self {
        let scenario = Scenario::begin(seed, |options| {
            options.log_bytes_max = 1 << 30;
            options.rtt_max = Some(Duration::from_millis(500));
            options.validators = speeds.len().try_into().unwrap();
            options.validator_speeds = Some(speeds.to_vec());
        })
        .await;
        sleep(SECOND * 5).await;
        let world = &scenario.fixture.simulation;
        let market = WorkloadMarket::new(world, Arc::new(NodeClock::exact(world)), scenario.cluster.identity());
        Self { scenario, market: Arc::new(market), committed_count: Arc::default() }
    }

    /// Returns a function that submits one request of a client to a node, and returns how many transactions committed.
    fn submitter(&self, node: NodeId, client: &str, size: u64) -> impl Fn() -> tokio::task::JoinHandle<u64> + use<> {
        let (group, api) = self.scenario.cluster.api(node).unwrap();
        let client = RateLimitKey::Certificate(client.into());
        let market = Arc::clone(&self.market);
        move || {
            let submission = |tag| wire::Submission { tag, transactions: vec![market.issue().encode().into()] };
            let request = wire::SubmitRequest { submissions: (0..size).map(submission).collect(), timeout_ms: 0 };
            let api = api.clone();
            let client = client.clone();
            group.spawn(async move {
                let results = api.submit(Some(&client), request, &Default::default()).await.unwrap();
                let answers = results.into_iter().flat_map(|result| result.answers.unwrap());
                answers.map(|answer| u64::from(matches!(answer.decision, Decision::Sequenced { .. }))).sum()
            })
        }
    }

    /// Keeps `in_flight` transactions of one client in flight, spread over `nodes`, until the cluster shuts down.
    fn flood(&self, nodes: &[NodeId], in_flight: u64) {
        for (_, node) in (0..in_flight / REQUEST_SIZE).zip(nodes.iter().cycle()) {
            let submit = self.submitter(*node, "noisy", REQUEST_SIZE);
            let committed_count = Arc::clone(&self.committed_count);
            tokio::spawn(async move {
                while let Ok(count) = submit().await {
                    committed_count.fetch_add(count, Ordering::Relaxed);
                }
            });
        }
    }

    /// Returns how many of the flood's transactions commit during `work`.
    async fn commits_during(&self, work: impl Future) -> u64 {
        let before = self.committed_count.load(Ordering::Relaxed);
        work.await;
        self.committed_count.load(Ordering::Relaxed) - before
    }

    /// Floods all nodes, and requires that they commit at least `rate_min` transactions per second after a warm-up.
    async fn require_rate(&self, rate_min: u64) -> ScenarioResult {
        self.flood(&[1, 2, 3], 1_024);
        sleep(SECOND * 2).await;
        let rate = self.commits_during(sleep(SECOND * 3)).await / 3;
        require(rate >= rate_min, &format!("{rate} transactions per second"))
    }

    fn set_sync_time(&self, time: Duration) {
        (1..=3).for_each(|node| self.scenario.set_sync_time(node, time));
    }
}

async fn saturated_validators_check_each_transaction_once(seed: u64) -> ScenarioResult {
    let cluster = LoadedCluster::start(seed, &[200, 200]).await;
    cluster.flood(&[1, 2, 3], 1_024);
    let commits = cluster.commits_during(sleep(SECOND * 10)).await;
    let pools: Vec<_> =
        cluster.scenario.cluster.replicas().iter().map(|(_, it)| it.validator_pool().metrics()).collect();
    let bundles: u64 = pools.iter().map(|pool| pool.certified_bundle_count).sum();
    let repeats: u64 = pools
        .iter()
        .map(|pool| pool.hedged_request_count + pool.failed_call_count + pool.local_fallback_bundle_count)
        .sum();
    require(repeats * 20 <= bundles, &format!("{repeats} further checks of {bundles} bundles"))?;
    require(commits >= 3_600, &format!("{commits} commits"))
}

async fn a_slower_validator_adds_its_capacity(seed: u64) -> ScenarioResult {
    LoadedCluster::start(seed, &[2_000, 500]).await.require_rate(2_250).await
}

async fn a_very_slow_validator_does_not_lower_throughput(seed: u64) -> ScenarioResult {
    LoadedCluster::start(seed, &[2_000, 20]).await.require_rate(1_900).await
}

async fn many_transactions_share_a_slow_log_sync(seed: u64) -> ScenarioResult {
    let cluster = LoadedCluster::start(seed, &[]).await;
    let sync_time = Duration::from_millis(400);
    cluster.set_sync_time(sync_time);
    cluster.flood(&cluster.scenario.leader_and_followers[..1], 2_048);
    sleep(sync_time * 10).await;
    let per_sync = cluster.commits_during(sleep(sync_time * 8)).await / 8;
    require(per_sync >= 750, &format!("{per_sync} transactions per sync"))
}

async fn a_light_client_overtakes_a_flood(seed: u64) -> ScenarioResult {
    let cluster = LoadedCluster::start(seed, &[1_000]).await;
    cluster.flood(&[1], 8_000);
    sleep(SECOND * 2).await;
    for _ in 0..3 {
        let request = cluster.submitter(1, "polite", 1)();
        let overtaken = cluster.commits_during(async { assert_eq!(request.await.unwrap(), 1) }).await;
        require(overtaken <= 3 * 256, &format!("overtaken by {overtaken} transactions"))?;
    }
    Ok(())
}
