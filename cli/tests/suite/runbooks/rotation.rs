//! Tests the key rotation runbook.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use checker::Attestation;
use checker::attestation::Findings;
use client::{Client, Consistency, Key, Outcome, ProblemKind, SignedTransaction};
use ledger::Party;
use seams::sync::Mutex;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::clients::{asset, build_signed_issuance, eventually, key, with_timeout};
use super::load::{AcknowledgedOutcomes, assert_outcomes_unchanged, balance_and_output_count};
use super::pace::LoadThrottle;
use super::roles::{
    INITIAL_HOSTS, ensure_key_file, last_attested_batch, prover, run_ok, set_sole_validator, spawn_prover,
    spawn_validator, start_validator, to_strings, validator_state,
};
use super::runner::{LEDGER_NAME, RunbookRunner, http_get, stderr_text};
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/key-rotation.md");
/// The host that runs the validator with the new key.
const SECOND_VALIDATOR_HOST: char = 'e';
const PROVER_HOST: char = 'f';

/// A background load of three clients that each submit one transaction at a time. The load records every outcome and
/// never resubmits.
struct SubmissionLoad {
    outcomes: Arc<Mutex<AcknowledgedOutcomes>>,
    should_stop: Arc<AtomicBool>,
    throttle: LoadThrottle,
    tasks: Vec<JoinHandle<()>>,
}

impl SubmissionLoad {
    fn start(runner: &RunbookRunner) -> Self {
        let (outcomes, should_stop) = (Arc::<Mutex<AcknowledgedOutcomes>>::default(), Arc::<AtomicBool>::default());
        let throttle = LoadThrottle::default();
        let submit = |client: Client| {
            let throttle = throttle.clone();
            let (outcomes, should_stop) = (Arc::clone(&outcomes), Arc::clone(&should_stop));
            async move {
                while !should_stop.load(Ordering::SeqCst) {
                    throttle.tick().await;
                    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
                    let outcome = client.submit(&transaction).await;
                    outcomes.lock().push((transaction, outcome));
                }
            }
        };
        let tasks = (0..3).map(|_| tokio::spawn(submit(runner.client(INITIAL_HOSTS)))).collect();
        Self { outcomes, should_stop, throttle, tasks }
    }

    /// Waits until more transactions are committed.
    async fn wait_for_progress(&self) {
        let count = || self.outcomes.lock().iter().filter(|(_, outcome)| outcome.is_committed()).count();
        self.throttle.wait_for_progress(10, count).await;
    }

    /// Stops the load and waits for all outstanding responses. Returns the committed transactions and the other
    /// outcomes.
    async fn stop(self) -> (AcknowledgedOutcomes, Vec<Outcome>) {
        self.should_stop.store(true, Ordering::SeqCst);
        for client in self.tasks {
            with_timeout(client).await.unwrap();
        }
        let outcomes = std::mem::take(&mut *self.outcomes.lock());
        let (committed, failed): (AcknowledgedOutcomes, AcknowledgedOutcomes) =
            outcomes.into_iter().partition(|(_, outcome): &(SignedTransaction, Outcome)| outcome.is_committed());
        (committed, failed.into_iter().map(|(_, outcome)| outcome).collect())
    }
}

/// Commits a transaction through one node, which makes that node request a validator certificate.
async fn commit_through_node(runner: &RunbookRunner, letter: char) {
    let client = runner.client(&letter.to_string());
    let transaction = build_signed_issuance(&client, &key(1), key(3).party(), 1).await;
    let outcome = with_timeout(client.submit(&transaction)).await;
    assert!(outcome.is_committed(), "{outcome:?}");
}

fn configured_validators(status: &Value) -> BTreeSet<String> {
    let keys = status["validators"]["keys"].as_array().unwrap().iter();
    keys.map(|key| key.as_str().unwrap().to_owned()).collect()
}

/// The value of a metric; `None` if the process does not serve it yet.
fn metric(http: &str, name: &str) -> Option<f64> {
    let response = String::from_utf8(http_get(http, "/metrics")?).ok()?;
    let values = response.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' ')?.1.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value)
}

