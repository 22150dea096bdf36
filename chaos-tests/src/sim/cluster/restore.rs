//! Takes backups of a simulated cluster, and restores them as a new cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::Limits;
use sequencer::NodeId;
use state::LedgerState;
use storage::LogEngine;

use super::{ClusterOptions, ProverKey, SimCluster};
use crate::sim::disk::SimDisk;
use crate::sim::network::SimNetwork;

impl SimCluster {
    /// Copies a snapshot of a running node's state to a new disk. Returns the disk, its empty log and the copied state.
    pub async fn copy_state(&self, id: NodeId) -> Option<(SimDisk, Arc<dyn LogEngine>, LedgerState)> {
        let (group, source) = self.replica(id)?;
        let (snapshot, _) = group.spawn(async move { source.snapshot().await }).await.ok()?.ok()?.ok()?;
        let disk = SimDisk::new(&self.0.world, "restored", None);
        let (log, kv) = disk.open();
        let state = LedgerState::open(kv, self.identity(), Limits::V1).ok()?;
        let mut sink = state.begin_restore(snapshot.manifest().clone()).ok()?;
        snapshot.copy_to(&mut *sink, usize::MAX).ok()?;
        state.finish_restore(sink).ok()?;
        Some((disk, log, state))
    }

    /// Creates the machines of a cluster that is restored from `state`. It has this cluster's governors, and one more
    /// node id, which this cluster cannot have used.
    pub(in crate::sim) fn successor(&self, network: &SimNetwork, state: &LedgerState, provers: Vec<ProverKey>) -> Self {
        let observations = self.0.observations.truncated_after(state.head().batch);
        observations.skip_to_restored_settings(state);
        let options = ClusterOptions { provers, nodes: self.0.options.nodes + 1, ..self.0.options.clone() };
        let mut cluster = Self::new(&self.0.world, network, &observations, options);
        Arc::get_mut(&mut cluster.0).expect("the cluster is not shared yet").governors = self.0.governors.clone();
        cluster
    }

    /// Returns the spare node that takes over the ledger after `restores` earlier restores, or `None` if no spare is
    /// left.
    pub(in crate::sim) fn spare_for_restore(&self, restores: usize) -> Option<NodeId> {
        self.all_nodes().into_iter().filter(|id| *id > self.0.options.nodes).nth(restores)
    }

    /// Copies `restored_disk` to the spare node `successor`, and makes that node the cluster's only member. The cluster
    /// must not have started yet.
    pub(in crate::sim) fn restore_as_single_node(&self, successor: NodeId, restored_disk: &SimDisk) {
        self.disk(successor).copy_from(restored_disk);
        *self.0.nodes_in_service.lock() = BTreeSet::from([successor]);
        self.0.spare_nodes.lock().clear();
    }
}
