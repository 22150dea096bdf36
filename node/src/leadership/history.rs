//! Records which voters have failed to take over, whichever node was the leader.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use sequencer::NodeId;
use tokio::time::{Instant, timeout};

use super::{Leadership, transfer_timeout};

/// A back-off doubles with each consecutive failure, this many times at most.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// For each voter, the number of consecutive failures and the time of the last one.
#[derive(Debug, Default)]
pub(crate) struct TransferHistory(Mutex<BTreeMap<NodeId, (u32, Instant)>>);

impl TransferHistory {
    /// Whether a node has failed too recently. `initial` is the back-off after its first failure.
    pub(super) fn is_backing_off(&self, node: NodeId, initial: Duration) -> bool {
        let is_recent =
            |(count, at): &(u32, Instant)| at.elapsed() < initial * (1 << BACKOFF_DOUBLINGS_MAX.min(count - 1));
        self.failures().get(&node).is_some_and(is_recent) && !is_injected(InjectedBug::TransferWithoutBackoff)
    }

    /// Records the outcome of each leadership transfer that this node starts or learns of. Never returns.
    pub(super) async fn record(&self, leadership: &Leadership) {
        let (mut targets, mut leader_changes) =
            (leadership.sequencer.watch_transfers(), leadership.sequencer.watch_leadership());
        while targets.changed().await.is_ok() {
            let Some(node) = *targets.borrow_and_update() else { continue };
            // the transfer counts as failed until it has succeeded, so that a new leader does not repeat it at once
            let previous_failures = self.failures().get(&node).map_or(0, |(count, _)| *count);
            self.failures().insert(node, (previous_failures.saturating_add(1), Instant::now()));
            if timeout(transfer_timeout(leadership), leader_changes.wait_for(|now| now.leader == Some(node)))
                .await
                .is_ok()
            {
                self.failures().remove(&node);
            }
        }
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<NodeId, (u32, Instant)>> {
        self.0.lock()
    }
}
