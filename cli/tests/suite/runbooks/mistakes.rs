//! Tests operator mistakes that the runbooks warn against, with real processes. No acknowledged transaction may be
//! lost, and a process that is not a member must report why it exits.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::clients::{asset, commit_sample_transaction, eventually, issue, key};
use super::load::{assert_outcomes_unchanged, assert_same_ledger, commit_with_retries};
use super::runner::{RunbookRunner, RunningProcess, http_get, run, stderr_text};

/// Starts three nodes on hosts a, b and c, makes node a the leader, and commits a transaction.
async fn three_nodes(stage: RunbookRunner) -> (RunbookRunner, [RunningProcess; 3]) {
    let nodes = stage.start_cluster(&[]).await;
    make_leader(&stage, "1").await;
    commit_sample_transaction(&stage.client("a")).await;
    (stage, nodes)
}

async fn make_leader(stage: &RunbookRunner, node_id: &str) {
    eventually(|| async { admin(stage, 'a', &["transfer-leader", node_id]).await.ok() }).await;
}

async fn admin(stage: &RunbookRunner, letter: char, arguments: &[&str]) -> Result<String, String> {
    let output = run(&[&["admin", "--endpoint", stage.grpc(letter)], arguments].concat()).await;
    if output.status.success() { Ok(String::from_utf8(output.stdout).unwrap()) } else { Err(stderr_text(&output)) }
}

/// Spawns a node on a machine, without `--members` unless the arguments have it.
fn spawn(stage: &RunbookRunner, name: &str, (letter, data): (char, &Path), arguments: &str) -> RunningProcess {
    let host = &stage.hosts[&letter];
    let line =
        format!("node --data-dir {} --listen {} --http-listen {} {arguments}", data.display(), host.grpc, host.http);
    stage.spawn(name, line.split(' ').map(str::to_owned).collect())
}

fn data_dir(stage: &RunbookRunner, letter: char) -> &Path {
    &stage.hosts[&letter].data
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().unwrap().success());
}

/// Waits until a process exits by itself, asserts that its log contains `expected`, and returns its exit code.
async fn exit_code(stage: &RunbookRunner, name: &str, process: RunningProcess, expected: &str) -> Option<i32> {
    let code = process.wait_for_exit().await;
    let log = fs::read_to_string(stage.path(&format!("{name}.log"))).unwrap();
    assert!(log.contains(expected), "{log}");
    code
}

/// Waits until a machine's node has refused a message for this reason.
async fn wait_for_refusal(stage: &RunbookRunner, letter: char, reason: &str) {
    let series = format!("seriatim_peer_refusals_total{{reason=\"{reason}\"}} ");
    eventually(|| async {
        let metrics = String::from_utf8(http_get(&stage.hosts[&letter].http, "/metrics")?).ok()?;
        metrics.lines().find_map(|line| line.strip_prefix(&series)).filter(|count| *count != "0").map(drop)
    })
    .await;
}

