//! End-to-end tests of `seriatim chaos`: seeds are reproducible, real processes survive faults, and runs write reports.

use std::collections::BTreeSet;
use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;

use super::binary::{binary_path, run_seriatim};
use super::skipped::report_skipped;
use super::verdicts::assert_passes_unless_too_slow;

/// The default duration of the fault test with real processes, in seconds. `SERIATIM_CHAOS_SECONDS` overrides it.
const DEFAULT_RUN_SECONDS: usize = 30;
const RUN_SECONDS_ENV_VAR: &str = "SERIATIM_CHAOS_SECONDS";
const CLIENT_COUNT: &str = "24";

/// The run duration, in seconds, from which `FAULTS_MIN`, `FAULT_KINDS_MIN` and `OPERATIONS_MIN` apply in full. For
/// shorter runs, these minimums are scaled down.
const LONG_RUN_SECONDS: usize = 240;
const FAULTS_MIN: usize = 40;
const FAULT_KINDS_MIN: usize = 8;
const OPERATIONS_MIN: usize = 50_000;
/// The minimum number of power cuts in a long run. Short runs are exempt, because they may not draw any.
const POWER_CUTS_MIN: usize = 8;

#[test]
fn simulating_a_seed_twice_prints_the_same_one_line_report() {
    let simulate = || -> Value {
        let output = run_seriatim(&["chaos", "sim", "--seed", "10", "--steps", "12", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        serde_json::from_str(&text).unwrap()
    };
    let first = simulate();
    assert_eq!(first, simulate());
    assert_eq!(first["verdict"], "sound");
    assert!(first["trace_hash"].as_str().unwrap().len() == 64 && first["faults"].as_u64().unwrap() > 2);
    // The thresholds are low: faults may stall the cluster for most of this short run, and any change to the node's
    // code changes which faults are drawn.
    assert!(first["simulated_seconds"].as_f64().unwrap() > 6.0 && first["operations"].as_u64().unwrap() > 10);
}

#[test]
fn invalid_seed_options_are_usage_errors() {
    let max = u64::MAX.to_string();
    let before_max = (u64::MAX - 1).to_string();
    for invalid in [
        ["--seed", before_max.as_str(), "--count", "5"].as_slice(),
        &["--count", "0"],
        &["--for", "0s"],
        &["--leave-out", "1", "--count", "2"],
        &["--leave-out", "1", "--calm"],
        &["--faults", "Earthquake"],
        &["--faults", "SplitVote", "--calm"],
        &["--calm", "--keep", "failing"],
    ] {
        let output = run_seriatim(&[&["chaos", "sim"], invalid].concat());
        assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{invalid:?}: {output:?}");
    }
    for valid in [["--seed", max.as_str()].as_slice(), &["--seed", &max, "--for", "1ns"]] {
        let output = run_seriatim(&[&["chaos", "sim", "--steps", "1"], valid].concat());
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.lines().count() == 1 && text.contains(&max), "{valid:?}: {output:?}");
    }
}

#[test]
fn a_simulation_reports_its_replay_command_and_writes_its_history() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().to_str().unwrap();
    let simulate = |arguments: &[&str]| -> Value {
        let output = run_seriatim(&[&["chaos", "sim", "--seed", "10", "--steps", "12", "--json"], arguments].concat());
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let baseline = simulate(&["--out", out]);
    let others = [("--calm", ""), ("--leave-out", "0,2"), ("--faults", "SplitVote,CrashAll")];
    for (flag, value) in others {
        let arguments: Vec<&str> = [flag, value].into_iter().filter(|argument| !argument.is_empty()).collect();
        let report = simulate(&arguments);
        assert_ne!(report["trace_hash"], baseline["trace_hash"]);
        let replay = report["replay"].as_str().unwrap();
        assert!(replay.contains(&arguments.join(" ")), "{replay}");
        let rerun = run_seriatim(&[replay.split(' ').skip(1).collect::<Vec<_>>(), vec!["--json"]].concat());
        assert_eq!(serde_json::from_slice::<Value>(&rerun.stdout).unwrap(), report);
    }
    let seed = directory.path().join("seed-10");
    let read = |name: &str| std::fs::read_to_string(seed.join(name)).unwrap();
    let lines = read("history.jsonl");
    assert_eq!(lines.lines().count(), read("history.edn").lines().count());
    assert_eq!(u64::try_from(lines.lines().count()).unwrap(), 2 * baseline["operations"].as_u64().unwrap());
    assert_eq!(serde_json::from_str::<Value>(&read("report.json")).unwrap(), baseline);
    assert!(lines.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()));
}

#[test]
fn an_unwritable_failing_seeds_file_is_reported_before_any_simulation() {
    let output = run_seriatim(&["chaos", "sim", "--keep", "/nowhere/failing"]);
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("/nowhere/failing"));
}

