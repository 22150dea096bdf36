//! Estimates the 99th percentile of recent request sizes.
//!
//! Sizes are recorded in a sliding window of histograms, each covering a few hundred requests. The oldest histogram is
//! dropped when a new one starts, so the estimate adapts fully to a new distribution once all of them have been
//! replaced.

use std::collections::VecDeque;

use hdrhistogram::Histogram;
use ledger::Quantity;
use seams::saturating;

/// The number of requests that each histogram in the sliding window records.
const REQUESTS_PER_HISTOGRAM: u64 = 256;
/// The number of histograms in the sliding window. Together they cover about 2,000 requests, of which 20 are above the
/// 99th percentile.
const HISTOGRAMS_MAX: usize = 8;
/// The number of requests between updates of the estimated 99th percentile of request sizes.
const REQUESTS_PER_ESTIMATE_UPDATE: u64 = 32;
/// The precision of the request size histograms, in significant digits.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The 99th percentile of the sizes of recent requests.
#[derive(Debug)]
pub(super) struct RequestSizeEstimate {
    histograms: VecDeque<Histogram<u64>>,
    sample_count: u64,
    p99_minor_units: u64,
}

impl RequestSizeEstimate {
    pub(super) fn new() -> Self {
        Self { histograms: VecDeque::from([new_histogram()]), sample_count: 0, p99_minor_units: 0 }
    }

    /// Records the size of a request, capped at `u64::MAX`.
    pub(super) fn observe(&mut self, size: Quantity) {
        let units = saturating::to_u64(size.minor_units().max(0));
        if self.histograms.back().is_none_or(|newest| newest.len() >= REQUESTS_PER_HISTOGRAM) {
            self.histograms.push_back(new_histogram());
            if self.histograms.len() > HISTOGRAMS_MAX {
                self.histograms.pop_front();
            }
        }
        if let Some(newest) = self.histograms.back_mut() {
            // the histogram grows as necessary, so this is not expected to fail
            if let Err(fault) = newest.record(units) {
                tracing::warn!(?fault, units, "the size of a request could not be recorded");
            }
        }
        self.sample_count += 1;
        // while there are few samples, update the estimate after every request
        if self.sample_count < 2 * REQUESTS_PER_ESTIMATE_UPDATE
            || self.sample_count.is_multiple_of(REQUESTS_PER_ESTIMATE_UPDATE)
        {
            self.update_estimate();
        }
    }

    fn update_estimate(&mut self) {
        let mut merged_histogram = new_histogram();
        for histogram in &self.histograms {
            // both histograms grow as necessary, so this is not expected to fail
            if let Err(fault) = merged_histogram.add(histogram) {
                tracing::warn!(?fault, "the recorded sizes of requests could not be merged");
            }
        }
        self.p99_minor_units = merged_histogram.value_at_quantile(0.99).max(1);
    }

    /// Returns the minimum size of a pooled position, which is the 99th percentile of request sizes.
    pub(super) fn position_size_min(&self) -> Quantity {
        Quantity::new(i128::from(self.p99_minor_units))
    }

    /// Returns the maximum size of a pooled position, which is twice the 99th percentile of request sizes.
    pub(super) fn position_size_max(&self) -> Quantity {
        Quantity::new(2 * i128::from(self.p99_minor_units))
    }

    /// Returns the size of a new pooled position. The size is near the maximum, so that the position can pay more
    /// requests before it becomes too small.
    pub(super) fn new_position_size(&self) -> Quantity {
        Quantity::new(7 * i128::from(self.p99_minor_units) / 4)
    }
}

fn new_histogram() -> Histogram<u64> {
    Histogram::new(SIGNIFICANT_DIGITS).expect("the number of digits is a constant that is allowed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_tracks_recent_sizes_and_discards_old_samples() {
        let mut sizes = RequestSizeEstimate::new();
        for size in (1..=1_000).cycle().take(4_000) {
            sizes.observe(Quantity::new(size));
        }
        let assert_near = |estimate: Quantity, expected: i128| {
            let found = estimate.minor_units();
            assert!((expected * 97 / 100..=expected * 103 / 100).contains(&found), "{found}, not about {expected}");
        };
        assert_near(sizes.position_size_min(), 990);
        for size in (1..=1_000).map(|size| size * 50).cycle().take(2_500) {
            sizes.observe(Quantity::new(size));
        }
        assert_near(sizes.position_size_min(), 49_500);
        for size in (1..=1_000).cycle().take(2_500) {
            sizes.observe(Quantity::new(size));
        }
        assert_near(sizes.position_size_min(), 990);
    }
}
