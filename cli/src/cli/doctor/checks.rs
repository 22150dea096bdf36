//! The checks of `seriatim doctor`. Each check evaluates previously collected cluster state, and makes no network
//! requests.

mod admission;
mod backups;
mod deployment;
mod provers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::ValueEnum;
use ledger::Party;
use proto::wire;
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::repository::RepositoryInspection;
use crate::cli::admin::membership_commands;

/// How long before its expiry a TLS certificate is due for renewal. Within this period, `seriatim doctor` reports the
/// certificate and `seriatim init` renews it. Running processes warn only during the second half.
pub(in crate::cli) const CERTIFICATE_RENEWAL_LEAD_TIME: Duration = Duration::from_secs(30 * 86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::cli) enum Check {
    /// Every node uses TLS
    Tls,
    /// One stolen key is not enough to move others' funds
    StolenKey,
    /// No TLS certificate expires within 30 days
    Certificates,
    /// A backup process is running, and its repository has a snapshot and every batch after it
    Backup,
    /// Every prover is healthy, and batches are attested within a minute and without gaps
    Attestation,
    /// Every voter is ready, and the cluster survives the loss of one
    FaultTolerance,
    /// History has a retention period
    Retention,
    /// No node reports any other health condition, and the newest protocol version is active
    Health,
    /// The archive has every pruned batch within its retention period, and pruning waits for it
    Archive,
    /// The offline copy of the backup key opens the repository
    OfflineKey,
    /// Every running prover could resume after the loss of its disk
    ProverRecovery,
    /// The ledger has the settings and node ids in deployment.toml
    Deployment,
}

pub(super) struct CheckInputs<'a> {
    pub(super) cluster_state: &'a ClusterState,
    /// The certificates on this machine, with their expiry. `None` marks an unusable certificate.
    pub(super) certificate_expiries: &'a [(String, Option<SystemTime>)],
    /// The number of voters in `deployment.toml`, or 0 if there is no deployment directory.
    pub(super) planned_voter_count: usize,
    pub(super) deployment: Option<&'a crate::cli::init::Deployment>,
    pub(super) repository_inspection: &'a RepositoryInspection,
    /// The path of the offline copy of the backup key, if available.
    pub(super) offline_backup_key_file: Option<&'a Path>,
    /// The prover and validator key files that a restore would use, with their public keys.
    pub(super) recovery_keys: &'a [(PathBuf, Party)],
    /// The id of the revocation list in the deployment's directory.
    pub(super) deployed_revocation_list: Option<&'a str>,
    pub(super) now: SystemTime,
}

pub(super) struct CheckResult {
    /// A summary of the observed state, which is shown whether or not the check passed.
    pub(super) summary: String,
    pub(super) findings: Vec<Finding>,
    /// Problems that do not fail the check.
    pub(super) advice: Vec<Finding>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) problem: String,
    pub(super) remedy: String,
}

impl CheckResult {
    fn new(summary: impl Into<String>) -> Self {
        Self { summary: summary.into(), findings: Vec::new(), advice: Vec::new() }
    }

    fn add_advice(&mut self, problem: impl Into<String>, remedy: impl Into<String>) {
        self.advice.push(Finding { problem: problem.into(), remedy: remedy.into() });
    }

    fn add_finding(&mut self, problem: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding { problem: problem.into(), remedy: remedy.into() });
    }
}

impl Check {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns whether passing `accepted` to `--accept` also allows this check to fail. Accepting the backup or
    /// attestation check extends to the checks that depend on backups or provers.
    pub(super) fn is_accepted_by(self, accepted: Self) -> bool {
        self == accepted
            || matches!(
                (accepted, self),
                (Self::Backup, Self::Archive | Self::OfflineKey) | (Self::Attestation, Self::ProverRecovery)
            )
    }

    pub(super) fn run(self, inputs: &CheckInputs<'_>) -> CheckResult {
        let mut outcome = match self {
            Self::Tls => check_tls(inputs),
            Self::StolenKey => check_stolen_key_tolerance(inputs.cluster_state),
            Self::Certificates => check_certificates(inputs),
            Self::Backup => backups::check_backup(inputs),
            Self::Attestation => provers::check_attestation(inputs.cluster_state),
            Self::FaultTolerance => check_fault_tolerance(inputs),
            Self::Retention => check_retention(inputs.cluster_state),
            Self::Health => check_health(inputs.cluster_state),
            Self::Archive => backups::check_archive(inputs),
            Self::OfflineKey => backups::check_offline_keys(inputs),
            Self::ProverRecovery => provers::check_prover_recovery(inputs),
            Self::Deployment => deployment::check_deployment(inputs),
        };
        self.add_health_condition_findings(inputs.cluster_state, &mut outcome);
        outcome
    }

