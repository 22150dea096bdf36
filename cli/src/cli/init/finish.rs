//! `seriatim init --finish`: applies a deployment's ledger settings to its running cluster.
//!
//! Each run reads the ledger's settings and performs only the remaining steps. Once the ledger has governors, the
//! command no longer changes the ledger.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use ::node::api::diagnostics::duration_to_millis;
use anyhow::{bail, ensure};
use client::Key;
use ledger::Party;
use ledger::governance::GovernedSettings;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::deployment::{DeploymentDirectory, Platform, VALIDATOR_KEY_FILE};
use crate::cli::admin::{
    AppointmentStatus, appoint_first_governors, configure_provers, configure_validators, count_available_validators,
};
use crate::cli::doctor::{self, ClusterState};
use crate::cli::endpoints::{AdminConnection, Endpoints, WAIT_MESSAGE_DELAY, command_error};

const GOVERNOR_APPOINTMENT_FILE: &str = "appoint.txt";
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long the final checks may take to pass: enough for the first backup and attestations of a new ledger.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(
    mut directory: DeploymentDirectory,
    overrides: Endpoints,
    timeout: Duration,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let endpoints = directory.endpoints(overrides);
    let setup =
        ClusterSetup { directory: &directory, endpoints: &endpoints, deadline: Instant::now() + timeout, as_json };
    let state = setup.wait_for(|state| setup.membership_wait_reason(state)).await?;
    let appointment = if state.governance.settings.has_governors() {
        setup.check_governors(&state)?;
        AppointmentStatus::InEffect
    } else {
        setup.activate_newest_protocol(&state).await?;
        setup.configure(&state.governance.settings).await?;
        setup.require_certificates_and_appoint_governors().await?
    };
    if let Ok(state) = ClusterState::read(&endpoints).await {
        for (difference, command) in setup.setting_mismatches_with_remedies(&state.governance.settings)? {
            eprintln!(
                "warning: {difference}. Run `seriatim admin {command}`, with --prepare if the ledger has governors"
            );
        }
    }
    if !directory.deployment.is_formed {
        directory.mark_cluster_formed()?;
    }
    let AppointmentStatus::AwaitingSignatures { missing_count: missing, fingerprint } = appointment else {
        return doctor::run_checks(&endpoints, Some(&directory), &[], timeout.min(CHECK_TIMEOUT), as_json).await;
    };
    let sign =
        format!("seriatim admin sign {} --key-file GOVERNOR.key", directory.quoted_path(GOVERNOR_APPOINTMENT_FILE));
    let repeat = format!("seriatim init {} --finish", directory.quoted_path(""));
    if as_json {
        let file = directory.path(GOVERNOR_APPOINTMENT_FILE);
        let waiting_status = json!({
            "ready": false, "signatures_missing": missing, "file": file, "fingerprint": fingerprint, "next": [sign, repeat],
        });
        println!("{waiting_status:#}");
    } else {
        println!(
            "The setup is waiting for the governors. Signatures still needed: {missing}.\n\
             Until they have signed, one stolen key is enough to move anybody's funds.\n\n\
             Send the file to each governor in turn. The governor confirms its line `Change: {fingerprint}` with you, \
             and signs offline:\n  {sign}\n\
             Put the signed file back in the same place, and run:\n  {repeat}"
        );
    }
    Ok(ExitCode::FAILURE)
}

struct ClusterSetup<'a> {
    directory: &'a DeploymentDirectory,
    endpoints: &'a Endpoints,
    deadline: Instant,
    as_json: bool,
}