/// Returns the faults that the run skipped because this machine cannot inject them, each with the first line of the
/// reason.
fn skipped_faults(report: &Value) -> Vec<&str> {
    let skipped = report["setting"]["skipped"].as_array().unwrap();
    skipped.iter().map(|fault| fault.as_str().unwrap().lines().next().unwrap()).collect()
}

/// Scales a long run's `minimum` down to a run of the given duration.
fn scaled_minimum(minimum: usize, seconds: usize) -> usize {
    minimum * seconds.min(LONG_RUN_SECONDS) / LONG_RUN_SECONDS
}

/// Asserts that the run had enough faults and operations for the absence of violations to be meaningful.
fn assert_enough_coverage(report: &Value, seconds: usize) {
    let faults: Vec<&str> =
        report["faults"].as_array().unwrap().iter().map(|fault| fault["name"].as_str().unwrap()).collect();
    let kinds: BTreeSet<&str> = faults.iter().copied().collect();
    let power_cuts = faults.iter().filter(|name| name.starts_with("power-cut")).count();
    let operations = usize::try_from(report["totals"]["operations"].as_u64().unwrap()).unwrap();
    let summary = format!(
        "{} faults of {} kinds, {power_cuts} of them power cuts; {operations} operations",
        faults.len(),
        kinds.len()
    );
    println!("{summary}");
    assert!(
        faults.len() >= scaled_minimum(FAULTS_MIN, seconds) && kinds.len() >= scaled_minimum(FAULT_KINDS_MIN, seconds),
        "{summary}"
    );
    assert!(operations >= scaled_minimum(OPERATIONS_MIN, seconds), "{summary}");
    let windows = report["availability_windows"].as_array().unwrap().len();
    assert!(windows >= faults.len() / 5, "availability was checked in {windows} windows: {summary}");
    let supports_power_cuts = !skipped_faults(report).iter().any(|fault| fault.starts_with("power-cut"));
    assert!(power_cuts >= POWER_CUTS_MIN || seconds < LONG_RUN_SECONDS || !supports_power_cuts, "{summary}");
}

#[test]
#[ignore = "long; exclusive"]
fn real_processes_under_faults_keep_every_invariant_and_write_a_report() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("run");
    let seconds = env::var(RUN_SECONDS_ENV_VAR).ok().and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_RUN_SECONDS);
    let (out, duration) = (out.to_str().unwrap(), format!("{seconds}s"));
    // on a slow machine, the run continues until it reaches this number of operations
    let operations = scaled_minimum(OPERATIONS_MIN, seconds).to_string();
    let arguments = ["chaos", "run", "--seed", "5", "--duration", &duration, "--operations", &operations];
    let output = run_seriatim(&[&arguments[..], &["--clients", CLIENT_COUNT, "--out", out, "--json"]].concat());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{errors}", String::from_utf8_lossy(&output.stdout));
    println!("{errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for fault in skipped_faults(&report) {
        report_skipped(&format!("real processes were spared a fault: {fault}"));
    }
    let totals = &report["totals"];
    assert_eq!(totals["unknown"], 0);
    assert!(totals["committed"].as_u64().unwrap() > 100 && totals["reads"].as_u64().unwrap() > 10);
    assert_enough_coverage(&report, seconds);
    let network = report["setting"]["network"].as_str().unwrap();
    assert!(errors.contains(if network == "namespaces" { "network: a namespace" } else { "network: loopback" }));
    let verdicts = report["verdicts"].as_array().unwrap();
    assert!(verdicts.len() >= 15 && verdicts.iter().all(|verdict| verdict["violations"] == 0), "{verdicts:#?}");
    // Check that the run compared enough attestations with their batches' evidence (invariant 11).
    let attested = |verdict: &&Value| verdict["label"] == "invariant 11";
    assert!(verdicts.iter().find(attested).unwrap()["checked"].as_u64().unwrap() > 100, "{verdicts:#?}");
    let authorised = verdicts.iter().find(|verdict| verdict["label"] == "invariant 12").unwrap();
    assert!(
        authorised["checked"].as_u64().unwrap() > 10 && errors.contains("a recovery completes"),
        "{verdicts:#?}"
    );
    // Check that each history file has two events per client call: the invocation and the completion.
    for file in ["history.jsonl", "history.edn"] {
        let history = std::fs::read_to_string(format!("{out}/{file}")).unwrap();
        let events = u64::try_from(history.lines().count()).unwrap();
        assert_eq!(Some(events), totals["operations"].as_u64().map(|operations| 2 * operations), "{file}");
    }
    // Check the register workload's separate history file, which also records the values read and written.
    let registers = std::fs::read_to_string(format!("{out}/registers.edn")).unwrap();
    assert!(registers.lines().count() > 20 && registers.contains(":f :cas"), "{registers}");
    let rerun = run_seriatim(&["chaos", "report", out]);
    assert!(rerun.status.success(), "{}", String::from_utf8_lossy(&rerun.stderr));
    let page = std::fs::read_to_string(format!("{out}/report.html")).unwrap();
    assert!(page.contains("Everything holds.") && page.contains("<svg") && page.contains("chaos run --seed 5"));
    assert!(page.contains(if network == "namespaces" { "Network: each process in" } else { "Network: loopback" }));
    assert!(!page.contains("<script") && !page.contains("src=") && !page.contains("href="));
    // Check that a second run refuses to overwrite this run's output directory.
    let refused = run_seriatim(&["chaos", "run", "--out", out]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("holds another run"));
}

