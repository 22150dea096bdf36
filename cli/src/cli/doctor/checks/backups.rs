//! Checks that the backup repository supports a restore and a full audit, and that the offline copy of the backup key
//! decrypts it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ::backup::Repository;
use ::node::api::diagnostics::BACKUP_REPORT_AGE_MAX;
use ledger::coverage::BatchSet;
use proto::convert::batch_set_from_wire;
use proto::wire;

use super::{Check, CheckInputs, CheckResult, ClusterState, condition_remedy, format_whole_seconds};
use crate::cli::doctor::repository::RepositoryInspection;

const START_BACKUP_REMEDY: &str =
    "start the backup container, pod or unit, or read its log (docs/runbooks/backup-and-restore.md)";
/// The age of a part's last verification above which `doctor` advises. It is the default retention of snapshots, from
/// which the log can be repaired.
const SCRUB_AGE_MAX: Duration = Duration::from_secs(30 * 86_400);
/// The conditions of the backup process that the `archive` check reports as advice.
const ARCHIVE_ADVICE: [&str; 2] = ["not_the_archive", "retention_unconfirmed"];
const FIX_BACKUP_REMEDY: &str = "follow the remedy under `backup`";

/// Selects the most relevant of the backup reports that the nodes hold. Reports are ranked by whether the backup
/// process is running, then by whether its repository is the archive, and then by how recent the backup is.
pub(super) fn most_relevant_backup_report(state: &ClusterState) -> Option<&wire::BackupReport> {
    state.statuses().filter_map(|status| status.backup.as_ref()).max_by_key(|report| {
        let is_archive = report.repository.as_ref().is_some_and(|repository| repository.is_archive);
        (is_running(report), is_archive, report.complete_until_ms, std::cmp::Reverse(report.age_ms))
    })
}

fn is_recent(report: &wire::BackupReport) -> bool {
    Duration::from_millis(report.age_ms) <= BACKUP_REPORT_AGE_MAX
}

fn is_running(report: &wire::BackupReport) -> bool {
    report.health.is_some() && is_recent(report)
}

/// Returns the repository's current contents, and a label for the source of that information.
pub(super) fn repository_report_and_source<'a>(
    inputs: &CheckInputs<'a>,
) -> Option<(&'a wire::RepositoryReport, &'static str)> {
    match inputs.repository_inspection {
        RepositoryInspection::Readable(contents) => Some((contents, "read from the repository")),
        RepositoryInspection::Unusable(_) => None,
        RepositoryInspection::Inaccessible => {
            let report = most_relevant_backup_report(inputs.cluster_state).filter(|report| is_recent(report))?;
            Some((report.repository.as_ref()?, "reported by the backup process"))
        }
    }
}

pub(super) fn check_backup(inputs: &CheckInputs<'_>) -> CheckResult {
    let report = most_relevant_backup_report(inputs.cluster_state);
    let mut outcome = CheckResult::new(match report.filter(|report| report.complete_until_ms > 0) {
        Some(report) => {
            let age = format_whole_seconds(age(report.complete_until_ms, inputs.now));
            format!("the last backup is {age} old, and ends at batch {}", report.batch)
        }
        None => "no backup is known".to_owned(),
    });
    match report.map(|report| (report, &report.health)) {
        None => {
            outcome.add_finding("no backup process has reported to the nodes since they started", START_BACKUP_REMEDY)
        }
        Some((_, None)) => {
            outcome.add_finding("backups are not continuous, because the last run used --once", START_BACKUP_REMEDY)
        }
        Some((report, Some(_))) if !is_running(report) => {
            let report_age = format_whole_seconds(Duration::from_millis(report.age_ms));
            outcome.add_finding(format!("the backup process has not reported for {report_age}"), START_BACKUP_REMEDY);
        }
        Some((_, Some(health))) => {
            let is_finding =
                |name: &str| Check::for_health_condition(name).is_some() && !ARCHIVE_ADVICE.contains(&name);
            for condition in health.conditions.iter().filter(|it| is_finding(&it.name)) {
                outcome
                    .add_finding(format!("backup process: {}", condition.message), condition_remedy(&condition.name));
            }
        }
    }
    if let Some((contents, _)) = repository_report_and_source(inputs) {
        check_backup_restorable(contents, report.map_or(0, |report| report.batch), &mut outcome);
    } else if let RepositoryInspection::Unusable(reason) = inputs.repository_inspection {
        outcome.add_finding(reason, "deploy the directory's current settings, and read the backup process's log");
    } else if outcome.findings.is_empty() {
        outcome.add_finding(
            "the backup process has not reported what its repository holds",
            "wait for its first backup, or upgrade it to release 0.5.0 or later",
        );
    }
    outcome
}

