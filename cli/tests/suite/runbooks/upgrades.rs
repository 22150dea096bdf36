//! Tests the upgrades runbook. Binaries of two protocol versions run in one cluster while clients settle.

use std::fs;

use ledger::protocol::Protocol;

use super::clients::{commit_sample_transaction, eventually};
use super::roles::{
    ensure_key_file, last_attested_batch, prover, run_ok, set_sole_validator, start_validator, validator_state,
};
use super::rolling::RollingRestartCluster;
use super::runner::{RunbookRunner, run, run_seriatim, stderr_text};
use super::settling::{SettlementLoad, assert_settled_once};

const PAGE: &str = include_str!("../../../../docs/runbooks/upgrades.md");
const TESTED_SECTIONS: &[&str] = &["Rolling restart", "Upgrade"];
const RAISE_PROTOCOL_COMMAND: &str = "seriatim admin raise-protocol --endpoint a:7400,b:7400,c:7400";

const NEWEST_PROTOCOL: u8 = Protocol::NEWEST.number();

/// Waits until every node reports `active` as its active protocol version and `newest` as its newest supported version.
async fn wait_for_versions(runner: &RunbookRunner, active: u8, newest: u8) {
    for letter in "abc".chars() {
        eventually(|| async {
            let status = runner.status(letter).await;
            (status["protocol"] == active && status["protocol_newest"] == newest).then_some(())
        })
        .await;
    }
}

/// Waits until the validator has validated new bundles for every node, and the prover has attested the latest batch.
async fn wait_for_validator_and_prover_progress(runner: &RunbookRunner, validator: &str, prover: &str) {
    for letter in "abc".chars() {
        let bundles =
            async || validator_state(&runner.status(letter).await, validator).map_or(0, |(_, bundles)| bundles);
        let before = bundles().await;
        let node_client = runner.client(&letter.to_string());
        let committed_batch = eventually(|| async {
            let committed_batch = commit_sample_transaction(&node_client).await;
            (bundles().await > before).then_some(committed_batch)
        })
        .await;
        let caught_up = || async {
            last_attested_batch(&runner.status(letter).await, prover).filter(|batch| *batch >= committed_batch)
        };
        eventually(caught_up).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_node_by_node_and_no_settlement_fails() {
    let mut runner = RunbookRunner::new(PAGE);
    runner.limit_protocol(Some("1"));
    let mut nodes = RollingRestartCluster::start_all(&mut runner).await;
    // Upgrade the validator and the prover before the nodes. Make that validator the only one, so that every commit
    // depends on it.
    runner.limit_protocol(None);
    fs::create_dir(runner.path("keys")).unwrap();
    let (validator_file, validator_key) = ensure_key_file(&runner, "validator.key").await;
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover.key").await;
    set_sole_validator(&runner, &validator_key).await;
    run_ok(&["admin", "add-prover", &prover_key, "--endpoint", runner.grpc_address('a')]).await;
    let _validator = start_validator(&runner, &validator_file).await;
    let _prover = prover(
        &runner,
        "prover",
        &prover_file,
        runner.path("proving").to_str().unwrap(),
        &runner.hosts[&'f'].http_address,
    )
    .await;
    let client = runner.client("abc");
    let settling = SettlementLoad::start(&client).await;
    settling.wait_for_progress().await;
    wait_for_versions(&runner, 1, 1).await;
    wait_for_validator_and_prover_progress(&runner, &validator_key, &prover_key).await;

    for letter in "abc".chars() {
        nodes.stop(&mut runner, letter).await;
        nodes.start(&mut runner, letter).await;
        settling.wait_for_progress().await;
        if letter == 'b' {
            let early = run(&["admin", "raise-protocol", "--endpoint", runner.grpc_address('a')]).await;
            assert!(!early.status.success());
            let reason = stderr_text(&early);
            assert!(reason.contains("310") && reason.contains("node 3 supports only up to version 1"), "{reason}");
        }
    }
    wait_for_versions(&runner, 1, NEWEST_PROTOCOL).await;
    wait_for_validator_and_prover_progress(&runner, &validator_key, &prover_key).await;

    // The leader is killed during the protocol upgrade. The third node is paused, so the command has to wait for that
    // node's response.
    let leader = runner.wait_for_leader("abc").await;
    let others: Vec<char> = "abc".chars().filter(|letter| *letter != leader).collect();
    let address = runner.grpc_address(others[0]).to_owned();
    nodes.pause(others[1]);
    let raising = eventually(|| async {
        let raise = ["admin".to_owned(), "raise-protocol".to_owned(), "--endpoint".to_owned(), address.clone()];
        let raising = tokio::spawn(run_seriatim(raise.to_vec()));
        settling.wait_for_progress().await;
        // The command waits only five seconds for the paused node's response. If a busy machine delayed the settlements
        // for longer, the command is started again.
        (!raising.is_finished()).then_some(raising)
    })
    .await;
    nodes.kill(leader);
    nodes.resume(others[1]);
    let output = raising.await.unwrap();
    println!("killed in the middle of the raise: {} {}", output.status, stderr_text(&output));
    nodes.start(&mut runner, leader).await;
    let printed = runner.retry(RAISE_PROTOCOL_COMMAND).await;
    assert!(
        printed.contains(&format!("version {} ", NEWEST_PROTOCOL)) && printed.contains("is active"),
        "{printed}"
    );
    wait_for_versions(&runner, NEWEST_PROTOCOL, NEWEST_PROTOCOL).await;
    settling.wait_for_progress().await;
    wait_for_validator_and_prover_progress(&runner, &validator_key, &prover_key).await;

    // The old binary can no longer join the cluster.
    nodes.stop(&mut runner, 'c').await;
    runner.limit_protocol(Some("1"));
    let log = runner.path("node-3.log");
    let logged_before = std::fs::read_to_string(&log).unwrap().len();
    let old = runner.spawn_initial_node(3, &[]);
    eventually(|| async {
        let printed = std::fs::read_to_string(&log).unwrap();
        printed[logged_before..].contains("but this binary supports").then_some(())
    })
    .await;
    drop(old);
    runner.limit_protocol(None);
    nodes.start(&mut runner, 'c').await;

    let (settled, failed) = settling.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_settled_once(&client, &settled).await;
    commit_sample_transaction(&client).await;
    runner.assert_all_ran_in(TESTED_SECTIONS);
}
