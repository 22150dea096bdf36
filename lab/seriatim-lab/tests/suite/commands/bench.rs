//! End-to-end tests of the benchmark commands. The `seriatim` binary starts the test harness, which in turn benchmarks
//! that binary.
use std::process::Output;

use super::binary::run_seriatim;

fn parse_report(output: &Output) -> serde_json::Value {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{errors}", String::from_utf8_lossy(&output.stdout));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn bench_prove_measures_every_mode_and_proves_every_transaction() {
    let arguments =
        ["bench", "prove", "--size", "300", "--contention", "0,50", "--workload", "swaps,batches", "--json"];
    let report = parse_report(&run_seriatim(&arguments));
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 2 * 2 * 5);
    assert_eq!((report["refuted"].as_u64(), report["inconclusive"].as_u64()), (Some(0), Some(0)));
    assert_eq!(report["transactions"].as_u64(), Some(4 * 5 * 300));
    let warm = rows.iter().filter(|row| row["proving_mode"] == "warm_cache");
    assert_eq!(warm.map(|row| row["pattern_misses"].as_u64()).collect::<Vec<_>>(), [Some(0); 2 * 2]);
    for row in rows {
        let without_solver = row["without_solver_percent"].as_f64().unwrap();
        match row["proving_mode"].as_str().unwrap() {
            "fresh_solver" | "one_solver" => assert_eq!(without_solver, 0.0),
            "cold_cache" => assert!((95.0..100.0).contains(&without_solver), "{row}"),
            _ => assert_eq!(without_solver, 100.0),
        }
    }
}

/// Asserts that the audit ran and found no lost transactions, unknown outcomes or locked funds, and that all nodes
/// agree.
fn assert_audit_passed(audit: &serde_json::Value) {
    let counts = ["lost", "unknown", "locked"].map(|count| audit[count].as_u64());
    assert_eq!(counts, [Some(0); 3]);
    let flags = ["heads_agree", "conserved", "audit_skipped"].map(|field| audit[field].as_bool());
    assert_eq!(flags, [Some(true), Some(true), Some(false)]);
}

#[test]
fn the_naive_strategy_commits_exactly_one_of_1000_conflicting_settlements() {
    let arguments = ["bench", "strategies", "--mode", "calibrated", "--part", "naive", "--nodes", "1", "--json"];
    // Slow the ledger down, so that all requests are sent before the first outcome arrives, even on a busy machine.
    let report = parse_report(&run_seriatim(&[&arguments[..], &["--slowdown", "4"]].concat()));
    let measured: Vec<_> = report["rows"].as_array().unwrap().iter().map(|row| row["measured"].as_f64()).collect();
    assert_eq!(measured, [Some(1.0), Some(999.0), Some(1.0)]);
    assert_audit_passed(&report["audit"]);
}

#[test]
fn a_native_mode_report_lists_every_run_and_compares_equal_to_itself() {
    let file = tempfile::NamedTempFile::with_suffix(".json").unwrap();
    let path = file.path().to_str().unwrap();
    let arguments = ["bench", "strategies", "--mode", "native", "--strategy", "shards:4:5", "--no-sweep", "--json"];
    let short = ["--seconds", "1", "--warm-up", "0", "--nodes", "1", "--report", path];
    let native = parse_report(&run_seriatim(&[&arguments[..], &short].concat()));
    // Expect seven runs: one at peak throughput, two below the peak, one with a large settlement among small ones, and
    // three latency runs.
    let runs = native["runs"].as_array().unwrap();
    assert_eq!(runs.len(), 7);
    // `settled` is not checked, because it excludes settlements that a busy machine completes after the one-second
    // measurement
    assert!(runs.iter().all(|run| run["settled_by_strategy"].as_u64() > Some(0)), "{runs:#?}");
    assert_audit_passed(&native["audit"]);
    std::fs::remove_file(file.path().with_extension("html")).unwrap();

    let compared = parse_report(&run_seriatim(&["bench", "compare", path, path, "--json"]));
    let comparisons = compared["comparisons"].as_array().unwrap();
    assert_eq!(comparisons.len(), native["rows"].as_array().unwrap().len());
    assert!(comparisons.iter().all(|figure| figure["ratio"].as_f64().is_none_or(|ratio| ratio == 1.0)));
    let rate = comparisons.iter().find(|figure| figure["figure"] == "throughput").unwrap();
    let row = native["rows"].as_array().unwrap().iter().find(|row| row["figure"] == "throughput").unwrap();
    let mut samples: Vec<f64> = serde_json::from_value(row["samples"].clone()).unwrap();
    samples.sort_by(f64::total_cmp);
    let [lowest, _, _, _, highest] = samples[..] else { panic!("one sample for each fifth: {samples:?}") };
    // The expected spread is the range of ratios between samples, which is undefined if any sample is zero.
    let expected = (lowest > 0.0).then(|| [lowest / highest, highest / lowest]);
    let spread: Option<[f64; 2]> = serde_json::from_value(rate["spread"].clone()).unwrap();
    let rounded = |ends: [f64; 2]| ends.map(|end| format!("{end:.6}"));
    assert_eq!(spread.map(rounded), expected.map(rounded));
}

