//! Tracks the snapshots being sent to other nodes, and the part of the log that is retained for their receivers.
//!
//! After a snapshot, the receiver needs the log entries that follow it. If they were purged in the meantime, the
//! receiver would have to start over with a newer snapshot, and would never catch up if a transfer takes longer than
//! the log is retained. The entries after the snapshot are therefore retained until the receiver has caught up.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use seams::sync::Mutex;
use tokio::time::Instant;

use crate::NodeId;

/// How long the log is retained after a transfer has ended, so that the receiver can catch up or a failed transfer can
/// resume.
const LOG_RETENTION_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The most recent snapshot transfer to each node.
#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotTransfers(Arc<Mutex<BTreeMap<NodeId, SnapshotTransfer>>>);

#[derive(Debug)]
struct SnapshotTransfer {
    /// The index after which the log is retained for the receiver. It starts at the snapshot's last entry, and advances
    /// as the receiver catches up.
    retain_after_index: u64,
    snapshot_bytes: u64,
    /// When the transfer ended, successfully or not. `None` while it is running.
    ended_at: Option<Instant>,
    /// When the receiver last accepted a snapshot piece, or reported that it is fetching the state from other members.
    last_progress_at: Option<Instant>,
    /// Whether the receiver has received the whole snapshot and is installing it.
    is_installing: bool,
}

/// The progress of the leader's snapshot transfer to one follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SnapshotProgress {
    /// No transfer is running.
    #[default]
    NotNeeded,
    /// The follower is receiving or installing a snapshot.
    Advancing,
    /// A transfer is running without recent progress.
    Stalled,
}

/// A guard for a running snapshot transfer. Dropping the guard marks the transfer as ended.
#[derive(Debug)]
pub(crate) struct TransferGuard {
    transfers: SnapshotTransfers,
    receiver: NodeId,
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        if let Some(transfer) = self.transfers.lock().get_mut(&self.receiver) {
            transfer.ended_at = Some(Instant::now());
        }
    }
}

impl SnapshotTransfers {
    /// Registers a snapshot transfer to node `to`. `index` is the snapshot's last entry, and `bytes` is its size.
    pub(crate) fn begin(&self, to: NodeId, index: u64, bytes: u64) -> TransferGuard {
        self.lock().insert(
            to,
            SnapshotTransfer {
                retain_after_index: index,
                snapshot_bytes: bytes,
                ended_at: None,
                last_progress_at: None,
                is_installing: false,
            },
        );
        TransferGuard { transfers: self.clone(), receiver: to }
    }

    /// Records that the receiver has made progress.
    pub(crate) fn record_progress(&self, to: NodeId, is_installing: bool) {
        if let Some(transfer) = self.lock().get_mut(&to) {
            (transfer.last_progress_at, transfer.is_installing) = (Some(Instant::now()), is_installing);
        }
    }

    /// Returns the progress of the transfer to node `to`. A transfer counts as stalled after `stall_timeout` without
    /// progress, except during the installation, which has its own timeout.
    pub(crate) fn progress(&self, to: NodeId, stall_timeout: Duration) -> SnapshotProgress {
        match self.lock().get(&to).filter(|transfer| transfer.ended_at.is_none()) {
            None => SnapshotProgress::NotNeeded,
            Some(it) if it.is_installing || it.last_progress_at.is_some_and(|at| at.elapsed() < stall_timeout) => {
                SnapshotProgress::Advancing
            }
            Some(_) => SnapshotProgress::Stalled,
        }
    }

    /// `replicated` holds each other node's match index, and `excess` is the number of bytes by which the log exceeds
    /// its limit. No entries are retained for a snapshot smaller than `excess`, because sending a new snapshot is
    /// cheaper.
    pub(crate) fn highest_purgeable_index(
        &self,
        through: u64,
        replicated: &BTreeMap<NodeId, Option<u64>>,
        excess: u64,
    ) -> u64 {
        let mut transfers = self.lock();
        transfers.retain(|to, transfer| {
            let Some(matched) = replicated.get(to) else { return false };
            let Some(ended_at) = transfer.ended_at else { return true };
            transfer.retain_after_index = transfer.retain_after_index.max(matched.unwrap_or_default());
            transfer.retain_after_index < through && ended_at.elapsed() < LOG_RETENTION_GRACE_PERIOD
        });
        let worthwhile = transfers.values().filter(|transfer| transfer.snapshot_bytes >= excess);
        worthwhile.map(|transfer| transfer.retain_after_index).min().unwrap_or(through).min(through)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, SnapshotTransfer>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECEIVER: u64 = 7;

    fn replicated_through(index: u64) -> BTreeMap<NodeId, Option<u64>> {
        BTreeMap::from([(RECEIVER, Some(index)), (8, Some(1_000))])
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_after_a_snapshot_is_retained_until_its_receiver_has_caught_up() {
        let transfers = SnapshotTransfers::default();
        assert_eq!(transfers.highest_purgeable_index(500, &replicated_through(0), 0), 500, "no transfer is running");
        let transfer = transfers.begin(RECEIVER, 100, 1_000);
        assert_eq!(transfers.highest_purgeable_index(500, &replicated_through(0), 0), 100);
        assert_eq!(
            transfers.highest_purgeable_index(90, &replicated_through(0), 0),
            90,
            "it would not have been purged further anyway"
        );
        drop(transfer);
        assert_eq!(
            transfers.highest_purgeable_index(500, &replicated_through(0), 0),
            100,
            "it has the snapshot, and nothing after it"
        );
        assert_eq!(transfers.highest_purgeable_index(500, &replicated_through(300), 0), 300);
        assert_eq!(transfers.highest_purgeable_index(600, &replicated_through(600), 0), 600);
        assert_eq!(
            transfers.highest_purgeable_index(900, &replicated_through(600), 0),
            900,
            "it had caught up: from then on it is like the others"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn no_transfer_blocks_purging_for_ever() {
        let transfers = SnapshotTransfers::default();
        let transfer = transfers.begin(RECEIVER, 100, 1_000);
        assert_eq!(transfers.highest_purgeable_index(500, &replicated_through(0), 1_000), 100);
        assert_eq!(
            transfers.highest_purgeable_index(500, &replicated_through(0), 1_001),
            500,
            "a new snapshot is smaller than what is held"
        );
        drop(transfer);
        tokio::time::sleep(LOG_RETENTION_GRACE_PERIOD / 2).await;
        assert_eq!(transfers.highest_purgeable_index(500, &replicated_through(0), 0), 100);
        tokio::time::sleep(LOG_RETENTION_GRACE_PERIOD).await;
        assert_eq!(
            transfers.highest_purgeable_index(500, &replicated_through(0), 0),
            500,
            "the receiver has gone away"
        );

        let _transfer = transfers.begin(RECEIVER, 100, 1_000);
        assert_eq!(
            transfers.highest_purgeable_index(500, &BTreeMap::new(), 0),
            500,
            "another node leads, or the receiver is no longer a member"
        );
    }
}
