//! `seriatim backups`, and the options with which other commands read a repository.

mod find;
mod remote;
mod reporting;
mod source;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use ::backup::{
    BackupEnvironment, BackupJob, BackupMetrics, BackupPlan, LogRetention, LossDetectionOptions, PreviousRepository,
    RecoveryTarget, Repository, RepositoryFault, SnapshotPin, WriterLease, assemble_backup, restorable_ranges,
};
use ::node::backup::{Backup, BackupFault, FILES_DIRECTORY, MANIFEST_FILE};
use anyhow::anyhow;
use clap::{Args, Subcommand};
use client::archive::ArchivedRestore;
use json::proofs::to_batch_range_views;
use ledger::Head;
use ledger::coverage::BatchSet;
use seams::{Clock, OsEntropy, SystemClock, ThreadPool};
use serde_json::json;
use service::health::{HealthMonitor, ProcessHealth};
use service::http::{HttpServer, Router, with_probes_and_metrics};
use service::settings::{LogFormat, trim_quotes};
use tls::Identity;
use tokio::sync::watch;

use super::endpoints::Endpoints;
use super::text::{format_columns, format_size};
use super::{parsers, progress};
use remote::RemoteNode;
use reporting::BackupStatusReporter;
pub(super) use source::{ArchiveSource, ArchiveSourceArguments, describe_offline_head, simplify_archive_error};

#[derive(Debug, Subcommand)]
pub(super) enum BackupsCommand {
    Run(Box<BackupsRunArguments>),
    /// List a repository's snapshots, the points in time that can be restored, and the archived batches
    List(RepositoryArguments),
    Find(Box<find::FindArguments>),
}

