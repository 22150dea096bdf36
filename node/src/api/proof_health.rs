//! Health conditions of the proof service and the archive. All are warnings, because neither may stop settlement.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use ledger::LogTime;
use ledger::protocol::Protocol;
use seams::offload;
use service::health::HealthReport;
use state::{LedgerState, ProofProgress};

use super::Api;

/// The age at which an unattested or unarchived batch raises a warning. The alert `SeriatimProofLags` has the same
/// threshold.
const BATCH_OVERDUE_AGE: Duration = Duration::from_secs(300);
const RUNBOOK_PATH: &str = "docs/runbooks/proof-alarms.md";

/// A cache of the oldest unattested or unarchived batch. The batch's log time is loaded in the background, because
/// probes must not wait for the disk. The health monitor refreshes the cache once per second.
#[derive(Debug, Default)]
pub(super) struct OldestPendingBatchCache {
    batch_number_and_log_time: Option<(u64, LogTime)>,
    is_loading: bool,
}

/// A process that consumes committed batches: the provers or the archive.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BatchConsumer {
    Provers,
    Archive,
}

impl Api {
    pub(super) fn add_proof_conditions(&self, report: &mut HealthReport) {
        let state = self.replica().ok().map(|replica| replica.state());
        let proofs = state.map(|state| state.proof_progress());
        report.add_warning_condition("proof_refuted", proofs.as_ref().and_then(proof_refuted_warning));
        report.add_warning_condition("proof_inconclusive", proofs.as_ref().and_then(proof_inconclusive_warning));
        report.add_warning_condition(
            "proof_overdue",
            state.zip(proofs).and_then(|(state, proofs)| self.proof_overdue_warning(state, &proofs)),
        );
        report.add_warning_condition("proof_gap", state.and_then(|state| proof_gap_warning(state)));
        report.add_warning_condition("archive_overdue", self.archive_overdue_warning());
        report.add_warning_condition("pruning_held_back", state.and_then(|state| pruning_held_back_warning(state)));
    }

    /// Returns the number and age of the oldest retained batch that `consumer` has not yet attested or archived. The
    /// age grows even while the ledger is idle.
    pub(crate) fn oldest_pending_batch(&self, consumer: BatchConsumer) -> Option<(u64, Duration)> {
        let replica = self.replica().ok()?;
        let oldest = match consumer {
            BatchConsumer::Provers => replica.state().oldest_unattested_batch(),
            BatchConsumer::Archive => replica.state().oldest_unarchived_batch(),
        };
        let mut cache = self.oldest_pending_batch_cache(consumer);
        let Some(oldest) = oldest else {
            cache.batch_number_and_log_time = None;
            return None;
        };
        if cache.batch_number_and_log_time.is_none_or(|(batch, _)| batch != oldest)
            && !std::mem::replace(&mut cache.is_loading, true)
        {
            let (api, replica, state) = (self.clone(), replica.clone(), Arc::clone(replica.state()));
            self.spawn(async move {
                // Ignore read errors, because a failing disk is reported by other conditions.
                let record = offload(replica.compute(), move || state.batch_for_provers(oldest)).await.ok().flatten();
                *api.oldest_pending_batch_cache(consumer) = OldestPendingBatchCache {
                    batch_number_and_log_time: record.map(|it| (oldest, it.head.log_time)),
                    is_loading: false,
                };
            });
        }
        let (batch, since) = cache.batch_number_and_log_time?;
        drop(cache);
        Some((
            batch,
            Duration::from_millis(self.log_time().ok()?.unix_millis().saturating_sub(since.unix_millis())),
        ))
    }

