//! Congestion control: limits the number of in-flight transactions of a queue.
//!
//! Once the ledger is saturated, additional transactions only queue there. Queued proposals delay the transactions that
//! complete settlements, so an overloaded ledger's throughput would keep falling. When latency rises far above its
//! minimum, the window shrinks, and requests wait in the client, where they fill larger batches.

use std::time::Duration;

use tokio::time::Instant;

/// The ratio of smoothed to minimum latency above which the ledger is considered overloaded. Network distance alone
/// does not raise this ratio, because it also raises the minimum latency.
const OVERLOAD_LATENCY_RATIO: u32 = 10;
/// The minimum size of the congestion window, in requests. It is enough to fill large bundles at several nodes.
const CONGESTION_WINDOW_REQUESTS_MIN: usize = 8_192;
/// The smoothing factor of the latency average: each new sample has a weight of 1 divided by this value.
const LATENCY_SMOOTHING_DIVISOR: u32 = 8;
/// Controls how fast the recorded minimum latency drifts upwards: each window adjustment adds `minimum / divisor`. A
/// stale minimum expires within about an hour, so the window adapts to a slower network route but still detects
/// overload.
const MIN_LATENCY_GROWTH_DIVISOR: u32 = 16_384;

/// The resolution of Tokio's timers.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Adapts the limit on in-flight transactions to their observed latency.
#[derive(Debug)]
pub(super) struct CongestionWindow {
    /// The maximum number of requests in one transaction.
    batch_size: usize,
    in_flight_transactions_max: usize,
    in_flight_limit: usize,
    /// The moving average of transaction latency, or `None` until the first transaction finishes.
    smoothed_latency: Option<Duration>,
    /// The lowest observed latency among transactions that carried at least half of the maximum number of requests.
    min_latency: Option<Duration>,
    /// The time at which the in-flight limit was last adjusted.
    adjusted_at: Option<Instant>,
    /// The time at which a transaction with more than one request last finished.
    last_batch_finished_at: Option<Instant>,
}

impl CongestionWindow {
    /// Creates a window with the given limits on requests per transaction and on transactions in flight.
    pub(super) const fn new(batch_size: usize, in_flight_max: usize) -> Self {
        Self {
            batch_size,
            in_flight_transactions_max: in_flight_max,
            in_flight_limit: in_flight_max,
            smoothed_latency: None,
            min_latency: None,
            adjusted_at: None,
            last_batch_finished_at: None,
        }
    }

    /// Returns the current limit on transactions in flight.
    pub(super) const fn in_flight_limit(&self) -> usize {
        self.in_flight_limit
    }

    /// Returns how long to wait for more requests before sending a transaction: at most `linger_max`, and at most half
    /// the transaction latency.
    ///
    /// A lone request waits only if more are likely to follow, because a transaction is in flight or a multi-request
    /// transaction has just finished. Timers fire late rather than early, so a wait shorter than the timer resolution
    /// is skipped if nothing is in flight.
    pub(super) fn linger_time(
        &self,
        linger_max: Duration,
        in_flight_count: usize,
        waiting_count: usize,
        now: Instant,
    ) -> Duration {
        let half = self.smoothed_latency.map(|latency| latency / 2);
        let linger = half.map_or(linger_max, |half| linger_max.min(half));
        let is_alone = waiting_count <= 1
            && self.last_batch_finished_at.is_none_or(|last_batch_finished_at| now >= last_batch_finished_at + linger);
        if in_flight_count == 0 && (is_alone || half.is_some_and(|half| half < TIMER_RESOLUTION)) {
            Duration::ZERO
        } else {
            linger
        }
    }

