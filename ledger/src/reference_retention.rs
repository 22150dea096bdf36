//! Retention of the items that can be committed only once: references, asset descriptions and settled terms.
//!
//! Before [`Protocol::REFERENCES`], these items are pruned together with the history. Once that version is active, the
//! items that have not been pruned yet are retained indefinitely, or for the configured reference retention period.
//! Pruning depends only on the log, so all replicas respond identically.
//!
//! Invariant: the start of the retained references never moves backwards, and is never later than the start of the
//! retained history.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::entry::KEEP_HISTORY_MS_MIN;
use crate::event::SettlementEvent;
use crate::head::Head;
use crate::history::{KeptHistory, Mark};
use crate::protocol::Protocol;
use crate::quantity::{LogTime, Sequence};

/// The reference retention state: the retention period, and the boundary before which references have been pruned.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReferenceMemory {
    last_batch_before_activation: u64,
    retention_ms: Option<u64>,
    pruning_boundary: Mark,
    /// Tracks how far the reference retention period alone would allow pruning. Actual pruning is also limited by the
    /// start of the retained history.
    retention_tracker: KeptHistory,
}

impl ReferenceMemory {
    /// Creates the initial reference retention state, which takes effect after `batch`. The references that are still
    /// in `history`, and all later ones, are retained indefinitely.
    #[must_use]
    pub fn of(history: &KeptHistory, batch: u64) -> Self {
        Self {
            last_batch_before_activation: batch,
            retention_ms: None,
            pruning_boundary: history.beginning(),
            retention_tracker: KeptHistory::default(),
        }
    }

    /// Returns the last batch that was sequenced before [`Protocol::REFERENCES`] was active.
    #[must_use]
    pub const fn made_after_batch(&self) -> u64 {
        self.last_batch_before_activation
    }

    /// Returns the boundary at which the retained references begin.
    #[must_use]
    pub const fn beginning(&self) -> Mark {
        self.pruning_boundary
    }

    /// Returns the reference retention period in milliseconds of log time, or `None` if references are never pruned.
    #[must_use]
    pub const fn keep_ms(&self) -> Option<u64> {
        self.retention_ms
    }

    /// Returns a copy with the retention period `keep_ms`, or `None` if that period is unchanged or too short.
    #[must_use]
    pub fn keeping(&self, keep_ms: Option<u64>) -> Option<Self> {
        let is_allowed = keep_ms != self.retention_ms && keep_ms.is_none_or(|keep_ms| keep_ms >= KEEP_HISTORY_MS_MIN);
        is_allowed.then(|| Self { retention_ms: keep_ms, ..self.clone() })
    }

    /// Records a batch, given as its number, first log position and log time. `history` must already include the batch.
    pub fn advance(&mut self, batch: (u64, Sequence, LogTime), history: &KeptHistory) {
        self.retention_tracker.advance_under(Protocol::REFERENCES, batch, LogTime::ZERO, self.retention_ms);
        let prunable_boundary =
            std::cmp::min_by_key(self.retention_tracker.beginning(), history.beginning(), |mark| mark.batch);
        if self.retention_ms.is_some() && prunable_boundary.batch > self.pruning_boundary.batch {
            self.pruning_boundary = prunable_boundary;
        }
    }
}

/// The part of a ledger's history whose references have been pruned and can be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForgottenReferences {
    /// The first batch whose references are still retained.
    pub before_batch: u64,
    /// An upper bound on the log time at which any pruned reference was used.
    pub until: LogTime,
}

impl ForgottenReferences {
    /// Describes pruned references that were used before batch `before_batch` and no later than `until`.
    #[must_use]
    pub const fn new(before_batch: u64, until: LogTime) -> Self {
        Self { before_batch, until }
    }

    /// Returns the range of pruned references, given the boundary `beginning` at which the retained references start.
    /// Returns `None` if nothing has been pruned.
    #[must_use]
    pub fn before(beginning: Mark) -> Option<Self> {
        (beginning.sequence > Sequence::default()).then_some(Self::new(beginning.batch, beginning.log_time))
    }
}

/// The result of looking up a party's reference, as of one head.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReferenceStatus {
    /// The head at which the lookup was made.
    pub head: Head,
    /// The event that carries the reference, with the head after the event's batch. `None` if the reference was not
    /// found.
    pub found: Option<(SettlementEvent, Head)>,
    /// The event that closed the referenced proposal by settling or fully refunding it, with the head after its batch.
    /// `None` if the proposal is open, or the reference is not for a proposal.
    pub ended: Option<(SettlementEvent, Head)>,
    /// The range of pruned references, if any. When set, a reference that was not found may still have been used.
    pub forgotten: Option<ForgottenReferences>,
}

impl ReferenceStatus {
    /// The status of a reference that is not found.
    #[must_use]
    pub const fn absent(head: Head, pruned: Option<ForgottenReferences>) -> Self {
        Self { head, found: None, ended: None, forgotten: pruned }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::arithmetic_side_effects, reason = "tests")]
mod tests {
    use super::*;

    /// Adds one batch per second, retaining history for `history_seconds`. Returns the first retained batch of the
    /// history and of the references.
    fn add_batches(
        (history, references): &mut (KeptHistory, ReferenceMemory),
        batches: std::ops::Range<u64>,
        history_seconds: Option<u64>,
    ) -> (u64, u64) {
        for batch in batches {
            let batch_start = (batch, Sequence::new(batch), LogTime::from_unix_millis(batch * 1_000));
            history.advance_under(
                Protocol::NEWEST,
                batch_start,
                batch_start.2,
                history_seconds.map(|seconds| seconds * 1_000),
            );
            references.advance(batch_start, history);
        }
        (history.beginning().batch, references.beginning().batch)
    }

    #[test]
    fn references_follow_their_own_period_but_are_never_pruned_before_history() {
        let mut state = (KeptHistory::default(), ReferenceMemory::of(&KeptHistory::default(), 0));
        assert_eq!(add_batches(&mut state, 1..101, Some(10)), (90, 1));
        assert_eq!(ForgottenReferences::before(state.1.beginning()), None);
        assert_eq!((state.1.keeping(None), state.1.keeping(Some(9_999))), (None, None));
        state.1 = state.1.keeping(Some(30_000)).unwrap();
        assert_eq!(add_batches(&mut state, 101..131, Some(10)), (120, 1), "nothing is pruned immediately");
        assert_eq!(add_batches(&mut state, 131..201, Some(10)), (190, 170));
        assert_eq!(add_batches(&mut state, 201..301, None), (190, 190));
        state.1 = state.1.keeping(None).unwrap();
        assert_eq!(add_batches(&mut state, 301..401, Some(10)), (390, 190));
    }
}
