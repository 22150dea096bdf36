//! Measures the speed of a validator instance, and predicts when it would finish another bundle.
//!
//! A pool sees only its own requests. Those of other gateways make the instance appear slower, so the measured speed is
//! this pool's share of the instance. Every pool keeps its backlog near [`BACKLOG_TIME_TARGET`], and further bundles
//! wait in the gateway, where they can still go to any validator. Work is counted in ordinary transactions.

use std::time::Duration;

use seams::saturating;
use tokio::time::Instant;

/// The time in which a saturated instance should finish its backlog. It is long enough to keep the instance busy, and
/// short enough that queueing causes no hedged requests.
pub(super) const BACKLOG_TIME_TARGET: Duration = Duration::from_millis(300);
/// The work that a pool may always send, beyond the measured limit. As in FAST TCP, this constant makes the gateways
/// that share an instance converge to equal shares.
pub(super) const WORK_ALLOWANCE: usize = 16;
/// The work that an instance is assumed to finish within the target before its speed is known.
pub(super) const UNMEASURED_WORK_MAX: usize = 64;
/// A backlog may be at most this multiple of the largest recent one, because a speed that was measured with little work
/// may not hold for more.
const BACKLOG_GROWTH_FACTOR: usize = 3;
/// Each response has a weight of one in this many in the moving averages.
const MOVING_AVERAGE_DIVISOR: u32 = 4;
/// The fixed-point scale of the summed work, which keeps rounding errors small.
const WORK_SCALE: u64 = 256;
/// An idle instance's measurement expires after this multiple of its latency. An instance that was slow once is
/// therefore tried again, and one that stays slow delays few bundles.
const MEASUREMENT_LIFETIME_FACTOR: u32 = 8;
const MEASUREMENT_LIFETIME_MIN: Duration = Duration::from_secs(1);

/// The bundles that one pool has in flight at one instance.
#[derive(Debug)]
pub(super) struct Backlog {
    pub(super) bundle_count: usize,
    work: usize,
    /// The time of the latest response, or of the request that ended an idle period.
    last_progress_at: Instant,
    measurement: Option<Measurement>,
}

/// Exponentially weighted sums over the recent responses. Their ratio is dominated by large backlogs, so the fixed cost
/// of a small request does not distort it.
#[derive(Debug, Clone, Copy, Default)]
struct Measurement {
    latency: Duration,
    backlog_work: u64,
    /// The largest recent backlog. It decays by an eighth with each response.
    peak_backlog_work: usize,
}

impl Measurement {
    /// Returns the work that the instance can be relied on to finish within `time`.
    fn work_within(&self, time: Duration) -> usize {
        let work = saturating::micros(time).saturating_mul(self.backlog_work) / saturating::micros(self.latency).max(1);
        let tested_work = (self.peak_backlog_work * BACKLOG_GROWTH_FACTOR).max(UNMEASURED_WORK_MAX);
        saturating::to_usize(work / WORK_SCALE).min(tested_work)
    }
}

/// One bundle's entry in a [`Backlog`].
#[derive(Debug, Clone, Copy)]
pub(super) struct BacklogEntry {
    work: usize,
    /// The work in flight when the bundle was sent, including its own.
    backlog_work: usize,
}

impl Backlog {
    pub(super) const fn new(now: Instant) -> Self {
        Self { bundle_count: 0, work: 0, last_progress_at: now, measurement: None }
    }

    pub(super) fn add(&mut self, work: usize, now: Instant) -> BacklogEntry {
        if self.bundle_count == 0 {
            self.measurement = self.current_measurement(now);
            self.last_progress_at = now;
        }
        self.bundle_count += 1;
        self.work += work;
        BacklogEntry { work, backlog_work: self.work }
    }

    /// Removes a bundle whose call has ended. `latency` is `None` if the call failed.
    pub(super) fn remove(&mut self, entry: BacklogEntry, latency: Option<Duration>, now: Instant) {
        // The instance may have left the pool and joined again during the call.
        self.bundle_count = self.bundle_count.saturating_sub(1);
        self.work = self.work.saturating_sub(entry.work);
        let Some(latency) = latency else { return };
        let earlier = self.measurement.unwrap_or_default();
        let backlog_work = saturating::to_u64(entry.backlog_work) * WORK_SCALE;
        self.measurement = Some(Measurement {
            peak_backlog_work: entry.backlog_work.max(earlier.peak_backlog_work - earlier.peak_backlog_work / 8),
            latency: earlier.latency - earlier.latency / MOVING_AVERAGE_DIVISOR + latency,
            backlog_work: earlier.backlog_work - earlier.backlog_work / u64::from(MOVING_AVERAGE_DIVISOR)
                + backlog_work,
        });
        self.last_progress_at = now;
    }

    /// Predicts how long the instance would take to finish its backlog and `work`. An instance of unknown speed is
    /// assumed to be fast, and a silent one to stay silent for as long again.
    pub(super) fn time_to_finish(&self, work: usize, now: Instant) -> Duration {
        let predicted = self.current_measurement(now).map_or(Duration::ZERO, |measured| {
            let work = saturating::to_u64(self.work + work) * WORK_SCALE;
            Duration::from_micros(
                saturating::micros(measured.latency).saturating_mul(work) / measured.backlog_work.max(1),
            )
        });
        if self.bundle_count == 0 { predicted } else { predicted.max(now - self.last_progress_at) }
    }

    /// Returns the largest bundle that suits the instance, or `None` if its speed is unknown. Two such bundles fit into
    /// the target, so that the instance has work while a response is in transit.
    pub(super) fn bundle_work_max(&self, round_trip: Duration, now: Instant) -> Option<usize> {
        Some(self.current_measurement(now)?.work_within((BACKLOG_TIME_TARGET + round_trip) / 2))
    }

    /// Whether the backlog would stay within the target if `work` were added.
    pub(super) fn has_room_for(&self, work: usize, round_trip: Duration, now: Instant) -> bool {
        let work_max = self
            .current_measurement(now)
            .map_or(UNMEASURED_WORK_MAX, |it| it.work_within(BACKLOG_TIME_TARGET + round_trip));
        self.work + work <= work_max.saturating_add(WORK_ALLOWANCE)
    }

    /// Whether the instance should take over a bundle that has waited for `waited` elsewhere: it is idle, or is
    /// responding and would be faster. Otherwise the hedged request would only take capacity from other bundles.
    pub(super) fn can_take_over(&self, work: usize, waited: Duration, now: Instant) -> bool {
        self.bundle_count == 0
            || (now - self.last_progress_at <= waited / 2 && self.time_to_finish(work, now) <= waited)
    }

    fn current_measurement(&self, now: Instant) -> Option<Measurement> {
        self.measurement.filter(|measured| {
            let lifetime = measured.latency / MOVING_AVERAGE_DIVISOR * MEASUREMENT_LIFETIME_FACTOR;
            self.bundle_count > 0 || now - self.last_progress_at < lifetime.max(MEASUREMENT_LIFETIME_MIN)
        })
    }
}
