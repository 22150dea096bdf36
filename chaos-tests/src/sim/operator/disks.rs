//! Operator mistakes that start a node on the wrong disk: an empty disk, an old copy or a clone.
//!
//! A node on a wrong disk is connected only to the members that are certain to detect the mistake. A member qualifies
//! if its node registry records a later start or acknowledgement for that node, if it received a later acknowledgement
//! as the leader, or if it can reach the real node.

use std::time::Duration;

use ledger::signature::SigningKey;
use node::replica::Replica;
use seams::Address;
use sequencer::{NodeId, RaftRole};
use state::DiskRecord;
use tokio::time::sleep;

use super::Operator;
use crate::check::Property;
use crate::sim::disk::SimDisk;
use crate::sim::foreign_nodes::ForeignNodeOptions;
use crate::sim::network::{DetectingMembers, NodeIdentity};

/// A node id that no member ever has.
const UNUSED_NODE_ID: NodeId = 50;

/// A copy of a member's disk.
struct DiskCopy {
    id: NodeId,
    disk: SimDisk,
    /// The index after the last log entry that the disk copy contains.
    log_end_index: u64,
    /// The sequence number of the node's latest start at the time when its disk was copied.
    start_number: u64,
}

impl DiskCopy {
    fn staleness_predicate(&self) -> impl Fn(&Replica) -> bool + Send + Sync + use<> {
        let Self { id, log_end_index: log_end, start_number, .. } = *self;
        move |member| {
            let status = member.sequencer().status();
            let matched =
                status.match_index_by_node.get(&id).copied().flatten().min(status.last_committed.map(|it| it.index));
            disk_record(member, id).is_some_and(|record| {
                record.latest_start.start_count > start_number || record.acknowledged_log_end_index > log_end
            }) || (status.role == RaftRole::Leader && matched >= Some(log_end))
        }
    }
}

fn disk_record(member: &Replica, id: NodeId) -> Option<DiskRecord> {
    member.state().disk_registry()?.disks_by_node.get(&id).copied()
}

impl Operator {
    /// Stops a member, and starts an empty node at its address.
    pub(in crate::sim) async fn start_empty_node(self) -> Option<()> {
        // Sometimes replace the leader. If the empty node also has no `--members` list, the first message that it
        // receives is then a vote request.
        let leader = self.cluster.leaders().pop().filter(|_| self.rng.chance(500));
        let id = leader.or_else(|| self.random_node())?;
        let mut replica = self.replica_options_at(id, self.cluster.address(id));
        if self.rng.chance(500) {
            replica.peers.configured_members.clear();
        }
        if self.rng.chance(500) {
            replica.signing_key = SigningKey::from_seed(self.rng.key_seed());
        }
        let is_new = self.rng.chance(400);
        replica.sequencer.id = if is_new { UNUSED_NODE_ID } else { id };
        let disk = SimDisk::new(&self.world, &format!("empty-{id}"), None);
        let detecting_members =
            (!is_new).then(|| self.members_with_evidence(move |member| disk_record(member, id).is_some()));
        let identity = NodeIdentity {
            cluster_id: 0,
            node: replica.sequencer.id,
            detecting_members,
            initially_empty_disk: Some(disk.clone()),
        };
        self.cluster.crash(id);
        self.world.count_fault(&format!("an empty node at the address of node {id}"));
        let started = self
            .cluster
            .foreign_nodes()
            .start(ForeignNodeOptions { identity, replica, disk, is_restricted: true })
            .await;
        if let Some(Ok(foreign_node)) = started {
            self.run_foreign_node(&foreign_node).await;
        }
        self.restart(id, 0..=0).await
    }

    /// Copies a member's disk, and later runs the copy in its place for a while.
    pub(in crate::sim) async fn roll_back_disk(self) -> Option<()> {
        let copy = self.make_stale_disk_copy().await?;
        let (id, detecting_members) = (copy.id, self.members_with_evidence(copy.staleness_predicate()));
        self.cluster.nodes().contains(&id).then_some(())?;
        self.cluster.crash(id);
        self.world.count_fault(&format!("an old copy of the disk of node {id}"));
        self.run_node_on_disk_copy(copy, self.cluster.address(id), detecting_members).await;
        self.restart(id, 0..=0).await
    }

