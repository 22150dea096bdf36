//! Runs compactions at a small multiple of the ingest rate, and faster as they fall behind.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use seams::saturating;
use seams::sync::Mutex;

/// The minimum compaction rate, in bytes per second. Normally, each compaction runs at the rate at which the whole
/// database is written, which is a small multiple of one table's write rate.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// The compaction rate doubles each time the backlog grows by this number of sorted runs.
const EXCESS_SORTED_RUNS_PER_RATE_DOUBLING: u64 = 2;
/// The number of bytes that a compaction processes between pauses. This is about a millisecond of work.
const BYTES_BETWEEN_PAUSES: usize = 32 << 10;

/// The rate limit for one database's compactions. No limit applies until the database has ingested two bulk writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct CompactionRateLimiter(Arc<Mutex<RateLimiterState>>);

#[derive(Debug, Default)]
struct RateLimiterState {
    last_ingest_at: Option<Instant>,
    bytes_per_second: Option<u64>,
}

impl CompactionRateLimiter {
    /// Records a bulk write. `surplus_runs` is the number of excess sorted runs in the table whose compaction is
    /// furthest behind.
    pub(crate) fn record_ingest(&self, directory: &Path, bytes: usize, surplus_runs: u64) {
        let has_free_space = super::has_free_space_for_pacing(directory);
        let mut state = self.0.lock();
        let previous_ingest = state.last_ingest_at.replace(Instant::now()).filter(|_| has_free_space);
        state.bytes_per_second = previous_ingest
            .map(|previous_ingest| compaction_bytes_per_second(bytes, previous_ingest.elapsed(), surplus_runs));
    }

    pub(crate) fn begin_compaction(&self) -> CompactionThrottle {
        CompactionThrottle { rate_limiter: self.clone(), bytes_since_pause: 0, last_pause_ended_at: Instant::now() }
    }
}

fn compaction_bytes_per_second(ingested_bytes: usize, interval: Duration, surplus_runs: u64) -> u64 {
    let ingest = u128::try_from(ingested_bytes).unwrap_or_default() * 1_000 / interval.as_millis().max(1);
    let base_rate = saturating::to_u64(ingest).max(BYTES_PER_SECOND_MIN);
    base_rate.saturating_mul(1 << (surplus_runs / EXCESS_SORTED_RUNS_PER_RATE_DOUBLING).min(32))
}

/// Throttles one running compaction to the database's compaction rate limit.
pub(crate) struct CompactionThrottle {
    rate_limiter: CompactionRateLimiter,
    bytes_since_pause: usize,
    last_pause_ended_at: Instant,
}

impl CompactionThrottle {
    /// Records that a row of `row_bytes` bytes was compacted, and sleeps if the compaction is exceeding its rate limit.
    pub(crate) fn throttle_row(&mut self, row_bytes: usize) {
        self.bytes_since_pause += row_bytes;
        if self.bytes_since_pause < BYTES_BETWEEN_PAUSES {
            return;
        }
        let bytes = u64::try_from(std::mem::take(&mut self.bytes_since_pause)).unwrap_or_default();
        let rate = self.rate_limiter.0.lock().bytes_per_second;
        let duration = Duration::from_micros(rate.map_or(0, |rate| bytes * 1_000_000 / rate));
        std::thread::sleep(duration.saturating_sub(self.last_pause_ended_at.elapsed()));
        self.last_pause_ended_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compaction_rate_rises_with_the_write_rate_and_the_backlog() {
        for (mebibytes, runs, expected) in [(0, 0, 1), (50, 1, 5), (500, 0, 50), (50, 4, 20), (0, 20, 1_024)] {
            assert_eq!(compaction_bytes_per_second(mebibytes << 20, Duration::from_secs(10), runs) >> 20, expected);
        }
    }
}
