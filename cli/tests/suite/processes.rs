//! End-to-end tests that run real processes, kill the leader, and prove the final state.

use std::process::{Command, Output};

use crate::fixtures::process::TestProcess;

fn run_seriatim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_seriatim")).args(arguments).output().unwrap()
}

fn parse_report(output: &Output) -> serde_json::Value {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{errors}", String::from_utf8_lossy(&output.stdout));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn the_demo_kills_the_leader_and_loses_nothing() {
    let output = run_seriatim(&["demo", "--seconds", "6", "--pairs", "16", "--json"]);
    let report = parse_report(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("double spends, and exactly one spend won each race"));
    assert!(report["settlements_committed"].as_u64().unwrap() > 0);
    assert_eq!(report["faults"].as_array().unwrap().len(), 2);
    assert_eq!((report["lost"].as_u64(), report["unknown"].as_u64()), (Some(0), Some(0)));
    assert_eq!((report["heads_agree"].as_bool(), report["conserved"].as_bool()), (Some(true), Some(true)));
    assert_eq!(report["receipts_verified"].as_u64(), Some(50));
    assert_eq!(report["rejected"].as_object().unwrap().len(), 0);
    // Every batch must be attested, and every attestation verified against the evidence.
    assert_eq!((report["refuted"].as_u64(), report["inconclusive"].as_u64()), (Some(0), Some(0)));
    let committed = report["transactions_committed"].as_u64().unwrap();
    assert!(report["attested_batches"].as_u64().unwrap() > 0);
    assert!(report["attested_transactions"].as_u64().unwrap() >= committed);
    assert!(report["pattern_hits"].as_u64().unwrap() > 0 && report["pattern_misses"].as_u64().unwrap() > 0);
    assert!(report["attestation_lag_ms"]["p99"].as_f64().unwrap() > 0.0);
    assert!(report["attestation_lag_batches"]["p99"].as_f64().is_some());
    assert!(report["proved_transactions_per_second"].as_f64().unwrap() > 0.0);
}

#[test]
#[ignore = "long"]
fn the_trading_day_demo_reconciles_after_killing_the_desk_and_the_leader() {
    let report = parse_report(&run_seriatim(&["demo", "day", "--exit", "--json"]));
    let instructions = |state: usize| report["evening"]["states"][state]["instructions"].as_u64().unwrap();
    // Check the instruction counts of states 0 to 3: awaiting approval, on hold, not due, and unmatched. An instruction
    // is unmatched if the two sides' cash amounts differ, or if it is the seller's side of an unapproved trade.
    assert_eq!([0, 1, 2, 3].map(instructions), [2, 8, 40, 22]);
    assert_eq!(instructions(4) + instructions(6), 1_928);
    assert!(instructions(6) > 0 && report["evening"]["netted"]["instructions"].as_u64() > Some(0));
    assert_eq!(report["faults"].as_array().unwrap().len(), 2);
}

#[test]
fn a_hot_party_in_every_settlement_causes_no_rejections() {
    let arguments =
        ["bench", "load", "--duration", "3s", "--in-flight", "16", "--hot", "--settlements-per-tx", "5", "--json"];
    let report = parse_report(&run_seriatim(&arguments));
    assert!(report["settlements_committed"].as_u64().unwrap() > 0);
    assert_eq!(report["rejected"].as_object().unwrap().len(), 0);
    assert_eq!(report["conserved"].as_bool(), Some(true));
}

#[test]
fn an_open_loop_offers_the_requested_rate_and_accounts_for_every_settlement() {
    let report = parse_report(&run_seriatim(
        &[
            &["bench", "load", "--rate", "40", "--duration", "3", "--warm-up", "1", "--json"][..],
            &["--nodes", "1", "--validators", "1", "--live-outputs", "2500", "--settlements-per-tx", "2"],
        ]
        .concat(),
    ));
    let offered = &report["offered"];
    assert_eq!(offered["settlements"].as_u64(), Some(3 * 40));
    let measured: u64 =
        report["timeline"].as_array().unwrap().iter().map(|second| second["offered"].as_u64().unwrap()).sum();
    assert_eq!(measured, 3 * 40);
    assert!(report["settlements_committed"].as_u64().unwrap() > 0);
    assert_eq!((report["heads_agree"].as_bool(), report["conserved"].as_bool()), (Some(true), Some(true)));
    assert_eq!(report["audit_skipped"].as_bool(), Some(false));
    assert_eq!(report["quick_build"].as_bool(), Some(cfg!(debug_assertions)));
    for name in ["node-1", "validator-1", "load generator"] {
        assert!(report["cpu_seconds"][name].as_f64().is_some(), "{name}");
        assert!(report["rss_peak_bytes"][name].as_u64().unwrap() > 0, "{name}");
    }
    assert!(report["disk_bytes"]["node-1"].as_u64().unwrap() > 0);
    assert_eq!(report["processes"].as_array().unwrap().len(), 3);
    let minute = &report["stages"][0];
    assert!(minute["bottleneck"].as_str().unwrap().contains("on node 1"), "{minute}");
    for stage in ["admission", "log_write", "apply"] {
        assert!(minute["processes"]["node 1"][stage]["cpu_seconds"].as_f64() > Some(0.0), "{stage}: {minute}");
    }
}

#[test]
#[ignore = "needs cpu-cgroup"]
fn a_cpu_quota_limits_every_process_of_the_cluster() {
    let command = "bench load --nodes 1 --policies p256 --in-flight 64 --duration 3 --warm-up 0 --cpu-quota 10% --no-audit --json";
    let report = parse_report(&run_seriatim(&Vec::from_iter(command.split(' '))));
    assert_eq!(report["settings"]["cpu-quota"], "10%");
    assert_eq!(report["rejected"].as_object().unwrap().len(), 0);
    for process in &report["processes"].as_array().unwrap()[..2] {
        let last = process["samples"].as_array().unwrap().last().unwrap();
        assert!(last["cpu_seconds"].as_f64().unwrap() < 0.2 * last["seconds"].as_f64().unwrap(), "{process}");
    }
}

#[test]
fn a_prover_runs_at_a_lower_priority_than_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let start = |role: &str, options: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command.args([role, "--attached", "--ready-json", "--http-listen", "127.0.0.1:0"]).args(options);
        TestProcess::spawn_and_read_addresses(command.arg("--data-dir").arg(directory.path().join(role)), None).unwrap()
    };
    let nice = |process: procfs::process::Process| process.stat().unwrap().nice;
    let node = start("node", &["--id", "1", "--initialize", "--listen", "127.0.0.1:0"]);
    let prover = start("prover", &["--nodes", node.announcement["grpc"].as_str().unwrap()]);
    let normal = nice(procfs::process::Process::myself().unwrap());
    assert_eq!([nice(node.procfs()), nice(prover.procfs())], [normal, (normal + 5).min(19)]);
}

#[test]
fn invalid_load_options_are_refused_with_advice() {
    for (arguments, advice) in [
        (&["--rate", "0"][..], "0 is not in 1.."),
        (&["--rate", "5", "--in-flight", "4"], "cannot be used with"),
        (&["--cpu-quota", "0.5"], "such as 15%"),
        (&["--pairs", "4"], "--rate"),
        (&["--duration", "0"], "0 s is not between 1 s"),
        (&["--duration", "soon"], "such as 90s, 2min or 1h"),
        (&["--endpoints", "127.0.0.1:1", "--nodes", "3"], "cannot be used with"),
    ] {
        let output = run_seriatim(&[&["bench", "load"], arguments].concat());
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && message.contains(advice), "{arguments:?}: {message}");
    }
}
