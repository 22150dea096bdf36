//! Adds unusual but valid conditions to a simulation: the client in `workload/edge_cases.rs`, and slow provers.
//!
//! The choices come from a separate random stream, so seeds without these conditions are not affected.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use seams::Address;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::rng::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::recorder::Recorder;
use crate::sim::swaps::recorded_client;
use crate::sim::world::Simulation;
use crate::workload::{EdgeCase, EdgeCaseClient, EdgeCaseFault};

/// A constant that is XORed with the seed to give the edge cases their own random stream.
const RNG_STREAM: u64 = u64::from_be_bytes(*b"extremes");
/// The edge-case client's id in the recorded history.
const CLIENT_ID: u64 = 101;
/// The probability, in thousandths, that a run with provers or pruning includes the edge-case client.
const EDGE_CLIENT_PER_MILLE: u32 = 600;
/// The share of provers that are slow, in thousandths.
const SLOW_PROVER_PER_MILLE: u32 = 400;
const THINK_TIME: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_millis(2_000);
/// How long a slow prover runs between two pauses.
const TIME_SLICE: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_millis(200);
const THROTTLING_PAUSE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_millis(900);
/// The range of a slow prover's occasional long pauses. The upper end exceeds the shortest retention period.
const LONG_PAUSE: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(15);

/// The unusual conditions chosen for one seed: an optional edge-case client, and possibly slow provers.
#[derive(Debug)]
pub(super) struct EdgeConditions {
    rng: SeededRng,
    client: Option<EdgeCaseClient>,
    may_slow_provers: bool,
}

impl EdgeConditions {
    pub(super) fn draw(
        options: &SimulationOptions,
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        history: &Recorder,
    ) -> Self {
        let rng = SeededRng::new(options.seed ^ RNG_STREAM);
        let has_client =
            rng.chance(EDGE_CLIENT_PER_MILLE) && (!cluster.provers().is_empty() || cluster.prunes_history());
        let client = has_client.then(|| {
            let client = recorded_client(world, network, cluster, history, (CLIENT_ID, &address()));
            let client = client.entropy(Arc::new(rng.fork())).connect().expect("a cluster has nodes");
            EdgeCaseClient::new(client, rng.fork())
        });
        Self { rng, client, may_slow_provers: options.injects_faults }
    }

    /// Returns the edge-case client's address, or `None` if this run has no such client.
    pub(super) fn address(&self) -> Option<Address> {
        self.client.as_ref().map(|_| address())
    }

    /// Spawns the tasks that run the edge-case client and throttle provers. The tasks stop at the virtual time `until`.
    pub(super) fn start(self, world: &Simulation, provers: &Provers, until: Duration) -> Vec<JoinHandle<()>> {
        let Self { rng, client, may_slow_provers } = self;
        let duration = until.saturating_sub(world.now());
        let mut tasks = Vec::new();
        if let Some(client) = client {
            let submitting = Box::pin(submit_cases(world.clone(), client, rng.fork()));
            tasks.push(tokio::spawn(async move {
                let _elapsed = timeout(duration, submitting).await;
            }));
        }
        for index in (0..provers.count()).filter(|_| may_slow_provers && rng.chance(SLOW_PROVER_PER_MILLE)) {
            world.tally("a prover is slow");
            let (provers, rng) = (provers.clone(), rng.fork());
            tasks.push(tokio::spawn(async move {
                let _elapsed = timeout(duration, throttle_prover(&provers, index, &rng)).await;
                provers.resume(index);
            }));
        }
        tasks
    }
}

fn address() -> Address {
    Address::new("edge-cases:1")
}

async fn submit_cases(world: Simulation, mut client: EdgeCaseClient, rng: SeededRng) {
    while let Some(&case) = rng.pick(&EdgeCase::ALL) {
        match Box::pin(client.run(case)).await {
            Ok(()) => world.tally(case.label()),
            Err(EdgeCaseFault::Interrupted) => {}
            Err(EdgeCaseFault::Violated(violation)) => {
                world.record_violation(violation.property, format!("{case:?}: {}", violation.description))
            }
        }
        sleep(rng.duration_between(&THINK_TIME)).await;
    }
}

/// Throttles a prover, with an occasional long pause.
async fn throttle_prover(provers: &Provers, index: usize, rng: &SeededRng) {
    loop {
        sleep(rng.duration_between(&TIME_SLICE)).await;
        if provers.suspend(index) {
            sleep(rng.duration_between(if rng.chance(100) { &LONG_PAUSE } else { &THROTTLING_PAUSE })).await;
            provers.resume(index);
        }
    }
}
