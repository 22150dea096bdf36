//! Tests with real processes in which a validator certifies a forged signature, or a node corrupts a valid signature.

use std::process::Output;

use client::Consistency;
use ledger::Signature;
use ledger::identifier::canonical_bytes;
use serde_json::Value;
use test_cluster::byzantine::{
    replace_signature, signature_of, start_approving_validator, start_byzantine_node, with_forged_signature,
};

use super::clients::{build_signed_issuance, commit, commit_sample_transaction, eventually, key};
use super::roles::{
    INITIAL_HOSTS, ensure_key_file, last_attested_batch, node_addresses, run_ok, set_sole_validator, to_strings,
    wait_for_node_keys,
};
use super::runner::{LEDGER_NAME, RunbookRunner, run};
use crate::fixtures::process::TestProcess;

fn combined_output(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn path(runner: &RunbookRunner, name: &str) -> String {
    runner.path(name).display().to_string()
}

/// Registers and spawns a prover that follows `nodes`. Returns the process and its public key.
async fn register_and_spawn_prover(runner: &RunbookRunner, nodes: &str) -> (TestProcess, String) {
    let (file, key) = ensure_key_file(runner, "prover.key").await;
    run_ok(&["admin", "add-prover", &key, "--endpoint", runner.grpc_address('a')]).await;
    let (data, http) = (path(runner, "prover"), &runner.hosts[&'v'].http_address);
    let arguments = ["prover", "--cluster", LEDGER_NAME, "--key-file", &file, "--nodes", nodes, "--data-dir", &data];
    (runner.spawn("prover", to_strings(&[&arguments[..], &["--http-listen", http]].concat())), key)
}

/// Runs a command that must fail and print all of the expected texts.
async fn assert_fails(arguments: &[&str], expected_texts: &[&str]) {
    let output = run(arguments).await;
    let printed = combined_output(&output);
    assert!(
        output.status.code() == Some(1) && expected_texts.iter().all(|part| printed.contains(part)),
        "{arguments:?}: {printed}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_signature_that_a_validator_certifies_is_refuted_with_its_transaction() {
    let runner = RunbookRunner::new("");
    let _nodes = runner.start_cluster(&[]).await;
    let (client, all) = (runner.client(INITIAL_HOSTS), node_addresses(&runner));
    start_approving_validator(LEDGER_NAME, &key(66), &all.split(',').map(str::to_owned).collect::<Vec<_>>()).await;
    let node_keys = set_sole_validator(&runner, &key(66).party().to_string()).await.join(",");
    let (_prover, prover) = register_and_spawn_prover(&runner, &all).await;
    let (repository, honest) = (path(&runner, "repository"), commit_sample_transaction(&client).await);
    let backups = ["backups", "run", &repository, "--log-every", "1s", "--endpoint", &all];
    let backups = runner
        .start_process(
            "backups",
            to_strings(&[&backups[..], &["--http-listen", &runner.hosts[&'f'].http_address]].concat()),
        )
        .await;
    let until = honest.to_string();
    let before_the_theft = ["verify", "backup", &repository, "--until", &until, "--json"];
    let verified: Value = eventually(|| async {
        let output = run(&before_the_theft).await;
        serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success())
    })
    .await;
    assert_eq!(verified["signatures"], 1);

    let theft =
        with_forged_signature(&build_signed_issuance(&client, &key(1), key(66).party(), 1_000_000).await, &key(66));
    let (batch, id) = (commit(&client, &theft).await, theft.id().to_string());
    let finding = [id.as_str(), &format!("the signature of {} is false", key(1).party())];
    let (at, reason) =
        eventually(|| async { client.proof_status(Consistency::Linearizable).await.unwrap().provers[0].alarm.clone() })
            .await;
    assert!(at == batch && finding.iter().all(|part| reason.contains(part)), "{at}: {reason}");
    assert!(!client.attestations_of(batch).await.unwrap()[0].attestation.covers_signatures());
    let verify = ["verify", "ledger", "--cluster", LEDGER_NAME, "--node-key", &node_keys, "--endpoint"];
    let refuted = format!("batch {batch} is refuted");
    assert_fails(&[&verify[..], &[&all]].concat(), &[&finding[..], &[&refuted]].concat()).await;
    assert_fails(&[&verify[..], &[&all, "--prover-key", &prover]].concat(), &finding).await;
    assert_fails(&["proof", "show", &batch.to_string(), "--endpoint", &all], &[&id, "REFUTED"]).await;

    // The forgery is detected both in a repository's log and in a snapshot's history.
    eventually(|| async { (!run(&["verify", "backup", &repository]).await.status.success()).then_some(()) }).await;
    backups.stop().await;
    assert_fails(&["verify", "backup", &repository, "--json"], &[&id, "SignatureFalse"]).await;
    let (data, single) = (path(&runner, "restored"), path(&runner, "single"));
    let restore =
        ["restore", &repository, "--cluster", LEDGER_NAME, "--id", "4", "--advertise", runner.grpc_address('d')];
    assert_fails(&[&restore[..], &["--data-dir", &data]].concat(), &[&id, &format!("--until {}", batch - 1)]).await;
    run_ok(&before_the_theft).await;
    runner.client("a").position(Consistency::Linearizable).await.unwrap();
    run_ok(&["admin", "backup", &single, "--endpoint", runner.grpc_address('a')]).await;
    assert_fails(&["verify", "backup", &single], &finding).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_corrupts_a_signature_is_identified_by_the_prover_and_the_commands() {
    let runner = RunbookRunner::new("");
    let _nodes = runner.start_cluster(&[]).await;
    let (client, node_keys) = (runner.client(INITIAL_HOSTS), wait_for_node_keys(&runner).await.join(","));
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 5).await;
    let (batch, id) = (commit(&client, &transaction).await, transaction.id().to_string());
    let corruption = replace_signature(signature_of(&transaction), Signature::from_bytes([3; 64]));
    let byzantine_node = start_byzantine_node(runner.grpc_address('a'), corruption).await;
    let all = [&byzantine_node, runner.grpc_address('b'), runner.grpc_address('c')].join(",");
    let (_prover, prover) = register_and_spawn_prover(&runner, &all).await;
    eventually(|| async { last_attested_batch(&runner.status('b').await, &prover).filter(|last| *last > batch) }).await;
    let log = std::fs::read_to_string(runner.path("prover.log")).unwrap();
    assert!(
        log.lines().any(|line| ["ALARM", &byzantine_node, &id].iter().all(|part| line.contains(part))),
        "{log}"
    );
    assert_eq!(client.proof_status(Consistency::Linearizable).await.unwrap().provers[0].alarm, None);

    // The audit starts at the Byzantine node, and continues with the other members.
    let evidence = path(&runner, "evidence");
    let verify = ["verify", "ledger", "--cluster", LEDGER_NAME, "--node-key", &node_keys, "--prover-key", &prover];
    let forgery_warning = format!("node {byzantine_node} served false data for batch {batch}");
    let verified = run(&[&verify[..], &["--endpoint", &byzantine_node, "--save-evidence", &evidence]].concat()).await;
    assert!(
        verified.status.success() && combined_output(&verified).contains(&forgery_warning),
        "{}",
        combined_output(&verified)
    );
    let shown = run(&["proof", "show", &batch.to_string(), "--endpoint", &all]).await;
    let prints = |part: &str| combined_output(&shown).contains(part);
    assert!(
        shown.status.success() && prints(&forgery_warning) && prints("signatures covered"),
        "{}",
        combined_output(&shown)
    );

    let (attestation, file) =
        (client.attestations_of(batch).await.unwrap().remove(0).attestation, path(&runner, "attestation"));
    std::fs::write(&file, canonical_bytes(&attestation)).unwrap();
    let check = ["verify", "attestation", &file, "--prover-key", &prover, "--evidence", &evidence];
    let checked: Value = serde_json::from_slice(&run(&[&check[..], &["--json"]].concat()).await.stdout).unwrap();
    assert_eq!(checked["attestation"]["covers_signatures"], true);
    let mut saved = std::fs::read(&evidence).unwrap();
    let at = saved.windows(32).position(|bytes| bytes == &signature_of(&transaction).as_bytes()[8..40]).unwrap();
    saved[at] ^= 1;
    std::fs::write(&evidence, saved).unwrap();
    assert_fails(&check, &[&id, "is false"]).await;
}
