//! Tests the latency and failover of clusters that span three sites, with production timers. All times are simulated.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::sim::sites::RandomSiteLinks;
use chaos_tests::workload::WorkloadMarket;
use futures::future::join_all;
use node::gateway::Lane;
use proto::convert::Decision;
use relay::Topology;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, becomes_true_within, require, scenarios};

scenarios! {
    a_healthy_cluster_holds_no_election, HeartbeatTimeoutIsInterval => "election";
    writes_do_not_wait_for_each_other, InFlightLimitIgnoresLatency => "round trips";
    a_distant_or_slow_follower_does_not_delay_commits;
    writes_take_the_shortest_path_over_random_links;
    a_receipt_takes_one_round_trip_to_a_majority, ReceiptWaitsForAll => "receipt took";
    commits_resume_within_two_seconds_without_the_leaders_site, WholeLogBisected => "outage lasted";
    a_node_suggests_a_higher_max_rtt_setting_for_a_distant_peer;
    leadership_returns_to_a_preferred_node_once_it_is_stable, PreferredLeaderReturnsImmediately => "unstable";
    a_preferred_node_with_corrupt_data_does_not_lead;
}

impl Scenario {
    /// Starts a cluster across three sites, and waits until node 1, the preferred leader, leads.
    async fn across_sites(seed: u64, rtt_max_ms: u64, rtt: &str, bandwidth: Option<&str>) -> Self {
        Self::with_topology(seed, rtt_max_ms, Topology::parse(rtt, bandwidth).unwrap()).await
    }

    async fn with_topology(seed: u64, rtt_max_ms: u64, topology: Topology) -> Self {
        let scenario = Self::begin(seed, |options| {
            options.log_bytes_max = 1 << 30;
            options.rtt_max = Some(Duration::from_millis(rtt_max_ms));
            (options.bundles_in_flight_max, options.preferred_leaders) = (64, vec![1]);
        })
        .await;
        assert!(becomes_true_within(SECOND * 30, || scenario.cluster.leaders() == [1]).await);
        let addresses = [1, 2, 3].map(|id| scenario.cluster.address(id));
        scenario.fixture.network.place_at_sites(topology, addresses.to_vec());
        // Wait until the nodes have discarded their round-trip measurements of the local network.
        sleep(SECOND * 12).await;
        scenario
    }

    pub(super) fn term(&self) -> u64 {
        self.cluster.replicas().iter().map(|(_, it)| it.sequencer().status().term).max().unwrap()
    }

    /// Submits 100 writes to `node`, 4 ms apart. Returns the commit latencies and the latencies from commit to receipt,
    /// both sorted in ascending order.
    async fn measure_latencies(&self, node: NodeId) -> (Vec<Duration>, Vec<Duration>) {
        let (world, replica) = (&self.fixture.simulation, &self.replica(node));
        let market = &WorkloadMarket::new(world, Arc::new(NodeClock::exact(world)), self.cluster.identity());
        let write = |number: u64| async move {
            sleep(Duration::from_millis(4 * number)).await;
            let transaction = market.issue();
            let (started_at, members) = (Instant::now(), vec![transaction.encode().into()]);
            let response =
                replica.gateway().submit(Lane::Bulk, members, started_at + SECOND * 30, Default::default(), None);
            assert!(matches!(response.unwrap().await.unwrap()[..], [Decision::Sequenced { .. }]));
            let committed = Instant::now();
            let receipt = replica.receipt(transaction.body.id(), SECOND * 30).await.unwrap().unwrap();
            assert!(receipt.head.signatures.len() >= 2);
            (committed - started_at, committed.elapsed())
        };
        let (mut commits, mut receipts): (Vec<_>, Vec<_>) = join_all((0..100).map(write)).await.into_iter().unzip();
        commits.sort_unstable();
        receipts.sort_unstable();
        (commits, receipts)
    }

    async fn median_latency(&self, node: NodeId) -> Duration {
        self.measure_latencies(node).await.0[50]
    }
}

async fn writes_take_the_shortest_path_over_random_links(seed: u64) -> ScenarioResult {
    let links = RandomSiteLinks::from_seed(seed);
    let scenario = Scenario::with_topology(seed, 100, links.topology()).await;
    let ([to_second, to_third, _], term) = (links.rtt_ms.map(Duration::from_millis), scenario.term());
    for (node, to_leader) in [(1, Duration::ZERO), (2, to_second), (3, to_third)] {
        let (shortest, latency) = (to_leader + to_second.min(to_third), scenario.median_latency(node).await);
        // simulated hosts and disks add a few milliseconds to every hop
        let allowed = shortest..shortest + Duration::from_millis(25);
        require(allowed.contains(&latency), &format!("{latency:?} at node {node} over {links:?}"))?;
    }
    require(scenario.term() == term, "an election")
}

