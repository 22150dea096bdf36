//! Computes the in-flight window, which limits how much work a gateway admits and how many bundles it processes
//! concurrently.
//!
//! Within one region, a few bundles keep the CPUs busy. Across regions, one more bundle must be in flight for every few
//! milliseconds of network delay, or requests would wait for each other's round trips. The window also grows with the
//! number of busy validators. Idle validators add nothing, so the window stays small while the nodes are the
//! bottleneck. The gateway's queue limits still bound the memory.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::saturating;

use super::GatewayOptions;
use super::linger::PAUSE_MIN;
use crate::round_trips::SAME_REGION_RTT_MAX;

/// The number of bytes that admission control counts as one unit of work. Processing 4 KiB costs about as much as one
/// transaction, which is also one unit.
pub(crate) const PIECE_BYTES: usize = 4 * 1_024;
/// The base capacity of the gateway's main (bulk) queue, in units of one transaction or 4 KiB. With few validators,
/// this allows two bundles in flight (each up to 256 transactions or 1 MiB) and one being filled. Quadrupling the
/// capacity increased latency without raising throughput.
pub(crate) const BULK_PIECES_MAX: u32 = 3 * 256;
/// The base capacity of the gateway's low-latency queue, in units of one transaction or 4 KiB.
pub(crate) const LIGHT_PIECES_MAX: u32 = 128;
/// The maximum number of extra in-flight bundles that compensate for network delay. The cap leaves permits for the
/// bundles that are being processed.
const SPACED_BUNDLES_MAX: u32 = 40;

/// The extra capacity that is added to the gateway's base in-flight limits, to account for network delay and for the
/// number of busy validators. The default adds nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Window {
    /// The interval between sending partly filled bundles, or `None` within one region. Without this pacing, a burst
    /// would use all permits and then wait for a round trip.
    pub(super) spacing: Option<Duration>,
    pub(super) extra_bundles: usize,
    pub(crate) extra_bulk_pieces: usize,
    pub(crate) extra_light_pieces: usize,
}

impl Window {
    pub(super) fn for_delay(delay: Duration, options: &GatewayOptions) -> Self {
        if delay <= SAME_REGION_RTT_MAX || is_injected(InjectedBug::WindowIgnoresDelay) {
            return Self::default();
        }
        let spacing = PAUSE_MIN.max(delay / SPACED_BUNDLES_MAX);
        let extra_bundles = usize::try_from(delay.as_micros().div_ceil(spacing.as_micros())).unwrap_or_default();
        let pieces = extra_bundles.saturating_mul(options.bundle_transactions_max).min(spare_queue_pieces(options));
        Self {
            spacing: Some(spacing),
            extra_bundles,
            extra_bulk_pieces: pieces - pieces / 8,
            extra_light_pieces: pieces / 8,
        }
    }

    /// Adds capacity for two full bundles per busy validator after the first: one being validated, and one being
    /// sequenced or waiting.
    pub(super) fn with_busy_validators(self, busy: usize, options: &GatewayOptions) -> Self {
        let extra_validators = busy.saturating_sub(1);
        let room = spare_queue_pieces(options).saturating_sub(self.extra_bulk_pieces + self.extra_light_pieces);
        Self {
            extra_bundles: self.extra_bundles + extra_validators,
            extra_bulk_pieces: self.extra_bulk_pieces
                + (2 * extra_validators * options.bundle_transactions_max).min(room),
            ..self
        }
    }

    /// Returns the limit on in-flight bundles per submission queue, given the number of bundles that the validators can
    /// process concurrently.
    pub(super) fn bundle_limit(&self, options: &GatewayOptions, at_once: usize) -> usize {
        (options.bundles_in_flight.max(at_once + 1) + self.extra_bundles).min(options.bundles_in_flight_max)
    }
}

/// Returns how far the gateway's queue limit exceeds the base admission limits, in units of one transaction or 4 KiB.
fn spare_queue_pieces(options: &GatewayOptions) -> usize {
    let queue = options.queued_transactions_max.min(options.queued_bytes_max / PIECE_BYTES);
    queue.saturating_sub(saturating::to_usize(BULK_PIECES_MAX + LIGHT_PIECES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_with_the_delay_and_stays_within_the_queue() {
        let limits = |millis, queued_transactions_max| {
            let options = GatewayOptions { queued_transactions_max, ..GatewayOptions::default() };
            let window = Window::for_delay(Duration::from_millis(millis), &options);
            (window.bundle_limit(&options, 1), window.extra_bulk_pieces + window.extra_light_pieces)
        };
        assert_eq!([1, 70, 4_000].map(|millis| limits(millis, 16_384)), [(2, 0), (16, 3_584), (42, 10_240)]);
        assert_eq!([100, 1_000].map(|queue| limits(70, queue).1), [0, 104]);
    }

    #[test]
    fn only_busy_validators_widen_admission_and_never_beyond_the_queue() {
        let options = GatewayOptions::default();
        let limits = |millis, busy| {
            let window =
                Window::for_delay(Duration::from_millis(millis), &options).with_busy_validators(busy, &options);
            (window.bundle_limit(&options, 4), window.extra_bulk_pieces + window.extra_light_pieces)
        };
        assert_eq!([0, 1, 2, 4].map(|busy| limits(1, busy)), [(5, 0), (5, 0), (6, 512), (8, 1_536)]);
        assert_eq!([1, 4_000].map(|millis| limits(millis, 256)), [(64, 16_384 - 896); 2]);
    }
}
