//! Ignores a large step of this node's wall clock until the step has persisted.
//!
//! One bad time server moves every node's clock, so the median does not help. The monotonic clock is not affected,
//! though. It also stops while a host is suspended, which is why a step that persists must be followed.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use super::{ClockSample, LOG_TIME_LEAD_MS_MAX, format_span, format_utc_date};

/// The largest step that is followed at once, in milliseconds. Clients correct their time by up to an hour on the word
/// of one node.
pub(super) const STEP_MS_MAX: u64 = 45 * 60_000;
/// How long a larger step is ignored.
pub(super) const STEP_HOLD_PERIOD: Duration = Duration::from_mins(15);

#[derive(Debug)]
pub(super) struct StepGuard {
    /// The reading from which steps are measured. It is renewed once per hold period, so that drift does not add up to
    /// a step, but several smaller steps do.
    reference: ClockSample,
    /// The size of the step that is being ignored, in milliseconds, and the time at which it will be followed.
    ignored_step: Option<(i64, Instant)>,
}

/// A step of the local clock that log time does not follow yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IgnoredStep {
    size_ms: i64,
    /// The time that the clock would show without the step.
    pub(super) unstepped_unix_ms: u64,
    pub(super) remaining: Duration,
}

impl StepGuard {
    pub(super) fn new(unix_millis: u64) -> Self {
        Self { reference: ClockSample::now(unix_millis), ignored_step: None }
    }

    /// Ignores the difference between `wall_ms` and `unstepped_unix_ms` for `remaining`, because a peer does so.
    pub(super) fn resume(wall_ms: u64, unstepped_unix_ms: u64, remaining: Duration) -> Self {
        let follow_at = Instant::now() + remaining.min(STEP_HOLD_PERIOD);
        Self {
            reference: ClockSample::now(unstepped_unix_ms),
            ignored_step: Some((difference_ms(wall_ms, unstepped_unix_ms), follow_at)),
        }
    }

    /// Checks a reading of the wall clock, and returns the step to ignore, if any. `log_time_ms` is the time of the
    /// last batch, or 0 if there is none.
    pub(super) fn check(&mut self, wall_ms: u64, log_time_ms: u64) -> Option<IgnoredStep> {
        let unstepped_unix_ms = self.reference.estimate_now_ms().unsigned_abs();
        let size_ms = difference_ms(wall_ms, unstepped_unix_ms);
        let ignored_step = self.ignored_step.take();
        if size_ms.unsigned_abs() <= STEP_MS_MAX {
            if self.reference.received_at.elapsed() >= STEP_HOLD_PERIOD {
                self.reference = ClockSample::now(wall_ms);
            }
            return None;
        }
        // A step towards log time corrects a wrong clock, and cannot move log time.
        let overshoot_ms = difference_ms(wall_ms, log_time_ms).saturating_mul(size_ms.signum());
        let is_correction = log_time_ms > 0 && overshoot_ms <= LOG_TIME_LEAD_MS_MAX.cast_signed();
        let step = ignored_step
            .filter(|(known_ms, _)| known_ms.abs_diff(size_ms) <= STEP_MS_MAX)
            .unwrap_or_else(|| (size_ms, Instant::now() + STEP_HOLD_PERIOD));
        let remaining = step.1.saturating_duration_since(Instant::now());
        if is_correction || remaining.is_zero() {
            self.reference = ClockSample::now(wall_ms);
            return None;
        }
        self.ignored_step = Some(step);
        Some(IgnoredStep { size_ms, unstepped_unix_ms, remaining })
    }
}

const fn difference_ms(time_ms: u64, base_ms: u64) -> i64 {
    time_ms.cast_signed().saturating_sub(base_ms.cast_signed())
}

impl fmt::Display for IgnoredStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "this node's clock has stepped {} by {}, and log time ignores the step for another {}. If the new time is \
             wrong, correct the clock or its time server before then. If it is right, no action is needed, but \
             restarting each node with --accept-clock {} ends the wait",
            if self.size_ms > 0 { "forwards" } else { "backwards" },
            format_span(self.size_ms.unsigned_abs()),
            format_span(seams::saturating::millis(self.remaining).next_multiple_of(60_000)),
            format_utc_date(self.unstepped_unix_ms.saturating_add_signed(self.size_ms)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const MINUTE_MS: i64 = 60_000;

    /// Feeds the guard one reading per minute, each `offset` minutes from the true time. Returns the offset, in
    /// minutes, of the time that the guard lets through.
    async fn guarded_offsets(log_time_offset: i64, offsets: &[i64]) -> Vec<i64> {
        let at = |minutes: i64| START_MS.saturating_add_signed(minutes * MINUTE_MS);
        let mut guard = StepGuard::new(at(offsets[0]));
        let mut guarded = Vec::new();
        for (minute, offset) in (0..).zip(offsets) {
            let wall_ms = at(minute + offset);
            let time_ms = guard.check(wall_ms, at(log_time_offset)).map_or(wall_ms, |step| step.unstepped_unix_ms);
            guarded.push(difference_ms(time_ms, at(minute)) / MINUTE_MS);
            tokio::time::advance(Duration::from_mins(1)).await;
        }
        guarded
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_steps_away_from_log_time_are_ignored() {
        for (situation, log_time_offset, offsets, expected) in [
            ("a small step", 0, [0, 45, 45, 0], [0, 45, 45, 0]),
            ("a brief step forwards", 0, [0, 480, 480, 0], [0, 0, 0, 0]),
            ("a brief step backwards", 0, [0, -480, -480, 0], [0, 0, 0, 0]),
            ("small steps that add up", 0, [0, 40, 80, 120], [0, 40, 0, 0]),
            ("a fast clock is corrected before any batch", -600, [480, 480, 0, 0], [480, 480, 0, 0]),
            ("a slow clock is corrected", 2, [-480, -480, 0, 0], [-480, -480, 0, 0]),
        ] {
            assert_eq!(guarded_offsets(log_time_offset, &offsets).await, expected, "{situation}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_followed_once_it_has_persisted_for_fifteen_minutes() {
        let first_followed = async |offsets: &[&[i64]]| {
            guarded_offsets(0, &offsets.concat()).await.iter().position(|offset| *offset != 0)
        };
        assert_eq!(first_followed(&[&[0], &[3_600; 20]]).await, Some(16));
        assert_eq!(first_followed(&[&[0], &[480; 10], &[0], &[480; 20]]).await, Some(27), "an interruption");
        assert_eq!(first_followed(&[&[0], &[480; 10], &[960; 20]]).await, Some(26), "another step");
    }
}
