//! `seriatim init`: writes the files of a hardened deployment, and finishes its setup on the running cluster.
//!
//! ```text
//! options ─► Deployment (deployment.toml) ─► keys and certificates ─► one platform's settings ─► offline/
//!                       └─► --finish: ledger settings, governors ─► doctor
//! ```
//!
//! Invariants:
//! 1. No key is overwritten. Signing keys are created once, and a replaced TLS key is moved aside.
//! 2. Every run can be repeated, also after it was interrupted.
//!
//! The command generates no Kubernetes manifests or systemd units. It only writes settings for the files in `deploy/`.

mod options;
mod deployment;
mod edits;
mod secrets;
mod storage;
mod offline;
mod rebuild;
mod settings_file;
mod compose;
mod helm;
mod package;
mod finish;
mod copy;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::json;

use super::endpoints::Endpoints;
use deployment::{Platform, SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT};
use options::DeploymentOptions;
use storage::DeploymentStorage;

pub(super) use copy::{CopySecretsArguments, copy_secrets};
pub(super) use deployment::{Deployment, DeploymentDirectory};
pub(super) use offline::recovery_keys;

/// Write the keys, certificates and settings of a hardened cluster, and finish its setup
///
/// The cluster has TLS, governors, two validator certificates, two provers and an archive, unless you decline one.
/// The command is safe to repeat: it never overwrites a key, applies changed options, and renews certificates that
/// expire within 30 days.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # each governor sends you the public key that `seriatim key --governor FILE` prints
  seriatim init secrets/venue --platform helm --nodes 5 --governors KEY,KEY,KEY \\
      --backups s3://BUCKET/venue --backup-env s3.env --archive-env s3-read-only.env
  # once the cluster runs, and again once the governors have signed
  seriatim init secrets/venue --finish
  # after a restore
  seriatim init secrets/venue --node-ids 6,7,8,9,10 --backups s3://BUCKET/venue-2
  # in a directory that has only offline/
  seriatim init secrets/venue --rebuild

Exit codes of --finish: 0 the cluster is ready for production, 1 signatures are missing or a check
has failed. See docs/operating/go-live.md for the full procedure.")]
pub(super) struct InitArguments {
    /// Directory for the deployment's files, which is created if necessary
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Finish the setup on the running cluster, and run the checks of `seriatim doctor`
    #[arg(long, conflicts_with = "DeploymentOptions")]
    finish: bool,
    /// With --finish: how long to wait for the cluster [default: 5min]
    #[arg(long, value_name = "TIME", value_parser = super::parsers::parse_duration, requires = "finish")]
    timeout: Option<Duration>,
    /// Rebuild a lost directory from DIRECTORY/offline and the running cluster
    #[arg(long, conflicts_with = "finish")]
    rebuild: bool,
    /// With --rebuild: use only DIRECTORY/offline, because no node is left
    #[arg(long, requires = "rebuild")]
    cluster_lost: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    options: DeploymentOptions,
    #[command(
        flatten,
        next_help_heading = "Connection for --finish and --rebuild (by default, as in DIRECTORY/operator.env)"
    )]
    endpoints: Endpoints,
}

pub(super) async fn run(arguments: InitArguments) -> anyhow::Result<ExitCode> {
    let InitArguments { directory, finish, timeout, rebuild, cluster_lost, json, options, endpoints } = arguments;
    if finish {
        let timeout = timeout.unwrap_or(Duration::from_secs(300));
        return finish::run(DeploymentDirectory::open(&directory)?, endpoints, timeout, json).await;
    }
    let now = SystemTime::now();
    let summary = if rebuild && Deployment::read(&directory)?.is_none() {
        let mut rebuilt = rebuild::rebuild_from_offline(&directory, &options, now)?;
        let warnings = if cluster_lost {
            vec!["no node has the ledger: restore a backup first, as described under \"Restore\" in your platform's guide".to_owned()]
        } else {
            rebuild::sync_from_cluster(&mut rebuilt, endpoints).await?
        };
        let mut summary =
            write_deployment(&directory, Some((rebuilt.deployment.clone(), rebuilt.deployment)), &options, now)?;
        summary.warnings.extend(warnings);
        summary
    } else {
        create_or_update_deployment(&directory, &options, now)?
    };
    println!("{}", if json { format!("{:#}", summary.json()) } else { summary.text() });
    Ok(ExitCode::SUCCESS)
}

