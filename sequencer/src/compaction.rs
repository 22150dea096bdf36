//! Bounds the Raft log's size in bytes. When the log grows too large, the state machine takes a snapshot and the oldest
//! entries are purged.
//!
//! Compaction retains `log_bytes_after_compaction` bytes for lagging followers, the entries that the state machine
//! needs for a restart, and the entries after any snapshot that is being sent. A follower that lags further receives a
//! snapshot.

use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::Compute;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::log_store;
use crate::machine::Machine;
use crate::options::SequencerOptions;
use crate::state_machine::Raft;
use crate::status::Status;
use crate::transfers::SnapshotTransfers;

/// The pause between compaction attempts. It is long relative to the cost of a snapshot, and short relative to the
/// growth of the log.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between warnings about a slow snapshot.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The background task that compacts the Raft log.
pub(crate) struct Compaction {
    pub(crate) raft: Raft,
    pub(crate) log: Arc<log_store::LogStoreInner>,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) compute: Arc<dyn Compute>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) snapshot_transfers: SnapshotTransfers,
    pub(crate) options: Arc<SequencerOptions>,
}

impl Compaction {
    /// Compacts the log whenever it exceeds its size limit, until the node stops.
    pub(crate) async fn run(self) {
        let mut retained_bytes = self.log.watch_retained_bytes();
        let bytes_max = self.options.log_bytes_max;
        while retained_bytes.wait_for(|bytes| *bytes > bytes_max).await.is_ok() {
            let excess = retained_bytes.borrow_and_update().saturating_sub(bytes_max);
            if self.compact(excess).await.is_none() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Makes one attempt to compact a log that exceeds its limit by `excess` bytes. Returns `None` if the node has
    /// stopped.
    async fn compact(&self, excess: u64) -> Option<()> {
        let (log, keep) = (Arc::clone(&self.log), self.options.log_bytes_after_compaction);
        let position = seams::offload(&*self.compute, move || log.highest_purgeable_index(keep)).await;
        let Ok(Some(position)) = position else { return Some(()) };
        let position = {
            let status = self.status.borrow();
            // Purge only applied entries, because a snapshot cannot include later entries, which may never be applied.
            let Some(applied) = status.last_applied else { return Some(()) };
            let purge_limit = self
                .snapshot_transfers
                .highest_purgeable_index(position, &status.match_index_by_node, excess)
                .min(applied.index);
            if Some(purge_limit) <= status.purged_index {
                return Some(());
            }
            purge_limit
        };
        let durable_index =
            || self.machine.durable_index().max(is_injected(InjectedBug::PurgeBeforeFlush).then_some(position));
        if self.status.borrow().snapshot_index < Some(position) || durable_index() < Some(position) {
            self.snapshot_through(position).await?;
        }
        let Some(through) = durable_index().map(|durable_index| durable_index.min(position)) else {
            return Some(());
        };
        tracing::info!(through, "purging the log up to this entry");
        self.raft.trigger().purge_log(through).await.ok()
    }

    /// Triggers a snapshot and waits until one includes the applied entry `index`. There is no timeout, because a new
    /// compaction attempt would need an even newer snapshot. Returns `None` if the node has stopped.
    async fn snapshot_through(&self, index: u64) -> Option<()> {
        let (mut status, mut warning_due) = (self.status.clone(), Instant::now() + WARNING_INTERVAL);
        loop {
            // Trigger the snapshot on every iteration, because openraft ignores the request while an older snapshot is
            // still being built.
            self.raft.trigger().snapshot().await.ok()?;
            let completed = status.wait_for(|status| status.snapshot_index >= Some(index));
            if let Ok(completed) = timeout(RETRY_INTERVAL, completed).await {
                return completed.ok().map(drop);
            }
            if Instant::now() >= warning_due {
                warning_due += WARNING_INTERVAL;
                tracing::warn!("a snapshot is taking a long time; the log grows until it is finished");
            }
        }
    }
}
