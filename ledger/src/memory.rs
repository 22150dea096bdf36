//! How far back the ledger remembers what may happen only once: references, descriptions of assets, and settled terms.
//!
//! Before [`Protocol::REFERENCES`] that is the kept history. From then on the memory begins where history began at that moment,
//! and stays there unless a period is set. As with history, the log alone decides, so all replicas give the same answers.
//!
//! Invariant: the memory's beginning never moves back, and never passes that of history.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::entry::KEEP_HISTORY_MS_MIN;
use crate::event::SettlementEvent;
use crate::head::Head;
use crate::history::{KeptHistory, Mark};
use crate::protocol::Protocol;
use crate::quantity::{LogTime, Sequence};

/// Where the memory begins, and where it can begin later.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReferenceMemory {
    made_after_batch: u64,
    keep_ms: Option<u64>,
    beginning: Mark,
    /// Where it would begin by its period alone.
    aged: KeptHistory,
}

impl ReferenceMemory {
    /// Remembers for ever all that this history has after this batch, and all that follows.
    #[must_use]
    pub fn of(history: &KeptHistory, batch: u64) -> Self {
        Self { made_after_batch: batch, keep_ms: None, beginning: history.beginning(), aged: KeptHistory::default() }
    }

    /// The last batch that was ordered under an earlier protocol.
    #[must_use]
    pub const fn made_after_batch(&self) -> u64 {
        self.made_after_batch
    }

    /// The place where it begins.
    #[must_use]
    pub const fn beginning(&self) -> Mark {
        self.beginning
    }

    /// The period in milliseconds of log time; `None` is for ever.
    #[must_use]
    pub const fn keep_ms(&self) -> Option<u64> {
        self.keep_ms
    }

    /// The memory with another period; `None` if that is the same, or too short.
    #[must_use]
    pub fn keeping(&self, keep_ms: Option<u64>) -> Option<Self> {
        let is_allowed = keep_ms != self.keep_ms && keep_ms.is_none_or(|keep_ms| keep_ms >= KEEP_HISTORY_MS_MIN);
        is_allowed.then(|| Self { keep_ms, ..self.clone() })
    }

    /// Adds a batch with this number, first place and log time, which `history` has already.
    pub fn advance(&mut self, batch: (u64, Sequence, LogTime), history: &KeptHistory) {
        self.aged.advance_under(Protocol::REFERENCES, batch, LogTime::ZERO, self.keep_ms);
        let allowed = std::cmp::min_by_key(self.aged.beginning(), history.beginning(), |mark| mark.batch);
        if self.keep_ms.is_some() && allowed.batch > self.beginning.batch {
            self.beginning = allowed;
        }
    }
}

/// The part of its past whose references a ledger has forgotten. They can be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForgottenReferences {
    /// The references of this batch and of all later ones are remembered.
    pub before_batch: u64,
    /// No forgotten reference was used after this log time.
    pub until: LogTime,
}

impl ForgottenReferences {
    /// All before this batch, up to this time.
    #[must_use]
    pub const fn new(before_batch: u64, until: LogTime) -> Self {
        Self { before_batch, until }
    }

    /// What is forgotten by a memory that begins here; `None` if no transaction is.
    #[must_use]
    pub fn before(beginning: Mark) -> Option<Self> {
        (beginning.sequence > Sequence::default()).then_some(Self::new(beginning.batch, beginning.log_time))
    }
}

/// What a ledger knows about a party's reference at one head.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReferenceStatus {
    /// The head that the answer reflects.
    pub head: Head,
    /// The event to which the party gave the reference, and the head after its batch.
    pub found: Option<(SettlementEvent, Head)>,
    /// If that is a proposal to which nothing is locked any more, or which has settled: the event that ended it.
    pub ended: Option<(SettlementEvent, Head)>,
    /// Unless this is `None`, a reference that is not found may have been used all the same.
    pub forgotten: Option<ForgottenReferences>,
}

impl ReferenceStatus {
    /// The status of a reference that is not found.
    #[must_use]
    pub const fn absent(head: Head, forgotten: Option<ForgottenReferences>) -> Self {
        Self { head, found: None, ended: None, forgotten }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::arithmetic_side_effects, reason = "tests")]
mod tests {
    use super::*;

    /// Adds one batch a second, with history kept for so many seconds. Returns the first batches of history and memory.
    fn run(
        (history, memory): &mut (KeptHistory, ReferenceMemory),
        batches: std::ops::Range<u64>,
        history_seconds: Option<u64>,
    ) -> (u64, u64) {
        for batch in batches {
            let place = (batch, Sequence::new(batch), LogTime::from_unix_millis(batch * 1_000));
            history.advance_under(Protocol::NEWEST, place, place.2, history_seconds.map(|seconds| seconds * 1_000));
            memory.advance(place, history);
        }
        (history.beginning().batch, memory.beginning().batch)
    }

    #[test]
    fn references_outlast_history_by_their_period_and_never_go_before_it() {
        let mut both = (KeptHistory::default(), ReferenceMemory::of(&KeptHistory::default(), 0));
        assert_eq!(run(&mut both, 1..101, Some(10)), (90, 1));
        assert_eq!(ForgottenReferences::before(both.1.beginning()), None);
        assert_eq!((both.1.keeping(None), both.1.keeping(Some(9_999))), (None, None));
        both.1 = both.1.keeping(Some(30_000)).unwrap();
        assert_eq!(run(&mut both, 101..131, Some(10)), (120, 1), "nothing is forgotten at once");
        assert_eq!(run(&mut both, 131..201, Some(10)), (190, 170));
        assert_eq!(run(&mut both, 201..301, None), (190, 190));
        both.1 = both.1.keeping(None).unwrap();
        assert_eq!(run(&mut both, 301..401, Some(10)), (390, 190));
    }
}
