//! Adapts the scenarios to a desk, as listed in `desk-exceptions.txt`.

use anyhow::{Context, Result, ensure};

use crate::scenario::{Scenario, Step, parse};

/// Removes or changes what the list names. Fails if an entry has no reason or names nothing.
pub(crate) fn apply(scenarios: &mut Vec<Scenario>) -> Result<()> {
    let list = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/desk-exceptions.txt"))?;
    for paragraph in list.split("\n\n") {
        ensure!(paragraph.starts_with('#'), "this exception has no reason: {paragraph}");
        for line in paragraph.lines().filter(|line| !line.starts_with('#')) {
            ensure!(apply_entry(scenarios, line)?, "this exception names nothing: {line}");
        }
    }
    // A desk answers a repeat exactly as it answered the original.
    for step in scenarios.iter_mut().flat_map(|scenario| &mut scenario.steps) {
        step.expectations.retain(|expectation| !expectation.starts_with("repeat"));
    }
    Ok(())
}

/// Returns whether the entry has changed anything.
fn apply_entry(scenarios: &mut Vec<Scenario>, line: &str) -> Result<bool> {
    let Some((title, step_text)) = line.split_once(" | ") else {
        return Ok(scenarios.extract_if(.., |scenario| scenario.name.starts_with(line)).count() > 0);
    };
    let scenario = scenarios.iter_mut().find(|scenario| scenario.name.starts_with(title)).context(line.to_owned())?;
    let (step_text, hint) = step_text.split_once(" # ").unwrap_or((step_text, ""));
    let Step { command, expectations, .. } = parse("", &format!("== \n{step_text}"))?.remove(0).steps.remove(0);
    let is_named = |step: &Step| step.command.starts_with(&command) && step.source.contains(hint);
    let is_found = scenario.steps.iter().any(is_named);
    if expectations.is_empty() {
        scenario.steps.retain(|step| !is_named(step));
    }
    for step in scenario.steps.iter_mut().filter(|step| is_named(step)) {
        step.expectations.clone_from(&expectations);
    }
    Ok(is_found)
}
