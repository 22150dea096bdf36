//! Wall-clock time, used only for log entries and for display. Durations and deadlines use `tokio::time`.

use std::fmt::Debug;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::saturating;

/// A source of wall-clock time.
pub trait Clock: Send + Sync + Debug + 'static {
    /// Returns the milliseconds since 1970-01-01 UTC. The value may jump forwards or backwards, so a caller that needs
    /// monotonic time must track the maximum.
    fn unix_millis(&self) -> u64;
}

/// The machine's clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

/// The system clock with a constant offset, for testing the effects of clock skew.
#[derive(Debug, Clone, Copy)]
pub struct ShiftedClock {
    /// The offset that is added to the system time, in milliseconds. A positive offset puts the clock ahead.
    pub offset_ms: i64,
}

impl Clock for ShiftedClock {
    fn unix_millis(&self) -> u64 {
        SystemClock.unix_millis().saturating_add_signed(self.offset_ms)
    }
}

impl Clock for SystemClock {
    fn unix_millis(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, saturating::millis)
    }
}
