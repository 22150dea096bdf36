//! Tests the backup and restore runbook.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use client::{Account, Client, Consistency, Outcome, SignedTransaction};
use ledger::merkle::verify_consistency;
use ledger::{AssetType, Head, Leg, Quantity, Terms};
use serde_json::Value;

use super::clients::{asset, build_signed_issuance, eventually, key, with_timeout};
use super::load::{
    AcknowledgedOutcomes, BackgroundLoad, assert_outcomes_unchanged, balance_and_output_count, commit_with_retries,
};
use super::runner::{BINARY, Host, LEDGER_NAME, RunbookRunner, http_get, run, run_seriatim, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/backup-and-restore.md");
const TESTED_SECTIONS: &[&str] = &["Take a backup", "Restore"];
/// The number of outputs in each of the large issue transactions that fill the ledger.
const OUTPUTS_PER_ISSUE: usize = 400;

/// Runs a command that must fail, and returns the fault name from its JSON output.
async fn run_and_get_fault_name(arguments: &[&str]) -> String {
    let refused = run(arguments).await;
    assert_eq!(refused.status.code(), Some(1), "{arguments:?}");
    let printed: Value = serde_json::from_slice(&refused.stdout).unwrap();
    printed["fault"].as_str().unwrap().to_owned()
}

async fn build_large_issue(client: &Client, outputs: usize) -> SignedTransaction {
    let mut transaction = client.begin().await.unwrap();
    for _ in 0..outputs {
        transaction.issue(asset(&key(1)), key(2).party(), Quantity::new(1));
    }
    transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap()
}

/// Settles a swap of 100 CASH for 5 BOND between two parties.
async fn settle(client: &Client, nonce: u64) {
    let (alice, bob) = (Account::open(client, key(11)).await.unwrap(), Account::open(client, key(12)).await.unwrap());
    let (cash, bond) = (alice.asset("CASH".parse().unwrap()), bob.asset("BOND".parse().unwrap()));
    for (party, asset, quantity) in [(&alice, cash, 100), (&bob, bond, 5)] {
        let issued = party.issue(asset.symbol, party.party(), Quantity::new(quantity)).await.unwrap();
        assert!(issued.is_committed(), "{issued:?}");
    }
    let leg = |payer, receiver, asset, units| Leg { payer, receiver, asset, quantity: Quantity::new(units) };
    let (a, b) = (alice.party(), bob.party());
    let terms = Terms { legs: vec![leg(a, b, cash, 100), leg(b, a, bond, 5)], nonce };
    let now = client.head(Consistency::Linearizable).await.unwrap().head.log_time;
    let expires = now.plus_millis(600_000);
    let (proposed, proposal) = alice.propose(&terms, expires).await.unwrap();
    assert!(proposed.is_committed(), "{proposed:?}");
    let settled = bob.settle(&proposal.unwrap()).await.unwrap();
    assert!(settled.is_committed(), "{settled:?}");
}

fn log_position(outcome: &Outcome) -> ledger::Sequence {
    let Outcome::Committed { record, .. } = outcome else { panic!("{outcome:?}") };
    record.sequence
}

fn output_count(transaction: &SignedTransaction, large_transactions: &BTreeSet<ledger::TransactionId>) -> usize {
    if large_transactions.contains(&transaction.id()) { OUTPUTS_PER_ISSUE } else { 1 }
}

/// Kills the node during a backup. The command must fail with advice, and leave no complete backup.
async fn interrupt_backup(runner: &mut RunbookRunner, serving: TestProcess) {
    let line = "seriatim backup create /backups/tuesday --endpoint b:7400 --bytes-per-second 65536";
    let arguments = runner.arguments('d', line);
    let backup = Command::new(BINARY).args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let files = runner.path("backups/tuesday/files");
    let has_files = || async { fs::read_dir(&files).is_ok_and(|mut files| files.next().is_some()).then_some(()) };
    eventually(has_files).await;
    drop(serving);
    let output = with_timeout(tokio::task::spawn_blocking(move || backup.wait_with_output().unwrap())).await.unwrap();
    let printed = stderr_text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(
        printed.contains("was interrupted after") && printed.contains("remove it and take the backup again"),
        "{printed}"
    );
    let location = runner.path("backups/tuesday").display().to_string();
    assert_eq!(run_and_get_fault_name(&["verify", "backup", &location, "--json"]).await, "Incomplete");
    let again = ["admin", "backup", &location, "--endpoint", runner.grpc_address('c'), "--json"];
    assert_eq!(run_and_get_fault_name(&again).await, "NotEmpty");
    fs::remove_dir_all(&location).unwrap();
}

/// Follows the runbook to restore the backup onto three nodes and a validator.
async fn restore(runner: &mut RunbookRunner, head: &Head) -> Vec<TestProcess> {
    let location = runner.path("backups/monday").display().to_string();
    let data = runner.hosts[&'d'].data_dir.display().to_string();
    let restore_arguments = |node_id: &'static str, data: &str| {
        [
            "restore",
            &location,
            "--cluster",
            LEDGER_NAME,
            "--id",
            node_id,
            "--advertise",
            "d:1",
            "--data-dir",
            data,
            "--json",
        ]
        .map(str::to_owned)
    };
    for node_id in ["1", "2", "3"] {
        let refused = restore_arguments(node_id, &data);
        assert_eq!(run_and_get_fault_name(&refused.iter().map(String::as_str).collect::<Vec<_>>()).await, "NumberUsed");
    }
    let refused = restore_arguments("4", runner.path("backups").to_str().unwrap());
    assert_eq!(run_and_get_fault_name(&refused.iter().map(String::as_str).collect::<Vec<_>>()).await, "NotEmpty");
    let other = [
        "restore",
        &location,
        "--cluster",
        "another",
        "--id",
        "4",
        "--advertise",
        "d:1",
        "--data-dir",
        &data,
        "--json",
    ];
    assert_eq!(run_and_get_fault_name(&other).await, "OtherLedger");

    let line = "seriatim backup restore /backups/monday --cluster venue --id 4 --advertise d:7400 --data-dir /var/lib/seriatim";
    let printed = runner.run_ok(line).await;
    assert!(printed.contains(&head.hash().to_string()) && printed.contains("seriatim node --id 4"), "{printed}");

    let node_d_command = "seriatim node --cluster venue --id 4 --data-dir /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen \
                0.0.0.0:7480 --advertise d:7400";
    let mut running = vec![runner.start('d', node_d_command).await];
    let status = runner.wait_until_ready('d').await;
    assert_eq!((status["node"].as_u64(), status["role"].as_str()), (Some(4), Some("leader")), "{status}");
    let shown = runner.run_ok("seriatim admin status --endpoint d:7400").await;
    assert!(shown.contains("leader"), "{shown}");
    for (letter, node) in [('e', 5), ('f', 6)] {
        let line = format!(
            "seriatim node --cluster venue --id {node} --members 4=d:7400 --data-dir /var/lib/seriatim --listen \
             0.0.0.0:7400 --http-listen 0.0.0.0:7480 --advertise {letter}:7400"
        );
        running.push(runner.spawn_runbook_command(letter, &line));
        let joined = runner.run_ok(&format!("seriatim admin join {node} {letter}:7400 --endpoint d:7400")).await;
        assert_eq!(joined, format!("node {node} votes\n"));
        runner.wait_until_ready(letter).await;
    }
    let line = "seriatim validator --cluster venue --key-file validator.key --nodes d:7400,e:7400,f:7400 --listen \
                0.0.0.0:7500 --http-listen 0.0.0.0:7580 --advertise d:7500";
    running.push(runner.start('v', line).await);
    running
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_restore_a_ledger() {
    let mut runner = RunbookRunner::new(PAGE);
    let mut old: Vec<TestProcess> = runner.start_cluster(&[]).await.into();
    // Relabel the hosts so that the leader is on host `a`, because the runbook takes its backups from the other hosts.
    let leader = "abc".find(runner.wait_for_leader("abc").await).unwrap();
    let mut letters = ['a', 'b', 'c'];
    letters.swap(0, leader);
    let hosts: Vec<Host> = letters.iter().map(|letter| runner.hosts[letter].clone()).collect();
    runner.hosts.extend("abc".chars().zip(hosts));
    old.swap(0, leader);

    let validator_key = runner.path("validator.key").display().to_string();
    assert!(run(&["key", &validator_key]).await.status.success());
    let admit = ["admin", "add-validator", "--key-file", &validator_key, "--endpoint", runner.grpc_address('a')];
    super::roles::run_ok(&admit).await;
    let nodes = "abc".chars().map(|letter| runner.grpc_address(letter).to_owned()).collect::<Vec<_>>().join(",");
    let location = runner.hosts[&'v'].clone();
    let arguments = [
        "validator",
        "--cluster",
        LEDGER_NAME,
        "--key-file",
        &validator_key,
        "--nodes",
        &nodes,
        "--listen",
        &location.grpc_address,
    ];
    let arguments = [&arguments[..], &["--http-listen", &location.http_address]].concat();
    let validator = runner.start_process("old-validator", arguments.into_iter().map(str::to_owned).collect()).await;

    let client = runner.client("abc");
    settle(&client, 1).await;
    let mut acknowledged = AcknowledgedOutcomes::new();
    for _ in 0..30 {
        acknowledged.push(commit_with_retries(&client, build_large_issue(&client, OUTPUTS_PER_ISSUE).await).await);
    }
    let large: BTreeSet<_> = acknowledged.iter().map(|(transaction, _)| transaction.id()).collect();
    runner.download("curl -fsS http://a:7480/v1/heads/latest >head.json").await;

    let load = BackgroundLoad::start(client.clone());
    load.wait_for_progress().await;
    let shown = runner.run_ok("seriatim admin status --endpoint b:7400").await;
    assert!(shown.contains("follower"), "{shown}");
    let killed = old.remove(1);
    interrupt_backup(&mut runner, killed).await;
    // As the runbook advises, the next backup is taken from the other follower.
    let (b, c) = (runner.hosts[&'b'].clone(), runner.hosts[&'c'].clone());
    runner.hosts.extend([('b', c), ('c', b)]);
    load.wait_for_progress().await;
    let printed = runner.run_ok("seriatim backup create /backups/monday --endpoint b:7400").await;
    load.wait_for_progress().await;
    acknowledged.extend(load.stop().await);

    let manifest = fs::read(runner.path("backups/monday/manifest.json")).unwrap();
    let head = *node::backup::BackupManifest::read(&manifest).unwrap().head();
    assert!(printed.contains(&head.hash().to_string()), "{printed}");
    let (backed_up, lost): (AcknowledgedOutcomes, AcknowledgedOutcomes) =
        acknowledged.into_iter().partition(|(_, outcome)| log_position(outcome) < head.size);
    assert!(backed_up.len() > large.len() && lost.len() > 5, "the backup was taken under load");

    drop(old);
    drop(validator);
    drop(client);
    let verified = runner.run_ok("seriatim backup verify /backups/monday --cluster venue").await;
    assert!(
        verified.contains("match the head's digest") && verified.contains("used so far: 1, 2, 3"),
        "{verified}"
    );
    runner.run_ok("seriatim backup verify /backups/monday --cluster venue --head head.json").await;
    let mut new = restore(&mut runner, &head).await;

    let client = runner.client("def");
    // Check the restored state before anything new is committed.
    let expected: usize = backed_up.iter().map(|(transaction, _)| output_count(transaction, &large)).sum();
    let balance = balance_and_output_count(&client, &key(2).party(), asset(&key(1))).await;
    assert_eq!(balance, (i128::try_from(expected).unwrap(), expected));
    assert_outcomes_unchanged(&client, &backed_up).await;
    for (transaction, _) in &lost {
        let status = client.transaction(&transaction.id(), Consistency::Linearizable, false).await.unwrap();
        assert_eq!(status.sequenced, None, "it came after the backup");
    }
    assert_eq!(balance_and_output_count(&client, &key(2).party(), asset(&key(1))).await, balance);
    let cash = AssetType { issuer: key(11).party(), symbol: "CASH".parse().unwrap() };
    assert_eq!(
        balance_and_output_count(&client, &key(12).party(), cash).await,
        (100, 1),
        "the settlement from before the backup stands"
    );

    settle(&client, 2).await;
    assert_eq!(balance_and_output_count(&client, &key(12).party(), cash).await.0, 200);
    for letter in "def".chars() {
        let node_client = runner.client(&letter.to_string());
        let _committed =
            commit_with_retries(&node_client, build_signed_issuance(&node_client, &key(1), key(3).party(), 1).await)
                .await;
    }
    let newest = client.head(Consistency::Linearizable).await.unwrap().head;
    for letter in "def".chars() {
        let node_client = runner.client(&letter.to_string());
        let node_head = with_timeout(node_client.head(Consistency::AtLeast(newest.size))).await.unwrap().head;
        assert_eq!((node_head.batch, node_head.hash()), (newest.batch, newest.hash()), "{letter}");
        let proof = node_client.consistency(head.size, newest.size).await.unwrap();
        let (old, new) = (&head.log_root, &newest.log_root);
        verify_consistency(head.size.get(), old, newest.size.get(), new, &proof.hashes).unwrap();
    }

    assert!(run(&["key", runner.path("new.key").to_str().unwrap()]).await.status.success());
    assert_eq!(
        runner.run_ok("seriatim admin add-validator --key-file new.key --endpoint d:7400").await,
        "1 added\n"
    );
    let members = runner.run_ok("seriatim admin members --endpoint d:7400").await;
    assert_eq!(members.lines().count(), 1 + 3, "{members}");
    runner.run_ok("seriatim backup create /backups/new --endpoint e:7400").await;
    let location = runner.path("backups/new");
    let verified = run(&["verify", "backup", location.to_str().unwrap(), "--cluster", LEDGER_NAME]).await;
    assert!(verified.status.success(), "{}", stderr_text(&verified));

    // Kill the node to which the backup was restored. The remaining nodes must still commit.
    drop(new.remove(0));
    let rest = runner.client("ef");
    let _committed = commit_with_retries(&rest, build_signed_issuance(&rest, &key(1), key(3).party(), 1).await).await;
    runner.assert_all_ran_in(TESTED_SECTIONS);
}

fn start_backup(runner: &RunbookRunner, letter: char, bytes_per_second: &str) -> (Child, PathBuf) {
    let location = runner.path(&format!("backups/{letter}"));
    let mut command = Command::new(BINARY);
    command.args(["admin", "backup", location.to_str().unwrap(), "--endpoint", runner.grpc_address(letter)]);
    command.args(["--bytes-per-second", bytes_per_second]).stdout(Stdio::piped()).stderr(Stdio::piped());
    (command.spawn().unwrap(), location)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_leader_interrupts_only_the_backup_that_it_sends() {
    let runner = RunbookRunner::new(PAGE);
    let mut nodes: BTreeMap<char, TestProcess> = "abc".chars().zip(runner.start_cluster(&[]).await).collect();
    let leader = runner.wait_for_leader("abc").await;
    let follower = nodes.keys().copied().find(|letter| *letter != leader).unwrap();
    let client = runner.client("abc");
    for _ in 0..20 {
        let _committed = commit_with_retries(&client, build_large_issue(&client, OUTPUTS_PER_ISSUE).await).await;
    }
    let head_file = runner.path("head.json");
    let head = eventually(|| async { http_get(&runner.hosts[&follower].http_address, "/v1/heads/latest") }).await;
    fs::write(&head_file, head).unwrap();

    let load = BackgroundLoad::start(client.clone());
    load.wait_for_progress().await;
    let backup_processes = [start_backup(&runner, leader, "65536"), start_backup(&runner, follower, "1048576")];
    for (_, location) in &backup_processes {
        let files = location.join("files");
        eventually(|| async { fs::read_dir(&files).is_ok_and(|mut files| files.next().is_some()).then_some(()) }).await;
    }
    drop(nodes.remove(&leader).unwrap());
    load.wait_for_progress().await;
    let mut results = Vec::new();
    for (process, location) in backup_processes {
        let waited = tokio::task::spawn_blocking(move || process.wait_with_output().unwrap());
        results.push((with_timeout(waited).await.unwrap(), location));
    }
    let (interrupted, location) = &results[0];
    assert!(stderr_text(interrupted).contains("was interrupted after"), "{}", stderr_text(interrupted));
    assert_eq!(
        run_and_get_fault_name(&["verify", "backup", location.to_str().unwrap(), "--json"]).await,
        "Incomplete"
    );
    let (completed, location) = &results[1];
    assert!(completed.status.success(), "{}", stderr_text(completed));
    let head_file = head_file.display().to_string();
    let verify =
        |location: &PathBuf| ["verify", "backup", location.to_str().unwrap(), "--head", &head_file].map(str::to_owned);
    let verified = run_seriatim(verify(location).to_vec()).await;
    assert!(verified.status.success(), "{}", stderr_text(&verified));
    // One of the remaining nodes is now the leader. Each must send a backup at full speed under the same load.
    for letter in nodes.keys() {
        let location = runner.path(&format!("backups/{letter}-again"));
        let output =
            run(&["admin", "backup", location.to_str().unwrap(), "--endpoint", runner.grpc_address(*letter)]).await;
        assert!(output.status.success(), "{}", stderr_text(&output));
        load.wait_for_progress().await;
        let verified = run_seriatim(verify(&location).to_vec()).await;
        assert!(verified.status.success(), "{}", stderr_text(&verified));
    }
    drop(load.stop().await);
}
