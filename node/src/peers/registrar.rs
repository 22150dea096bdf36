//! Maintains the [`state::DiskRegistry`]. The leader records the members' disks in the log, and each node checks its
//! own disk against the registry.

use std::collections::BTreeMap;
use std::time::Duration;

use ledger::Head;
use ledger::protocol::Protocol;
use sequencer::{NodeId, RaftRole, Sequencer, Status};
use state::{DiskRegistryUpdate, DiskStartupHistory, Incarnation};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Peers;

/// The interval at which the leader checks the members' replication progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between log entries that only update each member's acknowledged log position in the disk
/// registry. A disk rollback shorter than this interval can be detected only by the leader.
const LOG_END_UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// How long the leader waits for a disk registry update to be committed.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Watches the applied cluster state, and excludes this node if it was removed or its disk is stale. Also prunes
    /// old process starts from the node record. Never returns.
    pub(super) async fn watch_disk_registry(self, sequencer: Sequencer) {
        let mut changes = self.0.dependencies.applied_cluster.clone();
        loop {
            let cluster = changes.borrow_and_update().clone();
            {
                let mut state = self.state();
                let mut record = state.node_record.clone();
                record.incarnation = record.incarnation.or(cluster.incarnation());
                if cluster.registered_process_start(self.id()) == Some(self.0.disk_history.current_start) {
                    record.process_starts = vec![self.0.disk_history.current_start];
                }
                if record != state.node_record {
                    self.save_node_record(&record);
                    state.node_record = record;
                }
                if let Some(exclusion) = cluster.exclusion_reason(self.id(), &self.0.disk_history) {
                    self.exclude_self(&mut state, exclusion);
                }
            }
            // Sync the committed position, so that the latest disk registry survives a restart. The first election
            // after the restart needs the registry to reject rolled-back disks.
            sequencer.persist_commit_index().await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// While this node leads, records the members' restarts in the log immediately, and their progress periodically.
    /// Never returns.
    pub(super) async fn register_member_disks(self, sequencer: Sequencer, heads: watch::Receiver<Head>) {
        let (mut applied, mut leadership) = (self.0.dependencies.applied_cluster.clone(), sequencer.watch_leadership());
        // Track the newest batch and the log index just after it. Members' progress beyond that index triggers no disk
        // registry update, because each update is itself a log entry and would trigger the next.
        let (mut batch, mut batch_end) = (None, 0);
        let mut progress_due = Instant::now();
        while leadership.wait_for(|now| now.role == RaftRole::Leader).await.is_ok() {
            let newest = heads.borrow().batch;
            if batch.replace(newest) != Some(newest) {
                batch_end = sequencer.watch_applied_index().borrow().map_or(0, |index| index + 1);
            }
            let disks = self.record_acknowledged_log_ends(&sequencer.status());
            let cluster = applied.borrow_and_update().clone();
            let is_due = Instant::now() >= progress_due;
            let needs_update = |(node, (disk, log_end)): (&NodeId, &(DiskStartupHistory, u64))| match cluster
                .registered_disk(*node)
            {
                None => true,
                Some(record) if record.latest_start != disk.current_start => record.check_not_rolled_back(disk).is_ok(),
                Some(record) => is_due && record.acknowledged_log_end_index < batch_end.min(*log_end),
            };
            if cluster.protocol >= Protocol::REGISTRY && disks.iter().any(needs_update) {
                progress_due = Instant::now() + LOG_END_UPDATE_INTERVAL_MIN;
                let incarnation =
                    self.incarnation().unwrap_or_else(|| Incarnation::random(&*self.0.dependencies.entropy));
                let update = DiskRegistryUpdate { incarnation, disk_history_and_log_end_by_node: disks }.encode();
                if let Err(fault) = sequencer.propose(update, Instant::now() + UPDATE_TIMEOUT).await {
                    tracing::debug!(%fault, "the registry is not updated yet");
                }
            }
            // Wait for the next poll, a member's restart or a cluster change. All branches are cancel-safe.
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                () = self.0.new_member_process_signal.notified() => {}
                _ = applied.changed() => {}
            }
        }
    }

    /// Records which committed entries the members have acknowledged. Returns each member's disk and acknowledged log
    /// end, including this node's.
    fn record_acknowledged_log_ends(&self, status: &Status) -> BTreeMap<NodeId, (DiskStartupHistory, u64)> {
        let end =
            |stored: Option<u64>| stored.min(status.last_committed.map(|id| id.index)).map_or(0, |index| index + 1);
        let mut disks = BTreeMap::from([(self.id(), (self.0.disk_history.clone(), end(status.synced_index)))]);
        let mut state = self.state();
        for (node, matched) in &status.match_index_by_node {
            if let Some((disk, log_end)) =
                state.peers.get_mut(node).and_then(|peer| peer.accepted_disk_and_log_end.as_mut())
            {
                *log_end = end(*matched).max(*log_end);
                disks.insert(*node, (disk.clone(), *log_end));
            }
        }
        disks
    }
}
