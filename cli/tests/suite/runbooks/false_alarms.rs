//! Tests the proof alarms runbook for false alarms, in which a faulty prover refutes a valid batch.

use std::fs;
use std::time::Duration;

use checker::Verdict;
use client::{Client, Consistency};
use ledger::Quantity;
use serde_json::{Value, json};

use super::alarms::{
    PROVER_HOST, assert_fails, assert_succeeds, attest, attest_from_replay, diagnose_alarm, fingerprint, new_runner,
    refuted_verdict, spawn_prover, split_arguments, wait_for_conditions, wait_for_prover,
};
use super::clients::{asset, commit_sample_transaction, eventually, key};
use super::roles::{ensure_key_file, wait_for_node_keys};
use super::runner::{RunbookRunner, http_get};
use crate::fixtures::http::Request;
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/proof-alarms.md");
const TESTED_SECTIONS: &[&str] = &["Find out whether the prover is right", "If the prover is wrong"];
const DESK_HOST: char = 'v';

async fn start_desk(runner: &RunbookRunner) -> TestProcess {
    let (host, node) = (&runner.hosts[&DESK_HOST], runner.grpc_address('a'));
    let line =
        format!("desk --endpoints {node} --http-listen {} --data-dir {}", host.http_address, host.data_dir.display());
    runner.start_process("desk", split_arguments(&line)).await
}

pub(super) async fn post_to_desk(runner: &RunbookRunner, path: &str, body: Value) -> Value {
    let host = &runner.hosts[&DESK_HOST];
    let token = fs::read_to_string(host.data_dir.join("admin.token")).unwrap();
    let request =
        Request::new(&host.http_address, &format!("POST /v1/{path}")).bearer_auth(&token).body(body.to_string());
    serde_json::from_str(&request.fetch_text().await).unwrap()
}

/// Settles through the desk, and returns the batch.
async fn settle(runner: &RunbookRunner, reference: &str) -> u64 {
    let issue = json!({ "action": "issue", "reference": reference, "party": "alice", "deliver": "9 X@alice" });
    post_to_desk(runner, "settlements", issue).await["batch"].as_u64().unwrap()
}

/// Waits until the proofs in the desk's journal have the `expected` verdicts. There is one list per transaction, in log
/// order, and `true` means proved.
async fn wait_for_stored_proofs(runner: &RunbookRunner, expected: &[&[bool]]) {
    eventually(|| async {
        let journal = rusqlite::Connection::open(runner.hosts[&DESK_HOST].data_dir.join("journal.sqlite")).unwrap();
        let mut query = journal.prepare("SELECT proof FROM proofs ORDER BY sequence").unwrap();
        let verdicts = query.query_map([], |row| {
            let proof: client::TransactionProof = borsh::from_slice(&row.get::<_, Vec<u8>>(0)?).unwrap();
            let mut proved: Vec<_> = proof.attestations.iter().map(|(it, _)| it.findings.verdict.is_proved()).collect();
            proved.sort_unstable();
            proved.dedup();
            Ok(proved)
        });
        (verdicts.unwrap().map(Result::unwrap).collect::<Vec<_>>() == expected).then_some(())
    })
    .await;
}

async fn first_batch_attested_by(client: &Client, key: &str) -> u64 {
    let mut all = client.attestations(1).await.unwrap().into_iter().map(|found| found.attestation);
    all.find(|it| it.prover.to_string() == key).unwrap().findings.statement.first_batch
}

async fn add_prover(runner: &RunbookRunner, name: &str) -> (String, String) {
    let (file, key) = ensure_key_file(runner, name).await;
    assert_succeeds(runner, &format!("admin add-prover {key}")).await;
    (file, key)
}

