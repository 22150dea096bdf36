//! Provers on simulated machines: the production role, connected to the nodes over the simulated network.
//!
//! Checking a batch takes no virtual time, because the cluster is paused while a prover's thread works. Each prover has
//! its own directory, which lasts until the end of the simulation.

mod setup;

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use borsh::from_slice;
use bytes::Bytes;
use checker::{Replay, ReplayCheckpoint};
use client::LedgerApi;
use ledger::batch::BatchRecord;
use ledger::{Limits, Party, RecordedOutcome, Rejection};
use prover::attester::{Attester, AttesterDependencies, AttesterMetrics};
use seams::sync::Mutex;
use seams::{Address, TaskGroup};
use sequencer::NodeId;
use state::{Alarm, ProofProgress};
use tokio::time::{Instant, sleep};

pub use self::setup::ProverSetup;
use crate::check::{Property, attestations};
use crate::sim::access::SimNodeApi;
use crate::sim::bugs::EnvironmentBug;
use crate::sim::byzantine::ByzantineProver;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::{ProverBehaviour, ProverKey, SimCluster};
use crate::sim::network::SimNetwork;
use crate::sim::stolen_keys::{COMPROMISED_NODE_ID, StolenKey};
use crate::sim::world::{Simulation, TraceEvent};

/// Time between two attestations.
const ATTESTATION_INTERVAL: Duration = Duration::from_millis(250);
/// The deadline of each call by a Byzantine prover.
const BYZANTINE_CALL_DEADLINE: Duration = Duration::from_secs(2);
/// How long a prover may take to notice that it was offline for longer than the history retention period.
const PRUNED_NOTICE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long attestations and alarms may take to reach every replica when no fault is active.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The name under which provers know the node that corrupts signatures, regardless of its current address.
const COMPROMISED_NODE_NAME: &str = "stolen-node:7000";

/// A handle to the simulated provers of a cluster. Clones refer to the same provers.
#[derive(Debug, Clone)]
pub struct Provers(Arc<ProversInner>);

#[derive(Debug)]
struct ProversInner {
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    machines: Vec<ProverHost>,
    /// Deletes the directories when the last clone is dropped.
    _directories: tempfile::TempDir,
}

#[derive(Debug)]
struct ProverHost {
    address: Address,
    behaviour: ProverBehaviour,
    clock: Arc<NodeClock>,
    setup: Mutex<ProverSetup>,
    process: Mutex<Option<SimProverProcess>>,
}

#[derive(Debug)]
struct SimProverProcess {
    group: TaskGroup,
    /// The production prover role, or `None` for a Byzantine prover.
    attester: Option<Attester>,
}

impl Provers {
    /// Creates the machines of the provers in the cluster's configuration; none of them runs yet.
    ///
    /// # Panics
    /// If the temporary directory cannot be created.
    #[must_use]
    pub fn new(world: &Simulation, network: &SimNetwork, cluster: &SimCluster) -> Self {
        let directories = tempfile::tempdir().expect("a simulation with provers needs a directory");
        let machine = |(index, prover): (usize, &ProverKey)| ProverHost {
            address: Address::new(format!("prover-{}:7600", index + 1)),
            behaviour: prover.behaviour,
            clock: Arc::new(NodeClock::new(world, Duration::from_secs(1))),
            setup: Mutex::new(ProverSetup::new(cluster, prover, directories.path().join(index.to_string()))),
            process: Mutex::default(),
        };
        let machines = cluster.provers().iter().enumerate().map(machine).collect();
        let (world, network, cluster) = (world.clone(), network.clone(), cluster.clone());
        Self(Arc::new(ProversInner { world, network, cluster, machines, _directories: directories }))
    }

    /// Number of provers.
    pub fn count(&self) -> usize {
        self.0.machines.len()
    }

    /// The provers' addresses.
    pub fn addresses(&self) -> Vec<Address> {
        self.0.machines.iter().map(|machine| machine.address.clone()).collect()
    }

    /// A running prover's metrics.
    #[must_use]
    pub fn metrics(&self, index: usize) -> Option<AttesterMetrics> {
        self.0.machines.get(index)?.metrics()
    }

