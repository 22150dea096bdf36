//! Tests the logs of all process roles: the JSON format, messages about unresponsive members, and log level changes.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{DevCluster, get, wait_until};
use super::golden::Scrape;

#[test]
fn every_json_log_line_has_a_timestamp_level_and_message() {
    let directory = TempDir::new().unwrap();
    let data_dir = directory.path().to_str().unwrap();
    let arguments = ["--nodes", "1", "--validators", "1", "--provers", "1", "--pairs", "1", "--data-dir", data_dir];
    DevCluster::start(&arguments, &[("SERIATIM_LOG_FORMAT", "json")]).stop();

    let files = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
    let logs: Vec<_> = files.filter(|path| path.extension().is_some_and(|ending| ending == "log")).collect();
    assert_eq!(logs.len(), 4, "{logs:?}");
    for log in logs {
        let text = fs::read_to_string(&log).unwrap();
        assert!(!text.is_empty(), "{log:?}");
        for line in text.lines() {
            let event: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{log:?}: {error}: {line}"));
            let printed = |field: &str| event[field].as_str().is_some_and(|text| !text.is_empty());
            assert!(["timestamp", "level", "target", "message"].into_iter().all(printed), "{log:?}: {line}");
        }
    }
}

/// Finds a process by its HTTP address and data directory. The address alone is ambiguous, because a process in another
/// network namespace may also use it.
fn find_process_id(http: &str, directory: &str) -> Pid {
    let process = procfs::process::all_processes().unwrap().flatten().find(|process| {
        let arguments = process.cmdline().unwrap_or_default();
        arguments.iter().any(|it| it == http) && arguments.iter().any(|it| it.starts_with(directory))
    });
    Pid::from_raw(process.unwrap().pid).unwrap()
}

#[test]
fn a_leader_logs_once_when_a_member_stops_responding_and_once_when_it_recovers() {
    let directory = TempDir::new().unwrap();
    let data_dir = directory.path().to_str().unwrap();
    let cluster =
        DevCluster::start(&["--nodes", "3", "--validators", "1", "--pairs", "1", "--data-dir", data_dir], &[]);
    let nodes = cluster.addresses_of("http_endpoints");
    let is_leader = |http: &String| get(http, "/v1/status").unwrap().contains(r#""role":"leader""#);
    let leader = nodes.iter().position(is_leader).unwrap();
    let paused = find_process_id(&nodes[(leader + 1) % nodes.len()], data_dir);
    let log = || fs::read_to_string(directory.path().join(format!("node-{}.log", leader + 1))).unwrap();
    let before = log().lines().count();
    let await_line =
        |printed: &str| wait_until(printed, || log().lines().skip(before).any(|line| line.contains(printed)));
    let committed =
        || Scrape::parse(&get(&nodes[leader], "/metrics").unwrap()).sum("seriatim_raft_committed_index", &[]);
    kill_process(paused, Signal::STOP).unwrap();
    await_line("a member is not responding");
    let at_first_line = committed();
    wait_until("the member has missed many entries", || committed() > at_first_line + 500.0);
    kill_process(paused, Signal::CONT).unwrap();
    await_line("a member is responding again");
    let text = log();
    let lines: Vec<&str> = text.lines().skip(before).collect();
    assert!(lines.len() <= 6, "{lines:#?}");
    cluster.stop();
}

#[test]
fn the_log_level_of_every_role_changes_without_a_restart_and_only_for_operators() {
    let directory = TempDir::new().unwrap();
    let cluster = DevCluster::start(
        &[
            "--tls",
            "--nodes",
            "1",
            "--validators",
            "1",
            "--provers",
            "1",
            "--pairs",
            "1",
            "--data-dir",
            directory.path().to_str().unwrap(),
        ],
        &[],
    );
    let log_level = |role: &str, arguments: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command.current_dir(directory.path().join("tls")).args(["admin", "log-level", "--json", "--tls-ca=ca.crt"]);
        command.args([format!("--tls-certificate={role}.crt"), format!("--tls-key={role}.key")]);
        let output =
            command.args(["--endpoint", &cluster.addresses_of("endpoints")[0]]).args(arguments).output().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    assert_eq!(log_level("operator", &[])[0]["level"], "info");
    for (list, log) in [("http_endpoints", "node"), ("validator_http_endpoints", "validator"), ("provers", "prover")] {
        let http = format!("--http={}", cluster.addresses_of(list)[0]);
        let is_verbose =
            || fs::read_to_string(directory.path().join(format!("{log}-1.log"))).unwrap().contains("DEBUG");
        wait_until(&format!("the {log} refuses a client"), || {
            log_level("client", &["debug", &http])["name"] == "Forbidden"
        });
        assert_eq!(log_level("operator", &["debgu", &http])["name"], "BadRequest");
        assert!(!is_verbose());
        assert_eq!(log_level("operator", &["debug, h2=debug", &http])[0]["level"], "debug,h2=debug");
        wait_until(&format!("the {log} is verbose"), is_verbose);
        assert_eq!(log_level("operator", &["info", &http])[0]["level"], "info");
    }
    cluster.stop();
}
