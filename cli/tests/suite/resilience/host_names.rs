//! Tests clusters whose members use host names, when name lookups are slow, hang or return an outdated address.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use client::Client;
use seams::process::Signal;
use serde_json::Value;
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::clients::connect;
use test_cluster::proxy::TcpProxy;

use super::clients::{commit_sample_transaction, eventually};
use super::site::{Server, TestDeployment};

const PRELOAD_MOCK_RESOLVER: &str = "export LD_PRELOAD=./names.so";

/// A three-node cluster whose members have the host names `node-ID.test`. The mock resolver in `names.c` resolves them.
pub(super) struct HostNameCluster {
    pub(super) site: TestDeployment,
    pub(super) addresses: Vec<SocketAddr>,
}

impl HostNameCluster {
    pub(super) fn new() -> Self {
        let site = TestDeployment::new();
        fs::write(site.path("names.c"), include_str!("names.c")).unwrap();
        let arguments = ["-shared", "-fPIC", "-o", "names.so", "names.c", "-ldl"];
        assert!(Command::new("cc").args(arguments).current_dir(site.path("")).status().unwrap().success());
        Self { site, addresses: reserve_free_addresses(3) }
    }

    /// Starts the three nodes. The shell command `setup` runs before each node, with the node id in `$id`.
    pub(super) fn start(&self, setup: &str) -> [Server; 3] {
        let members = [1, 2, 3].map(|id| format!("{id}={}", self.host_and_port(id))).join(",");
        let spawn = |id: usize| {
            let node = format!("node --initialize --id {id} --members {members} --listen {}", self.addresses[id - 1]);
            self.site.spawn_with_setup(&format!("id={id}\n{PRELOAD_MOCK_RESOLVER}\n{setup}"), &node)
        };
        [1, 2, 3].map(spawn).map(Server::block_until_ready)
    }

    /// Starts a TCP proxy for a node, and points the node's host name at the proxy. The change affects only processes
    /// whose `VIEW` environment variable is listed in `views`.
    pub(super) async fn route_through_proxy(&self, id: usize, views: &[&str]) -> TcpProxy {
        for view in views {
            fs::write(self.site.path(&format!("node-{id}.test{view}")), "127.0.0.2").unwrap();
        }
        let node = self.addresses[id - 1];
        TcpProxy::listen(([127, 0, 0, 2], node.port()).into(), node).await
    }

    fn host_and_port(&self, id: usize) -> String {
        format!("node-{id}.test:{}", self.addresses[id - 1].port())
    }

    fn client(&self) -> Client {
        connect(&self.addresses)
    }
}

fn status(node: &Server) -> Value {
    serde_json::from_str(&node.get("/v1/status").unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_replace_their_leader_and_exit_while_lookups_hang() {
    let cluster = HostNameCluster::new();
    let mut nodes = Vec::from(cluster.start(""));
    let leader = eventually(|| async { nodes.iter().position(|node| status(node)["role"] == "leader") }).await;
    fs::write(cluster.site.path("silent"), "").unwrap();
    nodes.remove(leader).process.signal(Signal::KILL);
    commit_sample_transaction(&cluster.client()).await;
    for node in nodes {
        let lookup = format!("lookup of node-{}.test", leader + 1);
        eventually(|| async { node.get("/health/conditions").filter(|body| body.contains(&lookup)) }).await;
        node.stop().await;
    }
}

#[test]
fn nodes_and_commands_start_while_lookups_take_longer_than_their_timeouts() {
    let (cluster, slow) = (HostNameCluster::new(), format!("{PRELOAD_MOCK_RESOLVER} LOOKUP_SECONDS=5"));
    let nodes = cluster.start(&slow);
    assert!(nodes[0].has_health_condition("slow_name_lookup"));
    assert!(cluster.site.run("wallet --key alice.key keygen").status.success());
    std::thread::scope(|scope| {
        for command in ["wallet --key alice.key issue USD 1", "admin status"] {
            let mut command =
                cluster.site.command(&slow, &format!("{command} --endpoint {}", cluster.host_and_port(1)));
            scope.spawn(move || {
                let output = command.output().unwrap();
                assert!(output.status.success(), "{output:?}");
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_reached_again_after_its_host_name_pointed_to_another_member() {
    let cluster = HostNameCluster::new();
    let old_address = cluster.route_through_proxy(3, &[""]).await;
    let [first, _second, _third] = cluster.start("");
    let before = old_address.accepted_count();
    old_address.redirect(cluster.addresses[1]);
    old_address.disconnect();
    eventually(|| async { (old_address.accepted_count() > before + 6).then_some(()) }).await;
    fs::remove_file(cluster.site.path("node-3.test")).unwrap();
    // Kill node 1, so that node 2 can become the leader only if it reaches node 3.
    drop(first);
    let transfer = format!("admin --endpoint {} transfer-leader 2", cluster.addresses[1]);
    eventually(|| async { cluster.site.run(&transfer).status.success().then_some(()) }).await;
    commit_sample_transaction(&cluster.client()).await;
}
