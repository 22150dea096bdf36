//! Computes the in-flight window, which limits how much work a gateway admits and how many bundles it processes
//! concurrently.
//!
//! A few bundles keep a small machine busy. The window grows with three measurements, none of which a longer queue in
//! the nodes can raise, so it stays small while the nodes are the bottleneck:
//!
//! * the network delay between regions, because requests would otherwise wait for each other's round trips;
//! * the time of a log sync, because all bundles in flight can share one sync;
//! * the number of bundles that the validators are working on.
//!
//! The gateway's queue limits still bound the memory.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::saturating;

use super::GatewayOptions;
use super::linger::LINGER_TIME_MIN;
use crate::round_trips::SAME_REGION_RTT_MAX;

/// The number of bytes that admission control counts as one unit of work. Processing 4 KiB costs about as much as one
/// transaction, which is also one unit.
pub(crate) const BYTES_PER_ADMISSION_PERMIT: usize = 4 * 1_024;
/// The base capacity of the gateway's main (bulk) queue, in units of one transaction or 4 KiB. With few validators,
/// this allows two bundles in flight (each up to 256 transactions or 1 MiB) and one being filled. Quadrupling the
/// capacity increased latency without raising throughput.
pub(crate) const BULK_QUEUE_CAPACITY: u32 = 3 * 256;
/// The base capacity of the gateway's low-latency queue, in units of one transaction or 4 KiB.
pub(crate) const LOW_LATENCY_QUEUE_CAPACITY: u32 = 128;
/// The maximum number of extra in-flight bundles that compensate for network delay. The cap leaves permits for the
/// bundles that are being processed.
const NETWORK_DELAY_EXTRA_BUNDLES_MAX: u32 = 40;
/// The maximum number of extra in-flight bundles that compensate for slow log syncs. The cap is low because a light
/// client's transaction is applied after all bundles that are already in the log.
const SLOW_DISK_EXTRA_BUNDLES_MAX: usize = 6;

/// The extra capacity that is added to the gateway's base in-flight limits, to account for network delay, slow log
/// syncs and busy validators. The default adds nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct InFlightWindow {
    /// The interval between sending partly filled bundles, or `None` within one region. Without this pacing, a burst
    /// would use all permits and then wait for a round trip.
    pub(super) pacing_interval: Option<Duration>,
    extra_bundle_count: usize,
    /// Further bundles that may be in flight only if they are full, because more small bundles would only add overhead.
    pub(super) extra_full_bundle_count: usize,
    pub(crate) extra_bulk_capacity: usize,
    pub(crate) extra_low_latency_capacity: usize,
}

impl InFlightWindow {
    pub(super) fn for_network_delay(delay: Duration, options: &GatewayOptions) -> Self {
        if delay <= SAME_REGION_RTT_MAX || is_injected(InjectedBug::InFlightLimitIgnoresLatency) {
            return Self::default();
        }
        let spacing = LINGER_TIME_MIN.max(delay / NETWORK_DELAY_EXTRA_BUNDLES_MAX);
        let extra_bundles = usize::try_from(delay.as_micros().div_ceil(spacing.as_micros())).unwrap_or_default();
        let pieces = extra_bundles.saturating_mul(options.bundle_transactions_max).min(spare_queue_capacity(options));
        Self {
            pacing_interval: Some(spacing),
            extra_bundle_count: extra_bundles,
            extra_full_bundle_count: 0,
            extra_bulk_capacity: pieces - pieces / 8,
            extra_low_latency_capacity: pieces / 8,
        }
    }

    /// Adds one full bundle for every few milliseconds that a log sync takes.
    pub(super) fn with_log_sync_time(self, sync_time: Duration, options: &GatewayOptions) -> Self {
        if is_injected(InjectedBug::InFlightLimitIgnoresDisk) {
            return self;
        }
        let bundles = saturating::to_usize(saturating::micros(sync_time) / saturating::micros(LINGER_TIME_MIN));
        self.with_full_bundles(bundles.min(SLOW_DISK_EXTRA_BUNDLES_MAX), options)
    }

