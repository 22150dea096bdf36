//! Tests that the cluster makes progress while a fault is still active.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::client::SimClient;
use chaos_tests::sim::clock::NodeClock;
use chaos_tests::sim::run::seeded_runtime;
use chaos_tests::workload::WorkloadMarket;
use tokio::time::{Instant, sleep};

use crate::three_nodes::ClusterFixture;

/// Another node must take over from a leader that can still send messages but can no longer receive them.
#[test]
fn a_leader_that_receives_no_messages_is_replaced() {
    for seed in 1..=25 {
        seeded_runtime(seed).block_on(cut_inbound_links_of_leader(seed));
    }
}

async fn cut_inbound_links_of_leader(seed: u64) {
    let ClusterFixture { simulation: world, network, history, cluster } =
        ClusterFixture::bootstrap(seed, Duration::from_secs(1)).await;
    let market = WorkloadMarket::new(&world, Arc::new(NodeClock::exact(&world)), cluster.identity());
    let client = SimClient::new(1, &world, &network, &cluster, &history, &market, None);
    client.prepare_market(Instant::now() + Duration::from_secs(30)).await;
    let unreachable_leader = cluster.leaders().into_iter().next().expect("there is a leader");
    for other in cluster.addresses().iter().chain([client.address()]) {
        network.cut(other, &cluster.address(unreachable_leader));
    }
    sleep(Duration::from_secs(3)).await;
    assert!(
        cluster.leaders().iter().any(|leader| *leader != unreachable_leader),
        "seed {seed}: no prompt election"
    );
    client.prepare_market(Instant::now() + Duration::from_secs(60)).await;
    assert_eq!(world.findings().violations(), [], "seed {seed}");
    assert!(
        cluster.leaders().iter().any(|leader| *leader != unreachable_leader),
        "seed {seed}: another node leads"
    );
    cluster.shut_down();
}
