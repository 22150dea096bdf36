//! Computes how much a ledger may have pruned. Used to check that provers' evidence is retained, and to replay a
//! partial log.
//!
//! The exact pruning point depends on every earlier transaction, so a replay of part of the log cannot compute it. The
//! replay accepts that data older than the retention period may be either pruned or retained. Newer data must be
//! retained.

use std::sync::Arc;

use ledger::entry::ConfigurationChange;
use ledger::governance::{GovernedSettings, SignedChange, plain_changes};
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Head, LogTime, OutcomeRecord, RecordedOutcome, Rejection, Sequence};
use state::{BatchRecord, LedgerState};
use testing::model::{Model, RetentionBounds};

/// Checks that a replica serves every batch that the required provers may need: the unattested batches, and one
/// retention period before them. `batches` is the whole log, including its pruned part.
///
/// # Errors
/// Describes the first required batch that is missing or altered.
pub fn check_evidence(state: &LedgerState, batches: &[Arc<BatchRecord>]) -> Result<(), String> {
    let proofs = state.proof_progress();
    if state.protocol() < Protocol::PRUNING_WAITS
        || proofs.progress_by_prover.is_empty()
        || state.may_prune_unattested_batches()
    {
        return Ok(());
    }
    // Proof gaps block pruning only from the batch that activated protocol 12. Before that, batches that the provers
    // had skipped could be pruned.
    let activates = |it: ConfigurationChange| it == ConfigurationChange::RaiseProtocol(Protocol::COVERAGE);
    let activation = batches.iter().find(|batch| batch.change.iter().flat_map(plain_changes).any(activates));
    let held_from =
        state.coverage().proof_gaps.first().map(|gap| gap.max(activation.map_or(0, |batch| batch.head.batch)));
    let is_proved = |batch: u64| {
        held_from.is_none_or(|first| batch < first)
            && proofs.progress_by_prover.values().flatten().filter(|it| it.last_proved_batch >= batch).count()
                >= proofs.required_prover_count.into()
    };
    let mut bounds =
        PruningBounds { heads: Vec::new(), history_retention_ms: u64::MAX, reference_retention_ms: u64::MAX };
    let mut released_at = LogTime::ZERO;
    for batch in batches {
        bounds.record_batch(batch.head, batch.change.as_ref());
        if is_proved(batch.head.batch)
            || batch.change.iter().flat_map(plain_changes).any(|it| affects_pruning_wait(&it))
        {
            released_at = batch.head.log_time;
        }
    }
    let (first, _) = bounds.first_within_period(bounds.history_retention_ms, released_at);
    batches.iter().filter(|batch| batch.head.batch >= first).try_for_each(|batch| {
        let number = batch.head.batch;
        match state.batch_for_provers(number) {
            Ok(Some(found)) if found == *batch => Ok(()),
            Ok(_) => Err(format!("the provers still need batch {number}, but it is missing or altered")),
            Err(fault) => Err(format!("the provers still need batch {number}, but {fault}")),
        }
    })
}

/// Returns whether the change affects which provers, if any, pruning waits for.
fn affects_pruning_wait(change: &ConfigurationChange) -> bool {
    use ConfigurationChange::{AddProvers, RaiseProtocol, RemoveProvers, RequireProvers};
    match Setting::of(change) {
        Some(setting) => matches!(setting, Setting::PruneUnattested(_)),
        None => matches!(
            change,
            AddProvers(_) | RemoveProvers(_) | RequireProvers(_) | RaiseProtocol(Protocol::PRUNING_WAITS)
        ),
    }
}

/// Bounds how much history a ledger may have pruned, based on the replayed heads and the shortest retention periods so
/// far. A period of `u64::MAX` is unlimited.
#[derive(Debug)]
pub(super) struct PruningBounds {
    heads: Vec<Head>,
    history_retention_ms: u64,
    reference_retention_ms: u64,
}

impl PruningBounds {
    pub(super) fn new(start: Head, settings: &GovernedSettings) -> Self {
        let references_ms = if settings.protocol < Protocol::REFERENCES { 0 } else { u64::MAX };
        let mut bounds =
            Self { heads: vec![start], history_retention_ms: u64::MAX, reference_retention_ms: references_ms };
        bounds.shorten_retention(settings.keep_history_ms, settings.keep_references_ms);
        bounds
    }

    pub(super) fn record_batch(&mut self, head: Head, change: Option<&ConfigurationChange>) {
        self.heads.push(head);
        if let Some(signed) = change.and_then(SignedChange::of) {
            self.shorten_retention(signed.change.after.keep_history_ms, signed.change.after.keep_references_ms);
        } else if let Some(Setting::KeepReferences(keep_ms)) = change.and_then(Setting::of) {
            self.shorten_retention(None, keep_ms);
        } else if let Some(ConfigurationChange::KeepHistory(keep_ms)) = change {
            self.shorten_retention(*keep_ms, None);
        }
    }

    /// Infers how much history the ledger had pruned from the outcomes of one transaction or atomic group. The result
    /// never assumes more pruning than the retention periods allow.
    pub(super) fn infer_retention<'a>(
        &self,
        records: impl Iterator<Item = &'a OutcomeRecord>,
        now: LogTime,
        model: &Model,
    ) -> RetentionBounds {
        let (heads_from, outputs_from) = self.first_within_period(self.history_retention_ms, now);
        let (_, references_from) =
            self.first_within_period(self.history_retention_ms.max(self.reference_retention_ms), now);
        let mut retained = RetentionBounds { references_retained_from: references_from, ..RetentionBounds::default() };
        for record in records {
            let RecordedOutcome::Rejected(reason) = &record.outcome else { continue };
            if let Rejection::HeadUnknown { .. } = reason {
                retained.first_retained_batch = heads_from;
            } else if let Rejection::InputUnknown { .. } | Rejection::ReferenceUnknown { .. } = reason {
                retained.outputs_retained_from = outputs_from;
            } else if let Rejection::NoteRepeated { winner, .. } | Rejection::TermsSettled { winner, .. } = reason
                && let Some(winner) = model.records.get(winner)
            {
                retained.references_retained_from = references_from.min(winner.sequence);
            }
        }
        retained
    }

    fn shorten_retention(&mut self, history_ms: Option<u64>, references_ms: Option<u64>) {
        self.history_retention_ms = self.history_retention_ms.min(history_ms.unwrap_or(u64::MAX));
        self.reference_retention_ms = self.reference_retention_ms.min(references_ms.unwrap_or(u64::MAX));
    }

    /// Returns the first batch number and log position that are less than `period_ms` old at `now`.
    fn first_within_period(&self, period_ms: u64, now: LogTime) -> (u64, Sequence) {
        let older = self
            .heads
            .partition_point(|head| head.log_time.unix_millis().saturating_add(period_ms) <= now.unix_millis());
        self.heads[..older].last().map(|head| (head.batch + 1, head.size)).unwrap_or_default()
    }
}
