//! The environment variables with which the backup process reaches its object storage.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};

use super::deployment::DeploymentDirectory;
use super::settings_file::quoted;

const FILE: &str = "secrets/storage.env";
/// Several times the size of a service account's key.
const FILE_BYTES_MAX: u64 = 64 * 1024;

pub(super) type StorageVariables = BTreeMap<String, String>;

pub(super) fn read(path: &Path) -> anyhow::Result<StorageVariables> {
    let unreadable = || format!("--backup-env {}", path.display());
    let bytes = fs::metadata(path).with_context(unreadable)?.len();
    ensure!(
        bytes <= FILE_BYTES_MAX,
        "{} is larger than 64 KiB: specify a file of NAME=VALUE lines",
        unreadable()
    );
    parse(&seams::files::read_text(path).with_context(unreadable)?).with_context(unreadable)
}

/// Errors never quote the text, because it holds secrets.
pub(super) fn parse(text: &str) -> anyhow::Result<StorageVariables> {
    let mut variables = StorageVariables::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let is_name = |name: &str| {
            name.starts_with(|it: char| it.is_ascii_uppercase())
                && name.chars().all(|it| it.is_ascii_uppercase() || it.is_ascii_digit() || it == '_')
        };
        let Some((name, value)) =
            assignment.map(|(name, value)| (name.trim(), value.trim())).filter(|it| is_name(it.0))
        else {
            bail!("line {number} is not a variable: write it as NAME=VALUE, such as AWS_REGION=eu-west-1");
        };
        let unquoted = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
        ensure!(
            unquoted.is_some() || !value.contains(" #"),
            "line {number} seems to end with a comment: move the comment to its own line, or quote the value"
        );
        let value = unquoted.unwrap_or(value);
        ensure!(!value.contains('\''), "the value on line {number} has a single quote, which is not supported");
        ensure!(!variables.contains_key(name), "line {number} sets {name} a second time: remove one of the lines");
        if !value.is_empty() {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    Ok(variables)
}

/// Stores the given variables, or returns those that an earlier run stored.
pub(super) fn save(
    directory: &DeploymentDirectory,
    given: Option<StorageVariables>,
) -> anyhow::Result<StorageVariables> {
    let path = directory.path(FILE);
    if given.is_none() && path.exists() {
        return parse(&directory.read(FILE)?).with_context(|| path.display().to_string());
    }
    let variables = given.unwrap_or_default();
    let lines: String = variables.iter().map(|(name, value)| format!("{name}={}\n", quoted(value))).collect();
    directory.write(FILE, &lines)?;
    Ok(variables)
}
