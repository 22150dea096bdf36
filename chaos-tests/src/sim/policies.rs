//! Runs the clients of `workload/policies.rs` on a simulated cluster, with random steps or with a fixed script.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::LedgerApi;
use client::settle::Ledger;
use futures::future::select;
use seams::Address;
use tokio::time::{Instant, sleep, timeout};

use crate::check::{CheckResults, OrderedBatch, Property, policies};
use crate::history::Operation;
use crate::history::policies::PolicyHistory;
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::{CLUSTER_NAME, SimCluster};
use crate::sim::network::SimNetwork;
use crate::sim::privacy::make_private;
use crate::sim::run::TRANSACTION_VALIDITY_WITH_PRUNING;
use crate::sim::world::Simulation;
use crate::workload::policies::{OwnerStep, PolicyConnection, PolicyEnvironment, PolicyOwner, PolicyWorkload};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the script waits for the cluster to stabilise: long enough for an election, or for the nodes to exchange
/// clock readings.
const STABILISATION_DELAY: Duration = Duration::from_secs(2);
/// The size of each clock jump in the scripted scenario, in milliseconds. A jump is longer than `LONG_RECOVERY_DELAY`,
/// but the ledger counts one jump as only half of that key recovery delay.
const CLOCK_JUMP_MS: i64 = 3 * 3_600_000;
const LONG_RECOVERY_DELAY: Duration = Duration::from_secs(2 * 3_600);

/// Makes a healthy cluster private and runs a fixed script that exercises every signing policy check. Violations are
/// recorded in `world`. The nodes must be configured to flush every few entries, so that a restart loads the policies
/// from disk.
///
/// # Panics
/// If the cluster does not respond.
pub async fn run_script(world: &Simulation, network: &SimNetwork, cluster: &SimCluster) {
    make_private(cluster.clone(), Duration::ZERO).await;
    let connection = Box::pin(PolicyConnection::open(environment(world, network, cluster, true))).await;
    let connection = connection.expect("the cluster is healthy");
    let violation = async {
        while world.first_violation_at().is_none() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    if timeout(SCRIPT_TIMEOUT, select(Box::pin(run_script_steps(&connection, cluster)), Box::pin(violation)))
        .await
        .is_err()
    {
        world
            .record_violation(Property::Recovery, format!("the script is stuck at: {}", connection.describe_retries()));
    }
    add_tallies(world, &connection.tallies.lock());
    check(world, cluster, &connection.take_history());
}

async fn run_script_steps(connection: &Arc<PolicyConnection>, cluster: &SimCluster) {
    let mut dormant = PolicyOwner::new(connection);
    dormant.recovery_delay = LONG_RECOVERY_DELAY;
    dormant.rotate().await;
    let mut owner = PolicyOwner::new(connection);
    for step in OwnerStep::ALL {
        Box::pin(owner.run_step(step)).await;
    }

    // Append entries to force a flush, so that the restarted nodes load the policies from disk instead of replaying
    // them from the log.
    for _ in 0..16 {
        connection.advance_log_time().await;
    }
    sleep(STABILISATION_DELAY).await;
    cluster.nodes().into_iter().for_each(|id| _ = cluster.crash(id));
    cluster.start_all().await;
    sleep(STABILISATION_DELAY).await;
    connection.advance_log_time().await;
    dormant.try_founding_key().await;

    dormant.start_recovery().await;
    for _ in 0..2 {
        dormant.try_complete_recovery().await;
        // Move the clocks while the nodes are off, because running nodes would ignore the step.
        for id in cluster.nodes() {
            cluster.crash(id);
            cluster.clock(id).jump(CLOCK_JUMP_MS, i64::MAX);
        }
        cluster.start_all().await;
        sleep(STABILISATION_DELAY).await;
        connection.advance_log_time().await;
    }
    dormant.complete_recovery().await;
}

/// The address from which the clients call.
pub(super) fn address() -> Address {
    Address::new("policies:1")
}

pub(super) async fn start(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    is_private: bool,
) -> Option<PolicyWorkload> {
    let started = Box::pin(PolicyWorkload::start(environment(world, network, cluster, is_private))).await;
    started
        .inspect_err(|fault| world.record_violation(Property::Recovery, format!("before the first fault: {fault:#}")))
        .ok()
}

/// Checks that the clients complete their work after the faults.
pub(super) async fn finish(world: &Simulation, cluster: &SimCluster, workload: &mut PolicyWorkload) {
    // Correct the nodes' clocks first, because a wrong clock delays the expiry of offers.
    cluster.nodes().into_iter().for_each(|id| cluster.clock(id).jump(0, 0));
    let mut findings = CheckResults::default();
    workload.finish(&mut findings).await;
    world.add_findings(findings);
    add_tallies(world, &workload.tallies());
}

/// Compares the policy history with the log. Returns its operations for the total order check.
pub(super) fn check(world: &Simulation, cluster: &SimCluster, history: &PolicyHistory) -> Vec<Operation> {
    let observations = cluster.observations();
    let batches =
        (1..=observations.newest_batch()).map(|number| OrderedBatch::decode(&*observations.batch(number)?).ok());
    let Some(batches) = batches.collect::<Option<Vec<_>>>() else {
        world.mark_undecided("a batch was pruned before it could be checked".to_owned());
        return Vec::new();
    };
    let mut findings = CheckResults::default();
    let operations = policies::check(&batches, history, &mut findings);
    world.add_findings(findings);
    operations
}

fn add_tallies(world: &Simulation, tallies: &BTreeMap<&'static str, u64>) {
    for (label, count) in tallies {
        (0..*count).for_each(|_| world.tally(label));
    }
}

fn environment(world: &Simulation, network: &SimNetwork, cluster: &SimCluster, is_private: bool) -> PolicyEnvironment {
    let node = |id| -> Arc<dyn LedgerApi> {
        Arc::new(SimNodeApi::new(network, cluster, &address(), id).without_certificate())
    };
    let ledger = Ledger::builder(CLUSTER_NAME).client(|client| {
        let client = client.clock(Arc::new(NodeClock::exact(world))).entropy(Arc::new(world.fork()));
        if cluster.prunes_history() { client.validity(TRANSACTION_VALIDITY_WITH_PRUNING) } else { client }
    });
    PolicyEnvironment {
        ledger_builder: ledger,
        nodes: cluster.all_nodes().into_iter().map(node).collect(),
        rng: world.fork(),
        started_at: Instant::now() - world.now(),
        has_p256: false,
        is_private,
    }
}
