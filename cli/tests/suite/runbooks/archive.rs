//! Tests the archive runbook. The history must survive pruning, a backup outage, the loss of every disk and a restore.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::clients::{eventually, key};
use super::runner::{RunbookRunner, stderr_text};
use super::single::{has_pruned, has_warning};
use crate::resilience::disks::SmallDisk;

const PAGE: &str = include_str!("../../../../docs/runbooks/archive.md");
const BACKUPS_RUN_COMMAND: &str =
    "seriatim backup run /backups/venue --key-file backup.key --keep 30days --keep-log forever --endpoint a:7400";
const AUDIT_COMMAND: &str = "seriatim verify ledger --trust trust.toml --archive /backups/venue --key-file backup.key --progress-file audit.progress --endpoint a:7400";

async fn new_runner() -> RunbookRunner {
    let mut runner = RunbookRunner::new(PAGE);
    for name in ["backup.key", "trust.toml", "audit.progress", "proof.json", "receipt.json", "smt-files"] {
        runner.replacements.push((name, runner.path_string(name)));
    }
    let http = runner.hosts[&'v'].http_address.clone();
    runner.environment.extend([("SERIATIM_HTTP_LISTEN", http), ("SERIATIM_BACKUP_LOG_EVERY", "1s".to_owned())]);
    for line in ["key backup.key", "wallet keygen"] {
        runner.exec_ok('a', line).await;
    }
    runner
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_payment_is_provable_after_pruning_and_the_loss_of_every_disk() {
    let mut runner = new_runner().await;
    let (node, prover) = (runner.start_pruning_ledger().await, runner.spawn_fresh_prover('a', ""));
    runner.run_ok("seriatim admin prune-unarchived deny --endpoint a:7400").await;
    runner.exec_ok('a', "wallet issue USD 100 --reference INV-1").await;
    let payment = runner.exec_json('a', &format!("wallet transfer {} 7 USD", key(2).party())).await;
    let unnamed = payment["transaction"].as_str().unwrap();
    runner.exec_ok('a', "trust init --trust stale.toml").await;
    runner.exec_ok('a', "trust init --trust trust.toml").await;
    let first = runner.commit_expiring_transaction('a').await;
    let early_changes = runner.exec_ok('a', "changes").await;

    // The node must not prune a batch before the backup process has archived it.
    let held_status = runner.commit_until('a', |status| status["earliest_batch"].as_u64() > Some(first)).await;
    assert!(!has_pruned(&held_status, 1) && has_warning(&held_status, "pruning_held_back"), "{held_status}");
    let backups = runner.start('v', BACKUPS_RUN_COMMAND).await;
    runner.commit_until('a', |status| has_pruned(status, first)).await;
    let listed = runner.run_ok("seriatim backup list /backups/venue --key-file backup.key").await;
    assert!(listed.contains("log: batches 1-") && listed.contains("kept forever\n"), "{listed}");

    let audited = runner.run_ok(AUDIT_COMMAND).await;
    assert!(audited.starts_with("verified") && !audited.contains("checkpoint"), "{audited}");
    let restored_batch = runner.commit_expiring_transaction('a').await;
    runner.wait_for_batch('a', "/proofs/attested_batch", restored_batch).await;
    let audit = "verify ledger --trust trust.toml --key-file backup.key --archive backups/venue";
    let resumed = runner.exec_json('a', &format!("{audit} --progress-file audit.progress")).await;
    let full_audit = runner.exec_json('a', audit).await;
    assert!(
        resumed["resumed_after"].as_u64() > Some(first) && full_audit["attested_batches"] == restored_batch,
        "{resumed}"
    );
    for count in ["batches", "transactions", "signatures", "attested_batches", "attestations", "supply"] {
        assert_eq!(resumed[count], full_audit[count], "{count}");
    }

    let find = "seriatim backup find /backups/venue --key-file backup.key --reference INV-1 --proof proof.json --endpoint a:7400";
    let id = runner.run_ok(find).await.split([' ', ':']).nth(1).unwrap().to_owned();
    assert!(runner.run_ok("seriatim verify proof proof.json --trust trust.toml").await.contains("INV-1"));
    runner
        .exec_ok(
            'a',
            &format!("backups find backups/venue --key-file backup.key {unnamed} --proof unnamed --receipt paid"),
        )
        .await;
    runner.exec_ok('a', "verify proof unnamed --trust trust.toml").await;
    assert!(runner.exec_ok('a', "verify receipt paid --trust trust.toml").await.contains("settled"));
    assert_eq!(
        runner.exec_json('a', "trust update --trust stale.toml --archive backups/venue --key-file backup.key").await["update"]
            ["continuity"],
        "proved"
    );
    let pruned = stderr_text(&runner.try_exec('a', &format!("wallet receipt {id} --output pruned")).await);
    assert!(pruned.contains("seriatim backup find"), "{pruned}");

    runner.exec_ok('a', "wallet issue USD 5 --reference UNDONE").await;
    let last = runner.commit_expiring_transaction('a').await;
    runner.wait_for_batch('a', "/archived_batch", last).await;
    let changes = read_changes_across_pruning(&runner, &early_changes).await;
    drop((backups, prover));
    runner.run_ok("seriatim admin prune-unarchived allow --endpoint a:7400").await;
    assert!(runner.status('a').await["archived_batch"].is_null());
    drop(node);
    runner.replacements.push(("TRANSACTION-ID", id));
    runner
        .run_ok(
            "seriatim backup find /backups/venue TRANSACTION-ID --key-file backup.key --receipt receipt.json --offline",
        )
        .await;
    runner.run_ok("seriatim verify receipt receipt.json --trust trust.toml").await;

    verify_without_nodes(&mut runner, first, last).await;
    restore_and_audit(&mut runner, restored_batch, last, &changes).await;
    runner.assert_all_ran();
}

/// Checks that the change feed refuses to skip pruned batches, and reads them from the archive. Returns all changes.
async fn read_changes_across_pruning(runner: &RunbookRunner, early_lines: &str) -> Vec<Value> {
    let refusal = runner.try_exec('a', "changes").await;
    let message = stderr_text(&refusal);
    assert!(!refusal.status.success() && refusal.stdout.is_empty() && message.contains("--archive"), "{message}");
    let read = async |options: &str| {
        parse_changes(
            &runner.exec_ok('a', &format!("changes --archive backups/venue --key-file backup.key{options}")).await,
        )
    };
    let (all, early) = (read("").await, parse_changes(early_lines));
    assert!(early.len() >= 4 && all.starts_with(&early), "{early:#?}\n{all:#?}");
    assert_eq!(read(" --offline").await, all);

    // Another ledger must not accept the archive, although it has the same name.
    let _other = runner.start_single_node('b', "--id 1 --initialize").await;
    let mixed = runner.try_exec('b', "changes --archive backups/venue --key-file backup.key").await;
    assert!(mixed.stdout.is_empty() && stderr_text(&mixed).contains("another ledger"), "{}", stderr_text(&mixed));
    assert_eq!(read(&format!(" --after {}", all[1]["cursor"].as_str().unwrap())).await, all[2..]);
    all
}

/// Checks that the change feed continues after a restore only from a cursor whose history the ledger has kept.
async fn read_changes_across_restore(runner: &RunbookRunner, changes: &[Value]) {
    let undone = changes.iter().position(|change| change["reference"] == "UNDONE").unwrap();
    let archive = " --archive backups/venue-2 --key-file backup.key";
    for (index, options, is_accepted) in [(undone, "", false), (undone, archive, false), (undone - 1, archive, true)] {
        let line = format!("changes --after {}{options}", changes[index]["cursor"].as_str().unwrap());
        let output = runner.try_exec('d', &line).await;
        assert!(stderr_text(&output).contains("restored"), "{line}: {}", stderr_text(&output));
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            (output.status.success(), !parse_changes(&printed).is_empty()),
            (is_accepted, is_accepted),
            "{line}"
        );
        assert!(!printed.contains("UNDONE"), "{printed}");
        assert_eq!(
            stderr_text(&output).contains("delete your lines after batch"),
            index == undone && options == archive
        );
    }
}