/// Checks that the repository has a snapshot and every batch after it. `stored_batch` is the last batch that the backup
/// process reported storing, so a log that ends earlier has been truncated.
fn check_backup_restorable(contents: &wire::RepositoryReport, stored_batch: u64, outcome: &mut CheckResult) {
    const SNAPSHOT_REMEDY: &str = "stop the backup process, take a snapshot with `seriatim backup run --once`, and start the process \
        again. Check that no lifecycle rule deletes objects (docs/runbooks/object-storage.md)";
    let Some(snapshot) = contents.snapshot_batch else {
        return outcome.add_finding(
            "the repository has no complete snapshot, so nothing can be restored",
            format!("wait for the first snapshot. If one was lost, {SNAPSHOT_REMEDY}"),
        );
    };
    let log = batch_set_from_wire(&contents.log);
    let missing =
        BatchSet::from(snapshot.saturating_add(1)..=stored_batch.max(log.last().unwrap_or(0))).difference(&log);
    if let Some(first) = missing.first() {
        outcome.add_finding(
            format!("the log after the newest snapshot lacks {missing}, so a restore would end at batch {}", first - 1),
            SNAPSHOT_REMEDY,
        );
    }
}

pub(super) fn check_archive(inputs: &CheckInputs<'_>) -> CheckResult {
    let state = inputs.cluster_state;
    if state.retains_all_history() {
        return CheckResult::new("the nodes retain every batch");
    }
    let Some((contents, source)) = repository_report_and_source(inputs) else {
        let mut outcome = CheckResult::new("no archive is known");
        outcome.add_finding("without a repository, pruned batches cannot be audited", FIX_BACKUP_REMEDY);
        return outcome;
    };
    let (log, settings) = (batch_set_from_wire(&contents.log), &state.governance.settings);
    let retention = match contents.keep_log_ms {
        _ if !contents.is_archive => "as long as the snapshots".to_owned(),
        Some(keep_ms) => format!("for {}", format_whole_seconds(Duration::from_millis(keep_ms))),
        None => "forever".to_owned(),
    };
    let mut outcome = CheckResult::new(format!("the log holds {log}, and is kept {retention} ({source})"));
    outcome.summary += &describe_scrubs(contents, inputs.now);
    // Release 0.5.0 does not report the age of the log, so excuse the batches before its start.
    let first_unexpired = log.first().filter(|_| contents.keep_log_ms.is_some());
    let first_required = contents.first_required_batch.or(first_unexpired).unwrap_or(1);
    let required = |batches: BatchSet| batches.intersection(&(first_required..=u64::MAX).into());
    let corrupt = required(batch_set_from_wire(&contents.corrupt));
    let missing = required(state.pruned_batches()).difference(&log).difference(&corrupt);
    for (batches, cause) in
        [(missing, "neither the nodes nor the log hold"), (corrupt, "the log has only a corrupt copy of")]
    {
        if !batches.is_empty() {
            outcome.add_finding(
                format!("{cause} {batches}, so an audit cannot start at the first batch"),
                "repair the archive, or continue it after a restore (docs/runbooks/archive.md). If the batches are gone for good, accept this check",
            );
        }
    }
    let conditions =
        most_relevant_backup_report(state).and_then(|it| it.health.as_ref()).into_iter().flat_map(|it| &it.conditions);
    for condition in conditions.filter(|it| ARCHIVE_ADVICE.contains(&it.name.as_str())) {
        outcome.add_advice(format!("backup process: {}", condition.message), condition_remedy(&condition.name));
    }
    let oldest_scrub = contents.scrubs.iter().map(|scrub| scrub.verified_ms).min().filter(|time| *time > 0);
    if oldest_scrub.is_some_and(|time| age(time, inputs.now) > SCRUB_AGE_MAX) {
        outcome.add_advice(
            "parts of the repository have not been verified for 30 days, so damage may be found too late for a repair",
            "raise --scrub-bytes-per-second of the backup process (docs/runbooks/archive.md#find-and-repair-damage)",
        );
    }
    if !contents.is_archive {
        outcome.add_finding(
            "the log has no retention of its own",
            "run the backup process with `--keep-log forever` (docs/runbooks/archive.md)",
        );
    }
    if settings.keep_history_ms.is_some() && !settings.waits_for_archive {
        outcome.add_finding(
            "pruning does not wait for the archive, so a long backup outage loses batches",
            "run `seriatim admin prune-unarchived deny`, with --prepare if the ledger has governors",
        );
    }
    outcome
}

