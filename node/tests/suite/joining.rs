//! Tests forming and joining a cluster: the cluster is formed only once, and a node that lost its disk cannot vote
//! again.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::try_join_all;
use ledger::protocol::Protocol;
use node::api::status::Health;
use node::config::{NodeConfig, NodeSettings};
use node::roles::RunningNode;
use proto::wire::admin_client::AdminClient;
use proto::{ProblemKind, wire};
use seams::Address;
use service::settings::MemberList;
use test_cluster::clients::connect;
use tokio::time::timeout;

use crate::addresses::reserve_free_addresses;
use crate::support::{
    TestCluster, commit_sample_transaction, eventually, wait_for_leader, wait_until_ready, with_timeout,
};

fn config(directory: &Path, id: u64, addresses: &[SocketAddr]) -> NodeConfig {
    let members: MemberList =
        (1..).zip(addresses).map(|(node, address)| (node, Address::new(address.to_string()))).collect();
    let listen = addresses[usize::try_from(id).unwrap() - 1];
    let settings = NodeSettings {
        id: Some(id),
        data_dir: Some(directory.join(id.to_string())),
        listen: Some(listen),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        members: Some(members),
        initialize: Some(true),
        ..NodeSettings::default()
    };
    settings.try_into().unwrap()
}

/// Starts a node that is not a founding member.
fn start_joining_node(
    directory: &Path,
    id: u64,
    listen: SocketAddr,
    founding_members: &[SocketAddr],
) -> impl Future<Output = anyhow::Result<RunningNode>> + Send + use<> {
    let member = config(directory, 1, founding_members);
    let (data_dir, advertise) = (directory.join(id.to_string()), Some(listen.to_string()));
    let key_file = data_dir.join("node.key");
    RunningNode::start(NodeConfig {
        id,
        key_file,
        data_dir,
        grpc_listen_address: listen,
        advertised_grpc_address: advertise,
        ..member
    })
}

