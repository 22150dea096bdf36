//! Counts incidents, such as dropped log lines, that raise a temporary health warning.

use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use seams::sync::Mutex;

/// How long a health warning stays active after the latest incident. It exceeds a typical Prometheus scrape interval.
const WARNING_DURATION_AFTER_INCIDENT: Duration = Duration::from_secs(60);

/// Counts incidents of one kind, such as refused connections, and records the time of the latest incident.
#[derive(Debug)]
pub(crate) struct IncidentCounter(Mutex<(u64, Option<Instant>)>);

impl IncidentCounter {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new((0, None)))
    }

    pub(crate) fn record(&self) {
        let mut state = self.lock_state();
        *state = (state.0 + 1, Some(Instant::now()));
    }

    pub(crate) fn total(&self) -> u64 {
        self.lock_state().0
    }

    pub(crate) fn has_recent_incident(&self) -> bool {
        self.lock_state().1.is_some_and(|latest| latest.elapsed() < WARNING_DURATION_AFTER_INCIDENT)
    }

    fn lock_state(&self) -> MutexGuard<'_, (u64, Option<Instant>)> {
        self.0.lock()
    }
}
