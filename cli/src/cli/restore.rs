//! `seriatim backup restore`: restores a backup as the first node of a new cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use ::node::backup::{Backup, BackupFault, RestoreSummary, RestoreTarget, restore};
use clap::Args;
use seams::Address;
use seams::shell;
use serde_json::json;

use super::backups::{RecoveryArguments, backup_error, format_log_time};
use super::progress;

const REVOKED_KEYS_WARNING: &str = "if a party has changed its keys since the backup, its old key is valid again. In that case, do not \
    start this node: empty its data directory, and restore again with --hold";

/// Restore a ledger from a backup onto the first node of a new cluster
///
/// The backup is verified during the restore. Make sure that the old cluster never runs again, or the ledger will fork.
/// Transactions that the old cluster acknowledged after the backup was taken are lost.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim backup restore /backups/monday --cluster venue --id 4 --advertise d:7400 \\
      --data-dir /var/lib/seriatim
  seriatim node --cluster venue --id 4 --listen 0.0.0.0:7400 --advertise d:7400 \\
      --data-dir /var/lib/seriatim

More nodes join as usual: `seriatim node --id 5 --members 4=d:7400 …`, then `seriatim admin join 5
e:7400`. Never reuse a node id. `seriatim backup verify` lists the ids that have been used. See
docs/runbooks/backup-and-restore.md for the full procedure.")]
pub(crate) struct RestoreArguments {
    /// A backup directory, or a repository written by `seriatim backup run`
    #[arg(value_name = "BACKUP")]
    directory: PathBuf,
    #[command(flatten)]
    recovery: RecoveryArguments,
    /// The ledger's name, which must match the backup
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// Id of the new node, which must never have been used in this ledger
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// Advertised address of the new node. Start the node with the same address
    #[arg(long, value_name = "HOST:PORT")]
    advertise: String,
    /// Data directory of the new node, which must be empty or not exist
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: PathBuf,
    /// Keep the cluster closed until `seriatim admin resume`. Use this if a party may have changed its keys since the
    /// backup [default: only if the backup or repository shows a signing policy]
    #[arg(long)]
    hold: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: RestoreArguments) -> anyhow::Result<ExitCode> {
    let RestoreArguments { directory, recovery, cluster, id, advertise, data_dir, hold, json: as_json } = arguments;
    let successor = RestoreTarget { node: id, address: Address::new(advertise), data_dir, force_restore_hold: hold };
    let (backup, pin) = recovery.open_backup(&directory).await.map_err(|fault| backup_error(fault, as_json))?;
    let restore_attempt = tokio::task::spawn_blocking(move || {
        let restore_attempt = restore_ledger(backup, &cluster, &successor);
        restore_attempt.map(|(backup, restored)| (backup, restored, successor))
    });
    let (backup, restored, successor) = restore_attempt.await?.map_err(|fault| backup_error(fault, as_json))?;
    pin.release().await;
    let head = &restored.contents.head;
    let warnings = Vec::from_iter(
        restored
            .lost_policy_changes
            .warning()
            .into_iter()
            .chain((!restored.has_restore_hold).then(|| REVOKED_KEYS_WARNING.to_owned())),
    );
    if as_json {
        let view = json!({
            "node": successor.node,
            "address": successor.address.as_str(),
            "data_dir": successor.data_dir.display().to_string(),
            "cluster": backup.manifest().cluster_name(),
            "head": json::head(head),
            "live_outputs": restored.contents.unspent_output_count,
            "state": restored.contents.state_hash.map(|state| state.to_string()),
            "log_index": restored.last_raft_index,
            "held": restored.has_restore_hold,
            "lost_policy_changes": restored.lost_policy_changes.changes.len(),
            "warnings": warnings,
        });
        println!("{view:#}");
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("The last batch has the timestamp {}", format_log_time(head));
    println!(
        "node {node} of ledger \"{cluster}\" is in {data}: {size} transactions, batch {batch}, head {hash}\n  \
         {live} unspent outputs, which match the head's digest\n\
         start only this node, with the same id, ledger name, address and directory:\n  \
         seriatim node --id {node} --cluster {} --data-dir {} --advertise {address} --listen \
         ADDRESS:PORT",
        shell::quote(backup.manifest().cluster_name()),
        shell::quote_path(&successor.data_dir),
        node = successor.node,
        cluster = backup.manifest().cluster_name(),
        data = successor.data_dir.display(),
        size = head.size,
        batch = head.batch,
        hash = head.hash(),
        live = restored.contents.unspent_output_count,
        address = successor.address,
    );
    if let Some(state) = restored.contents.state_hash {
        println!(
            "the ledger has governors, and accepts no transactions until they have approved its state \
             {state}:\n  \
             seriatim admin approve-restore --join ID=HOST:PORT,… --prepare FILE --endpoint {address}\n\
             first start the second node with these options (for later nodes, list two members and omit \
             --accept-state):\n  \
             --members {node}={address} --accept-state {state}",
            node = successor.node,
            address = successor.address,
        );
    }
    if restored.has_restore_hold {
        println!(
            "the cluster is HELD closed, because a restore can revive revoked keys (later policy changes found: {}). Once \
             it runs, relay the lost changes and open it:\n  \
             seriatim admin reapply [--repository LOCATION] [PARTY-FILE…] --endpoint {address}\n  \
             seriatim admin resume --endpoint {address}",
            restored.lost_policy_changes.changes.len(),
            address = successor.address,
        );
    }
    warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok(ExitCode::SUCCESS)
}

fn restore_ledger(
    backup: Backup,
    cluster: &str,
    successor: &RestoreTarget,
) -> Result<(Backup, RestoreSummary), BackupFault> {
    backup.require_ledger(cluster)?;
    let progress = progress::backup_callback("Restoring a backup");
    let restored = restore(&backup, successor, &progress)?;
    Ok((backup, restored))
}
