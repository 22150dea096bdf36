//! `seriatim doctor`: checks that a cluster is ready for production.
//!
//! ```text
//! one node ─► ClusterState (health conditions, backup and prover reports, governance) ─┬─► one Outcome for each Check
//!                                      the repository, the offline key, certificates ──┘
//! ```
//!
//! Invariant: a check passes only on positive evidence. Information that cannot be read is reported as a finding.

mod state;
mod checks;
mod repository;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::endpoints::{Endpoints, command_error};
use super::init::{DeploymentDirectory, recovery_keys};
use checks::{CheckInputs, CheckResult};
use repository::RepositoryReader;

pub(super) use checks::{CERTIFICATE_RENEWAL_LEAD_TIME, Check};
pub(super) use state::ClusterState;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Check that a cluster is ready for production, and print the remedy for each finding
///
/// The command changes nothing. It needs an operator's TLS certificate, and a connection to any one node.
#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 0 every check has passed or is accepted, 1 a finding remains or the cluster could not be
checked.

Examples:
  seriatim doctor secrets/venue
  # after offline/ has been moved
  seriatim doctor secrets/venue --offline /media/vault/offline
  # a cluster that `seriatim init` did not create, whose backups run from cron
  seriatim doctor --endpoint a:7400 --tls-ca ca.crt --tls-certificate operator.crt \\
      --tls-key operator.key --accept backup")]
pub(super) struct DoctorArguments {
    /// Directory that `seriatim init` wrote. It supplies the endpoints, certificates and accepted findings
    #[arg(value_name = "DIRECTORY")]
    directory: Option<PathBuf>,
    /// The offline/ directory that `seriatim init` wrote, or the offline copy of the backup key [default:
    /// DIRECTORY/offline]
    #[arg(long, value_name = "PATH")]
    offline: Option<PathBuf>,
    /// Report the findings of this check, but do not fail because of them; repeat for several
    #[arg(long, value_enum, value_name = "CHECK", value_delimiter = ',')]
    accept: Vec<Check>,
    /// Repeat the checks until they pass, for at most this long
    #[arg(long, value_name = "TIME", value_parser = super::parsers::parse_duration, default_value = "0s")]
    timeout: Duration,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

pub(super) async fn run(arguments: DoctorArguments) -> anyhow::Result<ExitCode> {
    let DoctorArguments { directory, offline, accept, timeout, json, mut endpoints } = arguments;
    let directory = directory.as_deref().map(DeploymentDirectory::open).transpose()?;
    if let Some(directory) = &directory {
        endpoints = directory.endpoints(endpoints);
    }
    run_checks_with_offline_key(&endpoints, directory.as_ref(), offline, &accept, timeout, json).await
}

/// Repeats the production readiness checks until they pass or `timeout` expires, then prints the results.
pub(super) async fn run_checks(
    endpoints: &Endpoints,
    directory: Option<&DeploymentDirectory>,
    accept: &[Check],
    timeout: Duration,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    run_checks_with_offline_key(endpoints, directory, None, accept, timeout, as_json).await
}

async fn run_checks_with_offline_key(
    endpoints: &Endpoints,
    directory: Option<&DeploymentDirectory>,
    offline: Option<PathBuf>,
    accept: &[Check],
    timeout: Duration,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let mut accepted_checks = accept.to_vec();
    accepted_checks.extend(directory.into_iter().flat_map(|directory| directory.deployment.accepted_checks()));
    let mut certificates = directory.map(DeploymentDirectory::certificate_expiries).unwrap_or_default();
    let operator_expiry = endpoints.tls.identity()?.and_then(|identity| identity.expires());
    certificates.extend(operator_expiry.map(|expiry| ("this command".to_owned(), Some(expiry))));
    let recovery_keys = recovery_keys(directory, offline.as_deref());
    let offline_key = offline
        .map(|path| if path.is_dir() { path.join("backup.key") } else { path })
        .or_else(|| directory.map(DeploymentDirectory::offline_backup_key_path).filter(|file| file.exists()));
    let revocation_list = directory.and_then(DeploymentDirectory::newest_revocation_list_id);
    let mut reader = RepositoryReader::new(directory);
    let (started, mut last_reason) = (Instant::now(), String::new());
    let checklist = loop {
        // Read the cluster's state before listing the backup repository, so that the listing includes every batch that
        // the nodes report as backed up.
        let state = ClusterState::read(endpoints).await;
        let repository = reader.read().await;
        let checklist = state.map(|state| {
            let evidence = CheckInputs {
                cluster_state: &state,
                certificate_expiries: &certificates,
                planned_voter_count: directory.map_or(0, |directory| directory.deployment.node_ids.len()),
                deployment: directory.map(|directory| &directory.deployment),
                repository_inspection: &repository,
                offline_backup_key_file: offline_key.as_deref(),
                recovery_keys: &recovery_keys,
                deployed_revocation_list: revocation_list.as_deref(),
                now: SystemTime::now(),
            };
            Checklist::evaluate(&evidence, &accepted_checks)
        });
        let reason = match &checklist {
            Ok(checklist) if checklist.failed_checks().is_empty() => String::new(),
            Ok(checklist) => format!("these checks do not pass yet: {}", checklist.failed_checks().join(", ")),
            Err(problem) => problem.to_string(),
        };
        if reason.is_empty() || started.elapsed() >= timeout {
            break checklist.map_err(|problem| command_error(&problem, as_json))?;
        }
        if reason != last_reason {
            eprintln!("waiting: {reason}");
            last_reason = reason;
        }
        sleep(RETRY_PAUSE).await;
    };
    if as_json {
        println!("{:#}", checklist.json());
    } else {
        println!("{}", checklist.text());
        if let Some(reminder) = directory.and_then(DeploymentDirectory::offline_keys_reminder) {
            println!("\n{reminder}");
        }
    }
    Ok(if checklist.failed_checks().is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passed,
    RiskAccepted,
    Failed,
}

impl Verdict {
    const fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::RiskAccepted => "accepted",
            Self::Failed => "failed",
        }
    }
}