    /// Starts a prover unless it already runs.
    pub async fn start(&self, index: usize) {
        let ProversInner { world, network, cluster, machines, .. } = &*self.0;
        let Some(machine) = machines.get(index).filter(|machine| machine.process.lock().is_none()) else { return };
        world.record(&TraceEvent::Started(&machine.address));
        if machine.behaviour == ProverBehaviour::Byzantine {
            let group = TaskGroup::new();
            drop(group.spawn(self.byzantine_prover(machine).run()));
            *machine.process.lock() = Some(SimProverProcess { group, attester: None });
            return;
        }
        let node = |id: NodeId| -> (String, Arc<dyn LedgerApi>) {
            let node_api = SimNodeApi::new(network, cluster, &machine.address, id);
            let node_api = match machine.behaviour {
                ProverBehaviour::Deceived => node_api.with_tampering(falsify_first_outcome),
                ProverBehaviour::Honest if self.corrupts_evidence(id) => node_api.with_tampering(corrupt_signature),
                ProverBehaviour::Honest | ProverBehaviour::Byzantine => node_api,
            };
            let name = if self.corrupts_evidence(id) {
                COMPROMISED_NODE_NAME.to_owned()
            } else {
                cluster.address(id).to_string()
            };
            (name, Arc::new(node_api))
        };
        let setup = machine.setup.lock().clone();
        let dependencies = AttesterDependencies {
            // Connect to the spare nodes too, because they may later replace current members.
            named_node_clients: cluster.all_nodes().into_iter().map(node).collect(),
            clock: machine.clock.clone(),
            entropy: Arc::new(world.fork()),
            checks_synchronously: true,
            checkpoint_sources: if setup.has_peers { self.peers_of(machine) } else { Vec::new() },
            log_archive: setup.archive_reader(),
        };
        let group = TaskGroup::new();
        let started = group.spawn(async move { Attester::start(setup.options, dependencies) }).await;
        match started {
            Ok(Ok(attester)) => *machine.process.lock() = Some(SimProverProcess { group, attester: Some(attester) }),
            other => world.record_violation(Property::Recovery, format!("a prover does not start: {other:?}")),
        }
    }

    /// Kills a prover immediately. Returns false if it was not running.
    pub fn crash(&self, index: usize) -> bool {
        let Some(machine) = self.0.machines.get(index) else { return false };
        let Some(SimProverProcess { group, .. }) = machine.process.lock().take() else { return false };
        self.0.world.record(&TraceEvent::Crashed(&machine.address));
        group.abort_all();
        true
    }

    /// Suspends a prover until [`Self::resume`]. Returns false if it is not running or already suspended.
    pub fn suspend(&self, index: usize) -> bool {
        self.task_group(index).is_some_and(|group| group.stand_still())
    }

    /// Resumes a suspended prover.
    pub fn resume(&self, index: usize) {
        if self.0.cluster.bug() == Some(EnvironmentBug::ProverHangsAfterPause) {
            return;
        }
        self.task_group(index).into_iter().for_each(|group| group.go_on());
    }

    fn task_group(&self, index: usize) -> Option<TaskGroup> {
        let running = self.0.machines.get(index)?.process.lock();
        running.as_ref().map(|process| process.group.clone())
    }

    /// Starts every prover that is not running.
    pub async fn start_all(&self) {
        for index in 0..self.count() {
            self.start(index).await;
        }
    }

    /// Stops every prover.
    pub fn stop_all(&self) {
        for index in 0..self.count() {
            self.crash(index);
        }
    }

    /// Whether an attacker controls the node and makes it serve evidence with invalid signatures.
    fn corrupts_evidence(&self, id: NodeId) -> bool {
        id == COMPROMISED_NODE_ID && self.0.cluster.stolen_keys().contains(&StolenKey::Node)
    }

