//! History retention. The start of the retained history depends only on the log, so all replicas respond identically,
//! no matter when each deletes data from its disk.
//!
//! A transaction may be pruned only after it has expired, because it can then never be executed again. Its validity
//! period is bounded, and never exceeds the retention period.

use std::collections::VecDeque;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::protocol::Protocol;
use crate::quantity::{LogTime, Sequence};

/// The number of pruning boundaries ([`Mark`]s) per retention period. Pruning advances from one boundary to the next.
const PRUNING_STEPS_PER_RETENTION_PERIOD: u64 = 32;
/// The maximum number of pending pruning boundaries, which matters if the retention period changes repeatedly.
const FUTURE_PRUNING_BOUNDARIES_MAX: usize = 256;
/// The minimum interval between two pruning boundaries that can count as a clock jump, in milliseconds. To count, the
/// interval must also exceed twice the boundaries' normal spacing.
const CLOCK_JUMP_MS_MIN: u64 = 3_600_000;

/// A pruning boundary: a point between two batches at which the retained history can begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Mark {
    /// The first batch after the pruning boundary.
    pub batch: u64,
    /// The log position of the first transaction after the pruning boundary.
    pub sequence: Sequence,
    /// The log time of the first batch after the pruning boundary. No earlier batch has a later time.
    pub log_time: LogTime,
    /// The log time by which all transactions before the pruning boundary have expired.
    pub expired_by: LogTime,
}

impl Mark {
    /// The boundary before the ledger's first batch.
    pub const BEGINNING: Self =
        Self { batch: 1, sequence: Sequence::new(0), log_time: LogTime::ZERO, expired_by: LogTime::ZERO };
}

/// Tracks the start of the retained history, and the later boundaries to which pruning can advance.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeptHistory {
    pruning_boundary: Mark,
    future_pruning_boundaries: VecDeque<Mark>,
    /// The log time by which every transaction so far has expired.
    latest_transaction_expiry: LogTime,
}

impl Default for KeptHistory {
    fn default() -> Self {
        Self {
            pruning_boundary: Mark::BEGINNING,
            future_pruning_boundaries: VecDeque::new(),
            latest_transaction_expiry: LogTime::ZERO,
        }
    }
}

impl KeptHistory {
    /// Returns the boundary at which the retained history begins.
    #[must_use]
    pub const fn beginning(&self) -> Mark {
        self.pruning_boundary
    }

    /// The latest `valid_until` of all transactions so far.
    #[must_use]
    pub const fn expired_by(&self) -> LogTime {
        self.latest_transaction_expiry
    }

    /// Whether a transaction with this `valid_until` may have been sequenced and then pruned.
    #[must_use]
    pub fn may_have_forgotten(&self, valid_until: LogTime) -> bool {
        self.pruning_boundary != Mark::BEGINNING && valid_until <= self.pruning_boundary.expired_by
    }

    /// Records a batch, then prunes the expired batches that are older than `keep_ms` (`None` disables pruning).
    /// `batch` is `(number, first log position, log time)`, and `expired_by` is the latest expiry of its transactions.
    pub fn advance(&mut self, batch: (u64, Sequence, LogTime), expired_by: LogTime, keep_ms: Option<u64>) {
        self.advance_under(Protocol::FIRST, batch, expired_by, keep_ms);
    }

