//! `seriatim backup create`: copies the ledger from a running node.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use ::node::backup::{BackupFault, BackupManifest, BackupWriter, DownloadProgress};
use clap::Args;
use client::Consistency;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use tokio::time::{Instant, sleep_until};
use tonic::Streaming;

use crate::cli::endpoints::{AdminConnection, Endpoints, LedgerConnection};
use crate::cli::progress;
use crate::cli::text::{CommandOutput, format_size};

/// The lowest value of `--bytes-per-second`. At a lower rate, reading one message of the backup stream would exceed the
/// node's timeout for slow readers.
const BYTES_PER_SECOND_MIN: u64 = 64 * 1024;
const STALE_BACKUP_WARNING: &str = "no endpoint could confirm with a majority that it is up to date, so this backup may be missing acknowledged \
 transactions. Compare the nodes with `seriatim admin status`, and back up the node that is furthest ahead";

/// Back up the ledger from a running node, which may be a leader, follower or learner
///
/// The node takes a snapshot and streams it while continuing to serve requests. The backup consists of `files/` and
/// `manifest.json`. The manifest is written last, so a directory without a manifest is an incomplete backup.
///
/// The command uses the first endpoint that confirms it is up to date. If no endpoint can confirm this, the command
/// takes the backup anyway and prints a warning.
#[derive(Debug, Args)]
pub(crate) struct BackupArguments {
    /// Directory for the backup, which must be empty or not exist
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Maximum transfer rate, in bytes per second [default: unlimited]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(BYTES_PER_SECOND_MIN..))]
    bytes_per_second: Option<u64>,
}

pub(super) async fn take_backup(
    endpoints: &Endpoints,
    arguments: &BackupArguments,
) -> Result<CommandOutput, BackupFault> {
    let mut writer = BackupWriter::create(&arguments.directory)?;
    let interruption_error = || BackupFault::Interrupted { directory: arguments.directory.clone() };
    let receive_result = tokio::select! {
        receive_result = receive_backup(endpoints, arguments, &mut writer) => receive_result,
        // On a stop signal, cancel the download. The files written so far stay on disk, as the error message explains.
        () = crate::cli::signals::wait_for_stop_request(false) => Err(interruption_error()),
    };
    let warning = receive_result?;
    let taken_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let manifest = writer.finish(taken_at)?;
    let mut json = manifest.to_json();
    if let Some(warning) = warning {
        eprintln!("WARNING: {warning}");
        json["warning"] = warning.into();
    }
    Ok(CommandOutput { text: format_backup_summary(&manifest, arguments), json })
}

/// Opens a backup stream from a node that confirms it is up to date. If no node can confirm this because the quorum is
/// lost, uses any surviving node and also returns a warning.
async fn open_stream(endpoints: &Endpoints) -> Result<(Streaming<wire::BackupPart>, Option<&'static str>), Problem> {
    let request = |mut admin: AdminConnection| async move { admin.backup(wire::BackupRequest::default()).await };
    let has_unconfirmed_node = &Cell::new(false);
    let request_if_current = |(mut ledger, admin): (LedgerConnection, AdminConnection)| async move {
        let read = ledger.get_head(wire::GetHeadRequest { consistency: Some(Consistency::Linearizable.into()) });
        let Err(status) = read.await else { return request(admin).await };
        let Problem { kind, message, .. } = Problem::from(&status);
        let is_connection_failure = std::error::Error::source(&status).is_some();
        if is_connection_failure || kind == ProblemKind::Starting {
            return Err(status);
        }
        has_unconfirmed_node.set(true);
        Err(Problem::new(ProblemKind::NoLeader, message).into())
    };
    match endpoints.request(request_if_current).await {
        Err(problem) if has_unconfirmed_node.get() && problem.retry() == Retry::Elsewhere => {
            Ok((endpoints.request(request).await?, Some(STALE_BACKUP_WARNING)))
        }
        opened => Ok((opened?, None)),
    }
}

/// Streams a backup from a node into `writer`. Returns a warning if the backup may be stale.
async fn receive_backup(
    endpoints: &Endpoints,
    arguments: &BackupArguments,
    writer: &mut BackupWriter,
) -> Result<Option<&'static str>, BackupFault> {
    let (mut parts, warning) = open_stream(&endpoints.tuned_for_transfer_rate(arguments.bytes_per_second))
        .await
        .map_err(|problem| writer.transfer_fault(problem))?;
    let progress = progress::backup_callback("Taking a backup");
    let started = Instant::now();
    loop {
        let part = parts.message().await.map_err(|status| writer.transfer_fault(as_connection_lost(&status.into())))?;
        let Some(part) = part else { return Ok(warning) };
        let is_first_part = writer.source_node_and_head().is_none();
        let DownloadProgress { received_bytes: bytes, total_bytes: total } = writer.write_part(part)?;
        if is_first_part && let Some((node, role, head)) = writer.source_node_and_head() {
            eprintln!(
                "node {node} ({role}) is sending {}: {} transactions, batch {}",
                format_size(total),
                head.size,
                head.batch
            );
        }
        progress(bytes, total);
        if let Some(rate) = arguments.bytes_per_second {
            sleep_until(started + Duration::from_millis(bytes.saturating_mul(1_000) / rate)).await;
        }
    }
}

/// Reports a broken connection as `Unreachable` rather than as an unknown outcome, because a backup has no effect on
/// the node.
fn as_connection_lost(problem: &Problem) -> Problem {
    if matches!(problem.kind, ProblemKind::OutcomeUnknown | ProblemKind::Internal) {
        return Problem::new(ProblemKind::Unreachable, format!("the connection was lost: {}", problem.message));
    }
    problem.clone()
}

fn format_backup_summary(manifest: &BackupManifest, arguments: &BackupArguments) -> String {
    let (head, origin) = (manifest.head(), manifest.origin());
    format!(
        "the backup of ledger \"{}\" is in {}\n  from node {} ({}), at {}\n  {} transactions, batch {}, head {}\n  {} files, \
         {} bytes\nverify it before you rely on it: seriatim backup verify {}",
        manifest.cluster_name(),
        arguments.directory.display(),
        origin.node,
        origin.role,
        origin.taken_at,
        head.size,
        head.batch,
        head.hash(),
        manifest.snapshot_manifest().files().len(),
        manifest.snapshot_manifest().total_bytes(),
        seams::shell::quote_path(&arguments.directory),
    )
}
