//! Tests the governors runbook, including the inputs that its commands refuse.

use std::fs;
use std::process::Output;

use serde_json::{Value, json};

use super::clients::{commit_sample_transaction, eventually};
use super::load::{BackgroundLoad, assert_outcomes_unchanged, assert_same_ledger};
use super::runner::{LEDGER_NAME, RunbookRunner, http_get, run, run_seriatim, stderr_text};
use crate::fixtures::http::Request;
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/governors.md");
const RUNBOOK_FILE_NAMES: [&str; 9] =
    ["ann.key", "bob.key", "cat.key", "dan.key", "appoint.txt", "history.txt", "void.txt", "replace.txt", "rotate.txt"];

/// Runs `seriatim admin` against the node on host `a`. Arguments that end in `.txt` or `.key` are resolved relative to
/// the runner's directory.
async fn run_admin(runner: &RunbookRunner, line: &str) -> Output {
    let is_file = |word: &str| word.ends_with(".txt") || word.ends_with(".key");
    let word = |word: &str| if is_file(word) { runner.path(word).display().to_string() } else { word.to_owned() };
    run_seriatim(format!("admin {line} --endpoint {}", runner.grpc_address('a')).split(' ').map(word).collect()).await
}

pub(super) async fn run_admin_ok(runner: &RunbookRunner, line: &str) -> String {
    let output = run_admin(runner, line).await;
    assert!(output.status.success(), "{line}: {}", stderr_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

async fn assert_admin_fails(runner: &RunbookRunner, line: &str, expected: &str) {
    let output = run_admin(runner, line).await;
    assert!(
        !output.status.success() && stderr_text(&output).contains(expected),
        "{line}: {}",
        stderr_text(&output)
    );
}

async fn run_admin_json(runner: &RunbookRunner, line: &str) -> Value {
    serde_json::from_str(&run_admin_ok(runner, &format!("{line} --json")).await).unwrap()
}

pub(super) async fn sign(runner: &RunbookRunner, file: &str, governors: &[&str]) {
    for governor in governors {
        run_admin_ok(runner, &format!("sign {file} --key-file {governor}.key")).await;
    }
}

pub(super) async fn public_key(runner: &RunbookRunner, file: &str) -> String {
    let printed = run(&["key", runner.path(file).to_str().unwrap()]).await;
    String::from_utf8(printed.stdout).unwrap().trim().to_owned()
}

fn get(runner: &RunbookRunner, path: &str) -> Value {
    serde_json::from_slice(&http_get(&runner.hosts[&'a'].http_address, path).unwrap()).unwrap()
}

/// Submits a change file over HTTP, and returns the response's body.
async fn post_change_file(runner: &RunbookRunner, file: &str) -> String {
    let body = json!({ "change": run_admin_json(runner, &format!("show-change {file}")).await["change"]["canonical"] })
        .to_string();
    Request::new(&runner.hosts[&'a'].http_address, "POST /v1/governance/changes").body(body).fetch_text().await
}

/// Starts a validator, and waits until every node uses it.
async fn start_validator(runner: &RunbookRunner) -> (TestProcess, String) {
    let key = public_key(runner, "validator.key").await;
    run_admin_ok(runner, &format!("add-validator {key}")).await;
    let (host, nodes) = (&runner.hosts[&'v'], ['a', 'b', 'c'].map(|node| runner.grpc_address(node)).join(","));
    let file = runner.path("validator.key").display().to_string();
    let line = format!(
        "validator --cluster {LEDGER_NAME} --key-file {file} --nodes {nodes} --listen {} --http-listen {}",
        host.grpc_address, host.http_address
    );
    let validator = runner.start_process("validator", line.split(' ').map(str::to_owned).collect()).await;
    for node in 'a'..='c' {
        let is_used = async || runner.http_status(node).await["validators"]["known"][0]["state"] == "healthy";
        eventually(|| async { is_used().await.then_some(()) }).await;
    }
    (validator, key)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_appoint_governors_who_then_sign_every_change() {
    let mut runner = RunbookRunner::new(PAGE);
    for file in RUNBOOK_FILE_NAMES {
        runner.replacements.push((file, runner.path(file).display().to_string()));
    }
    let [_a, b, _c] = runner.start_cluster(&[]).await;
    assert!(
        run_admin_ok(&runner, "status").await.contains("to move others' funds: 1. To increase this, appoint governors")
    );
    assert_admin_fails(&runner, "require-certificates 2", "the ledger would stop: node 1 can obtain only 1 of 2").await;
    let (validator, validator_key) = start_validator(&runner).await;
    let load = BackgroundLoad::start(runner.client("abc"));
    load.wait_for_progress().await;

    appoint_governors(&mut runner, &validator_key).await;
    load.wait_for_progress().await;
    change_a_setting(&mut runner, &validator_key).await;
    drop(b);
    let _b = replace_a_node(&mut runner).await;
    load.wait_for_progress().await;
    replace_a_governor(&mut runner).await;

    let outcomes = load.stop().await;
    assert_outcomes_unchanged(&runner.client("abc"), &outcomes).await;
    assert_same_ledger(&runner, "abc").await;
    assert!(!run_admin_ok(&runner, "status").await.contains("certificates, so it cannot settle"));
    drop(validator);
    let warning = "WARNING: node 1 can obtain only 1 of 2 required validator certificates";
    eventually(|| async { run_admin_ok(&runner, "status").await.contains(warning).then_some(()) }).await;
    runner.assert_all_ran();
}

async fn appoint_governors(runner: &mut RunbookRunner, validator_key: &str) {
    for (name, placeholder) in [("ann", "ANN-KEY"), ("bob", "BOB-KEY"), ("cat", "CAT-KEY")] {
        let key = runner.run_ok(&format!("seriatim key --governor {name}.key")).await;
        runner.replacements.push((placeholder, key.trim().to_owned()));
    }
    assert_admin_fails(runner, "keep-history 1day --prepare early.txt", "this ledger has no governors").await;
    let two = "appoint-governors --key-file ann.key --key-file bob.key";
    assert_admin_fails(runner, &format!("{two} --required 3 --prepare early.txt"), "3 of 2 governors").await;
    assert_admin_fails(
        runner,
        &format!("{two} {validator_key} --required 2 --prepare early.txt"),
        "a governor cannot share the key",
    )
    .await;
    assert_admin_fails(runner, &format!("{two} --required 2"), "--prepare <FILE>").await;
    let key = fs::read(runner.path("ann.key")).unwrap();
    assert_admin_fails(runner, &format!("{two} --required 2 --prepare ann.key"), "not a change file").await;
    assert!(fs::read(runner.path("ann.key")).unwrap() == key && !runner.path("early.txt").exists());

    // Run every step twice, to check that it is idempotent.
    for line in [
        "seriatim admin appoint-governors ANN-KEY,BOB-KEY,CAT-KEY --required 2 --prepare appoint.txt --endpoint a:7400",
        "seriatim admin require-certificates 2 --prepare appoint.txt --endpoint a:7400",
        "seriatim admin sign appoint.txt --key-file ann.key",
    ] {
        assert_eq!(runner.run_ok(line).await, runner.run_ok(line).await);
    }
    let description = runner.run_ok("seriatim admin show-change appoint.txt").await;
    for part in ["sets the required certificates from 1 to 2", "funds: 2 (before: 1)", "Still to sign: 1 of"] {
        assert!(description.contains(part), "{description}");
    }
    assert_admin_fails(runner, "submit appoint.txt", "Still to sign: 1 of").await;
    assert_admin_fails(runner, "keep-history 1day --prepare appoint.txt", "is already signed").await;
    assert_admin_fails(runner, "sign appoint.txt --key-file validator.key", "is not a governor").await;
    let text = fs::read_to_string(runner.path("appoint.txt")).unwrap();
    fs::write(runner.path("edited.txt"), text.replace("from 1 to 2", "from 1 to 3")).unwrap();
    assert_admin_fails(runner, "sign edited.txt --key-file bob.key", "the file was altered").await;
    fs::write(runner.path("appoint.txt"), text.replace('\n', "\r\n")).unwrap();
    runner.run_ok("seriatim admin sign appoint.txt --key-file bob.key").await;
    assert!(post_change_file(runner, "appoint.txt").await.contains("only an operator can appoint"));
    for _ in 0..2 {
        let printed = runner.run_ok("seriatim admin submit appoint.txt --endpoint a:7400").await;
        assert_eq!(printed, "governance change 1 is in effect\n");
    }
    let status = runner.run_ok("seriatim admin status --endpoint a:7400").await;
    assert!(
        status.contains("to move others' funds: 2\n") && status.contains("governors: 3 keys, 2 must sign"),
        "{status}"
    );
    let metrics = String::from_utf8(http_get(&runner.hosts[&'a'].http_address, "/metrics").unwrap()).unwrap();
    let has_metric =
        |name: &str, value: &str| metrics.lines().any(|line| line.starts_with(name) && line.ends_with(value));
    assert!(has_metric("seriatim_stolen_keys_needed", " 2") && has_metric("seriatim_restore_awaits_governors", " 0"));
}

async fn change_a_setting(runner: &mut RunbookRunner, validator_key: &str) {
    // Repeat commands that change nothing, as deployments do at every start.
    assert_eq!(run_admin_ok(runner, &format!("add-validator {validator_key}")).await, "nothing to change\n");
    run_admin_ok(runner, &format!("join 3 {}", runner.grpc_address('c'))).await;
    for (line, reason) in [
        ("keep-history 30days", "--prepare FILE"),
        ("remove 3", "--prepare FILE"),
        ("require-certificates 2 --prepare no.txt", "would have no effect"),
        ("require-certificates 3 --prepare no.txt", "the ledger would stop"),
        (&format!("remove-validator {validator_key} --prepare no.txt"), "the ledger would stop"),
        ("approve-restore --prepare no.txt", "no restore is awaiting"),
        ("keep-history 30days --prepare appoint.txt", "contains an earlier change"),
    ] {
        assert_admin_fails(runner, line, reason).await;
    }
    run_admin_ok(runner, "require-certificates 3 --prepare stop.txt --allow-stop").await;
    sign(runner, "stop.txt", &["ann", "bob"]).await;
    assert_admin_fails(runner, "submit stop.txt", "the ledger would stop").await;
    runner.run_ok("seriatim admin void-changes --prepare void.txt --endpoint a:7400").await;
    sign(runner, "void.txt", &["bob", "cat"]).await;
    run_admin_ok(runner, "submit void.txt").await;
    assert_admin_fails(runner, "submit stop.txt --allow-stop", "was prepared in epoch").await;

    runner.run_ok("seriatim admin keep-history 30days --prepare history.txt --endpoint a:7400").await;
    assert_admin_fails(runner, "keep-references 400days --prepare history.txt", "--allow-repeats").await;
    run_admin_ok(runner, "keep-references 400days --allow-repeats --prepare history.txt").await;
    assert!(
        run_admin_ok(runner, "sign history.txt --key-file cat.key").await.contains("more than 400 days is PAID AGAIN")
    );
    assert!(post_change_file(runner, "history.txt").await.contains("1 of the governors have signed"));
    sign(runner, "history.txt", &["ann"]).await;
    assert!(post_change_file(runner, "history.txt").await.contains("governance change 3 is in effect"));
    assert_eq!(get(runner, "/v1/governance")["settings"]["keep_history_ms"], 30 * 86_400_000_u64);
    let page = get(runner, "/v1/governance/changes?from=3");
    assert_eq!(page["changes"][0]["effects"][0], "keeps history for 30 days instead of for ever");
    assert!(page["next"].is_null(), "{page}");
}

async fn replace_a_node(runner: &mut RunbookRunner) -> TestProcess {
    let lost_key = public_key(runner, "b/node.key").await;
    fs::remove_dir_all(&runner.hosts[&'b'].data_dir).unwrap();
    let node = runner.spawn_runbook_command(
        'b',
        "seriatim node --governed --cluster venue --id 4 --members 1=a:7400,2=b:7400,3=c:7400 --advertise b:7400 --data-dir \
         /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480",
    );
    let description =
        runner.retry("seriatim admin replace-node 2 4 b:7400 --prepare replace.txt --endpoint a:7400,c:7400").await;
    let new_key = public_key(runner, "b/node.key").await;
    assert!(description.contains(&format!("admits node 4 with key {new_key}")), "{description}");
    assert!(description.contains(&format!("removes validator {lost_key}")), "{description}");
    let (b, other) = (runner.grpc_address('b'), public_key(runner, "other.key").await);
    assert_admin_fails(
        runner,
        &format!("join 4 {b} --node-key {other} --prepare no.txt"),
        &format!("has the key {new_key}"),
    )
    .await;
    assert_admin_fails(runner, &format!("join 5 {b} --prepare no.txt"), "found node 4 of the ledger \"venue\"").await;
    assert_admin_fails(runner, &format!("join 4 {b}"), "--prepare FILE").await;

    runner.run_ok("seriatim admin sign replace.txt --key-file ann.key").await;
    runner.run_ok("seriatim admin sign replace.txt --key-file cat.key").await;
    let printed = runner.run_ok("seriatim admin submit replace.txt --endpoint a:7400,c:7400").await;
    assert!(printed.ends_with("  seriatim admin remove 2\n  seriatim admin join 4 HOST:PORT\n"), "{printed}");
    eventually(|| async {
        run_admin_ok(runner, "status").await.contains("the cluster membership differs").then_some(())
    })
    .await;
    runner.run_ok("seriatim admin remove 2 --endpoint a:7400,c:7400").await;
    runner.run_ok("seriatim admin join 4 b:7400 --endpoint a:7400,c:7400").await;
    runner.wait_for_voters('a', &[1, 3, 4]).await;
    runner.wait_until_ready('b').await;
    assert_eq!(run_admin_json(runner, "status").await["member_steps"], json!([]));
    let again = format!("join 2 {} --node-key {other} --prepare no.txt", runner.grpc_address('b'));
    assert_admin_fails(runner, &again, "node id 2 has been used").await;
    node
}

async fn replace_a_governor(runner: &mut RunbookRunner) {
    let key = runner.run_ok("seriatim key --governor dan.key").await;
    runner.replacements.push(("DAN-KEY", key.trim().to_owned()));
    runner.run_ok("seriatim admin replace-governor CAT-KEY DAN-KEY --prepare rotate.txt --endpoint a:7400").await;
    sign(runner, "rotate.txt", &["ann", "cat"]).await;
    assert_admin_fails(runner, "submit rotate.txt", "to prove that they hold their keys").await;
    sign(runner, "rotate.txt", &["dan"]).await;
    run_admin_ok(runner, "submit rotate.txt").await;
    run_admin_ok(runner, "void-changes --prepare later.txt").await;
    assert_admin_fails(runner, "sign later.txt --key-file cat.key", "is not a governor").await;
    assert_eq!(run_admin_json(runner, "status").await["governance"]["changes"], 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_obtain_two_certificates_by_using_each_other_as_validators() {
    let runner = RunbookRunner::new(PAGE);
    let all = ['a', 'b', 'c'].map(|node| runner.grpc_address(node)).join(",");
    let _nodes = runner.start_cluster(&["--validators", &all]).await;
    run_admin_ok(&runner, "require-certificates 2").await;
    for node in ["a", "b", "c"] {
        commit_sample_transaction(&runner.client(node)).await;
    }
}