/// Rotates the validator's key by replacing its process. While both keys are valid, a node is restarted and the old
/// validator killed.
async fn rotate_validator_key(
    runner: &mut RunbookRunner,
    load: &SubmissionLoad,
    old: TestProcess,
    node: TestProcess,
) -> [TestProcess; 2] {
    let (_, old_key) = ensure_key_file(runner, "validator-1.key").await;
    let printed = runner.run_ok("seriatim key /etc/seriatim/validator-2.key").await;
    let new_key = printed.trim().to_owned();
    assert_eq!(runner.run_ok("seriatim key /etc/seriatim/validator-1.key").await.trim(), old_key);
    runner.replacements.extend([("OLD-VALIDATOR-KEY", old_key.clone()), ("NEW-VALIDATOR-KEY", new_key.clone())]);

    assert_eq!(runner.run_ok("seriatim admin add-validator NEW-VALIDATOR-KEY --endpoint a:7400").await, "1 added\n");
    load.wait_for_progress().await;
    drop(node);
    load.wait_for_progress().await;
    let line = "seriatim validator --cluster venue --key-file /etc/seriatim/validator-2.key --nodes \
                a:7400,b:7400,c:7400 --listen 0.0.0.0:7501 --http-listen 0.0.0.0:7581 --advertise v:7501";
    let new = runner.start(SECOND_VALIDATOR_HOST, line).await;
    let node = runner.start_initial_node(3).await;
    for letter in INITIAL_HOSTS.chars() {
        let used = || async {
            commit_through_node(runner, letter).await;
            let (state, bundles) = validator_state(&runner.status(letter).await, &new_key)?;
            (state == "healthy" && bundles > 0).then_some(())
        };
        eventually(used).await;
    }
    for letter in INITIAL_HOSTS.chars() {
        let is_healthy = |shown: &str| shown.lines().any(|row| row.contains(&new_key) && row.contains("healthy"));
        runner.retry_until(&format!("seriatim admin status --endpoint {letter}:7400"), is_healthy).await;
    }
    // Kill the old validator while it is validating bundles.
    drop(old);
    load.wait_for_progress().await;
    let printed = runner.run_ok("seriatim admin remove-validator OLD-VALIDATOR-KEY --endpoint a:7400").await;
    assert_eq!(printed, "1 removed\n");
    load.wait_for_progress().await;
    let is_retired = |status: &Value| validator_state(status, &old_key).is_none_or(|(state, _)| state == "unknown key");
    let status = eventually(|| async { Some(runner.status('a').await).filter(is_retired) }).await;
    assert_eq!(configured_validators(&status), BTreeSet::from([new_key]));
    [new, node]
}

/// Restarts a validator with the retired key, and checks that no node sends it any bundles.
async fn check_old_validator_gets_no_bundles(runner: &RunbookRunner, load: &SubmissionLoad) -> TestProcess {
    let (file, old_key) = ensure_key_file(runner, "validator-1.key").await;
    let returned = spawn_validator(runner, &file);
    let host = runner.hosts[&'v'].clone();
    for letter in INITIAL_HOSTS.chars() {
        let is_unknown = || async {
            let (state, _) = validator_state(&runner.status(letter).await, &old_key)?;
            (state == "unknown key").then_some(())
        };
        eventually(is_unknown).await;
        commit_through_node(runner, letter).await;
    }
    load.wait_for_progress().await;
    let checked = || async { metric(&host.http_address, "seriatim_validation_transactions_total") };
    assert_eq!(eventually(checked).await, 0.0);
    returned
}

