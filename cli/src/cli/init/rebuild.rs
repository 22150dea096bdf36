//! `seriatim init --rebuild`: recovers a lost deployment directory from the copies in `offline/`, then updates it from
//! the running cluster's state.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use ::backup::Repository;
use anyhow::{Context, ensure};
use ledger::Party;
use ledger::governance::GovernedSettings;
use proto::wire;

use super::deployment::{
    BACKUP_KEY_FILE, Deployment, DeploymentDirectory, OFFLINE_BACKUP_KEY_FILE, Platform, RETAIN_EVERYTHING,
    SECOND_PROVER_KEY_FILE, VALIDATOR_KEY_FILE,
};
use super::options::DeploymentOptions;
use super::{offline, secrets};
use crate::cli::doctor::ClusterState;
use crate::cli::endpoints::{AdminConnection, Endpoints};

/// The file whose presence marks an unfinished `seriatim init --rebuild`. It prevents `init` from mistaking the
/// directory for an interrupted first run and creating a new ledger.
pub(super) const REBUILD_MARKER_FILE: &str = "secrets/rebuilding";

/// Restores the keys and the operator's settings. `deployment.toml` is not written yet, so a failed run can be
/// repeated.
pub(super) fn rebuild_from_offline(
    path: &Path,
    options: &DeploymentOptions,
    now: SystemTime,
) -> anyhow::Result<DeploymentDirectory> {
    ensure!(
        path.join(OFFLINE_BACKUP_KEY_FILE).exists(),
        "{} is missing: copy the deployment's offline/ directory into {}",
        path.join(OFFLINE_BACKUP_KEY_FILE).display(),
        path.display()
    );
    let deployment = match Deployment::read(&path.join(offline::OFFLINE_COPIES_DIRECTORY))? {
        Some(copy) => copy,
        None => options.reconstruct_legacy_deployment(now).context(
            "release 0.4.0 stored no settings in offline/, so repeat the options of the first `seriatim init`, with the \
             ledger's full name in --name",
        )?,
    };
    let deployment = Deployment { is_formed: true, initialize_until: None, ..deployment };
    let directory = DeploymentDirectory::create(path, deployment, false)?;
    directory.restrict_access()?;
    directory.write(REBUILD_MARKER_FILE, "")?;
    offline::restore_from_offline(&directory)?;
    let deployed_key_files = directory.deployment.signing_key_files();
    for file in &deployed_key_files {
        ensure!(
            directory.path(file).exists(),
            "offline/ has no copy of {0}: copy the deployed key there from its host, volume or secret. If it is lost, run \
             `seriatim key {1}`, and register the new key (docs/runbooks/key-rotation.md)",
            directory.path(file).display(),
            directory.quoted_path(file)
        );
    }
    // Generate the keys that are still missing. This is safe because every key in use has been restored above.
    secrets::ensure_keys(&directory, None)?;
    Ok(directory)
}

/// Updates the deployment with the running cluster's members and ledger settings, which may have changed since
/// `offline/` was written. Returns warnings.
pub(super) async fn sync_from_cluster(
    directory: &mut DeploymentDirectory,
    overrides: Endpoints,
) -> anyhow::Result<Vec<String>> {
    secrets::ensure_certificates(directory, false, SystemTime::now())?;
    let endpoints = directory.endpoints(overrides);
    let unreachable_message =
        "the cluster cannot be read. Pass a node's address with --endpoint, or --cluster-lost if no node is left";
    let state = ClusterState::read(&endpoints).await.context(unreachable_message)?;
    let send = |mut admin: AdminConnection| async move { admin.get_cluster_status(wire::GetStatusRequest {}).await };
    let members =
        endpoints.request(send).await.context(unreachable_message)?.members.into_iter().filter_map(|it| it.member);
    assign_voters_to_hosts(
        &mut directory.deployment,
        members.filter(|it| it.voter).map(|it| (it.node, it.address)).collect(),
    )?;
    let settings = &state.governance.settings;
    import_ledger_settings(&mut directory.deployment, settings)?;
    let report = state.statuses().filter_map(|status| status.backup.as_ref()).min_by_key(|report| report.age_ms);
    if let Some(repository) = report.and_then(|report| report.repository.as_ref()) {
        ensure!(
            Repository::is_matching_key(Some(&directory.path(BACKUP_KEY_FILE)), &repository.key_check)?,
            "{OFFLINE_BACKUP_KEY_FILE} does not open the cluster's backups: start again with the newest copy of offline/, or \
             copy the backup process's key to {}",
            directory.path(BACKUP_KEY_FILE).display()
        );
        offline::record_backup_key(directory)?;
        if repository.is_archive {
            directory.deployment.keep_log = Some(repository.keep_log_ms.map_or("forever".to_owned(), format_period));
        }
    }
    let mut warnings = Vec::new();
    for file in directory.deployment.signing_key_files() {
        let registered_quorum = if file == VALIDATOR_KEY_FILE { &settings.validators } else { &settings.provers };
        if !registered_quorum.keys.contains(&client::Key::load(&directory.path(file))?.party()) {
            warnings.push(format!(
                "the ledger does not list {file}. Before you deploy, register it, or replace it with the deployed key and \
                 repeat `seriatim init`"
            ));
        }
    }
    if settings.provers.keys.len() > 1 && !directory.deployment.second_prover {
        warnings.push(format!(
            "the ledger has several provers, but offline/ describes one. If `seriatim init` added the second, copy its key to \
             {SECOND_PROVER_KEY_FILE}, and pass --second-prover before you deploy"
        ));
    }
    Ok(warnings)
}

