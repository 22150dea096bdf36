//! `--prepare FILE`: writes a configuration change to a file for the governors to sign. If the file already contains an
//! unsigned change, the two are combined.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use client::Client;
use ledger::LogTime;
use ledger::governance::{ChangeFault, GovernanceStatus, GovernedChange};
use proto::Problem;
use proto::convert::Cluster;
use seams::saturating;
use service::settings::MemberList;

use super::edit::{SettingsEdit, admit_node, remove_node};
use super::file::ChangeFile;
use super::nodes::{GovernanceAndMembership, check_validator_availability, fetch_node_key};
use super::{refusal_error, risks};
use crate::cli::endpoints::Endpoints;
use crate::cli::text::CommandOutput;

/// The options of every command whose change governors have to sign.
#[derive(Debug, Args)]
pub(in crate::cli::admin) struct PrepareOptions {
    /// Write the change to this file for the governors to sign, instead of applying it. If the file already contains an
    /// unsigned change, the two are combined
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli::admin) prepare: Option<PathBuf>,
    /// Prepare the change even if settlement would stop because too few validators are running
    #[arg(long, requires = "prepare")]
    pub(in crate::cli::admin) allow_stop: bool,
}

pub(in crate::cli::admin) async fn prepare_change_file(
    endpoints: &Endpoints,
    path: &Path,
    allow_stop: bool,
    mut edit: SettingsEdit,
) -> Result<CommandOutput, Problem> {
    let existing_file = ChangeFile::read_if_present(path)?;
    let GovernanceAndMembership { status, cluster, client } = &GovernanceAndMembership::read(endpoints).await?;
    if matches!(edit, SettingsEdit::MakePrivate) && matches!(endpoints.tls.identity(), Ok(None)) {
        eprintln!(
            "warning: a private ledger needs TLS. Restart the cluster with certificates first, or `admin submit` will reject this change"
        );
    }
    let mut change = match &existing_file {
        Some(file) => {
            file.signed_change.change.check_binding(status).map_err(|fault| {
                refusal_error(format!(
                    "{} contains an earlier change that does not apply to the current ledger: delete the file, \
                     or choose another file ({fault})",
                    path.display()
                ))
            })?;
            file.signed_change.change.clone()
        }
        None if status.awaits_governors() && !matches!(edit, SettingsEdit::ApproveRestore(_)) => {
            return Err(refusal_error(
                "a restore is awaiting the governors' approval: start the change file with `seriatim admin \
                 approve-restore`",
            ));
        }
        None => GovernedChange::prepare(status, now()),
    };
    if let SettingsEdit::AdmitNode { node, address, key, .. } = &mut edit {
        let approved_key = change.before.voters.get(node).copied();
        *key = Some(match approved_key {
            Some(approved_key) => key.unwrap_or(approved_key),
            None => fetch_node_key(endpoints, cluster, *node, address.as_deref(), *key).await?,
        });
    }
    if let SettingsEdit::ApproveRestore(joining) = &edit {
        add_restore_approval_to_change(endpoints, status, cluster, joining, &mut change).await?;
    }
    edit.apply(&mut change)?;
    if let Some(file) = existing_file {
        if file.signed_change.change == change {
            eprintln!(
                "Nothing was added to {}, because the file or the ledger already contains this change.",
                path.display()
            );
            return Ok(file.to_command_output(path));
        }
        if !file.signed_change.signatures.is_empty() {
            let reason = "is already signed and cannot be extended: submit it first, or delete it and start again";
            return Err(refusal_error(format!("{} {reason}", path.display())));
        }
    }
    validate_change(cluster, &change, &edit)?;
    validate_on_node(client, &change).await?;
    if !allow_stop {
        check_validator_availability(endpoints, cluster, &change).await?;
    }
    let file = ChangeFile { ledger_name: cluster.name.clone(), signed_change: change.unsigned() };
    file.write(path)?;
    Ok(file.to_command_output(path))
}

/// Asks a node to validate the change, because only nodes know which node ids have been used. The change is submitted
/// without signatures, so it cannot take effect. This works because a node validates the content before the signatures.
async fn validate_on_node(client: &Client, change: &GovernedChange) -> Result<(), Problem> {
    let not_allowed = ChangeFault::NotAllowed(String::new()).to_string();
    match client.submit_change(&change.clone().unsigned()).await {
        Err(problem) if problem.message.contains(&not_allowed) => Err(problem),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the wall-clock time with which a prepared change is dated. Trust files use that time to order changes across
/// a restore.
fn now() -> LogTime {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    LogTime::from_unix_millis(saturating::millis(since_epoch))
}

/// Edits `change` to replace the lost cluster's nodes with the restored node and the `joining` nodes.
///
/// The old nodes are removed and the new nodes admitted in one step, because removing the old nodes alone could leave
/// too few validator keys.
async fn add_restore_approval_to_change(
    endpoints: &Endpoints,
    status: &GovernanceStatus,
    cluster: &Cluster,
    joining: &MemberList,
    change: &mut GovernedChange,
) -> Result<(), Problem> {
    if !status.awaits_governors() {
        return Err(refusal_error(
            "no restore is awaiting approval on this node: check that --endpoint points to the restored node",
        ));
    }
    let GovernedChange { before, after, .. } = change;
    for node in before.voters.keys() {
        remove_node(*node, before, after)?;
    }
    for member in &cluster.members {
        let key = fetch_node_key(endpoints, cluster, member.node, None, None).await?;
        admit_node(member.node, key, before, after)?;
    }
    for (node, address) in joining.iter() {
        let key = fetch_node_key(endpoints, cluster, node, Some(address.as_str()), None).await?;
        admit_node(node, key, before, after)?;
    }
    let (required, available) = (after.validators.required, after.validators.keys.len());
    if available < usize::from(required) {
        return Err(refusal_error(format!(
            "the ledger requires {required} validator keys, but only {available} would remain without the lost \
             nodes: start the other new nodes, and list them with --join ID=HOST:PORT,…"
        )));
    }
    Ok(())
}

/// Validates a prepared configuration change before the governors review it. Fails if the ledger would refuse the
/// change, or if the change is an obvious mistake.
fn validate_change(cluster: &Cluster, change: &GovernedChange, edit: &SettingsEdit) -> Result<(), Problem> {
    let GovernedChange { before, after, .. } = change;
    if !after.has_governors() {
        return Err(refusal_error(
            "this ledger has no governors: omit --prepare, or start the change file with `seriatim admin \
             appoint-governors`",
        ));
    }
    if before == after && !matches!(edit, SettingsEdit::InvalidatePreparedChanges) {
        return Err(refusal_error(if matches!(edit, SettingsEdit::AdmitNode { .. }) {
            "the change would have no effect, because the governors have already admitted this node: omit \
             --prepare"
        } else {
            "the change would have no effect, because the ledger already has these settings"
        }));
    }
    let is_still_joining =
        |member: &&proto::convert::Member| !member.voter || !before.voters.contains_key(&member.node);
    if let Some(member) = cluster.members.iter().find(is_still_joining).filter(|_| !before.has_governors()) {
        return Err(refusal_error(format!(
            "node {} is not a voter yet, or has no key in `seriatim admin members`: finish adding the node, or \
             remove it first",
            member.node
        )));
    }
    let shared_before = risks::reused_governor_keys(before);
    if let Some(key) = risks::reused_governor_keys(after).into_iter().find(|key| !shared_before.contains(key)) {
        return Err(refusal_error(format!(
            "a governor cannot share the key {key} with a node, validator or prover: create a separate key with \
             `seriatim key FILE`"
        )));
    }
    change.check_form().map_err(refusal_error)
}