    /// Records a batch and prunes the history like [`Self::advance`], but under the rules of `protocol`.
    ///
    /// From [`Protocol::LEAPS_PRUNE_NOTHING`] on, the latest jump in log time is excluded from the age of the history,
    /// because a wrong clock may have caused it. Each earlier jump adds only 1/32 of the retention period, which still
    /// lets a rarely used ledger be pruned.
    pub fn advance_under(
        &mut self,
        protocol: Protocol,
        (batch, sequence, log_time): (u64, Sequence, LogTime),
        expired_by: LogTime,
        keep_ms: Option<u64>,
    ) {
        let mark = Mark { batch, sequence, log_time, expired_by: self.latest_transaction_expiry };
        self.latest_transaction_expiry = self.latest_transaction_expiry.max(expired_by);
        let Some(keep_ms) = keep_ms else {
            self.future_pruning_boundaries.clear();
            return;
        };
        let is_due = |last: &Mark| last.log_time.plus_millis(keep_ms / PRUNING_STEPS_PER_RETENTION_PERIOD) <= log_time;
        if self.future_pruning_boundaries.len() < FUTURE_PRUNING_BOUNDARIES_MAX
            && self.future_pruning_boundaries.back().is_none_or(is_due)
        {
            self.future_pruning_boundaries.push_back(mark);
        }
        while let Some(first) = self.future_pruning_boundaries.front()
            && first.log_time.plus_millis(keep_ms) <= log_time
            && first.expired_by <= log_time
            && first.log_time.plus_millis(keep_ms).plus_millis(self.total_clock_jump_ms(protocol, keep_ms)) <= log_time
        {
            self.pruning_boundary = *first;
            self.future_pruning_boundaries.pop_front();
        }
    }