/// A summary of the deployment files that `seriatim init` created or updated.
struct InitSummary {
    directory: DeploymentDirectory,
    is_new: bool,
    /// The names of the certificates that were issued.
    issued_certificates: Vec<String>,
    /// The server that receives the backups, if they are in object storage.
    storage_endpoint: Option<String>,
    warnings: Vec<String>,
}

fn create_or_update_deployment(
    path: &Path,
    options: &DeploymentOptions,
    now: SystemTime,
) -> anyhow::Result<InitSummary> {
    let previous = edits::read_applied_and_edited_settings(path)?;
    anyhow::ensure!(
        previous.is_some()
            || !path.join(deployment::OFFLINE_BACKUP_KEY_FILE).exists()
            || (path.join(deployment::BACKUP_KEY_FILE).exists() && !path.join(rebuild::REBUILD_MARKER_FILE).exists()),
        "{} has the offline files of an existing ledger. To recover that ledger's directory, pass --rebuild. For a new \
         ledger, specify a new or empty directory",
        path.display()
    );
    write_deployment(path, previous, options, now)
}

/// Writes all files of a deployment. `existing` is `None` for a new deployment. Otherwise, it is a pair: the settings
/// that `init` last applied, and the current settings in `deployment.toml`.
fn write_deployment(
    path: &Path,
    existing: Option<(Deployment, Deployment)>,
    options: &DeploymentOptions,
    now: SystemTime,
) -> anyhow::Result<InitSummary> {
    let (is_new, (previous, edited)) = (existing.is_none(), existing.unzip());
    let deployment = options.apply(edited, now)?;
    let previous_keys = previous.as_ref().map(Deployment::governor_keys).transpose()?.unwrap_or_default();
    for key in deployment.governor_keys()?.iter().filter(|key| previous_keys.iter().all(|it| it.party != key.party)) {
        key.public_key_with_possession_warning();
    }
    let storage = DeploymentStorage::read_all(path, options, &deployment)?;
    let mut directory = DeploymentDirectory::create(path, deployment, is_new)?;

    secrets::ensure_keys(&directory, previous.as_ref())?;
    offline::check_backup_key(&mut directory, previous.as_ref())?;
    let issued_certificates = secrets::ensure_certificates(&directory, is_new, now)?;
    storage.save(&directory)?;
    // Save `deployment.toml` after the secrets, so that its presence shows that all secrets were created.
    directory.save()?;
    // Remove the file that marks an unfinished `--rebuild`. A failure is harmless, because the file is usually absent,
    // and is ignored once `deployment.toml` exists.
    drop(std::fs::remove_file(path.join(rebuild::REBUILD_MARKER_FILE)));
    offline::record_backup_key(&directory)?;
    settings_file::write_operator_env(&directory)?;
    match directory.deployment.platform {
        Platform::Compose => compose::write_env_files(&directory, &storage)?,
        Platform::Helm => helm::write_values_files(&directory, &storage)?,
        Platform::Package => package::write_host_files(&directory, &storage)?,
    }
    let mut warnings = directory.deployment.warnings();
    if previous
        .as_ref()
        .is_some_and(|previous| previous.is_formed && previous.differs_in_ledger_settings(&directory.deployment))
    {
        warnings.push(
            "the running ledger has not changed. Until it has governors, --finish applies its settings. Afterwards, the \
             governors must sign each change (docs/runbooks/governors.md)",
        );
    }
    if previous.as_ref().is_some_and(|it| it.is_formed && it.node_ids.len() > directory.deployment.node_ids.len()) {
        warnings.push(
            "the deployment has fewer nodes than before. Deploy it only if `seriatim admin members` no longer lists them, \
             or for a restore. Then stop all their processes, and destroy their disks",
        );
    }
    let log_retentions =
        directory.deployment.log_retention().zip(previous.as_ref().and_then(Deployment::log_retention));
    if directory.deployment.is_formed && log_retentions.is_some_and(|(new, old)| new.is_shorter_than(old)) {
        warnings.push(
            "the shorter --keep-log deletes nothing until you confirm it: start the backup process once with \
             SERIATIM_ACCEPT_LOST=old-batches (docs/runbooks/archive.md)",
        );
    }
    let mut warnings: Vec<String> = warnings.into_iter().map(str::to_owned).collect();
    warnings.extend(storage.warnings(&directory.deployment));
    warnings.extend(offline::update_offline_directory(&directory, previous.is_none())?);
    let endpoint = |location| storage.settings.endpoint(location).unwrap_or("the provider's default").to_owned();
    let storage_endpoint = directory.deployment.backup_bucket_url().map(endpoint);
    Ok(InitSummary { directory, is_new, issued_certificates, storage_endpoint, warnings })
}