fn parse_changes(lines: &str) -> Vec<Value> {
    let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.filter(|line| line["party"].is_string()).collect()
}

/// Audits an archive that ends at batch `last`, and exports the proof of `batch`.
async fn verify_without_nodes(runner: &mut RunbookRunner, batch: u64, last: u64) {
    let audit = "seriatim verify ledger --trust trust.toml --archive /backups/venue --key-file backup.key --offline";
    let audited = runner.run_ok(audit).await;
    assert!(
        audited.starts_with("verified") && audited.contains(&format!("signed head of batch {last} ")),
        "{audited}"
    );
    runner.replacements.push(("BATCH", batch.to_string()));
    runner
        .run_ok(
            "seriatim proof show BATCH --archive /backups/venue --key-file backup.key --smt-lib smt-files --offline",
        )
        .await;
    let show = format!("proof show {batch} --archive backups/venue --key-file backup.key --smt-lib again --offline");
    let shown = runner.exec_json('a', &show).await;
    assert_eq!(shown["offline_head"]["batch"], last);
    for name in [format!("batch-{batch}.smt2"), format!("facts-{batch}.smt2")] {
        let [exported, again] =
            ["smt-files", "again"].map(|it| fs::read_to_string(runner.path(it).join(&name)).unwrap());
        assert!(exported == again && exported.contains(shown["evidence"].as_str().unwrap()), "{exported}");
    }
}