    /// Returns the `seriatim doctor` check that reports the node health condition `name`. Returns `None` if a check
    /// already detects that problem by itself, to avoid a duplicate finding.
    fn for_health_condition(name: &str) -> Option<Self> {
        match name {
            "certificate_expiring" | "certificate_expired" | "revocation_list" | "archive_gap" => None,
            "archive_overdue" => Some(Self::Archive),
            // `proof_refuted` is deliberately omitted here, so that `--accept attestation` cannot hide a refuted proof.
            "proof_overdue" | "proof_gap" | "proof_inconclusive" | "pruning_held_back" => Some(Self::Attestation),
            _ => Some(Self::Health),
        }
    }

    /// Adds a finding to `outcome` for each node health condition that this check covers. A condition that several
    /// nodes report produces one finding.
    fn add_health_condition_findings(self, state: &ClusterState, outcome: &mut CheckResult) {
        let mut nodes_by_condition: BTreeMap<(&str, &str), Vec<String>> = BTreeMap::new();
        for status in state.statuses() {
            let conditions = status.health_details.iter().flat_map(|health| &health.conditions);
            for condition in conditions.filter(|condition| Self::for_health_condition(&condition.name) == Some(self)) {
                nodes_by_condition
                    .entry((&condition.name, &condition.message))
                    .or_default()
                    .push(status.node.to_string());
            }
        }
        for ((name, message), nodes) in nodes_by_condition {
            let noun = if nodes.len() == 1 { "node" } else { "nodes" };
            outcome.add_finding(format!("{noun} {}: {message}", nodes.join(", ")), condition_remedy(name));
        }
    }
}

fn condition_remedy(name: &str) -> String {
    format!("follow the remedy for `{}` in docs/operating/health.md", client::visible_text(name))
}

fn check_tls(inputs: &CheckInputs<'_>) -> CheckResult {
    let is_secured = |status: &wire::NodeStatus| certificate_expiry(status.health_details.as_ref()).is_some();
    // If any node uses TLS, the whole cluster does, because TLS and plaintext nodes cannot communicate.
    if inputs.cluster_state.statuses().any(is_secured) {
        let mut outcome = CheckResult::new("every connection uses TLS");
        admission::add_advice(inputs, &mut outcome);
        return outcome;
    }
    let mut outcome = CheckResult::new("connections are not secured");
    outcome.add_finding(
        "anybody who can reach a node can administer the cluster",
        "enable TLS (docs/operating/security.md)",
    );
    outcome
}

fn check_stolen_key_tolerance(state: &ClusterState) -> CheckResult {
    let settings = &state.governance.settings;
    let (governors, needed) = (&settings.governors, settings.stolen_keys_needed());
    let keys = if needed == 1 { "1 stolen key".to_owned() } else { format!("{needed} stolen keys") };
    let mut outcome = CheckResult::new(format!("an attacker needs {keys} to move others' funds"));
    if !settings.has_governors() {
        outcome.add_finding(
            "the ledger has no governors, so any node or operator key can change its settings",
            "run `seriatim init DIRECTORY --finish`, or follow docs/runbooks/governors.md",
        );
    } else if governors.required < 2 {
        outcome.add_finding(
            "a single governor can sign any change",
            "prepare `seriatim admin appoint-governors --required 2` (docs/runbooks/governors.md)",
        );
    }
    if settings.validators.required < 2 {
        outcome.add_finding(
            "a single node or validator key can certify a forged transaction",
            "run `seriatim admin require-certificates 2`, with --prepare if the ledger has governors",
        );
    }
    outcome
}

fn certificate_expiry(health: Option<&wire::HealthDetails>) -> Option<SystemTime> {
    Some(UNIX_EPOCH + Duration::from_millis(health?.certificate_expires_ms?))
}

