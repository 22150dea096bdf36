//! Tests operator mistakes that the runbooks warn against, with real processes. No acknowledged transaction may be
//! lost, and a process that is not a member must report why it exits.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::clients::{asset, build_signed_issuance, commit_sample_transaction, eventually, key};
use super::load::{assert_outcomes_unchanged, assert_same_ledger, commit_with_retries};
use super::runner::{RunbookRunner, http_get, run, stderr_text};
use crate::fixtures::process::TestProcess;

/// Starts three nodes on hosts `a`, `b` and `c`, makes node 1 the leader, and commits a transaction.
async fn start_three_nodes(runner: RunbookRunner) -> (RunbookRunner, [TestProcess; 3]) {
    let nodes = runner.start_cluster(&[]).await;
    make_leader(&runner, "1").await;
    commit_sample_transaction(&runner.client("a")).await;
    (runner, nodes)
}

async fn make_leader(runner: &RunbookRunner, node_id: &str) {
    eventually(|| async { run_admin(runner, 'a', &["transfer-leader", node_id]).await.ok() }).await;
}

async fn run_admin(runner: &RunbookRunner, letter: char, arguments: &[&str]) -> Result<String, String> {
    let output = run(&[&["admin", "--endpoint", runner.grpc_address(letter)], arguments].concat()).await;
    if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(stderr_text(&output)) }
}

/// Spawns a node with a host's addresses and the given data directory. No `--members` flag is added to `arguments`.
fn spawn_node(runner: &RunbookRunner, name: &str, (letter, data): (char, &Path), arguments: &str) -> TestProcess {
    let host = &runner.hosts[&letter];
    let line = format!(
        "node --data-dir {} --listen {} --http-listen {} {arguments}",
        data.display(),
        host.grpc_address,
        host.http_address
    );
    runner.spawn(name, line.split(' ').map(str::to_owned).collect())
}

fn data_dir(runner: &RunbookRunner, letter: char) -> &Path {
    &runner.hosts[&letter].data_dir
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().unwrap().success());
}

/// Waits until a process exits by itself, asserts that its log contains `expected`, and returns its exit code.
async fn wait_for_exit_with_message(
    runner: &RunbookRunner,
    name: &str,
    process: TestProcess,
    expected: &str,
) -> Option<i32> {
    let code = process.wait_for_exit().await;
    let log = fs::read_to_string(runner.path(&format!("{name}.log"))).unwrap();
    assert!(log.contains(expected), "{log}");
    code
}

/// Waits until a node's metrics show that it has refused a peer's message for `reason`.
async fn wait_for_refusal(runner: &RunbookRunner, letter: char, reason: &str) {
    let series = format!("seriatim_peer_refusals_total{{reason=\"{reason}\"}} ");
    eventually(|| async {
        let metrics = String::from_utf8(http_get(&runner.hosts[&letter].http_address, "/metrics")?).ok()?;
        metrics.lines().find_map(|line| line.strip_prefix(&series)).filter(|count| *count != "0").map(drop)
    })
    .await;
}

