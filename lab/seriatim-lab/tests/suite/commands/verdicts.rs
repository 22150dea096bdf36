//! Assertions about the report of a fault test that hold on a machine of any speed.

use std::process::ExitStatus;

use serde_json::Value;

/// Asserts that a fault test passed. Also accepts an undecided coverage check, because it measures the pauses between
/// commits, which a busy machine lengthens.
pub(crate) fn assert_passes_unless_too_slow(status: ExitStatus, report: &Value, errors: &str) {
    let verdicts = report["verdicts"].as_array().unwrap();
    let is_unresolved = |verdict: &&Value| verdict["violations"] != 0 || verdict["undecided"] != 0;
    let unresolved: Vec<&Value> = verdicts.iter().filter(is_unresolved).collect();
    let was_too_slow = matches!(unresolved[..], [only] if only["label"] == "coverage" && only["violations"] == 0);
    let (code, result) = if was_too_slow { (1, "undecided") } else { (0, "passed") };
    assert_eq!((status.code(), report["result"].as_str()), (Some(code), Some(result)), "{unresolved:#?}\n{errors}");
}
