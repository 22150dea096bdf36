//! Steps shared by the tests for the proof alarms runbook.

use std::process::Output;

use checker::attestation::{ATTESTATION_VERSION, Findings, ProofStatistics, Versions};
use checker::{Attestation, Counterexample, Invariant, Replay, Statement, Verdict};
use client::{Client, Consistency, Key};
use ledger::ClusterId;
use serde_json::Value;

use super::clients::{eventually, with_timeout};
use super::runner::{LEDGER_NAME, RunbookRunner, http_get, stderr_text};
use crate::fixtures::process::TestProcess;

/// The runbook host on which the prover runs. Hosts are identified by letters.
pub(crate) const PROVER_HOST: char = 'f';

pub(crate) fn new_runner(runbook: &'static str) -> RunbookRunner {
    let mut runner = RunbookRunner::new(runbook);
    let (http, keys) = (runner.hosts[&PROVER_HOST].http_address.clone(), runner.path("keys").display().to_string());
    runner.replacements.extend([("prover:7680", http.clone()), ("0.0.0.0:7680", http), ("/etc/seriatim", keys)]);
    runner.environment.push(("SERIATIM_TRUST", runner.path("trust.toml").display().to_string()));
    runner
}

pub(crate) fn split_arguments(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Runs a command in the runner's directory, with the node on host `a` as the default endpoint.
async fn run(runner: &RunbookRunner, line: &str) -> Output {
    let mut command = runner.command(split_arguments(line));
    command.current_dir(runner.path("")).env("SERIATIM_ENDPOINTS", runner.grpc_address('a'));
    with_timeout(tokio::process::Command::from(command).output()).await.unwrap()
}

/// Runs a command that must succeed, and returns its output if that is JSON.
pub(crate) async fn assert_succeeds(runner: &RunbookRunner, line: &str) -> Value {
    let output = run(runner, line).await;
    assert!(output.status.success(), "{line}: {}", stderr_text(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

pub(crate) async fn assert_fails(runner: &RunbookRunner, line: &str, reason: &str) {
    let output = run(runner, line).await;
    assert!(
        !output.status.success() && stderr_text(&output).contains(reason),
        "{line}: {}",
        stderr_text(&output)
    );
}

pub(crate) async fn fingerprint(runner: &RunbookRunner, node: char) -> String {
    let status =
        assert_succeeds(runner, &format!("admin status --json --endpoint {}", runner.grpc_address(node))).await;
    status["fingerprint"].as_str().unwrap().to_owned()
}

/// Spawns a prover that follows one node. The prover uses the runbook's data directory on the host `machine`.
pub(crate) fn spawn_prover(
    runner: &RunbookRunner,
    machine: char,
    node: char,
    key_file: &str,
    flags: &str,
) -> TestProcess {
    let (host, node) = (&runner.hosts[&machine], runner.grpc_address(node));
    let host_flags = format!("--data-dir {}-prover --http-listen {}", host.data_dir.display(), host.http_address);
    let line = format!("prover --cluster {LEDGER_NAME} --key-file {key_file} --nodes {node} {host_flags} {flags}");
    runner.spawn(&format!("prover-{machine}"), split_arguments(&line))
}

pub(crate) async fn wait_for_prover(client: &Client, key: &str) {
    let (newest, key) = (client.position(Consistency::Linearizable).await.unwrap().batch, key.parse().unwrap());
    eventually(|| async {
        let status = client.proof_status(Consistency::Linearizable).await.unwrap();
        (status.prover(&key)?.last_batch >= newest).then_some(())
    })
    .await;
}

/// Waits until a host reports exactly the expected health conditions among `proof_refuted` and `proof_inconclusive`.
pub(crate) async fn wait_for_conditions(runner: &RunbookRunner, machine: char, expected: &[&str]) {
    eventually(|| async {
        let report = String::from_utf8(http_get(&runner.hosts[&machine].http_address, "/health/conditions")?).unwrap();
        let matches = |name: &&str| report.contains(name) == expected.contains(name);
        ["proof_refuted", "proof_inconclusive"].iter().all(matches).then_some(())
    })
    .await;
}

/// Runs the diagnosis commands of the proof alarms runbook for a batch, and returns the error output of the failed
/// audit.
pub(crate) async fn diagnose_alarm(runner: &mut RunbookRunner, batch: u64) -> String {
    runner.replacements.push(("BATCH", batch.to_string()));
    let status = runner.run_on('d', "seriatim admin status --endpoint a:7400").await;
    assert!(String::from_utf8_lossy(&status.stdout).contains(&format!("batch {batch}")), "{status:?}");
    runner.download("curl -fsS 'http://prover:7680/v1/replay-copy?before=BATCH' >replay.copy").await;
    let audit = runner.run_on('d', "seriatim verify ledger --to BATCH --endpoint a:7400,b:7400,c:7400").await;
    assert_eq!(audit.status.code(), Some(1));
    stderr_text(&audit)
}

pub(crate) fn refuted_verdict() -> Verdict {
    Verdict::Refuted(Box::new(Counterexample::new(Invariant::Conservation, "a sum overflows")))
}

/// Signs a verdict on a valid batch as a faulty prover would. Any batches since the key's last attestation are first
/// attested as proved.
pub(crate) async fn attest(client: &Client, key_file: &str, batch: u64, verdict: Verdict) {
    attest_from_replay(client, Replay::genesis(ClusterId::of_name(LEDGER_NAME), 0, 1), key_file, batch, verdict).await;
}

pub(crate) async fn attest_from_replay(
    client: &Client,
    mut replay: Replay,
    key_file: &str,
    batch: u64,
    verdict: Verdict,
) {
    let (key, cluster) = (Key::load(key_file.as_ref()).unwrap(), replay.identity().0);
    let status = client.proof_status(Consistency::Linearizable).await.unwrap();
    let prover_status = status.prover(&key.party()).unwrap();
    let (first, mut predecessor) =
        prover_status.last.map_or((batch, Attestation::NONE), |last| (prover_status.last_batch + 1, last));
    Box::pin(client.replay_up_to(first - 1, &mut replay, |_| {})).await.unwrap();
    for next in first..=batch {
        let replayed = client::replay_batch(&client.compared_batch(next).await.unwrap().0, &mut replay).unwrap();
        let findings = Findings {
            statement: Statement {
                version: ATTESTATION_VERSION,
                cluster,
                group: 0,
                first_batch: next,
                last_batch: next,
                before: replayed.before,
                after: replayed.after,
                evidence: vec![replayed.evidence],
            },
            verdict: if next == batch { verdict.clone() } else { Verdict::Proved },
            versions: Versions { checker: checker::CHECKER_VERSION, encoder: 1, solver: "none".to_owned() },
            patterns: Vec::new(),
            statistics: ProofStatistics::default(),
            predecessor,
        };
        let attestation = findings.sign(key.signing_key());
        client.submit_attestation(&attestation).await.unwrap();
        predecessor = attestation.hash();
    }
}
