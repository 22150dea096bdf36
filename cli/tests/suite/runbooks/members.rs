//! Tests the membership runbook. Nodes are killed while the cluster forms, grows, shrinks and recovers.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use client::Client;
use ledger::identifier::tagged_hash;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::task::{JoinHandle, spawn_blocking};

use super::clients::{asset, build_signed_issuance, commit_sample_transaction, eventually, key, with_timeout};
use super::load::{BackgroundLoad, assert_outcomes_unchanged, assert_same_ledger, commit_with_retries};
use super::runner::{RunbookRunner, run, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/members.md");
/// Node flags that limit the Raft log's size, so that the log is purged early and new nodes need a snapshot.
const SHORT_LOG_FLAGS: [&str; 2] = ["--log-bytes-max", "500000"];

/// Returns the health that a node reports, or an empty string if the node does not respond.
async fn health(runner: &RunbookRunner, letter: char) -> String {
    let printed = run(&["health", "ready", "--http", &runner.hosts[&letter].http_address]).await;
    String::from_utf8(printed.stdout).unwrap()
}

fn initial_node_command(node_id: usize) -> String {
    format!(
        "seriatim node --initialize --cluster venue --id {node_id} --members 1=a:7400,2=b:7400,3=c:7400 --data-dir \
         /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480"
    )
}

fn joining_node_command(node_id: usize, host: char) -> String {
    format!(
        "seriatim node --cluster venue --id {node_id} --members 1=a:7400,2=b:7400,3=c:7400 --advertise {host}:7400 \
         --data-dir /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_form_grow_repair_and_shrink_a_cluster() {
    let mut runner = RunbookRunner::new(PAGE);
    let mut nodes: BTreeMap<char, TestProcess> = ('a'..='c')
        .zip(1..)
        .map(|(host, node_id)| (host, runner.spawn_runbook_command(host, &initial_node_command(node_id))))
        .collect();
    for host in 'a'..='c' {
        runner.run_ok_on(host, "seriatim health ready --http 127.0.0.1:7480 --within 2min").await;
    }
    let status = runner.status('a').await;
    assert!(status["members"].as_array().unwrap().iter().all(|member| member["key"].is_string()), "{status}");
    let members = runner.run_ok("seriatim admin members --endpoint a:7400").await;
    assert_eq!(members.lines().count(), 1 + 3, "{members}");
    let load = BackgroundLoad::start(runner.client("abc"));
    load.wait_for_progress().await;

    // Grow the cluster from three nodes to five.
    nodes.insert('d', runner.spawn_runbook_command('d', &joining_node_command(4, 'd')));
    let printed = runner.run_ok("seriatim admin join 4 d:7400 --endpoint a:7400,b:7400,c:7400").await;
    assert_eq!(printed, "node 4 votes\n");
    nodes.insert('e', runner.spawn_runbook_command('e', &joining_node_command(5, 'e')));
    runner.run_ok("seriatim admin add-learner 5 e:7400 --endpoint a:7400,b:7400,c:7400").await;
    eventually(|| async { (health(&runner, 'e').await == "learner\n").then_some(()) }).await;
    runner.retry_until("seriatim admin status --endpoint a:7400", |shown| shown.contains("learner")).await;
    runner.retry("seriatim admin promote 5 --endpoint a:7400,b:7400,c:7400").await;
    runner.wait_until_ready('e').await;
    load.wait_for_progress().await;

    let lost_disk = replace_node_after_disk_loss(&mut runner, &mut nodes, &load).await;
    start_on_old_disk(&runner, &lost_disk, &load).await;

    let printed = runner.run_ok("seriatim admin remove 5 --endpoint a:7400,b:7400,c:7400").await;
    assert!(
        printed.contains("no longer a member") && printed.contains("no longer certifies transactions"),
        "{printed}"
    );
    assert_eq!(nodes.remove(&'e').unwrap().wait_for_exit().await, Some(0));
    // Used node ids are refused, both the id of a removed node and the id of a node whose disk was lost.
    for node_id in ["5", "2"] {
        let refused = run(&["admin", "add-learner", node_id, "f:7400", "--endpoint", runner.grpc_address('a')]).await;
        assert!(stderr_text(&refused).contains("choose an id that was never used"), "{}", stderr_text(&refused));
    }
    runner.wait_for_voters('a', &[1, 3, 4, 6]).await;
    load.wait_for_progress().await;
    let outcomes = load.stop().await;
    assert_outcomes_unchanged(&runner.client("abcd"), &outcomes).await;
    assert_same_ledger(&runner, "abcd").await;
    runner.assert_all_ran();
}

/// Removes node 2's disk and replaces the node as the runbook describes. Returns the path of the old disk.
async fn replace_node_after_disk_loss(
    runner: &mut RunbookRunner,
    nodes: &mut BTreeMap<char, TestProcess>,
    load: &BackgroundLoad,
) -> String {
    // Kill the node under load.
    drop(nodes.remove(&'b'));
    let lost_disk = runner.path("lost");
    fs::rename(&runner.hosts[&'b'].data_dir, &lost_disk).unwrap();
    let refused = runner.run_on('b', &initial_node_command(2)).await;
    assert_eq!(refused.status.code(), Some(1), "{}", stderr_text(&refused));
    assert!(stderr_text(&refused).contains("its disk was lost"), "{}", stderr_text(&refused));
    load.wait_for_progress().await;
    runner.run_ok("seriatim admin remove 2 --endpoint a:7400,c:7400").await;
    nodes.insert('b', runner.spawn_runbook_command('b', &joining_node_command(6, 'b')));
    let printed = runner.run_ok("seriatim admin join 6 b:7400 --endpoint a:7400,c:7400").await;
    assert_eq!(printed, "node 6 votes\n");
    runner.wait_until_ready('b').await;
    load.wait_for_progress().await;
    lost_disk.display().to_string()
}

/// Restarts the replaced node from its old disk at another address, and asserts that it exits without causing an
/// election.
async fn start_on_old_disk(runner: &RunbookRunner, lost_disk: &str, load: &BackgroundLoad) {
    let term = async || runner.status('a').await["term"].as_u64().unwrap();
    let before = term().await;
    let host = &runner.hosts[&'f'];
    let arguments = [
        ["node", "--cluster", super::runner::LEDGER_NAME].as_slice(),
        &["--id", "2", "--data-dir", lost_disk, "--listen", &host.grpc_address, "--http-listen", &host.http_address],
    ];
    let old = runner.spawn("old", arguments.concat().into_iter().map(str::to_owned).collect());
    assert_eq!(old.wait_for_exit().await, Some(0));
    assert!(fs::read_to_string(runner.path("old.log")).unwrap().contains("node 2 was removed from the cluster"));
    load.wait_for_progress().await;
    assert_eq!(term().await, before, "the removed node caused an election");
    assert!(!runner.voters('a').await.contains(&2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retrying_an_interrupted_bootstrap_forms_a_single_cluster() {
    let runner = RunbookRunner::new(PAGE);
    // All nodes are killed twice: when the first node has begun to write its log, and when it has finished starting.
    let start = || (1..=3).map(|node_id| runner.spawn_initial_node(node_id, &[])).collect::<Vec<TestProcess>>();
    let nodes = start();
    let log = runner.hosts[&'a'].data_dir.join("log");
    eventually(|| async { log.exists().then_some(()) }).await;
    drop(nodes);
    let nodes = start();
    let http_address = &runner.hosts[&'a'].http_address;
    let started = || async { run(&["health", "startup", "--http", http_address]).await.status.success().then_some(()) };
    eventually(started).await;
    drop(nodes);
    let nodes = runner.start_cluster(&[]).await;
    // Raise the protocol version, as the runbook prescribes after an interrupted first start.
    super::roles::run_ok(&["admin", "raise-protocol", "--endpoint", runner.grpc_address('a')]).await;
    for letter in "abc".chars() {
        eventually(|| async { runner.http_status(letter).await["incarnation"].as_str().map(drop) }).await;
        runner.wait_until_ready(letter).await;
        runner.wait_for_voters(letter, &[1, 2, 3]).await;
    }
    let mut outcomes = Vec::new();
    for letter in "abc".chars() {
        let node_client = runner.client(&letter.to_string());
        outcomes.push(
            commit_with_retries(&node_client, build_signed_issuance(&node_client, &key(1), key(2).party(), 1).await)
                .await,
        );
    }
    assert_same_ledger(&runner, "abc").await;
    drop(nodes);
    // Restart all nodes with their original commands.
    let _nodes = runner.start_cluster(&[]).await;
    assert_outcomes_unchanged(&runner.client("abc"), &outcomes).await;
    assert_same_ledger(&runner, "abc").await;
}

/// Commits a few megabytes of outputs. Each output has a different owner, so that the data does not compress well.
async fn fill_ledger(client: &Client) {
    for round in 0_u64..60 {
        let mut transaction = client.begin().await.unwrap();
        for index in 0_u64..500 {
            let holder = tagged_hash(b"seriatim filling", &[&round.to_le_bytes(), &index.to_le_bytes()]);
            transaction.issue(asset(&key(1)), ledger::Party::from_bytes(holder), ledger::Quantity::new(1));
        }
        let filling = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        let _committed = commit_with_retries(client, filling).await;
    }
}

/// A running `seriatim admin join` process, whose standard error can be read line by line.
struct JoinProcess {
    process: Child,
    stderr: BufReader<std::process::ChildStderr>,
}

impl JoinProcess {
    fn start(runner: &RunbookRunner, node_id: &str, host: char, endpoints: &str) -> Self {
        let endpoints: Vec<&str> = endpoints.chars().map(|letter| runner.grpc_address(letter)).collect();
        let arguments = ["admin", "join", node_id, runner.grpc_address(host), "--endpoint", &endpoints.join(",")];
        let mut command = runner.command(arguments.map(str::to_owned).to_vec());
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let stderr = BufReader::new(process.stderr.take().unwrap());
        Self { process, stderr }
    }

    /// Waits until the command reports that the node was added.
    async fn wait_until_added(mut self) -> Self {
        let read = spawn_blocking(move || {
            let mut line = String::new();
            self.stderr.read_line(&mut line).unwrap();
            assert!(line.contains("it votes once it is promoted"), "{line}");
            self
        });
        with_timeout(read).await.unwrap()
    }

    /// Waits until the command exits, and reads the rest of its output.
    async fn wait_for_exit(self) -> Output {
        let Self { mut process, stderr } = self;
        let output = spawn_blocking(move || {
            process.stderr = Some(stderr.into_inner());
            process.wait_with_output().unwrap()
        });
        with_timeout(output).await.unwrap()
    }
}

/// Whether a node is receiving a snapshot, or was when it was killed.
fn has_partial_snapshot(data: &Path) -> bool {
    let is_partial =
        |entry: fs::DirEntry| entry.path().is_dir() && entry.file_name().to_string_lossy().ends_with(".partial");
    fs::read_dir(data.join("ledger")).is_ok_and(|mut entries| entries.any(|entry| entry.is_ok_and(is_partial)))
}

/// Kills a node as soon as it receives a snapshot.
fn kill_during_snapshot(data: PathBuf, node: TestProcess) -> JoinHandle<()> {
    spawn_blocking(move || {
        while !has_partial_snapshot(&data) {
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(node);
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_completes_after_its_learner_is_killed_during_a_snapshot() {
    let runner = RunbookRunner::new(PAGE);
    let _first = runner.start_cluster(&SHORT_LOG_FLAGS).await;
    runner.wait_for_leader("abc").await;
    let client = runner.client("abc");
    fill_ledger(&client).await;
    for letter in "abc".chars() {
        eventually(|| async { runner.status(letter).await["purged_index"].as_u64().filter(|index| *index > 0) }).await;
    }
    let load = BackgroundLoad::start(client.clone());
    load.wait_for_progress().await;

    let data = runner.hosts[&'d'].data_dir.clone();
    let killed = kill_during_snapshot(data.clone(), runner.spawn_node('d', 4, &["node"]));
    let joining = JoinProcess::start(&runner, "4", 'd', "abc").wait_until_added().await;
    with_timeout(killed).await.unwrap();
    assert!(has_partial_snapshot(&data), "it was killed in the middle");
    assert!(!runner.voters('a').await.contains(&4), "it had not caught up");
    load.wait_for_progress().await;
    let _learner = runner.spawn_node('d', 4, &["node"]);
    let joined = joining.wait_for_exit().await;
    assert!(joined.status.success(), "{}", stderr_text(&joined));
    runner.wait_until_ready('d').await;
    runner.wait_for_voters('a', &[1, 2, 3, 4]).await;
    let outcomes = load.stop().await;
    assert_outcomes_unchanged(&runner.client("d"), &outcomes).await;
    assert_same_ledger(&runner, "abcd").await;
}

/// Polls every millisecond until a host lists `node` as a voter, even if the membership change is not committed yet.
async fn wait_until_listed_as_voter(runner: &RunbookRunner, letter: char, node: u64) {
    let admin = AdminClient::connect(format!("http://{}", runner.grpc_address(letter))).await.unwrap();
    let polling = async {
        loop {
            let status = admin.clone().get_status(wire::GetStatusRequest {}).await.unwrap().into_inner();
            if status.members.iter().any(|member| member.node == node && member.voter) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    with_timeout(polling).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_completes_after_the_leader_is_killed() {
    let runner = RunbookRunner::with_quick_elections(PAGE);
    let mut nodes: Vec<(char, usize, TestProcess)> = "abc"
        .chars()
        .zip(1..)
        .map(|(letter, node_id)| (letter, node_id, runner.spawn_initial_node(node_id, &[])))
        .collect();
    runner.wait_for_leader("abc").await;
    let load = BackgroundLoad::start(runner.client("abc"));
    load.wait_for_progress().await;
    for (node_id, host, letters) in [(4, 'd', "abc"), (5, 'e', "abcd")] {
        let leader = runner.wait_for_leader(letters).await;
        nodes.push((host, node_id, runner.spawn_node(host, node_id, &["node"])));
        let joining = JoinProcess::start(&runner, &node_id.to_string(), host, letters).wait_until_added().await;
        if node_id == 5 {
            // For node 5, kill the leader during or right after the promotion. For node 4, the leader was killed as
            // soon as the learner was added.
            wait_until_listed_as_voter(&runner, leader, 5).await;
        }
        let position = nodes.iter().position(|(letter, _, _)| *letter == leader).unwrap();
        let (_, killed, process) = nodes.remove(position);
        drop(process);
        let joined = joining.wait_for_exit().await;
        assert!(joined.status.success(), "{}", stderr_text(&joined));
        load.wait_for_progress().await;
        let arguments: &[&str] = if killed <= 3 { &["node", "--initialize"] } else { &["node"] };
        nodes.push((leader, killed, runner.spawn_node(leader, killed, arguments)));
        for letter in letters.chars().chain([host]) {
            runner.wait_until_ready(letter).await;
        }
        let expected: Vec<u64> = (1..=u64::try_from(node_id).unwrap()).collect();
        for letter in letters.chars().chain([host]) {
            runner.wait_for_voters(letter, &expected).await;
        }
    }
    let outcomes = load.stop().await;
    assert_outcomes_unchanged(&runner.client("abcde"), &outcomes).await;
    commit_sample_transaction(&runner.client("e")).await;
    assert_same_ledger(&runner, "abcde").await;
}

/// The index of the last entry in a node's log.
async fn last_log_index(runner: &RunbookRunner, letter: char) -> u64 {
    let mut admin = AdminClient::connect(format!("http://{}", runner.grpc_address(letter))).await.unwrap();
    with_timeout(admin.get_status(wire::GetStatusRequest {})).await.unwrap().into_inner().last_log_index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_completes_after_the_leader_is_killed() {
    let runner = RunbookRunner::new(PAGE);
    let mut nodes: BTreeMap<char, (usize, TestProcess)> = "abc"
        .chars()
        .zip(1..)
        .map(|(letter, node_id)| (letter, (node_id, runner.spawn_initial_node(node_id, &[]))))
        .collect();
    runner.wait_for_leader("abc").await;
    nodes.insert('d', (4, runner.spawn_node('d', 4, &["node"])));
    let joined = JoinProcess::start(&runner, "4", 'd', "abc").wait_for_exit().await;
    assert!(joined.status.success(), "{}", stderr_text(&joined));
    let leader = runner.wait_for_leader("abcd").await;
    let load = BackgroundLoad::start(runner.client("abcd"));
    load.wait_for_progress().await;
    // Stop the load, so that the next entry in the leader's log is the membership change.
    let mut outcomes = load.stop().await;
    let others: Vec<char> = nodes.keys().copied().filter(|letter| *letter != leader).collect();
    let [leaves, stay @ ..] = others.as_slice() else { panic!("{others:?}") };
    let node_id = nodes[leaves].0.to_string();
    let before = last_log_index(&runner, leader).await;

    // Pause two of the four voters, so that the removal cannot commit.
    stay.iter().for_each(|letter| nodes[letter].1.pause());
    let all_endpoints =
        "abcd".chars().map(|letter| runner.grpc_address(letter).to_owned()).collect::<Vec<_>>().join(",");
    let (at_the_leader, removed) = (runner.grpc_address(leader).to_owned(), node_id.clone());
    let removing = tokio::spawn(async move { run(&["admin", "remove", &removed, "--endpoint", &at_the_leader]).await });
    eventually(|| async { (last_log_index(&runner, leader).await > before).then_some(()) }).await;
    assert!(!removing.is_finished(), "the leader is killed in the middle");
    let (killed, process) = nodes.remove(&leader).unwrap();
    drop(process);
    stay.iter().for_each(|letter| nodes[letter].1.resume());
    let output = removing.await.unwrap();
    assert!(!output.status.success(), "the node that received the command was killed");
    let again = ["admin", "remove", &node_id, "--endpoint", &all_endpoints];
    eventually(|| async { run(&again).await.status.success().then_some(()) }).await;
    let load = BackgroundLoad::start(runner.client(&stay.iter().collect::<String>()));
    load.wait_for_progress().await;
    drop(nodes.remove(leaves));

    let arguments: &[&str] = if killed <= 3 { &["node", "--initialize"] } else { &["node"] };
    nodes.insert(leader, (killed, runner.spawn_node(leader, killed, arguments)));
    let expected: Vec<u64> = nodes.values().map(|(node_id, _)| u64::try_from(*node_id).unwrap()).collect();
    let remaining: String = nodes.keys().collect();
    for letter in remaining.chars() {
        runner.wait_until_ready(letter).await;
        runner.wait_for_voters(letter, &expected).await;
    }
    load.wait_for_progress().await;
    outcomes.extend(load.stop().await);
    assert_outcomes_unchanged(&runner.client(&remaining), &outcomes).await;
    assert_same_ledger(&runner, &remaining).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_admission_of_a_validator_waits_for_a_cluster_that_starts_late() {
    let runner = RunbookRunner::new(PAGE);
    let key = client::Key::from_seed([7; 32]).party().to_string();
    let arguments = ["admin", "add-validator", &key, "--patience", "2min", "--endpoint", runner.grpc_address('a')];
    let _admission = runner.spawn("admission", super::roles::to_strings(&arguments));
    let prints =
        |text| std::future::ready(fs::read_to_string(runner.path("admission.log")).unwrap().find::<&str>(text));
    eventually(|| prints("waiting: ")).await;
    let _nodes = runner.start_cluster(&[]).await;
    eventually(|| prints("1 added")).await;
}