/// Runs a prover until it has caught up, which leaves a checkpoint at the newest batch.
async fn run_prover_until_caught_up(
    runner: &RunbookRunner,
    machine: char,
    (file, key): &(String, String),
    flags: &str,
) {
    let prover = spawn_prover(runner, machine, 'a', file, flags).wait_until_ready().await;
    wait_for_prover(&runner.client("a"), key).await;
    prover.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_refutation_is_superseded_once_a_new_key_proves_the_batch_and_the_old_key_is_removed() {
    let mut runner = new_runner(PAGE);
    let _nodes = runner.start_cluster(&[]).await;
    let (client, node_keys) = (runner.client("abc"), wait_for_node_keys(&runner).await.join(","));
    let old = add_prover(&runner, "prover-1.key").await;
    run_prover_until_caught_up(&runner, PROVER_HOST, &old, "").await;
    assert_succeeds(&runner, "trust init").await;
    assert_succeeds(&runner, "verify ledger --save-replay early.copy").await;
    let (desk, (old_file, old)) = (start_desk(&runner).await, old);
    post_to_desk(&runner, "parties", json!({ "name": "alice" })).await;
    let batch = settle(&runner, "disputed").await;
    attest(&client, &old_file, batch, refuted_verdict()).await;
    let prover = spawn_prover(&runner, PROVER_HOST, 'a', &old_file, "").wait_until_ready().await;
    for machine in [DESK_HOST, PROVER_HOST] {
        wait_for_conditions(&runner, machine, &["proof_refuted"]).await;
        assert!(http_get(&runner.hosts[&machine].http_address, "/health/ready").is_some());
    }
    settle(&runner, "later").await;
    wait_for_prover(&client, &old).await;
    let error = diagnose_alarm(&mut runner, batch).await;
    assert!(
        error.contains(&format!("The replay found batch {batch} valid")) && error.contains("--succeeds"),
        "{error}"
    );

    prover.stop().await;
    let new = runner.run_ok("seriatim key /etc/seriatim/prover-2.key").await.trim().to_owned();
    runner.replacements.extend([("OLD-PROVER-KEY", old.clone()), ("NEW-PROVER-KEY", new.clone())]);
    runner.run_ok("seriatim admin add-prover NEW-PROVER-KEY --endpoint a:7400").await;
    let line = "seriatim prover --cluster venue --key-file /etc/seriatim/prover-2.key --succeeds OLD-PROVER-KEY \
                --nodes a:7400,b:7400,c:7400 --data-dir /var/lib/seriatim-prover --http-listen 0.0.0.0:7680";
    let _prover = runner.start(PROVER_HOST, line).await;
    wait_for_prover(&client, &new).await;
    assert_eq!(first_batch_attested_by(&client, &new).await, batch);

    // The refutation must remain in effect until the key of the prover that signed it is removed.
    let keys = format!("--cluster venue --node-key {node_keys} --prover-key {new}");
    for range in [String::new(), format!("--to {batch}")] {
        assert_fails(&runner, &format!("verify ledger {keys},{old} {range}"), &format!("admin remove-prover {old}"))
            .await;
    }
    let fetch_proof = "wallet --key v/keys/alice.key proof disputed --output it.proof --json";
    assert_eq!(assert_succeeds(&runner, fetch_proof).await["attested"], false);
    assert_fails(&runner, &format!("verify proof it.proof {keys},{old} --require 1"), "REFUTED").await;
    wait_for_stored_proofs(&runner, &[&[false, true], &[true]]).await;
    drop(desk);
    assert_succeeds(&runner, &format!("trust update --accept {}", fingerprint(&runner, 'a').await)).await;
    let _desk = start_desk(&runner).await;
    wait_for_conditions(&runner, DESK_HOST, &["proof_refuted"]).await;

    runner.run_ok("seriatim admin remove-prover OLD-PROVER-KEY --endpoint a:7400").await;
    runner.replacements.push(("FINGERPRINT", fingerprint(&runner, 'a').await));
    runner.run_ok("seriatim trust update --accept FINGERPRINT --endpoint a:7400").await;
    let audit = runner.run_ok("seriatim verify ledger --endpoint a:7400,b:7400,c:7400").await;
    assert!(audit.lines().any(|line| line.starts_with("superseded: ") && line.contains(&old)), "{audit}");
    runner.assert_all_ran_in(TESTED_SECTIONS);
    wait_for_conditions(&runner, DESK_HOST, &[]).await;
    wait_for_conditions(&runner, PROVER_HOST, &[]).await;
    wait_for_stored_proofs(&runner, &[&[true], &[true]]).await;
    assert_eq!(assert_succeeds(&runner, fetch_proof).await["attested"], true);
    assert_succeeds(&runner, "verify proof it.proof").await;
    check_recovered_ledger(&runner, &keys, &old, batch).await;
}

/// Checks audits and backups of the ledger after recovery. `trust_flags` contains the command-line flags that trust
/// only the new prover.
async fn check_recovered_ledger(runner: &RunbookRunner, trust_flags: &str, old_prover_key: &str, batch: u64) {
    for flags in [
        format!("--to {batch} --save-replay late.copy"),
        format!("--from {}", batch + 1),
        "--replay-copy replay.copy".to_owned(),
        "--replay-copy early.copy --resume".to_owned(),
        format!("{trust_flags},{old_prover_key} --to {batch}"),
        format!("{trust_flags} --from {batch}"),
    ] {
        let audit = assert_succeeds(runner, &format!("verify ledger --json {flags}")).await;
        let verdict = &audit["superseded"][0];
        assert!(verdict["first_batch"] == batch && verdict["verdict"] == "REFUTED", "{flags}: {audit}");
    }
    let late = assert_succeeds(runner, "verify ledger --json --replay-copy late.copy").await;
    assert!(late["superseded"] == json!([]) && late["unresolved"][0]["replayed"] == false, "{late}");
    assert_succeeds(runner, "admin backup backup").await;
    assert_succeeds(runner, "verify backup backup").await;
    assert_succeeds(runner, &format!("admin add-prover {old_prover_key}")).await;
    let newest = runner.client("a").position(Consistency::Linearizable).await.unwrap().batch;
    assert_fails(
        runner,
        &format!("verify ledger {trust_flags},{old_prover_key} --to {newest}"),
        "admin remove-prover",
    )
    .await;
}

async fn apply_governed_change(runner: &RunbookRunner, change: &str) {
    assert_succeeds(runner, &format!("admin {change} --prepare change.txt")).await;
    assert_succeeds(runner, "admin sign change.txt --key-file governor.key").await;
    assert_succeeds(runner, "admin submit change.txt").await;
    fs::remove_file(runner.path("change.txt")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn governors_supersede_the_verdicts_of_two_required_provers() {
    let runner = new_runner(PAGE);
    let _nodes = runner.start_cluster(&[]).await;
    wait_for_node_keys(&runner).await;
    let (client, old) =
        (runner.client("abc"), [add_prover(&runner, "1.key").await, add_prover(&runner, "2.key").await]);
    assert_succeeds(&runner, "admin require-provers 2").await;
    assert_succeeds(&runner, "key governor.key").await;
    apply_governed_change(&runner, "appoint-governors --key-file governor.key --required 1").await;
    assert_succeeds(&runner, "trust init").await;
    let (_desk, batch) = (start_desk(&runner).await, commit_sample_transaction(&client).await);
    for ((file, _), verdict) in old.iter().zip([refuted_verdict(), Verdict::Inconclusive("timeout".to_owned())]) {
        attest(&client, file, 1, Verdict::Proved).await;
        attest(&client, file, batch, verdict).await;
    }
    wait_for_conditions(&runner, DESK_HOST, &["proof_refuted", "proof_inconclusive"]).await;

    // Remove the old prover keys before starting the provers that replace them.
    let new = [ensure_key_file(&runner, "3.key").await, ensure_key_file(&runner, "4.key").await];
    apply_governed_change(&runner, &format!("add-prover {},{}", new[0].1, new[1].1)).await;
    apply_governed_change(&runner, &format!("remove-prover {},{}", old[0].1, old[1].1)).await;
    for ((new, (_, old)), machine) in new.iter().zip(&old).zip(['e', 'f']) {
        assert_fails(&runner, "verify ledger", "have the required number of trusted provers prove the batch").await;
        run_prover_until_caught_up(&runner, machine, new, &format!("--succeeds {old}")).await;
    }
    let audit = assert_succeeds(&runner, "verify ledger --json").await;
    assert_eq!([0, 1].map(|index| audit["superseded"][index]["verdict"].clone()), ["REFUTED", "INCONCLUSIVE"]);
    assert_eq!(audit["superseded"][0]["removed_in_batch"], audit["last_batch"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_prover_proves_a_refuted_batch_that_its_predecessor_skipped() {
    let mut runner = new_runner(PAGE);
    // Use protocol 11, because from protocol 12 onwards a prover goes back to a batch that it skipped, and no new key
    // is needed.
    runner.limit_protocol(Some("11"));
    let _nodes = runner.start_cluster(&[]).await;
    let (client, node_keys) = (runner.client("abc"), wait_for_node_keys(&runner).await.join(","));
    let mut current = add_prover(&runner, "first.key").await;
    run_prover_until_caught_up(&runner, PROVER_HOST, &current, "").await;
    let mut audit = format!("verify ledger --json --cluster venue --node-key {node_keys} --prover-key {}", current.1);
    for (round, names_predecessor) in [true, false].into_iter().enumerate() {
        let batch = commit_sample_transaction(&client).await;
        attest(&client, &current.0, batch, refuted_verdict()).await;
        // Skip the refuted batch, as `--succeeds` did in release 0.3.0.
        let skipping = add_prover(&runner, &format!("skipping-{round}.key")).await;
        attest(&client, &skipping.0, batch + 1, Verdict::Proved).await;
        assert_succeeds(&runner, &format!("admin remove-prover {}", current.1)).await;
        run_prover_until_caught_up(&runner, PROVER_HOST, &skipping, "").await;
        current = add_prover(&runner, &format!("new-{round}.key")).await;
        audit = format!("{audit},{},{}", skipping.1, current.1);
        assert_fails(&runner, &audit, "To supersede the verdict").await;
        let flags = if names_predecessor { format!("--succeeds {}", skipping.1) } else { String::new() };
        run_prover_until_caught_up(&runner, PROVER_HOST, &current, &flags).await;
        assert_eq!(assert_succeeds(&runner, &audit).await["superseded"][round]["first_batch"], batch);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_keeps_the_checkpoint_that_its_successor_needs_on_a_pruned_ledger() {
    let mut runner = new_runner(PAGE);
    let _nodes = runner.start_cluster(&[]).await;
    wait_for_node_keys(&runner).await;
    let (client, old) =
        (runner.client_with_validity("abc", Duration::from_secs(9)), add_prover(&runner, "old.key").await);
    assert_succeeds(&runner, "admin keep-history 10s").await;
    let prover = spawn_prover(&runner, PROVER_HOST, 'a', &old.0, "").wait_until_ready().await;
    let mut replay = checker::Replay::genesis(ledger::ClusterId::of_name("venue"), 0, 1);
    while client.attestations_of(1).await.is_ok() {
        let batch = commit_sample_transaction(&client).await;
        Box::pin(client.replay_up_to(batch, &mut replay, |_| {})).await.unwrap();
        wait_for_prover(&client, &old.1).await;
    }
    assert_succeeds(&runner, "admin keep-history 1day").await;
    wait_for_prover(&client, &old.1).await;
    prover.stop().await;
    commit_sample_transaction(&client).await;
    let batch = commit_sample_transaction(&client).await;
    attest_from_replay(&client, replay, &old.0, batch, Verdict::Inconclusive("timeout".to_owned())).await;
    // Restart the prover four times to trigger checkpoint cleanup. Each restart writes a checkpoint, and normally only
    // the newest two are retained.
    for _ in 0..4 {
        commit_sample_transaction(&client).await;
        run_prover_until_caught_up(&runner, PROVER_HOST, &old, "").await;
    }
    let prover = spawn_prover(&runner, PROVER_HOST, 'a', &old.0, "").wait_until_ready().await;
    wait_for_conditions(&runner, PROVER_HOST, &["proof_inconclusive"]).await;
    runner.replacements.push(("BATCH", batch.to_string()));
    runner.download("curl -fsS 'http://prover:7680/v1/replay-copy?before=BATCH' >replay.copy").await;
    prover.stop().await;

    let (new, succeeds) = (add_prover(&runner, "new.key").await, format!("--succeeds {}", old.1));
    let without_checkpoint = spawn_prover(&runner, 'e', 'a', &new.0, &succeeds);
    let refusal = format!("batch {batch} is unproved, but the ledger retains only");
    eventually(|| async { fs::read_to_string(runner.path("prover-e.log")).ok()?.find(&refusal) }).await;
    drop(without_checkpoint);
    run_prover_until_caught_up(
        &runner,
        'e',
        &new,
        &format!("{succeeds} --replay-copy {}", runner.path("replay.copy").display()),
    )
    .await;
    assert_succeeds(&runner, &format!("admin remove-prover {}", old.1)).await;
    assert_succeeds(&runner, "trust init").await;
    let audit = assert_succeeds(&runner, "verify ledger --json --replay-copy replay.copy").await;
    assert!(audit["begins_behind"] == batch - 1 && audit["superseded"][0]["first_batch"] == batch, "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_audit_counts_only_signed_heads_that_its_replay_confirms() {
    let runner = new_runner(PAGE);
    let _nodes = runner.start_cluster(&[]).await;
    wait_for_node_keys(&runner).await;
    let client = runner.client("abc");
    commit_sample_transaction(&client).await;
    let genuine = client.position(Consistency::Linearizable).await.unwrap();
    for head in [genuine, ledger::Head { log_root: ledger::Hash::from_bytes([7; 32]), ..genuine }] {
        let mut transaction = client.begin().await.unwrap();
        transaction.issue(asset(&key(1)), key(2).party(), Quantity::new(1));
        transaction.after_head(&head);
        let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        assert_eq!(client.submit(&signed).await.is_committed(), head == genuine);
    }
    commit_sample_transaction(&client).await;
    assert_succeeds(&runner, "trust init").await;
    let audit = assert_succeeds(&runner, "verify ledger --json").await;
    assert!(audit["client_ordered_transactions"] == 1 && audit["client_ordered_share"] == 0.25, "{audit}");
}
