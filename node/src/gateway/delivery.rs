//! Tracks bundles that are not yet committed, either because no leader has accepted them or because the leader is slow
//! to commit them.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use ledger::BundleDigest;
use seams::sync::Mutex;
use sequencer::Status;
use tokio::time::Instant;

/// The period after a bundle times out during which a new bundle is assumed to be the client's retry. The retry
/// inherits the earlier bundle's waiting time, so that short client deadlines do not hide a long outage.
const CLIENT_RETRY_DETECTION_PERIOD: Duration = Duration::from_secs(1);

/// Tracks a node's bundle deliveries to the leader. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct DeliveryTracker(Arc<Mutex<DeliveryState>>);

#[derive(Debug, Default)]
struct DeliveryState {
    last_delivery_id: u64,
    /// The time since which each undelivered bundle has been waiting, and its size in bytes.
    undelivered_bundles_by_id: BTreeMap<u64, (Instant, usize)>,
    /// The start and end times of the most recent delivery, if it timed out.
    timed_out_delivery_start_and_end: Option<(Instant, Instant)>,
    /// The bundles that this leader has proposed but not committed promptly, as
    /// `(digest, term, upper bound on the Raft log index)`.
    uncommitted_bundles: Vec<(BundleDigest, u64, u64)>,
}

impl DeliveryTracker {
    /// Counts a bundle as undelivered until the returned guard is dropped.
    pub(super) fn begin_delivery(&self, bytes: usize) -> DeliveryGuard<'_> {
        let mut state = self.state();
        let retried_delivery =
            state.timed_out_delivery_start_and_end.filter(|(_, ended)| ended.elapsed() < CLIENT_RETRY_DETECTION_PERIOD);
        state.last_delivery_id += 1;
        let id = state.last_delivery_id;
        state
            .undelivered_bundles_by_id
            .insert(id, (retried_delivery.map_or_else(Instant::now, |(since, _)| since), bytes));
        DeliveryGuard { tracker: self, id, has_timed_out: false }
    }

    /// Returns the longest waiting time among the undelivered bundles, and their total size.
    pub(crate) fn backlog_age_and_bytes(&self) -> (Duration, usize) {
        let add = |(longest, total_bytes): (Duration, usize), (since, bytes): &(Instant, usize)| {
            (longest.max(since.elapsed()), total_bytes + bytes)
        };
        self.state().undelivered_bundles_by_id.values().fold((Duration::ZERO, 0), add)
    }

    /// Records that this leader has proposed a bundle but not yet applied it. Returns the last Raft log index.
    pub(super) fn record_uncommitted_bundle(&self, bundle: BundleDigest, status: &Status) -> u64 {
        let index = status.last_log_index.unwrap_or_default();
        self.state().uncommitted_bundles.push((bundle, status.term, index));
        index
    }

    /// Returns an upper bound on the bundle's Raft log index if this leader has already recorded it as proposed but
    /// uncommitted.
    pub(super) fn uncommitted_bundle_log_index(&self, bundle: BundleDigest, status: &Status) -> Option<u64> {
        let (mut state, committed) = (self.state(), status.last_committed.map(|id| id.index));
        state.uncommitted_bundles.retain(|(_, term, index)| *term == status.term && committed < Some(*index));
        state.uncommitted_bundles.iter().find(|(pending, ..)| *pending == bundle).map(|(.., index)| *index)
    }

    fn state(&self) -> MutexGuard<'_, DeliveryState> {
        self.0.lock()
    }
}

/// A guard that marks a bundle as not yet delivered to the leader, until it is dropped.
pub(super) struct DeliveryGuard<'a> {
    tracker: &'a DeliveryTracker,
    id: u64,
    has_timed_out: bool,
}

impl DeliveryGuard<'_> {
    /// Records that the bundle reached its deadline without being delivered.
    pub(super) fn mark_timed_out(mut self) {
        self.has_timed_out = true;
    }
}

impl Drop for DeliveryGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.tracker.state();
        let delivery = state.undelivered_bundles_by_id.remove(&self.id);
        state.timed_out_delivery_start_and_end =
            delivery.filter(|_| self.has_timed_out).map(|(since, _)| (since, Instant::now()));
    }
}
