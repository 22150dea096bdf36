//! Tests the runbook for wrong clocks. A preloaded library moves the wall clocks of the nodes, and of nothing else.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use client::{Account, Outcome};
use ledger::Quantity;
use serde_json::json;

use super::clients::{eventually, key};
use super::false_alarms::post_to_desk;
use super::runner::{RunbookRunner, stderr_text};
use super::single::has_warning;
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/clocks.md");
const STEP_SECONDS: i64 = 8 * 3_600;

/// Makes the processes that `runner` starts from now on follow a clock offset. Returns the file that holds it.
fn preload_shifted_clock(runner: &mut RunbookRunner) -> File {
    std::fs::write(runner.path("clock.c"), include_str!("shifted_clock.c")).unwrap();
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o", "clock.so", "clock.c"])
        .current_dir(runner.path(""))
        .status();
    assert!(compiled.unwrap().success());
    let offset = File::create(runner.path("clock-offset")).unwrap();
    set_offset(&offset, 0);
    runner.environment.push(("LD_PRELOAD", runner.path_string("clock.so")));
    runner.environment.push(("CLOCK_OFFSET_FILE", runner.path_string("clock-offset")));
    offset
}

fn set_offset(file: &File, seconds: i64) {
    file.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
}

fn true_time_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Commits a transaction, and returns how many hours its log time is ahead of the true time.
async fn lead_of_next_batch(runner: &RunbookRunner) -> u64 {
    let client = runner.client("abc");
    let bank = Account::open(&client, key(1)).await.unwrap();
    let outcome = bank.issue("USD".parse().unwrap(), bank.party(), Quantity::new(1)).await.unwrap();
    let Outcome::Committed { record, .. } = outcome else { panic!("{outcome:?}") };
    (record.log_time.unix_millis() + 1_800_000 - true_time_ms()) / 3_600_000
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_settles_during_a_clock_step_and_while_log_time_is_ahead() {
    let mut runner = RunbookRunner::with_quick_elections(PAGE);
    let offset = preload_shifted_clock(&mut runner);
    let [a, b, c] = runner.start_cluster(&[]).await;
    assert_eq!(lead_of_next_batch(&runner).await, 0);

    set_offset(&offset, STEP_SECONDS);
    let status_command = "seriatim admin status --endpoint a:7400,b:7400,c:7400";
    runner.retry_until(status_command, |shown| shown.matches("has stepped forwards by 8 h").count() == 3).await;
    b.stop().await;
    let b = runner.start_initial_node(2).await;
    assert!(has_warning(&runner.status('b').await, "has stepped forwards"));
    assert_eq!(lead_of_next_batch(&runner).await, 0);

    let _confirmed = confirm_step(&mut runner, a, b).await;
    eventually(|| async { (lead_of_next_batch(&runner).await == 8).then_some(()) }).await;

    set_offset(&offset, 0);
    eventually(|| async { has_warning(&runner.status('a').await, "log time is 8 h ahead").then_some(()) }).await;
    drop(c);
    runner.wait_for_leader("ab").await;
    check_clients_settle(&mut runner).await;
    runner.assert_all_ran();
}

/// Restarts a majority of the nodes with `--accept-clock`.
async fn confirm_step(runner: &mut RunbookRunner, a: TestProcess, b: TestProcess) -> [TestProcess; 2] {
    let date = node::clocks::format_utc_date(true_time_ms());
    runner.replacements.push(("2027-03-31", date.clone()));
    a.stop().await;
    let line = "seriatim node --cluster venue --id 1 --members 1=a:7400,2=b:7400,3=c:7400 --data-dir /var/lib/seriatim \
         --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480 --accept-clock 2027-03-31";
    let a = runner.start('a', line).await;
    b.stop().await;
    [a, runner.spawn_initial_node(2, &["--accept-clock", &date]).wait_until_ready().await]
}

/// Checks that the SDK, the wallet and the desk settle with two running nodes, but with one only if they are told to.
async fn check_clients_settle(runner: &mut RunbookRunner) {
    assert_eq!(lead_of_next_batch(runner).await, 8);
    runner.exec_ok('a', "wallet --key bank.key keygen").await;
    runner.replacements.push(("bank.key", runner.path_string("bank.key")));
    runner.run_ok("seriatim wallet --key bank.key --endpoint a:7400,b:7400,c:7400 issue USD 100").await;
    let line =
        "seriatim desk --endpoints a:7400,b:7400,c:7400 --data-dir /var/lib/seriatim --http-listen 127.0.0.1:7480";
    let _desk = runner.start('v', line).await;
    post_to_desk(runner, "parties", json!({ "name": "alice" })).await;
    post_to_desk(runner, "assets", json!({ "issuer": "alice", "symbol": "EUR", "name": "Euro", "decimals": 2 })).await;
    let issue = json!({ "action": "issue", "reference": "funds", "party": "alice", "deliver": "5 EUR" });
    assert!(post_to_desk(runner, "settlements", issue).await["batch"].is_u64());

    let expired = runner.try_exec('a', "wallet --key bank.key issue USD 1").await;
    let message = stderr_text(&expired);
    assert!(!expired.status.success() && message.contains("SERIATIM_MAX_CLOCK_SKEW"), "{expired:?}");
    runner.environment.push(("SERIATIM_MAX_CLOCK_SKEW", "9h".to_owned()));
    runner.exec_ok('a', "wallet --key bank.key issue USD 1").await;
}
