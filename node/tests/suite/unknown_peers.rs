//! Tests replicas whose ledgers diverge, and peers whose messages have no envelope (the header that identifies the
//! sending node).

use std::time::Duration;

use bytes::Bytes;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use node::api::admin::MemberChange;
use node::api::status::Health;
use node::network::GrpcTransport;
use seams::{CallError, Method, Transport};

use crate::roles::pre_vote_request;
use crate::support::{TestCluster, commit_sample_transaction, eventually};

async fn vote_without_envelope(cluster: &TestCluster, to: u64, candidate: u64) -> Result<Bytes, CallError> {
    GrpcTransport::default()
        .call(&cluster.address(to), Method::RaftVote, pre_vote_request(candidate), Duration::from_secs(30))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_binary_is_admitted_until_it_is_removed_or_the_cluster_has_an_incarnation() {
    let mut cluster = TestCluster::start_with_protocol(3, Protocol::NOTES).await;
    let (leader, leaving) = (cluster.leader().await, cluster.follower().await);
    assert!(vote_without_envelope(&cluster, leader, leaving).await.is_ok());
    cluster.stop_node(leaving).await;
    cluster.node(leader).api().change_members(&MemberChange::Remove(leaving)).await.unwrap();
    let refused = vote_without_envelope(&cluster, leader, leaving).await.unwrap_err();
    assert!(refused.to_string().contains("was removed"), "{refused}");

    let cluster = TestCluster::start(3).await;
    eventually(|| async { cluster.node(1).api().incarnation() }).await;
    let refused = vote_without_envelope(&cluster, 1, 2).await.unwrap_err();
    assert!(refused.to_string().contains("no envelope"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_diverged_replicas_refuse_reads_until_a_third_breaks_the_tie() {
    let mut cluster = TestCluster::start(3).await;
    eventually(|| async { cluster.running_nodes().all(|(_, node)| node.api().incarnation().is_some()).then_some(()) })
        .await;
    let (leader, diverged) = (cluster.leader().await, cluster.follower().await);
    let absent = 6 - leader - diverged;
    cluster.stop_node(absent).await;
    commit_sample_transaction(&cluster.client_for_node(diverged)).await;
    let state = cluster.node(diverged).replica().state();
    let change = LogPayload::Configure(ConfigurationChange::KeepHistory(Some(77_000)));
    let entry = LogEntry { log_time: state.head().log_time, payload: change }.encode();
    state.apply(&Serial, 0, Some(&entry), state.applied_raft_position().unwrap()).unwrap();
    for node in [leader, diverged] {
        eventually(|| async { (cluster.node(node).api().health() == Health::HeadDisputed).then_some(()) }).await;
        let refused = cluster.node(node).api().await_freshness(client::Consistency::Linearizable).await.unwrap_err();
        assert!(refused.message.contains("Keep every node's data directory"), "{refused}");
    }
    cluster.spawn_node(absent).await;
    assert!(cluster.node(diverged).wait_for_failure().await.to_string().contains("The majority prevails"));
    eventually(|| async { (cluster.node(leader).api().health() == Health::Ready).then_some(()) }).await;
}
