//! Tests administrative changes to a running cluster.

use bytes::Bytes;
use client::Consistency;
use proto::{Problem, ProblemKind, wire};
use sequencer::RaftRole;

use crate::support::{TestCluster, commit_sample_transaction, eventually, key, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_membership_changes_to_the_leader() {
    let mut cluster = TestCluster::start(3).await;
    commit_sample_transaction(&cluster.client()).await;
    cluster.spawn_node(4).await;
    let mut admin = cluster.admin_stub(cluster.follower().await).await;
    let member = wire::Member { node: 4, address: cluster.address(4).as_str().to_owned(), ..Default::default() };
    with_timeout(admin.add_learner(wire::MemberRequest { member: Some(member) })).await.unwrap();
    cluster.wait_for_node_keys(4).await;
    assert_eq!(cluster.node(4).api().health(), node::api::status::Health::Learner);
    let newcomer = cluster.client_for_node(4);
    let page = newcomer.holdings(&key(2).party(), None, 10, Consistency::Linearizable).await.unwrap();
    assert_eq!(page.outputs.len(), 1);

    // Promoting a stopped learner must fail. It has stored the whole log, but cannot confirm that it has applied the
    // entries.
    cluster.stop_node(4).await;
    let silent = with_timeout(admin.promote(wire::NodeRequest { node: 4 })).await.unwrap_err();
    assert!(silent.message().contains("node 4 does not respond"), "{silent}");
    cluster.spawn_node(4).await;
    eventually(|| async { admin.clone().promote(wire::NodeRequest { node: 4 }).await.ok() }).await;
    // Retry the transfer, because a restarted node does not campaign until it has confirmed that a leader is running.
    eventually(|| async { admin.clone().transfer_leader(wire::NodeRequest { node: 4 }).await.ok() }).await;
    let mut status = cluster.node(4).replica().sequencer().watch_status();
    with_timeout(status.wait_for(|status| status.role == RaftRole::Leader)).await.unwrap();

    // the leader is asked to remove itself, and transfers leadership first
    let (admin, mut status) = (cluster.admin_stub(1).await, cluster.node(1).replica().sequencer().watch_leadership());
    with_timeout(status.wait_for(|known| known.leader == Some(4))).await.unwrap();
    // Retry the removal, because a new leader refuses membership changes until its followers have responded to it.
    eventually(|| async {
        let removed = admin.clone().remove(wire::NodeRequest { node: 4 }).await;
        removed.inspect_err(|status| assert!(!status.message().contains("leadership has moved"), "{status}")).ok()
    })
    .await;
    cluster.stop_node(4).await;
    commit_sample_transaction(&cluster.client_for_node(1)).await;
    let members = cluster.node(1).replica().sequencer().status().members;
    assert_eq!(members.voters.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    // node id 4 cannot be reused
    let member = wire::Member { node: 4, address: cluster.address(4).as_str().to_owned(), ..Default::default() };
    let mut admin = cluster.admin_stub(1).await;
    let again = with_timeout(admin.add_learner(wire::MemberRequest { member: Some(member) })).await.unwrap_err();
    assert_eq!(Problem::from(again).kind, ProblemKind::MembershipUnsafe);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_endanger_the_cluster_are_refused_with_their_reason() {
    let cluster = TestCluster::start(3).await;
    let mut admin = cluster.admin_stub(cluster.follower().await).await;
    let kind = |status: tonic::Status| Problem::from(status).kind;

    let again = wire::InitializeRequest {
        members: vec![wire::Member { node: 1, address: "127.0.0.1:1".to_owned(), ..Default::default() }],
    };
    let mut first = cluster.admin_stub(1).await;
    assert_eq!(kind(first.initialize(again).await.unwrap_err()), ProblemKind::AlreadyInitialized);
    let non_member = admin.promote(wire::NodeRequest { node: 9 }).await.unwrap_err();
    assert_eq!(kind(non_member), ProblemKind::MembershipUnsafe);
    // Add a learner at an address where no node runs, so that the learner never registers its key.
    let member = wire::Member { node: 6, address: "127.0.0.1:1".to_owned(), ..Default::default() };
    with_timeout(admin.add_learner(wire::MemberRequest { member: Some(member) })).await.unwrap();
    let unknown = admin.promote(wire::NodeRequest { node: 6 }).await.unwrap_err();
    assert!(unknown.message().contains("has not registered its key"), "{unknown}");
    assert_eq!(kind(unknown), ProblemKind::MembershipUnsafe);
    let without_address = wire::MemberRequest { member: Some(wire::Member { node: 5, ..Default::default() }) };
    assert_eq!(kind(admin.add_learner(without_address).await.unwrap_err()), ProblemKind::BadRequest);
    let too_many_required = wire::ConfigureValidatorsRequest { required: 9, ..Default::default() };
    assert_eq!(
        kind(admin.configure_validators(too_many_required).await.unwrap_err()),
        ProblemKind::MembershipUnsafe
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuring_validators_works_at_any_node_and_is_idempotent() {
    let cluster = TestCluster::start(3).await;
    let keys = vec![Bytes::copy_from_slice(key(7).party().as_bytes())];
    let mut admin = cluster.admin_stub(cluster.follower().await).await;
    let add = wire::ConfigureValidatorsRequest { add: keys.clone(), required: 2, ..Default::default() };
    let text = with_timeout(admin.configure_validators(add.clone())).await.unwrap().into_inner().message;
    assert_eq!(text, "1 added, 2 certificates required");
    for (_, node) in cluster.running_nodes() {
        eventually(|| async {
            let set = node.replica().state().configuration().validators;
            (set.keys.contains(&key(7).party()) && set.required == 2).then_some(())
        })
        .await;
    }
    let text = with_timeout(admin.configure_validators(add)).await.unwrap().into_inner().message;
    assert_eq!(text, "nothing to change");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_agree_on_the_retention_of_history() {
    let cluster = TestCluster::start(3).await;
    let mut admin = cluster.admin_stub(cluster.follower().await).await;
    let hours = 3_600 * 1_000;
    let cases = [
        (Some(48 * hours), "history is kept for 2days; transactions may be valid for 1day"),
        (Some(hours / 2), "history is kept for 30m; transactions may be valid for 30m"),
        (None, "history is kept for ever; transactions may be valid for 1day"),
    ];
    for (keep_ms, expected) in cases {
        let text = with_timeout(admin.keep_history(wire::KeepHistoryRequest { keep_ms })).await.unwrap().into_inner();
        assert_eq!(text.message, expected);
        for node in 1..=3 {
            let mut admin = cluster.admin_stub(node).await;
            eventually(|| {
                let mut admin = admin.clone();
                async move {
                    let status = admin.get_status(wire::GetStatusRequest {}).await.unwrap().into_inner();
                    (status.keep_history_ms == keep_ms && status.earliest_batch == 1).then_some(())
                }
            })
            .await;
            admin.get_status(wire::GetStatusRequest {}).await.unwrap();
        }
    }
    let short = admin.keep_history(wire::KeepHistoryRequest { keep_ms: Some(9_999) }).await.unwrap_err();
    assert_eq!(Problem::from(short).kind, ProblemKind::BadRequest);
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_taken_on_request() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let mut admin = cluster.admin_stub(1).await;
    admin.snapshot(wire::GetStatusRequest {}).await.unwrap();
    eventually(|| {
        let mut admin = admin.clone();
        async move {
            let status = admin.get_status(wire::GetStatusRequest {}).await.unwrap().into_inner();
            (status.snapshot_index > 0).then_some(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_calls_are_counted_by_method_and_status() {
    let cluster = TestCluster::start(1).await;
    let mut admin = cluster.admin_stub(1).await;
    admin.keep_history(wire::KeepHistoryRequest { keep_ms: None }).await.unwrap();
    admin.keep_history(wire::KeepHistoryRequest { keep_ms: Some(1) }).await.unwrap_err();
    for code in ["OK", "InvalidArgument"] {
        let labels = format!(r#"grpc_service="seriatim.v1.Admin",grpc_method="KeepHistory",grpc_code="{code}""#);
        let series = format!("seriatim_grpc_server_handled_total{{{labels}}}");
        eventually(|| async { node::metrics::render_node_metrics(cluster.node(1).api()).await.unwrap().find(&series) })
            .await;
    }
}
