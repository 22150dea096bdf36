//! Tests clusters with two binary versions, and the protocol version that they agree on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use client::{Account, Outcome};
use ledger::bundle::is_packed;
use ledger::protocol::Protocol;
use node::api::status::Health;
use node::roles::RunningNode;
use proto::{Problem, ProblemKind, wire};

use crate::support::{TestCluster, commit_sample_transaction, eventually, key, with_timeout};

async fn raise_protocol(cluster: &TestCluster, node: u64) -> Result<String, Problem> {
    let response = with_timeout(cluster.admin_stub(node).await.raise_protocol(wire::RaiseProtocolRequest {})).await;
    response.map(|response| response.into_inner().message).map_err(Problem::from)
}

fn active_protocols(cluster: &TestCluster) -> Vec<Protocol> {
    cluster.running_nodes().map(|(_, node)| node.replica().state().configuration().protocol).collect()
}

/// Spawns a task that commits transactions until `stop` is set, and then returns the number that it committed.
fn spawn_workload(cluster: &TestCluster, stop: &Arc<AtomicBool>) -> tokio::task::JoinHandle<u64> {
    let (client, stop) = (cluster.client(), Arc::clone(stop));
    tokio::spawn(async move {
        let mut committed = 0;
        while !stop.load(Ordering::Relaxed) {
            commit_sample_transaction(&client).await;
            committed += 1;
        }
        committed
    })
}

/// Starts a node that does not support the active protocol version, and returns its error message. The node may fail
/// during startup or shortly afterwards.
async fn startup_error(cluster: &TestCluster, node: u64) -> String {
    match with_timeout(RunningNode::start(cluster.config(node))).await {
        Err(fault) => format!("{fault:#}"),
        Ok(running) => {
            let reason = eventually(|| async {
                let Health::Stopped(reason) = running.api().health() else { return None };
                Some(reason)
            });
            let reason = reason.await;
            running.stop().await;
            reason
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_ledger_uses_the_newest_protocol_and_stores_packed_bundles() {
    let cluster = TestCluster::start(3).await;
    eventually(|| async { (active_protocols(&cluster) == [Protocol::NEWEST; 3]).then_some(()) }).await;
    commit_sample_transaction(&cluster.client()).await;
    for (_, node) in cluster.running_nodes() {
        let state = node.replica().state();
        let newest = || async {
            let batch = state.batch(state.head().batch).unwrap()?;
            (!batch.records.is_empty()).then_some(batch)
        };
        let batch = eventually(newest).await;
        assert!(is_packed(&batch.bundle));
        let (bundle, _) = batch.unpacked(state.limits()).unwrap();
        assert!(bundle.len() > batch.bundle.len());
        assert_eq!(batch.transactions(state.limits()).unwrap().len(), batch.records.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_under_load_is_upgraded_node_by_node() {
    let old = Protocol::FIRST;
    let new = old.next().unwrap();
    let mut cluster = TestCluster::start_with_protocol(3, old).await;
    let stop = Arc::new(AtomicBool::new(false));
    let work = spawn_workload(&cluster, &stop);
    assert_eq!(
        raise_protocol(&cluster, 1).await.unwrap(),
        "version 1 is already active and is the newest that this node supports: nothing to raise"
    );

    for (node, behind) in [(1, vec![2, 3]), (2, vec![3]), (3, vec![])] {
        cluster.stop_node(node).await;
        if node == 3 {
            let refused = raise_protocol(&cluster, 1).await.unwrap_err();
            assert_eq!(refused.kind, ProblemKind::MembershipUnsafe);
            assert!(refused.message.contains("node 3 did not report its supported version"), "{refused}");
            assert!(refused.message.contains("bring it back online or remove it"), "{refused}");
        }
        cluster.replace_binary(node, new);
        cluster.start_node(node).await;
        if !behind.is_empty() {
            let refused = raise_protocol(&cluster, node).await.unwrap_err();
            assert_eq!(refused.kind, ProblemKind::MembershipUnsafe);
            for other in behind {
                assert!(refused.message.contains(&format!("node {other} supports only up to version 1")), "{refused}");
            }
        }
        assert_eq!(active_protocols(&cluster), [old; 3], "an upgraded node continues with the active version");
    }
    // Retry raising the protocol version, because the other nodes may not have confirmed the last restart yet.
    let text = eventually(|| async { raise_protocol(&cluster, cluster.follower().await).await.ok() }).await;
    assert_eq!(text, "protocol version 2 is active; binaries that do not support it can no longer participate");
    eventually(|| async { (active_protocols(&cluster) == [new; 3]).then_some(()) }).await;
    assert!(raise_protocol(&cluster, 2).await.unwrap().contains("nothing to raise"));
    commit_sample_transaction(&cluster.client()).await;
    stop.store(true, Ordering::Relaxed);
    assert!(with_timeout(work).await.unwrap() > 3, "settlements continued");

    // the old binary can no longer take part, and leaves the data intact
    cluster.stop_node(2).await;
    cluster.replace_binary(2, old);
    let reason = startup_error(&cluster, 2).await;
    assert!(reason.contains("version 2"), "{reason}");
    cluster.replace_binary(2, new);
    cluster.start_node(2).await;
    commit_sample_transaction(&cluster.client_for_node(2)).await;
    let heads = || cluster.running_nodes().map(|(_, node)| node.replica().state().head()).collect::<Vec<_>>();
    eventually(|| async { heads().windows(2).all(|pair| pair[0] == pair[1]).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reference_is_refused_with_advice_until_the_protocol_supports_references() {
    let mut cluster = TestCluster::start_with_protocol(1, Protocol::TERMS_SETTLE_ONCE).await;
    cluster.stop_node(1).await;
    cluster.replace_binary(1, Protocol::NEWEST);
    cluster.start_node(1).await;
    let client = cluster.client();
    // Commit a transaction first. A node treats an empty ledger as newly formed, and would ask the client to retry
    // instead of refusing the reference.
    commit_sample_transaction(&client).await;
    let bank = Account::open(&client, key(1)).await.unwrap().with_reference("T-1".parse().unwrap());
    let issue = async || bank.issue("USD".parse().unwrap(), bank.party(), ledger::Quantity::new(1)).await.unwrap();
    let Outcome::Refused { problem } = issue().await else { panic!("it is refused") };
    assert!(problem.message.contains("raise-protocol"), "{problem}");
    raise_protocol(&cluster, 1).await.unwrap();
    assert!(issue().await.is_committed());
    assert_eq!(issue().await.rejection().map(ledger::Rejection::code), Some(214));
}
