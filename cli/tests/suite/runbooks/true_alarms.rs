//! Tests the proof alarms runbook for a genuine alarm: a faulty validator certifies a forged transaction, and the
//! ledger commits it.

use std::fs;

use test_cluster::byzantine::{start_approving_validator, with_forged_signature};

use super::alarms::{
    PROVER_HOST, assert_fails, assert_succeeds, diagnose_alarm, fingerprint, new_runner, spawn_prover, split_arguments,
    wait_for_conditions, wait_for_prover,
};
use super::clients::{build_signed_issuance, commit, key};
use super::roles::{ensure_key_file, node_addresses, prover, set_sole_validator};
use super::runner::LEDGER_NAME;

const PAGE: &str = include_str!("../../../../docs/runbooks/proof-alarms.md");
const TESTED_SECTIONS: &[&str] = &["Find out whether the prover is right", "If the prover is right"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_that_committed_a_forged_transaction_is_restored_to_a_clean_audit() {
    let mut runner = new_runner(PAGE);
    let old_nodes = runner.start_cluster(&[]).await;
    let (client, all, faulty) = (runner.client("abc"), node_addresses(&runner), key(66));
    start_approving_validator(LEDGER_NAME, &faulty, &all.split(',').map(str::to_owned).collect::<Vec<_>>()).await;
    let node_keys = set_sole_validator(&runner, &faulty.party().to_string()).await.join(",");
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover.key").await;
    assert_succeeds(&runner, &format!("admin add-prover {prover_key}")).await;
    let directory = format!("{}-prover", runner.hosts[&PROVER_HOST].data_dir.display());
    let proving = prover(&runner, "prover", &prover_file, &directory, &runner.hosts[&PROVER_HOST].http_address).await;
    assert_succeeds(&runner, "trust init").await;
    let back_up = "backups run backups/venue --once";
    assert_succeeds(&runner, back_up).await;

    let earlier = build_signed_issuance(&client, &key(1), key(2).party(), 5).await;
    commit(&client, &earlier).await;
    let theft =
        with_forged_signature(&build_signed_issuance(&client, &key(1), faulty.party(), 1_000_000).await, &faulty);
    let batch = commit(&client, &theft).await;
    wait_for_conditions(&runner, PROVER_HOST, &["proof_refuted"]).await;
    let later = build_signed_issuance(&client, &key(1), key(2).party(), 7).await;
    commit(&client, &later).await;
    assert_succeeds(&runner, back_up).await;
    let (error, refuted) =
        (diagnose_alarm(&mut runner, batch).await, format!("batch {batch} is refuted by the replay"));
    assert!(error.contains(&refuted) && error.contains(&theft.id().to_string()), "{error}");
    let mut files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(files.any(|name| name.starts_with(&format!("refuted-{batch}-")) && name.ends_with(".record")));

    runner
        .replacements
        .extend([("LAST-GOOD", (batch - 1).to_string()), ("FAULTY-VALIDATOR-KEY", faulty.party().to_string())]);
    runner.run_ok("seriatim backup create /backups/incident --endpoint a:7400").await;
    runner.run_ok("seriatim verify ledger --to LAST-GOOD --endpoint a:7400,b:7400,c:7400").await;
    runner.run_ok("seriatim backup verify /backups/venue --until LAST-GOOD").await;

    // Replace the prover's key, as an operator would after a false alarm. The new prover must refute the batch too.
    proving.stop().await;
    let (new_file, new_key) = ensure_key_file(&runner, "successor.key").await;
    assert_succeeds(&runner, &format!("admin add-prover {new_key}")).await;
    assert_succeeds(&runner, &format!("admin remove-prover {prover_key}")).await;
    let flags =
        format!("--succeeds {prover_key} --data-dir {directory} --http-listen {}", runner.hosts[&'e'].http_address);
    let successor = runner.spawn(
        "successor",
        split_arguments(&format!("prover --cluster venue --key-file {new_file} --nodes {all} {flags}")),
    );
    wait_for_conditions(&runner, 'e', &["proof_refuted"]).await;
    assert_fails(
        &runner,
        &format!("verify ledger --cluster venue --node-key {node_keys} --prover-key {new_key}"),
        &refuted,
    )
    .await;
    drop((successor, old_nodes));

    let restore = "seriatim backup restore /backups/venue --until LAST-GOOD --cluster venue --id 4 --advertise d:7400 \
                   --data-dir /var/lib/seriatim";
    runner.run_ok(restore).await;
    let node = "seriatim node --cluster venue --id 4 --data-dir /var/lib/seriatim --listen 0.0.0.0:7400 \
                --http-listen 0.0.0.0:7480 --advertise d:7400";
    let _node = runner.start('d', node).await;
    runner.run_ok("seriatim key new.key").await;
    runner.run_ok("seriatim admin add-validator --key-file new.key --endpoint d:7400").await;
    runner.run_ok("seriatim admin remove-validator FAULTY-VALIDATOR-KEY --endpoint d:7400").await;
    let (host, file) = (&runner.hosts[&'v'], runner.path("new.key"));
    let flags = format!(
        "--nodes {} --listen {} --http-listen {}",
        runner.grpc_address('d'),
        host.grpc_address,
        host.http_address
    );
    let validator = format!("validator --cluster venue --key-file {} {flags}", file.display());
    let _validator = runner.start_process("validator", split_arguments(&validator)).await;
    let _prover = spawn_prover(&runner, PROVER_HOST, 'd', &prover_file, "").wait_until_ready().await;

    let client = runner.client("d");
    assert!(commit(&client, &earlier).await < batch && commit(&client, &later).await > batch);
    assert!(!client.submit(&theft).await.is_committed());
    wait_for_prover(&client, &prover_key).await;
    wait_for_conditions(&runner, PROVER_HOST, &[]).await;
    runner.replacements.push(("FINGERPRINT", fingerprint(&runner, 'd').await));
    runner.run_ok("seriatim trust update --accept FINGERPRINT --accept-history --endpoint d:7400").await;
    let audit = runner.run_ok("seriatim verify ledger --endpoint d:7400").await;
    assert!(audit.contains("\n  12 minor units of USD") && !audit.contains("superseded"), "{audit}");
    runner.assert_all_ran_in(TESTED_SECTIONS);
}
