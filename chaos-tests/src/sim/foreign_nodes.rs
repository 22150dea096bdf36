//! Foreign nodes, which are on the network but are not members of the cluster: removed nodes, disk copies, empty nodes
//! and nodes of other clusters. They run the production code. A foreign node is stopped when a member starts at its
//! address.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use node::integrity::Integrity;
use node::replica::{Replica, ReplicaDependencies, ReplicaFault, ReplicaOptions};
use seams::{Address, Inline, TaskGroup};

use crate::rng::lock;
use crate::sim::clock::NodeClock;
use crate::sim::disk::SimDisk;
use crate::sim::network::{NodeIdentity, SimNetwork};
use crate::sim::world::{Simulation, TraceEvent};

/// The identity, options and disk with which a foreign node starts.
#[derive(Debug, Clone)]
pub(super) struct ForeignNodeOptions {
    pub(super) identity: NodeIdentity,
    pub(super) replica: ReplicaOptions,
    pub(super) disk: SimDisk,
    /// Whether the node can reach only the members that can detect it. Among other members, a stale disk really does
    /// lose commits.
    pub(super) is_confined: bool,
}

/// A foreign node that has started.
#[derive(Debug, Clone)]
pub(super) struct ForeignNode {
    pub(super) group: TaskGroup,
    pub(super) replica: Replica,
    address: Address,
    number: u64,
}

/// The foreign nodes of a simulation.
#[derive(Debug)]
pub(super) struct ForeignNodes {
    world: Simulation,
    network: SimNetwork,
    state: Mutex<ForeignNodesState>,
}

#[derive(Debug, Default)]
struct ForeignNodesState {
    started: u64,
    running: BTreeMap<Address, (u64, TaskGroup, SimDisk)>,
}

impl ForeignNodes {
    pub(super) fn new(world: &Simulation, network: &SimNetwork) -> Self {
        Self { world: world.clone(), network: network.clone(), state: Mutex::default() }
    }

    /// Starts a foreign node, replacing any other foreign node at its address. No member may be running there. Returns
    /// `None` if the node was stopped while it was starting.
    pub(super) async fn start(&self, options: ForeignNodeOptions) -> Option<Result<ForeignNode, ReplicaFault>> {
        let ForeignNodeOptions { identity, replica, disk, is_confined } = options;
        let (address, group) = (replica.peers.address.clone(), TaskGroup::new());
        self.end_at(&address);
        let number = {
            let mut state = lock(&self.state);
            state.started += 1;
            let number = state.started;
            state.running.insert(address.clone(), (number, group.clone(), disk.clone()));
            number
        };
        self.world.record(&TraceEvent::Note(&format!("a stray node {} starts at {address}", identity.node)));
        if let Some(witnesses) = identity.witnesses.clone().filter(|_| is_confined) {
            self.network.confine(address.clone(), witnesses);
        }
        let ((log, volume), clock) = (disk.mount(), Arc::new(NodeClock::exact(&self.world)));
        let integrity = Integrity::load(identity.node, volume, clock.clone()).ok()?;
        let dependencies = ReplicaDependencies {
            link_activity: Default::default(),
            transport: self.network.endpoint_of(identity.clone(), address.clone()),
            compute: Arc::new(Inline),
            clock,
            entropy: Arc::new(self.world.branch()),
            log,
            integrity,
        };
        let started = group.spawn(Replica::start(replica, dependencies)).await.ok()?;
        self.runs_at(&address, number).then_some(())?;
        match &started {
            Ok(replica) => self.network.join_as(identity, address.clone(), group.clone(), Arc::new(replica.clone())),
            Err(_) => self.end_at(&address),
        }
        Some(started.map(|replica| ForeignNode { group, replica, address, number }))
    }

    /// Whether a foreign node is still running.
    pub(super) fn runs(&self, stray: &ForeignNode) -> bool {
        self.runs_at(&stray.address, stray.number)
    }

    fn runs_at(&self, address: &Address, number: u64) -> bool {
        lock(&self.state).running.get(address).is_some_and(|(running, ..)| *running == number)
    }

    /// Whether no foreign node is running.
    pub(super) fn is_empty(&self) -> bool {
        lock(&self.state).running.is_empty()
    }

    /// Whether a foreign node is running at `address`.
    pub(super) fn has(&self, address: &Address) -> bool {
        lock(&self.state).running.contains_key(address)
    }

    /// Cuts the power of a foreign node. Returns whether it was running.
    pub(super) fn end(&self, stray: &ForeignNode) -> bool {
        let runs = self.runs(stray);
        if runs {
            self.end_at(&stray.address);
        }
        runs
    }

    /// Cuts the power of the foreign node at `address`, if there is one.
    pub(super) fn end_at(&self, address: &Address) {
        let Some((_, group, disk)) = lock(&self.state).running.remove(address) else { return };
        self.world.record(&TraceEvent::Note(&format!("the stray at {address} ends")));
        group.abort_all();
        self.network.leave(address);
        disk.cut_power();
    }

    pub(super) fn end_all(&self) {
        let addresses: Vec<Address> = lock(&self.state).running.keys().cloned().collect();
        addresses.iter().for_each(|address| self.end_at(address));
    }
}