/// Tries a transaction for long enough that a cluster with a majority would commit it.
async fn can_commit(stage: &RunbookRunner, letter: char) -> bool {
    let client = client::Client::builder().endpoint(stage.grpc(letter)).deadline(Duration::from_secs(3));
    let client = client.connect().unwrap();
    let Ok(mut transaction) = client.begin().await else { return false };
    let issuer = key(1);
    transaction.issue(asset(&issuer), issuer.party(), ledger::Quantity::new(777));
    let signed = transaction.prepare().unwrap().sign(&issuer).unwrap().finish().unwrap();
    client.submit(&signed).await.is_committed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_moved_to_another_members_address_counts_once_and_its_old_address_can_be_reused() {
    let (stage, [_one, two, three]) = three_nodes(RunbookRunner::with_quick_elections("")).await;
    drop((two, three));
    // node 2 at the address of node 3, which is down; a new node at the address of node 2
    let two = spawn(&stage, "two", ('c', data_dir(&stage, 'b')), "--cluster venue --id 2");
    stage.ready('c').await;
    wait_for_refusal(&stage, 'c', "other_node").await;
    let members =
        format!("--cluster venue --id 4 --members 1={},2={} --advertise {1}", stage.grpc('a'), stage.grpc('b'));
    let _four = spawn(&stage, "four", ('b', data_dir(&stage, 'd')), &members);
    admin(&stage, 'a', &["join", "4", stage.grpc('b')]).await.unwrap();
    commit_sample_transaction(&stage.client("a")).await;
    assert!(admin(&stage, 'a', &["status"]).await.unwrap().contains("unreachable"));
    drop(two);
    assert!(!can_commit(&stage, 'a').await, "two of four");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_gets_no_vote_from_an_empty_node_and_exits_once_a_majority_confirms_it() {
    let (stage, [one, two, three]) = three_nodes(RunbookRunner::with_quick_elections("")).await;
    drop(two);
    eventually(|| async { admin(&stage, 'a', &["remove", "2"]).await.ok() }).await;
    commit_sample_transaction(&stage.client("a")).await;
    drop((one, three));
    // An empty node has the address and even the node id of node 3.
    let empty = spawn(&stage, "empty", ('c', data_dir(&stage, 'd')), "--cluster venue --id 3");
    let two = spawn(&stage, "two", ('b', data_dir(&stage, 'b')), "--cluster venue --id 2");
    wait_for_refusal(&stage, 'c', "other_key").await;
    assert!(!can_commit(&stage, 'b').await);
    let _one = stage.spawn_initial_node(1, &[]);
    let is_warned = async || stage.http_status('b').await["warnings"].to_string().contains("node 1 claims that node 2");
    eventually(|| async { is_warned().await.then_some(()) }).await;
    drop(empty);
    let _three = stage.spawn_initial_node(3, &[]);
    assert_eq!(exit_code(&stage, "two", two, "node 2 was removed from the cluster").await, Some(0));
    let again = spawn(&stage, "again", ('b', data_dir(&stage, 'b')), "--cluster venue --id 2");
    assert_eq!(exit_code(&stage, "again", again, "seriatim admin undo-removal").await, Some(1));
    // The node's own ledger has no record of the removal, but the members still do.
    assert!(undo_removal(&stage, data_dir(&stage, 'b')).await.unwrap().contains("no longer considers itself removed"));
    assert!(undo_removal(&stage, data_dir(&stage, 'b')).await.unwrap().contains("nothing to undo"));
    let undone = spawn(&stage, "undone", ('b', data_dir(&stage, 'b')), "--cluster venue --id 2");
    assert_eq!(exit_code(&stage, "undone", undone, "node 2 was removed from the cluster").await, Some(0));
    assert!(undo_removal(&stage, data_dir(&stage, 'f')).await.unwrap_err().contains("contains no node data"));
}

async fn undo_removal(stage: &RunbookRunner, data: &Path) -> Result<String, String> {
    admin(stage, 'f', &["undo-removal", "--data-dir", data.to_str().unwrap()]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_conflicting_restores_accept_no_writes_until_one_rejoins_with_an_empty_disk() {
    let stage = RunbookRunner::with_quick_elections("");
    let _old = spawn(&stage, "old", ('a', data_dir(&stage, 'a')), "--cluster venue --initialize").ready().await;
    let backup = stage.path("backup").display().to_string();
    admin(&stage, 'a', &["backup", &backup]).await.unwrap();
    for (letter, id) in [('d', 4), ('e', 5)] {
        let (address, directory) = (stage.grpc(letter), data_dir(&stage, letter).display());
        let line = format!("restore {backup} --cluster venue --id {id} --advertise {address} --data-dir {directory}");
        assert!(run(&line.split(' ').collect::<Vec<_>>()).await.status.success());
    }
    let members =
        format!("--cluster venue --members 1={},4={},5={}", stage.grpc('a'), stage.grpc('d'), stage.grpc('e'));
    let _four = spawn(&stage, "four", ('d', data_dir(&stage, 'd')), &format!("{members} --id 4")).ready().await;
    let five = spawn(&stage, "five", ('e', data_dir(&stage, 'e')), &format!("{members} --id 5"));
    for letter in ['d', 'e'] {
        eventually(|| async { (stage.http_status(letter).await["health"] == "conflicting restore").then_some(()) })
            .await;
    }
    assert_eq!(tokio::join!(can_commit(&stage, 'd'), can_commit(&stage, 'e')), (false, false));
    for leader in ['a', 'd'] {
        let refusal = admin(&stage, leader, &["join", "5", stage.grpc('e')]).await.unwrap_err();
        assert!(refusal.contains("has a different history"), "{refusal}");
        assert_eq!(stage.http_status(leader).await["members"].as_array().unwrap().len(), 1);
    }
    drop(five);
    let _five = spawn(&stage, "empty", ('e', data_dir(&stage, 'f')), &format!("{members} --id 5"));
    stage.ready('d').await;
    admin(&stage, 'd', &["join", "5", stage.grpc('e')]).await.unwrap();
    commit_sample_transaction(&stage.client("d")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_and_another_ledger_ignore_old_nodes() {
    let (stage, [one, two, three]) = three_nodes(RunbookRunner::with_quick_elections("")).await;
    let old = stage.status('a').await["incarnation"].clone();
    let (backup, restored) = (stage.path("backup").display().to_string(), data_dir(&stage, 'd').display().to_string());
    admin(&stage, 'b', &["backup", &backup]).await.unwrap();
    commit_sample_transaction(&stage.client("a")).await;
    drop((one, two, three));
    let restore = [
        "restore",
        &backup,
        "--cluster",
        "venue",
        "--id",
        "4",
        "--advertise",
        stage.grpc('a'),
        "--data-dir",
        &restored,
    ];
    assert!(run(&restore).await.status.success());
    let _four = spawn(&stage, "four", ('a', data_dir(&stage, 'd')), "--cluster venue --id 4");
    let _other = spawn(&stage, "other", ('b', data_dir(&stage, 'e')), "--cluster other --id 2 --initialize");
    let before = [stage.ready('a').await, stage.ready('b').await];
    assert!(before[0]["incarnation"].is_string() && before[0]["incarnation"] != old);
    let _three = spawn(&stage, "three", ('c', data_dir(&stage, 'c')), "--cluster venue --id 3");
    wait_for_refusal(&stage, 'a', "other_incarnation").await;
    wait_for_refusal(&stage, 'b', "other_ledger").await;
    assert!(!can_commit(&stage, 'c').await);
    for (letter, before) in "ab".chars().zip(before) {
        assert_eq!(stage.ready(letter).await["term"], before["term"]);
        commit_sample_transaction(&stage.client(&letter.to_string())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_is_an_empty_directory_does_not_start() {
    let stage = RunbookRunner::with_quick_elections("");
    let lone = || spawn(&stage, "lone", ('a', data_dir(&stage, 'a')), "--cluster venue --initialize");
    let node = lone();
    stage.ready('a').await;
    drop(node);
    let log = data_dir(&stage, 'a').join("log");
    fs::remove_dir_all(&log).unwrap();
    fs::create_dir_all(log.join("lost+found")).unwrap();
    assert_eq!(exit_code(&stage, "lone", lone(), "its volume is not mounted").await, Some(1));
}

/// The disk copy is a snapshot of a running machine, so it records every start of that node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_rolled_back_disk_exits_and_cannot_rejoin_while_the_leader_is_down() {
    let (stage, [one, two, three]) = three_nodes(RunbookRunner::new("")).await;
    let copied = stage.path("copy");
    two.pause();
    copy_directory(data_dir(&stage, 'b'), &copied);
    two.resume();
    drop(three);
    commit_sample_transaction(&stage.client("a")).await;
    drop(two);
    let old = |name| spawn(&stage, name, ('b', &copied), "--cluster venue --id 2");
    assert_eq!(exit_code(&stage, "old", old("old"), "the node has acknowledged").await, Some(70));
    let status = admin(&stage, 'a', &["status"]).await.unwrap();
    assert!(status.contains("WARNING: a peer was refused: node 2 is running on a rolled-back"), "{status}");
    drop(one);
    let _three = stage.spawn_initial_node(3, &[]);
    assert!(undo_removal(&stage, &copied).await.unwrap_err().contains("only a removal can be undone"));
    assert_eq!(exit_code(&stage, "again", old("again"), "seriatim admin remove 2").await, Some(1));
    let _real = [1, 2].map(|node_id| stage.spawn_initial_node(node_id, &[]));
    stage.wait_for_leader("abc").await;
    assert_same_ledger(&stage, "abc").await;
    eventually(|| async { admin(&stage, 'a', &["status"]).await.ok().filter(|shown| !shown.contains("WARNING")) })
        .await;
}

/// The power fails right after a commit, before any registry has recorded the commit. Only the leader's longer log
/// contains it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_full_restart_a_rolled_back_node_does_not_outvote_the_member_with_the_commit() {
    let (mut stage, [one, two, three]) = three_nodes(RunbookRunner::new("")).await;
    let copied = stage.path("copy");
    two.pause();
    copy_directory(data_dir(&stage, 'b'), &copied);
    two.resume();
    drop(three);
    let client = stage.client("a");
    commit_sample_transaction(&client).await;
    let last = commit_with_retries(&client, issue(&client, &key(1), key(2).party(), 777).await).await;
    drop((one, two));
    // The first election waits for twice the longest timeout, here 9.8 s. So a busy machine has time to start node 1.
    stage.environment.push(("SERIATIM_ELECTION_TIMEOUT_MS", "4000".to_owned()));
    let _old = spawn(&stage, "old", ('b', &copied), "--cluster venue --id 2");
    let _three = stage.spawn_initial_node(3, &[]);
    stage.http_status('b').await;
    stage.http_status('c').await;
    // Wait long enough that the two nodes would elect a leader if they did not delay their first election.
    tokio::time::sleep(Duration::from_millis(5_200)).await;
    let _one = stage.spawn_initial_node(1, &[]);
    stage.ready('c').await;
    assert_outcomes_unchanged(&stage.client("c"), &vec![last]).await;
}

/// The evidence of the rollback is the last entry in the restarted member's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_detects_a_rolled_back_disk_before_any_election() {
    let (stage, [one, two, three]) = three_nodes(RunbookRunner::with_quick_elections("")).await;
    let copied = stage.path("copy");
    drop(two);
    copy_directory(data_dir(&stage, 'b'), &copied);
    let two = stage.spawn_initial_node(2, &[]);
    let registered = stage.ready('b').await["applied_index"].as_u64();
    eventually(|| async { (stage.http_status('c').await["applied_index"].as_u64() >= registered).then_some(()) }).await;
    three.stop().await;
    commit_sample_transaction(&stage.client("a")).await;
    drop((one, two));
    let _three = stage.spawn_initial_node(3, &[]);
    // The node reports term 0 until it has read its stored vote.
    let term =
        eventually(|| async { Some(stage.http_status('c').await["term"].clone()).filter(|term| *term != 0) }).await;
    let old = spawn(&stage, "old", ('b', &copied), "--cluster venue --id 2");
    assert_eq!(exit_code(&stage, "old", old, "no record of the node's start number 2").await, Some(70));
    assert_eq!(stage.http_status('c').await["term"], term, "nobody was elected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_cannot_replace_a_running_or_rebooting_member() {
    let (stage, [_one, _two, three]) = three_nodes(RunbookRunner::with_quick_elections("")).await;
    let [equal, older] = ["equal", "older"].map(|name| stage.path(name));
    three.pause();
    [&equal, &older].into_iter().for_each(|to| copy_directory(data_dir(&stage, 'c'), to));
    three.resume();
    let clone = |name, data: &Path| spawn(&stage, name, ('f', data), "--cluster venue --id 3");
    assert_eq!(exit_code(&stage, "equal", clone("equal", &equal), "cloned disk").await, Some(70));
    drop(three);
    let three = stage.start_initial_node(3).await;
    drop(three);
    assert_eq!(
        exit_code(&stage, "older", clone("older", &older), "no record of the node's start number 2").await,
        Some(70)
    );
    let _three = stage.start_initial_node(3).await;
    commit_sample_transaction(&stage.client("c")).await;
    assert_same_ledger(&stage, "abc").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_voter_accepts_a_clock_jump_only_with_an_override_and_prunes_nothing() {
    const CLOCK_JUMP: &str = "--cluster venue --clock-offset-ms 34560000000";
    let stage = RunbookRunner::with_quick_elections("");
    let lone = |arguments: &str| spawn(&stage, "lone", ('a', data_dir(&stage, 'a')), arguments);
    let node = lone("--cluster venue --initialize");
    stage.ready('a').await;
    admin(&stage, 'a', &["keep-history", "30days"]).await.unwrap();
    commit_sample_transaction(&stage.client("a")).await;
    drop(node);
    let node = lone(CLOCK_JUMP);
    let option = eventually(|| async {
        Some(stage.http_status('a').await["health"].as_str()?.split_once("start the node with ")?.1.to_owned())
    });
    let option = option.await;
    assert!(!can_commit(&stage, 'a').await && admin(&stage, 'a', &["keep-history", "10s"]).await.is_err());
    drop(node);
    let node = lone("--cluster venue");
    stage.ready('a').await;
    commit_sample_transaction(&stage.client("a")).await;
    drop(node);
    let _node = lone(&format!("{CLOCK_JUMP} {option}"));
    stage.ready('a').await;
    for retention in ["31days", "30days"] {
        admin(&stage, 'a', &["keep-history", retention]).await.unwrap();
    }
    assert_eq!(stage.status('a').await["earliest_batch"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_warns_if_the_first_node_of_a_grown_cluster_could_form_a_new_cluster() {
    let stage = RunbookRunner::with_quick_elections("");
    let _one = spawn(&stage, "one", ('a', data_dir(&stage, 'a')), "--cluster venue --initialize");
    stage.ready('a').await;
    let alone = admin(&stage, 'a', &["status"]).await.unwrap();
    assert!(alone.contains("old disks: in force from batch") && !alone.contains("WARNING"), "{alone}");
    let _two = spawn(&stage, "two", ('b', data_dir(&stage, 'b')), "--cluster venue --id 2");
    admin(&stage, 'a', &["join", "2", stage.grpc('b')]).await.unwrap();
    let grown = admin(&stage, 'b', &["status"]).await.unwrap();
    assert!(grown.contains("WARNING: node 1 runs with --initialize and without --members"), "{grown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stops_on_request_while_a_change_of_members_cannot_commit() {
    let (stage, [one, two, three]) = three_nodes(RunbookRunner::new("")).await;
    let before = stage.http_status('a').await["last_log_index"].as_u64();
    two.pause();
    three.pause();
    let arguments = ["admin", "add-learner", "4", stage.grpc('d'), "--endpoint", stage.grpc('a')];
    let _adding = stage.spawn("adding", arguments.map(str::to_owned).to_vec());
    let has_started = || async { (stage.http_status('a').await["last_log_index"].as_u64() > before).then_some(()) };
    // A leader that has already noticed its unresponsive followers does not start the change.
    drop(tokio::time::timeout(Duration::from_secs(2), eventually(has_started)).await);
    one.stop().await;
}