    /// Starts a node at another address on an old or a fresh copy of a member's disk.
    pub(in crate::sim) async fn clone_disk(self) -> Option<()> {
        let copy = if self.rng.chance(500) { self.make_stale_disk_copy().await? } else { self.copy_member_disk()? };
        let (id, address) = (copy.id, self.free_address()?);
        self.world.count_fault(&format!("a clone of the disk of node {id}"));
        let (world, cluster, is_stale) = (self.world.clone(), self.cluster.clone(), copy.staleness_predicate());
        let undisturbed = self.network.is_healthy().then(|| (world.fault_count(), cluster.start_count(id)));
        let detecting_members = self.members_with_evidence(move |member| {
            let is_running = cluster.replica(id).is_some() && !cluster.is_suspended(id);
            let is_reachable =
                member.peers().address_of(id) == Some(cluster.address(id)) && !cluster.is_suspended(member.id());
            is_stale(member)
                || (undisturbed == Some((world.fault_count(), cluster.start_count(id))) && is_running && is_reachable)
        });
        self.run_node_on_disk_copy(copy, address, detecting_members).await
    }

    /// Copies the disk of a random running member. Returns `None` if the member's latest start is not yet in the node
    /// registry.
    fn copy_member_disk(&self) -> Option<DiskCopy> {
        let id = self.random_node()?;
        let (_, member) = self.cluster.replica(id)?;
        let start_number =
            disk_record(&member, id).filter(|_| member.peers().is_process_start_registered())?.latest_start.start_count;
        let disk = self.cluster.disk(id).copy(&format!("copy-{id}"));
        let applied = member.sequencer().watch_applied_index().borrow().map_or(0, |index| index + 1);
        Some(DiskCopy { id, log_end_index: disk.log_end_index().max(applied), disk, start_number })
    }

    /// Copies a member's disk and then lets the member run for a while, possibly with a restart, so that the copy
    /// becomes stale.
    async fn make_stale_disk_copy(&self) -> Option<DiskCopy> {
        let copy = self.copy_member_disk()?;
        if self.rng.chance(500) && self.cluster.crash(copy.id) {
            self.restart(copy.id, 0..=50).await;
        }
        sleep(Duration::from_millis(self.rng.between(50..=2_000))).await;
        Some(copy)
    }

    /// Runs a node on a disk copy. Checks that it is never registered as the member, and that it refuses to restart
    /// once it has been excluded.
    async fn run_node_on_disk_copy(
        &self,
        copy: DiskCopy,
        address: Address,
        detecting_members: DetectingMembers,
    ) -> Option<()> {
        let DiskCopy { id, disk, .. } = copy;
        let identity = NodeIdentity { detecting_members: Some(detecting_members), ..NodeIdentity::member(id) };
        let options =
            ForeignNodeOptions { identity, replica: self.replica_options_at(id, address), disk, is_restricted: true };
        let foreign_node = self.cluster.foreign_nodes().start(options.clone()).await?.ok()?;
        let reason = self.run_foreign_node(&foreign_node).await;
        self.world.count_checks(Property::Identity, 1);
        if foreign_node.replica.peers().is_process_start_registered() {
            self.world.record_violation(
                Property::Identity,
                format!("a copy of the disk of node {id} is registered as the member"),
            );
        }
        let reason = reason.filter(|_| foreign_node.replica.peers().exclusion().is_some())?;
        let restart_options =
            ForeignNodeOptions { replica: self.replica_options_at(id, self.free_address()?), ..options };
        let foreign_node = self.cluster.foreign_nodes().start(restart_options).await?.ok()?;
        self.cluster.foreign_nodes().stop(&foreign_node);
        self.world.record_violation(Property::Identity, format!("a copy starts again after it was told: {reason}"));
        Some(())
    }
}