/// Rotates the prover's key. The old process is killed before the new one continues.
async fn rotate_prover_key(runner: &mut RunbookRunner, load: &SubmissionLoad, old: TestProcess) -> TestProcess {
    let (_, old_key) = ensure_key_file(runner, "prover-1.key").await;
    let new_key = runner.run_ok("seriatim key /etc/seriatim/prover-2.key").await.trim().to_owned();
    assert_eq!(runner.run_ok("seriatim key /etc/seriatim/prover-1.key").await.trim(), old_key);
    runner.replacements.extend([("OLD-PROVER-KEY", old_key.clone()), ("NEW-PROVER-KEY", new_key.clone())]);
    let trust = runner.path("trust.toml").display().to_string();
    super::roles::run_ok(&["trust", "init", "--trust", &trust, "--endpoint", runner.grpc_address('a')]).await;
    runner.environment.push(("SERIATIM_TRUST", trust));
    assert_eq!(runner.run_ok("seriatim admin add-prover NEW-PROVER-KEY --endpoint a:7400").await, "1 added\n");
    eventually(|| async { last_attested_batch(&runner.status('a').await, &old_key).filter(|batch| *batch > 0) }).await;
    // Kill the old prover while it has proofs that are not attested yet.
    drop(old);
    load.wait_for_progress().await;
    let line = "seriatim prover --cluster venue --key-file /etc/seriatim/prover-2.key --succeeds OLD-PROVER-KEY \
                --nodes a:7400,b:7400,c:7400 --data-dir /var/lib/seriatim-prover --http-listen 0.0.0.0:7680";
    let new = runner.start(PROVER_HOST, line).await;
    let caught_up = || async {
        let status = runner.status('a').await;
        let (old, new) = (last_attested_batch(&status, &old_key)?, last_attested_batch(&status, &new_key)?);
        (new > old).then_some(())
    };
    eventually(caught_up).await;
    let shown = runner.run_ok("seriatim admin status --endpoint a:7400").await;
    assert!(shown.contains("provers: 2 keys") && shown.contains(&new_key), "{shown}");
    let printed = runner.run_ok("seriatim admin remove-prover OLD-PROVER-KEY --endpoint a:7400").await;
    assert_eq!(printed, "1 removed\n");
    load.wait_for_progress().await;
    new
}

