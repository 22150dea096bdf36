//! Records failed leadership transfers by target voter, regardless of which leader started them.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use sequencer::NodeId;
use tokio::time::{Instant, timeout};

use super::{Leadership, transfer_timeout};

/// The maximum number of times that a voter's back-off doubles after consecutive failed leadership transfers.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// For each voter, the number of consecutive failed leadership transfers to it, and the time of the last failure.
#[derive(Debug, Default)]
pub(crate) struct FailedLeadershipTransfers(Mutex<BTreeMap<NodeId, (u32, Instant)>>);

impl FailedLeadershipTransfers {
    /// Whether `node` is still in its back-off period after a failed leadership transfer. `initial` is the back-off
    /// after the first failure.
    pub(super) fn is_backing_off(&self, node: NodeId, initial: Duration) -> bool {
        let is_recent =
            |(count, at): &(u32, Instant)| at.elapsed() < initial * (1 << BACKOFF_DOUBLINGS_MAX.min(count - 1));
        self.lock_failures_by_node().get(&node).is_some_and(is_recent)
            && !is_injected(InjectedBug::TransferWithoutBackoff)
    }

    /// Records the outcome of each leadership transfer that this node starts or learns of. Never returns.
    pub(super) async fn record_transfers(&self, leadership: &Leadership) {
        let (mut targets, mut leader_changes) =
            (leadership.sequencer.watch_leadership_transfers(), leadership.sequencer.watch_leadership());
        while targets.changed().await.is_ok() {
            let Some(node) = *targets.borrow_and_update() else { continue };
            // Record the transfer as failed until it succeeds, so that a new leader does not immediately repeat it.
            let previous_failures = self.lock_failures_by_node().get(&node).map_or(0, |(count, _)| *count);
            self.lock_failures_by_node().insert(node, (previous_failures.saturating_add(1), Instant::now()));
            if timeout(transfer_timeout(leadership), leader_changes.wait_for(|now| now.leader == Some(node)))
                .await
                .is_ok()
            {
                self.lock_failures_by_node().remove(&node);
            }
        }
    }

    fn lock_failures_by_node(&self) -> MutexGuard<'_, BTreeMap<NodeId, (u32, Instant)>> {
        self.0.lock()
    }
}
