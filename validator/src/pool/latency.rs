//! The recent latencies of a validator.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of latency samples retained: enough for a meaningful 95th percentile, and few enough to follow a change of
/// load within seconds.
const SAMPLES_MAX: usize = 32;

/// The most recent response latencies of one validator instance.
#[derive(Debug, Default)]
pub(super) struct Latencies {
    samples: VecDeque<Duration>,
    p95: Option<Duration>,
}

impl Latencies {
    pub(super) fn record(&mut self, latency: Duration) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(latency);
        let mut sorted: Vec<Duration> = self.samples.iter().copied().collect();
        sorted.sort_unstable();
        self.p95 = sorted.get((sorted.len() - 1) * 95 / 100).copied();
    }

    pub(super) fn shortest(&self) -> Option<Duration> {
        self.samples.iter().min().copied()
    }

    /// The 95th percentile of the recent latencies.
    pub(super) const fn p95(&self) -> Option<Duration> {
        self.p95
    }
}

/// The multiple of the typical latency after which a request is also sent to another validator.
const HEDGE_LATENCY_FACTOR: u32 = 3;
/// If all validators are slow, the hedge delay may grow to this multiple of its configured maximum.
const SLOW_POOL_HEDGE_DELAY_FACTOR: u32 = 3;

/// Returns how long to wait for a response before also sending the request to another validator.
///
/// The delay is [`HEDGE_LATENCY_FACTOR`] times the typical latency, clamped between `min` and `max`. The typical
/// latency is the median of the validators' 95th percentiles, so that a slow minority cannot raise it.
///
/// If all validators are busy, hedging only takes capacity from other bundles. The delay is therefore at least 1.5
/// times the typical latency, up to [`SLOW_POOL_HEDGE_DELAY_FACTOR`] times `max`.
pub(super) fn hedge_delay(p95_latencies: impl Iterator<Item = Duration>, min: Duration, max: Duration) -> Duration {
    let mut sorted: Vec<Duration> = p95_latencies.collect();
    sorted.sort_unstable();
    let typical = sorted.get(sorted.len().saturating_sub(1) / 2);
    typical.map_or(max, |typical| {
        let busy = typical.saturating_add(*typical / 2).min(max.saturating_mul(SLOW_POOL_HEDGE_DELAY_FACTOR));
        typical.saturating_mul(HEDGE_LATENCY_FACTOR).clamp(min, max).max(busy)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_minority_does_not_raise_the_hedge_delay() {
        let millis = |values: &[u64]| values.iter().map(|value| Duration::from_millis(*value)).collect::<Vec<_>>();
        let late = |values: &[u64]| {
            hedge_delay(millis(values).into_iter(), Duration::from_millis(20), Duration::from_millis(500)).as_millis()
        };
        assert_eq!(late(&[]), 500);
        assert_eq!(late(&[10]), 30);
        assert_eq!(late(&[10, 2_000]), 30);
        assert_eq!(late(&[2_000, 11, 10]), 33);
        assert_eq!(late(&[1, 1, 1]), 20);
        assert_eq!(late(&[200, 200]), 500);
        assert_eq!(late(&[900, 900]), 1_350);
        assert_eq!(late(&[2_000, 2_000]), 1_500);
    }

    #[test]
    fn old_latencies_are_evicted() {
        let mut latencies = Latencies::default();
        for _ in 0..SAMPLES_MAX {
            latencies.record(Duration::from_secs(1));
        }
        for _ in 0..SAMPLES_MAX {
            latencies.record(Duration::from_millis(5));
        }
        assert_eq!(latencies.p95(), Some(Duration::from_millis(5)));
    }
}
