//! Tests `chaos run --driver`, which kills, pauses and duplicates real client applications.

use std::fs::read_to_string;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use super::binary::{binary_path, run_seriatim};

fn run_with_driver(driver: &str, directory: &Path) -> Output {
    let options = "chaos run --seed 1 --duration 4s --faults kill-leader --workloads bank --clients 1 --validators 0 --no-prover --json";
    let driver_arguments = ["--driver", driver, "--out", directory.to_str().unwrap()];
    run_seriatim(&options.split(' ').chain(driver_arguments).collect::<Vec<_>>())
}

#[test]
#[ignore = "long; exclusive; needs python-sdk"]
fn python_sdk_clients_settle_once_as_real_processes_under_faults() {
    let directory = tempfile::tempdir().unwrap();
    let package = binary_path().ancestors().nth(2).unwrap().join("python");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../client/python/tests/driver.py");
    let output = run_with_driver(&format!("PYTHONPATH='{}' python3 '{script}'", package.display()), directory.path());
    let read = |file| read_to_string(directory.path().join(file)).unwrap_or_default();
    let errors = format!("{}\n{}", String::from_utf8_lossy(&output.stderr), read("drivers.log"));
    let report: Value = serde_json::from_slice(&output.stdout).expect(&errors);
    assert!(output.status.success(), "{:#}\n{errors}", report["verdicts"]);
    for label in ["once", "as written", "true answers", "delivery", "balances", "outcomes"] {
        let verdict = report["verdicts"].as_array().unwrap().iter().find(|verdict| verdict["label"] == label);
        assert!(verdict.expect(label)["checked"].as_u64().unwrap() > 0, "{label}");
    }
    for name in ["kill-client", "freeze-client", "duplicate-client"] {
        assert!(report["drivers"]["faults"].as_array().unwrap().iter().any(|fault| fault["name"] == name), "{name}");
        assert!(read("report.html").contains(name));
    }
    let calls: u64 = report["drivers"]["results"].as_object().unwrap().values().filter_map(Value::as_u64).sum();
    assert_eq!(u64::try_from(read("drivers.jsonl").lines().count()), Ok(calls));
}

#[test]
fn a_driver_that_does_not_start_fails_the_run() {
    let directory = tempfile::tempdir().unwrap();
    let output = run_with_driver("echo no such module >&2", directory.path());
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("drivers.log"),
        "{output:?}"
    );
    assert_eq!(read_to_string(directory.path().join("drivers.log")).unwrap(), "no such module\n");
}
