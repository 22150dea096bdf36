//! Reads and writes `deployment.toml`, which operators may edit. `secrets/applied.toml` records the settings that
//! `init` last applied, so that an edit can be validated like the equivalent option.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;
use toml_edit::DocumentMut;

use super::deployment::{DEPLOYMENT_FILE, Deployment, DeploymentDirectory, Platform};
use super::options::DeploymentOptions;

const APPLIED_SETTINGS_FILE: &str = "secrets/applied.toml";
const DEPLOYMENT_FILE_HEADER: &str =
    "# Written by `seriatim init`. After you edit this file, repeat `seriatim init DIRECTORY`.\n";

/// Returns the settings that `init` last applied, and the current, possibly edited, settings in `deployment.toml`.
/// Returns `None` if the directory contains no deployment.
pub(super) fn read_applied_and_edited_settings(directory: &Path) -> anyhow::Result<Option<(Deployment, Deployment)>> {
    let Some(edited) = parse(&directory.join(DEPLOYMENT_FILE))? else { return Ok(None) };
    let applied_settings =
        parse(&directory.join(APPLIED_SETTINGS_FILE))?.unwrap_or_else(|| infer_applied_settings(directory, &edited));
    let validated_settings =
        DeploymentOptions::apply_edits(&applied_settings, edited).and_then(|it| it.validate().map(|()| it));
    Ok(Some((
        applied_settings,
        validated_settings.with_context(|| invalid_file_message(&directory.join(DEPLOYMENT_FILE)))?,
    )))
}

fn invalid_file_message(path: &Path) -> String {
    format!("{} is invalid: correct it, or use the release that wrote it", path.display())
}

fn parse(path: &Path) -> anyhow::Result<Option<Deployment>> {
    match seams::files::read_text(path) {
        Err(fault) if fault.kind() == ErrorKind::NotFound => Ok(None),
        text => toml::from_str(&text.with_context(|| format!("reading {}", path.display()))?)
            .map(Some)
            .with_context(|| invalid_file_message(path)),
    }
}

/// Infers the last applied settings of a deployment created by release 0.4.0, which wrote no `applied.toml`. The ledger
/// name, platform and TLS setting are recovered from the generated files.
fn infer_applied_settings(directory: &Path, edited: &Deployment) -> Deployment {
    let Ok(variables) = seams::files::read_text(&directory.join("operator.env")) else { return edited.clone() };
    let ledger = variables.lines().find_map(|line| line.strip_prefix("export SERIATIM_LEDGER="));
    let files = [(Platform::Compose, "compose.env"), (Platform::Helm, "values.yaml"), (Platform::Package, "hosts")];
    let platforms = files.into_iter().filter(|(_, file)| directory.join(file).exists()).map(|(platform, _)| platform);
    Deployment {
        ledger: ledger.unwrap_or(&edited.ledger).to_owned(),
        platform: platforms.max_by_key(|platform| *platform == edited.platform).unwrap_or(edited.platform),
        tls: variables.contains("export SERIATIM_TLS_CA="),
        ..edited.clone()
    }
}

impl DeploymentDirectory {
    pub(super) fn save(&self) -> anyhow::Result<()> {
        self.save_with_applied_settings(&self.deployment)
    }

    /// Records that the cluster exists, without marking the operator's pending edits as applied.
    pub(super) fn mark_cluster_formed(&mut self) -> anyhow::Result<()> {
        self.deployment.is_formed = true;
        let applied_settings = read_applied_and_edited_settings(&self.path(""))?
            .map_or_else(|| self.deployment.clone(), |(applied_settings, _)| applied_settings);
        let Deployment { founders, initialize_until, .. } = self.deployment.clone();
        self.save_with_applied_settings(&Deployment { is_formed: true, founders, initialize_until, ..applied_settings })
    }

    fn save_with_applied_settings(&self, applied: &Deployment) -> anyhow::Result<()> {
        let new = toml::to_string(&self.deployment)?;
        let text = if self.path(DEPLOYMENT_FILE).exists() {
            merge_toml(&self.read(DEPLOYMENT_FILE)?, &new)?
        } else {
            format!("{DEPLOYMENT_FILE_HEADER}{new}")
        };
        self.write(DEPLOYMENT_FILE, &text)?;
        self.write(APPLIED_SETTINGS_FILE, &toml::to_string(applied)?)
    }
}

/// Merges the values of the TOML text `new` into `old`, preserving all comments and the formatting of unchanged values.
fn merge_toml(old: &str, new: &str) -> anyhow::Result<String> {
    let (before, after): (toml::Table, toml::Table) = (old.parse()?, new.parse()?);
    let (mut file, values): (DocumentMut, DocumentMut) = (old.parse()?, new.parse()?);
    file.retain(|name, item| after.contains_key(name) || item.as_bool() == Some(false));
    for (name, item) in values.iter().filter(|(name, _)| before.get(*name) != after.get(*name)) {
        let decor = file.get(name).and_then(|old| Some(old.as_value()?.decor().clone()));
        file[name] = item.clone();
        if let Some((value, decor)) = file[name].as_value_mut().zip(decor) {
            *value.decor_mut() = decor;
        }
    }
    let text = file.to_string().replace("\r\n", "\n");
    // Append any comments that were lost with a removed field or a replaced list. Every `#` starts a comment, because
    // no valid value contains one.
    let comments = old.lines().filter_map(|line| Some(&line[line.find('#')?..]));
    let orphaned_comments: String =
        comments.filter(|comment| !text.contains(comment)).map(|comment| format!("{comment}\n")).collect();
    let text = format!("{}\n{orphaned_comments}", text.trim_end());
    Ok(if old.contains("\r\n") { text.replace('\n', "\r\n") } else { text })
}