/// Checks that the old and new prover keys together attest every batch exactly once, that each key counts only for its
/// own batches, and that new attestations by the old key are refused.
async fn check_old_attestations(runner: &mut RunbookRunner, client: &Client, node_keys: &[String]) {
    let (file, old_key) = ensure_key_file(runner, "prover-1.key").await;
    let old: Party = old_key.parse().unwrap();
    let attestations = client.attestations(1).await.unwrap();
    let mut next = 1;
    for numbered in &attestations {
        let statement = &numbered.attestation.findings.statement;
        assert_eq!(statement.first_batch, next, "no gap and no repetition");
        next = statement.last_batch + 1;
    }
    let attestations: Vec<Attestation> = attestations.into_iter().map(|numbered| numbered.attestation).collect();
    let last_of_old_key = attestations.iter().rposition(|attestation| attestation.prover == old).unwrap();
    let (last, first) = (&attestations[last_of_old_key], &attestations[last_of_old_key + 1]);
    assert!(attestations[last_of_old_key + 1..].iter().all(|attestation| attestation.prover != old));

    // Sign an otherwise valid attestation with the removed prover key. The node must refuse it.
    let key = Key::load(file.as_ref()).unwrap();
    let late = Findings { predecessor: last.hash(), ..first.findings.clone() }.sign(key.signing_key());
    let refused = with_timeout(client.submit_attestation(&late)).await.unwrap_err();
    assert_eq!(refused.kind, ProblemKind::AttestationRefused, "{refused}");
    assert!(refused.message.contains("is not a trusted prover"), "{refused}");

    let (endpoint, node_keys) = (runner.grpc_address('a').to_owned(), node_keys.join(","));
    let status = super::runner::run(&["admin", "status", "--json", "--endpoint", &endpoint]).await;
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    runner.replacements.push(("FINGERPRINT", status["fingerprint"].as_str().unwrap().to_owned()));
    let accepted = runner.run_ok("seriatim trust update --accept FINGERPRINT --endpoint a:7400").await;
    assert!(accepted.contains(&format!("prover {old_key} is removed")), "{accepted}");
    let trust = runner.path("trust.toml").display().to_string();
    super::roles::run_ok(&["verify", "ledger", "--trust", &trust, "--endpoint", &endpoint]).await;
    let verify = |key: String, to: Option<u64>| {
        let base_arguments =
            ["verify", "ledger", "--cluster", LEDGER_NAME, "--endpoint", &endpoint, "--node-key", &node_keys];
        let to = to.map(|to| ["--to".to_owned(), to.to_string()]);
        [to_strings(&base_arguments), to_strings(&["--prover-key", &key]), to.into_iter().flatten().collect()].concat()
    };
    let both = super::runner::run_seriatim(verify(format!("{old_key},{}", first.prover), None)).await;
    let verified = String::from_utf8_lossy(&both.stdout);
    assert!(both.status.success() && verified.contains("by at least 1 of 2 provers"), "{verified}");
    let last_batch = last.findings.statement.last_batch;
    let within_range = super::runner::run_seriatim(verify(old_key.clone(), Some(last_batch))).await;
    assert!(within_range.status.success(), "{}", stderr_text(&within_range));
    let beyond = super::runner::run_seriatim(verify(old_key, Some(last_batch + 1))).await;
    assert!(stderr_text(&beyond).contains("1 batches are not attested"), "{}", stderr_text(&beyond));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_rotate_keys_under_load() {
    let mut runner = RunbookRunner::new(PAGE);
    let keys = runner.path("keys").display().to_string();
    let (second, host) = (runner.hosts[&SECOND_VALIDATOR_HOST].clone(), runner.hosts[&PROVER_HOST].clone());
    runner.replacements.extend([
        ("/etc/seriatim", keys),
        ("0.0.0.0:7501", second.grpc_address.clone()),
        ("v:7501", second.grpc_address),
        ("0.0.0.0:7581", second.http_address),
        ("0.0.0.0:7680", host.http_address.clone()),
    ]);
    fs::create_dir(runner.path("keys")).unwrap();
    let (validator_file, validator_key) = ensure_key_file(&runner, "validator-1.key").await;
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover-1.key").await;
    let mut first: Vec<TestProcess> = runner.start_cluster(&[]).await.into();
    let node_keys = set_sole_validator(&runner, &validator_key).await;
    run_ok(&["admin", "add-prover", &prover_key, "--endpoint", runner.grpc_address('a')]).await;
    let validating = start_validator(&runner, &validator_file).await;
    let data_dir = format!("{}-prover", host.data_dir.display());
    let proving = prover(&runner, "old-prover", &prover_file, &data_dir, &host.http_address).await;

    // Retry the first transaction until it commits, because transactions get no response until the validator is
    // available.
    let client = runner.client(INITIAL_HOSTS);
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
    let first_outcome = eventually(|| async {
        let outcome = client.submit(&transaction).await;
        outcome.is_committed().then_some(outcome)
    })
    .await;
    let load = SubmissionLoad::start(&runner);
    load.wait_for_progress().await;
    let node = first.pop().unwrap();
    let _validators = rotate_validator_key(&mut runner, &load, validating, node).await;
    let _returned = check_old_validator_gets_no_bundles(&runner, &load).await;
    let _prover = rotate_prover_key(&mut runner, &load, proving).await;
    check_old_attestations(&mut runner, &client, &node_keys).await;

    // Restart the old prover. It must wait instead of attesting, because its key is no longer configured.
    let elsewhere = runner.path("elsewhere").display().to_string();
    let _refused = spawn_prover(&runner, "refused-prover", &prover_file, &elsewhere, &runner.hosts[&'d'].http_address);
    let log = runner.path("refused-prover.log");
    let refused = || async { fs::read_to_string(&log).ok()?.contains("key is not configured").then_some(()) };
    eventually(refused).await;
    load.wait_for_progress().await;

    let (mut committed, failed) = load.stop().await;
    assert!(failed.is_empty(), "{failed:?}");
    committed.push((transaction, first_outcome));
    assert_outcomes_unchanged(&client, &committed).await;
    let balance = balance_and_output_count(&client, &key(2).party(), asset(&key(1))).await;
    assert_eq!(balance, (i128::try_from(committed.len()).unwrap(), committed.len()));
    let status = client.proof_status(Consistency::Linearizable).await.unwrap();
    assert!(status.provers.iter().all(|prover| prover.alarm.is_none()), "{status:?}");
    println!("{} transactions while two keys were exchanged", committed.len());
    runner.assert_all_ran();
}
