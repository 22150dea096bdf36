//! Bounds what a ledger may have pruned, for a replay that sees only a part of the log.
//!
//! The exact pruning point depends on every earlier transaction. A partial replay therefore accepts both outcomes, pruned and
//! retained, for anything that is older than the retention period. Anything younger must have been retained.

use ledger::entry::ConfigurationChange;
use ledger::governance::{GovernedSettings, SignedChange};
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Head, LogTime, OutcomeRecord, RecordedOutcome, Rejection, Sequence};
use testing::model::{Model, Retained};

/// The replayed heads, and the shortest retention periods that were active. A period of `u64::MAX` is unlimited.
#[derive(Debug)]
pub(super) struct PruningBounds {
    heads: Vec<Head>,
    history_ms: u64,
    references_ms: u64,
}

impl PruningBounds {
    pub(super) fn new(start: Head, settings: &GovernedSettings) -> Self {
        let references_ms = if settings.protocol < Protocol::REFERENCES { 0 } else { u64::MAX };
        let mut bounds = Self { heads: vec![start], history_ms: u64::MAX, references_ms };
        bounds.shorten(settings.keep_history_ms, settings.keep_references_ms);
        bounds
    }

    pub(super) fn end_batch(&mut self, head: Head, change: Option<&ConfigurationChange>) {
        self.heads.push(head);
        if let Some(signed) = change.and_then(SignedChange::of) {
            self.shorten(signed.change.after.keep_history_ms, signed.change.after.keep_references_ms);
        } else if let Some(Setting::KeepReferences(keep_ms)) = change.and_then(Setting::of) {
            self.shorten(None, keep_ms);
        } else if let Some(ConfigurationChange::KeepHistory(keep_ms)) = change {
            self.shorten(*keep_ms, None);
        }
    }

    /// The permitted retention that best explains the outcomes of one transaction or atomic group.
    pub(super) fn explaining<'a>(
        &self,
        records: impl Iterator<Item = &'a OutcomeRecord>,
        now: LogTime,
        model: &Model,
    ) -> Retained {
        let (heads_from, outputs_from) = self.first_within(self.history_ms, now);
        let (_, references_from) = self.first_within(self.history_ms.max(self.references_ms), now);
        let mut retained = Retained { references_from, ..Retained::default() };
        for record in records {
            let RecordedOutcome::Rejected(reason) = &record.outcome else { continue };
            if let Rejection::HeadUnknown { .. } = reason {
                retained.heads_from = heads_from;
            } else if let Rejection::InputUnknown { .. } | Rejection::ReferenceUnknown { .. } = reason {
                retained.outputs_from = outputs_from;
            } else if let Rejection::NoteRepeated { winner, .. } | Rejection::TermsSettled { winner, .. } = reason
                && let Some(winner) = model.records.get(winner)
            {
                retained.references_from = references_from.min(winner.sequence);
            }
        }
        retained
    }

    fn shorten(&mut self, history_ms: Option<u64>, references_ms: Option<u64>) {
        self.history_ms = self.history_ms.min(history_ms.unwrap_or(u64::MAX));
        self.references_ms = self.references_ms.min(references_ms.unwrap_or(u64::MAX));
    }

    /// The first batch and log position that are younger than the period.
    fn first_within(&self, period_ms: u64, now: LogTime) -> (u64, Sequence) {
        let older = self
            .heads
            .partition_point(|head| head.log_time.unix_millis().saturating_add(period_ms) <= now.unix_millis());
        self.heads[..older].last().map(|head| (head.batch + 1, head.size)).unwrap_or_default()
    }
}