impl ClusterSetup<'_> {
    /// Polls the cluster's state until `reason_to_wait` returns `None`.
    async fn wait_for(&self, reason_to_wait: impl Fn(&ClusterState) -> Option<String>) -> anyhow::Result<ClusterState> {
        let (started, mut last_reason) = (Instant::now(), String::new());
        loop {
            let reason = match ClusterState::read(self.endpoints).await {
                Ok(state) => match reason_to_wait(&state) {
                    None => return Ok(state),
                    Some(reason) => reason,
                },
                Err(problem) if is_transient(&problem) => problem.to_string(),
                Err(problem) => return Err(self.to_error(&problem)),
            };
            if Instant::now() >= self.deadline {
                let message = format!("the cluster is not ready for the setup: {reason}");
                if self.as_json {
                    println!("{}", json::problem(&Problem::new(ProblemKind::Timeout, message.clone())));
                }
                bail!(
                    "{message}\n  What to do: check that the cluster is running and reachable at {}, and read the \
                     nodes' logs. Then repeat this command",
                    self.endpoints.addresses.join(",")
                );
            }
            if reason != last_reason && started.elapsed() >= WAIT_MESSAGE_DELAY {
                eprintln!("waiting: {reason}");
                last_reason = reason;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns why the setup must still wait for the cluster's members, because governors have to approve the complete
    /// set of voters. Returns `None` if exactly the planned voters are members and all are ready, or if governors
    /// already exist.
    fn membership_wait_reason(&self, state: &ClusterState) -> Option<String> {
        let settings = &state.governance.settings;
        if settings.has_governors() {
            return None;
        }
        let planned_node_ids: BTreeSet<u64> = self.directory.deployment.node_ids.iter().copied().collect();
        if let Some(node) = planned_node_ids.iter().find(|node| !settings.voters.contains_key(node)) {
            return Some(format!("node {node} has not joined the cluster"));
        }
        if let Some(node) =
            state.members.iter().map(|member| member.node_id).find(|node| !planned_node_ids.contains(node))
        {
            return Some(format!(
                "node {node} is a member, but is not in deployment.toml: remove it, or use --node-ids"
            ));
        }
        state
            .members
            .iter()
            .find_map(|member| Some(format!("node {} {}", member.node_id, member.unavailability_reason()?)))
    }

    /// Fails if the ledger's first governors differ from those in `deployment.toml`. Later changes are accepted,
    /// because the governors signed them.
    fn check_governors(&self, state: &ClusterState) -> anyhow::Result<()> {
        let (governance, deployment) = (&state.governance, &self.directory.deployment);
        ensure!(
            governance.changes > 1 || deployment.governors()?.is_none_or(|it| it == governance.settings.governors),
            "the ledger has other governors than deployment.toml lists. Compare them with `seriatim admin status`. If \
             you did not appoint them, do not use this ledger. Otherwise, pass their keys to `seriatim init --governors`"
        );
        ensure!(
            governance.settings.is_private || !deployment.private,
            "the ledger is not private, and now needs its governors for that: prepare `seriatim admin make-private`"
        );
        Ok(())
    }

    /// Activates the newest protocol version on a new cluster. A new cluster normally does this automatically, but not
    /// if it took too long to form.
    async fn activate_newest_protocol(&self, state: &ClusterState) -> anyhow::Result<()> {
        // On an existing cluster, raising the version is an upgrade step that the operator must decide to take.
        if self.directory.deployment.is_formed || state.available_protocol_upgrade().is_none() {
            return Ok(());
        }
        let send =
            |mut admin: AdminConnection| async move { admin.raise_protocol(wire::RaiseProtocolRequest {}).await };
        self.print_response(self.endpoints.request(send).await)
    }

    /// Registers the validator and prover keys, and applies the pruning and privacy settings. This must happen before
    /// governors are appointed, while the changes need no governor signatures.
    async fn configure(&self, settings: &GovernedSettings) -> anyhow::Result<()> {
        let (deployment, endpoints) = (&self.directory.deployment, self.endpoints);
        let wire_key = |key: Party| key.as_bytes().to_vec().into();
        let validator = Key::load(&self.directory.path(VALIDATOR_KEY_FILE))?.party();
        // Register the validator key, except in a Debian package deployment, which runs no separate validators.
        if deployment.platform != Platform::Package && !settings.validators.keys.contains(&validator) {
            let request = wire::ConfigureValidatorsRequest { add: vec![wire_key(validator)], ..Default::default() };
            self.print_response(configure_validators(endpoints, request).await)?;
        }
        let add: Vec<_> = self.unregistered_provers(settings)?.into_iter().map(wire_key).collect();
        if !add.is_empty() {
            let request = wire::ConfigureProversRequest { add, ..Default::default() };
            self.print_response(configure_provers(endpoints, request).await)?;
        }
        // Make pruning wait for the archive before setting a retention period, so that no unarchived batch is pruned.
        if deployment.has_archive() && !settings.waits_for_archive {
            let request = wire::PruneUnarchivedRequest { is_allowed: false };
            let send = |mut admin: AdminConnection| async move { admin.prune_unarchived(request).await };
            self.print_response(endpoints.request(send).await)?;
        }
        // Set the history retention period, but never shorten an existing period, because pruning cannot be undone.
        let keep_ms = deployment.history_retention()?.map(duration_to_millis);
        let is_longer = |current| keep_ms.is_none_or(|planned| planned > current);
        if keep_ms != settings.keep_history_ms && settings.keep_history_ms.is_none_or(is_longer) {
            let request = wire::KeepHistoryRequest { keep_ms };
            let send = |mut admin: AdminConnection| async move { admin.keep_history(request).await };
            self.print_response(endpoints.request(send).await)?;
        }
        if deployment.private && !settings.is_private {
            let request = wire::MakePrivateRequest { is_confirmed: true };
            let send = |mut admin: AdminConnection| async move { admin.make_private(request).await };
            self.print_response(endpoints.request(send).await)?;
        }
        Ok(())
    }

    fn unregistered_provers(&self, settings: &GovernedSettings) -> anyhow::Result<Vec<Party>> {
        let files = self.directory.deployment.prover_key_files_and_hosts().into_iter();
        let keys: Vec<Key> = files.map(|(file, _)| Key::load(&self.directory.path(file))).collect::<Result<_, _>>()?;
        Ok(keys.iter().map(Key::party).filter(|key| !settings.provers.keys.contains(key)).collect())
    }

    /// Lists the ledger's remaining differences from the deployment, each with the `admin` command that resolves it.
    fn setting_mismatches_with_remedies(
        &self,
        settings: &GovernedSettings,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let (deployment, provers) = (&self.directory.deployment, self.unregistered_provers(settings)?);
        let mut differences: Vec<_> =
            provers.iter().map(|key| ("a prover is not registered", format!("add-prover {key}"))).collect();
        if settings.keep_history_ms != deployment.history_retention()?.map(duration_to_millis) {
            differences.push(("the ledger's retention period differs from deployment.toml", "keep-history".to_owned()));
        }
        if deployment.has_archive() && !settings.waits_for_archive {
            differences.push(("pruning does not wait for the archive", "prune-unarchived deny".to_owned()));
        }
        if deployment.backups.is_none() && settings.waits_for_archive {
            differences
                .push(("pruning waits for an archive, but there are no backups", "prune-unarchived allow".to_owned()));
        }
        Ok(differences)
    }

    /// Waits until every node reaches enough validators, then raises the required number of certificates and appoints
    /// the governors.
    async fn require_certificates_and_appoint_governors(&self) -> anyhow::Result<AppointmentStatus> {
        let deployment = &self.directory.deployment;
        let required_certificates = deployment.certificates_required;
        let state = self
            .wait_for(|state| {
                self.membership_wait_reason(state).or_else(|| certificate_shortfall(state, required_certificates))
            })
            .await?;
        let current = state.governance.settings.validators.required;
        if let Some(governors) = deployment.governors()? {
            let file = self.directory.path(GOVERNOR_APPOINTMENT_FILE);
            let appointment_result = appoint_first_governors(
                self.endpoints,
                &state.governance,
                &file,
                &governors,
                required_certificates.max(current),
            )
            .await;
            let appointment = appointment_result.map_err(|problem| self.to_error(&problem))?;
            if appointment == AppointmentStatus::InEffect {
                eprintln!("the governors are appointed");
            }
            return Ok(appointment);
        }
        if current < required_certificates {
            let request =
                wire::ConfigureValidatorsRequest { required: required_certificates.into(), ..Default::default() };
            self.print_response(configure_validators(self.endpoints, request).await)?;
        }
        Ok(AppointmentStatus::InEffect)
    }

    fn print_response(&self, response: Result<wire::AdminResponse, Problem>) -> anyhow::Result<()> {
        eprintln!("{}", client::visible_text(&response.map_err(|problem| self.to_error(&problem))?.message));
        Ok(())
    }

    fn to_error(&self, problem: &Problem) -> anyhow::Error {
        let error = command_error(problem, self.as_json);
        // Omit the generic advice for errors about the governors' appointment file, because their messages already
        // explain the fix.
        let has_remedy = [ProblemKind::BadRequest, ProblemKind::MembershipUnsafe].contains(&problem.kind);
        if has_remedy { anyhow::anyhow!("{}", problem.message) } else { error }
    }
}

/// Whether the error may be caused by a cluster that is still starting, and is therefore worth retrying.
fn is_transient(problem: &Problem) -> bool {
    let is_refused = problem.kind == ProblemKind::CertificateRefused || client::LedgerMismatch::of(problem).is_some();
    (problem.retry() != Retry::Never || problem.kind == ProblemKind::NotInitialized) && !is_refused
}

/// Describes the first node that cannot obtain `required` validator certificates, if there is one.
fn certificate_shortfall(state: &ClusterState, required: u16) -> Option<String> {
    let settings = &state.governance.settings;
    state.statuses().find_map(|status| {
        let known_validators = status.validators.as_ref().map_or(&[][..], |set| &set.known);
        let available_count =
            count_available_validators(settings.voters.get(&status.node), known_validators, &settings.validators);
        (available_count < usize::from(required)).then(|| {
            format!(
                "node {} reaches only {available_count} of the {required} validator keys that it needs",
                status.node
            )
        })
    })
}
