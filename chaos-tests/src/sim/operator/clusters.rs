//! Runs a restored cluster or a second ledger on the same network. Neither may exchange data with the cluster under
//! test, or stop because of it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use ledger::ClusterId;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use node::replica::ReplicaOptions;
use seams::Address;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{COMMAND_TIMEOUT, Operator};
use crate::check::Property;
use crate::sim::disk::SimDisk;
use crate::sim::foreign_nodes::{ForeignNode, ForeignNodeOptions};
use crate::sim::network::NodeIdentity;

/// How long to wait for a node's recent writes to become durable. It covers several syncs of a healthy disk.
const SYNC_WAIT: Duration = Duration::from_millis(20);

impl Operator {
    /// Restores a member's state as a new cluster, at another member's address. The restored node has an id that the
    /// old cluster may also assign.
    pub(in crate::sim) async fn restore_alongside_cluster(self) -> Option<()> {
        let source = self.random_node()?;
        let old_incarnation = self.cluster.replica(source)?.1.peers().incarnation()?;
        let (disk, log, state) = self.cluster.copy_state(source).await?;
        state.disk_registry()?;
        let used = state.configuration().nodes;
        let (foreign_id, id) = ((1..).find(|foreign_id| !used.contains_key(foreign_id))?, self.random_node()?);
        let mut replica = self.foreign_replica_options(foreign_id, self.cluster.address(id));
        node::backup::bootstrap_restored_cluster(
            &state,
            &*log,
            foreign_id,
            replica.peers.address.clone(),
            &self.world.fork(),
        )
        .await
        .ok()?;
        self.world.count_checks(Property::Identity, 1);
        if state.disk_registry()?.incarnation == old_incarnation {
            self.world.record_violation(Property::Identity, "a restored cluster cannot be told from the old one");
        }
        self.cluster.nodes().contains(&id).then_some(())?;
        self.cluster.crash(id);
        replica.peers.address = self.cluster.address(id);
        self.world.count_fault(&format!("a restore at the address of node {id}"));
        let identity = NodeIdentity { cluster_id: self.rng.next_u64(), ..NodeIdentity::member(foreign_id) };
        let started = self
            .cluster
            .foreign_nodes()
            .start(ForeignNodeOptions { identity, replica, disk, is_restricted: false })
            .await;
        if let Some(Ok(foreign_node)) = started {
            join(self.run_other_cluster_node(&foreign_node), self.approve_restore(&foreign_node)).await;
        }
        self.restart(id, 0..=0).await
    }

    /// Forms a second three-node ledger that reuses the node ids of the cluster under test. Two of its members also use
    /// the addresses of the same-id nodes in that cluster: one from the start, and one after a move.
    pub(in crate::sim) async fn run_second_ledger(self) -> Option<()> {
        let (absent, moving) = (self.random_node()?, self.random_node()?);
        let founder = (1..).find(|id| ![absent, moving].contains(id)).filter(|_| absent != moving)?;
        // Reuse the cluster's name only if all of its nodes have an incarnation id, because ledgers with the same name
        // cannot otherwise be reliably distinguished.
        let nodes = self.cluster.nodes();
        let has_registry =
            |id: &NodeId| self.cluster.replica(*id).is_some_and(|(_, it)| it.state().disk_registry().is_some());
        let mut identity = self.cluster.identity();
        let cluster = self.rng.next_u64();
        if self.rng.chance(300) || !nodes.iter().all(has_registry) || !self.cluster.foreign_nodes().is_empty() {
            identity.cluster = ClusterId::of_name(&format!("second-{cluster:x}"));
        }
        let [first, mut second] = [founder, moving].map(|id| ForeignNodeOptions {
            identity: NodeIdentity { cluster_id: cluster, ..NodeIdentity::member(id) },
            replica: ReplicaOptions {
                identity,
                ..self.foreign_replica_options(id, Address::new(format!("second-{cluster:x}-{id}:7000")))
            },
            disk: SimDisk::new(&self.world, &format!("second-{id}"), None),
            is_restricted: false,
        });
        let mut members = BTreeMap::from([(absent, self.cluster.address(absent))]);
        members.extend([&first, &second].map(|it| (it.identity.node, it.replica.peers.address.clone())));
        let foreign_nodes = self.cluster.foreign_nodes();
        let (first, before) =
            (foreign_nodes.start(first).await?.ok()?, foreign_nodes.start(second.clone()).await?.ok()?);
        self.world.count_fault("a second ledger");
        let is_formed =
            form_cluster(&first, members).await.is_some() && before.replica.state().disk_registry().is_some();
        // Wait until the incarnation and the node keys are durable. Without them, the restarted node could not
        // distinguish its cluster from another with the same name.
        sleep(SYNC_WAIT).await;
        foreign_nodes.stop(&before);
        if is_formed && self.cluster.nodes().contains(&moving) {
            self.cluster.crash(moving);
            second.replica.peers.address = self.cluster.address(moving);
            if let Some(Ok(after)) = foreign_nodes.start(second).await {
                self.run_other_cluster_node(&after).await;
            }
            self.restart(moving, 0..=0).await;
        }
        self.run_other_cluster_node(&first).await;
        Some(())
    }

    /// Returns the replica options for a node of another cluster, with a newly generated key.
    pub(super) fn foreign_replica_options(&self, foreign_id: NodeId, address: Address) -> ReplicaOptions {
        let mut options = self.replica_options_at(1, address);
        options.sequencer.id = foreign_id;
        options.signing_key = SigningKey::from_seed(self.rng.key_seed());
        options.peers.configured_members.clear();
        options.accepted_state_hash = None;
        options
    }

    async fn run_other_cluster_node(&self, foreign_node: &ForeignNode) {
        if let Some(reason) = self.run_foreign_node(foreign_node).await {
            self.world.record_violation(
                Property::Identity,
                format!("node {} of another cluster ends: {reason}", foreign_node.replica.id()),
            );
        }
    }
}

/// Forms a second cluster on the newest protocol version, and sets a distinctive retention period that must not spread
/// to the cluster under test.
async fn form_cluster(founder: &ForeignNode, members: BTreeMap<NodeId, Address>) -> Option<()> {
    let replica = founder.replica.clone();
    let forming = founder.group.spawn(async move {
        replica.initialize(members).await.ok()?;
        let versions = std::iter::successors(Protocol::FIRST.next(), |version| version.next());
        let raised =
            versions.take_while(|version| *version <= Protocol::NEWEST).map(ConfigurationChange::RaiseProtocol);
        let retention_changes =
            [7, 8, 9].map(|times| ConfigurationChange::KeepHistory(Some(times * KEEP_HISTORY_MS_MIN)));
        for change in raised.chain(retention_changes) {
            replica.configure(change, Instant::now() + COMMAND_TIMEOUT).await.ok()?;
        }
        Some(())
    });
    forming.await.ok()?
}
