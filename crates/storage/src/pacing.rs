//! Paces the bulk disk work of nodes and provers, so that it does not delay syncs of the Raft log.
//!
//! See docs/decisions/0022-maintenance-runs-at-a-lower-priority.md.

mod compaction;
mod deletion;
mod space;

use std::path::Path;

pub(crate) use self::compaction::{CompactionRateLimiter, CompactionThrottle};
pub(crate) use self::deletion::PacedDeletion;
pub(crate) use self::space::CompactionSpaceLimit;

/// The free disk space below which compaction and file deletion are no longer throttled, because both reclaim space.
const PACING_FREE_DISK_BYTES_MIN: u64 = 2 << 30;
/// Refill period of RocksDB's rate limiter, in microseconds.
const RATE_LIMIT_REFILL_US: i64 = 10_000;
/// The fairness setting of RocksDB's rate limiter. Compaction is served before flushes in one of every ten refills, so
/// that it never starves.
const RATE_LIMIT_FAIRNESS: i32 = 10;

/// Limits the write rate of the database in `path`, and keeps its writes out of the page cache.
pub(crate) fn limit_writes(options: &mut rocksdb::Options, path: &Path, bytes_per_second: i64) {
    options.set_ratelimiter(bytes_per_second, RATE_LIMIT_REFILL_US, RATE_LIMIT_FAIRNESS);
    if crate::directory::supports_direct_io(path) {
        options.set_use_direct_io_for_flush_and_compaction(true);
    } else {
        options.set_bytes_per_sync(1 << 20); // spreads write-back instead of one long sync at the end
    }
}

fn has_free_space_for_pacing(directory: &Path) -> bool {
    crate::directory::available_bytes(directory).is_some_and(|bytes| bytes >= PACING_FREE_DISK_BYTES_MIN)
}