fn age(unix_ms: u64, now: SystemTime) -> Duration {
    now.duration_since(UNIX_EPOCH + Duration::from_millis(unix_ms)).unwrap_or_default()
}

/// Describes when each part of the repository was last reread in full.
fn describe_scrubs(contents: &wire::RepositoryReport, now: SystemTime) -> String {
    let describe = |scrub: &wire::ScrubReport| {
        let progress = scrub.batch.map(|batch| format!(" (now at batch {batch})")).unwrap_or_default();
        match scrub.verified_ms {
            0 => format!("{} not yet{progress}", scrub.part),
            time => format!("{} {} ago{progress}", scrub.part, format_whole_seconds(age(time, now))),
        }
    };
    let parts: Vec<_> = contents.scrubs.iter().map(describe).collect();
    if parts.is_empty() { String::new() } else { format!("; last verified: {}", parts.join(", ")) }
}

pub(super) fn check_offline_keys(inputs: &CheckInputs<'_>) -> CheckResult {
    let (settings, mut outcome) = (&inputs.cluster_state.governance.settings, check_offline_backup_key(inputs));
    for (file, key) in inputs.recovery_keys {
        if !settings.provers.keys.contains(key) && !settings.validators.keys.contains(key) {
            outcome.add_advice(
                format!("{} holds the key {key}, which the ledger has retired or never had", file.display()),
                "put the current key into secrets/keys/, and repeat `seriatim init` while offline/ is present. Otherwise a restore \
                 would deploy this key (docs/runbooks/key-rotation.md)",
            );
        }
    }
    outcome
}

fn check_offline_backup_key(inputs: &CheckInputs<'_>) -> CheckResult {
    const PROVIDE_KEY_REMEDY: &str = "pass --offline with the location of offline/ or of the key file. To leave the key in storage during \
        a routine check, pass `--accept offline-key`";
    let mut outcome = CheckResult::new("the offline key was not checked");
    let Some((contents, _)) = repository_report_and_source(inputs) else {
        outcome.add_finding("no repository is known that the key could open", FIX_BACKUP_REMEDY);
        return outcome;
    };
    let opens = |key_file| Repository::is_matching_key(key_file, &contents.key_check);
    if opens(None).unwrap_or(false) {
        return CheckResult::new("the repository is not encrypted, so a restore needs no key");
    }
    match inputs.offline_backup_key_file.map(|file| (file.display(), opens(Some(file)))) {
        None => outcome.add_finding("the offline copy of the backup key was not provided", PROVIDE_KEY_REMEDY),
        Some((_, Err(fault))) => outcome.add_finding(fault.to_string(), PROVIDE_KEY_REMEDY),
        Some((file, Ok(true))) => outcome.summary = format!("{file} opens the repository"),
        Some((file, Ok(false))) => {
            outcome.summary = format!("{file} does not open the repository");
            outcome.add_finding(
                "no backup can be restored once the cluster's own copy of the key is lost",
                "copy the backup process's key file to offline storage. Keep the other key too, as it may open an earlier repository",
            );
        }
    }
    outcome
}
