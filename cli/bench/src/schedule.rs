//! The arrival schedule of an open loop, which starts settlements at a fixed rate regardless of the ledger's speed.

use std::time::Duration;

use seams::saturating;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// The start times of requests (arrivals) at a fixed rate, beginning at time zero. Each time is computed from the start
/// of the run, so rounding errors do not accumulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArrivalSchedule {
    settlements_per_second: u32,
    settlements_per_arrival: u16,
}

impl ArrivalSchedule {
    /// Creates a schedule that starts `settlements_per_arrival` settlements at a time, at the given overall rate.
    /// Returns `None` if either argument is zero.
    #[must_use]
    pub const fn new(settlements_per_second: u32, settlements_per_arrival: u16) -> Option<Self> {
        if settlements_per_second == 0 || settlements_per_arrival == 0 {
            return None;
        }
        Some(Self { settlements_per_second, settlements_per_arrival })
    }

    /// Returns the scheduled time of request number `arrival`, relative to the start of the run.
    #[must_use]
    pub fn arrival_offset(&self, arrival: u64) -> Duration {
        let settlements = u128::from(arrival) * u128::from(self.settlements_per_arrival);
        let nanos = settlements * NANOS_PER_SECOND / u128::from(self.settlements_per_second);
        Duration::from_nanos(saturating::to_u64(nanos))
    }

    /// Returns the number of requests scheduled before `time`, which is relative to the start of the run.
    #[must_use]
    pub fn arrivals_before(&self, time: Duration) -> u64 {
        let nanos_by_rate = time.as_nanos() * u128::from(self.settlements_per_second);
        let arrivals = nanos_by_rate.div_ceil(u128::from(self.settlements_per_arrival) * NANOS_PER_SECOND);
        saturating::to_u64(arrivals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arrival_count_matches_the_rate_for_any_duration() {
        for (rate, per_arrival, seconds, arrivals) in
            [(1, 1, 10, 10), (3, 1, 1, 3), (1_000, 1, 60, 60_000), (100, 50, 5, 10), (7, 3, 9, 21), (10, 200, 5, 1)]
        {
            let schedule = ArrivalSchedule::new(rate, per_arrival).expect("neither is zero");
            assert_eq!(schedule.arrivals_before(Duration::from_secs(seconds)), arrivals, "{rate} {per_arrival}");
        }
    }

    #[test]
    fn an_arrival_is_counted_once_its_scheduled_time_has_passed() {
        let schedule = ArrivalSchedule::new(4_000, 2).expect("neither is zero");
        assert_eq!(schedule.arrival_offset(0), Duration::ZERO);
        assert_eq!(schedule.arrival_offset(2_000), Duration::from_secs(1));
        for arrival in 0..5_000 {
            let due = schedule.arrival_offset(arrival);
            assert_eq!(schedule.arrivals_before(due), arrival);
            assert_eq!(schedule.arrivals_before(due + Duration::from_nanos(1)), arrival + 1);
        }
    }

    #[test]
    fn a_rate_of_zero_has_no_schedule() {
        assert_eq!((ArrivalSchedule::new(0, 1), ArrivalSchedule::new(1, 0)), (None, None));
    }
}