    fn byzantine_prover(&self, machine: &ProverHost) -> ByzantineProver {
        let ProversInner { world, network, cluster, machines, .. } = &*self.0;
        let honest = machines.iter().find(|other| other.behaviour == ProverBehaviour::Honest).map(ProverHost::party);
        let node =
            |id: NodeId| -> Arc<dyn LedgerApi> { Arc::new(SimNodeApi::new(network, cluster, &machine.address, id)) };
        let client = client::Client::builder().deadline(BYZANTINE_CALL_DEADLINE).clock(machine.clock.clone());
        let client = cluster.all_nodes().into_iter().fold(client, |client, id| client.node(node(id)));
        let client = client.entropy(Arc::new(world.fork())).connect().expect("a cluster has nodes");
        ByzantineProver {
            client,
            rng: world.fork(),
            honest_prover: honest,
            key: machine.setup.lock().options.key.clone(),
        }
    }

    /// Runs the prover checks at the end of a simulation. Each honest prover must have attested every batch, with the
    /// same result as a replay. Byzantine provers, and provers that received falsified records, must have caused an
    /// alarm. An audit that trusts only a Byzantine prover must detect its forgeries. Every replica must have the same
    /// attestations and alarms.
    ///
    /// # Panics
    /// If the auditor's client cannot be configured.
    pub async fn check(&self) {
        let ProversInner { world, network, cluster, machines, .. } = &*self.0;
        let Some(&node) = cluster.nodes().first() else { return };
        let auditor = |machine: &ProverHost| {
            let node_api = Arc::new(SimNodeApi::new(network, cluster, &Address::new("auditor:1".to_owned()), node));
            let client = client::Client::builder().node(node_api).clock(machine.clock.clone());
            client.entropy(Arc::new(world.fork())).connect().expect("a node is given")
        };
        for machine in machines.iter().filter(|machine| machine.behaviour == ProverBehaviour::Honest) {
            let client = auditor(machine);
            if cluster.prunes_history()
                && self.has_missed_pruned_batches(machine).await
                && cluster.may_prune_ahead_of_provers()
            {
                continue;
            }
            let start = if cluster.prunes_history() { self.replay_from_newest_checkpoint(machine) } else { None };
            // Skip the audit if the prover has raised an alarm, because the audit would wait for attestations that
            // never arrive.
            if self.alarm_of(machine).is_none() {
                world.add_findings(
                    attestations::check(&client, &format!("node {node}"), &[machine.party()], start).await,
                );
            }
            if let Some(alarm) = self.alarm_of(machine) {
                let message =
                    format!("{} raises an alarm over batch {}: {}", machine.address, alarm.batch, alarm.description);
                world.record_violation(Property::Attestations, message);
            }
            let Some(mut metrics) = machine.metrics() else { continue };
            if metrics.faults_by_node_address.remove(COMPROMISED_NODE_NAME).is_some() {
                world.tally("a prover names the node that spoils signatures");
            }
            if let Some(stuck) = metrics.stuck_reason {
                world.record_violation(
                    Property::Attestations,
                    format!("{} makes no progress: {stuck}", machine.address),
                );
            }
            if !metrics.faults_by_node_address.is_empty() {
                let message = format!(
                    "{} blames nodes that told the truth: {:?}",
                    machine.address, metrics.faults_by_node_address
                );
                world.record_violation(Property::Attestations, message);
            }
        }
        for machine in machines.iter().filter(|machine| machine.behaviour != ProverBehaviour::Honest) {
            self.await_alarm(machine).await;
        }
        for machine in machines.iter().filter(|machine| machine.behaviour == ProverBehaviour::Byzantine) {
            world.add_findings(
                attestations::check_byzantine_prover(&auditor(machine), &format!("node {node}"), machine.party()).await,
            );
        }
        self.check_replicas_agree().await;
    }

    /// Whether a prover was offline for longer than the history retention period. Such a prover stops, and needs
    /// another prover's checkpoint.
    async fn has_missed_pruned_batches(&self, machine: &ProverHost) -> bool {
        let heads = self.0.cluster.replicas().into_iter().map(|(_, replica)| replica.state().head().batch);
        let (newest, deadline) = (heads.max().unwrap_or_default(), Instant::now() + PRUNED_NOTICE_TIMEOUT);
        while Instant::now() < deadline {
            match machine.metrics() {
                Some(AttesterMetrics { stuck_reason: Some(stuck), .. }) => {
                    return stuck.contains("PositionUnavailable");
                }
                Some(metrics) if metrics.last_attested_batch >= newest => return false,
                Some(_) | None => sleep(ATTESTATION_INTERVAL).await,
            }
        }
        false
    }