fn check_certificates(inputs: &CheckInputs<'_>) -> CheckResult {
    const RENEWAL_REMEDY: &str =
        "repeat `seriatim init DIRECTORY` and deploy the result, or see docs/operating/security.md";
    let state = inputs.cluster_state;
    let nodes = state.statuses().map(|it| (format!("running node {}", it.node), it.health_details.as_ref()));
    let backups = backups::most_relevant_backup_report(state)
        .map(|it| ("the running backup process".to_owned(), it.health.as_ref()));
    let provers =
        provers::prover_reports(state).filter_map(|(name, it)| Some((format!("running {name}"), it?.health.as_ref())));
    let process_expiries = nodes
        .chain(backups)
        .chain(provers)
        .filter_map(|(owner, health)| Some((owner, Some(certificate_expiry(health)?))));
    let all_expiries: Vec<(String, Option<SystemTime>)> =
        process_expiries.chain(inputs.certificate_expiries.iter().cloned()).collect();
    let owners = |is_affected: &dyn Fn(Option<SystemTime>) -> bool| {
        let affected_certificates = all_expiries.iter().filter(|(_, expiry)| is_affected(*expiry));
        Some(affected_certificates.map(|(owner, _)| owner.as_str()).collect::<Vec<_>>().join(", "))
            .filter(|it| !it.is_empty())
    };
    let mut outcome = CheckResult::new(match all_expiries.iter().filter_map(|(_, expiry)| *expiry).min() {
        Some(first) => format!("the first certificate expires at {}", humantime::format_rfc3339_seconds(first)),
        None => "no certificate is in use".to_owned(),
    });
    if let Some(owners) = owners(&|expiry| expiry.is_some_and(|at| at < inputs.now + CERTIFICATE_RENEWAL_LEAD_TIME)) {
        outcome.add_finding(
            format!("the certificates of {owners} expire within 30 days, or have expired"),
            RENEWAL_REMEDY,
        );
    }
    if let Some(owners) = owners(&|expiry| expiry.is_none()) {
        outcome.add_finding(
            format!("in the directory, the certificates of {owners} are missing, expired or outdated"),
            RENEWAL_REMEDY,
        );
    }
    outcome
}

fn check_fault_tolerance(inputs: &CheckInputs<'_>) -> CheckResult {
    let state = inputs.cluster_state;
    let voters: Vec<_> = state.members.iter().filter(|member| member.is_voter).collect();
    let (count, ready) =
        (voters.len(), voters.iter().filter(|member| member.unavailability_reason().is_none()).count());
    let consequence = match ready.checked_sub(count / 2 + 1) {
        None => "which is no majority".to_owned(),
        Some(0) => "and the next failure stops the ledger".to_owned(),
        Some(spare) => format!("and the ledger survives the loss of {spare}"),
    };
    let mut outcome = CheckResult::new(format!("{ready} of {count} voters are ready, {consequence}"));
    for member in voters {
        if let Some(fault) = member.unavailability_reason() {
            let remedy = match member.status {
                Ok(_) => "follow the remedy under `health`, and start any unreachable nodes first",
                Err(_) => "start the node and read its log, or replace it (docs/runbooks/members.md)",
            };
            outcome.add_finding(format!("node {} {fault}", member.node_id), remedy);
        }
    }
    let expected_voters = inputs.planned_voter_count.max(3);
    if count < expected_voters {
        outcome.add_finding(
            format!("the cluster has only {count} of {expected_voters} voters"),
            "add nodes (docs/runbooks/members.md)",
        );
    }
    let members = state.members.iter().map(|member| (member.node_id, member.is_voter)).collect();
    let steps = membership_commands(&state.governance.settings, &members);
    if !steps.is_empty() && !state.governance.awaits_governors() {
        outcome.add_finding(
            "the members differ from the voters that the governors approved",
            format!("run {}", steps.join("; ")),
        );
    }
    outcome
}

fn check_retention(state: &ClusterState) -> CheckResult {
    if let Some(keep_ms) = state.governance.settings.keep_history_ms {
        return CheckResult::new(format!(
            "history is retained for {}",
            format_whole_seconds(Duration::from_millis(keep_ms))
        ));
    }
    let mut outcome = CheckResult::new("history is retained indefinitely");
    outcome.add_finding(
        "the disks of nodes and provers will eventually fill up",
        "run `seriatim admin keep-history 12h`, with --prepare if the ledger has governors (docs/runbooks/pruning.md)",
    );
    outcome
}

fn check_health(state: &ClusterState) -> CheckResult {
    let reporting_node_count = state.statuses().filter(|status| status.health_details.is_some()).count();
    let mut outcome = CheckResult::new(format!(
        "read the health conditions of {reporting_node_count} of {} nodes",
        state.members.len()
    ));
    for member in &state.members {
        match &member.status {
            Ok(status) if status.health_details.is_none() => {
                let problem = format!("node {} runs a release that does not report its conditions", member.node_id);
                outcome.add_finding(problem, "upgrade the node (docs/runbooks/upgrades.md)");
            }
            Ok(_) => {}
            Err(_) => {
                outcome.add_finding(format!("node {} could not be checked", member.node_id), "start or remove the node")
            }
        }
    }
    if let Some(newest) = state.available_protocol_upgrade() {
        outcome.add_finding(
            format!("the ledger uses protocol {}, but every node supports {newest}", state.governance.settings.protocol),
            "run `seriatim admin raise-protocol`, with --prepare if the ledger has governors (docs/runbooks/upgrades.md)",
        );
    }
    outcome
}

fn format_whole_seconds(time: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(time.as_secs()))
}