    /// Adds two full bundles for each bundle that the validators are working on: one being validated, and one being
    /// sequenced or waiting.
    pub(super) fn with_bundles_in_validation(self, bundles: usize, options: &GatewayOptions) -> Self {
        self.with_full_bundles(2 * bundles, options)
    }

    fn with_full_bundles(self, bundles: usize, options: &GatewayOptions) -> Self {
        let room =
            spare_queue_capacity(options).saturating_sub(self.extra_bulk_capacity + self.extra_low_latency_capacity);
        Self {
            extra_full_bundle_count: self.extra_full_bundle_count + bundles,
            extra_bulk_capacity: self.extra_bulk_capacity + (bundles * options.bundle_transactions_max).min(room),
            ..self
        }
    }

    /// Returns the limit on in-flight bundles per submission queue, given the number of bundles that the validators can
    /// process concurrently, and whether the next bundle would be full.
    pub(super) fn in_flight_bundle_limit(
        &self,
        options: &GatewayOptions,
        validator_concurrency: usize,
        is_full: bool,
    ) -> usize {
        let extra_bundles = self.extra_bundle_count + if is_full { self.extra_full_bundle_count } else { 0 };
        (options.bundles_in_flight_base_limit.max(validator_concurrency + 1) + extra_bundles)
            .min(options.bundles_in_flight_max)
    }
}

/// Returns how far the gateway's queue limit exceeds the base admission limits, in units of one transaction or 4 KiB.
fn spare_queue_capacity(options: &GatewayOptions) -> usize {
    let queue = options.queued_transactions_max.min(options.queued_bytes_max / BYTES_PER_ADMISSION_PERMIT);
    queue.saturating_sub(saturating::to_usize(BULK_QUEUE_CAPACITY + LOW_LATENCY_QUEUE_CAPACITY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_capacity_grows_with_network_delay_up_to_the_queue_limit() {
        let limits = |millis, queued_transactions_max| {
            let options = GatewayOptions { queued_transactions_max, ..GatewayOptions::default() };
            let window = InFlightWindow::for_network_delay(Duration::from_millis(millis), &options);
            (
                window.in_flight_bundle_limit(&options, 1, false),
                window.extra_bulk_capacity + window.extra_low_latency_capacity,
            )
        };
        assert_eq!([1, 70, 4_000].map(|millis| limits(millis, 16_384)), [(2, 0), (16, 3_584), (42, 10_240)]);
        assert_eq!([100, 1_000].map(|queue| limits(70, queue).1), [0, 104]);
    }

    #[test]
    fn in_flight_capacity_grows_with_busy_validators_up_to_the_queue_limit() {
        let options = GatewayOptions::default();
        let limits = |millis, busy| {
            let window = InFlightWindow::for_network_delay(Duration::from_millis(millis), &options)
                .with_bundles_in_validation(busy, &options);
            (
                window.in_flight_bundle_limit(&options, 4, true),
                window.extra_bulk_capacity + window.extra_low_latency_capacity,
            )
        };
        assert_eq!([0, 1, 2, 4].map(|busy| limits(1, busy)), [(5, 0), (7, 512), (9, 1_024), (13, 2_048)]);
        assert_eq!([1, 4_000].map(|millis| limits(millis, 256)), [(64, 16_384 - 896); 2]);
    }

    #[test]
    fn slow_log_syncs_admit_a_few_more_full_bundles() {
        let options = GatewayOptions::default();
        let limits = |millis| {
            let window = InFlightWindow::default().with_log_sync_time(Duration::from_millis(millis), &options);
            [false, true].map(|is_full| window.in_flight_bundle_limit(&options, 1, is_full))
        };
        assert_eq!([1, 10, 400].map(limits), [[2, 2], [2, 4], [2, 8]]);
    }
}