    /// Returns a replay that resumes from the prover's newest checkpoint. An audit starts there if the first batches
    /// are pruned.
    fn replay_from_newest_checkpoint(&self, machine: &ProverHost) -> Option<Replay> {
        let file = machine.process.lock().as_ref()?.attester.as_ref()?.newest_checkpoint();
        let mut bytes = Vec::new();
        file.ok()??.read_to_end(&mut bytes).ok()?;
        ReplayCheckpoint::from_bytes(&bytes)
            .ok()?
            .restore(self.0.cluster.identity().cluster, self.0.world.next_u64())
            .ok()
    }

    /// Returns the alarm that any replica has recorded for the prover on `machine`.
    fn alarm_of(&self, machine: &ProverHost) -> Option<Alarm> {
        let replicas = self.0.cluster.replicas();
        let mut statuses = replicas.iter().map(|(_, replica)| replica.state().proof_progress());
        statuses.find_map(|status| status.progress_by_prover.get(&machine.party())?.as_ref()?.alarm.clone())
    }

    /// Waits until every replica has recorded an alarm for the prover on `machine`. The alarm arises when a prover
    /// refuses to attest falsified records, or when a Byzantine prover contradicts another prover.
    async fn await_alarm(&self, machine: &ProverHost) {
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        let alarmed = |status: &ProofProgress| {
            let progress = status.progress_by_prover.get(&machine.party()).and_then(Option::as_ref);
            progress.is_some_and(|progress| progress.alarm.is_some())
        };
        self.0.world.count_checks(Property::Attestations, 1);
        while !self.0.cluster.replicas().iter().all(|(_, replica)| alarmed(&replica.state().proof_progress())) {
            if Instant::now() > deadline {
                let message = format!("{}: {:?}, and there is no alarm", machine.address, machine.behaviour);
                return self.0.world.record_violation(Property::Attestations, message);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until every replica has the same attestations, in the same order, and the same alarms.
    pub(super) async fn check_replicas_agree(&self) {
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        loop {
            let statuses: Vec<ProofProgress> =
                self.0.cluster.replicas().iter().map(|(_, replica)| replica.state().proof_progress()).collect();
            if statuses.windows(2).all(|pair| matches!(pair, [left, right] if left == right)) {
                return self.0.world.count_checks(Property::EqualReplicas, statuses.len());
            }
            if Instant::now() > deadline {
                let message = format!("replicas know different things of the provers: {statuses:?}");
                return self.0.world.record_violation(Property::EqualReplicas, message);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

impl ProverHost {
    fn party(&self) -> Party {
        self.setup.lock().options.key.party()
    }

    fn metrics(&self) -> Option<AttesterMetrics> {
        Some(self.process.lock().as_ref()?.attester.as_ref()?.metrics())
    }
}

/// Changes the outcome of the first transaction in an encoded batch record, to simulate a node that serves false
/// records to a prover.
fn falsify_first_outcome(record: Bytes) -> Bytes {
    let Ok(mut batch) = from_slice::<BatchRecord>(&record) else { return record };
    let log_time = batch.head.log_time;
    if let Some(first_record) = batch.records.first_mut() {
        first_record.outcome = RecordedOutcome::Rejected(Rejection::Expired { log_time });
    }
    batch.encode().into()
}

/// Flips a bit in a signature of the batch's first transaction. Heads do not cover signatures, so they do not reveal
/// the change.
pub(super) fn corrupt_signature(record: Bytes) -> Bytes {
    let corrupted = || {
        let batch = from_slice::<BatchRecord>(&record).ok()?;
        let (_, claim) = batch.transactions(&Limits::V1).ok()?.first()?.signatures_to_verify().next()?;
        let signature = claim.signature.as_bytes();
        let mut bytes = record.to_vec();
        *bytes.get_mut(record.windows(signature.len()).position(|window| window == signature)?)? ^= 1;
        Some(Bytes::from(bytes))
    };
    corrupted().unwrap_or(record)
}
