//! Tests the trust file guide, with real nodes that change their keys, fail and fork.

use std::fs;
use std::process::{Command, Output};

use client::{Account, Key};
use ledger::Quantity;
use ledger::identifier::canonical_bytes;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::clients::{commit_sample_transaction, eventually};
use super::roles::{ensure_key_file, last_attested_batch, prover, to_strings, wait_for_node_keys};
use super::runner::{LEDGER_NAME, RunbookRunner, commands_of, sections_of, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/applications/trust.md");
/// The titles of the trust file guide's sections that contain commands. One test runs the first three sections, and
/// another test runs the rest.
const TESTED_SECTIONS: &[&str] =
    &["Create a trust file", "Update the trust file", "Verify the ledger", "Verify a receipt", "Verify a proof"];

/// Runs a command in the runner's directory, with the node on host `a` as the default endpoint.
async fn run(runner: &RunbookRunner, line: &str) -> Output {
    let mut command = runner.command(line.split(' ').map(str::to_owned).collect());
    command.current_dir(runner.path("")).env("SERIATIM_ENDPOINTS", runner.grpc_address('a'));
    tokio::process::Command::from(command).output().await.unwrap()
}

async fn run_ok(runner: &RunbookRunner, line: &str) -> String {
    let output = run(runner, line).await;
    assert!(output.status.success(), "{line}: {}", stderr_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

async fn run_json(runner: &RunbookRunner, line: &str) -> Value {
    serde_json::from_str(&run_ok(runner, &format!("{line} --json")).await).unwrap()
}

/// Runs a command that must fail with `reason`, and returns its JSON output.
async fn run_failing(runner: &RunbookRunner, line: &str, reason: &str) -> Value {
    let output = run(runner, &format!("{line} --json")).await;
    assert!(
        output.status.code() == Some(1) && stderr_text(&output).contains(reason),
        "{line}: {}",
        stderr_text(&output)
    );
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn new_runner() -> RunbookRunner {
    let mut runner = RunbookRunner::new(PAGE);
    let file = runner.path("trust.toml").display().to_string();
    runner.environment.push(("SERIATIM_TRUST", file.clone()));
    runner.replacements.push(("trust.toml", file));
    runner
}

async fn sign_and_submit(runner: &RunbookRunner, file: &str) {
    run_ok(runner, &format!("admin sign {file} --key-file governor.key")).await;
    run_ok(runner, &format!("admin submit {file}")).await;
}

async fn wait_until_attested(runner: &RunbookRunner, prover: &str) {
    let newest = runner.client("a").head(client::Consistency::Linearizable).await.unwrap().head.batch;
    eventually(|| async { last_attested_batch(&runner.status('a').await, prover).filter(|batch| *batch >= newest) })
        .await;
}

/// Returns the address of a proxy that forwards only one connection to the node on host `a`. This simulates a node that
/// fails after its first response.
async fn failing_endpoint(runner: &RunbookRunner) -> String {
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), runner.grpc_address('a').to_owned());
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut caller, _) = listener.accept().await.unwrap();
        drop(listener);
        drop(tokio::io::copy_bidirectional(&mut caller, &mut TcpStream::connect(node).await.unwrap()).await);
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trust_file_follows_governor_changes_and_works_with_every_verify_command() {
    let mut runner = new_runner();
    let _nodes = runner.start_cluster(&[]).await;
    wait_for_node_keys(&runner).await;
    let (old_file, old_key) = ensure_key_file(&runner, "prover-1.key").await;
    run_ok(&runner, &format!("admin add-prover {old_key}")).await;
    let proving = runner.path("proving").display().to_string();
    let old_prover = prover(&runner, "prover-1", &old_file, &proving, &runner.hosts[&'f'].http_address).await;
    let bank = Account::open(&runner.client("abc"), Key::from_seed([1; 32])).await.unwrap();
    assert!(bank.describe("USD".parse().unwrap(), "Dollar".parse().unwrap(), 2).await.unwrap().is_committed());
    for (symbol, units) in [("USD", 100_000), ("USD", 50), ("BOND", 7)] {
        assert!(bank.issue(symbol.parse().unwrap(), bank.party(), Quantity::new(units)).await.unwrap().is_committed());
    }
    wait_until_attested(&runner, &old_key).await;

    run_failing(&runner, "verify ledger", "create it with `seriatim trust init`").await;
    run_failing(&runner, &format!("trust init --fingerprint {}", "1".repeat(40)), "this is a different ledger").await;
    let first = run_json(&runner, "admin status").await["fingerprint"].as_str().unwrap().to_owned();
    runner.replacements.push(("FINGERPRINT", first.clone()));
    runner.run_ok("seriatim trust init --endpoint a:7400 --fingerprint FINGERPRINT").await;
    assert!(runner.run_ok("seriatim trust show").await.contains(&first));
    let updated = runner.run_ok("seriatim trust update --endpoint a:7400,b:7400,c:7400").await;
    assert!(updated.starts_with("continues: ") && updated.contains("as before"), "{updated}");
    let verified = runner.run_ok("seriatim verify ledger --trust trust.toml --endpoint a:7400").await;
    for part in [
        "verified: ledger \"venue\"",
        "\n  1000.50 USD, issued by party1",
        "\n  7 minor units of BOND",
        "taken on trust:\n",
    ] {
        assert!(verified.contains(part), "{part}: {verified}");
    }
    runner.assert_all_ran_in(&TESTED_SECTIONS[..3]);
    run_failing(&runner, "verify ledger --cluster other", "is for ledger \"venue\"").await;
    run_failing(&runner, "verify ledger --require-provers 2", "are not attested").await;
    let supply = run_json(&runner, "verify ledger --save-replay early.copy").await["supply"].clone();
    assert_eq!((&supply[1]["amount"], &supply[1]["decimals_signed"]), (&json!("1000.50"), &json!(true)));
    let attestation = runner.client("a").attestations(1).await.unwrap().pop().unwrap().attestation;
    fs::write(runner.path("old.attestation"), canonical_bytes(&attestation)).unwrap();

    run_ok(&runner, "key governor.key").await;
    run_ok(&runner, "admin appoint-governors --key-file governor.key --required 1 --prepare appoint.txt").await;
    sign_and_submit(&runner, "appoint.txt").await;
    let refusal = run_failing(&runner, "verify ledger", "has appointed its first governors").await;
    run_failing(&runner, &format!("trust update --accept {first}"), "has appointed its first governors").await;
    run_ok(&runner, &format!("trust update --accept {}", refusal["found_fingerprint"].as_str().unwrap())).await;

    let (new_file, new_key) = ensure_key_file(&runner, "prover-2.key").await;
    run_ok(&runner, &format!("admin add-prover {new_key} --prepare add.txt")).await;
    sign_and_submit(&runner, "add.txt").await;
    old_prover.stop().await;
    let nodes = super::roles::node_addresses(&runner);
    let successor =
        ["prover", "--cluster", LEDGER_NAME, "--key-file", &new_file, "--succeeds", &old_key, "--nodes", &nodes];
    let flags = ["--data-dir", &proving, "--http-listen", &runner.hosts[&'f'].http_address];
    let _prover = runner.start_process("prover-2", to_strings(&[&successor[..], &flags].concat())).await;
    assert!(bank.issue("BOND".parse().unwrap(), bank.party(), Quantity::new(1)).await.unwrap().is_committed());
    wait_until_attested(&runner, &new_key).await;
    run_ok(&runner, &format!("admin remove-prover {old_key} --prepare remove.txt")).await;
    sign_and_submit(&runner, "remove.txt").await;
    wait_until_attested(&runner, &new_key).await;

    let full_audit = run_json(&runner, &format!("verify ledger --endpoint {}", failing_endpoint(&runner).await)).await;
    assert_eq!(
        (&full_audit["governors_trusted"], &full_audit["attested_batches"]),
        (&json!(true), &full_audit["batches"])
    );
    assert_eq!(full_audit["trust_update"]["differences"].as_array().unwrap().len(), 2, "{full_audit}");
    assert_eq!(full_audit["supply"][0]["minor_units"], "8");
    let resumed_audit = run_json(&runner, "verify ledger --replay-copy early.copy").await;
    assert_eq!(resumed_audit["supply"], full_audit["supply"]);
    assert!(
        resumed_audit["taken_on_trust"].to_string().contains("that the checkpoint is the state"),
        "{resumed_audit}"
    );
    let newcomer = run_json(&runner, "trust init --trust newcomer.toml").await;
    run_ok(&runner, &format!("trust show --fingerprint {}", newcomer["fingerprint"].as_str().unwrap())).await;
    run_failing(&runner, &format!("trust show --fingerprint {first}"), "the fingerprint is not").await;

    assert!(run_ok(&runner, "verify attestation old.attestation").await.contains("taken on trust:"));
    let late = runner.client("a").attestations(1).await.unwrap().pop().unwrap().attestation;
    let forged = late.findings.sign(Key::load(old_file.as_ref()).unwrap().signing_key());
    fs::write(runner.path("late.attestation"), canonical_bytes(&forged)).unwrap();
    run_failing(&runner, "verify attestation late.attestation", "was retired").await;

    run_ok(&runner, "admin backup backup").await;
    let backup = run_json(&runner, "verify backup backup").await;
    assert_eq!(backup["has_trusted_head"], true, "{backup}");
}

#[test]
fn every_section_with_commands_is_tested() {
    for (title, text) in sections_of(PAGE) {
        assert_eq!(TESTED_SECTIONS.contains(&title), !commands_of(text).is_empty(), "{title}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_and_a_proof_verify_only_for_the_expected_payment() {
    let mut runner = RunbookRunner::new(PAGE);
    let _nodes = runner.start_cluster(&[]).await;
    wait_for_node_keys(&runner).await;
    let (file, key) = ensure_key_file(&runner, "prover.key").await;
    run_ok(&runner, &format!("admin add-prover {key}")).await;
    let proving = runner.path("proving").display().to_string();
    let _prover = prover(&runner, "prover", &file, &proving, &runner.hosts[&'f'].http_address).await;
    run_ok(&runner, "trust init").await;
    for name in ["alice", "bob"] {
        let party = run_ok(&runner, &format!("wallet --key {name}.key keygen")).await;
        run_ok(&runner, &format!("wallet name {name} {}", party.trim())).await;
    }
    run_ok(&runner, "wallet --key alice.key describe USD Dollar --decimals 2").await;
    run_ok(&runner, "wallet --key alice.key issue USD 5000.00").await;
    let paid = run_json(&runner, "wallet --key alice.key transfer bob 1000.50 USD --reference T-1").await;
    runner.replacements.push(("TRANSACTION", paid["transaction"].as_str().unwrap().to_owned()));
    wait_until_attested(&runner, &key).await;

    for (_, text) in sections_of(PAGE).filter(|(title, _)| TESTED_SECTIONS[3..].contains(title)) {
        let commands = commands_of(text);
        let [fetch, verify] = [commands[0], commands[1]].map(|line| runner.arguments('d', line).join(" "));
        // Fetch and verify again on failure, because a busy node's signature may be missing from one signed head.
        let printed = eventually(|| async {
            run_ok(&runner, &fetch).await;
            let output = run(&runner, &verify).await;
            println!("{verify}: {}", stderr_text(&output));
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        })
        .await;
        assert!(printed.starts_with("settled: alice pays bob 1000.50 USD"), "{printed}");
        assert_eq!(run(&runner, &verify.replace("1000.50", "1000.51")).await.status.code(), Some(1));
    }
    runner.assert_all_ran_in(&TESTED_SECTIONS[3..]);
}

async fn start_single_node(runner: &RunbookRunner) -> TestProcess {
    let host = &runner.hosts[&'a'];
    let line = format!(
        "node --initialize --cluster {LEDGER_NAME} --id 1 --members 1={0} --advertise {0} --listen {0} --http-listen {1} --data-dir",
        host.grpc_address, host.http_address
    );
    let node =
        runner.spawn("node", line.split(' ').map(str::to_owned).chain([host.data_dir.display().to_string()]).collect());
    runner.wait_until_ready('a').await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_disk_is_detected_by_verifications_and_by_a_desk() {
    let runner = new_runner();
    let (data, disk_snapshot) = (runner.path("a"), runner.path("earlier"));
    let node = start_single_node(&runner).await;
    commit_sample_transaction(&runner.client("a")).await;
    node.stop().await;
    assert!(Command::new("cp").arg("-a").args([&data, &disk_snapshot]).status().unwrap().success());
    let node = start_single_node(&runner).await;
    commit_sample_transaction(&runner.client("a")).await;
    let recorded_head = run_json(&runner, "trust init").await["newest_head"].clone();
    node.stop().await;
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&disk_snapshot, &data).unwrap();
    let _node = start_single_node(&runner).await;

    run_failing(&runner, "verify ledger", "THE LEDGER WAS ROLLED BACK").await;
    for _ in 0..3 {
        commit_sample_transaction(&runner.client("a")).await;
    }
    run_ok(&runner, "admin backup backup").await;
    let desk = run(&runner, "desk --data-dir desk --http-listen 127.0.0.1:0").await;
    assert!(
        !desk.status.success() && stderr_text(&desk).contains("THE LEDGER HAS FORKED"),
        "{}",
        stderr_text(&desk)
    );
    assert_eq!(run_failing(&runner, "trust show", "FORKED").await["conflict"]["known"], recorded_head);
    run_failing(&runner, "verify backup backup", "FORKED").await;
    assert!(run_ok(&runner, "trust update --accept-history").await.starts_with("accepted: "));
    assert_eq!(run_json(&runner, "trust show").await["past_conflicts"][0]["known"], recorded_head);
    run_ok(&runner, "verify ledger").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_or_checkpoint_of_another_ledger_with_the_same_name_is_detected() {
    let runner = new_runner();
    let node = start_single_node(&runner).await;
    commit_sample_transaction(&runner.client("a")).await;
    run_ok(&runner, "trust init --trust first.toml").await;
    run_ok(&runner, "verify ledger --trust first.toml --save-replay first.copy").await;
    run_ok(&runner, "admin backup first").await;
    node.stop().await;
    fs::remove_dir_all(runner.path("a")).unwrap();
    let _node = start_single_node(&runner).await;
    for _ in 0..12 {
        commit_sample_transaction(&runner.client("a")).await;
    }
    run_ok(&runner, "trust init").await;
    run_failing(&runner, "verify backup first", "may belong to another ledger").await;
    run_failing(&runner, "verify ledger --replay-copy first.copy", "the checkpoint belongs to another ledger").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trust_file_accepts_a_restore_once_the_governors_have_approved_it() {
    let runner = new_runner();
    let node = start_single_node(&runner).await;
    run_ok(&runner, "key governor.key").await;
    eventually(|| async { run(&runner, "admin raise-protocol").await.status.success().then_some(()) }).await;
    run_ok(&runner, "admin appoint-governors --key-file governor.key --required 1 --prepare appoint.txt").await;
    sign_and_submit(&runner, "appoint.txt").await;
    commit_sample_transaction(&runner.client("a")).await;
    run_ok(&runner, "admin backup backup").await;
    // Make a governance change after the backup, so that the restore undoes it.
    run_ok(&runner, "admin void-changes --prepare void.txt").await;
    sign_and_submit(&runner, "void.txt").await;
    commit_sample_transaction(&runner.client("a")).await;
    run_ok(&runner, "trust init").await;
    std::fs::copy(runner.path("trust.toml"), runner.path("stale.toml")).unwrap();
    // Record a head in the second trust file without comparing it, as the verification of a receipt does.
    run_ok(&runner, "wallet --key payer.key keygen").await;
    let issued = run_json(&runner, "wallet --key payer.key issue GOLD 1").await;
    let id = issued["transaction"].as_str().unwrap();
    run_ok(&runner, &format!("wallet --key payer.key receipt {id} --output undone.json")).await;
    run_ok(&runner, "verify receipt undone.json --trust stale.toml").await;
    let backup_report = run_json(&runner, "verify backup backup").await;
    assert_eq!(backup_report["has_trusted_head"], false);
    node.stop().await;

    let host = &runner.hosts[&'a'];
    let flags = format!("--cluster {LEDGER_NAME} --id 4 --advertise {} --data-dir", host.grpc_address);
    run_ok(&runner, &format!("restore backup {flags} restored")).await;
    let line = format!("node --listen {} --http-listen {} {flags}", host.grpc_address, host.http_address);
    let data = runner.path("restored").display().to_string();
    let _node = runner.spawn("restored", line.split(' ').map(str::to_owned).chain([data]).collect());
    let is_waiting =
        || async { stderr_text(&run(&runner, "trust update").await).contains("have not approved").then_some(()) };
    eventually(is_waiting).await;
    run_ok(&runner, "admin approve-restore --prepare restore.txt").await;
    sign_and_submit(&runner, "restore.txt").await;
    commit_sample_transaction(&runner.client("a")).await;
    let verified = run_json(&runner, "verify ledger").await;
    let update = &verified["trust_update"];
    assert_eq!(
        (&update["continuity"], &update["restored_to_batch"]),
        (&json!("restored"), &backup_report["head"]["batch"])
    );
    assert_eq!((&verified["transactions"], &verified["governors_trusted"]), (&json!(2), &json!(true)));

    // An audit without nodes follows the same signed changes, and also reports the discarded head.
    run_ok(&runner, "backups run archive --once").await;
    let offline = run_json(&runner, "verify ledger --trust stale.toml --archive archive --offline").await;
    let update = &offline["trust_update"];
    assert!(update["continuity"] == "restored" && update["lost_heads"][0].is_object(), "{offline}");
}
