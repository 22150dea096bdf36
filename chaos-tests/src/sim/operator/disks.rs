//! Operator mistakes that start a node on the wrong disk: an empty disk, an old copy or a clone.
//!
//! Such a node is connected only to the members that can detect the mistake. The model of that ability is deliberately
//! conservative. A member can detect it if its registry has a later start or acknowledgement, if it received a later
//! acknowledgement as the leader, or if it can reach the real member.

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
use crate::sim::network::{InformedMembers, NodeIdentity};

/// A node id that no member ever has.
const UNUSED_NODE_ID: NodeId = 50;

/// A copy of a member's disk.
struct DiskCopy {
    id: NodeId,
    disk: SimDisk,
    /// The copy has no log entry at or after this index.
    end: u64,
    /// The number of the member's last start that the copy contains.
    start: u64,
}

impl DiskCopy {
    fn is_stale_for(&self) -> impl Fn(&Replica) -> bool + Send + Sync + use<> {
        let Self { id, end, start, .. } = *self;
        move |member| {
            let status = member.sequencer().status();
            let matched = status.replicated.get(&id).copied().flatten().min(status.committed.map(|it| it.index));
            record(member, id).is_some_and(|record| record.start.number > start || record.log_end > end)
                || (status.role == RaftRole::Leader && matched >= Some(end))
        }
    }
}

fn record(member: &Replica, id: NodeId) -> Option<DiskRecord> {
    member.state().registry()?.disks.get(&id).copied()
}

impl Operator {
    /// Stops a member, and starts an empty node at its address.
    pub(in crate::sim) async fn start_empty_node(self) -> Option<()> {
        // Without a leader and without `--members`, the first message that the empty node receives is a vote request.
        let leader = self.cluster.leaders().pop().filter(|_| self.dice.chance(500));
        let id = leader.or_else(|| self.some_node())?;
        let mut replica = self.options_at(id, self.cluster.address(id));
        if self.dice.chance(500) {
            replica.peers.listed.clear();
        }
        if self.dice.chance(500) {
            replica.key = SigningKey::from_seed(self.dice.key_seed());
        }
        let is_new = self.dice.chance(400);
        replica.sequencer.id = if is_new { UNUSED_NODE_ID } else { id };
        let disk = SimDisk::new(&self.world, &format!("empty-{id}"), None);
        let witnesses = (!is_new).then(|| self.witnesses(move |member| record(member, id).is_some()));
        let identity = NodeIdentity { cluster: 0, node: replica.sequencer.id, witnesses, emptied: Some(disk.clone()) };
        self.cluster.crash(id);
        self.world.count_fault(&format!("an empty node at the address of node {id}"));
        let started =
            self.cluster.strays().start(ForeignNodeOptions { identity, replica, disk, is_confined: true }).await;
        if let Some(Ok(stray)) = started {
            self.let_run(&stray).await;
        }
        self.restart(id, 0..=0).await
    }

    /// Copies a member's disk, and later runs the copy in its place for a while.
    pub(in crate::sim) async fn roll_back_disk(self) -> Option<()> {
        let copy = self.copy_and_wait().await?;
        let (id, witnesses) = (copy.id, self.witnesses(copy.is_stale_for()));
        self.cluster.nodes().contains(&id).then_some(())?;
        self.cluster.crash(id);
        self.world.count_fault(&format!("an old copy of the disk of node {id}"));
        self.run_copy(copy, self.cluster.address(id), witnesses).await;
        self.restart(id, 0..=0).await
    }

    /// Starts a node at another address on an old or a fresh copy of a member's disk.
    pub(in crate::sim) async fn clone_disk(self) -> Option<()> {
        let copy = if self.dice.chance(500) { self.copy_and_wait().await? } else { self.copy()? };
        let (id, address) = (copy.id, self.free_address()?);
        self.world.count_fault(&format!("a clone of the disk of node {id}"));
        let (world, cluster, is_stale) = (self.world.clone(), self.cluster.clone(), copy.is_stale_for());
        let undisturbed = self.network.is_calm().then(|| (world.faults(), cluster.life(id)));
        let witnesses = self.witnesses(move |member| {
            let runs = cluster.replica(id).is_some() && !cluster.is_suspended(id);
            let is_in_sight =
                member.peers().address_of(id) == Some(cluster.address(id)) && !cluster.is_suspended(member.id());
            is_stale(member) || (undisturbed == Some((world.faults(), cluster.life(id))) && runs && is_in_sight)
        });
        self.run_copy(copy, address, witnesses).await
    }

    /// Copies the disk of a running member whose start is registered.
    fn copy(&self) -> Option<DiskCopy> {
        let id = self.some_node()?;
        let (_, member) = self.cluster.replica(id)?;
        let start = record(&member, id).filter(|_| member.peers().is_registered())?.start.number;
        let disk = self.cluster.disk(id).copy(&format!("copy-{id}"));
        let applied = member.sequencer().watch_applied().borrow().map_or(0, |index| index + 1);
        Some(DiskCopy { id, end: disk.log_end().max(applied), disk, start })
    }

    /// Copies a member's disk and then lets the member run for a while, possibly with a restart, so that the copy
    /// becomes stale.
    async fn copy_and_wait(&self) -> Option<DiskCopy> {
        let copy = self.copy()?;
        if self.dice.chance(500) && self.cluster.crash(copy.id) {
            self.restart(copy.id, 0..=50).await;
        }
        sleep(Duration::from_millis(self.dice.between(50..=2_000))).await;
        Some(copy)
    }

    /// Runs a node on a disk copy. Checks that it is never registered as the member, and that it refuses to restart
    /// once it has been excluded.
    async fn run_copy(&self, copy: DiskCopy, address: Address, witnesses: InformedMembers) -> Option<()> {
        let DiskCopy { id, disk, .. } = copy;
        let identity = NodeIdentity { witnesses: Some(witnesses), ..NodeIdentity::member(id) };
        let options = ForeignNodeOptions { identity, replica: self.options_at(id, address), disk, is_confined: true };
        let stray = self.cluster.strays().start(options.clone()).await?.ok()?;
        let reason = self.let_run(&stray).await;
        self.world.count_checks(Property::Identity, 1);
        if stray.replica.peers().is_registered() {
            self.world
                .violation(Property::Identity, format!("a copy of the disk of node {id} is registered as the member"));
        }
        let reason = reason.filter(|_| stray.replica.peers().exclusion().is_some())?;
        let again = ForeignNodeOptions { replica: self.options_at(id, self.free_address()?), ..options };
        let stray = self.cluster.strays().start(again).await?.ok()?;
        self.cluster.strays().end(&stray);
        self.world.violation(Property::Identity, format!("a copy starts again after it was told: {reason}"));
        Some(())
    }
}
