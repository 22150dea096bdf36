//! Checks the desk's ledger against a trust file, and stops the desk if the ledger does not match.
//!
//! This module verifies the journal's latest head, but deliberately not individual events. The web UI's settlement
//! screen verifies that settlement's receipts.

use std::sync::Arc;
use std::time::Duration;

use client::LedgerMismatch;
use client::trust::{Acceptance, Continuity, Trust, TrustFault, TrustFile};
use desk_engine::{DeskFault, Engine};
use ledger::Head;
use seams::sync::Mutex;
use tokio::time::sleep;

/// How often the desk checks the ledger against the trust file. This is shorter than any history retention period, so
/// the proof that a check needs is never pruned.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of consecutive trust checks that may fail while the ledger is advancing, before the desk stops. A
/// leader election or a node restart causes one or two failures.
const CONSECUTIVE_FAILURES_MAX: u32 = 10;

/// Holds the desk's trust file and periodically checks the ledger against it.
#[derive(Debug)]
pub(crate) struct LedgerTrustMonitor {
    current_file: Mutex<Arc<TrustFile>>,
    /// The warnings from the last check, so that a persistent warning is logged only once.
    warnings: Mutex<Vec<String>>,
}

impl LedgerTrustMonitor {
    pub(crate) fn new(file: TrustFile) -> Self {
        Self { current_file: Mutex::new(Arc::new(file)), warnings: Mutex::default() }
    }

    /// Returns the trust file, as updated by the most recent check of the ledger.
    pub(crate) fn current_file(&self) -> Arc<TrustFile> {
        Arc::clone(&self.current_file.lock())
    }

    /// Waits until the ledger has been verified against the trust file for the first time.
    pub(crate) async fn wait_until_ledger_verified(&self, engine: &Engine) -> Result<(), DeskFault> {
        while !self.try_verify_ledger(engine, None).await? {
            sleep(CHECK_INTERVAL).await;
        }
        tracing::info!(fingerprint = %self.current_file().trust().fingerprint(), "the ledger matches the trust file");
        Ok(())
    }

    /// Checks the ledger periodically, and returns only if the desk must stop.
    pub(crate) async fn verify_ledger_periodically(&self, engine: &Engine) -> DeskFault {
        let (mut previous, mut failures) = (None, 0);
        loop {
            sleep(CHECK_INTERVAL).await;
            let journal_head = engine.recent_activity().head();
            match self.try_verify_ledger(engine, journal_head).await {
                Err(fault) => return fault,
                Ok(true) => failures = 0,
                // Count a failed check only if the journal has received new batches. During an outage the desk serves
                // no new unverified data, so it does not need to stop.
                Ok(false) => failures += u32::from(journal_head != previous),
            }
            previous = journal_head;
            if failures > CONSECUTIVE_FAILURES_MAX {
                let reasons = self.warnings.lock().join("; ");
                return DeskFault::LedgerUntrusted(format!(
                    "the ledger is advancing, but has failed {failures} checks in a row: {reasons}"
                ));
            }
        }
    }

    /// Verifies the ledger and the journal's latest head against the trust file. Returns false if verification is
    /// temporarily impossible, and fails if the ledger cannot be trusted.
    async fn try_verify_ledger(&self, engine: &Engine, journal_head: Option<Head>) -> Result<bool, DeskFault> {
        let mut file = TrustFile::clone(&self.current_file());
        let mut acceptance = Acceptance::default();
        acceptance.old_keys = true;
        let update_result = file.update(engine.client(), acceptance).await;
        *self.current_file.lock() = Arc::new(file.clone());
        let check_result = match update_result {
            Ok(update) => {
                update
                    .differences
                    .iter()
                    .for_each(|difference| tracing::info!("the governors have signed: {difference}"));
                if update.continuity != Continuity::Proved || !update.lost.is_empty() {
                    tracing::warn!(how = ?update.continuity, "cannot prove that the ledger contains every previously seen head");
                }
                contains_journal_head(file.trust(), engine, journal_head)
                    .await
                    .map(|is_contained| (is_contained, update.warnings))
            }
            Err(fault) => Err(fault),
        };
        match check_result {
            Ok((Some(false), _)) => Err(DeskFault::LedgerUntrusted(
                "a node served events from a history that the trusted nodes did not sign. Settlements that this desk \
                 has reported may be false. Connect to different nodes and start once with --new-journal"
                    .to_owned(),
            )),
            Ok((Some(true), warnings)) => {
                self.log_new_warnings(warnings);
                Ok(true)
            }
            Ok((None, _)) => {
                self.log_new_warnings(vec![
                    "the journal's head cannot yet be verified against the signed head".to_owned(),
                ]);
                Ok(false)
            }
            Err(TrustFault::Problem(problem)) if !engine.has_started() && LedgerMismatch::of(&problem).is_some() => {
                Err(DeskFault::LedgerUntrusted(problem.message))
            }
            Err(fault) if fault.is_temporary() => {
                self.log_new_warnings(vec![format!("the ledger cannot be checked against the trust file: {fault}")]);
                Ok(false)
            }
            Err(fault) => Err(DeskFault::LedgerUntrusted(fault.to_string())),
        }
    }

    fn log_new_warnings(&self, warnings: Vec<String>) {
        let mut logged_warnings = self.warnings.lock();
        warnings
            .iter()
            .filter(|warning| !logged_warnings.contains(warning))
            .for_each(|warning| tracing::warn!("{warning}"));
        *logged_warnings = warnings;
    }
}

/// Returns whether the journal's latest head is part of the ledger history verified by the trust file, or `None` if
/// that cannot be determined.
async fn contains_journal_head(
    trust: &Trust,
    engine: &Engine,
    journal_head: Option<Head>,
) -> Result<Option<bool>, TrustFault> {
    match journal_head {
        None => Ok(Some(true)),
        Some(head) if head.batch > trust.newest().head.batch => Ok(None),
        Some(head) => trust.has_log_of(engine.client(), &head).await,
    }
}
