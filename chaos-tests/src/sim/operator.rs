//! Simulates operator actions, including those that the runbooks forbid, while other faults are active.
//!
//! Each action is a task that may be aborted at any await point when the faults end. An action returns `None` if it
//! does not apply. A member that an action stops may be restarted by any other task, as after a crash.

mod clusters;
mod disks;
mod governed;
mod inspection;
mod restored;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use node::replica::{Replica, ReplicaOptions};
use seams::Address;
use sequencer::{AppliedPosition, NodeId};
use tokio::time::{Instant, sleep, timeout};

use crate::rng::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::foreign_nodes::{ForeignNode, ForeignNodeOptions};
use crate::sim::network::{DetectingMembers, NodeIdentity, SimNetwork};
use crate::sim::world::Simulation;

/// The range of times for which a foreign (non-member) node is left running, in milliseconds.
const FOREIGN_NODE_RUN_MILLIS: RangeInclusive<u64> = 200..=2_500;
const MOVE_DOWNTIME_MILLIS: RangeInclusive<u64> = 1..=1_200;
/// How long an operator waits for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// A simulated operator that performs one action.
#[derive(Debug, Clone)]
pub(super) struct Operator {
    world: Simulation,
    rng: SeededRng,
    network: SimNetwork,
    cluster: SimCluster,
}

impl Operator {
    pub(super) fn new(world: &Simulation, rng: SeededRng, network: &SimNetwork, cluster: &SimCluster) -> Self {
        Self { world: world.clone(), rng, network: network.clone(), cluster: cluster.clone() }
    }

    /// Restarts a node at a free address, which its peers may still associate with another node.
    pub(super) async fn move_node(self) -> Option<()> {
        let (id, address) = (self.random_node()?, self.free_address()?);
        self.cluster.crash(id);
        self.cluster.relocate(id, address);
        self.world.count_fault(&format!("a move of node {id}"));
        self.restart(id, MOVE_DOWNTIME_MILLIS).await
    }

    pub(super) async fn swap_addresses(self) -> Option<()> {
        let (one, other) = (self.random_node()?, self.random_node()?);
        (one != other).then_some(())?;
        let addresses = [other, one].map(|id| self.cluster.address(id));
        for (id, address) in [one, other].into_iter().zip(addresses) {
            self.cluster.crash(id);
            self.cluster.relocate(id, address);
        }
        self.world.count_fault(&format!("a swap of the addresses of nodes {one} and {other}"));
        self.restart(one, MOVE_DOWNTIME_MILLIS).await;
        self.restart(other, 0..=300).await
    }

    pub(super) async fn start_removed_node(self) -> Option<()> {
        let id = *self.rng.pick(&self.cluster.removed_nodes())?;
        let foreign_node = self.cluster.foreign_nodes().start(self.removed_node_options(id)?).await?.ok()?;
        self.world.count_fault(&format!("a start of the removed node {id}"));
        self.run_foreign_node(&foreign_node).await;
        Some(())
    }

    pub(super) async fn change_retention(self) -> Option<()> {
        let retention_periods =
            [Some(KEEP_HISTORY_MS_MIN), Some(KEEP_HISTORY_MS_MIN + 1_000), Some(3 * KEEP_HISTORY_MS_MIN), None];
        let keep_ms = *self.rng.pick(&retention_periods)?;
        if self.cluster.has_governors() {
            self.cluster.edit_governed_settings(move |settings| settings.keep_history_ms = keep_ms).await?;
        } else {
            let (group, replica) = self.cluster.replica(self.random_node()?)?;
            let (change, deadline) = (ConfigurationChange::KeepHistory(keep_ms), Instant::now() + COMMAND_TIMEOUT);
            group.spawn(async move { replica.configure(change, deadline).await }).await.ok()?.ok()?;
        }
        self.world.count_fault("a change of the history retention");
        Some(())
    }

    /// Returns the options for starting a removed node on its old disk, at a free address. The node can reach all
    /// members, so Raft's own rules must protect those that do not yet know of its removal.
    fn removed_node_options(&self, id: NodeId) -> Option<ForeignNodeOptions> {
        let detecting_members = self.members_with_evidence(move |member| has_applied_removal(member, id));
        let mut replica = self.replica_options_at(id, self.cluster.address(id));
        let is_taken = self.cluster.nodes().iter().any(|other| self.cluster.address(*other) == replica.peers.address);
        if is_taken {
            replica.peers.address = self.free_address()?;
        }
        (!self.cluster.disk(id).is_corrupt()).then_some(ForeignNodeOptions {
            identity: NodeIdentity { detecting_members: Some(detecting_members), ..NodeIdentity::member(id) },
            replica,
            disk: self.cluster.disk(id).copy(&format!("removed-{id}")),
            is_restricted: false,
        })
    }

    /// Returns the running members whose replica satisfies `has_evidence`.
    fn members_with_evidence(
        &self,
        has_evidence: impl Fn(&Replica) -> bool + Send + Sync + 'static,
    ) -> DetectingMembers {
        let cluster = self.cluster.clone();
        DetectingMembers(Arc::new(move |address| {
            cluster.replica_at(address).is_some_and(|member| has_evidence(&member))
        }))
    }

    fn replica_options_at(&self, id: NodeId, address: Address) -> ReplicaOptions {
        let mut options = self.cluster.replica_options(id);
        options.peers.address = address;
        options
    }

    /// Runs a foreign node for a random time. Returns its exit reason if it stops by itself before then.
    async fn run_foreign_node(&self, foreign_node: &ForeignNode) -> Option<String> {
        let replica = foreign_node.replica.clone();
        let failed = foreign_node.group.spawn(async move { replica.wait_for_failure().await.to_string() });
        let reason = timeout(Duration::from_millis(self.rng.between(FOREIGN_NODE_RUN_MILLIS)), failed).await;
        self.cluster.foreign_nodes().stop(foreign_node);
        reason.ok()?.ok()
    }

    /// Starts a node after a pause. Once begun, the start continues even if the operator's task is aborted.
    async fn restart(&self, id: NodeId, millis: RangeInclusive<u64>) -> Option<()> {
        sleep(Duration::from_millis(self.rng.between(millis))).await;
        let cluster = self.cluster.clone();
        tokio::spawn(async move { cluster.start(id).await }).await.ok()
    }

    /// Picks a random node in service. Returns `None` if that node has stopped permanently.
    fn random_node(&self) -> Option<NodeId> {
        self.rng.pick(&self.cluster.nodes()).copied().filter(|id| !self.cluster.stopped_nodes().contains_key(id))
    }

    /// Picks an address that no foreign node, node in service or spare uses.
    fn free_address(&self) -> Option<Address> {
        let removed = self.cluster.removed_nodes();
        let machines = self.cluster.all_nodes().into_iter().filter(|id| !removed.contains(id));
        let taken: Vec<Address> = machines.map(|id| self.cluster.address(id)).collect();
        let mut free = self.cluster.node_addresses();
        free.retain(|address| !taken.contains(address) && !self.cluster.foreign_nodes().has_node_at(address));
        self.rng.pick(&free).cloned()
    }
}

/// Whether a member has applied a node's registration and its removal.
fn has_applied_removal(member: &Replica, id: NodeId) -> bool {
    let members =
        member.state().applied_raft_position().and_then(|position| AppliedPosition::decode(&position)?.members());
    member.state().configuration().nodes.contains_key(&id) && members.is_some_and(|it| it.address(id).is_none())
}
