//! Tests the runbook for a lost majority: once with a survivor that is ahead of the repository, on a governed ledger,
//! and once with a survivor that is behind it.

use super::clients::{build_signed_issuance, eventually, key};
use super::governors::{public_key, run_admin_ok, sign};
use super::load::{AcknowledgedOutcomes, assert_outcomes_unchanged, assert_same_ledger, commit_with_retries};
use super::runner::{RunbookRunner, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/lost-majority.md");
const RESTORE_OPTIONS: &str = "--cluster venue --id 4 --advertise d:7400 --data-dir /var/lib/seriatim";

async fn new_runner() -> RunbookRunner {
    let mut runner = RunbookRunner::with_quick_elections(PAGE);
    runner.replacements.push(("backup.key", runner.path_string("backup.key")));
    runner.exec_ok('a', "key backup.key").await;
    runner
}

async fn commit(runner: &RunbookRunner, hosts: &str, acknowledged: &mut AcknowledgedOutcomes) {
    let client = runner.client(hosts);
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
    acknowledged.push(commit_with_retries(&client, transaction).await);
}

async fn update_repository(runner: &RunbookRunner) {
    runner.exec_ok('b', "backups run backups/venue --key-file backup.key --keep-log forever --once").await;
}

/// Follows steps 2 to 4. Returns the last batches of the survivor and of the repository.
async fn compare_sources(runner: &mut RunbookRunner, survivor: TestProcess) -> [u64; 2] {
    let backup = runner.run_on('a', "seriatim backup create /backups/survivor-a --endpoint a:7400").await;
    assert!(backup.status.success() && format!("{backup:?}").contains("WARNING"), "{}", stderr_text(&backup));
    let mut batches = Vec::new();
    for source in ["survivor-a", "venue --key-file backup.key"] {
        let printed = runner.run_ok(&format!("seriatim backup verify /backups/{source} --cluster venue")).await;
        let verified = runner.exec_json('a', &format!("verify backup backups/{source}")).await;
        let batch = verified["head"]["batch"].as_u64().unwrap();
        assert!(printed.contains(&format!("batch {batch}")), "{printed}");
        batches.push(batch);
    }
    survivor.stop().await;
    batches.try_into().unwrap()
}

fn spawn_restored_node(runner: &RunbookRunner) -> TestProcess {
    let host = &runner.hosts[&'d'];
    let (data, grpc, http) = (host.data_dir.display(), &host.grpc_address, &host.http_address);
    let line = format!("node --cluster venue --id 4 --data-dir {data} --listen {grpc} --http-listen {http}");
    runner.spawn("d", line.split(' ').map(str::to_owned).collect())
}

/// Follows step 7, and checks that nothing is lost and that the new repository has every batch.
async fn check_restored_ledger(runner: &mut RunbookRunner, mut acknowledged: AcknowledgedOutcomes) {
    runner.wait_until_ready('d').await;
    assert_outcomes_unchanged(&runner.client("d"), &acknowledged).await;
    commit(runner, "d", &mut acknowledged).await;
    runner.replacements.push(("--keep-log", "--once --keep-log".to_owned()));
    let line = "seriatim backup run /backups/venue-2 --key-file backup.key --keep-log forever --continue-from \
         /backups/venue --endpoint d:7400";
    runner.run_ok(line).await;
    runner.exec_ok('d', "trust init --trust trust.toml").await;
    let audit = "verify ledger --trust trust.toml --archive backups/venue-2 --key-file backup.key";
    runner.exec_ok('d', audit).await;
}

/// Returns the runner, which has recorded the commands that were run.
async fn recover_governed_ledger_from_survivor() -> RunbookRunner {
    let mut runner = new_runner().await;
    let [a, b, c] = runner.start_cluster(&[]).await;
    let governors = [public_key(&runner, "ann.key").await, public_key(&runner, "bob.key").await].join(",");
    run_admin_ok(&runner, &format!("appoint-governors {governors} --required 2 --prepare appoint.txt")).await;
    sign(&runner, "appoint.txt", &["ann", "bob"]).await;
    run_admin_ok(&runner, "submit appoint.txt").await;
    let mut acknowledged = Vec::new();
    commit(&runner, "abc", &mut acknowledged).await;
    update_repository(&runner).await;
    commit(&runner, "abc", &mut acknowledged).await;
    assert_same_ledger(&runner, "abc").await;
    drop((b, c));

    runner.exec_ok('a', "admin backup governors-copy").await;
    let [survivor, repository] = compare_sources(&mut runner, a).await;
    assert!(survivor > repository, "{survivor} {repository}");
    let printed = runner.run_ok(&format!("seriatim backup restore /backups/survivor-a {RESTORE_OPTIONS}")).await;
    let governors_copy = runner.exec_json('d', "verify backup governors-copy").await;
    assert!(printed.contains(governors_copy["state"].as_str().unwrap()), "{printed}");
    let _d = spawn_restored_node(&runner);
    eventually(|| async { (runner.http_status('d').await["health"] == "awaiting the governors").then_some(()) }).await;
    for line in [
        "approve-restore --prepare restore.txt",
        "sign restore.txt --key-file ann.key",
        "sign restore.txt --key-file bob.key",
        "submit restore.txt",
    ] {
        runner.exec_ok('d', &format!("admin {line}")).await;
    }
    check_restored_ledger(&mut runner, acknowledged).await;
    runner
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_newest_of_the_survivor_and_the_repository_is_restored() {
    let mut runner = new_runner().await;
    runner.executed_commands = recover_governed_ledger_from_survivor().await.executed_commands.clone();

    let [a, b, c] = runner.start_cluster(&[]).await;
    let mut acknowledged = Vec::new();
    commit(&runner, "abc", &mut acknowledged).await;
    a.stop().await;
    commit(&runner, "bc", &mut acknowledged).await;
    update_repository(&runner).await;
    drop((b, c));
    let a = runner.spawn_initial_node(1, &[]);
    eventually(|| async { runner.http_status('a').await["head"]["batch"].as_u64() }).await;

    let [survivor, repository] = compare_sources(&mut runner, a).await;
    assert!(survivor < repository, "{survivor} {repository}");
    runner.run_ok(&format!("seriatim backup restore /backups/venue --key-file backup.key {RESTORE_OPTIONS}")).await;
    let _d = spawn_restored_node(&runner);
    check_restored_ledger(&mut runner, acknowledged).await;
    runner.assert_all_ran();
}