#[derive(Debug, Args)]
pub(super) struct RepositoryArguments {
    /// The backup repository: a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    #[arg(env = "SERIATIM_BACKUP_REPOSITORY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    repository: String,
    /// File with the repository's encryption key. Create it with `seriatim key FILE`
    #[arg(long, env = "SERIATIM_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Back up a running ledger continuously: take periodic snapshots, and copy every batch between them
///
/// The repository is created if the location is empty. Backups are incremental, and failures are retried. Only one
/// process can write to a repository at a time, and a repository accepts backups from only one cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim backup run /backups/venue --endpoint b:7400,c:7400
  seriatim backup run s3://backups/venue --key-file backup.key --keep 30days --keep-log forever
  seriatim backup run /backups/venue --once

Object storage is configured by environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
AWS_REGION, AWS_ENDPOINT_URL, AWS_ALLOW_HTTP; AZURE_STORAGE_ACCOUNT_NAME, AZURE_STORAGE_ACCOUNT_KEY;
GOOGLE_APPLICATION_CREDENTIALS. See docs/runbooks/backup-and-restore.md for the full procedure.")]
pub(super) struct BackupsRunArguments {
    #[command(flatten)]
    repository_arguments: RepositoryArguments,
    /// Interval between snapshots. A restore replays the batches that follow the snapshot
    #[arg(long, env = "SERIATIM_BACKUP_EVERY", value_name = "TIME", default_value = "6h", value_parser = parse_period)]
    every: Duration,
    /// Interval at which new batches are copied. This is roughly the data loss in a disaster (the RPO)
    #[arg(long, env = "SERIATIM_BACKUP_LOG_EVERY", value_name = "TIME", default_value = "10s", value_parser = parse_period)]
    log_every: Duration,
    /// Retention period: how far back a restore can go. Older backups are deleted [default: nothing is deleted]
    #[arg(long, env = "SERIATIM_BACKUP_KEEP", value_name = "TIME", value_parser = parse_retention)]
    keep: Option<Duration>,
    /// How long to keep the log of batches and attestations: `forever`, or a period. This makes the repository the
    /// ledger's archive. The setting is stored in the repository, and shortening it needs `--accept-lost old-batches`
    /// [default: the log expires with the snapshots]
    #[arg(long, env = "SERIATIM_BACKUP_KEEP_LOG", value_name = "TIME", value_parser = parse_log_retention)]
    keep_log: Option<LogRetention>,
    /// Copy the earlier log from this repository: the one that the ledger was restored from, or one that is being
    /// replaced
    #[arg(long, env = "SERIATIM_BACKUP_CONTINUE_FROM", value_name = "REPOSITORY")]
    continue_from: Option<String>,
    /// File with the key of the --continue-from repository, or `none` if it is not encrypted [default: --key-file]
    #[arg(long, env = "SERIATIM_BACKUP_PREVIOUS_KEY_FILE", value_name = "FILE")]
    previous_key_file: Option<PathBuf>,
    /// Rate limit for rereading the repository to find damage, or 0 to stop. A request counts as at least 128 KiB
    #[arg(long, env = "SERIATIM_BACKUP_SCRUB_BYTES_PER_SECOND", value_name = "BYTES", default_value_t = 2 << 20)]
    scrub_bytes_per_second: u64,
    /// Take one snapshot, copy the batches since the last run, and exit
    #[arg(long)]
    once: bool,
    /// Directory in which to record that the repository exists, so that a lost repository is detected. Put it on a
    /// different volume from the repository [default: the repository's parent directory; none for object storage]
    #[arg(long, env = "SERIATIM_BACKUP_STATE_DIR", value_name = "DIRECTORY")]
    state_dir: Option<PathBuf>,
    /// Confirm a loss, for one run: `repository` creates a new repository after the previous one was lost, `archive`
    /// makes this repository the ledger's archive instead of another, and `old-batches` applies a shorter --keep-log
    #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
    accept_lost: Option<String>,
    /// Address to serve health and metrics on, without TLS
    #[arg(long, env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS", default_value = "127.0.0.1:7780")]
    http_listen: SocketAddr,
    /// Format of log lines
    #[arg(long, env = "SERIATIM_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Parses a duration of at least one second. A unit is required, so that `--keep 30` is not read as seconds when days
/// were meant.
fn parse_period(text: &str) -> Result<Duration, String> {
    let period = parsers::parse_duration(text)?;
    if !text.contains(char::is_alphabetic) || period < Duration::from_secs(1) {
        return Err("expected at least one second, with a unit, such as 10s, 6h or 30days".to_owned());
    }
    Ok(period)
}

pub(super) fn parse_retention(text: &str) -> Result<Duration, String> {
    if text.trim().ends_with(['m', 'M']) {
        return Err("the unit is ambiguous: write min or months".to_owned());
    }
    parse_period(text)
}

pub(super) fn parse_log_retention(text: &str) -> Result<LogRetention, String> {
    if ["forever", "for ever", "everything"].contains(&text.trim().to_ascii_lowercase().as_str()) {
        return Ok(LogRetention::Forever);
    }
    parse_retention(text)
        .map(LogRetention::Period)
        .map_err(|reason| format!("{reason}. To delete nothing, write `forever`"))
}

// Options that select a backup within a repository. This is not a doc comment, because clap would use that as the
// command's description.
#[derive(Debug, Args)]
pub(super) struct RecoveryArguments {
    /// For a repository: the point in time to recover to, as a batch number or a time such as 2026-12-24T17:30:00Z
    /// [default: the latest]
    #[arg(long, value_name = "BATCH|TIME")]
    until: Option<RecoveryTarget>,
    /// For a repository: the batch number of the snapshot to start from [default: the latest snapshot before the
    /// recovery point]
    #[arg(long, value_name = "BATCH")]
    snapshot: Option<u64>,
    /// File with the key of an encrypted repository
    #[arg(long, env = "SERIATIM_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl RecoveryArguments {
    /// Opens the backup at `path`, which is a backup directory or a repository. For a repository, the returned pin
    /// protects the selected snapshot from deletion.
    pub(super) async fn open_backup(&self, path: &Path) -> Result<(Backup, SnapshotPin), BackupFault> {
        let location = path.to_string_lossy();
        // Check whether the directory holds unrelated files. It must not then be reported as an incomplete backup,
        // because that error advises deleting the directory.
        let has_other_files = !path.join(MANIFEST_FILE).exists()
            && !path.join(FILES_DIRECTORY).exists()
            && path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        if self.until.is_none() && self.snapshot.is_none() && !Repository::may_exist_at(&location) && !has_other_files {
            return Ok((Backup::open(path)?, SnapshotPin::default()));
        }
        service::telemetry::init(LogFormat::Text);
        Ok(
            assemble_backup(Repository::open(&location, self.key_file.as_deref()).await?, self.until, self.snapshot)
                .await?,
        )
    }
}

pub(super) async fn run(command: BackupsCommand) -> anyhow::Result<ExitCode> {
    match command {
        BackupsCommand::List(repository_arguments) => {
            super::signals::exit_on_signals();
            service::telemetry::init(LogFormat::Text);
            list(&repository_arguments).await.map_err(|fault| backup_error(fault.into(), repository_arguments.json))?;
            Ok(ExitCode::SUCCESS)
        }
        BackupsCommand::Find(arguments) => {
            super::signals::exit_on_signals();
            service::telemetry::init(LogFormat::Text);
            Box::pin(arguments.run())
                .await
                .map_err(simplify_archive_error)
                .inspect_err(|fault| super::trust::print_fault(fault, arguments.repository_arguments.json))?;
            Ok(ExitCode::SUCCESS)
        }
        BackupsCommand::Run(arguments) => {
            let (once, claim) = (arguments.once, OnceLock::new());
            let backing_up = Box::pin(back_up(*arguments, &claim));
            let result = if once {
                super::signals::run_until_signal(backing_up).await
            } else {
                tokio::select! {
                    result = backing_up => result,
                    () = super::signals::wait_for_stop_request(false) => Ok(ExitCode::SUCCESS),
                }
            };
            if let Some(claim) = claim.into_inner() {
                claim.release().await;
            }
            result
        }
    }
}

/// Runs the backup job. Stores the repository's writer lease in `lease_slot`, so that the caller can release the lease
/// even after an error or cancellation.
async fn back_up(arguments: BackupsRunArguments, lease_slot: &OnceLock<WriterLease>) -> anyhow::Result<ExitCode> {
    let BackupsRunArguments {
        repository_arguments,
        every,
        log_every,
        keep,
        keep_log,
        continue_from,
        previous_key_file,
        scrub_bytes_per_second,
        once,
        state_dir,
        accept_lost,
        http_listen,
        log_format,
        mut endpoints,
    } = arguments;
    endpoints.tls.state_dir.clone_from(&state_dir);
    let to_error = |fault: RepositoryFault| backup_error(fault.into(), repository_arguments.json);
    service::telemetry::init(if repository_arguments.json { LogFormat::Json } else { log_format });
    let access = endpoints.access()?;
    let nodes: Vec<_> =
        access.addresses.iter().map(|address| RemoteNode::connect(&access, address)).collect::<Result<_, _>>()?;
    let (confirmations, other_losses): (Vec<_>, Vec<_>) = trim_quotes(accept_lost.as_deref().unwrap_or_default())
        .split(',')
        .map(str::trim)
        .partition(|name| ["archive", "old-batches"].contains(name));
    for name in &confirmations {
        tracing::warn!("remove `--accept-lost {name}` after this run, or it may confirm a later mistake");
    }
    let other_losses = other_losses.join(",");
    let record = LossDetectionOptions { state_dir: state_dir.as_deref(), accepted_state_losses: Some(&other_losses) };
    let (repository, was_lost) = record
        .open_or_create(&repository_arguments.repository, repository_arguments.key_file.as_deref())
        .await
        .map_err(to_error)?;
    let stored_keep_log = repository.log_retention().await.map_err(to_error)?;
    let is_unconfirmed = keep_log.zip(stored_keep_log).is_some_and(|(new, stored)| new.is_shorter_than(stored))
        && !confirmations.contains(&"old-batches");
    if is_unconfirmed {
        tracing::warn!(
            "--keep-log is shorter than the repository's setting, which stays in effect. To delete the older batches, start \
             the process once with `--accept-lost old-batches`"
        );
    }
    let keep_log = keep_log.filter(|_| !is_unconfirmed).or(stored_keep_log);
    let key_file = previous_key_file.or(repository_arguments.key_file.clone()).filter(|file| file != Path::new("none"));
    let previous = continue_from.filter(|location| !location.is_empty());
    anyhow::ensure!(
        previous.is_none() || keep_log.is_some() || keep.is_none(),
        "the copied log would expire with the snapshots: use --continue-from together with --keep-log"
    );
    anyhow::ensure!(
        previous
            .as_ref()
            .is_none_or(|previous| std::path::absolute(previous).ok()
                != std::path::absolute(&repository_arguments.repository).ok()),
        "a repository cannot continue itself: back up into a new one, and name the old one with --continue-from"
    );
    let plan = BackupPlan {
        snapshot_interval: every,
        log_backup_interval: log_every,
        retention: keep,
        log_retention: keep_log,
        scrub_bytes_per_second,
        replaces_archive: was_lost || confirmations.contains(&"archive"),
        has_unconfirmed_log_retention: is_unconfirmed,
    };
    let environment = BackupEnvironment {
        clock: Arc::new(SystemClock),
        compute: Arc::new(ThreadPool::new(service::resources::available_cores().get())?),
        entropy: Arc::new(OsEntropy),
        searches_snapshots: true,
    };
    let job = BackupJob::new(repository.clone(), nodes, environment, plan);
    let mut acquired_lease = WriterLease::acquire(repository.clone()).await;
    // If the storage is too full to store the writer lease, free some space and retry. This is safe because `acquire`
    // has already checked that no other writer is running.
    if acquired_lease.as_ref().is_err_and(RepositoryFault::is_storage_full) {
        job.reclaim_storage_space().await.map_err(to_error)?;
        acquired_lease = WriterLease::acquire(repository.clone()).await;
    }
    let acquired_lease = acquired_lease.map_err(to_error)?;
    let previous = previous.map(|location| PreviousRepository::At { location, key_file });
    let job = job.with_lease(lease_slot.get_or_init(|| acquired_lease)).with_previous_repository(previous);
    if !once {
        let (health, routes) = start_health_monitor(&repository, job.metrics(), access.tls.clone())?;
        let server = HttpServer::serve(http_listen, routes, None).await?;
        tracing::info!(repository = repository_arguments.repository, encrypted = repository_arguments.key_file.is_some(), http = %server.address(), "backing up");
        let reporter = BackupStatusReporter {
            access,
            metrics: job.metrics(),
            repository_report: job.watch_repository_report(),
            health: Some(health),
        };
        // Run the backup job and its status reporter until the job fails. Both futures are cancel-safe.
        let Err(fault) = tokio::select! {
            result = job.run() => result,
            never = reporter.run() => match never {},
        };
        return Err(to_error(fault));
    }
    let summary = job.run_once(&progress::backup_callback("Taking a backup")).await.map_err(to_error)?;
    BackupStatusReporter {
        access,
        metrics: job.metrics(),
        repository_report: job.watch_repository_report(),
        health: None,
    }
    .send_report()
    .await;
    if repository_arguments.json {
        println!("{:#}", json!(summary));
    } else {
        println!(
            "{} has a snapshot of batch {}: {}, of which {} are new",
            repository_arguments.repository,
            summary.batch,
            format_size(summary.bytes),
            format_size(summary.new_bytes)
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts the health checks, and returns them with the routes for probes and metrics.
fn start_health_monitor(
    repository: &Repository,
    metrics: watch::Receiver<BackupMetrics>,
    tls: Option<Identity>,
) -> std::io::Result<(HealthMonitor, Router)> {
    let process = ProcessHealth::new(tls.clone());
    if let Some(directory) = repository.directory() {
        process.watch_directory(directory, &[])?;
    }
    if let Some(identity) = tls {
        drop(tokio::spawn(identity.keep_fresh()));
    }
    let current = move || *metrics.borrow();
    let health = HealthMonitor::new(process, {
        let current = current.clone();
        move |report| current().check_health(report, UNIX_EPOCH.elapsed().unwrap_or_default())
    });
    drop(tokio::spawn(health.clone().log_changes()));
    Ok((
        health.clone(),
        with_probes_and_metrics(service::http::index_router("backups", &[]), "backups", health, current),
    ))
}

/// Formats a head's log time in the form that `--until` accepts.
pub(super) fn format_log_time(head: &Head) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(head.log_time.unix_millis())).to_string()
}

async fn list(repository_arguments: &RepositoryArguments) -> Result<(), RepositoryFault> {
    let repository =
        Repository::open(&repository_arguments.repository, repository_arguments.key_file.as_deref()).await?;
    let (mut rows, mut snapshots) =
        (vec![["SNAPSHOT", "LEDGER", "NODE", "BATCH", "SIZE"].map(str::to_owned).to_vec()], Vec::new());
    for snapshot in repository.snapshots().await? {
        let Some(manifest) = repository.intact_manifest(&snapshot).await? else { continue };
        let (origin, bytes) = (manifest.origin(), manifest.snapshot_manifest().total_bytes());
        rows.push(vec![
            origin.taken_at.clone(),
            manifest.cluster_name().to_owned(),
            origin.node.to_string(),
            snapshot.batch.to_string(),
            format_size(bytes),
        ]);
        snapshots.push(
            json!({ "cluster": manifest.cluster_name(), "origin": origin, "batch": snapshot.batch, "bytes": bytes }),
        );
    }
    let ranges = restorable_ranges(&repository).await?;
    let (contents, restores) = (repository.inspect(SystemClock.unix_millis()).await?, repository.restores().await?);
    let log = proto::convert::batch_set_from_wire(&contents.log);
    let missing = BatchSet::from(
        1..=log.last().max(contents.snapshot_batch).max(contents.corrupt.last().map(|it| it.last)).unwrap_or(0),
    )
    .difference(&log);
    let corrupt = proto::convert::batch_set_from_wire(&contents.corrupt);
    let checkpoints = repository.checkpoints().await?;
    if repository_arguments.json {
        let recovery_point = |head: &Head| json!({ "batch": head.batch, "time": format_log_time(head) });
        let ranges: Vec<_> = ranges
            .iter()
            .map(|(first, last)| json!({ "from": recovery_point(first), "to": recovery_point(last) }))
            .collect();
        let log = json!({
            "batches": to_batch_range_views(&log),
            "missing": to_batch_range_views(&missing),
            "corrupt": to_batch_range_views(&corrupt),
            "archive": contents.is_archive,
            "keep_ms": contents.keep_log_ms,
            "restores": restores.iter().map(archived_restore_json).collect::<Vec<_>>(),
        });
        let checkpoints = checkpoints.iter().map(|it| json!({ "batch": it.batch, "prover": it.prover.to_string() }));
        let checkpoints = Vec::from_iter(checkpoints);
        println!(
            "{:#}",
            json!({ "snapshots": snapshots, "restorable": ranges, "log": log, "checkpoints": checkpoints })
        );
    } else if snapshots.is_empty() {
        println!("the repository has no complete snapshot yet");
    } else {
        println!("{}", format_columns(&rows).trim_end());
        const DAY_MS: u64 = 86_400_000;
        let retention_text = match (contents.is_archive, contents.keep_log_ms) {
            (false, _) => "as long as the snapshots".to_owned(),
            (true, None) => "forever".to_owned(),
            (true, Some(keep_ms)) if keep_ms > DAY_MS && keep_ms % DAY_MS == 0 => {
                format!("for {}days", keep_ms / DAY_MS)
            }
            (true, Some(keep_ms)) => format!("for {}", humantime::format_duration(Duration::from_millis(keep_ms))),
        };
        let expired = BatchSet::from(1..=contents.first_required_batch.unwrap_or(1) - 1);
        let lost = missing.difference(&expired);
        let missing_text = if lost.is_empty() { String::new() } else { format!("; it lacks {lost}") };
        let corrupt_text = if corrupt.is_empty() { String::new() } else { format!(" (corrupt: {corrupt})") };
        let line = format!("log: {log}, kept {retention_text}{missing_text}{corrupt_text}");
        // Print the log summary to standard error unless the repository is an archive, because scripts may count the
        // lines of standard output.
        if contents.is_archive {
            println!("{line}")
        } else {
            eprintln!("{line}")
        }
        let checkpoint_batches = BatchSet::from_iter(checkpoints.iter().map(|it| it.batch..=it.batch));
        if !checkpoint_batches.is_empty() {
            eprintln!("prover checkpoints: after {checkpoint_batches}");
        }
        restores.iter().for_each(|restore| println!("{}", format_archived_restore(restore)));
        for (first, last) in &ranges {
            println!(
                "restorable: from batch {} ({}) to batch {} ({})",
                first.batch,
                format_log_time(first),
                last.batch,
                format_log_time(last)
            );
        }
    }
    Ok(())
}

pub(super) fn archived_restore_json(restore: &ArchivedRestore) -> serde_json::Value {
    json!({ "restored_batch": restore.last_surviving_batch, "discarded": to_batch_range_views(&restore.discarded_batches()) })
}

pub(super) fn format_archived_restore(restore: &ArchivedRestore) -> String {
    let (batch, discarded) = (restore.last_surviving_batch, restore.discarded_batches());
    let discarded_text = if discarded.is_empty() { String::new() } else { format!("{discarded} and ") };
    format!("restored: to batch {batch}, which discarded {discarded_text}any later batches that had not been archived")
}

/// Converts a backup error into a CLI error. With `--json`, also prints the error as JSON to standard output.
pub(crate) fn backup_error(fault: BackupFault, as_json: bool) -> anyhow::Error {
    if as_json {
        println!("{:#}", json!({ "fault": fault.name(), "message": fault.to_string() }));
    }
    anyhow!(fault)
}
