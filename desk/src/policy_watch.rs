//! Polls the signing policies of the parties that the desk tracks. Each poll reloads rotated keys, raises alerts, and
//! backs up new policy changes for `seriatim admin reapply`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::PolicyStatus;
use client::party_file::PartyFile;
use desk_engine::{DeskDisk, Engine, LocalDisk, format_rfc3339};
use ledger::Party;
use service::health::HealthReport;
use tokio::sync::watch;
use tokio::time::sleep;

/// How often signing policies are polled. Polling is needed because the desk's event stream contains only settlements,
/// not policy changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The suffix added to a signing policy backup file when the ledger's policy changes diverge from the backup.
const SUPERSEDED_SUFFIX: &str = "superseded";

type PolicyBackupFault = Box<dyn Error + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyAlert {
    KeyRecoveryPending,
    ChangesRolledBack,
    KeysUnusable,
    BackupFailed,
}

/// The health condition name and message for each signing policy alert. The messages identify no party, because the
/// health endpoint is unauthenticated.
const HEALTH_CONDITIONS: [(PolicyAlert, &str, &str); 4] = [
    (
        PolicyAlert::KeyRecoveryPending,
        "recovery_pending",
        "a recovery will replace a party's keys unless it is vetoed",
    ),
    (
        PolicyAlert::ChangesRolledBack,
        "policy_rolled_back",
        "the ledger has lost changes to a party's signing policy",
    ),
    (
        PolicyAlert::KeysUnusable,
        "party_keys_unusable",
        "the desk cannot act for a party with the keys that it holds",
    ),
    (
        PolicyAlert::BackupFailed,
        "policy_copy_failed",
        "the desk cannot store a copy of a party's policy changes",
    ),
];

#[derive(Debug)]
pub(crate) struct SigningPolicyMonitor {
    /// The directory in which the desk backs up signing policy changes, with one file per party. The files contain no
    /// signing keys.
    backup_directory: PathBuf,
    alerts: watch::Sender<BTreeMap<(Party, PolicyAlert), String>>,
    /// The current errors that prevent keys in an HSM from signing.
    hsm_faults: watch::Sender<BTreeSet<String>>,
}

