//! Clusters across three sites, with production timers. All times are virtual.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::workload::WorkloadMarket;
use futures::future::join_all;
use node::gateway::Lane;
use proto::convert::Decision;
use relay::Topology;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, Verdict, require, scenarios, within};

scenarios! {
    a_healthy_cluster_holds_no_election, HeartbeatTimeoutIsInterval => "election";
    writes_do_not_wait_for_each_other, WindowIgnoresDelay => "round trips";
    a_distant_or_slow_follower_does_not_delay_commits;
    commits_resume_within_two_seconds_without_the_leaders_site;
    a_node_names_the_setting_for_a_distant_peer;
    leadership_returns_to_a_preferred_node_once_it_is_stable, PreferenceWithoutDelay => "unstable";
    a_preferred_node_with_corrupt_data_does_not_lead;
}

impl Scenario {
    /// Node 1 is the preferred leader, and leads when this returns.
    async fn across_sites(seed: u64, rtt_max_ms: u64, rtt: &str, bandwidth: Option<&str>) -> Self {
        let scenario = Self::begin(seed, |options| {
            options.rtt_max = Some(Duration::from_millis(rtt_max_ms));
            (options.bundles_in_flight_max, options.preferred_leaders) = (64, vec![1]);
        })
        .await;
        assert!(within(SECOND * 30, || scenario.cluster.leaders() == [1]).await);
        let addresses = [1, 2, 3].map(|id| scenario.cluster.address(id));
        scenario.parts.network.place_at_sites(Topology::parse(rtt, bandwidth).unwrap(), addresses.to_vec());
        // until the measurements of the local network are forgotten
        sleep(SECOND * 12).await;
        scenario
    }

    fn term(&self) -> u64 {
        self.cluster.replicas().iter().map(|(_, it)| it.sequencer().status().term).max().unwrap()
    }

    /// The median latency of 100 writes that arrive 4 ms apart.
    async fn median_latency(&self, node: NodeId) -> Duration {
        let (world, replica) = (&self.parts.world, &self.replica(node));
        let market = &WorkloadMarket::new(world, Arc::new(NodeClock::exact(world)), self.cluster.identity());
        let write = |number: u64| async move {
            sleep(Duration::from_millis(4 * number)).await;
            let (began, members) = (Instant::now(), vec![market.issue().encode().into()]);
            let answer = replica.gateway().submit(Lane::Bulk, members, began + SECOND * 30, Default::default(), None);
            assert!(matches!(answer.unwrap().await.unwrap()[..], [Decision::Sequenced { .. }]));
            began.elapsed()
        };
        let mut latencies = join_all((0..100).map(write)).await;
        latencies.sort_unstable();
        latencies[50]
    }
}

async fn a_healthy_cluster_holds_no_election(seed: u64) -> Verdict {
    let scenario = Scenario::across_sites(seed, seed * 100, &(seed * 100).to_string(), None).await;
    let term = scenario.term();
    scenario.never("an election", || scenario.term() != term).await?;
    require(scenario.replica(1).round_trip_warning().is_none(), "a needless warning")
}

async fn writes_do_not_wait_for_each_other(seed: u64) -> Verdict {
    let rtt_ms = seed * 100;
    let scenario = Scenario::across_sites(seed, rtt_ms, &rtt_ms.to_string(), None).await;
    for (node, limit) in [(1, 1.25), (2, 2.25)] {
        let trips = scenario.median_latency(node).await.div_duration_f64(Duration::from_millis(rtt_ms));
        require((limit - 0.25..=limit).contains(&trips), &format!("{trips} round trips at node {node}"))?;
    }
    scenario.no_violation()
}

async fn a_distant_or_slow_follower_does_not_delay_commits(seed: u64) -> Verdict {
    let usual = Scenario::across_sites(seed, 100, "70", None).await.median_latency(1).await;
    for (rtt, bandwidth) in [("250,1-2=70", None), ("70", Some("1-3=100kB/s"))] {
        let latency = Scenario::across_sites(seed, 100, rtt, bandwidth).await.median_latency(1).await;
        require(latency < usual * 11 / 10, &format!("{latency:?} instead of {usual:?}"))?;
    }
    Ok(())
}

async fn commits_resume_within_two_seconds_without_the_leaders_site(seed: u64) -> Verdict {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    scenario.isolate(1);
    let lost = Instant::now();
    scenario.commit_marker(2).await?;
    require(lost.elapsed() < SECOND * 2, &format!("the outage lasted {:?}", lost.elapsed()))
}

async fn a_node_names_the_setting_for_a_distant_peer(seed: u64) -> Verdict {
    let scenario = Scenario::across_sites(seed, 100, "20,1-3=230", None).await;
    let [far, near] = [1, 2].map(|id| scenario.replica(id).round_trip_warning().unwrap_or_default());
    require(far.contains("node 3") && far.contains("--max-rtt-ms 250") && near.is_empty(), &far)
}

async fn leadership_returns_to_a_preferred_node_once_it_is_stable(seed: u64) -> Verdict {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    let leads = || scenario.cluster.leaders() == [1];
    for _ in 0..4 {
        scenario.cluster.crash(1);
        sleep(SECOND * 3).await;
        scenario.cluster.start(1).await;
        require(!within(SECOND * 4, leads).await, "an unstable node leads")?;
    }
    scenario.eventually("leadership does not return", leads).await?;
    scenario.never("leadership moves again", || !leads()).await
}

async fn a_preferred_node_with_corrupt_data_does_not_lead(seed: u64) -> Verdict {
    let scenario = Scenario::across_sites(seed, 100, "70", None).await;
    // without a spare voter it cannot repair itself
    scenario.cluster.crash(3);
    scenario.corrupt(1, chaos_tests::sim::disk::Corruption::Metadata);
    scenario.eventually("it keeps leading", || scenario.cluster.leaders() == [2]).await?;
    scenario.never("it leads again", || scenario.cluster.leaders() != [2]).await
}
