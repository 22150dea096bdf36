//! Tests clients behind a TCP load balancer, and event streams behind nginx.

use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use client::{Client, Consistency, Submitter, SubmitterOptions, Watch};
use futures::StreamExt;
use seams::process::Signal;
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::proxy::TcpProxy;

use super::clients::{
    HANG_TIMEOUT, build_signed_issuance, commit, commit_sample_transaction, eventually, key, with_timeout,
};
use super::host_names::HostNameCluster;
use super::site::TestDeployment;
use crate::fixtures::http::{Request, body_lines};
use crate::fixtures::process::TestProcess;

/// Connects a client through the balancer. Pings are disabled, because a ping timeout would also close the connection
/// to a frozen node.
fn connect_through_balancer(balancer: &TcpProxy) -> Client {
    let builder = Client::builder().endpoint(balancer.address().to_string());
    builder.deadline(HANG_TIMEOUT).ping_interval(Duration::from_secs(3_600)).connect().unwrap()
}

/// Injects a fault, and asserts that a unary call, a submission pipeline and an update stream all recover. Each uses a
/// separate connection.
async fn assert_clients_recover(balancer: &TcpProxy, inject_fault: impl FnOnce()) {
    let [calling, piping, watching] = [(); 3].map(|()| connect_through_balancer(balancer));
    let submitter = Submitter::start(&piping, SubmitterOptions::default());
    let transaction = async || build_signed_issuance(&calling, &key(1), key(2).party(), 1).await;
    assert!(submitter.submit(transaction().await).await.is_committed());
    let (first, second) = (transaction().await, transaction().await);
    let mut updates = watching.updates(&Watch::default()).await.unwrap();
    inject_fault();
    let (from_batch, outcome) = tokio::join!(commit(&calling, &first), with_timeout(submitter.submit(second)));
    assert!(outcome.is_committed(), "{outcome:?}");
    while with_timeout(updates.next()).await.unwrap().is_ok() {}
    let mut resumed = watching.updates(&Watch { from_batch, ..Watch::default() }).await.unwrap();
    with_timeout(resumed.next()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_behind_a_load_balancer_fail_over_from_a_partitioned_node() {
    let cluster = HostNameCluster::new();
    let links = [
        cluster.route_through_proxy(1, &["3"]).await,
        cluster.route_through_proxy(2, &["3"]).await,
        cluster.route_through_proxy(3, &["1", "2"]).await,
    ];
    let _nodes = cluster.start("export VIEW=$id");
    let balancer = TcpProxy::start(cluster.addresses[2]).await;
    assert_clients_recover(&balancer, || {
        drop(links);
        balancer.redirect(cluster.addresses[0]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_behind_a_load_balancer_fail_over_from_a_frozen_node() {
    let site = TestDeployment::new();
    let (nodes, addresses) = site.cluster::<3>("");
    let balancer = TcpProxy::start(addresses[2].parse().unwrap()).await;
    assert_clients_recover(&balancer, || {
        nodes[2].process.signal(Signal::STOP);
        balancer.redirect(addresses[0].parse().unwrap());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_keeps_its_connection_while_no_node_is_ready() {
    let site = TestDeployment::new();
    let ([node, other], addresses) = site.cluster::<2>("");
    let balancer = TcpProxy::start(addresses[0].parse().unwrap()).await;
    let client = connect_through_balancer(&balancer);
    commit_sample_transaction(&client).await;
    drop(other);
    node.wait_until_not_ready("no_leader").await;
    // Wait until the client has opened and closed two extra connections in search of a ready node.
    eventually(|| async {
        client.head(Consistency::Local).await.unwrap();
        (balancer.accepted_count() >= 3 && balancer.open_connections() == [0]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx"]
async fn event_streams_pass_through_nginx_with_default_settings() {
    let site = TestDeployment::new();
    let ([node], addresses) = site.cluster("");
    let desk = site.spawn(&format!("desk --endpoints {}", addresses[0])).block_until_ready();
    let ports = reserve_free_addresses(2);
    let servers = [(ports[0], node.process.http_address()), (ports[1], desk.process.http_address())]
        .map(|(listen, target)| format!("server {{ listen {listen}; location / {{ proxy_pass http://{target}; }} }}"));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};"));
    let process = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}";
    let config = format!("{process} http {{ access_log off; {} {} }}", paths.concat(), servers.concat());
    fs::write(site.path("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.args(["-c", "nginx.conf", "-p"]).arg(site.path(""));
    let _nginx = TestProcess::spawn(&mut nginx, &site.path("nginx.log"), None);

    eventually(|| async { ports.iter().all(|port| TcpStream::connect(port).is_ok()).then_some(()) }).await;
    let mut streams = Vec::new();
    for (server, path) in [(0, "/v1/updates"), (0, "/v1/attestations/watch"), (1, "/v1/events"), (1, "/")] {
        let request = Request::new(&ports[server].to_string(), &format!("GET {path}"));
        let request = if server == 1 { request.bearer_auth(&site.desk_admin_token()) } else { request };
        streams.push((path, request.header("accept", "text/event-stream").send_blocking().unwrap()));
    }
    // Check that nginx does not buffer the streams. An idle stream sends only keep-alive comments, which prevent the
    // proxy's read timeout but are too short to fill a buffer.
    for (path, response) in streams {
        assert_eq!(response.status(), 200, "{path}");
        assert!(body_lines(response).any(|line| line.starts_with(':') || line.starts_with("data:")), "{path}");
    }
}