impl InitSummary {
    /// The commands that start the cluster, or apply the changed files to it.
    fn next_commands(&self) -> Vec<String> {
        let directory = &self.directory;
        let mut commands = match directory.deployment.platform {
            Platform::Compose => compose::deploy_commands(directory),
            Platform::Helm => helm::deploy_commands(directory),
            Platform::Package => package::deploy_commands(directory),
        };
        if !directory.deployment.is_formed {
            commands.push(format!("seriatim init {} --finish", directory.quoted_path("")));
        }
        commands
    }

    /// Returns the rows of the retention table: the kind of data, its location, and its retention period.
    fn retention_rows(&self) -> Vec<(&'static str, &str, String)> {
        let (directory, deployment) = (&self.directory, &self.directory.deployment);
        let history = match deployment.keep_history.as_str() {
            deployment::RETAIN_EVERYTHING => "forever".to_owned(),
            period if deployment.has_archive() => format!("{period}, or longer until it is archived"),
            period => period.to_owned(),
        };
        let mut rows = vec![("history and receipts", "nodes", history)];
        let Some(location) = deployment.backups.as_deref() else { return rows };
        let period_from_file = |file: &str| {
            let period = settings_file::read_value(directory, file, SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.0);
            format!(
                "{} ({} in {file})",
                period.as_deref().unwrap_or("forever"),
                SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.0
            )
        };
        let snapshots = match deployment.platform {
            Platform::Compose => period_from_file(compose::ENV_FILE),
            Platform::Helm => {
                format!("{}, unless overrides.yaml sets backups.keep", SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.1)
            }
            Platform::Package => period_from_file(&format!("hosts/{}/backups.env", deployment.hosts[0])),
        };
        let log = deployment.keep_log.as_deref().unwrap_or("as long as the snapshots");
        rows.extend([("batches and proofs", location, log.to_owned()), ("snapshots", location, snapshots)]);
        rows
    }

    fn json(&self) -> serde_json::Value {
        let retention_row_json =
            |(data, location, period)| json!({ "data": data, "place": location, "period": period });
        json!({
            "ledger": self.directory.deployment.ledger,
            "directory": self.directory.path(""),
            "created": self.is_new,
            "issued_certificates": self.issued_certificates,
            "storage_endpoint": self.storage_endpoint,
            "take_offline": self.directory.key_files_to_move_offline(),
            "retention": self.retention_rows().into_iter().map(retention_row_json).collect::<Vec<_>>(),
            "warnings": self.warnings,
            "next": self.next_commands(),
        })
    }

    fn text(&self) -> String {
        let Self { directory, is_new, issued_certificates, storage_endpoint, warnings } = self;
        let deployment = &directory.deployment;
        let verb = if *is_new { "Created" } else { "Updated" };
        let mut text =
            format!("{verb} the files of the ledger {} in {}\n", deployment.ledger, directory.path("").display());
        for (name, value) in
            deployment.summary_rows().into_iter().chain(storage_endpoint.clone().map(|it| ("storage endpoint", it)))
        {
            text.push_str(&format!("\n  {name:<24}{value}"));
        }
        text.push_str("\n\nRetention:");
        text.extend(
            self.retention_rows().iter().map(|(data, location, period)| format!("\n  {data:<24}{location}: {period}")),
        );
        if !is_new && !issued_certificates.is_empty() {
            text.push_str(&format!("\n\nIssued new TLS certificates for {}.", issued_certificates.join(", ")));
        }
        text.extend(warnings.iter().map(|warning| format!("\n\nWARNING: {warning}")));
        text.extend(directory.offline_keys_reminder().map(|reminder| format!("\n\n{reminder}")));
        let location = if deployment.platform == Platform::Compose { "deploy/compose" } else { "the repository root" };
        format!("{text}\n\nNext, in {location}:\n  {}", self.next_commands().join("\n  "))
    }
}
