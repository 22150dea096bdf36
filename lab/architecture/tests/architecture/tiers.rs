//! Checks that every `#[ignore]` attribute declares a test tier (such as `long`) that `./test` supports, so that CI
//! runs every test.

use std::fs;

use super::manual::tracked_files;
use super::workspace_root;

/// Returns the test requirements that `scripts/needs.sh` can check for, read from the labels of its `case` statement.
fn known_requirements() -> Vec<String> {
    let script = fs::read_to_string(workspace_root().join("scripts/needs.sh")).unwrap();
    let (_, cases) = script.split_once("case \"$1\" in").unwrap();
    let labels = cases.lines().map(str::trim).take_while(|line| *line != "esac");
    let labels = labels.filter_map(|line| Some(line.split_once(") ")?.0)).filter(|label| *label != "*");
    labels.flat_map(|label| label.split(" | ")).map(str::to_owned).collect()
}

/// Returns whether an `#[ignore = "…"]` attribute declares a valid test tier. The reason must be a semicolon-separated
/// list of `long`, `nightly`, `exclusive` or `needs A, B`.
pub(crate) fn declares_a_tier(attribute: &str) -> bool {
    let Some(reason) = attribute.strip_prefix("#[ignore = \"").and_then(|rest| rest.strip_suffix("\"]")) else {
        return false;
    };
    let known = known_requirements();
    reason.split("; ").all(|term| match term.strip_prefix("needs ") {
        Some(needs) => needs.split(", ").all(|need| known.iter().any(|known| known == need)),
        None => ["long", "nightly", "exclusive"].contains(&term),
    })
}

#[test]
fn only_known_test_tiers_are_accepted_as_ignore_reasons() {
    for reason in ["long", "needs nginx", "long; exclusive; needs curl, root"] {
        assert!(declares_a_tier(&format!("#[ignore = \"{reason}\"]")), "{reason}");
    }
    for reason in ["", "flaky", "long, needs nginx", "needs a fix", "long; needs nginx, *"] {
        assert!(!declares_a_tier(&format!("#[ignore = \"{reason}\"]")), "{reason}");
    }
    assert!(!declares_a_tier("#[ignore]"));
}

#[test]
fn every_ignored_test_declares_a_tier() {
    let (mut declared, mut wrong) = (0, Vec::new());
    for (path, source) in tracked_files("*.rs") {
        let is_ignore =
            |line: &&str| line.starts_with("#[ignore") || line.starts_with("#[cfg_attr") && line.contains("ignore");
        for attribute in source.lines().map(str::trim).filter(is_ignore) {
            if declares_a_tier(attribute) {
                declared += 1;
            } else {
                wrong.push(format!("{}: {attribute}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "see \"Test tiers\" in CONTRIBUTING.md: {wrong:#?}");
    assert!(declared > 50, "only {declared} tests declare a tier");
}
