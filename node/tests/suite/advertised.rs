//! Tests nodes that advertise a new address while their old address still works.

use std::net::SocketAddr;
use std::time::Duration;

use test_cluster::proxy::TcpProxy;
use tokio::net::TcpListener;

use crate::addresses::reserve_free_addresses;
use crate::support::{TestCluster, commit_sample_transaction, eventually, wait_until_ready, with_timeout};

fn listening_address(cluster: &TestCluster, node: u64) -> SocketAddr {
    cluster.address(node).as_str().parse().unwrap()
}

async fn restart(cluster: &mut TestCluster, node: u64, advertise: Option<SocketAddr>) {
    cluster.stop_node(node).await;
    cluster.spawn_node_with(node, |config| config.advertised_grpc_address = advertise.map(|it| it.to_string())).await;
    wait_until_ready(cluster.node(node)).await;
}

fn has_membership_address(cluster: &TestCluster, node: u64, address: SocketAddr) -> bool {
    cluster
        .running_nodes()
        .all(|(_, it)| it.replica().sequencer().status().members.voters[&node].as_str() == address.to_string())
}

fn has_advertise_warning(cluster: &TestCluster, node: u64) -> bool {
    cluster.node(node).replica().peers().warnings().concat().contains("--advertise")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_until_it_is_reachable_at_its_new_advertised_address() {
    for size in [1, 3] {
        let (mut cluster, addresses) = (TestCluster::start_with_tls(size).await, reserve_free_addresses(3));
        // Give every node a new address, so that the test also covers a change of the leader's address.
        for (node, address) in (1..=size).zip(&addresses) {
            restart(&mut cluster, node, Some(*address)).await;
        }
        let mut proxies = Vec::new();
        for (node, address) in (1..=size).zip(addresses) {
            assert!(
                has_advertise_warning(&cluster, node)
                    && has_membership_address(&cluster, node, listening_address(&cluster, node))
            );
            proxies.push(TcpProxy::listen(address, listening_address(&cluster, node)).await);
            eventually(|| async { has_membership_address(&cluster, node, address).then_some(()) }).await;
            assert!(!has_advertise_warning(&cluster, node));
        }
        commit_sample_transaction(&cluster.client()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_moves_to_its_listening_address_when_its_old_address_is_retired_later() {
    let mut cluster = TestCluster::start(3).await;
    let listening = listening_address(&cluster, 3);
    let old = TcpProxy::start(listening).await;
    restart(&mut cluster, 3, Some(old.address())).await;
    eventually(|| async { has_membership_address(&cluster, 3, old.address()).then_some(()) }).await;
    restart(&mut cluster, 3, None).await;
    commit_sample_transaction(&cluster.client_for_node(3)).await;
    assert!(!has_advertise_warning(&cluster, 3));
    drop(old);
    eventually(|| async { has_membership_address(&cluster, 3, listening).then_some(()) }).await;
    commit_sample_transaction(&cluster.client_for_node(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_advertised_address_is_ignored_if_another_process_with_the_same_id_responds_there() {
    let (mut cluster, other) = (TestCluster::start(3).await, TestCluster::start(1).await);
    let wrong = TcpProxy::start(listening_address(&other, 1)).await;
    restart(&mut cluster, 1, Some(wrong.address())).await;
    // Wait until the advertised address has been checked six times. Each check opens a connection.
    eventually(|| async { (wrong.accepted_count() >= 6).then_some(()) }).await;
    assert!(has_advertise_warning(&cluster, 1) && has_membership_address(&cluster, 1, listening_address(&cluster, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_confirm_its_own_unreachable_address() {
    let mut cluster = TestCluster::start(1).await;
    let dead_end = TcpListener::bind("127.0.0.1:0").await.unwrap();
    restart(&mut cluster, 1, Some(dead_end.local_addr().unwrap())).await;
    // Wait until the advertised address has been checked six times. Each check opens a connection.
    for _ in 0..6 {
        drop(with_timeout(dead_end.accept()).await.unwrap());
    }
    assert!(has_advertise_warning(&cluster, 1) && has_membership_address(&cluster, 1, listening_address(&cluster, 1)));
}

/// Models a leader behind NAT, which can reach itself only at a private address. That address must not replace the
/// public one in the membership, because the leader's peers cannot use it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_move_to_an_address_that_only_it_has_reached() {
    let mut cluster = TestCluster::start(3).await;
    let public = TcpProxy::start(listening_address(&cluster, 1)).await;
    restart(&mut cluster, 1, Some(public.address())).await;
    eventually(|| async { has_membership_address(&cluster, 1, public.address()).then_some(()) }).await;
    restart(&mut cluster, 1, None).await;
    eventually(|| async {
        cluster
            .node(cluster.leader().await)
            .replica()
            .sequencer()
            .transfer_leader(1, Duration::from_secs(10))
            .await
            .ok()
            .filter(|leader| *leader == 1)
    })
    .await;
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    public.redirect(listening_address(&cluster, 2));
    public.disconnect();
    // Wait for several address checks, which have no observable effect to poll for.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(has_membership_address(&cluster, 1, public.address()));
}
