//! Reads scenario files.

use std::path::Path;

use anyhow::{Context, Result, ensure};

pub(crate) struct Scenario {
    /// The scenario's file name and title.
    pub(crate) name: String,
    pub(crate) steps: Vec<Step>,
}

pub(crate) struct Step {
    /// The step's source line and line number, for error messages.
    pub(crate) source: String,
    pub(crate) command: Vec<String>,
    pub(crate) expectations: Vec<String>,
}

impl Scenario {
    pub(crate) fn uses_driver_b(&self) -> bool {
        self.steps.iter().flat_map(|step| &step.command).any(|word| word.ends_with("@B"))
    }
}

pub(crate) fn load() -> Result<Vec<Scenario>> {
    let mut scenarios = Vec::new();
    for file in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios"))? {
        let file = file?;
        scenarios.extend(parse(&file.file_name().to_string_lossy(), &std::fs::read_to_string(file.path())?)?);
    }
    scenarios.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(scenarios)
}

pub(crate) fn parse(file: &str, text: &str) -> Result<Vec<Scenario>> {
    let mut scenarios = Vec::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        if let Some(title) = line.strip_prefix("== ") {
            scenarios.push(Scenario { name: format!("{file}: {title}"), steps: Vec::new() });
            continue;
        }
        let source = format!("{file}:{number}: {line}");
        let (command, expectations) = line.split_once(" -> ").unwrap_or((line, ""));
        let [command, expectations] = [command, expectations].map(|text| split_words(text).context(source.clone()));
        let scenario = scenarios.last_mut().with_context(|| format!("{source}: a `== title` must come first"))?;
        scenario.steps.push(Step { source, command: command?, expectations: expectations? });
    }
    Ok(scenarios)
}

/// Splits at spaces outside quotes, and resolves JSON escapes.
fn split_words(text: &str) -> Result<Vec<String>> {
    let mut is_quoted = false;
    let words = text.split(|character| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    let unquote = |word: &str| serde_json::from_str(&format!("\"{}\"", word.replace('"', "")));
    let words = words.filter(|word| !word.is_empty()).map(unquote).collect::<Result<_, _>>()?;
    ensure!(!is_quoted, "a quote is not closed");
    Ok(words)
}