    fn oldest_pending_batch_cache(&self, consumer: BatchConsumer) -> MutexGuard<'_, OldestPendingBatchCache> {
        let cache = match consumer {
            BatchConsumer::Provers => &self.0.oldest_unattested_batch,
            BatchConsumer::Archive => &self.0.oldest_unarchived_batch,
        };
        cache.lock()
    }

    fn archive_overdue_warning(&self) -> Option<String> {
        let (batch, _) =
            self.oldest_pending_batch(BatchConsumer::Archive).filter(|(_, age)| *age > BATCH_OVERDUE_AGE)?;
        Some(format!(
            "batch {batch} has been waiting for the archive for more than {} minutes. Check that `seriatim backup run` \
             is running with --keep-log. See docs/runbooks/archive.md",
            BATCH_OVERDUE_AGE.as_secs() / 60
        ))
    }

    fn proof_overdue_warning(&self, state: &LedgerState, proofs: &ProofProgress) -> Option<String> {
        let oldest = self.oldest_pending_batch(BatchConsumer::Provers);
        // Do not warn about pruned, unattested batches if they were pruned before the ledger had any prover.
        let may_have_pruned_needed_batches = state.may_prune_unattested_batches() || proofs.attested_through_batch > 0;
        // From protocol 12, the `proof_gap` condition reports pruned unattested batches instead.
        if may_have_pruned_needed_batches
            && state.protocol() < Protocol::COVERAGE
            && state.oldest_unattested_batch()? > proofs.attested_through_batch + 1
        {
            let remedy = "Start a prover with a new key from a recent checkpoint. See docs/runbooks/pruning.md";
            return Some(format!("unattested batches have been pruned, so the provers cannot continue. {remedy}"));
        }
        let (batch, age) = oldest?;
        (age > BATCH_OVERDUE_AGE).then(|| {
            format!(
                "batch {batch} has been waiting for attestation for more than {} minutes. Check that the required \
                 provers are running and keeping up. See {RUNBOOK_PATH}",
                BATCH_OVERDUE_AGE.as_secs() / 60
            )
        })
    }
}

/// Returns the warning for a refuted batch. The warning omits the prover's message, because health endpoints are
/// unauthenticated.
fn proof_refuted_warning(proofs: &ProofProgress) -> Option<String> {
    let alarms =
        proofs.progress_by_prover.values().flatten().filter_map(|progress| Some(progress.alarm.as_ref()?.batch));
    let batch =
        alarms.chain(proofs.gaps_by_prover.values().filter(|gap| gap.is_refuted).map(|gap| gap.first_batch)).min()?;
    Some(format!(
        "a prover has refuted or disputed batch {batch}, so either the ledger or the prover is faulty. Settlement \
         continues. Run `seriatim verify ledger` and follow {RUNBOOK_PATH}"
    ))
}

fn proof_inconclusive_warning(proofs: &ProofProgress) -> Option<String> {
    let inconclusive_provers =
        proofs.progress_by_prover.values().flatten().filter(|progress| progress.inconclusive_batch_count > 0);
    let gaps = proofs.gaps_by_prover.values().filter(|gap| !gap.is_refuted).map(|gap| gap.first_batch);
    let batch = inconclusive_provers.filter_map(state::ProverProgress::first_unproved_batch).chain(gaps).min()?;
    Some(format!(
        "a prover gave an inconclusive verdict, and its proofs do not count from batch {batch} on. This points to the \
         prover, not to the ledger. Prove the batch again with a new key, as described in {RUNBOOK_PATH}"
    ))
}

fn proof_gap_warning(state: &LedgerState) -> Option<String> {
    let gaps = state.coverage().proof_gaps;
    (!gaps.is_empty()).then(|| {
        format!(
            "the required provers have not proved {gaps}, and the attested position cannot pass a gap. Provers close a \
             gap by themselves if they can read its batches. Otherwise, follow docs/runbooks/proof-gaps.md"
        )
    })
}

fn pruning_held_back_warning(state: &LedgerState) -> Option<String> {
    let provers = format!(
        "Restore the provers ({RUNBOOK_PATH}), or give up these proofs with `seriatim admin prune-unattested allow`"
    );
    let provers = if state.coverage().proof_gaps.is_empty() {
        provers
    } else {
        "Close or acknowledge the gap in the proofs".to_owned()
    };
    let archive = "Restore the backup process, or give up these batches with `seriatim admin prune-unarchived allow`";
    let (cause, remedy) = match (state.batch_count_held_for_provers() > 0, state.batch_count_held_for_archive() > 0) {
        (false, false) => return None,
        (true, false) => ("the provers", provers),
        (false, true) => ("the archive", archive.to_owned()),
        (true, true) => ("the provers and the archive", format!("{provers}. {archive}")),
    };
    Some(format!(
        "pruning is waiting for {cause}, so disk usage is growing: batches are retained from batch {} on. {remedy} \
         (docs/runbooks/pruning.md)",
        state.earliest_evidence_batch()
    ))
}
