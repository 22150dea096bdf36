//! Runs the applications of `workload/sdk.rs` on a simulated cluster. Each process is a task group with the Rust
//! driver.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::ClientBuilder;
use client::settle::Ledger;
use client::testkit::Interceptor;
use conformance::{Driver, NoResponse, Response, Signal};
use futures::future::{BoxFuture, FutureExt};
use seams::{Address, TaskGroup};
use serde_json::{Value, json};

use crate::check::sdk::{self, SettlementLog};
use crate::check::{CheckResults, Property};
use crate::history::sdk::{SdkCall, SdkResult};
use crate::recording::{RecordingNode, SubmissionJournal};
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::{CLUSTER_NAME, SimCluster};
use crate::sim::network::SimNetwork;
use crate::sim::recorder::Recorder;
use crate::sim::run::TRANSACTION_VALIDITY_WITH_PRUNING;
use crate::sim::swaps::journal;
use crate::sim::world::{Simulation, TraceEvent};
use crate::workload::sdk::{CALL_TIMEOUT, ClientFault, DriverEnvironment, RunningDriver, SPARE_HOST, SdkApplications};

/// The client id under which the applications' submissions are recorded in the history.
const CLIENT_ID: u64 = 102;
const CLOCK_SKEW_MAX: Duration = Duration::from_millis(500);
/// The SDK call results that are counted in the report, each with its label. Tests use the counts to confirm that the
/// workload produced each result.
const RESULT_TALLY_LABELS: [(&str, &str); 6] = [
    ("repeat", "a call is a repeat"),
    ("rejected", "a call is rejected"),
    ("reference_conflict", "a reference conflicts"),
    ("outcome_unknown", "an outcome is unknown"),
    ("cancelled", "a call is cancelled"),
    ("pruned", "events are pruned"),
];

/// The addresses of the applications' hosts.
pub(super) fn addresses() -> impl Iterator<Item = Address> {
    (0..=SPARE_HOST).map(address)
}

/// Starts the SDK applications. If `has_faults` is set, also injects faults into their processes.
pub(super) async fn start(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    history: &Recorder,
    has_faults: bool,
) -> Option<SdkApplications> {
    let journal = journal(CLIENT_ID, history);
    let environment =
        SimEnvironment { world: world.clone(), network: network.clone(), cluster: cluster.clone(), journal };
    let opening = SdkApplications::open(Box::new(environment), Arc::new(NodeClock::exact(world)), world.fork());
    let report = |fault: &anyhow::Error| {
        world.record_violation(Property::Recovery, format!("before the first fault: {fault:#}"))
    };
    let applications = Box::pin(opening).await.inspect_err(report).ok()?;
    applications.start(if has_faults { &ClientFault::ALL } else { &[] });
    Some(applications)
}

/// Waits for the SDK applications to finish, and checks their calls against the log. Call this before resubmitting
/// transactions with unknown outcomes, because that could commit transactions that the SDK knows were never accepted.
pub(super) async fn finish(world: &Simulation, cluster: &SimCluster, applications: SdkApplications) {
    // Correct the nodes' clocks first. A wrong clock delays expiries, and also delays every submission if the retention
    // period is short.
    cluster.nodes().into_iter().for_each(|id| cluster.clock(id).jump(0, 0));
    let (parties, mut findings) = (applications.parties, CheckResults::default());
    let calls = applications.finish(&mut findings).await;
    world.add_findings(findings);
    let earliest = cluster.replicas().iter().map(|(_, replica)| replica.state().earliest_batch()).max();
    let mut log =
        SettlementLog { last_pruned_batch: earliest.unwrap_or_default().saturating_sub(1), ..SettlementLog::default() };
    for number in 1..=cluster.observations().newest_batch() {
        let Some(batch) = cluster.observations().batch(number) else {
            return world.mark_undecided(format!("batch {number} was pruned before it could be checked"));
        };
        if let Err(fault) = log.append(&batch, &parties) {
            return world.record_violation(Property::Outcomes, format!("batch {number}: {fault}"));
        }
    }
    world.add_findings(sdk::check(&log, &calls));
}

fn address(host: usize) -> Address {
    Address::new(format!("application-{host}:1"))
}

#[derive(Clone)]
struct SimEnvironment {
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    journal: Arc<dyn SubmissionJournal>,
}

impl SimEnvironment {
    fn configure(&self, mut client: ClientBuilder, host: usize) -> ClientBuilder {
        for id in self.cluster.all_nodes() {
            let node =
                Arc::new(SimNodeApi::new(&self.network, &self.cluster, &address(host), id).without_certificate());
            client = client.node(RecordingNode { node, journal: Arc::clone(&self.journal) }.into_node());
        }
        if self.cluster.prunes_history() {
            client = client.validity(TRANSACTION_VALIDITY_WITH_PRUNING);
        }
        client.clock(Arc::new(NodeClock::new(&self.world, CLOCK_SKEW_MAX))).entropy(Arc::new(self.world.fork()))
    }
}

impl DriverEnvironment for SimEnvironment {
    fn spawn(&self, host: usize) -> anyhow::Result<Box<dyn RunningDriver>> {
        self.world.record(&TraceEvent::Started(&address(host)));
        Ok(Box::new(SimDriver {
            environment: self.clone(),
            host,
            tasks: TaskGroup::new(),
            driver: Arc::default(),
        }))
    }

    fn connect_request(&self) -> Value {
        json!({ "op": "connect" })
    }

    fn record_fault(&self, fault: ClientFault, detail: String, _duration: Duration) {
        self.world.count_fault(&format!("{} ({detail})", fault.name()));
        self.world.tally(fault.name());
    }

    fn trace(&self, call: &SdkCall) {
        self.world.record(&TraceEvent::Note(&call.to_string()));
        let result = call.result.as_ref().map(SdkResult::name);
        RESULT_TALLY_LABELS
            .iter()
            .filter(|(name, _)| result == Some(name))
            .for_each(|(_, label)| self.world.tally(label));
    }
}

struct SimDriver {
    environment: SimEnvironment,
    host: usize,
    tasks: TaskGroup,
    /// The SDK driver, which is set once the `connect` request has succeeded.
    driver: Arc<OnceLock<Driver>>,
}

impl RunningDriver for SimDriver {
    fn call(&self, request: Value) -> BoxFuture<'static, Result<Response, NoResponse>> {
        let (environment, host, driver) = (self.environment.clone(), self.host, Arc::clone(&self.driver));
        let call = self.tasks.spawn(async move {
            if let Some(driver) = driver.get() {
                return driver.call(request).await;
            }
            let builder = Ledger::builder(CLUSTER_NAME).timeout(CALL_TIMEOUT);
            let ledger = builder.client(move |client| environment.configure(client, host)).connect().await?;
            driver.get_or_init(|| Driver::with_ledger(ledger));
            Ok(Value::Null)
        });
        call.map(|joined| joined.map_err(|_aborted| NoResponse::Exited)).boxed()
    }

    fn signal(&self, signal: Signal) {
        self.environment.world.record(&TraceEvent::Note(&format!("{} receives {signal:?}", address(self.host))));
        match signal {
            Signal::STOP => _ = self.tasks.stand_still(),
            Signal::CONT => self.tasks.go_on(),
            _ => self.tasks.abort_all(),
        }
    }
}

impl Drop for SimDriver {
    fn drop(&mut self) {
        self.tasks.abort_all();
    }
}
