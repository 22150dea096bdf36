//! Computes how long a small bundle waits for more submissions. Each bundle costs the nodes two milliseconds of CPU
//! time, regardless of its content. When the CPUs are nearly saturated, fewer and larger bundles reduce latency for all
//! clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seams::saturating;

/// The maximum time that a small bundle waits for more submissions.
pub(super) const LINGER_TIME_MAX: Duration = Duration::from_millis(25);
/// The lower bound on how long a small bundle may wait for the previous bundle to complete. This is enough on a local
/// network.
pub(super) const LINGER_TIME_MIN: Duration = Duration::from_millis(5);
/// How long a small bundle waits for the previous bundle's clients to submit again.
pub(super) const NEXT_SUBMISSION_WAIT: Duration = Duration::from_millis(1);
const _: () = assert!(
    NEXT_SUBMISSION_WAIT.as_micros() <= LINGER_TIME_MIN.as_micros()
        && LINGER_TIME_MIN.as_micros() <= LINGER_TIME_MAX.as_micros(),
    "no wait of a bundle is longer than PAUSE_MAX"
);
/// The smoothing factor of the moving average of latency. Each new sample has a weight of one eighth.
const MOVING_AVERAGE_DIVISOR: u64 = 8;
/// Controls how fast the recorded minimum latency drifts upwards, so that it adapts to a slower network or disk. Each
/// bundle raises the minimum by `1 / MINIMUM_LATENCY_DRIFT_DIVISOR` of its value.
const MINIMUM_LATENCY_DRIFT_DIVISOR: u64 = 16_384;

/// Estimates how long a small bundle should wait for more submissions. It infers load from the ratio of average to
/// minimum commit latency, because a slow disk or network raises both values.
#[derive(Debug, Default)]
pub(super) struct LingerEstimator {
    average_latency_micros: AtomicU64,
    minimum_latency_micros: AtomicU64,
}

impl LingerEstimator {
    /// Records the time from a bundle's certification until this node began to apply it.
    pub(super) fn record_latency(&self, latency: Duration) {
        let latency = saturating::micros(latency).max(1);
        // Concurrent updates may lose a sample, which is harmless.
        let minimum = match self.minimum_latency_micros.load(Ordering::Relaxed) {
            0 => latency,
            before => latency.min(before.saturating_add(before.div_ceil(MINIMUM_LATENCY_DRIFT_DIVISOR))),
        };
        let average = match self.average_latency_micros.load(Ordering::Relaxed) {
            0 => latency,
            before => before
                .saturating_mul(MOVING_AVERAGE_DIVISOR - 1)
                .saturating_add(latency)
                .div_euclid(MOVING_AVERAGE_DIVISOR),
        };
        self.minimum_latency_micros.store(minimum, Ordering::Relaxed);
        self.average_latency_micros.store(average, Ordering::Relaxed);
    }

    /// Clears the recorded latencies, so that a longer path to the quorum is not mistaken for load.
    pub(super) fn reset(&self) {
        self.minimum_latency_micros.store(0, Ordering::Relaxed);
        self.average_latency_micros.store(0, Ordering::Relaxed);
    }

    /// Returns how long a small bundle may wait, measured from when the previous bundle was sent. The time grows with
    /// load, but not with slow disks or distant nodes.
    pub(super) fn linger_time(&self) -> Duration {
        let average = self.average_latency_micros.load(Ordering::Relaxed);
        let minimum = self.minimum_latency_micros.load(Ordering::Relaxed).max(1);
        let excess = average.saturating_sub(minimum);
        Duration::from_micros(average.saturating_mul(excess).div_euclid(minimum)).min(LINGER_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linger_time_after(latencies: impl IntoIterator<Item = u64>) -> Duration {
        let linger = LingerEstimator::default();
        latencies.into_iter().for_each(|millis| linger.record_latency(Duration::from_millis(millis)));
        linger.linger_time()
    }

    /// Returns the wait time for small bundles after the commit latency has risen from 1 ms to `millis`.
    fn linger_time_under_load(millis: u64) -> Duration {
        linger_time_after([vec![1; 10], vec![millis; 100]].concat())
    }

    #[test]
    fn the_linger_time_grows_with_the_load_up_to_its_limit() {
        let [idle, light, busy, stuck] = [1, 3, 5, 10_000].map(linger_time_under_load);
        assert_eq!([linger_time_after([]), idle, stuck], [Duration::ZERO, Duration::ZERO, LINGER_TIME_MAX]);
        assert!(light > Duration::from_millis(4) && busy > light * 2, "{light:?} {busy:?}");
    }

    #[test]
    fn a_high_but_steady_latency_keeps_the_linger_time_short() {
        let latencies = |millis: u64| [millis, millis + millis / 5].repeat(100);
        for millis in [5, 20, 100] {
            assert!(linger_time_after(latencies(millis)) < Duration::from_millis(millis) / 4, "{millis} ms");
        }
    }

    #[test]
    fn one_slow_bundle_does_not_delay_the_next_ones() {
        let after_a_slow_one = linger_time_after([vec![1; 100], vec![10]].concat());
        assert!(after_a_slow_one < Duration::from_millis(3), "{after_a_slow_one:?}");
    }
}