/// Restores the ledger up to `restored_batch`, although the archive continues up to `last`, and audits the result.
async fn restore_and_audit(runner: &mut RunbookRunner, restored_batch: u64, last: u64, changes: &[Value]) {
    let (address, data) = (runner.grpc_address('d'), runner.hosts[&'d'].data_dir.display());
    let target = format!("--until {restored_batch} --cluster venue --id 4 --advertise {address} --data-dir {data}");
    runner.exec_ok('d', &format!("restore backups/venue --key-file backup.key {target}")).await;
    let _node = runner.start_single_node('d', "--id 4").await;
    let undone = runner
        .try_exec('d', "backups find backups/venue --key-file backup.key --reference UNDONE --proof undone")
        .await;
    assert!(stderr_text(&undone).contains("DISCARDED"), "{}", stderr_text(&undone));

    // Check that the restored cluster's backup process cannot change the old repository, and that `--continue-from`
    // fails if it cannot copy the archive.
    assert!(
        !runner
            .try_exec('d', "backups run backups/venue --key-file backup.key --once --keep-log 1s")
            .await
            .status
            .success()
    );
    assert!(
        runner.exec_json('d', "backups list backups/venue --key-file backup.key").await["log"]["keep_ms"].is_null()
    );
    assert!(!runner.try_exec('d', "backups run other --once --continue-from mistyped").await.status.success());

    let run = "seriatim backup run /backups/venue-2 --key-file backup.key --keep 30days --keep-log forever --continue-from /backups/venue --endpoint d:7400";
    let _backups = runner.start('v', run).await;
    let list = || runner.exec_json('d', "backups list backups/venue-2 --key-file backup.key");
    let is_continued = |log: &Value| log["missing"] == json!([]) && log["restores"] != json!([]);
    eventually(|| async { is_continued(&list().await["log"]).then_some(()) }).await;
    fs::remove_dir_all(runner.path("backups/venue")).unwrap();
    let archive = format!(
        " --archive {} --archive-key-file {}",
        runner.path_string("backups/venue-2"),
        runner.path_string("backup.key")
    );
    let _prover = runner.spawn_fresh_prover('d', &archive);
    let newest = runner.commit_expiring_transaction('d').await;
    runner.wait_for_batch('d', "/proofs/attested_batch", newest).await;

    read_changes_across_restore(runner, changes).await;
    runner.exec_ok('d', "trust init --trust new.toml").await;
    let audit =
        runner.exec_json('d', "verify ledger --trust new.toml --archive backups/venue-2 --key-file backup.key").await;
    assert_eq!((&audit["begins_behind"], &audit["attested_batches"]), (&json!(0), &json!(newest)), "{audit}");
    let discarded = json!([{ "first_batch": restored_batch + 1, "last_batch": last }]);
    assert_eq!(audit["restores"], json!([{ "restored_batch": restored_batch, "discarded": discarded }]));
    runner.exec_ok('d', "backups find backups/venue-2 --key-file backup.key --reference INV-1 --proof new.json").await;
    runner.exec_ok('d', "verify proof new.json --trust new.toml").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_that_survive_only_in_a_snapshot_are_archived_and_outlast_it() {
    let runner = new_runner().await;
    let (_node, _prover) = (runner.start_pruning_ledger().await, runner.spawn_fresh_prover('a', ""));
    let first = runner.commit_expiring_transaction('a').await;
    runner.wait_for_batch('a', "/proofs/attested_batch", first).await;
    // Back up to an ordinary repository. Unlike an archive, it stores the log only from its first snapshot onwards.
    let run = ["backups", "run", &runner.path_string("old"), "--keep", "1day", "--endpoint", runner.grpc_address('a')];
    let backups = runner.start_process("backups", run.map(str::to_owned).into()).await;
    runner.commit_until('a', |status| has_pruned(status, first)).await;
    runner.exec_ok('a', "admin keep-history everything").await;
    backups.stop().await;
    runner.exec_ok('a', "trust init --trust trust.toml").await;
    let audit = "verify ledger --trust trust.toml --archive old";
    let refused = stderr_text(&runner.try_exec('a', audit).await);
    assert!(refused.contains(&format!("pruned batches 1-{first}, which the archive does not have")), "{refused}");

    runner.exec_ok('a', "backups run moved --once --continue-from old").await;
    runner.exec_ok('a', "verify ledger --trust trust.toml --archive moved").await;

    // Convert the repository to an archive in a run that also expires snapshots. Later runs omit `--keep-log forever`,
    // which must remain in effect.
    runner.exec_ok('a', "backups run old --once --keep 1s --keep-log forever").await;
    let has_expired = || async {
        runner.exec_ok('a', "backups run old --once --keep 1s").await;
        (runner.exec_json('a', "backups list old").await["snapshots"][0]["batch"] != first).then_some(())
    };
    eventually(has_expired).await;
    let audited = runner.exec_json('a', audit).await;
    assert_eq!(audited["attested_batches"], audited["last_batch"], "{audited}");
}

/// Returns the files in a directory of a repository, in order.
fn objects(runner: &RunbookRunner, directory: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(runner.path(directory)).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_archive_lets_the_nodes_prune_until_it_is_moved() {
    let runner = new_runner().await;
    let _node = runner.start_pruning_ledger().await;
    runner.exec_ok('a', "admin prune-unarchived deny").await;
    // Columns: the options of a run, and whether it confirms the newest batch.
    for (options, confirms) in [
        ("first", false),
        ("first", true),
        ("second", false),
        ("second", false),
        ("second --continue-from first", true),
        ("first", false),
        ("third --accept-lost archive", true),
        ("second", false),
    ] {
        let newest = runner.commit_expiring_transaction('a').await;
        runner.exec_ok('a', &format!("backups run {options} --once --keep-log forever")).await;
        assert_eq!(runner.status('a').await["archived_batch"].as_u64() >= Some(newest), confirms, "{options}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_log_retention_applies_only_after_its_confirmation() {
    let runner = new_runner().await;
    let _node = runner.start_pruning_ledger().await;
    for (options, expected_days) in [("2days", 2), ("1day", 2), ("3days", 3), ("1day --accept-lost old-batches", 1)] {
        runner.exec_ok('a', &format!("backups run venue --once --keep-log {options}")).await;
        assert_eq!(runner.exec_json('a', "backups list venue").await["log"]["keep_ms"], expected_days * 86_400_000_u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_repaired_from_a_snapshot_or_else_survived_with_a_stored_checkpoint() {
    let runner = new_runner().await;
    let (_node, prover) = (runner.start_pruning_ledger().await, runner.spawn_fresh_prover('a', ""));
    runner.exec_ok('a', "trust init --trust trust.toml").await;
    let first = runner.commit_expiring_transaction('a').await;
    let run = [
        "backups",
        "run",
        &runner.path_string("venue"),
        "--keep-log",
        "forever",
        "--endpoint",
        runner.grpc_address('a'),
    ];
    let start_backups = || runner.start_process("backups", run.map(str::to_owned).into());
    let backups = start_backups().await;
    let status = runner.commit_until('a', |status| has_pruned(status, first + 5)).await;
    backups.stop().await;

    // The first object's batches are also in the first snapshot.
    let oldest = objects(&runner, "venue/log").remove(0);
    let mut content = fs::read(&oldest).unwrap();
    content[100] ^= 1;
    fs::write(&oldest, &content).unwrap();
    let records = ["venue/retention", "venue/heads"].map(|directory| objects(&runner, directory).pop().unwrap());
    records.iter().for_each(|record| fs::write(record, "corrupt").unwrap());
    let audit = "verify ledger --trust trust.toml --archive venue";
    assert!(!runner.try_exec('a', audit).await.status.success());
    let backups = start_backups().await;
    eventually(|| async { runner.try_exec('a', audit).await.status.success().then_some(()) }).await;
    eventually(|| async { fs::read(&records[1]).ok().is_none_or(|content| content != b"corrupt").then_some(()) }).await;
    backups.stop().await;

    // This run stores a recent checkpoint. The batches after the first snapshot are in no other snapshot.
    runner.exec_ok('a', "backups run venue --once").await;
    let earliest = status["earliest_batch"].as_u64().unwrap();
    let last_batch = |file: &PathBuf| file.to_str().unwrap().rsplit('-').next().unwrap().parse::<u64>().unwrap();
    objects(&runner, "venue/log")
        .iter()
        .filter(|it| last_batch(it) < earliest)
        .for_each(|it| fs::remove_file(it).unwrap());
    drop(prover);
    let _prover = runner.spawn_fresh_prover('a', &format!(" --archive {}", runner.path_string("venue")));
    let newest = runner.commit_expiring_transaction('a').await;
    runner.wait_for_batch('a', "/proofs/attested_batch", newest).await;
    // The audit must notice the loss before any backup process has.
    runner.exec_ok('a', &format!("{audit} --from {newest}")).await;
    runner.exec_ok('a', "backups run venue --once").await;
    assert_ne!(runner.exec_json('a', "backups list venue").await["log"]["missing"], json!([]));
    assert!(!runner.try_exec('a', audit).await.status.success());
    let audited = runner.exec_json('a', &format!("{audit} --from {newest}")).await;
    assert!(audited["begins_behind"].as_u64() > Some(0), "{audited}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_shorter_retention_frees_space_on_a_completely_full_disk() {
    let (runner, disk) = (new_runner().await, SmallDisk::mount());
    let _node = runner.start_single_node('a', "--id 1 --initialize").await;
    let repository = disk.path().join("venue").display().to_string();
    let run = format!("backups run {repository} --once");
    let oldest = runner.exec_json('a', &run).await["batch"].as_u64().unwrap();
    runner.commit_expiring_transaction('a').await;
    runner.exec_ok('a', &run).await;
    disk.fill(0);
    // Wait until the oldest snapshot can expire, which requires the next snapshot to be older than the retention
    // period.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let newest = runner.commit_expiring_transaction('a').await;

    assert!(runner.exec_json('a', &format!("{run} --keep 1s")).await["batch"].as_u64() >= Some(newest));
    let mut snapshots = fs::read_dir(format!("{repository}/snapshots")).unwrap();
    assert!(!snapshots.any(|file| file.unwrap().file_name().to_string_lossy().starts_with(&format!("{oldest:020}"))));
    runner.exec_ok('a', &format!("verify backup {repository}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn continuing_an_archive_retains_attestations_made_after_a_batch_was_backed_up() {
    let runner = new_runner().await;
    let _node = runner.start_pruning_ledger().await;
    runner.commit_expiring_transaction('a').await;
    // Set a retention period, so that the repository's log starts after the first snapshot, as in release 0.4.0.
    let old = "backups run old --once --keep 1h";
    let unattested = runner.exec_json('a', old).await["batch"].as_u64().unwrap();
    let _prover = runner.spawn_fresh_prover('a', "");
    runner.wait_for_batch('a', "/proofs/attested_batch", unattested).await;
    let _backups = runner.spawn(
        "backups",
        ["backups", "run", &runner.path_string("old"), "--keep", "1h", "--endpoint", runner.grpc_address('a')]
            .map(str::to_owned)
            .into(),
    );
    runner.commit_until('a', |status| has_pruned(status, unattested + 20)).await;

    runner.exec_ok('a', "backups run new --once --keep-log forever --continue-from old").await;
    runner.exec_ok('a', "trust init --trust trust.toml").await;
    assert!(runner.exec_ok('a', "verify ledger --trust trust.toml --archive new").await.starts_with("verified"));
}