    /// Records the latency of a finished transaction, and adjusts the in-flight limit. `request_count` is the number of
    /// requests in that transaction, and `in_flight_count` is the number of transactions that were in flight.
    pub(super) fn record_completion(
        &mut self,
        request_count: usize,
        in_flight_count: usize,
        latency: Duration,
        now: Instant,
    ) {
        // Update the moving average, giving the new sample a weight of one eighth as TCP does for round-trip times (RFC
        // 6298).
        let smoothed_latency = self
            .smoothed_latency
            .map_or(latency, |before| (before * (LATENCY_SMOOTHING_DIVISOR - 1) + latency) / LATENCY_SMOOTHING_DIVISOR);
        self.smoothed_latency = Some(smoothed_latency);
        if request_count > 1 {
            self.last_batch_finished_at = Some(now);
        }
        if 2 * request_count < self.batch_size {
            return;
        }
        let min_latency = self.min_latency.map_or(latency, |min_latency| latency.min(min_latency));
        self.min_latency = Some(min_latency);
        // Adjust the limit at most once per round trip, because an adjustment affects only transactions that are sent
        // after it.
        if self.adjusted_at.is_some_and(|adjusted_at| now < adjusted_at + smoothed_latency) {
            return;
        }
        self.adjusted_at = Some(now);
        self.min_latency = Some(min_latency + min_latency / MIN_LATENCY_GROWTH_DIVISOR);
        self.in_flight_limit = if smoothed_latency > min_latency * OVERLOAD_LATENCY_RATIO {
            let min = CONGESTION_WINDOW_REQUESTS_MIN.div_ceil(self.batch_size).min(self.in_flight_transactions_max);
            (self.in_flight_limit.min(in_flight_count) * 7 / 8).max(min)
        } else {
            (self.in_flight_limit + self.in_flight_limit / 8 + 1).min(self.in_flight_transactions_max)
        };
    }
}

#[cfg(test)]
mod tests {

    use seams::saturating;

    use super::*;

    const ONE_MILLISECOND: Duration = Duration::from_millis(1);

    /// Simulates a full window against a ledger with a base latency of `min_latency` and a throughput of `per_second`
    /// transactions. Returns the window's limit after each round trip.
    fn limits_under_load(batch: usize, min_latency: Duration, per_second: u32) -> Vec<usize> {
        let mut window = CongestionWindow::new(batch, 4_096);
        let mut now = Instant::now();
        window.record_completion(batch, 1, min_latency, now);
        let round = |_| {
            let open = window.in_flight_limit();
            let number = saturating::to_u32(open);
            let queueing_delay = Duration::from_secs(1) * number / per_second;
            for _ in 0..open {
                now += queueing_delay.max(min_latency) / number;
                window.record_completion(batch, open, queueing_delay.max(min_latency), now);
            }
            window.in_flight_limit()
        };
        (0..100).map(round).collect()
    }

    #[test]
    fn the_limit_shrinks_to_what_an_overloaded_ledger_handles() {
        let limits = limits_under_load(200, ONE_MILLISECOND * 20, 250);
        // the limit settles near the number of transactions that the ledger handles in 200 ms
        assert!(limits.iter().skip(40).all(|limit| (30..=60).contains(limit)), "{limits:?}");
    }

    #[test]
    fn the_limit_never_falls_below_its_floor() {
        let limits = limits_under_load(200, ONE_MILLISECOND, 10);
        let floor = CONGESTION_WINDOW_REQUESTS_MIN.div_ceil(200);
        assert!(limits.iter().all(|limit| *limit >= floor), "{limits:?}");
        assert!(limits.last().is_some_and(|limit| *limit <= floor + floor / 7), "{limits:?}");
        assert!(limits_under_load(1, ONE_MILLISECOND, 10).iter().all(|limit| *limit == 4_096));
    }

    #[test]
    fn constant_high_latency_does_not_shrink_the_window() {
        let limits = limits_under_load(50, ONE_MILLISECOND * 750, 1_000_000);
        assert!(limits.iter().all(|limit| *limit == 4_096), "{limits:?}");
    }

    #[test]
    fn small_transactions_do_not_set_the_minimum_latency() {
        let mut window = CongestionWindow::new(100, 4_096);
        let mut now = Instant::now();
        for (requests, latency) in [
            (1, ONE_MILLISECOND),
            (100, ONE_MILLISECOND * 50),
            (100, ONE_MILLISECOND * 60),
            (100, ONE_MILLISECOND * 70),
        ] {
            now += ONE_MILLISECOND * 1_000;
            window.record_completion(requests, 1_000, latency, now);
        }
        assert_eq!(window.in_flight_limit(), 4_096);
        assert!(
            window.smoothed_latency.is_some_and(|latency| latency > ONE_MILLISECOND && latency < ONE_MILLISECOND * 30)
        );
    }
}