/// Returns whether a node commits a transaction within three seconds, which is enough time if the cluster has a quorum.
async fn can_commit(runner: &RunbookRunner, letter: char) -> bool {
    let client = client::Client::builder().endpoint(runner.grpc_address(letter)).deadline(Duration::from_secs(3));
    let client = client.connect().unwrap();
    let Ok(mut transaction) = client.begin().await else { return false };
    let issuer = key(1);
    transaction.issue(asset(&issuer), issuer.party(), ledger::Quantity::new(777));
    let signed = transaction.prepare().unwrap().sign(&issuer).unwrap().finish().unwrap();
    client.submit(&signed).await.is_committed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_moved_to_another_members_address_counts_once_and_its_old_address_can_be_reused() {
    let (runner, [_one, two, three]) = start_three_nodes(RunbookRunner::with_quick_elections("")).await;
    drop((two, three));
    // Restart node 2 at the address of node 3, which is down. Then start a new node at the old address of node 2.
    let two = spawn_node(&runner, "two", ('c', data_dir(&runner, 'b')), "--cluster venue --id 2");
    runner.wait_until_ready('c').await;
    wait_for_refusal(&runner, 'c', "other_node").await;
    let members = format!(
        "--cluster venue --id 4 --members 1={},2={} --advertise {1}",
        runner.grpc_address('a'),
        runner.grpc_address('b')
    );
    let _four = spawn_node(&runner, "four", ('b', data_dir(&runner, 'd')), &members);
    run_admin(&runner, 'a', &["join", "4", runner.grpc_address('b')]).await.unwrap();
    commit_sample_transaction(&runner.client("a")).await;
    assert!(run_admin(&runner, 'a', &["status"]).await.unwrap().contains("unreachable"));
    drop(two);
    assert!(!can_commit(&runner, 'a').await, "two of four");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_gets_no_vote_from_an_empty_node_and_exits_once_a_majority_confirms_it() {
    let (runner, [one, two, three]) = start_three_nodes(RunbookRunner::with_quick_elections("")).await;
    drop(two);
    eventually(|| async { run_admin(&runner, 'a', &["remove", "2"]).await.ok() }).await;
    commit_sample_transaction(&runner.client("a")).await;
    drop((one, three));
    // Start a node with an empty data directory, using both the address and the node id of node 3.
    let empty = spawn_node(&runner, "empty", ('c', data_dir(&runner, 'd')), "--cluster venue --id 3");
    let two = spawn_node(&runner, "two", ('b', data_dir(&runner, 'b')), "--cluster venue --id 2");
    wait_for_refusal(&runner, 'c', "other_key").await;
    assert!(!can_commit(&runner, 'b').await);
    let _one = runner.spawn_initial_node(1, &[]);
    let is_warned =
        async || runner.http_status('b').await["warnings"].to_string().contains("node 1 claims that node 2");
    eventually(|| async { is_warned().await.then_some(()) }).await;
    drop(empty);
    let _three = runner.spawn_initial_node(3, &[]);
    assert_eq!(
        wait_for_exit_with_message(&runner, "two", two, "node 2 was removed from the cluster").await,
        Some(0)
    );
    let again = spawn_node(&runner, "again", ('b', data_dir(&runner, 'b')), "--cluster venue --id 2");
    assert_eq!(wait_for_exit_with_message(&runner, "again", again, "seriatim admin undo-removal").await, Some(1));
    // Undoing the removal succeeds, because the node's own ledger does not record it. The other members do record it,
    // so the node must exit again.
    assert!(
        undo_removal(&runner, data_dir(&runner, 'b')).await.unwrap().contains("no longer considers itself removed")
    );
    assert!(undo_removal(&runner, data_dir(&runner, 'b')).await.unwrap().contains("nothing to undo"));
    let undone = spawn_node(&runner, "undone", ('b', data_dir(&runner, 'b')), "--cluster venue --id 2");
    assert_eq!(
        wait_for_exit_with_message(&runner, "undone", undone, "node 2 was removed from the cluster").await,
        Some(0)
    );
    assert!(undo_removal(&runner, data_dir(&runner, 'f')).await.unwrap_err().contains("contains no node data"));
}

async fn undo_removal(runner: &RunbookRunner, data: &Path) -> Result<String, String> {
    run_admin(runner, 'f', &["undo-removal", "--data-dir", data.to_str().unwrap()]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_conflicting_restores_accept_no_writes_until_one_rejoins_with_an_empty_disk() {
    let runner = RunbookRunner::with_quick_elections("");
    let _old = spawn_node(&runner, "old", ('a', data_dir(&runner, 'a')), "--cluster venue --initialize")
        .wait_until_ready()
        .await;
    let backup = runner.path("backup").display().to_string();
    run_admin(&runner, 'a', &["backup", &backup]).await.unwrap();
    for (letter, id) in [('d', 4), ('e', 5)] {
        let (address, directory) = (runner.grpc_address(letter), data_dir(&runner, letter).display());
        let line = format!("restore {backup} --cluster venue --id {id} --advertise {address} --data-dir {directory}");
        assert!(run(&line.split(' ').collect::<Vec<_>>()).await.status.success());
    }
    let members = format!(
        "--cluster venue --members 1={},4={},5={}",
        runner.grpc_address('a'),
        runner.grpc_address('d'),
        runner.grpc_address('e')
    );
    let _four = spawn_node(&runner, "four", ('d', data_dir(&runner, 'd')), &format!("{members} --id 4"))
        .wait_until_ready()
        .await;
    let five = spawn_node(&runner, "five", ('e', data_dir(&runner, 'e')), &format!("{members} --id 5"));
    for letter in ['d', 'e'] {
        eventually(|| async { (runner.http_status(letter).await["health"] == "conflicting restore").then_some(()) })
            .await;
    }
    assert_eq!(tokio::join!(can_commit(&runner, 'd'), can_commit(&runner, 'e')), (false, false));
    for leader in ['a', 'd'] {
        let refusal = run_admin(&runner, leader, &["join", "5", runner.grpc_address('e')]).await.unwrap_err();
        assert!(refusal.contains("has a different history"), "{refusal}");
        assert_eq!(runner.http_status(leader).await["members"].as_array().unwrap().len(), 1);
    }
    drop(five);
    let _five = spawn_node(&runner, "empty", ('e', data_dir(&runner, 'f')), &format!("{members} --id 5"));
    runner.wait_until_ready('d').await;
    run_admin(&runner, 'd', &["join", "5", runner.grpc_address('e')]).await.unwrap();
    commit_sample_transaction(&runner.client("d")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_and_another_ledger_ignore_old_nodes() {
    let (runner, [one, two, three]) = start_three_nodes(RunbookRunner::with_quick_elections("")).await;
    let old = runner.status('a').await["incarnation"].clone();
    let (backup, restored) =
        (runner.path("backup").display().to_string(), data_dir(&runner, 'd').display().to_string());
    run_admin(&runner, 'b', &["backup", &backup]).await.unwrap();
    commit_sample_transaction(&runner.client("a")).await;
    drop((one, two, three));
    let restore = [
        "restore",
        &backup,
        "--cluster",
        "venue",
        "--id",
        "4",
        "--advertise",
        runner.grpc_address('a'),
        "--data-dir",
        &restored,
    ];
    assert!(run(&restore).await.status.success());
    let _four = spawn_node(&runner, "four", ('a', data_dir(&runner, 'd')), "--cluster venue --id 4");
    let _other = spawn_node(&runner, "other", ('b', data_dir(&runner, 'e')), "--cluster other --id 2 --initialize");
    let before = [runner.wait_until_ready('a').await, runner.wait_until_ready('b').await];
    assert!(before[0]["incarnation"].is_string() && before[0]["incarnation"] != old);
    let _three = spawn_node(&runner, "three", ('c', data_dir(&runner, 'c')), "--cluster venue --id 3");
    wait_for_refusal(&runner, 'a', "other_incarnation").await;
    wait_for_refusal(&runner, 'b', "other_ledger").await;
    assert!(!can_commit(&runner, 'c').await);
    for (letter, before) in "ab".chars().zip(before) {
        assert_eq!(runner.wait_until_ready(letter).await["term"], before["term"]);
        commit_sample_transaction(&runner.client(&letter.to_string())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_is_an_empty_directory_does_not_start() {
    let runner = RunbookRunner::with_quick_elections("");
    let lone = || spawn_node(&runner, "lone", ('a', data_dir(&runner, 'a')), "--cluster venue --initialize");
    let node = lone();
    runner.wait_until_ready('a').await;
    drop(node);
    let log = data_dir(&runner, 'a').join("log");
    fs::remove_dir_all(&log).unwrap();
    fs::create_dir_all(log.join("lost+found")).unwrap();
    assert_eq!(wait_for_exit_with_message(&runner, "lone", lone(), "its volume is not mounted").await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_stops_waiting_for_a_paused_member() {
    let (runner, [_one, two, _three]) = start_three_nodes(RunbookRunner::new("")).await;
    two.pause();
    let output = run(&["admin", "--endpoint", runner.grpc_address('a'), "status", "--json"]).await;
    assert!(output.status.success() && stderr_text(&output).contains("waiting for node 2"), "{output:?}");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let paused = &status["nodes"][1];
    assert_eq!(paused["health"], "unreachable");
    assert!(paused["problem"].to_string().contains("did not respond within 5s"), "{paused}");
    let table = run_admin(&runner, 'a', &["status"]).await.unwrap();
    assert!(table.lines().any(|row| row.split_whitespace().take(3).eq(["2", "?", "unreachable"])), "{table}");
}

/// Copies the disk while the node is running. The copy therefore records every start of the node, and the rollback
/// cannot be detected from a missing start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_rolled_back_disk_exits_and_cannot_rejoin_while_the_leader_is_down() {
    let (runner, [one, two, three]) = start_three_nodes(RunbookRunner::new("")).await;
    let copied = runner.path("copy");
    two.pause();
    copy_directory(data_dir(&runner, 'b'), &copied);
    two.resume();
    drop(three);
    commit_sample_transaction(&runner.client("a")).await;
    drop(two);
    let old = |name| spawn_node(&runner, name, ('b', &copied), "--cluster venue --id 2");
    assert_eq!(wait_for_exit_with_message(&runner, "old", old("old"), "the node has acknowledged").await, Some(70));
    let status = run_admin(&runner, 'a', &["status"]).await.unwrap();
    assert!(status.contains("WARNING: a peer was refused: node 2 is running on a rolled-back"), "{status}");
    drop(one);
    let _three = runner.spawn_initial_node(3, &[]);
    assert!(undo_removal(&runner, &copied).await.unwrap_err().contains("only a removal can be undone"));
    assert_eq!(wait_for_exit_with_message(&runner, "again", old("again"), "seriatim admin remove 2").await, Some(1));
    let _real = [1, 2].map(|node_id| runner.spawn_initial_node(node_id, &[]));
    runner.wait_for_leader("abc").await;
    assert_same_ledger(&runner, "abc").await;
    eventually(|| async { run_admin(&runner, 'a', &["status"]).await.ok().filter(|shown| !shown.contains("WARNING")) })
        .await;
}

/// Simulates a power failure right after a commit, before the cluster has recorded which nodes acknowledged it. After a
/// follower's disk is rolled back, only the old leader's log contains the commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_full_restart_a_rolled_back_node_does_not_outvote_the_member_with_the_commit() {
    let (mut runner, [one, two, three]) = start_three_nodes(RunbookRunner::new("")).await;
    let copied = runner.path("copy");
    two.pause();
    copy_directory(data_dir(&runner, 'b'), &copied);
    two.resume();
    drop(three);
    let client = runner.client("a");
    commit_sample_transaction(&client).await;
    let last = commit_with_retries(&client, build_signed_issuance(&client, &key(1), key(2).party(), 777).await).await;
    drop((one, two));
    // Set a long election timeout, so that even a busy machine starts node 1 before the first election. That election
    // is delayed by twice the maximum timeout, which gives 9.8 s here.
    runner.environment.push(("SERIATIM_ELECTION_TIMEOUT_MS", "4000".to_owned()));
    let _old = spawn_node(&runner, "old", ('b', &copied), "--cluster venue --id 2");
    let _three = runner.spawn_initial_node(3, &[]);
    runner.http_status('b').await;
    runner.http_status('c').await;
    // Wait long enough that the two nodes would elect a leader if they did not delay their first election.
    tokio::time::sleep(Duration::from_millis(5_200)).await;
    let _one = runner.spawn_initial_node(1, &[]);
    runner.wait_until_ready('c').await;
    assert_outcomes_unchanged(&runner.client("c"), &vec![last]).await;
}

/// Checks that a restarted member detects a peer's disk rollback even if the only evidence is the last entry in its own
/// log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_detects_a_rolled_back_disk_before_any_election() {
    let (runner, [one, two, three]) = start_three_nodes(RunbookRunner::with_quick_elections("")).await;
    let copied = runner.path("copy");
    drop(two);
    copy_directory(data_dir(&runner, 'b'), &copied);
    let two = runner.spawn_initial_node(2, &[]);
    let registered = runner.wait_until_ready('b').await["applied_index"].as_u64();
    eventually(|| async { (runner.http_status('c').await["applied_index"].as_u64() >= registered).then_some(()) })
        .await;
    three.stop().await;
    commit_sample_transaction(&runner.client("a")).await;
    drop((one, two));
    let _three = runner.spawn_initial_node(3, &[]);
    // The node reports term 0 until it has read its stored vote.
    let term =
        eventually(|| async { Some(runner.http_status('c').await["term"].clone()).filter(|term| *term != 0) }).await;
    let old = spawn_node(&runner, "old", ('b', &copied), "--cluster venue --id 2");
    assert_eq!(
        wait_for_exit_with_message(&runner, "old", old, "no record of the node's start number 2").await,
        Some(70)
    );
    assert_eq!(runner.http_status('c').await["term"], term, "nobody was elected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_cannot_replace_a_running_or_rebooting_member() {
    let (runner, [_one, _two, three]) = start_three_nodes(RunbookRunner::with_quick_elections("")).await;
    let [equal, older] = ["equal", "older"].map(|name| runner.path(name));
    three.pause();
    [&equal, &older].into_iter().for_each(|to| copy_directory(data_dir(&runner, 'c'), to));
    three.resume();
    let clone = |name, data: &Path| spawn_node(&runner, name, ('f', data), "--cluster venue --id 3");
    assert_eq!(wait_for_exit_with_message(&runner, "equal", clone("equal", &equal), "cloned disk").await, Some(70));
    drop(three);
    let three = runner.start_initial_node(3).await;
    drop(three);
    assert_eq!(
        wait_for_exit_with_message(&runner, "older", clone("older", &older), "no record of the node's start number 2")
            .await,
        Some(70)
    );
    let _three = runner.start_initial_node(3).await;
    commit_sample_transaction(&runner.client("c")).await;
    assert_same_ledger(&runner, "abc").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_voter_accepts_a_clock_jump_only_with_an_override_and_prunes_nothing() {
    const CLOCK_JUMP_FLAGS: &str = "--cluster venue --clock-offset-ms 34560000000";
    let runner = RunbookRunner::with_quick_elections("");
    let lone = |arguments: &str| spawn_node(&runner, "lone", ('a', data_dir(&runner, 'a')), arguments);
    let node = lone("--cluster venue --initialize");
    runner.wait_until_ready('a').await;
    run_admin(&runner, 'a', &["keep-history", "30days"]).await.unwrap();
    commit_sample_transaction(&runner.client("a")).await;
    drop(node);
    let node = lone(CLOCK_JUMP_FLAGS);
    let option = eventually(|| async {
        Some(runner.http_status('a').await["health"].as_str()?.split_once("start the node with ")?.1.to_owned())
    });
    let option = option.await;
    assert!(!can_commit(&runner, 'a').await && run_admin(&runner, 'a', &["keep-history", "10s"]).await.is_err());
    drop(node);
    let node = lone("--cluster venue");
    runner.wait_until_ready('a').await;
    commit_sample_transaction(&runner.client("a")).await;
    drop(node);
    let _node = lone(&format!("{CLOCK_JUMP_FLAGS} {option}"));
    runner.wait_until_ready('a').await;
    for retention in ["31days", "30days"] {
        run_admin(&runner, 'a', &["keep-history", retention]).await.unwrap();
    }
    assert_eq!(runner.status('a').await["earliest_batch"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_warns_if_the_first_node_of_a_grown_cluster_could_form_a_new_cluster() {
    let runner = RunbookRunner::with_quick_elections("");
    let _one = spawn_node(&runner, "one", ('a', data_dir(&runner, 'a')), "--cluster venue --initialize");
    runner.wait_until_ready('a').await;
    let alone = run_admin(&runner, 'a', &["status"]).await.unwrap();
    assert!(alone.contains("disks: active from batch") && !alone.contains("WARNING"), "{alone}");
    let _two = spawn_node(&runner, "two", ('b', data_dir(&runner, 'b')), "--cluster venue --id 2");
    run_admin(&runner, 'a', &["join", "2", runner.grpc_address('b')]).await.unwrap();
    let grown = run_admin(&runner, 'b', &["status"]).await.unwrap();
    assert!(grown.contains("WARNING: node 1 runs with --initialize and without --members"), "{grown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stops_on_request_while_a_change_of_members_cannot_commit() {
    let (runner, [one, two, three]) = start_three_nodes(RunbookRunner::new("")).await;
    let before = runner.http_status('a').await["last_log_index"].as_u64();
    two.pause();
    three.pause();
    let arguments = ["admin", "add-learner", "4", runner.grpc_address('d'), "--endpoint", runner.grpc_address('a')];
    let _adding = runner.spawn("adding", arguments.map(str::to_owned).to_vec());
    let has_started = || async { (runner.http_status('a').await["last_log_index"].as_u64() > before).then_some(()) };
    // Wait only briefly for the membership change to start. A leader that has already noticed its unresponsive
    // followers never starts it.
    drop(tokio::time::timeout(Duration::from_secs(2), eventually(has_started)).await);
    one.stop().await;
}
