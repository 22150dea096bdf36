//! The checks of the provers: whether they attest every batch, and whether they would survive the loss of their disks.

use std::time::Duration;

use ledger::identifier::canonical_bytes;
use proto::convert::batch_set_from_wire;
use proto::wire;

use super::{Check, CheckInputs, CheckResult, ClusterState, condition_remedy, format_whole_seconds};
use crate::cli::prover::REPORT_AGE_MAX;

/// The attestation lag above which the check fails. Provers normally attest a batch within seconds.
const ATTESTATION_LAG_MAX: Duration = Duration::from_secs(60);

/// The name of each registered prover, with its latest report if it is running.
pub(super) fn prover_reports(state: &ClusterState) -> impl Iterator<Item = (String, Option<&wire::ProverReport>)> {
    state.governance.settings.provers.keys.iter().map(|key| {
        let reports = state.statuses().flat_map(|status| &status.prover_reports);
        let latest = reports.filter(|report| report.key == canonical_bytes(key)).min_by_key(|report| report.age_ms);
        (
            format!("prover {key}"),
            latest.filter(|report| Duration::from_millis(report.age_ms) <= REPORT_AGE_MAX),
        )
    })
}

pub(super) fn check_attestation(state: &ClusterState) -> CheckResult {
    const START_PROVERS_REMEDY: &str = "start the provers, or read their logs (docs/runbooks/proof-alarms.md)";
    if state.governance.settings.provers.keys.is_empty() {
        let mut outcome = CheckResult::new("no batch is attested");
        outcome.add_finding(
            "the ledger has no prover",
            "start a prover, and register it with `seriatim admin add-prover`",
        );
        return outcome;
    }
    let newest = state.newest_status();
    let attested_batch = newest.and_then(|status| status.proofs.as_ref()).map_or(0, |proofs| proofs.attested_batch);
    let lag = Duration::from_millis(newest.map_or(0, |status| status.unattested_age_ms));
    let mut outcome =
        CheckResult::new(format!("attested up to batch {attested_batch}, with a lag of {}", format_whole_seconds(lag)));
    if attested_batch == 0 {
        outcome.add_finding("no batch has been attested yet", START_PROVERS_REMEDY);
    } else if lag > ATTESTATION_LAG_MAX {
        outcome.add_finding(
            format!("a batch has been waiting for attestation for {}", format_whole_seconds(lag)),
            START_PROVERS_REMEDY,
        );
    }
    // Check that the ledger tracks unproved batches (proof gaps), and list the gaps that the operator has acknowledged.
    // Other gaps are reported through the nodes' `proof_gap` health condition.
    match newest.and_then(|status| status.coverage.as_ref()).filter(|coverage| coverage.is_tracked) {
        None => outcome.add_finding(
            "gaps in the proofs cannot be detected before protocol 12",
            "upgrade the nodes, and raise the protocol (docs/runbooks/upgrades.md)",
        ),
        Some(coverage) if coverage.acknowledged.is_empty() => {}
        Some(coverage) => {
            outcome.summary += &format!("; acknowledged as unproved: {}", batch_set_from_wire(&coverage.acknowledged))
        }
    }
    for (prover, report) in prover_reports(state) {
        let Some(health) = report.and_then(|report| report.health.as_ref()) else {
            outcome.add_finding(
                format!("{prover} has not reported in the last {}", format_whole_seconds(REPORT_AGE_MAX)),
                "start the prover with release 0.5.0 or later, or remove an unused key with `seriatim admin remove-prover`",
            );
            continue;
        };
        for condition in health.conditions.iter().filter(|it| Check::for_health_condition(&it.name).is_some()) {
            outcome.add_finding(format!("{prover}: {}", condition.message), condition_remedy(&condition.name));
        }
    }
    outcome
}

pub(super) fn check_prover_recovery(inputs: &CheckInputs<'_>) -> CheckResult {
    let (state, mut outcome) = (inputs.cluster_state, check_recovery_sources(inputs.cluster_state));
    let contents = super::backups::repository_report_and_source(inputs).filter(|_| !state.pruned_batches().is_empty());
    for (prover, report) in prover_reports(state) {
        if report.zip(contents).is_some_and(|(report, (contents, _))| !contents.checkpoint_keys.contains(&report.key)) {
            outcome.add_advice(
                format!(
                    "the repository has no checkpoint of {prover}, so a recovery may have to replay the whole archive"
                ),
                "let the backup process reach the prover's --http-listen. Both need release 0.6.0 or later \
                 (docs/runbooks/archive.md#let-provers-recover)",
            );
        }
    }
    outcome
}

fn check_recovery_sources(state: &ClusterState) -> CheckResult {
    const RECOVERY_SOURCES_REMEDY: &str =
        "check the prover's --peers and --archive settings (docs/runbooks/archive.md#let-provers-recover)";
    if state.retains_all_history() {
        return CheckResult::new("a prover can replay every batch from the nodes");
    }
    let running_provers: Vec<_> =
        prover_reports(state).filter_map(|(prover, report)| Some((prover, report?))).collect();
    if running_provers.is_empty() {
        let mut outcome = CheckResult::new("no prover was checked");
        outcome.add_finding("no registered prover is running", "follow the remedy under `attestation`");
        return outcome;
    }
    let from_peer = running_provers.iter().filter(|(_, report)| report.reachable_peers > 0).count();
    let from_archive = running_provers.iter().filter(|(_, report)| report.can_replay_archive).count();
    let mut outcome = CheckResult::new(format!(
        "{from_peer} of {} running provers can recover from a peer, and {from_archive} from the archive",
        running_provers.len()
    ));
    for (prover, report) in running_provers {
        if !report.recovery_problems.is_empty() {
            outcome.add_finding(format!("{prover}: {}", report.recovery_problems.join("; ")), RECOVERY_SOURCES_REMEDY);
        } else if report.reachable_peers == 0 && !report.can_replay_archive {
            outcome.add_finding(
                format!("{prover} has neither a peer nor an archive, so it cannot resume if it loses its disk"),
                RECOVERY_SOURCES_REMEDY,
            );
        }
    }
    outcome
}