    /// Returns the total log time attributed to clock jumps, in milliseconds. This time is excluded when deciding
    /// whether history is old enough to prune.
    fn total_clock_jump_ms(&self, protocol: Protocol, keep_ms: u64) -> u64 {
        if protocol < Protocol::LEAPS_PRUNE_NOTHING {
            return 0;
        }
        let step = keep_ms / PRUNING_STEPS_PER_RETENTION_PERIOD;
        let times = || self.future_pruning_boundaries.iter().map(|mark| mark.log_time.unix_millis());
        let gaps = times().zip(times().skip(1)).map(|(before, after)| after.saturating_sub(before));
        let jumps = gaps.filter(|gap| *gap > step.saturating_mul(2).max(CLOCK_JUMP_MS_MIN));
        jumps.reduce(|total, gap| total.saturating_sub(step).saturating_add(gap)).unwrap_or(0)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::arithmetic_side_effects, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    const VALIDITY_MS: u64 = 1_000;

    fn batch_log_time(batch: u64) -> LogTime {
        LogTime::from_unix_millis(batch * 100)
    }

    /// Records `batch` in `history`, with batches spaced 100 ms apart in log time.
    fn record_batch(history: &mut KeptHistory, batch: u64, keep_ms: Option<u64>, validity_ms: u64) {
        let expired_by = batch_log_time(batch).plus_millis(validity_ms);
        history.advance((batch, Sequence::new(batch * 10), batch_log_time(batch)), expired_by, keep_ms);
    }

    fn history_after(batches: std::ops::RangeInclusive<u64>, keep_ms: Option<u64>) -> KeptHistory {
        let mut history = KeptHistory::default();
        for batch in batches {
            record_batch(&mut history, batch, keep_ms, VALIDITY_MS);
            let retained_ms = batch * 100 - history.beginning().log_time.unix_millis();
            let retention_ms = keep_ms.unwrap_or(u64::MAX);
            assert!(
                history.beginning() == Mark::BEGINNING || retained_ms >= retention_ms,
                "{batch}: {retained_ms} ms are retained"
            );
            // Allow pruning to lag by its step size (1/32 of the retention period) plus three batches.
            let retention_ms = retention_ms.max(VALIDITY_MS);
            assert!(
                retained_ms
                    <= retention_ms
                        .saturating_add(retention_ms / PRUNING_STEPS_PER_RETENTION_PERIOD)
                        .saturating_add(300),
                "{batch}: {retained_ms} ms"
            );
        }
        history
    }

    #[test]
    fn the_history_start_trails_log_time_by_the_retention_period() {
        for retention_ms in [0, 1_000, 5_000, 64_000] {
            let history = history_after(1..=2_000, Some(retention_ms));
            let beginning = history.beginning();
            assert!(beginning.batch > 1_000, "{retention_ms}");
            assert_eq!(
                (beginning.sequence, beginning.log_time),
                (Sequence::new(beginning.batch * 10), batch_log_time(beginning.batch))
            );
            assert!(
                history.future_pruning_boundaries.len()
                    <= usize::try_from(PRUNING_STEPS_PER_RETENTION_PERIOD).unwrap() + 2
            );
        }
        assert_eq!(history_after(1..=2_000, None).beginning(), Mark::BEGINNING);
    }

    #[test]
    fn a_clock_jump_prunes_nothing_but_a_rarely_used_ledger_is_still_pruned() {
        const DAY_MS: u64 = 86_400_000;
        // Returns the first retained batch, given one batch on each of `days` and a retention period of 30 days.
        let first_retained_batch = |protocol, days: &[u64]| {
            let mut history = KeptHistory::default();
            for (batch, day) in (1..).zip(days) {
                let time = LogTime::from_unix_millis(day * DAY_MS);
                history.advance_under(protocol, (batch, Sequence::new(batch), time), time, Some(30 * DAY_MS));
            }
            history.beginning().batch
        };
        let (before, since) = (Protocol::NOTES, Protocol::LEAPS_PRUNE_NOTHING);
        let with_jump: Vec<u64> = (1..=20).chain(420..=440).collect();
        assert_eq!(first_retained_batch(before, &with_jump[..21]), 20);
        assert_eq!(first_retained_batch(since, &with_jump[..21]), 1);
        assert_eq!(first_retained_batch(since, &with_jump), 10, "ten days before the leap and twenty after it");
        let daily: Vec<u64> = (1..=100).collect();
        assert_eq!((first_retained_batch(before, &daily), first_retained_batch(since, &daily)), (70, 70));
        let monthly: Vec<u64> = (1..=100).map(|month| month * 30).collect();
        assert_eq!(first_retained_batch(since, &monthly), 67);
    }

    #[test]
    fn every_pruned_transaction_has_expired() {
        let history = history_after(1..=2_000, Some(2_000));
        let beginning = history.beginning();
        // Compute the latest possible expiry of a pruned transaction: the last pruned batch's log time plus the maximum
        // validity period.
        let latest_pruned_expiry = batch_log_time(beginning.batch - 1).plus_millis(VALIDITY_MS);
        assert!(history.may_have_forgotten(latest_pruned_expiry));
        assert!(latest_pruned_expiry <= batch_log_time(2_000));
        assert!(!history.may_have_forgotten(latest_pruned_expiry.plus_millis(1)));
        assert!(!KeptHistory::default().may_have_forgotten(LogTime::ZERO));
    }

    #[test]
    fn a_transaction_with_a_long_validity_is_retained_until_it_expires() {
        let mut history = KeptHistory::default();
        record_batch(&mut history, 1, None, 50_000);
        for batch in 2..=501 {
            record_batch(&mut history, batch, Some(1_000), 1_000);
            let expected = if batch < 501 { 1 } else { history.beginning().batch };
            assert_eq!(history.beginning().batch, expected, "{batch}");
        }
        assert!(history.beginning().batch > 1);
    }

    #[test]
    fn a_longer_retention_period_does_not_restore_pruned_history() {
        let mut history = history_after(1..=2_000, Some(2_000));
        let beginning = history.beginning();
        record_batch(&mut history, 2_001, None, VALIDITY_MS);
        assert_eq!(history.beginning(), beginning);
        for batch in 2_002..=2_100 {
            record_batch(&mut history, batch, Some(1_000_000), VALIDITY_MS);
        }
        assert_eq!(history.beginning(), beginning);
        for batch in 2_101..=100_000 {
            let retention_ms = if batch % 2 == 0 { 1_000 } else { u64::MAX };
            record_batch(&mut history, batch, Some(retention_ms), VALIDITY_MS);
        }
        assert!(history.future_pruning_boundaries.len() <= FUTURE_PRUNING_BOUNDARIES_MAX);
        assert!(history.beginning().batch > 99_000);
    }
}
