//! `seriatim verify backup`: checks without any node whether a backup is reliable.

use std::path::PathBuf;
use std::process::ExitCode;

use ::node::backup::{Backup, BackupFault, Contents};
use anyhow::{bail, ensure};
use clap::Args;
use client::trust::{HeadComparison, TrustFile};
use ledger::Head;
use serde_json::json;

use super::read;
use super::trust::{TakenOnTrust, TrustFileArgument};
use crate::cli::backups::{RecoveryArguments, failed, time_of};
use crate::cli::progress;
use crate::cli::trust::{check_name, print_fault};

/// Check that a backup is complete and its ledger consistent
///
/// The command checks every byte of the files against the manifest, the manifest against the ledger in the backup, the
/// ledger's live outputs against its head, and the signatures of all transactions that it keeps. It needs no node. While it
/// runs, it needs as much disk space as the backup itself.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim verify backup /backups/monday
  seriatim verify backup /backups/monday --trust trust.toml      also against the keys and the newest head in that file

Exit code 0: the backup is complete and consistent. 1: it is not; --json names the reason in one word.")]
pub(crate) struct VerifyBackupArguments {
    /// Directory of a backup, or a repository of `seriatim backups`
    #[arg(value_name = "BACKUP")]
    directory: PathBuf,
    #[command(flatten)]
    recovery: RecoveryArguments,
    #[command(flatten)]
    trust: TrustFileArgument,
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
    let known_head = arguments
        .head
        .as_deref()
        .map(|file| read(file, "signed head", client::verdict::read_signed_head))
        .transpose()?;
    let known_head = known_head.map(|signed| signed.head);
    let file = trust_file(&arguments).inspect_err(|fault| print_fault(fault, as_json))?;
    let trusted = file.as_ref().map(|file| (file.trust().name().to_owned(), file.trust().newest().head));
    let (backup, pin) = arguments.recovery.open(&arguments.directory).await.map_err(|fault| failed(fault, as_json))?;
    let verified = tokio::task::spawn_blocking(move || verify(backup, &arguments, known_head, trusted)).await?;
    let (backup, contents, has_head) = verified.map_err(|fault| failed(fault, as_json))?;
    pin.release().await;
    let manifest = backup.manifest();
    let head = &contents.head;
    let taken = taken_on_trust(file.as_ref(), known_head, &contents, has_head)
        .inspect_err(|fault| print_fault(fault, as_json))?;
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
            "has_trusted_head": has_head,
            "taken_on_trust": taken.view(),
            "state": contents.state.map(|state| state.to_string()),
        });
        println!("{view:#}");
    } else {
        eprintln!("The last batch is of {}", time_of(head));
        println!("{}", summary(&backup, &contents));
        if let Some(file) = file.filter(|_| has_head) {
            println!("  it has batch {}, the newest in the trust file", file.trust().newest().head.batch);
        }
        if let Some(state) = contents.state {
            println!("  state {state}, which governors sign to approve its restore");
        }
        taken.print();
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails at once if nothing can verify against the file, because the verification may take hours.
fn trust_file(arguments: &VerifyBackupArguments) -> anyhow::Result<Option<TrustFile>> {
    let file = arguments.trust.open(false)?;
    if let Some(trust) = file.as_ref().map(TrustFile::trust) {
        check_name(trust, arguments.cluster.as_deref())?;
        trust.nodes_for(trust.newest())?;
    }
    Ok(file)
}

/// `trusted` are the name and the newest head in a trust file. Also returns whether the backup was found to have that head.
fn verify(
    backup: Backup,
    arguments: &VerifyBackupArguments,
    known_head: Option<Head>,
    trusted: Option<(String, Head)>,
) -> Result<(Backup, Contents, bool), BackupFault> {
    let (name, newest) = trusted.unzip();
    if let Some(cluster) = name.as_ref().or(arguments.cluster.as_ref()) {
        backup.require_ledger(cluster)?;
    }
    let progress = progress::backup("Verifying a backup");
    let scratch = arguments.scratch.as_deref();
    let (contents, has_head) = backup.verify_with(scratch, known_head.as_ref(), newest.as_ref(), &progress)?;
    Ok((backup, contents, has_head))
}

/// Fails if the trust file refuses the backup's head.
fn taken_on_trust(
    file: Option<&TrustFile>,
    given: Option<Head>,
    contents: &Contents,
    has_head: bool,
) -> anyhow::Result<TakenOnTrust> {
    let head = &contents.head;
    let mut taken = TakenOnTrust::default();
    let mut compared = given.map(|given| given.batch);
    if given.is_some() {
        taken.add("that the head of --head is the ledger's: its signatures were not checked");
    }
    if let Some(file) = file {
        let newest = file.trust().newest().head.batch;
        let Some(comparison) = file.trust().compare_unsigned(head)? else {
            bail!(
                "the backup is of another history than batch {newest} in the trust file, which the nodes have signed"
            );
        };
        taken.file(file);
        if has_head || comparison == HeadComparison::SameLog {
            compared = compared.max(Some(newest));
        } else {
            let keys = file.trust().keys();
            ensure!(
                keys.nodes.keys.iter().chain(&keys.governors.keys).any(|key| contents.keys.contains(key)),
                "the backup has neither the newest head in the trust file nor any of its nodes or governors, so it may be of another \
                 ledger of this name. If all keys were replaced since, check it without a trust file, against --head"
            );
            taken.add(format!(
                "that it is of one history with batch {newest} in the trust file, which it does not hold"
            ));
        }
    }
    match compared {
        None => taken.add("that its history is the ledger's: it was compared with no head that nodes have signed"),
        Some(batch) if batch < head.batch => {
            taken.add(format!("that its batches after batch {batch} are the ledger's"))
        }
        Some(_) => {}
    }
    taken.add("that its state and settings follow from its history: it was not replayed, as `verify ledger` does");
    Ok(taken)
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
