//! Starts validators and provers alongside a runbook's first three nodes, and creates their keys.

use serde_json::Value;

use super::clients::eventually;
use super::runner::{LEDGER_NAME, RunbookRunner, run, stderr_text};
use crate::fixtures::process::TestProcess;

/// The hosts of the three initial nodes, one letter per host.
pub(crate) const INITIAL_HOSTS: &str = "abc";

/// Creates a key file if it does not exist. Returns its path and the public key.
pub(crate) async fn ensure_key_file(runner: &RunbookRunner, name: &str) -> (String, String) {
    let path = runner.path("keys").join(name).display().to_string();
    let output = run(&["key", &path]).await;
    assert!(output.status.success(), "{}", stderr_text(&output));
    (path, String::from_utf8(output.stdout).unwrap().trim().to_owned())
}

/// Runs a command that must succeed.
pub(crate) async fn run_ok(arguments: &[&str]) {
    let output = run(arguments).await;
    assert!(output.status.success(), "{arguments:?}: {}", stderr_text(&output));
}

pub(crate) fn to_strings(arguments: &[&str]) -> Vec<String> {
    arguments.iter().map(|argument| (*argument).to_owned()).collect()
}

/// The addresses of the first three nodes.
pub(crate) fn node_addresses(runner: &RunbookRunner) -> String {
    INITIAL_HOSTS.chars().map(|letter| runner.grpc_address(letter).to_owned()).collect::<Vec<_>>().join(",")
}

/// Starts a validator on host `v`, and waits until it is ready.
pub(crate) async fn start_validator(runner: &RunbookRunner, key_file: &str) -> TestProcess {
    spawn_validator(runner, key_file).wait_until_ready().await
}

pub(crate) fn spawn_validator(runner: &RunbookRunner, key_file: &str) -> TestProcess {
    let (host, nodes) = (&runner.hosts[&'v'], node_addresses(runner));
    let arguments = [
        "validator",
        "--cluster",
        LEDGER_NAME,
        "--key-file",
        key_file,
        "--nodes",
        &nodes,
        "--listen",
        &host.grpc_address,
    ];
    runner.spawn("validator", to_strings(&[&arguments[..], &["--http-listen", &host.http_address]].concat()))
}

/// Starts a prover that follows the first three nodes, and waits until it is ready.
pub(crate) async fn prover(
    runner: &RunbookRunner,
    name: &str,
    key_file: &str,
    data_dir: &str,
    http: &str,
) -> TestProcess {
    spawn_prover(runner, name, key_file, data_dir, http).wait_until_ready().await
}

pub(crate) fn spawn_prover(
    runner: &RunbookRunner,
    name: &str,
    key_file: &str,
    data_dir: &str,
    http: &str,
) -> TestProcess {
    let nodes = node_addresses(runner);
    let arguments =
        ["prover", "--cluster", LEDGER_NAME, "--key-file", key_file, "--nodes", &nodes, "--data-dir", data_dir];
    runner.spawn(name, to_strings(&[&arguments[..], &["--http-listen", http]].concat()))
}

/// A validator's state as a node reports it, and the number of bundles that it has validated for that node.
pub(crate) fn validator_state(status: &Value, validator: &str) -> Option<(String, u64)> {
    let mut known = status["validators"]["known"].as_array()?.iter();
    let found = known.find(|known| known["key"] == validator)?;
    Some((found["state"].as_str()?.to_owned(), found["bundles"].as_u64()?))
}

/// The last batch that a prover has attested.
pub(crate) fn last_attested_batch(status: &Value, prover: &str) -> Option<u64> {
    let mut provers = status["proofs"]["provers"].as_array()?.iter();
    provers.find(|known| known["key"] == prover)?["last_batch"].as_u64()
}

/// Waits until the first three nodes run and their keys are registered. Returns the keys.
pub(crate) async fn wait_for_node_keys(runner: &RunbookRunner) -> Vec<String> {
    runner.wait_for_leader(INITIAL_HOSTS).await;
    let endpoint = runner.grpc_address('a').to_owned();
    eventually(|| async {
        let shown = run(&["admin", "members", "--json", "--endpoint", &endpoint]).await;
        let shown: Value = serde_json::from_slice(&shown.stdout).ok()?;
        let keys = shown["members"].as_array()?.iter().map(|member| member["key"].as_str().map(str::to_owned));
        let keys: Vec<String> = keys.collect::<Option<_>>()?;
        (keys.len() == 3 && keys.iter().all(|key| !key.is_empty())).then_some(keys)
    })
    .await
}

/// Makes `validator` the only validator by removing the nodes' own keys, so that nothing commits while it is down.
/// Returns the nodes' keys.
pub(crate) async fn set_sole_validator(runner: &RunbookRunner, validator: &str) -> Vec<String> {
    let keys = wait_for_node_keys(runner).await;
    let endpoint = runner.grpc_address('a').to_owned();
    run_ok(&["admin", "add-validator", validator, "--endpoint", &endpoint]).await;
    run_ok(&["admin", "remove-validator", &keys.join(","), "--endpoint", &endpoint]).await;
    keys
}
