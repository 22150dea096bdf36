//! A single-threaded test cluster of real sequencers with a simulated log, state machine and network, running in
//! virtual time.

#![allow(clippy::unwrap_used, reason = "tests")]
#![allow(dead_code, reason = "each test file uses a part")]
#![allow(unreachable_pub, missing_docs, reason = "shared between test files")]

pub mod log;
pub mod machine;
pub mod network;
pub mod threads;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use seams::{Address, Compute, Entropy, Inline, TaskGroup};
use sequencer::{
    NodeId, ProposeFault, ProposeResult, RaftRole, Sequencer, SequencerDependencies, SequencerOptions, Status,
};
use tokio::time::{Instant, sleep, timeout};

use self::log::{LogDisk, MemoryLog};
use self::machine::{MachineDisk, ToyMachine};
use self::network::{ToyNetwork, ToyTransport};

/// Runs a test in its own runtime, with virtual time and with randomness from the seed.
pub fn simulate<T>(seed: u64, test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .unwrap();
    runtime.block_on(test)
}

/// A deterministic entropy source derived from a seed.
#[derive(Debug)]
pub struct SeededEntropy(AtomicU64);

impl Entropy for SeededEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        for byte in buffer {
            let drawn = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            *byte = blake3::hash(&drawn.to_le_bytes()).as_bytes()[0];
        }
    }
}

pub struct ToyNode {
    pub group: TaskGroup,
    pub sequencer: Sequencer,
    pub machine: Arc<ToyMachine>,
}

/// A simulated cluster: its nodes, their disks, and the network between them.
pub struct ToyCluster {
    pub network: Arc<ToyNetwork>,
    pub nodes: BTreeMap<NodeId, ToyNode>,
    pub disks: BTreeMap<NodeId, (LogDisk, MachineDisk)>,
    pub options: fn(NodeId) -> SequencerOptions,
    /// The compute pool given to nodes when they start.
    pub compute: Arc<dyn Compute>,
    seed: u64,
}

pub fn address(id: NodeId) -> Address {
    Address::new(format!("node-{id}:1"))
}

pub fn fast_options(id: NodeId) -> SequencerOptions {
    SequencerOptions {
        heartbeat_interval: Duration::from_millis(20),
        election_timeout_min: Duration::from_millis(160),
        election_timeout_max: Duration::from_millis(200),
        append_timeout: Duration::from_millis(500),
        snapshot_piece_timeout: Duration::from_millis(200),
        snapshot_install_timeout: Duration::from_secs(2),
        snapshot_piece_bytes: 100,
        learner_promotion_lag_entries_max: 5,
        ..SequencerOptions::new(id)
    }
}

impl ToyCluster {
    /// Starts and initializes nodes 1 to `count`, and waits for a leader.
    pub async fn new(seed: u64, count: u64) -> Self {
        Self::with_options(seed, count, fast_options).await
    }

    pub async fn with_options(seed: u64, count: u64, options: fn(NodeId) -> SequencerOptions) -> Self {
        let network = Arc::new(ToyNetwork::default());
        let compute = Arc::new(Inline);
        let mut cluster =
            ToyCluster { network, nodes: BTreeMap::new(), disks: BTreeMap::new(), options, compute, seed };
        for id in 1..=count {
            cluster.start(id).await;
        }
        let members = (1..=count).map(|id| (id, address(id))).collect();
        cluster.nodes[&1].sequencer.initialize(members).await.unwrap();
        cluster.leader().await;
        cluster
    }

    /// Starts a node on its disks, which are empty the first time.
    pub async fn start(&mut self, id: NodeId) {
        let (log_disk, machine_disk) = self.disks.entry(id).or_default().clone();
        self.seed += 1;
        let dependencies = SequencerDependencies {
            transport: Arc::new(ToyTransport { network: Arc::clone(&self.network), local_address: address(id) }),
            compute: Arc::clone(&self.compute),
            entropy: Arc::new(SeededEntropy(AtomicU64::new(self.seed))),
        };
        let group = TaskGroup::new();
        let machine = ToyMachine::open(&machine_disk);
        let options = (self.options)(id);
        let start = async {
            let log = MemoryLog::open(&log_disk, Duration::from_millis(1));
            let machine: Arc<dyn sequencer::Machine> = Arc::<ToyMachine>::clone(&machine);
            Sequencer::start(options, dependencies, log, machine).await
        };
        let sequencer = group.scope(start).await.unwrap();
        self.network.join(address(id), group.clone(), sequencer.clone());
        self.nodes.insert(id, ToyNode { group, sequencer, machine });
    }

    /// Simulates a power failure of a node. Data that is not synced is lost.
    pub fn crash(&mut self, id: NodeId) {
        self.network.leave(&address(id));
        self.nodes.remove(&id).unwrap().group.abort_all();
    }

    /// Disconnects a node from all others.
    pub fn isolate(&self, id: NodeId) {
        for other in self.disks.keys().filter(|other| **other != id) {
            self.network.cut_link(&address(id), &address(*other));
        }
    }

    pub fn node(&self, id: NodeId) -> &Sequencer {
        &self.nodes[&id].sequencer
    }

    pub fn status(&self, id: NodeId) -> Status {
        self.node(id).status()
    }

    /// Waits until all running nodes agree on a single leader, and returns the leader's id.
    pub async fn leader(&self) -> NodeId {
        self.leader_among(&self.nodes.keys().copied().collect::<Vec<_>>()).await
    }

    pub async fn leader_among(&self, ids: &[NodeId]) -> NodeId {
        let mut found = None;
        eventually("a leader", || {
            let leads = |id: &&NodeId| self.status(**id).role == RaftRole::Leader;
            let leaders: Vec<NodeId> = ids.iter().filter(leads).copied().collect();
            let agree =
                ids.iter().all(|id| self.status(*id).leader.map(|leader| leader.id) == leaders.first().copied());
            found = leaders.first().copied().filter(|_| leaders.len() == 1 && agree);
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Proposes `entry` to each node in turn, retrying until the leader commits and applies it.
    pub async fn write(&self, entry: &str) -> ProposeResult {
        for _ in 0..200 {
            for node in self.nodes.values() {
                if let Ok(response) = propose(&node.sequencer, entry).await {
                    return response;
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
        panic!("no node accepts {entry}");
    }

    /// Waits until all nodes have applied the same entries, and returns them.
    pub async fn wait_for_agreement(&self) -> Vec<String> {
        let contents = || self.nodes.values().map(|node| node.machine.content()).collect::<Vec<_>>();
        eventually("agreement", || {
            let last = self.nodes.values().map(|node| node.sequencer.status().last_log_index).max().unwrap();
            let contents = contents();
            contents.windows(2).all(|pair| pair[0] == pair[1])
                && contents[0].applied.as_ref().map(|applied| applied.last_entry.index) == last
        })
        .await;
        let entries = contents().remove(0).entries;
        entries.into_iter().map(|(_, entry)| String::from_utf8(entry.to_vec()).unwrap()).collect()
    }
}

pub async fn propose(node: &Sequencer, entry: &str) -> Result<ProposeResult, ProposeFault> {
    let deadline = Instant::now() + Duration::from_millis(500);
    node.propose(Bytes::copy_from_slice(entry.as_bytes()), deadline).await
}

/// Waits for a condition in virtual time.
pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(60), waiting).await.unwrap_or_else(|_| panic!("timed out waiting for {description}"));
}