impl SigningPolicyMonitor {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            backup_directory: data_dir.join("policies"),
            alerts: watch::Sender::default(),
            hsm_faults: watch::Sender::default(),
        }
    }

    pub(crate) async fn poll_forever(&self, engine: &Engine) -> ! {
        let mut backed_up_revisions = BTreeMap::new();
        loop {
            // Ignore a failure, because the task that follows the ledger already reports when the ledger is
            // unreachable.
            let statuses = engine.names().refresh_keys().await.unwrap_or_default();
            let faults = engine.names().hsm_faults();
            for fault in faults.difference(&self.hsm_faults.send_replace(faults.clone())) {
                tracing::warn!(fault, "an HSM is unavailable");
            }
            for status in &*statuses {
                self.set_alert(status.party, PolicyAlert::KeyRecoveryPending, recovery_warning(engine, status));
                self.set_alert(status.party, PolicyAlert::KeysUnusable, engine.names().blocked_reason(&status.party));
            }
            for status in &*statuses {
                // Store policy changes only after startup. Until then, the desk has not verified that the nodes belong
                // to the right ledger.
                let needs_backup =
                    engine.has_started() && backed_up_revisions.get(&status.party) != Some(&status.revision());
                if needs_backup && self.back_up_policy_changes(engine, status).await {
                    backed_up_revisions.insert(status.party, status.revision());
                }
            }
            engine.names().recheck_blocked_parties().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Backs up a party's signing policy changes and updates its alerts. Returns false if the backup failed, or if the
    /// ledger has lost a backed-up change that an operator must still review.
    async fn back_up_policy_changes(&self, engine: &Engine, status: &PolicyStatus) -> bool {
        let (party, directory, mut file) = (status.party, self.backup_directory.clone(), PartyFile::new(status.party));
        file.ledger = Some(status.head.cluster);
        if status.revision() > 0 {
            let Ok(changes) = engine.client().policy_changes(&party).await else { return false };
            file.changes = changes;
        }
        let backup_result = tokio::task::spawn_blocking(move || write_policy_backup(&directory, &file)).await;
        let (backup_result, name) = (
            backup_result.unwrap_or_else(|stopped| Err(stopped.into())),
            engine.names().address_book().party_text(&party),
        );
        let rollback = matches!(backup_result, Ok(false)).then(|| {
            format!(
                "the ledger has lost changes to the signing policy of {name}, so a revoked key may be valid again. Send \
                 the desk's directory `policies` to the ledger's operator for `seriatim admin reapply`. If other changes \
                 have replaced them, or they are an attacker's, see docs/desk/operations.md#discard-lost-changes"
            )
        });
        self.set_alert(party, PolicyAlert::ChangesRolledBack, rollback);
        let failure =
            backup_result.as_ref().err().map(|fault| format!("the policy changes of {name} cannot be stored: {fault}"));
        self.set_alert(party, PolicyAlert::BackupFailed, failure);
        backup_result.unwrap_or_default()
    }

    fn set_alert(&self, party: Party, alert: PolicyAlert, text: Option<String>) {
        self.alerts.send_modify(|alerts| {
            let before = alerts.remove(&(party, alert));
            let Some(text) = text else { return };
            // Log only new or changed alerts. Skip the alert for unusable keys, which the engine already logs.
            if before.as_ref() != Some(&text) && alert != PolicyAlert::KeysUnusable {
                tracing::warn!(party = party.address(), "{text}");
            }
            alerts.insert((party, alert), text);
        });
    }

    /// The number of parties with this alert.
    pub(crate) fn alerted_party_count(&self, alert: PolicyAlert) -> u64 {
        self.alerts.borrow().keys().map(|(_, kind)| u64::from(*kind == alert)).sum()
    }

    /// Returns the signing policy alerts of the parties that match `is_selected`, most urgent first. Each message
    /// includes the remedy.
    pub(crate) fn warnings(&self, is_selected: impl Fn(&Party) -> bool) -> Vec<String> {
        let alerts = self.alerts.borrow();
        let mut selected_alerts: Vec<_> = alerts.iter().filter(|((party, _), _)| is_selected(party)).collect();
        selected_alerts.sort_by_key(|((_, alert), _)| *alert);
        selected_alerts.into_iter().map(|(_, text)| text.clone()).collect()
    }

    pub(crate) fn check_health(&self, report: &mut HealthReport) {
        report.add_warning_condition(
            "hsm_unavailable",
            self.hsm_faults.borrow().iter().cloned().reduce(|all, next| format!("{all}; {next}")),
        );
        for (alert, condition, cause) in HEALTH_CONDITIONS {
            let message = || format!("{cause}. See the desk's log or GET /v1/parties for the party and the remedy");
            report.add_warning_condition(condition, (self.alerted_party_count(alert) > 0).then(message));
        }
    }
}

fn recovery_warning(engine: &Engine, status: &PolicyStatus) -> Option<String> {
    let (recovery, delay_ms) = (status.pending_recovery()?, status.policy()?.recovery.as_ref()?.delay_ms);
    Some(format!(
        "a recovery of {} started at {}, and can replace its keys from {}. If the owner did not start it, run \
         `seriatim wallet policy veto` with the party's admin keys now",
        engine.names().address_book().party_text(&status.party),
        format_rfc3339(recovery.started_at),
        format_rfc3339(recovery.started_at.plus_millis(delay_ms))
    ))
}

/// Writes a party's signing policy changes to `directory`, without discarding any previously stored change. Returns
/// false if the ledger is missing a stored change, including a change in a file that was set aside earlier.
fn write_policy_backup(directory: &Path, file: &PartyFile) -> Result<bool, PolicyBackupFault> {
    let path = directory.join(format!("{}.party", file.party.address()));
    let existing_backup = if path.try_exists()? { PartyFile::load(&path)? } else { PartyFile::new(file.party) };
    let common_change_count =
        existing_backup.changes.iter().zip(&file.changes).take_while(|(old, new)| old.change == new.change).count();
    if let Some(lost) = existing_backup.changes.get(common_change_count) {
        if common_change_count == file.changes.len() && existing_backup.ledger == file.ledger {
            return Ok(false);
        }
        let reason = if existing_backup.ledger == file.ledger { SUPERSEDED_SUFFIX } else { "other-ledger" };
        let archived_path = path.with_extension(format!("{reason}-{}", lost.change.hash()));
        std::fs::rename(&path, &archived_path)?;
        tracing::warn!(
            file = %archived_path.display(),
            "the ledger has other policy changes than the desk had stored: check them with `seriatim wallet policy show --history`"
        );
    }
    if common_change_count < file.changes.len() {
        LocalDisk.create_directory(directory)?;
        file.save(&path)?;
    }
    if file.changes.is_empty() {
        return Ok(true);
    }
    let prefix = format!("{}.{SUPERSEDED_SUFFIX}-", file.party.address());
    let entries = directory.read_dir()?.collect::<Result<Vec<_>, _>>()?;
    Ok(!entries.iter().any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)))
}
