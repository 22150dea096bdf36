//! Tests readiness probes, event streams and backups when a disk, the quorum or a consumer fails.

use std::fs;
use std::process::Command;

use client::Client;
use futures::StreamExt;
use proto::ProblemKind;
use seams::process::Signal;
use serde_json::Value;
use test_cluster::clients::connect;

use super::clients::{build_signed_issuance, commit_sample_transaction, eventually, key, with_timeout};
use super::disks::SmallDisk;
use super::site::{Server, TestDeployment};
use crate::fixtures::http::{Response, body_lines};

fn client(address: &str) -> Client {
    connect([address])
}

fn assert_stream_ends_with_error(events: Response) {
    let status = events.status();
    // The line limit stops the test from reading a stream of keep-alives for ever.
    let lines: Vec<String> = body_lines(events).take(40).collect();
    assert!(status == 200 && lines.len() < 40 && lines.iter().any(|line| line == "event: problem"), "{lines:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_disk_fails_the_readiness_of_every_role_that_writes() {
    let (site, disk) = (TestDeployment::new(), SmallDisk::mount());
    let ([_node], addresses) = site.cluster("");
    let (small, node) = (disk.path().display(), &addresses[0]);
    // Start the node and the desk without a ledger, so that neither exits because of a failed write to the full disk.
    let unused_address = test_cluster::addresses::reserve_free_addresses(1)[0];
    let servers = [
        site.spawn(&format!("node --listen 127.0.0.1:0 --data-dir {small}/node")),
        site.spawn(&format!("desk --endpoints {unused_address} --data-dir {small}/desk")),
        site.spawn(&format!("prover --nodes {node} --data-dir {small}/prover")),
        site.spawn(&format!("backups run {small}/repository --endpoint {node}")).block_until_ready(),
    ];
    for server in &servers {
        eventually(|| async { server.get("/health/startup") }).await;
    }
    let filler = disk.fill(0);
    // Also take the part of its reserve that the node releases.
    eventually(|| async {
        disk.fill(0);
        servers[0].get("/health/conditions").filter(|body| body.contains("disk_full"))
    })
    .await;
    for server in &servers {
        server.wait_until_not_ready("disk_full").await;
    }
    let status: Value = serde_json::from_str(&servers[0].get("/v1/status").unwrap()).unwrap();
    assert_eq!(status["health"], "disk full");
    fs::remove_file(filler).unwrap();
    for server in &servers {
        eventually(|| async { server.get("/health/conditions").filter(|body| !body.contains("disk_full")) }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_followers_cannot_store_entries_is_not_ready() {
    let site = TestDeployment::new();
    fs::write(site.path("hung.c"), include_str!("hung_sync.c")).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o", "hung.so", "hung.c"]).current_dir(site.path("")).status();
    assert!(compiled.unwrap().success());
    let (nodes, addresses) =
        site.cluster::<3>("export LD_PRELOAD=./hung.so HANG_WHILE=hang-$id SERIATIM_ELECTION_TIMEOUT_MS=5000");
    let is_leader =
        |node: &Server| serde_json::from_str::<Value>(&node.get("/v1/status").unwrap()).unwrap()["role"] == "leader";
    let leader = eventually(|| async { nodes.iter().position(is_leader) }).await;
    let client = client(&addresses[leader]);
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
    let updates = nodes[leader].send("GET /v1/updates", "", "");

    let switches = [1, 2].map(|step| site.path(&format!("hang-{}", (leader + step) % 3 + 1)));
    switches.iter().for_each(|switch| fs::write(switch, "").unwrap());
    let submitting = tokio::spawn(async move { client.submit(&transaction).await });
    for node in &nodes {
        node.wait_until_not_ready("replication_stalled").await;
    }
    assert_stream_ends_with_error(updates);
    for (position, node) in nodes.iter().enumerate() {
        let cause = if position == leader { "waiting for a majority" } else { "waiting for the log's disk" };
        eventually(|| async { node.process.log().contains(cause).then_some(()) }).await;
    }
    switches.iter().for_each(|switch| fs::remove_file(switch).unwrap());
    let _recovered = nodes.map(Server::block_until_ready);
    let _outcome = with_timeout(submitting).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_streams_end_and_backups_warn_or_wait() {
    let site = TestDeployment::new();
    let ([node, other], addresses) = site.cluster("");
    let (address, client) = (&addresses[0], client(&addresses[0]));
    let desk = site.spawn(&format!("desk --endpoints {address}")).block_until_ready();
    let batch = commit_sample_transaction(&client).await;
    let warns = |directory: &str| {
        let output = site.run(&format!("admin backup {directory} --json --endpoint {address}"));
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["warning"].is_string()
    };
    assert!(!warns("current"));
    let streams = [
        node.send("GET /v1/updates", "", ""),
        node.send("GET /v1/attestations/watch", "", ""),
        desk.send("GET /v1/events", &site.desk_admin_token(), ""),
    ];
    let events = client.events(0, &[]).await.unwrap();

    other.process.signal(Signal::STOP);
    let mut backup = site.spawn(&format!("backups run --once repository --endpoint {address}"));
    assert!(warns("stale"));
    streams.into_iter().for_each(assert_stream_ends_with_error);
    assert_eq!(
        with_timeout(events.collect::<Vec<_>>()).await.pop().unwrap().unwrap_err().kind,
        ProblemKind::NoLeader
    );
    assert_eq!(node.send("GET /v1/updates", "", "").status(), 503);
    assert!(client.evidence(batch).await.unwrap().next().await.unwrap().is_ok(), "stored batches stay readable");
    desk.wait_until_not_ready("ledger_unreachable").await;
    eventually(|| async { backup.process.log().find("retrying") }).await;

    other.process.signal(Signal::CONT);
    assert!(backup.process.wait_for_exit_status().await.success(), "{}", backup.process.log());
    desk.block_until_ready();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_and_stops_although_nobody_reads_its_log() {
    let site = TestDeployment::new();
    let ([node], addresses) =
        site.cluster("mkfifo pipe; exec 2<>pipe; export SERIATIM_LOG=trace,h2=trace,openraft=trace");
    let client = client(&addresses[0]);
    with_timeout(async {
        while !node.has_health_condition("log_lines_dropped") {
            commit_sample_transaction(&client).await;
        }
    })
    .await;
    commit_sample_transaction(&client).await;
    assert!(!node.get("/metrics").unwrap().contains("seriatim_log_lines_dropped_total 0"));
    node.block_until_ready().stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_leave_capacity_for_calls_and_probes() {
    let site = TestDeployment::new();
    // A limit of 256 open files allows 64 connections per server and 32 per client address, of which subscribers may
    // use 24.
    let ([node], addresses) = site.cluster("ulimit -n 256");
    let accepted: Vec<_> =
        (0..40).map(|_| node.send("GET /v1/updates", "", "")).filter(|it| it.status() == 200).collect();
    assert_eq!(accepted.len(), 24);
    let mut streams = Vec::new();
    let refusal = loop {
        let connection = client::node_at(&addresses[0], None).unwrap();
        match connection.watch_updates(proto::wire::WatchUpdatesRequest::default()).await {
            Ok(stream) => streams.push((connection, stream)),
            Err(problem) => break problem,
        }
    };
    assert_eq!((streams.len(), refusal.kind), (24, ProblemKind::Overloaded));
    commit_sample_transaction(&client(&addresses[0])).await;
    assert!(node.has_health_condition("connection_limit"));
    node.block_until_ready().stop().await;
}
