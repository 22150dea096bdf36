//! `seriatim backup verify`: checks that a backup is complete and consistent, without a running node.

use std::path::PathBuf;
use std::process::ExitCode;

use ::node::backup::{Backup, BackupContents, BackupFault};
use anyhow::{bail, ensure};
use clap::Args;
use client::trust::{HeadComparison, TrustFile};
use ledger::Head;
use serde_json::json;

use super::parse_file;
use super::trust::{TrustAssumptions, TrustFileArgument};
use crate::cli::backups::{RecoveryArguments, backup_error, format_log_time};
use crate::cli::progress;
use crate::cli::text::format_count;
use crate::cli::trust::{check_ledger_name, print_fault};

/// Verify that a backup is complete and consistent
///
/// The command checks every file against the manifest, the manifest against the ledger in the backup, and the unspent
/// outputs against the ledger's head. It also verifies the signatures of all retained transactions. It does not need a
/// running node, but temporarily uses as much disk space as the backup itself.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim backup verify /backups/monday
  # also checks the trust file's keys and latest head
  seriatim backup verify /backups/monday --trust trust.toml

Exit codes: 0 the backup is complete and consistent, 1 it is not. With --json, the `fault` field
gives the reason.")]
pub(crate) struct VerifyBackupArguments {
    /// A backup directory, or a repository written by `seriatim backup run`
    #[arg(value_name = "BACKUP")]
    directory: PathBuf,
    #[command(flatten)]
    recovery: RecoveryArguments,
    #[command(flatten)]
    trust: TrustFileArgument,
    /// Fail unless the backup belongs to the ledger with this name
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// File with an independently obtained signed head to check the backup against, in binary, hexadecimal or JSON. The
    /// head must not be newer than the backup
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
        .map(|file| parse_file(file, "signed head", client::verdict::read_signed_head))
        .transpose()?;
    let known_head = known_head.map(|signed| signed.head);
    let file = open_trust_file(&arguments).inspect_err(|fault| print_fault(fault, as_json))?;
    let trusted_ledger = file.as_ref().map(|file| (file.trust().name().to_owned(), file.trust().newest().head));
    let (backup, pin) =
        arguments.recovery.open_backup(&arguments.directory).await.map_err(|fault| backup_error(fault, as_json))?;
    let verify_result =
        tokio::task::spawn_blocking(move || verify(backup, &arguments, known_head, trusted_ledger)).await?;
    let (backup, contents, has_head) = verify_result.map_err(|fault| backup_error(fault, as_json))?;
    pin.release().await;
    let manifest = backup.manifest();
    let head = &contents.head;
    let assumptions = collect_assumptions(file.as_ref(), known_head, &contents, has_head)
        .inspect_err(|fault| print_fault(fault, as_json))?;
    if as_json {
        let view = json!({
            "valid": true,
            "cluster": manifest.cluster_name(),
            "origin": manifest.origin(),
            "head": json::head(head),
            "live_outputs": contents.unspent_output_count,
            "earliest_batch": contents.earliest_batch,
            "policies": contents.policy_count,
            "signatures": contents.verified_signature_count,
            "numbers_used": contents.used_node_ids,
            "validators": contents.validator_count,
            "certificates_required": contents.required_certificate_count,
            "provers": contents.prover_count,
            "has_trusted_head": has_head,
            "taken_on_trust": assumptions.to_json(),
            "state": contents.state_hash.map(|state| state.to_string()),
        });
        println!("{view:#}");
    } else {
        eprintln!("The last batch has the timestamp {}", format_log_time(head));
        println!("{}", format_summary(&backup, &contents));
        if let Some(file) = file.filter(|_| has_head) {
            println!("  contains batch {}, the newest in the trust file", file.trust().newest().head.batch);
        }
        if contents.policy_count > 0 {
            println!(
                "  signing policies: {}, which match their digest; a restore is held closed",
                contents.policy_count
            );
        }
        if let Some(state) = contents.state_hash {
            println!("  state {state}, the hash that governors sign to approve a restore");
        }
        assumptions.print();
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the trust file, and fails early if the file is unusable, because the verification may take hours.
fn open_trust_file(arguments: &VerifyBackupArguments) -> anyhow::Result<Option<TrustFile>> {
    let file = arguments.trust.open(false)?;
    if let Some(trust) = file.as_ref().map(TrustFile::trust) {
        check_ledger_name(trust, arguments.cluster.as_deref())?;
        trust.nodes_for(trust.newest())?;
    }
    Ok(file)
}

/// Verifies the backup. `trusted` is the trust file's ledger name and newest head. Returns the backup, a summary of its
/// contents, and whether it contains the trusted head.
fn verify(
    backup: Backup,
    arguments: &VerifyBackupArguments,
    known_head: Option<Head>,
    trusted: Option<(String, Head)>,
) -> Result<(Backup, BackupContents, bool), BackupFault> {
    let (name, newest) = trusted.unzip();
    if let Some(cluster) = name.as_ref().or(arguments.cluster.as_ref()) {
        backup.require_ledger(cluster)?;
    }
    let progress = progress::backup_callback("Verifying a backup");
    let scratch = arguments.scratch.as_deref();
    let (contents, has_head) =
        backup.verify_with_seen_head(scratch, known_head.as_ref(), newest.as_ref(), &progress)?;
    Ok((backup, contents, has_head))
}

/// Lists the assumptions that the verification did not check. Fails if the backup conflicts with the trust file.
fn collect_assumptions(
    file: Option<&TrustFile>,
    given_head: Option<Head>,
    contents: &BackupContents,
    has_head: bool,
) -> anyhow::Result<TrustAssumptions> {
    let head = &contents.head;
    let mut assumptions = TrustAssumptions::default();
    let mut compared_batch = given_head.map(|given_head| given_head.batch);
    if given_head.is_some() {
        assumptions.add("that the head passed as --head is genuine (its signatures were not checked)");
    }
    if let Some(file) = file {
        let newest = file.trust().newest().head.batch;
        let Some(comparison) = file.trust().compare_unsigned(head)? else {
            bail!("the backup's history conflicts with the signed head of batch {newest} in the trust file");
        };
        assumptions.assume_genuine_trust_file(file);
        if has_head || comparison == HeadComparison::SameLog {
            compared_batch = compared_batch.max(Some(newest));
        } else {
            let keys = file.trust().keys();
            ensure!(
                keys.nodes
                    .keys
                    .iter()
                    .chain(&keys.governors.keys)
                    .any(|key| contents.node_and_governor_keys.contains(key)),
                "the backup contains neither the trust file's newest head nor any of its node or governor keys, \
                 so it may belong to another ledger with the same name. If all keys have been replaced since the \
                 backup, verify it with --head instead of a trust file"
            );
            assumptions.add(format!(
                "that the backup belongs to the same history as batch {newest} in the trust file (the backup \
                 does not contain that batch)"
            ));
        }
    }
    match compared_batch {
        None => assumptions.add("that the backup's history is genuine (it was not compared with a signed head)"),
        Some(batch) if batch < head.batch => {
            assumptions.add(format!("that the backup's batches after batch {batch} are genuine"))
        }
        Some(_) => {}
    }
    assumptions
        .add("that the backup's state and settings follow from its history (only `verify ledger` replays history)");
    Ok(assumptions)
}

fn format_summary(backup: &Backup, contents: &BackupContents) -> String {
    let (manifest, head) = (backup.manifest(), &contents.head);
    let origin = manifest.origin();
    let used_node_ids: Vec<String> = contents.used_node_ids.iter().map(ToString::to_string).collect();
    format!(
        "complete: a backup of ledger \"{}\", from node {} ({}), at {}\n  \
         {} transactions, batch {}, head {}\n  \
         {} unspent outputs, which match the head's digest; history from batch {}, with {} valid signatures\n  \
         {}, {} required; {}\n  \
         numbers of nodes used so far: {}",
        manifest.cluster_name(),
        origin.node,
        origin.role,
        origin.taken_at,
        head.size,
        head.batch,
        head.hash(),
        contents.unspent_output_count,
        contents.earliest_batch,
        contents.verified_signature_count,
        format_count(contents.validator_count, "validator"),
        contents.required_certificate_count,
        format_count(contents.prover_count, "prover"),
        used_node_ids.join(", "),
    )
}
