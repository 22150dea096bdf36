//! When to retry: backoff with jitter, and a budget that keeps many clients from overloading a struggling cluster.

use std::time::Duration;

use seams::saturating;
use seams::sync::Mutex;
use seams::{Entropy, next_u64};
use tokio::time::Instant;

/// The upper limit on any configured timeout or delay: one year. Adding a much longer duration to an [`Instant`] would
/// panic.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Limits a duration that an application has configured, so that `Duration::MAX` can be used for "no limit".
pub(crate) fn clamp_wait(duration: Duration) -> Duration {
    duration.min(WAIT_MAX)
}

/// The backoff, timeout and rate limits with which a client retries calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The initial backoff, which doubles each time that all endpoints have been tried. The actual pause is a random
    /// 50% to 100% of the current backoff.
    pub pause_first: Duration,
    /// The upper limit on the pause between retries.
    pub pause_max: Duration,
    /// How long one attempt may take before the next endpoint is tried.
    pub attempt_max: Duration,
    /// The maximum number of retries per second, across all of a client's calls. Retries above this rate are delayed.
    pub retries_per_second: u32,
    /// The number of retries that a client may make in a burst after a period without retries.
    pub retries_burst: u32,
}

impl Default for RetryPolicy {
    /// Returns a policy whose backoff grows from 25 ms to one second. An election takes about a second, so a few
    /// retries are enough to reach the new leader.
    fn default() -> Self {
        Self {
            pause_first: Duration::from_millis(25),
            pause_max: Duration::from_secs(1),
            attempt_max: Duration::from_secs(10),
            retries_per_second: 200,
            retries_burst: 200,
        }
    }
}

impl RetryPolicy {
    /// Returns the jittered backoff before a retry. `rounds` is the number of times that all endpoints have been tried.
    pub(crate) fn backoff(&self, rounds: u32, entropy: &dyn Entropy) -> Duration {
        let factor = 2_u32.saturating_pow(rounds.min(16));
        let longest = self.pause_first.saturating_mul(factor).min(self.pause_max);
        let micros = saturating::micros(longest);
        let half = micros.div_ceil(2);
        Duration::from_micros(half.saturating_add(next_u64(entropy) % half.max(1)))
    }
}

/// A token bucket, stored as the time at which it will be full again (the generic cell rate algorithm).
#[derive(Debug)]
pub(crate) struct RetryBudget {
    refill_interval: Duration,
    burst_duration: Duration,
    fully_refilled_at: Mutex<Option<Instant>>,
}

impl RetryBudget {
    pub(crate) fn new(policy: &RetryPolicy) -> Self {
        let interval = Duration::from_secs(1) / policy.retries_per_second.max(1);
        Self {
            refill_interval: interval,
            burst_duration: interval * policy.retries_burst.max(1),
            fully_refilled_at: Mutex::new(None),
        }
    }

    /// Takes a token, and returns how long to wait before using it.
    pub(crate) fn take_token(&self) -> Duration {
        let now = Instant::now();
        let mut full_at = self.fully_refilled_at.lock();
        let next = full_at.map_or(now, |at| at.max(now)) + self.refill_interval;
        *full_at = Some(next);
        next.duration_since(now).saturating_sub(self.burst_duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_are_jittered_and_stay_bounded() {
        let policy = RetryPolicy::default();
        for round in 0..40 {
            let pause = policy.backoff(round, &seams::OsEntropy);
            assert!(pause >= policy.pause_first / 2, "{pause:?}");
            assert!(pause <= policy.pause_max + Duration::from_micros(1), "{pause:?}");
        }
        let pauses: std::collections::BTreeSet<Duration> =
            (0..20).map(|_| policy.backoff(5, &seams::OsEntropy)).collect();
        assert!(pauses.len() > 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_exhausted_budget_delays_retries_and_then_refills() {
        let policy = RetryPolicy { retries_per_second: 10, retries_burst: 2, ..RetryPolicy::default() };
        let budget = RetryBudget::new(&policy);
        assert_eq!([budget.take_token(), budget.take_token()], [Duration::ZERO; 2]);
        assert_eq!(budget.take_token(), Duration::from_millis(100));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(budget.take_token(), Duration::ZERO);
    }
}
