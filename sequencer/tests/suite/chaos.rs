//! Tests that every acknowledged entry stays in the log exactly once, at its index, under random crashes, network
//! failures and leadership transfers.
//!
//! This is a quick test of the log store and the network, using a state machine that loses everything but its snapshots
//! in a crash. The simulator in crate `chaos-tests` covers more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{ToyCluster, fast_options, propose, simulate};
use seams::sync::Mutex;
use sequencer::{ProposeFault, Sequencer, SequencerOptions};
use tokio::time::sleep;

const SEED_COUNT: u64 = 60;
const STEPS_PER_SEED: u64 = 60;
const NODE_COUNT: u64 = 3;

fn small_log_options(id: u64) -> SequencerOptions {
    SequencerOptions {
        log_bytes_max: 6_000,
        log_bytes_after_compaction: 1_500,
        cache_bytes_max: 500,
        append_bytes_max: 400,
        apply_entries_max: 7,
        ..fast_options(id)
    }
}

/// The SplitMix64 generator.
struct ChaosRandom(u64);

impl ChaosRandom {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// The acknowledged entries by index.
type AcknowledgedEntries = Arc<Mutex<BTreeMap<u64, String>>>;

fn spawn_proposal(node: Sequencer, entry: String, acknowledged: AcknowledgedEntries, refused: Arc<Mutex<Vec<String>>>) {
    drop(tokio::spawn(async move {
        match propose(&node, &entry).await {
            Ok(response) => {
                let previous = acknowledged.lock().insert(response.id.index, entry);
                assert_eq!(previous, None, "two entries at {}", response.id);
            }
            Err(ProposeFault::OutcomeUnknown(_)) => {}
            Err(_) => refused.lock().push(entry),
        }
    }));
}

async fn inject_fault(cluster: &mut ToyCluster, random: &mut ChaosRandom) {
    let id = 1 + random.next_below(NODE_COUNT);
    match random.next_below(12) {
        0 | 1 if cluster.nodes.contains_key(&id) => cluster.crash(id),
        2 => {
            for id in 1..=NODE_COUNT {
                if cluster.nodes.contains_key(&id) {
                    cluster.crash(id);
                }
            }
        }
        3 => cluster.isolate(id),
        4 | 5 => cluster.network.heal(),
        6 => {
            // the snapshot request may fail if no entry has been applied yet
            if let Some(node) = cluster.nodes.get(&id) {
                drop(node.sequencer.trigger_snapshot().await);
            }
        }
        7 => {
            for node in cluster.nodes.values() {
                drop(node.sequencer.transfer_leader(id, Duration::from_millis(100)).await);
            }
        }
        _ => {
            for id in 1..=NODE_COUNT {
                if !cluster.nodes.contains_key(&id) {
                    cluster.start(id).await;
                }
            }
        }
    }
}

async fn run_seed(seed: u64) -> usize {
    let mut random = ChaosRandom(seed);
    let mut cluster = ToyCluster::with_options(seed, NODE_COUNT, small_log_options).await;
    let acknowledged = AcknowledgedEntries::default();
    let refused = Arc::default();
    for step in 0..STEPS_PER_SEED {
        for (id, node) in &cluster.nodes {
            for number in 0..random.next_below(6) {
                let entry = format!("seed {seed} step {step} node {id} number {number} and some more to fill the log");
                spawn_proposal(node.sequencer.clone(), entry, Arc::clone(&acknowledged), Arc::clone(&refused));
            }
        }
        sleep(Duration::from_millis(random.next_below(300))).await;
        inject_fault(&mut cluster, &mut random).await;
    }
    cluster.network.heal();
    for id in 1..=NODE_COUNT {
        if !cluster.nodes.contains_key(&id) {
            cluster.start(id).await;
        }
    }
    cluster.write("the end").await;
    cluster.wait_for_agreement().await;
    let log: BTreeMap<u64, String> = cluster.nodes[&1]
        .machine
        .content()
        .entries
        .into_iter()
        .map(|(id, entry)| (id.index, String::from_utf8(entry.to_vec()).unwrap()))
        .collect();
    let acknowledged = acknowledged.lock();
    for (index, entry) in acknowledged.iter() {
        assert_eq!(log.get(index), Some(entry), "seed {seed}: acknowledged at {index}");
    }
    for entry in refused.lock().iter() {
        assert!(log.values().all(|applied| applied != entry), "seed {seed}: refused and applied: {entry}");
    }
    acknowledged.len()
}

#[test]
#[ignore = "long"]
fn acknowledged_entries_survive_random_faults() {
    let acknowledged: usize = (0..SEED_COUNT)
        .map(|seed| {
            println!("seed {seed}");
            simulate(seed, run_seed(seed))
        })
        .sum();
    assert!(acknowledged > 1000, "only {acknowledged} acknowledged: the test tests little");
}
