//! Tests the restore hold, which blocks transactions on a restored ledger until an operator resumes it. A key that was
//! revoked after the restore point must never work again.

use std::fs;
use std::process::Output;

use client::Key;
use serde_json::Value;

use super::clients::{build_signed_issuance, with_timeout};
use super::runner::{RunbookRunner, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/backup-and-restore.md");
const TESTED_SECTIONS: &[&str] = &["Restore hold"];
const BACKUP_COMMAND: &str = "backups run backups/venue --once --key-file backup.key";

/// Runs a command in the runner's directory, against the node on this host.
pub(super) async fn try_run(runner: &RunbookRunner, host: char, line: &str) -> Output {
    let mut command = tokio::process::Command::from(runner.command(line.split(' ').map(str::to_owned).collect()));
    command.current_dir(runner.path("")).env("SERIATIM_ENDPOINTS", runner.grpc_address(host)).kill_on_drop(true);
    with_timeout(command.output()).await.unwrap()
}

pub(super) async fn run_json(runner: &RunbookRunner, host: char, line: &str) -> Value {
    let output = try_run(runner, host, &format!("{line} --json")).await;
    assert!(
        output.status.success(),
        "{line}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        stderr_text(&output)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

pub(super) fn spawn_node(runner: &RunbookRunner, host: char, options: &str) -> TestProcess {
    let addresses = &runner.hosts[&host];
    let line = format!(
        "node --cluster venue {options} --data-dir {} --listen {} --http-listen {}",
        addresses.data_dir.display(),
        addresses.grpc_address,
        addresses.http_address
    );
    runner.spawn(&host.to_string(), line.split(' ').map(str::to_owned).collect())
}

async fn restore(runner: &RunbookRunner, source: &str, data_dir: &str) -> Value {
    let line = format!(
        "restore {source} --cluster venue --id 4 --advertise {} --data-dir {data_dir}",
        runner.grpc_address('d')
    );
    run_json(runner, 'd', &line).await
}

/// Submits a transaction signed with a party's founding key, without retries, and asserts that the response contains
/// `expected`.
async fn assert_response(runner: &RunbookRunner, host: char, name: &str, expected: &str) {
    let (client, key) = (runner.client(&host.to_string()), Key::load(&runner.path(name)).unwrap());
    let transactions = vec![build_signed_issuance(&client, &key, key.party(), 1).await.bytes().clone()];
    let request = proto::wire::SubmitRequest {
        submissions: vec![proto::wire::Submission { tag: 0, transactions }],
        timeout_ms: 0,
    };
    let mut node = proto::wire::ledger_client::LedgerClient::connect(format!("http://{}", runner.grpc_address(host)))
        .await
        .unwrap();
    let response = node.submit(request).await.unwrap().into_inner();
    let result = format!("{:?}", proto::convert::SubmissionResult::try_from(&response.results[0]).unwrap());
    assert!(result.contains(expected), "{name} on {host}: {result}");
}

/// Backs up a ledger that has no signing policies yet to both a directory and a repository. Returns the last batch in
/// the backups.
async fn back_up(runner: &RunbookRunner) -> Value {
    for name in ["alice", "bob", "carol", "backup"] {
        assert!(try_run(runner, 'a', &format!("key {name}.key")).await.status.success());
    }
    assert_response(runner, 'a', "alice.key", "Committed").await;
    run_json(runner, 'a', "admin backup plain").await;
    run_json(runner, 'a', BACKUP_COMMAND).await["batch"].clone()
}

/// Covers three ways to revoke a key again after a restore. Alice's rotation is reapplied from the backup repository,
/// Bob's is reapplied from his party file, and Carol signs a new rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_keep_revoked_keys_revoked() {
    let mut runner = RunbookRunner::new(PAGE);
    for file in ["backup.key", "bob.party", "carol.key", "carol.request"] {
        runner.replacements.push((file, runner.path(file).display().to_string()));
    }
    let old = spawn_node(&runner, 'a', "--id 1 --initialize").wait_until_ready().await;
    let batch = back_up(&runner).await;
    for line in [
        "wallet --key alice.key rotate",
        "wallet --key alice.key rotate",
        BACKUP_COMMAND,
        "wallet --key bob.key rotate",
    ] {
        run_json(&runner, 'a', line).await;
    }
    drop(old);
    assert_eq!(run_json(&runner, 'a', "verify backup backups/venue --key-file backup.key").await["policies"], 1);
    assert_eq!(restore(&runner, "backups/venue --key-file backup.key", "newest").await["held"], true);
    let unheld = restore(&runner, "plain", "unheld").await;
    assert!(unheld["held"] == false && unheld["warnings"][0].as_str().unwrap().contains("--hold"), "{unheld}");
    let restored = restore(&runner, &format!("backups/venue --key-file backup.key --until {batch}"), "d").await;
    assert!(restored["held"] == true && restored["lost_policy_changes"] == 2, "{restored}");

    drop(spawn_node(&runner, 'd', "--id 4").wait_until_ready().await);
    let _d = spawn_node(&runner, 'd', "--id 4").wait_until_ready().await;
    let _e = spawn_node(
        &runner,
        'e',
        &format!("--id 5 --members 4={} --advertise {}", runner.grpc_address('d'), runner.grpc_address('e')),
    );
    runner.http_status('e').await;
    run_json(&runner, 'd', &format!("admin join 5 {}", runner.grpc_address('e'))).await;
    for host in ['d', 'e'] {
        let status = runner.wait_until_ready(host).await;
        assert!(
            status["restore_held"] == true && status["warnings"].to_string().contains("admin resume"),
            "{status}"
        );
        assert_response(&runner, host, "bob.key", "admin resume").await;
    }
    for expected in ["Changes reapplied: 2", "Changes reapplied: 0"] {
        let line = "seriatim admin reapply --repository /backups/venue --key-file backup.key --endpoint d:7400";
        let printed = runner.run_ok(line).await;
        assert!(printed.contains(expected), "{printed}");
    }
    runner.run_ok("seriatim admin reapply bob.party --endpoint d:7400").await;
    runner.run_ok("seriatim wallet --key carol.key --endpoint d:7400 rotate --prepare carol.request").await;
    runner.run_ok("seriatim admin reapply carol.request --endpoint d:7400").await;
    assert_eq!(run_json(&runner, 'e', "admin reapply .").await["applied"], 0);
    assert_eq!(runner.run_ok("seriatim admin resume --endpoint d:7400").await, "the cluster is open\n");
    assert!(run_json(&runner, 'e', "admin resume").await["done"].to_string().contains("not held"));
    for name in ["alice.key", "bob.key", "carol.key"] {
        assert_response(&runner, 'e', name, "Rejected").await;
        run_json(&runner, 'e', &format!("wallet --key {name} issue NEW 1")).await;
    }
    runner.assert_all_ran_in(TESTED_SECTIONS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_an_old_protocol_backup_blocks_writes_if_a_later_snapshot_has_a_key_rotation() {
    let mut runner = RunbookRunner::new(PAGE);
    runner.limit_protocol(Some("10"));
    let old = spawn_node(&runner, 'a', "--id 1 --initialize").wait_until_ready().await;
    runner.limit_protocol(None);
    let batch = back_up(&runner).await;
    old.stop().await;
    let old = spawn_node(&runner, 'a', "--id 1").wait_until_ready().await;
    for line in ["admin raise-protocol", "wallet --key alice.key rotate", BACKUP_COMMAND] {
        run_json(&runner, 'a', line).await;
    }
    drop(old);
    fs::remove_dir_all(runner.path("backups/venue/log")).unwrap();
    assert_eq!(
        restore(&runner, &format!("backups/venue --key-file backup.key --until {batch}"), "d").await["held"],
        true
    );

    let _d = spawn_node(&runner, 'd', "--id 4").wait_until_ready().await;
    assert_response(&runner, 'd', "alice.key", "admin resume").await;
    // Resume the ledger before reapplying Alice's key rotation. She must stay blocked, because the restore detected
    // that her rotation was lost.
    assert!(run_json(&runner, 'd', "admin resume").await["done"].to_string().contains("1 party is blocked"));
    assert_response(&runner, 'd', "alice.key", "is blocked").await;
    assert_response(&runner, 'd', "bob.key", "Committed").await;
    let reapply = "admin reapply --repository backups/venue --key-file backup.key";
    assert!(stderr_text(&try_run(&runner, 'd', reapply).await).contains("raise-protocol"));
    run_json(&runner, 'd', "admin raise-protocol").await;
    assert_eq!(run_json(&runner, 'd', reapply).await["applied"], 1);
    assert_response(&runner, 'd', "alice.key", "Rejected").await;
    assert_eq!(runner.status('d').await["blocked_parties"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_to_before_a_freeze_blocks_the_issuers_assets_until_an_operator_unblocks_them() {
    let runner = RunbookRunner::new(PAGE);
    let old = spawn_node(&runner, 'a', "--id 1 --initialize").wait_until_ready().await;
    back_up(&runner).await;
    let [alice, bob] = ["alice.key", "bob.key"].map(|name| Key::load(&runner.path(name)).unwrap().party());
    let create = "wallet --key mint.party issuer create --controller compliance.party";
    let issuer = run_json(&runner, 'a', create).await["issuer"].as_str().unwrap().to_owned();
    run_json(&runner, 'a', &format!("wallet --key mint.party issue COIN 10 --to {alice}")).await;
    run_json(&runner, 'a', "wallet --key bob.key issue BOND 10").await;
    let proposal =
        run_json(&runner, 'a', &format!("wallet --key alice.key propose {bob} 1 COIN@{issuer} 1 BOND@{bob}")).await;
    run_json(&runner, 'a', BACKUP_COMMAND).await;
    let freeze = format!("wallet --key compliance.party issuer freeze {alice}");
    for line in [&freeze, "wallet --key compliance.party rotate"] {
        run_json(&runner, 'a', line).await;
    }
    drop(old);
    assert_eq!(restore(&runner, "backups/venue --key-file backup.key", "d").await["held"], true);

    let _d = spawn_node(&runner, 'd', "--id 4").wait_until_ready().await;
    run_json(&runner, 'd', "admin reapply compliance.party").await;
    assert!(run_json(&runner, 'd', "admin resume").await["done"].to_string().contains("may have undone a freeze"));
    let assert_payments_fail = async |expected| {
        let accept = format!("bob.key accept {}", proposal["terms"]["id"].as_str().unwrap());
        for line in [format!("alice.key transfer {bob} 1 COIN@{issuer}"), accept] {
            let output = try_run(&runner, 'd', &format!("wallet --key {line}")).await;
            let printed = format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr_text(&output));
            assert!(!output.status.success() && printed.contains(expected), "{line}: {printed}");
        }
    };
    assert_payments_fail("its assets are blocked").await;
    run_json(&runner, 'd', &format!("wallet --key bob.key transfer {alice} 1 BOND")).await;
    run_json(&runner, 'd', &freeze).await;
    run_json(&runner, 'd', &format!("admin resume --unblock {issuer}")).await;
    assert_payments_fail("frozen by the issuer").await;
    run_json(&runner, 'd', &format!("wallet --key mint.party issue COIN 1 --to {bob}")).await;
}
