//! Counters and histograms for the hot path. Recording costs one or two atomic additions: no lock, no look-up, no
//! allocation.
//!
//! Metric names, labels and formats are deliberately left to the crates that export the metrics, such as `node`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::saturating;

/// The upper bounds of the histogram buckets, ranging from an in-memory lookup to the longest client wait. Most powers
/// of ten have three buckets, so a quantile is usually accurate to a factor of 2.5.
pub const BOUNDS: [Duration; BUCKET_BOUND_COUNT] = [
    Duration::from_micros(25),
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

const BUCKET_BOUND_COUNT: usize = 17;
/// The number of histogram buckets: one per bound, plus one for durations above the last bound.
const BUCKET_COUNT: usize = BUCKET_BOUND_COUNT + 1;

fn bucket_index(duration: Duration) -> usize {
    BOUNDS.partition_point(|bound| *bound < duration)
}

/// A snapshot of a histogram of durations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Distribution {
    bucket_counts: [u64; BUCKET_COUNT],
    sum_nanos: u64,
}

impl Distribution {
    /// Records one duration in the histogram.
    pub fn record(&mut self, duration: Duration) {
        if let Some(bucket) = self.bucket_counts.get_mut(bucket_index(duration)) {
            *bucket = bucket.wrapping_add(1);
        }
        self.sum_nanos = self.sum_nanos.wrapping_add(saturating::nanos(duration));
    }

    /// Returns the non-cumulative count of each bucket. There is one bucket per entry of [`BOUNDS`], followed by an
    /// overflow bucket.
    #[must_use]
    pub const fn buckets(&self) -> &[u64] {
        &self.bucket_counts
    }

    /// The number of durations in all buckets.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.bucket_counts.iter().fold(0, |sum, bucket| sum.wrapping_add(*bucket))
    }

    /// The sum of all durations.
    #[must_use]
    pub const fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos)
    }
}

/// A thread-safe histogram of durations, whose snapshot is a [`Distribution`].
#[derive(Debug, Default)]
pub struct Durations {
    bucket_counts: [AtomicU64; BUCKET_COUNT],
    sum_nanos: AtomicU64,
}

impl Durations {
    /// Records one duration in the histogram.
    pub fn record(&self, duration: Duration) {
        if let Some(bucket) = self.bucket_counts.get(bucket_index(duration)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        self.sum_nanos.fetch_add(saturating::nanos(duration), Ordering::Relaxed);
    }

    /// Returns a snapshot of the counts. A duration that is recorded concurrently may appear in its bucket but not in
    /// the sum, or the reverse.
    #[must_use]
    pub fn distribution(&self) -> Distribution {
        Distribution {
            bucket_counts: std::array::from_fn(|index| {
                self.bucket_counts.get(index).map_or(0, |bucket| bucket.load(Ordering::Relaxed))
            }),
            sum_nanos: self.sum_nanos.load(Ordering::Relaxed),
        }
    }
}

/// A thread-safe event counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter by `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// The number of events so far.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        assert!(BOUNDS.is_sorted());
        let times = Durations::default();
        let mut single_threaded = Distribution::default();
        let nano = Duration::from_nanos(1);
        for time in [
            Duration::ZERO,
            BOUNDS[0],
            BOUNDS[0] + nano,
            BOUNDS[BUCKET_BOUND_COUNT - 1],
            BOUNDS[BUCKET_BOUND_COUNT - 1] + nano,
        ] {
            times.record(time);
            single_threaded.record(time);
        }
        let snapshot = times.distribution();
        assert_eq!(snapshot, single_threaded);
        assert_eq!((snapshot.buckets()[0], snapshot.buckets()[1]), (2, 1));
        assert_eq!((snapshot.buckets()[BUCKET_BOUND_COUNT - 1], snapshot.buckets()[BUCKET_BOUND_COUNT]), (1, 1));
        assert_eq!((snapshot.count(), snapshot.sum()), (5, Duration::from_secs(120) + Duration::from_nanos(50_002)));
    }
}
