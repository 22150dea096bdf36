//! Wall clocks: each node has its own, with an offset, a drift and jumps.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use seams::Clock;
use seams::saturating;

use crate::sim::world::Simulation;

/// The time at which simulations usually begin: 2027-01-15T08:00:00Z.
pub(super) const EPOCH_MILLIS: i64 = 1_800_000_000_000;
/// How long clocks drift after the simulation starts, in milliseconds. Without this limit, a one-hour run would skew
/// most clocks by more than a transaction's validity period.
const DRIFT_PERIOD_MS: i64 = 300_000;

/// One machine's wall clock.
#[derive(Debug)]
pub struct NodeClock {
    world: Simulation,
    drift_per_mille: i64,
    offset_millis: AtomicI64,
    /// The error of the time server that all machines share.
    shared_step_millis: AtomicI64,
    unix_millis_min: u64,
}

impl NodeClock {
    /// Creates a clock that is off by up to `skew` and drifts by up to one per cent.
    #[must_use]
    pub fn new(world: &Simulation, skew: Duration) -> Self {
        let skew = u64::try_from(skew.as_millis()).unwrap_or_default();
        let random_signed = |range: u64| {
            let drawn = i64::try_from(world.between(0..=range.saturating_mul(2))).unwrap_or_default();
            drawn.saturating_sub(i64::try_from(range).unwrap_or_default())
        };
        let (offset, drift) = (random_signed(skew), random_signed(10));
        Self { drift_per_mille: drift, offset_millis: AtomicI64::new(offset), ..Self::exact(world) }
    }

    /// A clock without offset or drift.
    #[must_use]
    pub fn exact(world: &Simulation) -> Self {
        Self {
            world: world.clone(),
            drift_per_mille: 0,
            offset_millis: AtomicI64::new(0),
            shared_step_millis: AtomicI64::new(0),
            unix_millis_min: 0,
        }
    }

    /// Makes the clock report `unix_millis_min` until it has advanced beyond that time.
    pub(super) fn not_before(self, unix_millis_min: u64) -> Self {
        Self { unix_millis_min, ..self }
    }

    pub(super) fn set_shared_step(&self, millis: i64) {
        self.shared_step_millis.store(millis, Ordering::Relaxed);
    }

    /// Moves the clock by `millis`, forward or back, but leaves its offset within `offset_max`; both in milliseconds.
    pub fn jump(&self, millis: i64, offset_max: i64) {
        let offset = self.offset_millis.load(Ordering::Relaxed).saturating_add(millis);
        self.offset_millis.store(offset.clamp(offset_max.saturating_neg(), offset_max), Ordering::Relaxed);
    }
}

impl Clock for NodeClock {
    fn unix_millis(&self) -> u64 {
        let elapsed = saturating::to_i64(self.world.now().as_millis());
        let drifted = elapsed.saturating_add(elapsed.min(DRIFT_PERIOD_MS).saturating_mul(self.drift_per_mille) / 1000);
        let start =
            EPOCH_MILLIS.saturating_sub(i64::try_from(self.world.wall_clock_rewind().as_millis()).unwrap_or_default());
        let error = self.offset_millis.load(Ordering::Relaxed) + self.shared_step_millis.load(Ordering::Relaxed);
        let reading = start.saturating_add(drifted).saturating_add(error);
        u64::try_from(reading).unwrap_or_default().max(self.unix_millis_min)
    }
}
