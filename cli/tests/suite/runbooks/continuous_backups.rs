//! Tests the runbook's continuous backups, with a local directory and with an S3 server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use client::{Client, Consistency};
use ledger::Head;
use serde_json::Value;

use super::clients::{build_signed_issuance, eventually, key, with_timeout};
use super::load::{AcknowledgedOutcomes, assert_outcomes_unchanged, commit_with_retries};
use super::runner::{RunbookRunner, http_get, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/backup-and-restore.md");
const TESTED_SECTIONS: &[&str] = &["Back up continuously", "Restore from a repository"];
const BACKUPS_RUN_COMMAND: &str = "seriatim backup run /backups/venue --key-file backup.key --every 6h --log-every 10s --keep 30days --endpoint b:7400,c:7400";

async fn start_three_nodes(runner: &RunbookRunner) -> Vec<TestProcess> {
    let nodes = runner.start_cluster(&[]).await.into();
    runner.wait_for_leader("abc").await;
    nodes
}

/// Commits five transactions at a later log time than any earlier transaction, and returns the resulting head.
async fn commit_transactions(client: &Client, outcomes: &mut AcknowledgedOutcomes) -> Head {
    tokio::time::sleep(Duration::from_millis(20)).await;
    for quantity in 1..=5 {
        outcomes.push(
            commit_with_retries(client, build_signed_issuance(client, &key(1), key(2).party(), quantity).await).await,
        );
    }
    client.position(Consistency::Linearizable).await.unwrap()
}

/// Runs a command with `--json` and returns its output. The command must fail if and only if the output names a fault.
async fn run_json(runner: &RunbookRunner, line: &str) -> Value {
    let command = runner.command(line.split(' ').chain(["--json"]).map(str::to_owned).collect());
    let output = with_timeout(tokio::process::Command::from(command).kill_on_drop(true).output()).await.unwrap();
    let printed: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {}", stderr_text(&output)));
    assert_eq!(output.status.success(), printed["fault"].is_null(), "{line}: {}", stderr_text(&output));
    printed
}

/// Waits until the backup process's metrics show that the batch of `head` is backed up.
async fn wait_until_backed_up(runner: &RunbookRunner, head: &Head) {
    let batch = || {
        let metrics = String::from_utf8(http_get(&runner.hosts[&'v'].http_address, "/metrics")?).unwrap();
        metrics.lines().find_map(|line| line.strip_prefix("seriatim_backup_batch ")?.parse::<u64>().ok())
    };
    eventually(|| async { batch().filter(|batch| *batch >= head.batch) }).await;
}

fn list_objects(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Starts node 4, which has been restored on host `d`.
async fn start_restored_node(runner: &RunbookRunner) -> TestProcess {
    let host = &runner.hosts[&'d'];
    let node = format!(
        "node --cluster venue --id 4 --data-dir {} --listen {} --http-listen {}",
        host.data_dir.display(),
        host.grpc_address,
        host.http_address
    );
    let node = runner.spawn("restored", node.split(' ').map(str::to_owned).collect());
    runner.wait_until_ready('d').await;
    node
}

/// Follows the runbook with a repository at `location`, whose objects are stored in `backups/venue`.
async fn follow_runbook(mut runner: RunbookRunner, location: &str) {
    let key_file = runner.path("backup.key").display().to_string();
    runner.replacements.extend([("backup.key", key_file.clone()), ("--log-every 10s", "--log-every 1s".to_owned())]);
    runner.environment.push(("SERIATIM_HTTP_LISTEN", runner.hosts[&'v'].http_address.clone()));
    let mut nodes = start_three_nodes(&runner).await;
    let (client, mut surviving, mut lost) =
        (runner.client("abc"), AcknowledgedOutcomes::new(), AcknowledgedOutcomes::new());
    runner.run_ok("seriatim key backup.key").await;
    let first = commit_transactions(&client, &mut surviving).await;
    let running = runner.start('v', BACKUPS_RUN_COMMAND).await;
    wait_until_backed_up(&runner, &first).await;
    let second = format!("backups run {location} --once --key-file {key_file} --endpoint {}", runner.grpc_address('a'));
    assert_eq!(run_json(&runner, &second).await["fault"], "SecondWriter");

    // Kill the backup process, and the first node in its endpoint list.
    drop((running, nodes.remove(1)));
    let recovery_point = commit_transactions(&client, &mut surviving).await;
    let running = runner.start('v', BACKUPS_RUN_COMMAND).await;
    let last = commit_transactions(&client, &mut lost).await;
    wait_until_backed_up(&runner, &last).await;
    running.stop().await;
    drop(nodes);
    assert_eq!(list_objects(&runner.path("backups/venue/writers")).len(), 1);

    let listed = runner.run_ok("seriatim backup list /backups/venue --key-file backup.key").await;
    assert!(listed.lines().count() == 3 && listed.contains(&format!("to batch {} ", last.batch)), "{listed}");
    let verified = runner.run_ok("seriatim backup verify /backups/venue --key-file backup.key --cluster venue").await;
    assert!(verified.contains(&last.hash().to_string()), "{verified}");
    assert_eq!(run_json(&runner, &format!("backups list {location}")).await["fault"], "WrongKey");
    for object in list_objects(&runner.path("backups/venue/log")) {
        assert!(!fs::read(object).unwrap().windows(32).any(|bytes| bytes == last.log_root.as_bytes()));
    }

    let time = UNIX_EPOCH + Duration::from_millis(recovery_point.log_time.unix_millis());
    runner.replacements.push(("2026-12-24T17:30:00Z", humantime::format_rfc3339_millis(time).to_string()));
    let line = "seriatim backup restore /backups/venue --key-file backup.key --until 2026-12-24T17:30:00Z --cluster venue --id 4 \
                --advertise d:7400 --data-dir /var/lib/seriatim";
    let restored = runner.run_ok(line).await;
    assert!(restored.contains(&recovery_point.hash().to_string()), "{restored}");
    let _node = start_restored_node(&runner).await;
    let client = runner.client("d");
    assert_outcomes_unchanged(&client, &surviving).await;
    for (transaction, _) in &lost {
        assert_eq!(
            client.transaction(&transaction.id(), Consistency::Linearizable, false).await.unwrap().sequenced,
            None
        );
    }
    // The old repository must refuse the restored cluster as a fork, whether that cluster's history is shorter or
    // longer than the stored history.
    for _ in 0..2 {
        let again = format!("backups run {location} --key-file {key_file} --endpoint {}", runner.grpc_address('d'));
        assert_eq!(run_json(&runner, &again).await["fault"], "Forked");
        commit_transactions(&client, &mut surviving).await;
    }
    runner.assert_all_ran_in(TESTED_SECTIONS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_in_time_between_snapshots_is_restored_from_a_directory() {
    let runner = RunbookRunner::new(PAGE);
    let location = runner.path("backups/venue").display().to_string();
    follow_runbook(runner, &location).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs rclone"]
async fn a_point_in_time_between_snapshots_is_restored_from_an_s3_server() {
    let serve = |arguments: &[&str]| {
        let mut command = Command::new("rclone");
        command.args(["serve", "s3", "--auth-key", "tester,secret"]).args(arguments);
        command
    };
    let mut runner = RunbookRunner::new(PAGE);
    let address = runner.hosts[&'f'].http_address.clone();
    fs::create_dir(runner.path("backups")).unwrap();
    let _server = TestProcess::spawn(serve(&["--addr", &address]).arg(runner.path("")), &runner.path("s3.log"), None);
    eventually(|| async { std::net::TcpStream::connect(&address).ok() }).await;
    let url = format!("http://{address}");
    let settings = [
        ("AWS_ENDPOINT_URL", &*url),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    runner.environment.extend(settings.map(|(name, value)| (name, value.to_owned())));
    runner.replacements.push(("/backups/venue", "s3://backups/venue".to_owned()));
    follow_runbook(runner, "s3://backups/venue").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_share_files_expire_and_report_corruption() {
    let runner = RunbookRunner::new(PAGE);
    let _nodes = start_three_nodes(&runner).await;
    let (client, directory) = (runner.client("a"), runner.path("repository"));
    let back_up = async |keep: &str| {
        let head = commit_transactions(&client, &mut AcknowledgedOutcomes::new()).await;
        (
            head.batch,
            run_json(
                &runner,
                &format!(
                    "backups run {} --once --keep {keep} --endpoint {}",
                    directory.display(),
                    runner.grpc_address('a')
                ),
            )
            .await,
        )
    };
    let verify = async |batch: u64| {
        run_json(
            &runner,
            &format!(
                "verify backup {} --until {batch} --scratch {}",
                directory.display(),
                runner.path("scratch").display()
            ),
        )
        .await
    };
    let ((first, full), (second, incremental)) = (back_up("1day").await, back_up("1day").await);
    assert_eq!(full["new_bytes"], full["bytes"]);
    assert!(incremental["new_bytes"].as_u64() < incremental["bytes"].as_u64(), "{incremental}");
    for batch in first..=second {
        assert_eq!(verify(batch).await["head"]["batch"], batch);
    }

    let chunks = list_objects(&directory.join("chunks"));
    // Wait until the first two snapshots are older than `--keep 6s`. The period is long enough that the third snapshot
    // stays within it, even if that backup is slow.
    tokio::time::sleep(Duration::from_millis(6_100)).await;
    let (third, summary) = back_up("6s").await;
    assert_eq!(summary["expired_snapshots"], 1);
    assert!(chunks.iter().any(|chunk| !chunk.exists()));
    assert_eq!(verify(third - 1).await["valid"], true);
    for outside in [second - 1, third + 1] {
        assert_eq!(verify(outside).await["fault"], "NotCovered");
    }

    // Truncate the repository's chunk files. The next backup must upload them again.
    list_objects(&directory.join("chunks")).iter().for_each(|chunk| fs::write(chunk, []).unwrap());
    assert_eq!(verify(third).await["fault"], "ObjectDamaged");
    let ((fourth, _), _) = (back_up("1day").await, back_up("1day").await);
    fs::write(list_objects(&directory.join("log")).last().unwrap(), [0; 100]).unwrap();
    assert_eq!(verify(fourth + 1).await["fault"], "ObjectDamaged");
    assert_eq!(verify(fourth).await["valid"], true);

    // A corrupt snapshot does not stop later backups, and an older snapshot restores the same ledger as a newer one.
    fs::write(&list_objects(&directory.join("snapshots"))[0], []).unwrap();
    let ((sixth, _), (seventh, _)) = (back_up("1day").await, back_up("1day").await);
    let verified = run_json(&runner, &format!("verify backup {} --snapshot {sixth}", directory.display())).await;
    assert_eq!(verified["head"], verify(seventh).await["head"]);

    // Delete a log segment that follows the newest remaining snapshot. The next backup must upload the missing batches
    // again.
    let (eighth, _) = back_up("1day").await;
    let (snapshots, log) = (list_objects(&directory.join("snapshots")), list_objects(&directory.join("log")));
    snapshots.iter().rev().take(2).chain(log.iter().nth_back(1)).for_each(|object| fs::remove_file(object).unwrap());
    assert_eq!(verify(eighth).await["fault"], "NotCovered");
    back_up("1day").await;
    assert_eq!(verify(eighth).await["valid"], true);

    fs::remove_file(directory.join("repository.json")).unwrap();
    assert_eq!(run_json(&runner, &format!("verify backup {}", directory.display())).await["fault"], "NoRepository");
    assert_eq!(run_json(&runner, "backups run s3:bucket/venue --once").await["fault"], "Location");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_after_a_pruning_gap_and_report_the_missing_range() {
    let mut runner = RunbookRunner::new(PAGE);
    runner.environment.push(("SERIATIM_HTTP_LISTEN", runner.hosts[&'v'].http_address.clone()));
    let _nodes = start_three_nodes(&runner).await;
    let (directory, node) = (runner.path("repository").display().to_string(), runner.grpc_address('a'));
    run_json(&runner, &format!("admin keep-history 10s --endpoint {node}")).await;
    let run = format!("backups run {directory} --log-every 1s --endpoint {node}");
    let before = run_json(&runner, &format!("{run} --once")).await["batch"].as_u64().unwrap();
    let client = runner.client_with_validity("a", Duration::from_secs(9));
    let head = eventually(|| async {
        let head = commit_transactions(&client, &mut AcknowledgedOutcomes::new()).await;
        (runner.status('a').await["earliest_batch"].as_u64() > Some(before + 2)).then_some(head)
    })
    .await;
    let _running = runner.start_process("backups", run.split(' ').map(str::to_owned).collect()).await;
    wait_until_backed_up(&runner, &head).await;
    assert_eq!(
        run_json(&runner, &format!("backups list {directory}")).await["restorable"].as_array().unwrap().len(),
        2
    );
    assert_eq!(
        run_json(&runner, &format!("verify backup {directory} --until {}", before + 1)).await["fault"],
        "NotCovered"
    );
    assert_eq!(run_json(&runner, &format!("verify backup {directory}")).await["head"]["batch"], head.batch);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_among_the_endpoints_is_skipped_and_unfinished_uploads_are_removed() {
    let runner = RunbookRunner::new(PAGE);
    let _nodes = start_three_nodes(&runner).await;
    let (client, directory) = (runner.client("a"), runner.path("repository"));
    let (location, old, new) = (directory.display(), runner.grpc_address('a'), runner.grpc_address('d'));
    commit_transactions(&client, &mut AcknowledgedOutcomes::new()).await;
    run_json(&runner, &format!("backups run {location} --once --endpoint {old}")).await;
    let data = runner.hosts[&'d'].data_dir.display();
    run_json(&runner, &format!("restore {location} --cluster venue --id 4 --advertise {new} --data-dir {data}")).await;
    assert!(list_objects(&directory.join("readers")).is_empty(), "a reader removes its pin");
    commit_transactions(&client, &mut AcknowledgedOutcomes::new()).await;
    run_json(&runner, &format!("backups run {location} --once --endpoint {old}")).await;
    let _successor = start_restored_node(&runner).await;
    for _ in 0..3 {
        commit_transactions(&runner.client("d"), &mut AcknowledgedOutcomes::new()).await;
    }

    let unfinished = ["chunks/00-0#1", "log/1-2#2", "repository.json#1"].map(|name| directory.join(name));
    let notes = directory.join("notes#1");
    unfinished.iter().chain([&notes]).for_each(|file| fs::write(file, "half").unwrap());
    let head = commit_transactions(&client, &mut AcknowledgedOutcomes::new()).await;
    run_json(&runner, &format!("backups run {location} --once --endpoint {new},{old}")).await;
    assert!(notes.exists() && !unfinished.iter().any(|file| file.exists()));
    assert_eq!(
        run_json(&runner, &format!("backups run {location} --once --endpoint {new}")).await["fault"],
        "Forked"
    );

    // Verification must succeed even if it cannot write the pin file that protects the objects it reads from expiry.
    fs::remove_dir(directory.join("readers")).unwrap();
    fs::write(directory.join("readers"), []).unwrap();
    assert_eq!(
        run_json(&runner, &format!("verify backup {location}")).await["head"]["hash"],
        head.hash().to_string()
    );
}