#[test]
fn bench_synchrony_measures_latency_with_and_without_batching() {
    let report = parse_report(&run_seriatim(&["bench", "synchrony", "--part", "latency", "--nodes", "1", "--json"]));
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 2 * 4 + 1 + 2 * 2 + 1);
    assert!(rows.iter().all(|row| row["measured"].as_f64() > Some(0.0)));
    assert_audit_passed(&report["audit"]);
}

#[test]
fn replay_refuses_an_invalid_block_file_and_explains_the_expected_format() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), b"no block").unwrap();
    let output = run_seriatim(&["replay", "--block", file.path().to_str().unwrap()]);
    assert!(!output.status.success());
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(message.contains("consensus serialization"), "{message}");
}

/// Returns the path of a real Bitcoin block in the third-party test data. Without that data, only the synthetic blocks
/// of `block.rs` are tested.
fn real_block_path() -> String {
    let data = std::env::var("SERIATIM_TEST_DATA").expect("SERIATIM_TEST_DATA is not set: see CONTRIBUTING.md");
    format!("{data}/bitcoin-block-574200.raw")
}

#[test]
#[ignore = "long; needs bitcoin-block"]
fn every_transaction_of_a_real_bitcoin_block_commits_both_in_order_and_shuffled() {
    let summary = parse_report(&run_seriatim(&["replay", "--block", &real_block_path(), "--clients", "16", "--json"]));
    assert_eq!(summary["runs"].as_array().unwrap().len(), 2);
    for report in summary["runs"].as_array().unwrap() {
        assert_eq!(report["transactions_committed"].as_u64(), report["graph"]["ledger_transactions"].as_u64());
        assert_eq!(report["lost"].as_u64(), Some(0));
        assert_eq!(report["conserved"].as_bool(), Some(true));
    }
}

#[test]
#[ignore = "long; needs bitcoin-block"]
fn a_real_block_commits_and_is_proved_with_few_solver_calls() {
    let report =
        parse_report(&run_seriatim(&["bench", "prove", "--size", "1", "--block", &real_block_path(), "--json"]));
    let mut rows = report["rows"].as_array().unwrap().iter();
    let cold = rows.find(|row| row["workload"] == "block" && row["proving_mode"] == "cold_cache").unwrap();
    assert!(cold["without_solver_percent"].as_f64().unwrap() >= 95.0, "{cold}");
    assert_eq!([&report["block"]["proved"], &report["block"]["planted_refuted"]], [true, true]);
}

#[test]
#[ignore = "long; nightly"]
fn a_short_endurance_run_performs_every_operation_and_proves_every_batch() {
    let report = parse_report(&run_seriatim(&[
        "bench",
        "endurance",
        "--fill-mb",
        "20",
        "--duration",
        "90",
        "--rate",
        "100",
        "--json",
    ]));
    let operations: Vec<_> =
        report["operations"].as_array().unwrap().iter().map(|operation| operation["what"].as_str().unwrap()).collect();
    assert_eq!(operations, ["node_restart", "node_replacement", "backup", "pruning", "prover_restart"]);
    let count = |name: &str| report[name].as_u64().unwrap();
    assert!(count("filled_bytes") >= 20_000_000 && count("settlements") > 0);
    assert!(count("proved_transactions") > 2 * count("settlements"));
}
