//! Reads and updates the `NAME=VALUE` settings files that `seriatim init` generates, preserving any lines that the
//! operator has added.

use super::deployment::{Deployment, DeploymentDirectory};

const OPERATOR_ENV_FILE: &str = "operator.env";
const SETTINGS_FILE_HEADER: &str =
    "# Written by `seriatim init`, which updates its own settings and keeps any that you add.";

/// The names and values of the settings that `init` manages in a file. A value of `None` removes the setting.
pub(super) type Settings = Vec<(String, Option<String>)>;

pub(super) fn settings_from_pairs<const N: usize>(settings: [(&str, Option<String>); N]) -> Settings {
    settings.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Writes `settings` into a file, preserving all other lines. `separator` goes between each name and its value.
pub(super) fn update_settings_file(
    directory: &DeploymentDirectory,
    file: &str,
    separator: &str,
    settings: &Settings,
) -> anyhow::Result<()> {
    let text = if directory.path(file).exists() { directory.read(file)? } else { SETTINGS_FILE_HEADER.to_owned() };
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (name, value) in settings {
        let assigns_setting =
            |line: &String| line.split_once('=').is_some_and(|(line_name, _)| line_name.trim() == name);
        let position = lines.iter().position(assigns_setting).unwrap_or(lines.len());
        lines.retain(|line| !assigns_setting(line));
        if let Some(value) = value {
            lines.insert(position, format!("{name}{separator}{value}"));
        }
    }
    directory.write(file, &(lines.join("\n") + "\n"))
}

/// Reads a file's names and values without removing quotes. A missing file gives an empty list.
pub(super) fn read(directory: &DeploymentDirectory, file: &str) -> Vec<(String, String)> {
    let text = directory.read(file).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect()
}

/// Returns the value of the setting `name` in a file. If the setting appears more than once, the last value is
/// returned.
pub(super) fn read_value(directory: &DeploymentDirectory, file: &str, name: &str) -> Option<String> {
    read(directory, file).into_iter().rfind(|(line_name, _)| line_name == name).map(|(_, value)| value)
}

/// Returns the environment variables that make the backup process maintain an archive. `mount` is the directory in
/// which that process finds its keys.
pub(super) fn archive_variables(deployment: &Deployment, mount: &str) -> Settings {
    let Some(keep_log) = &deployment.keep_log else { return Settings::new() };
    settings_from_pairs([
        ("SERIATIM_BACKUP_KEEP_LOG", Some(quote_if_needed(keep_log))),
        ("SERIATIM_BACKUP_CONTINUE_FROM", deployment.previous_backup_location()),
        (
            "SERIATIM_BACKUP_PREVIOUS_KEY_FILE",
            deployment.has_previous_key.then(|| format!("{mount}/previous-backup.key")),
        ),
    ])
}

/// Quotes a value if necessary, so that shells, Compose and systemd all read it literally. The value must not contain
/// single quotes.
pub(super) fn quote_if_needed(value: &str) -> String {
    let is_plain = value.chars().all(|it| it.is_ascii_alphanumeric() || "-_./:,+=@".contains(it));
    if is_plain { value.to_owned() } else { format!("'{value}'") }
}

/// Writes the variables with which the operator's commands reach the cluster.
pub(super) fn write_operator_env(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    let deployment = &directory.deployment;
    let tls = |file| deployment.tls.then(|| directory.quoted_path(&format!("secrets/tls/operator/{file}")));
    let settings = settings_from_pairs([
        ("export SERIATIM_LEDGER", Some(deployment.ledger.clone())),
        ("export SERIATIM_ENDPOINTS", Some(quote_if_needed(&deployment.operator_endpoints().join(",")))),
        ("export SERIATIM_TLS_CA", tls("ca.crt")),
        ("export SERIATIM_TLS_CERTIFICATE", tls("tls.crt")),
        ("export SERIATIM_TLS_KEY", tls("tls.key")),
        (
            "export SERIATIM_TLS_CRL",
            tls(tls::REVOCATION_LIST_FILE).filter(|_| directory.has_revocation_list()),
        ),
    ]);
    update_settings_file(directory, OPERATOR_ENV_FILE, "=", &settings)
}
