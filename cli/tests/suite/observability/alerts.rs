//! Generates docs/reference/alerts.md from the alert rules, and compares the result with the committed file.

use std::fs;

use super::golden::{repository_root, write_docs_if_requested};

const ALERTS_REFERENCE_PATH: &str = "docs/reference/alerts.md";
const INTRODUCTION: &str = "\
# Alerts

Use this page to find out why a Prometheus alert fired and how to respond. A critical alert means that settlement has
stopped, may stop, or cannot be trusted. For any alert, start by running `seriatim admin status`.

This page is generated from `deploy/observability/alerts.yml` by `SERIATIM_WRITE_DOCS=1 ./test alerts`.
";
const SEVERITIES: [(&str, &str); 2] = [("critical", "Critical alerts"), ("warning", "Warnings")];

/// Returns the value of a single-line key in a rule, with Prometheus templates replaced by placeholders.
fn rule_field(rule: &str, key: &str) -> Option<String> {
    let value = rule.lines().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix(": "))?;
    Some(value.trim_matches('"').replace("{{ $labels.", "*").replace(" }}", "*"))
}

fn render_table_row(rule: &str) -> String {
    let name = rule.lines().next().unwrap();
    let [summary, description] = ["summary", "description"].map(|key| rule_field(rule, key).unwrap());
    let link = rule_field(rule, "# see").map(|link| format!(" See {link}.")).unwrap_or_default();
    format!("| `{name}` | {summary} | {description}{link} |\n")
}

#[test]
fn the_alerts_reference_matches_the_alert_rules() {
    let rules = fs::read_to_string(repository_root().join("deploy/observability/alerts.yml")).unwrap();
    let rules: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    let mut page = INTRODUCTION.to_owned();
    for (severity, title) in SEVERITIES {
        page += &format!("\n## {title}\n\n| Alert | Condition | What to do |\n|---|---|---|\n");
        page.extend(
            rules
                .iter()
                .filter(|rule| rule.contains(&format!("severity: {severity}")))
                .map(|rule| render_table_row(rule)),
        );
    }
    assert_eq!(page.matches("\n| `").count(), rules.len(), "every rule has a known severity");
    write_docs_if_requested(ALERTS_REFERENCE_PATH, &page);
    assert_eq!(page, fs::read_to_string(repository_root().join(ALERTS_REFERENCE_PATH)).unwrap());
}
