//! `seriatim verify backup`: checks without any node whether a backup is reliable.

use std::path::PathBuf;
use std::process::ExitCode;

use ::node::backup::{Backup, BackupFault, Contents};
use clap::Args;
use ledger::{Head, SignedHead};
use serde_json::json;

use super::read;
use crate::cli::backups::{RecoveryArguments, failed, time_of};
use crate::cli::progress;

/// Check that a backup is complete and its ledger consistent
///
/// The command checks every byte of the files against the manifest, the manifest against the ledger in the backup, the
/// ledger's live outputs against its head, and the signatures of all transactions that it keeps. It needs no node. While it
/// runs, it needs as much disk space as the backup itself.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim verify backup /backups/monday
  curl -s http://a:7480/v1/heads/latest >head.json          (before the backup is taken)
  seriatim verify backup /backups/monday --head head.json

Exit code 0: the backup is complete and consistent. 1: it is not; --json names the reason in one word.")]
pub(crate) struct VerifyBackupArguments {
    /// Directory of a backup, or a repository of `seriatim backups`
    #[arg(value_name = "BACKUP")]
    directory: PathBuf,
    #[command(flatten)]
    recovery: RecoveryArguments,
    /// The ledger's name, to check that the backup is of this ledger
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// File with a signed head of the same ledger that you got from elsewhere, no newer than the backup: as bytes, in
    /// hexadecimal or as JSON
    #[arg(long, value_name = "FILE")]
    head: Option<PathBuf>,
    /// Directory for a temporary copy of the state [default: in the backup's directory; for a repository, TMPDIR]
    #[arg(long, value_name = "DIRECTORY")]
    scratch: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: VerifyBackupArguments) -> anyhow::Result<ExitCode> {
    let as_json = arguments.json;
    let known_head = arguments.head.as_deref().map(|file| read::<SignedHead>(file, "signed head")).transpose()?;
    let (backup, pin) = arguments.recovery.open(&arguments.directory).await.map_err(|fault| failed(fault, as_json))?;
    let verified =
        tokio::task::spawn_blocking(move || verify(backup, &arguments, known_head.map(|signed| signed.head))).await?;
    let (backup, contents) = verified.map_err(|fault| failed(fault, as_json))?;
    pin.release().await;
    let manifest = backup.manifest();
    let head = &contents.head;
    if as_json {
        let view = json!({
            "valid": true,
            "cluster": manifest.cluster(),
            "origin": manifest.origin(),
            "head": json::head(head),
            "live_outputs": contents.live_outputs,
            "earliest_batch": contents.earliest_batch,
            "signatures": contents.signatures,
            "numbers_used": contents.nodes,
            "validators": contents.validators,
            "certificates_required": contents.certificates,
            "provers": contents.provers,
        });
        println!("{view:#}");
    } else {
        eprintln!("The last batch is of {}", time_of(head));
        println!("{}", summary(&backup, &contents));
    }
    Ok(ExitCode::SUCCESS)
}

fn verify(
    backup: Backup,
    arguments: &VerifyBackupArguments,
    known_head: Option<Head>,
) -> Result<(Backup, Contents), BackupFault> {
    if let Some(cluster) = &arguments.cluster {
        backup.require_ledger(cluster)?;
    }
    let progress = progress::backup("Verifying a backup");
    let contents = backup.verify(arguments.scratch.as_deref(), known_head.as_ref(), &progress)?;
    Ok((backup, contents))
}

fn summary(backup: &Backup, contents: &Contents) -> String {
    let (manifest, head) = (backup.manifest(), &contents.head);
    let origin = manifest.origin();
    let used: Vec<String> = contents.nodes.iter().map(ToString::to_string).collect();
    format!(
        "complete: a backup of ledger \"{}\", from node {} ({}), at {}\n  {} transactions, batch {}, head {}\n  {} live \
         outputs, which add up to the head; history from batch {}, with {} valid signatures\n  {} validators, {} required; {} provers\n  numbers of \
         nodes used so far: {}",
        manifest.cluster(),
        origin.node,
        origin.role,
        origin.taken_at,
        head.size,
        head.batch,
        head.hash(),
        contents.live_outputs,
        contents.earliest_batch,
        contents.signatures,
        contents.validators,
        contents.certificates,
        contents.provers,
        used.join(", "),
    )
}
