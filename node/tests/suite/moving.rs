//! Tests nodes that restart at a different address.

use std::collections::BTreeMap;

use node::config::NodeConfig;
use node::roles::RunningNode;
use seams::Address;

use crate::support::{TestCluster, commit_sample_transaction, eventually};

/// Waits until every node's membership has the current addresses.
async fn wait_for_addresses(cluster: &TestCluster, nodes: u64) {
    let expected: BTreeMap<u64, Address> = (1..=nodes).map(|node| (node, cluster.address(node))).collect();
    eventually(|| async {
        let status = |node: u64| cluster.node(node).replica().sequencer().status();
        (1..=nodes).all(|node| status(node).members.voters == expected).then_some(())
    })
    .await;
}

/// Waits until every running node has responded to a probe from `prober`. Before responding, each node tries to reach
/// `prober` at its advertised address.
async fn wait_for_probes(cluster: &TestCluster, prober: &RunningNode) {
    let has_responded = |node| prober.replica().peers().http_address_of(node).is_some();
    eventually(|| async { cluster.running_nodes().all(|(node, _)| has_responded(node)).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_address_of_a_follower_or_a_leader_enters_the_membership() {
    let mut cluster = TestCluster::start(3).await;
    for moving in [cluster.follower().await, cluster.leader().await] {
        cluster.stop_node(moving).await;
        commit_sample_transaction(&cluster.client()).await;
        cluster.assign_new_addresses(&[moving], false);
        cluster.start_node(moving).await;
        wait_for_addresses(&cluster, 3).await;
        commit_sample_transaction(&cluster.client_for_node(moving)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_reconnects_after_all_its_nodes_have_moved() {
    for secured in [false, true] {
        let mut cluster = if secured { TestCluster::start_with_tls(3).await } else { TestCluster::start(3).await };
        commit_sample_transaction(&cluster.client()).await;
        for node in 1..=3 {
            cluster.stop_node(node).await;
        }
        cluster.assign_new_addresses(&[1, 2, 3], true);
        for node in 1..=3 {
            cluster.spawn_node(node).await;
        }
        wait_for_addresses(&cluster, 3).await;
        commit_sample_transaction(&cluster.client()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_that_exchange_their_addresses_are_found_by_their_certificates() {
    let mut cluster = TestCluster::start_with_tls(3).await;
    let moving = [cluster.leader().await, cluster.follower().await];
    for node in moving {
        cluster.stop_node(node).await;
    }
    cluster.swap_addresses(moving);
    for node in moving {
        cluster.spawn_node(node).await;
    }
    wait_for_addresses(&cluster, 3).await;
    commit_sample_transaction(&cluster.client()).await;
}

/// Checks that the membership does not change when a node advertises an address at which another member responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advertising_another_members_address_does_not_change_the_membership() {
    let mut cluster = TestCluster::start(3).await;
    let (leader, moving) = (cluster.leader().await, cluster.follower().await);
    let members = cluster.node(leader).replica().sequencer().status().members;
    cluster.stop_node(moving).await;
    commit_sample_transaction(&cluster.client_for_node(leader)).await;
    cluster.assign_new_addresses(&[moving], false);
    let wrong = NodeConfig {
        advertised_grpc_address: Some(cluster.address(leader).as_str().to_owned()),
        ..cluster.config(moving)
    };
    let misconfigured = RunningNode::start(wrong).await.unwrap();
    wait_for_probes(&cluster, &misconfigured).await;
    commit_sample_transaction(&cluster.client_for_node(leader)).await;
    for (_, node) in cluster.running_nodes() {
        assert_eq!(node.replica().sequencer().status().members, members);
    }
    misconfigured.stop().await;
    cluster.start_node(moving).await;
    wait_for_addresses(&cluster, 3).await;
    commit_sample_transaction(&cluster.client_for_node(moving)).await;
}

/// Restarts a node with a wrong advertised address. The node gets responses to its own calls, but its peers cannot
/// connect to it until the address is corrected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_found_once_its_advertised_address_is_corrected() {
    let mut cluster = TestCluster::start(3).await;
    let moving = cluster.follower().await;
    for _again in 0..2 {
        let before = cluster.address(moving);
        cluster.stop_node(moving).await;
        cluster.assign_new_addresses(&[moving], false);
        let wrong = NodeConfig { advertised_grpc_address: Some(before.as_str().to_owned()), ..cluster.config(moving) };
        let misconfigured = RunningNode::start(wrong).await.unwrap();
        wait_for_probes(&cluster, &misconfigured).await;
        commit_sample_transaction(&cluster.client()).await;
        misconfigured.stop().await;
        cluster.start_node(moving).await;
        wait_for_addresses(&cluster, 3).await;
        commit_sample_transaction(&cluster.client_for_node(moving)).await;
    }
}