/// Asks a member to add a learner.
async fn add_learner(member: SocketAddr, node: u64, address: SocketAddr) {
    let mut admin = AdminClient::connect(format!("http://{member}")).await.unwrap();
    let learner = wire::Member { node, address: address.to_string(), ..wire::Member::default() };
    with_timeout(admin.add_learner(wire::MemberRequest { member: Some(learner) })).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_form_one_cluster_however_often_they_initialize() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(3));
    let start = |id| RunningNode::start(config(directory.path(), id, &addresses));
    let (mut two, third) = (Box::pin(try_join_all([start(1), start(2)])), start(3));
    // Nodes 1 and 2 must wait for node 3 before they form a cluster, because node 3 may know that a cluster already
    // exists.
    assert!(timeout(Duration::from_secs(1), &mut two).await.is_err());
    let (two, third) = with_timeout(async { tokio::join!(two, third) }).await;
    let [first, second] = <[RunningNode; 2]>::try_from(two.unwrap()).unwrap();
    let third = third.unwrap();
    assert_eq!(with_timeout(wait_for_leader(&first)).await, with_timeout(wait_for_leader(&second)).await);
    let client = connect([addresses[1]]);
    commit_sample_transaction(&client).await;
    with_timeout(third.stop()).await;
    with_timeout(first.stop()).await;
    // two members are running again before the third one starts
    let first = with_timeout(start(1)).await.unwrap();
    commit_sample_transaction(&client).await;
    let third = with_timeout(start(3)).await.unwrap();
    commit_sample_transaction(&client).await;
    for node in [first, second, third] {
        wait_for_leader(&node).await;
        assert_eq!(node.replica().sequencer().status().members.voters.len(), 3);
        with_timeout(node.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_does_not_start_under_its_old_id() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(3));
    let start = |id| RunningNode::start(config(directory.path(), id, &addresses));
    let (first, second, third) = with_timeout(async { tokio::join!(start(1), start(2), start(3)) }).await;
    let (first, second, third) = (first.unwrap(), second.unwrap(), third.unwrap());
    for node in [&first, &second, &third] {
        eventually(|| async { (node.replica().state().configuration().nodes.len() == 3).then_some(()) }).await;
    }
    with_timeout(third.stop()).await;
    std::fs::remove_dir_all(directory.path().join("3")).unwrap();
    let refused = with_timeout(start(3)).await.unwrap_err().to_string();
    assert!(refused.contains("its disk was lost") && refused.contains("admin remove 3"), "{refused}");
    with_timeout(first.stop()).await;
    with_timeout(second.stop()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_is_refused_even_if_one_member_never_saw_it_join() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(5));
    let (founding_members, fifth) = addresses.split_at(4);
    let start = |id| RunningNode::start(config(directory.path(), id, founding_members));
    let newcomer = || start_joining_node(directory.path(), 5, fifth[0], founding_members);
    let registered = async |node: &RunningNode, count| {
        eventually(|| async { (node.replica().state().configuration().nodes.len() == count).then_some(()) }).await;
    };
    let mut running: Vec<RunningNode> = with_timeout(try_join_all((1..=4).map(start))).await.unwrap();
    for node in &running {
        registered(node, 4).await;
    }
    with_timeout(running.remove(0).stop()).await;
    let joining = with_timeout(newcomer()).await.unwrap();
    add_learner(addresses[1], 5, fifth[0]).await;
    running.push(joining);
    for node in &running {
        registered(node, 5).await;
    }
    for node in running {
        with_timeout(node.stop()).await;
    }
    std::fs::remove_dir_all(directory.path().join("5")).unwrap();
    // Node 1 responds immediately but does not know node 5. The members that do know it restart later.
    let first = with_timeout(start(1)).await.unwrap();
    let (refused, others) = with_timeout(async { tokio::join!(newcomer(), try_join_all((2..=3).map(start))) }).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("its disk was lost") && refused.contains("admin remove 5"), "{refused}");
    for node in others.unwrap().into_iter().chain([first]) {
        with_timeout(node.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_waits_for_the_cluster_and_is_refused_after_losing_its_disk() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(4));
    let (founding_members, fourth) = addresses.split_at(3);
    let start = |id| RunningNode::start(config(directory.path(), id, founding_members));
    let newcomer = |id: u64, listen| start_joining_node(directory.path(), id, listen, founding_members);
    let early = tokio::spawn(newcomer(4, fourth[0]));
    let (first, second, third) = with_timeout(async { tokio::join!(start(1), start(2), start(3)) }).await;
    let (first, second, third) = (first.unwrap(), second.unwrap(), third.unwrap());
    let joining = with_timeout(early).await.unwrap().unwrap();
    assert_eq!(joining.api().health(), Health::NotInitialized);

    let client = connect([addresses[1]]);
    commit_sample_transaction(&client).await;
    add_learner(addresses[1], 4, fourth[0]).await;
    for node in [&first, &second, &third] {
        eventually(|| async { node.replica().state().configuration().nodes.contains_key(&4).then_some(()) }).await;
    }
    with_timeout(joining.stop()).await;
    std::fs::remove_dir_all(directory.path().join("4")).unwrap();
    let refused = with_timeout(newcomer(4, fourth[0])).await.unwrap_err().to_string();
    assert!(refused.contains("its disk was lost") && refused.contains("admin remove 4"), "{refused}");

    // a new node with an unused node id starts at the address of a founding member
    with_timeout(third.stop()).await;
    let replacing = with_timeout(newcomer(5, addresses[2])).await.unwrap();
    assert_eq!(replacing.api().health(), Health::NotInitialized);
    for node in [first, second, replacing] {
        with_timeout(node.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_belongs_to_one_node_of_one_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let settings = |id, cluster: &str| NodeSettings {
        id: Some(id),
        cluster: Some(cluster.to_owned()),
        data_dir: Some(directory.path().join("data")),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        initialize: Some(true),
        ..NodeSettings::default()
    };
    let start = |settings: NodeSettings| RunningNode::start(NodeConfig::try_from(settings).unwrap());
    let node = with_timeout(start(settings(1, "a"))).await.unwrap();
    // without a list of members, the node forms a cluster of its own
    assert_eq!(wait_for_leader(&node).await, 1);
    with_timeout(node.stop()).await;
    for (id, cluster) in [(2, "a"), (1, "b")] {
        let refused = format!("{:#}", with_timeout(start(settings(id, cluster))).await.unwrap_err());
        assert!(refused.contains("belongs to node \"a node 1\""), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founding_member_asks_clients_to_wait_and_is_ready_only_when_the_cluster_is_complete() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(3));
    // node 1 runs without --initialize, so the cluster forms only when the test says so
    let start = |id| {
        RunningNode::start(NodeConfig { may_initialize_cluster: id != 1, ..config(directory.path(), id, &addresses) })
    };
    let nodes = with_timeout(try_join_all((1..=3).map(start))).await.unwrap();
    for (node, expected) in
        nodes.iter().zip([ProblemKind::NotInitialized, ProblemKind::Starting, ProblemKind::Starting])
    {
        assert_eq!(node.api().set_history_retention(None).await.unwrap_err().kind, expected);
    }
    let members = config(directory.path(), 1, &addresses).members;
    nodes[0].api().initialize(members.as_map().clone()).await.unwrap();
    for node in &nodes {
        wait_until_ready(node).await;
        let state = node.replica().state();
        assert_eq!((state.protocol(), state.configuration().nodes.len()), (state.newest_supported_protocol(), 3));
        assert!(node.api().incarnation().is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_with_an_older_member_becomes_ready_with_the_older_protocol() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(2));
    let older = NodeConfig { newest_supported_protocol: Protocol::NOTES, ..config(directory.path(), 2, &addresses) };
    let configs = [config(directory.path(), 1, &addresses), older];
    let nodes = with_timeout(try_join_all(configs.map(RunningNode::start))).await.unwrap();
    let founder = nodes[0].api();
    eventually(|| async { (founder.health() == Health::FormingCluster).then_some(()) }).await;
    wait_until_ready(&nodes[0]).await;
    assert_eq!(nodes[0].replica().state().protocol(), Protocol::NOTES);
    founder.set_history_retention(None).await.unwrap();
}

/// Checks that startup waits for Raft to publish its status. The test uses a single-threaded runtime, so that the Raft
/// task can run only if startup waits.
#[tokio::test]
async fn a_restarted_member_never_reports_that_it_has_no_cluster() {
    let mut cluster = TestCluster::start(1).await;
    cluster.stop_node(1).await;
    cluster.spawn_node(1).await;
    assert_eq!(cluster.node(1).api().cluster_info().unwrap().members.len(), 1);
}