/// Assigns the voters, given by id and address, to their containers, pods or hosts.
pub(super) fn assign_voters_to_hosts(
    deployment: &mut Deployment,
    mut voters: BTreeMap<u64, String>,
) -> anyhow::Result<()> {
    ensure!(
        [3, 5].contains(&voters.len()),
        "the cluster has {} voters instead of 3 or 5: finish the membership change, or pass --cluster-lost to use the \
         node ids in offline/",
        voters.len()
    );
    if deployment.node_ids.len() == voters.len() && deployment.node_ids.iter().all(|id| voters.contains_key(id)) {
        return Ok(());
    }
    voters.values_mut().for_each(|address| address.truncate(address.rfind(':').unwrap_or(address.len())));
    deployment.set_node_ids(voters.keys().copied().collect());
    let mut hosts = deployment.node_hosts();
    hosts.resize(voters.len(), String::new());
    // Leave existing hosts at their positions in the host list, and fill only vacant positions with new hosts. The
    // position determines where the provers and backups run.
    let mut newcomers = voters.iter().filter(|(_, host)| !hosts.contains(host));
    let is_package = deployment.platform == Platform::Package;
    let mut slots = Vec::new();
    for host in &hosts {
        let voter = voters.iter().find(|(_, it)| *it == host).or_else(|| newcomers.next().filter(|_| is_package));
        let (id, host) =
            voter.with_context(|| format!("no voter has the address {host}: check `seriatim admin members`"))?;
        slots.push((*id, host.clone()));
    }
    let (ids, hosts) = slots.into_iter().unzip();
    (deployment.node_ids, deployment.hosts) = (ids, if is_package { hosts } else { Vec::new() });
    Ok(())
}

fn import_ledger_settings(deployment: &mut Deployment, settings: &GovernedSettings) -> anyhow::Result<()> {
    deployment.private |= settings.is_private;
    // Import the retention period only if the ledger has been configured. Before `init --finish`, it has neither a
    // retention period nor governors.
    let is_set = settings.has_governors() || settings.keep_history_ms.is_some();
    if is_set && deployment.history_retention()? != settings.keep_history_ms.map(Duration::from_millis) {
        deployment.keep_history = settings.keep_history_ms.map_or(RETAIN_EVERYTHING.to_owned(), format_period);
    }
    let with_ledger_governors = Deployment {
        governors: settings.governors.keys.iter().map(Party::to_string).collect(),
        governors_required: settings.governors.required,
        certificates_required: settings.validators.required.min(2),
        ..deployment.clone()
    };
    // Import the ledger's governors only if their keys and threshold pass the validation of `init`. The governors may
    // since have chosen a quorum that `init` does not support.
    if settings.has_governors() && with_ledger_governors.governors().is_ok() {
        *deployment = with_ledger_governors;
    }
    Ok(())
}

/// Formats a duration so that the `init` options accept it, by writing a final `m` as `min`.
fn format_period(milliseconds: u64) -> String {
    let text = humantime::format_duration(Duration::from_millis(milliseconds)).to_string();
    if text.ends_with('m') { format!("{text}in") } else { text }
}
