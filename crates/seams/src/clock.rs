//! Calendar time, for log entries and for display only. Durations and deadlines use `tokio::time`.

use std::fmt::Debug;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::saturating;

/// A source of the current calendar time.
pub trait Clock: Send + Sync + Debug + 'static {
    /// Milliseconds since 1970-01-01 UTC. May jump in both directions: callers that need monotonic time
    /// keep the maximum.
    fn unix_millis(&self) -> u64;
}

/// The machine's clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

/// The machine's clock with a constant error, to test the effects of wrong clocks.
#[derive(Debug, Clone, Copy)]
pub struct ShiftedClock {
    /// Added to the machine's time, in milliseconds. Positive values make the clock fast.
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
