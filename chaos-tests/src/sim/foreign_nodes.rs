//! Foreign nodes, which are on the network but are not members of the cluster: removed nodes, disk copies, empty nodes
//! and nodes of other clusters. They run the production code. A foreign node is stopped when a member starts at its
//! address.

use std::collections::BTreeMap;
use std::sync::Arc;

use node::integrity::IntegrityTracker;
use node::replica::{Replica, ReplicaDependencies, ReplicaFault, ReplicaOptions};
use seams::sync::Mutex;
use seams::{Address, Inline, TaskGroup};

use crate::sim::clock::NodeClock;
use crate::sim::disk::SimDisk;
use crate::sim::network::{NodeIdentity, SimNetwork};
use crate::sim::world::{Simulation, TraceEvent};

/// The identity, options and disk with which a foreign (non-member) node starts.
#[derive(Debug, Clone)]
pub(super) struct ForeignNodeOptions {
    pub(super) identity: NodeIdentity,
    pub(super) replica: ReplicaOptions,
    pub(super) disk: SimDisk,
    /// Whether the node may reach only members that can detect that it is illegitimate. Otherwise, a node with a stale
    /// disk could cause committed entries to be lost.
    pub(super) is_restricted: bool,
}

/// A started node that is on the simulated network but is not a member of the cluster under test.
#[derive(Debug, Clone)]
pub(super) struct ForeignNode {
    pub(super) group: TaskGroup,
    pub(super) replica: Replica,
    address: Address,
    start_number: u64,
}

/// Tracks the running foreign nodes, which are on the network but are not cluster members.
#[derive(Debug)]
pub(super) struct ForeignNodes {
    world: Simulation,
    network: SimNetwork,
    state: Mutex<ForeignNodesState>,
}

#[derive(Debug, Default)]
struct ForeignNodesState {
    start_count: u64,
    running_by_address: BTreeMap<Address, (u64, TaskGroup, SimDisk)>,
}

impl ForeignNodes {
    pub(super) fn new(world: &Simulation, network: &SimNetwork) -> Self {
        Self { world: world.clone(), network: network.clone(), state: Mutex::default() }
    }

    /// Starts a foreign node, replacing any other foreign node at its address. No member may be running there. Returns
    /// `None` if the node was stopped while it was starting.
    pub(super) async fn start(&self, options: ForeignNodeOptions) -> Option<Result<ForeignNode, ReplicaFault>> {
        let ForeignNodeOptions { identity, replica, disk, is_restricted } = options;
        let (address, group) = (replica.peers.address.clone(), TaskGroup::new());
        self.stop_at(&address);
        let start_number = {
            let mut state = self.state.lock();
            state.start_count += 1;
            let start_number = state.start_count;
            state.running_by_address.insert(address.clone(), (start_number, group.clone(), disk.clone()));
            start_number
        };
        self.world.record(&TraceEvent::Note(&format!("a stray node {} starts at {address}", identity.node)));
        if let Some(detecting_members) = identity.detecting_members.clone().filter(|_| is_restricted) {
            self.network.restrict(address.clone(), detecting_members);
        }
        let ((log, volume), clock) = (disk.mount(), Arc::new(NodeClock::exact(&self.world)));
        let integrity = IntegrityTracker::load(identity.node, volume, clock.clone()).ok()?;
        let dependencies = ReplicaDependencies {
            link_activity: Default::default(),
            transport: self.network.node_endpoint(identity.clone(), address.clone()),
            compute: Arc::new(Inline),
            clock,
            entropy: Arc::new(self.world.fork()),
            log,
            space_gauge: Arc::new(disk.conditions().clone()),
            integrity,
        };
        let started = group.spawn(Replica::start(replica, dependencies)).await.ok()?;
        self.is_running_at(&address, start_number).then_some(())?;
        match &started {
            Ok(replica) => {
                self.network.join_as_node(identity, address.clone(), group.clone(), Arc::new(replica.clone()))
            }
            Err(_) => self.stop_at(&address),
        }
        Some(started.map(|replica| ForeignNode { group, replica, address, start_number }))
    }

    /// Whether a foreign node is still running.
    pub(super) fn is_running(&self, foreign_node: &ForeignNode) -> bool {
        self.is_running_at(&foreign_node.address, foreign_node.start_number)
    }

    fn is_running_at(&self, address: &Address, start_number: u64) -> bool {
        self.state.lock().running_by_address.get(address).is_some_and(|(running, ..)| *running == start_number)
    }

    /// Whether no foreign node is running.
    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().running_by_address.is_empty()
    }

    /// Whether a foreign node is running at `address`.
    pub(super) fn has_node_at(&self, address: &Address) -> bool {
        self.state.lock().running_by_address.contains_key(address)
    }

    /// Cuts the power of a foreign node. Returns whether it was running.
    pub(super) fn stop(&self, foreign_node: &ForeignNode) -> bool {
        let is_running = self.is_running(foreign_node);
        if is_running {
            self.stop_at(&foreign_node.address);
        }
        is_running
    }

    /// Cuts the power of the foreign node at `address`, if there is one.
    pub(super) fn stop_at(&self, address: &Address) {
        let Some((_, group, disk)) = self.state.lock().running_by_address.remove(address) else { return };
        self.world.record(&TraceEvent::Note(&format!("the stray at {address} ends")));
        group.abort_all();
        self.network.leave(address);
        disk.cut_power();
    }

    pub(super) fn stop_all(&self) {
        let addresses: Vec<Address> = self.state.lock().running_by_address.keys().cloned().collect();
        addresses.iter().for_each(|address| self.stop_at(address));
    }
}