#[test]
#[ignore = "long; exclusive"]
fn real_processes_under_faults_commit_without_their_leader_and_first_name_server() {
    let directory = tempfile::tempdir().unwrap();
    let options = "chaos run --seed 1 --duration 1s --faults kill-leader-and-dns --workloads bank --clients 2 --no-prover --json --out";
    let output = run_seriatim(&options.split(' ').chain(directory.path().to_str()).collect::<Vec<_>>());
    let errors = String::from_utf8_lossy(&output.stderr);
    let report: Value = serde_json::from_slice(&output.stdout).expect(&errors);
    if let Some(fault) = skipped_faults(&report).iter().find(|line| line.starts_with("kill-leader-and-dns")) {
        assert_eq!((output.status.code(), report["result"].as_str()), (Some(1), Some("undecided")));
        return report_skipped(fault);
    }
    assert!(output.status.success(), "{:#}\n{errors}", report["verdicts"]);
    assert_eq!(report["availability_windows"][0]["fault"], "kill-leader-and-dns");
    let page = std::fs::read_to_string(directory.path().join("report.html")).unwrap();
    assert!(page.contains("Availability during faults"));
}

#[test]
#[ignore = "long; exclusive"]
fn real_processes_commit_during_a_generated_impairment() {
    let directory = tempfile::tempdir().unwrap();
    let options = "chaos run --seed 1 --duration 1s --faults impairments --usual-log --workloads bank --clients 2 --no-prover --json --out";
    let output = run_seriatim(&options.split(' ').chain(directory.path().to_str()).collect::<Vec<_>>());
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    if let Some(fault) = skipped_faults(&report).iter().find(|line| line.starts_with("impairments")) {
        return report_skipped(fault);
    }
    assert_passes_unless_too_slow(output.status, &report, &String::from_utf8_lossy(&output.stderr));
    assert!(
        report["availability_windows"][0]["fault"].as_str().unwrap().contains("connections from"),
        "{report:#}"
    );
}

/// Returns the ids of the processes whose command line contains `text`.
fn find_processes(text: &str) -> Vec<String> {
    let is_match = |pid: &String| {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command).contains(text)
    };
    let all = std::fs::read_dir("/proc").unwrap();
    let pids = all.filter_map(|entry| entry.unwrap().file_name().into_string().ok());
    pids.filter(|name| name.parse::<u32>().is_ok()).filter(is_match).collect()
}

#[test]
#[ignore = "needs root"]
fn a_killed_fault_test_leaks_no_processes_or_mounts() {
    // The default workloads overload a busy machine, and their setup would then time out.
    const LIGHT_LOAD: [&str; 4] = ["--workloads", "bank", "--clients", "1"];
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().to_str().unwrap();
    let mut runner = Command::new(binary_path())
        .args(["chaos", "run", "--duration", "10m", "--faults", "snapshot", "--out", out])
        .args(LIGHT_LOAD)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = Vec::new();
    for line in BufReader::new(runner.stderr.take().unwrap()).lines() {
        log.push(line.unwrap());
        if log.last().unwrap().contains("clients running") {
            break;
        }
    }
    let children: Vec<String> = find_processes(out).into_iter().filter(|pid| *pid != runner.id().to_string()).collect();
    assert!(children.len() >= 6, "{children:?}: {log:#?}");
    assert!(
        !log.iter().any(|line| line.starts_with("network: loopback")),
        "this test needs namespaces: {log:#?}"
    );
    // suspend one process, so that it cannot notice that the runner has exited
    assert!(Command::new("kill").args(["-STOP", &children[0]]).status().unwrap().success());
    runner.kill().unwrap();
    runner.wait().unwrap();
    while !find_processes(out).is_empty() {
        sleep(Duration::from_millis(50));
    }
    // the next run unmounts the file systems that the killed run left behind
    let next = format!("{out}/next");
    let options = "chaos run --duration 1s --faults transfer-leader --no-prover --out";
    let output = run_seriatim(&options.split(' ').chain([next.as_str()]).chain(LIGHT_LOAD).collect::<Vec<_>>());
    // The verdict is not asserted: it includes deadlines for recovery, which only the exclusive tests can rely on.
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(out), "{mounts}\n{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn an_unknown_fault_workload_or_network_is_refused_with_the_valid_names() {
    let cases = [
        ("--faults", "earthquake", "kill-leader"),
        ("--workloads", "poetry", "registers"),
        ("--network", "pigeons", "loopback"),
    ];
    for (flag, invalid, valid) in cases {
        let output = run_seriatim(&["chaos", "run", flag, invalid]);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(valid));
    }
}