struct Checklist(Vec<(Check, Verdict, CheckResult)>);

impl Checklist {
    fn evaluate(inputs: &CheckInputs<'_>, accepted: &[Check]) -> Self {
        let run_check = |check: &Check| {
            let outcome = check.run(inputs);
            let verdict = match (outcome.findings.is_empty(), accepted.iter().any(|it| check.is_accepted_by(*it))) {
                (true, _) => Verdict::Passed,
                (false, true) => Verdict::RiskAccepted,
                (false, false) => Verdict::Failed,
            };
            (*check, verdict, outcome)
        };
        Self(<Check as clap::ValueEnum>::value_variants().iter().map(run_check).collect())
    }

    /// Returns the names of the checks that found a problem that the operator has not accepted.
    fn failed_checks(&self) -> Vec<String> {
        self.0.iter().filter(|(_, verdict, _)| *verdict == Verdict::Failed).map(|(check, ..)| check.name()).collect()
    }

    fn json(&self) -> serde_json::Value {
        let entry = |(check, verdict, outcome): &(Check, Verdict, CheckResult)| json!({ "check": check, "verdict": verdict.name(), "summary": outcome.summary, "findings": outcome.findings, "advice": outcome.advice });
        json!({ "ready": self.failed_checks().is_empty(), "checks": self.0.iter().map(entry).collect::<Vec<_>>() })
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        for (check, verdict, CheckResult { summary, findings, advice }) in &self.0 {
            let label = if *verdict == Verdict::Passed { "ok".to_owned() } else { verdict.name().to_uppercase() };
            lines.push(format!("{label:<9} {:<16} {summary}", check.name()));
            for (kind, finding) in findings.iter().map(|it| ("", it)).chain(advice.iter().map(|it| ("advice: ", it))) {
                lines.push(format!("          * {kind}{}", client::visible_text(&finding.problem)));
                lines.push(format!("            What to do: {}", finding.remedy));
            }
        }
        let has_accepted = self.0.iter().any(|(_, verdict, _)| *verdict == Verdict::RiskAccepted);
        let verdict = match self.failed_checks().as_slice() {
            [] if has_accepted => "The cluster is ready for production, with the accepted findings.".to_owned(),
            [] => "The cluster is ready for production.".to_owned(),
            names => {
                lines.push("\nTo take a risk deliberately, add `--accept CHECK` to `seriatim doctor`.".to_owned());
                format!("The cluster is NOT ready for production. Fix the findings of: {}.", names.join(", "))
            }
        };
        lines.insert(0, verdict + "\n");
        lines.join("\n")
    }
}