async fn a_receipt_takes_one_round_trip_to_a_majority(seed: u64) -> ScenarioResult {
    for (rtt, is_site_lost) in [("70", false), ("150,1-2=70", false), ("70", true)] {
        let scenario = Scenario::across_sites(seed, 100, rtt, None).await;
        if is_site_lost {
            scenario.isolate(3);
            scenario.measure_latencies(1).await;
        }
        let slow = scenario.measure_latencies(1).await.1[90];
        require(slow <= Duration::from_millis(105), &format!("a receipt took {slow:?} ({rtt}, {is_site_lost})"))?;
    }
    Ok(())
}

async fn a_healthy_cluster_holds_no_election(seed: u64) -> ScenarioResult {
    let scenario = Scenario::across_sites(seed, seed * 100, &(seed * 100).to_string(), None).await;
    let term = scenario.term();
    scenario.require_never("an election", || scenario.term() != term).await?;
    require(scenario.replica(1).round_trip_warning().is_none(), "a needless warning")
}

async fn writes_do_not_wait_for_each_other(seed: u64) -> ScenarioResult {
    let rtt_ms = seed * 100;
    let scenario = Scenario::across_sites(seed, rtt_ms, &rtt_ms.to_string(), None).await;
    for (node, limit) in [(1, 1.25), (2, 2.25)] {
        let trips = scenario.median_latency(node).await.div_duration_f64(Duration::from_millis(rtt_ms));
        require((limit - 0.25..=limit).contains(&trips), &format!("{trips} round trips at node {node}"))?;
    }
    scenario.check_no_violation()
}

async fn a_distant_or_slow_follower_does_not_delay_commits(seed: u64) -> ScenarioResult {
    let usual = Scenario::across_sites(seed, 100, "70", None).await.median_latency(1).await;
    for (rtt, bandwidth) in [("250,1-2=70", None), ("70", Some("1-3=100kB/s"))] {
        let latency = Scenario::across_sites(seed, 100, rtt, bandwidth).await.median_latency(1).await;
        require(latency < usual * 11 / 10, &format!("{latency:?} instead of {usual:?}"))?;
    }
    Ok(())
}

async fn commits_resume_within_two_seconds_without_the_leaders_site(seed: u64) -> ScenarioResult {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    for _ in 0..20 {
        join_all((0..100).map(|_| scenario.propose(1, SECOND))).await;
    }
    // Replicate the last entry only to node 2, so that it must search for the end of node 3's log once it is elected.
    scenario.cut_link(1, 3);
    scenario.propose(1, Duration::from_millis(60)).await;
    scenario.isolate(1);
    let lost_at = Instant::now();
    require(
        becomes_true_within(SECOND * 2, || scenario.cluster.leaders().contains(&2)).await,
        "node 2 is not elected",
    )?;
    let elected = Instant::now();
    scenario.commit_sentinel_write(2).await?;
    // Check that the new leader does not bisect the whole log, which would take eleven round trips for 2,000 entries.
    let trips = elected.elapsed().div_duration_f64(Duration::from_millis(70));
    require(trips < 8.0, &format!("the outage lasted {trips} round trips after the election"))?;
    require(lost_at.elapsed() < SECOND * 2, &format!("the outage lasted {:?}", lost_at.elapsed()))
}

async fn a_node_suggests_a_higher_max_rtt_setting_for_a_distant_peer(seed: u64) -> ScenarioResult {
    let scenario = Scenario::across_sites(seed, 100, "20,1-3=230", None).await;
    let [far, near] = [1, 2].map(|id| scenario.replica(id).round_trip_warning().unwrap_or_default());
    require(far.contains("node 3") && far.contains("--max-rtt-ms 250") && near.is_empty(), &far)
}

async fn leadership_returns_to_a_preferred_node_once_it_is_stable(seed: u64) -> ScenarioResult {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    let leads = || scenario.cluster.leaders() == [1];
    for _ in 0..4 {
        scenario.cluster.crash(1);
        sleep(SECOND * 3).await;
        scenario.cluster.start(1).await;
        require(!becomes_true_within(SECOND * 4, leads).await, "an unstable node leads")?;
    }
    scenario.require_eventually("leadership does not return", leads).await?;
    scenario.require_never("leadership moves again", || !leads()).await
}

async fn a_preferred_node_with_corrupt_data_does_not_lead(seed: u64) -> ScenarioResult {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    // Crash node 3, so that node 1 is needed for a quorum and cannot go offline to repair itself.
    scenario.cluster.crash(3);
    scenario.corrupt(1, chaos_tests::sim::disk::Corruption::Metadata);
    scenario.require_eventually("it keeps leading", || scenario.cluster.leaders() == [2]).await?;
    scenario.require_never("it leads again", || scenario.cluster.leaders() != [2]).await
}
