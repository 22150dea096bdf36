//! Tests the runbook's rolling restarts. Clients settle throughout, and no settlement may fail.

use std::collections::BTreeMap;

use super::clients::{commit_sample_transaction, eventually};
use super::rolling::RollingRestartCluster;
use super::runner::{RunbookRunner, run, run_seriatim, stderr_text};
use super::settling::{SettlementLoad, TimedSettlement, assert_settled_once, longest_stall};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/upgrades.md");
const TESTED_SECTIONS: &[&str] = &["Rolling restart", "Transfer leadership"];
/// The maximum number of elections allowed after one crash. Votes can split, but rarely this often in a row.
const ELECTIONS_AFTER_CRASH_MAX: u64 = 5;

async fn highest_term(runner: &RunbookRunner) -> u64 {
    let mut highest = 0;
    for letter in "abc".chars() {
        highest = highest.max(runner.status(letter).await["term"].as_u64().unwrap());
    }
    highest
}

/// Prints the longest time without a settlement.
fn print_longest_stall(settled: &[TimedSettlement], scenario: &str) {
    let slowest = settled.iter().map(|settled| settled.finished_at - settled.started_at).max().unwrap();
    let gap = longest_stall(settled);
    println!(
        "{} settlements {scenario}; longest gap between two of them {gap:?}, slowest {slowest:?}",
        settled.len()
    );
}

/// Stops a node gracefully and starts it again. Settlements must continue while it is down, and afterwards.
async fn restart(
    nodes: &mut RollingRestartCluster,
    runner: &mut RunbookRunner,
    letter: char,
    settling: &SettlementLoad,
) {
    nodes.stop(runner, letter).await;
    // A leader must transfer leadership before it stops, so that no client waits for an election timeout.
    assert!(!RollingRestartCluster::stopped_as_leader(runner, letter), "{letter} stopped without handing over");
    settling.wait_for_progress().await;
    nodes.start(runner, letter).await;
    settling.wait_for_progress().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_settlement_fails_during_a_rolling_restart() {
    let mut runner = RunbookRunner::new(PAGE);
    let mut nodes = RollingRestartCluster::start_all(&mut runner).await;
    let client = runner.client("abc");
    let settling = SettlementLoad::start(&client).await;
    settling.wait_for_progress().await;

    let printed = runner.retry("seriatim admin transfer-leader 2 --endpoint a:7400,b:7400,c:7400").await;
    assert_eq!(printed, "leadership was transferred to node 2\n");
    let second_leads = |shown: &str| shown.lines().any(|line| line.starts_with('2') && line.contains("leader"));
    runner.retry_until("seriatim admin status --endpoint a:7400", second_leads).await;
    settling.wait_for_progress().await;

    let before = highest_term(&runner).await;
    let mut leader_restarts = 0;
    for letter in "abc".chars() {
        leader_restarts += u64::from(runner.status(letter).await["role"] == "leader");
        restart(&mut nodes, &mut runner, letter, &settling).await;
    }
    let elections = highest_term(&runner).await - before;
    assert!(leader_restarts >= 1, "node 2 led when its turn came");
    assert!(elections <= leader_restarts, "{elections} elections for {leader_restarts} restarts of a leader");

    let (settled, failed) = settling.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    // no settlement is missing, and none happened twice
    assert_settled_once(&client, &settled).await;
    print_longest_stall(
        &settled.concat(),
        &format!("while three nodes restarted, {leader_restarts} of them as leader"),
    );
    runner.assert_all_ran_in(TESTED_SECTIONS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_settlement_fails_if_the_leader_is_killed_during_a_rolling_restart() {
    let mut runner = RunbookRunner::new(PAGE);
    let mut nodes = RollingRestartCluster::start_all(&mut runner).await;
    let client = runner.client("abc");
    let settling = SettlementLoad::start(&client).await;
    settling.wait_for_progress().await;
    restart(&mut nodes, &mut runner, 'a', &settling).await;
    runner.retry("seriatim admin transfer-leader 2 --endpoint a:7400,b:7400,c:7400").await;
    settling.wait_for_progress().await;

    let before = highest_term(&runner).await;
    nodes.kill('b');
    settling.wait_for_progress().await;
    nodes.start(&mut runner, 'b').await;
    let elections = highest_term(&runner).await - before;
    assert!(elections >= 1, "node 2 led when it was killed");
    assert!(elections <= ELECTIONS_AFTER_CRASH_MAX, "{elections} elections for one crash");
    settling.wait_for_progress().await;
    restart(&mut nodes, &mut runner, 'c', &settling).await;

    let (settled, failed) = settling.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_settled_once(&client, &settled).await;
    print_longest_stall(&settled.concat(), &format!("while the leader was killed, {elections} elections"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_settlement_fails_if_the_leader_is_killed_during_a_leadership_transfer() {
    const TRANSFER_COMMAND: &str = "seriatim admin transfer-leader 2 --endpoint a:7400,b:7400,c:7400";
    let mut runner = RunbookRunner::new(PAGE);
    let mut nodes = RollingRestartCluster::start_all(&mut runner).await;
    if runner.wait_for_leader("abc").await == 'b' {
        eventually(|| async {
            let away = ["admin", "transfer-leader", "1", "--endpoint", runner.grpc_address('a')];
            run(&away).await.status.success().then_some(())
        })
        .await;
    }
    let leader = runner.wait_for_leader("abc").await;
    assert_ne!(leader, 'b');
    let client = runner.client("abc");
    let settling = SettlementLoad::start(&client).await;
    settling.wait_for_progress().await;

    // Pause the target node, so that the leadership transfer cannot finish. Settlements then stall, because a leader
    // sequences no transactions during a transfer.
    nodes.pause('b');
    let arguments = runner.arguments('d', TRANSFER_COMMAND);
    let transfer_task = tokio::spawn(run_seriatim(arguments));
    settling.wait_for_stall().await;
    assert!(!transfer_task.is_finished(), "the leader is killed in the middle");
    nodes.kill(leader);
    nodes.resume('b');
    let output = transfer_task.await.unwrap();
    println!("killed in the middle of handing over: {} {}", output.status, stderr_text(&output));
    settling.wait_for_progress().await;
    nodes.start(&mut runner, leader).await;
    assert_eq!(runner.retry(TRANSFER_COMMAND).await, "leadership was transferred to node 2\n");
    eventually(|| async { (runner.status('b').await["role"] == "leader").then_some(()) }).await;
    settling.wait_for_progress().await;

    let (settled, failed) = settling.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    assert_settled_once(&client, &settled).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_survives_a_transfer_of_leadership_to_a_dead_node() {
    let runner = RunbookRunner::new(PAGE);
    let mut nodes: BTreeMap<char, (u64, TestProcess)> = "abc"
        .chars()
        .zip([1, 2, 3])
        .map(|(letter, node_id)| (letter, (u64::try_from(node_id).unwrap(), runner.spawn_initial_node(node_id, &[]))))
        .collect();
    let leader = runner.wait_for_leader("abc").await;
    let client = runner.client("abc");
    commit_sample_transaction(&client).await;
    let successor = nodes.keys().copied().find(|letter| *letter != leader).unwrap();
    let (node_id, process) = nodes.remove(&successor).unwrap();
    drop(process);
    let transfer = ["admin", "transfer-leader", &node_id.to_string(), "--endpoint", runner.grpc_address(leader)];
    let refused = run(&transfer).await;
    assert!(!refused.status.success());
    assert!(stderr_text(&refused).contains("did not take over"), "{}", stderr_text(&refused));
    commit_sample_transaction(&client).await;
    let _back = runner.start_initial_node(usize::try_from(node_id).unwrap()).await;
    // Repeat the leadership transfer, which must succeed now that the target node is running.
    eventually(|| async { run(&transfer).await.status.success().then_some(()) }).await;
    eventually(|| async { (runner.status(successor).await["role"] == "leader").then_some(()) }).await;
    commit_sample_transaction(&client).await;
}
