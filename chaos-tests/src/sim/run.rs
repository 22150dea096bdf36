//! Runs the cluster simulation for one seed, from setup to the final checks.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::protocol::Protocol;
use ledger::signature::{SigningKey, verifying_once};
use seams::saturating;
use seams::sync::Mutex;
use seams::{Address, Clock as _};
use sequencer::NodeId;
use serde_json::json;
use state::FlushThresholds;
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::time::{Instant, sleep};

use crate::check::{CheckResults, Property, PropertyViolation, order, registers};
use crate::history::{Journal, Operation};
use crate::rng::SeededRng;
use crate::sim::archive;
use crate::sim::byzantine::ByzantineValidator;
use crate::sim::client::SimClient;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::{ClusterOptions, ProverBehaviour, ProverKey, SimCluster};
use crate::sim::desks;
use crate::sim::edge_cases::EdgeConditions;
use crate::sim::fault::SimFault;
use crate::sim::governors;
use crate::sim::nemesis::{FaultSchedule, OPERATOR_CHECK_INTERVAL, ScheduledFault, SimNemesis, SustainedFaultPlan};
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::operator::Operator;
use crate::sim::options::SimulationOptions;
use crate::sim::policies;
use crate::sim::privacy::{self, Outsider};
use crate::sim::provers::Provers;
use crate::sim::recorder::Recorder;
use crate::sim::replicas::{self, CLOCK_SKEW_MS_MAX};
use crate::sim::sdk;
use crate::sim::sites::{self, RandomSiteLinks};
use crate::sim::stolen_keys::Attacker;
use crate::sim::swaps;
use crate::sim::world::Simulation;
use crate::workload::WorkloadMarket;

/// The virtual time that each simulation step adds to the length of a run.
const STEP_DURATION: Duration = Duration::from_millis(500);
/// How far log time may be behind the earliest clock, in milliseconds.
const LOG_TIME_LAG_MS_MAX: u64 = 2_000;
/// How long the cluster may take to recover after the last fault.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of running the simulation with one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedReport {
    /// The seed that reproduces this run.
    pub seed: u64,
    /// The configured length of the run, in simulation steps.
    pub steps: u32,
    /// The command line that reproduces this run.
    pub replay_command: String,
    /// Hash over all events, identical in every run of the seed.
    pub trace_hash: String,
    /// Number of events in the trace.
    pub event_count: u64,
    /// Virtual time that passed.
    pub simulated_time: Duration,
    /// Number of faults that had an effect.
    pub fault_count: u64,
    /// Number of calls by clients.
    pub operation_count: usize,
    /// Number of transactions whose outcome a client knows.
    pub acknowledged_count: usize,
    /// The number of batches in the ledger at the end of the run.
    pub batch_count: u64,
    /// Number of replicas that have purged the beginning of their log after a snapshot.
    pub compacted_log_count: usize,
    /// Nodes that stopped on their own, with the reasons.
    pub stopped_nodes: BTreeMap<NodeId, String>,
    /// The faults that were injected, in chronological order.
    pub schedule: Vec<ScheduledFault>,
    /// Virtual time of the first violation.
    pub first_violation_at: Option<Duration>,
    /// The results of the checks.
    pub findings: CheckResults,
    /// The reason why the complete log could not be checked, if it could not.
    pub undecided_reason: Option<String>,
    /// How often each notable event occurred, such as a successful action by the governors or the attacker.
    pub tallies: BTreeMap<&'static str, u64>,
}

/// The run state that survives a panic, so that a report can still be built.
#[derive(Debug, Default)]
pub(super) struct RunArtifacts {
    pub(super) world: OnceLock<Simulation>,
    pub(super) journal: Arc<Mutex<Journal>>,
    pub(super) schedule: FaultSchedule,
}

impl SeedReport {
    /// Builds a partial report for a run that was aborted by a panic.
    fn for_aborted_run(options: &SimulationOptions, artifacts: &RunArtifacts) -> Self {
        let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, false));
        world.record_violation(Property::NoUnexpectedExits, "the simulation did not finish");
        Self::from_artifacts(options, artifacts)
    }

    /// Builds a report from the simulation state and the clients' history. The fields that describe replicas are left
    /// empty.
    pub(super) fn from_artifacts(options: &SimulationOptions, artifacts: &RunArtifacts) -> Self {
        let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, false));
        let operations = Recorder::new(world, &artifacts.journal).operations();
        let (trace_hash, event_count) = world.trace_digest();
        Self {
            seed: options.seed,
            steps: options.steps,
            replay_command: options.replay_command(),
            trace_hash,
            event_count,
            simulated_time: world.now(),
            fault_count: world.fault_count(),
            acknowledged_count: order::acknowledged_outcomes(&operations).len(),
            operation_count: operations.len(),
            batch_count: 0,
            compacted_log_count: 0,
            stopped_nodes: BTreeMap::new(),
            schedule: std::mem::take(&mut *artifacts.schedule.lock()),
            first_violation_at: world.first_violation_at(),
            findings: world.findings(),
            undecided_reason: world.undecided_reason(),
            tallies: world.tallies(),
        }
    }

    /// Returns the violations that were found. The list is empty if the seed passed.
    pub fn violations(&self) -> &[PropertyViolation] {
        self.findings.violations()
    }

    /// The report as one line of JSON.
    pub fn to_json(&self) -> String {
        let violations: Vec<String> = self.violations().iter().map(ToString::to_string).collect();
        let checked: BTreeMap<&str, u64> =
            self.findings.verdicts().map(|(property, checked, _)| (property.label(), checked)).collect();
        json!({
            "seed": self.seed,
            "steps": self.steps,
            "trace_hash": self.trace_hash,
            "events": self.event_count,
            "simulated_seconds": self.simulated_time.as_secs_f64(),
            "faults": self.fault_count,
            "operations": self.operation_count,
            "acknowledged": self.acknowledged_count,
            "batches": self.batch_count,
            "checked": checked,
            "tallies": self.tallies,
            "verdict": match (violations.is_empty(), &self.undecided_reason) {
                (true, None) => "sound",
                (true, Some(_)) => "undecided",
                (false, _) => "violated",
            },
            "violations": violations,
            "unjudged": self.undecided_reason,
            "replay": format!("{} --trace", self.replay_command),
        })
        .to_string()
    }

    /// Returns the number of steps and the number of faults up to the first violation, or `None` if there was no
    /// violation.
    pub fn steps_and_faults_to_violation(&self) -> Option<(u128, usize)> {
        let first_violation_at = self.first_violation_at?;
        let faults = self.schedule.iter().filter(|fault| fault.started_at <= first_violation_at).count();
        Some((first_violation_at.as_millis().div_ceil(STEP_DURATION.as_millis()), faults))
    }

    /// Whether no check found a violation.
    pub fn has_passed(&self) -> bool {
        self.violations().is_empty()
    }
}

/// Runs the simulation for one seed, and returns its report.
///
/// # Panics
/// If the runtime cannot be created.
#[must_use]
pub fn simulate(options: &SimulationOptions) -> SeedReport {
    simulate_with_history(options).0
}

/// Creates a runtime with virtual time, in which the seed determines the order in which `select!` polls its branches.
///
/// Every simulated cluster must use this runtime. Under `#[tokio::test]`, `select!` polls its branches in random order,
/// so a seed would not reproduce its run.
///
/// # Panics
/// If the runtime cannot be created.
#[must_use]
pub fn seeded_runtime(seed: u64) -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime without input and output needs nothing of the operating system")
}

/// Runs the simulation for one seed, and returns its report and the clients' operation history.
///
/// # Panics
/// If the runtime cannot be created.
#[must_use]
pub fn simulate_with_history(options: &SimulationOptions) -> (SeedReport, Vec<Operation>) {
    let runtime = seeded_runtime(options.seed);
    crate::sim::panics::start_collecting();
    let artifacts = RunArtifacts::default();
    let run_workload = || match options.runs_desks {
        _ if options.runs_archive => runtime.block_on(Box::pin(archive::run(options.clone(), &artifacts))),
        _ if options.runs_bookkeeping => {
            runtime.block_on(Box::pin(desks::bookkeeping::run(options.clone(), &artifacts)))
        }
        _ if options.runs_controls => runtime.block_on(Box::pin(desks::controls::run(options.clone(), &artifacts))),
        _ if options.runs_settlement_day => runtime.block_on(Box::pin(desks::day::run(options.clone(), &artifacts))),
        true => runtime.block_on(Box::pin(desks::run(options.clone(), &artifacts))),
        false => runtime.block_on(run(options.clone(), &artifacts)),
    };
    let result = verifying_once(|| catch_unwind(AssertUnwindSafe(run_workload)));
    // Build a partial report if the main task panicked. That happens if a check uses a replica that has panicked, or if
    // the simulator has a bug.
    let mut report = result
        .unwrap_or_else(|_reported_below| runtime.block_on(async { SeedReport::for_aborted_run(options, &artifacts) }));
    drop(runtime);
    for panic in crate::sim::panics::take_collected() {
        report.findings.record_violation(Property::NoUnexpectedExits, format!("panic: {panic}"));
    }
    let journal = std::mem::take(&mut *artifacts.journal.lock());
    (report, journal.into_operations())
}

async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace)).clone();
    let network = SimNetwork::new(&world);
    let history = Recorder::new(&world, &artifacts.journal);
    let observations = Observations::new(&world, &history);
    let (mut cluster_options, links) = (
        governors::draw_governance(&options, draw_cluster_options(&world, &options)),
        RandomSiteLinks::draw(&options),
    );
    cluster_options.rtt_max = (links.is_some() || options.injects_impairments).then_some(sites::RTT_MAX);
    if options.injects_impairments {
        // Enlarge the log and disable pruning. The progress check allows time to transfer a large transaction once, but
        // not for a snapshot after each one or for the transaction to expire.
        (cluster_options.log_bytes_max, cluster_options.keep_history_ms) = (4 << 20, None);
    }
    let protocol = cluster_options.protocol;
    let cluster = SimCluster::new(&world, &network, &observations, cluster_options);
    cluster.bootstrap().await;
    let is_private_later = options.is_private && options.injects_faults && world.chance(PRIVATE_MID_RUN_PER_MILLE);
    if options.is_private && !is_private_later {
        privacy::make_private(cluster.clone(), Duration::ZERO).await;
    }
    cluster.appoint_governors_at_start().await;
    let provers = Provers::new(&world, &network, &cluster);
    provers.start_all().await;
    let market =
        WorkloadMarket::new(&world, Arc::new(NodeClock::exact(&world)), cluster.identity()).for_protocol(protocol);
    let market =
        if cluster.prunes_history() { market.with_validity(TRANSACTION_VALIDITY_WITH_PRUNING) } else { market };
    let market = if options.is_private { market.for_private_ledger() } else { market };
    let client = |number: u64| SimClient::new(number, &world, &network, &cluster, &history, &market, options.bug);
    let clients: Vec<SimClient> = (1..=world.between(CLIENT_COUNTS)).map(client).collect();
    let mut addresses: Vec<Address> = clients.iter().map(|client| client.address().clone()).collect();
    addresses.extend(provers.addresses());
    for client in clients.iter().take(1) {
        client.prepare_market(Instant::now() + RECOVERY_TIMEOUT).await;
    }
    let has_swaps =
        options.runs_swaps || (options.is_private && !options.runs_sdk_applications && !options.runs_key_rotations);
    let traders = if has_swaps { swaps::open(&world, &network, &cluster, &history).await } else { None };
    addresses.extend(traders.as_ref().map(|_| swaps::address()));
    let applications = if options.runs_sdk_applications {
        sdk::start(&world, &network, &cluster, &history, options.injects_faults).await
    } else {
        None
    };
    addresses.extend(sdk::addresses().filter(|_| options.runs_sdk_applications));
    let mut rotations = if options.runs_key_rotations {
        policies::start(&world, &network, &cluster, options.is_private).await
    } else {
        None
    };
    addresses.extend(options.runs_key_rotations.then(policies::address));
    let edges = EdgeConditions::draw(&options, &world, &network, &cluster, &history);
    addresses.extend(edges.address());
    if let Some(links) = &links {
        world.tally("runs across sites");
        network.place_at_sites(links.topology(), [cluster.addresses(), addresses.clone()].concat());
    }
    let term = || cluster.replicas().iter().map(|(_, replica)| replica.sequencer().status().term).max();
    let fault_free_term = (!options.injects_faults && cluster.governors().is_none()).then(term);
    let until = world.now() + STEP_DURATION * options.steps;
    let schedule = &artifacts.schedule;
    let mut tasks: Vec<_> = clients.iter().map(|client| tokio::spawn(client.clone().run(until))).collect();
    let clock = world.clone();
    tasks.extend(traders.clone().map(|traders| tokio::spawn(traders.trade(move || clock.now() < until))));
    tasks.extend(edges.start(&world, &provers, until));
    let outsider = options.is_private.then(|| Outsider::new(&world, &network, &cluster, &observations));
    tasks.extend(outsider.clone().map(|outsider| tokio::spawn(outsider.run(until))));
    if is_private_later {
        tasks.push(tokio::spawn(privacy::make_private(cluster.clone(), STEP_DURATION * options.steps / 3)));
    }
    let nemesis = options
        .injects_faults
        .then(|| SimNemesis::new(&world, &network, &cluster, &provers, &addresses, &options, schedule));
    tasks.extend(nemesis.clone().map(|nemesis| tokio::spawn(nemesis.run(until))));
    let governing = cluster.governors().map(|_| Operator::new(&world, world.fork(), &network, &cluster));
    tasks.extend(governing.clone().map(|operator| tokio::spawn(operator.govern_until(until))));
    let attacker = Attacker::new(&world, &network, &cluster, &market);
    tasks.extend(attacker.clone().map(|attacker| tokio::spawn(attacker.run(until))));
    for task in tasks {
        if task.await.is_err() {
            world.record_violation(Property::NoUnexpectedExits, "the simulator itself panicked");
        }
    }
    if fault_free_term.is_some_and(|before| before != term()) {
        world.record_violation(
            Property::Recovery,
            format!("a cluster without faults held an election; its links: {links:?}"),
        );
    }
    // Accept offered snapshots periodically, as an operator would. A node that missed the governors' appointment cannot
    // know which nodes may now co-sign a snapshot's state.
    let operator = cluster
        .governors()
        .map(|_| tokio::spawn(cluster.clone().accept_offered_states_periodically(OPERATOR_CHECK_INTERVAL)));
    if let Some(operator) = governing {
        operator.check_final_voters().await;
    }
    if let Some(applications) = applications {
        sdk::finish(&world, &cluster, applications).await;
    }
    if let Some(rotations) = &mut rotations {
        policies::finish(&world, &cluster, rotations).await;
    }
    let swapped = match traders {
        Some(traders) => Some((swaps::check_recovery(&world, &cluster, &traders).await, traders)),
        None => None,
    };
    check_recovery(&world, &cluster, &clients, &history).await;
    if let Some((nemesis, client)) = nemesis.zip(clients.first()) {
        // Skip the sustained faults after a violation, because the cluster may already be unhealthy.
        for plan in SustainedFaultPlan::draw(&options).into_iter().take_while(|_| world.first_violation_at().is_none())
        {
            nemesis.run_sustained_faults(plan, until, client, &market).await;
            check_recovery(&world, &cluster, &clients, &history).await;
        }
        if options.injects_impairments && world.first_violation_at().is_none() {
            nemesis.impair(options.seed, until, client, &market).await;
            check_recovery(&world, &cluster, &clients, &history).await;
        }
    }
    operator.inspect(tokio::task::JoinHandle::abort);
    provers.check().await;
    provers.stop_all();
    let mut operations = history.operations();
    if let Some(rotations) = rotations {
        operations.extend(policies::check(&world, &cluster, &rotations.into_history()));
    }
    replicas::check(&world, &cluster, &observations, &operations).await;
    if let Some((log_size, traders)) = swapped {
        swaps::check(&world, &observations, &traders, log_size);
    }
    outsider.iter().for_each(Outsider::check);
    world.add_findings(registers::check(&operations, &market.registers()));
    let compacted_log_count = count_compacted_logs(&cluster);
    Operator::new(&world, world.fork(), &network, &cluster).run_final_checks().await;
    if let Some(attacker) = attacker {
        attacker.run_final_attempts().await;
    }
    let stopped_nodes = cluster.stopped_nodes();
    cluster.shut_down();
    sleep(Duration::from_millis(1)).await;
    SeedReport {
        batch_count: observations.newest_batch(),
        compacted_log_count,
        stopped_nodes,
        ..SeedReport::from_artifacts(&options, artifacts)
    }
}

/// The share of runs in which the ledger prunes its history after the minimum retention period, in thousandths. The
/// choice uses a separate random stream, so runs without pruning are unaffected.
const PRUNING_PER_MILLE: u32 = 150;
/// The validity period of transactions on a ledger that prunes its history. A ledger never prunes a transaction that
/// may still be valid.
pub(super) const TRANSACTION_VALIDITY_WITH_PRUNING: Duration = Duration::from_secs(5);
/// Share of private ledgers that become private only during the run, in thousandths.
const PRIVATE_MID_RUN_PER_MILLE: u32 = 400;
/// The range from which a run draws its number of clients. Fewer clients leave more time for faults between two calls.
const CLIENT_COUNTS: RangeInclusive<u64> = 2..=4;
/// The share of clusters that have a prover, in thousandths. The share is limited because the solver dominates the run
/// time. A run with explicit fault kinds has a prover only if one of those kinds affects provers.
const PROVER_PER_MILLE: u32 = 300;

pub(super) fn draw_cluster_options(world: &Simulation, options: &SimulationOptions) -> ClusterOptions {
    let validators = world.between(0..=3);
    let byzantine_validator = [ByzantineValidator::ApproveAll, ByzantineValidator::ShiftVerdicts]
        .get(usize::from(world.chance(500)))
        .copied();
    let byzantine_validator = byzantine_validator.filter(|_| world.chance(300) && validators > 1);
    let separate_rng = SeededRng::new(!options.seed);
    let prunes_history =
        separate_rng.chance(PRUNING_PER_MILLE) || options.fault_kinds.contains(&SimFault::ChangeHistory);
    let mut provers = Vec::new();
    let may_be_proved = options.fault_kinds.is_empty() || options.fault_kinds.iter().any(|kind| kind.affects_provers());
    if may_be_proved && world.chance(PROVER_PER_MILLE) {
        // Add faulty provers only if the ledger does not prune, because detecting a Byzantine prover requires a replay
        // from the first batch.
        let others = [ProverBehaviour::Deceived, ProverBehaviour::Byzantine].into_iter();
        let others = others.filter(|_| world.chance(300) && !prunes_history);
        for behaviour in [ProverBehaviour::Honest].into_iter().chain(others) {
            provers.push(ProverKey { key: SigningKey::from_seed(world.key_seed()), behaviour });
        }
    }
    ClusterOptions {
        keep_history_ms: prunes_history.then_some(KEEP_HISTORY_MS_MIN),
        protocol: if separate_rng.chance(700)
            || options.runs_swaps
            || options.runs_sdk_applications
            || options.is_private
            || options.runs_key_rotations
        {
            Protocol::NEWEST
        } else {
            Protocol::FIRST
        },
        // The grace period is sometimes zero, because safety must not depend on it and it would mask a double vote by a
        // voter that has just crashed.
        first_election_grace: Duration::from_millis(if separate_rng.chance(500) && options.fault_kinds.is_empty() {
            1_000
        } else {
            0
        }),
        nodes: if world.chance(700) { 3 } else { 5 },
        validators,
        clock_skew: Duration::from_millis(world.between(0..=2_000)),
        log_bytes_max: world.between(8..=128) * 1024,
        flush_size: FlushThresholds {
            row_count: saturating::to_usize(world.between(100..=5_000)),
            bytes: usize::MAX,
            log_entry_count: usize::MAX,
        },
        heartbeat: Duration::from_millis(world.between(30..=80)),
        rtt_max: None,
        preferred_leaders: Vec::new(),
        bundles_in_flight_max: if world.chance(500) { 1 } else { 4 },
        validator_speeds: None,
        provers,
        byzantine_validator,
        certificates_required: if byzantine_validator.is_some() { 2 } else { 1 },
        governor_appointment: None,
        stolen_keys: Vec::new(),
        bug: options.bug,
    }
}

/// Checks recovery after the last fault: every outcome becomes known, every node accepts work, and all replicas agree.
pub(super) async fn check_recovery(
    world: &Simulation,
    cluster: &SimCluster,
    clients: &[SimClient],
    history: &Recorder,
) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    world.count_checks(Property::Recovery, cluster.unresolved_submissions(history).len());
    for client in clients.iter().take(1) {
        client.resolve_unknown_outcomes(deadline).await;
    }
    let unknown = cluster.unresolved_submissions(history).len();
    if unknown > 0 {
        world.record_violation(
            Property::Recovery,
            format!("{unknown} submissions still have no outcome {RECOVERY_TIMEOUT:?} after the last fault"),
        );
    }
    if let Some(client) = clients.first() {
        check_log_time_advances(world, cluster, client, deadline).await;
    }
    let running = cluster.nodes().len() - cluster.stopped_nodes().len();
    loop {
        let heads: Vec<_> = cluster.replicas().into_iter().map(|(_, replica)| replica.state().head()).collect();
        let agreed = heads.windows(2).all(|pair| matches!(pair, [left, right] if left == right));
        if agreed && heads.len() == running {
            return world.count_checks(Property::Recovery, running);
        }
        if Instant::now() > deadline {
            let warnings: Vec<_> = cluster.replicas().into_iter().flat_map(|(_, replica)| replica.warnings()).collect();
            return world.record_violation(
                Property::Recovery,
                format!("replicas do not converge: {warnings:?} {heads:?} of {running}"),
            );
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Checks that a new transaction's log time is not far behind the slowest node clock, ignoring clocks with extreme
/// skew. The check retries, because a new leader must first receive the other nodes' clock readings.
async fn check_log_time_advances(world: &Simulation, cluster: &SimCluster, client: &SimClient, deadline: Instant) {
    world.count_checks(Property::LogTime, 1);
    loop {
        let true_time = NodeClock::exact(world).unix_millis();
        let clocks = cluster.replicas().into_iter().map(|(id, _)| cluster.clock(id).unix_millis());
        let earliest = clocks.filter(|clock| clock.abs_diff(true_time) <= CLOCK_SKEW_MS_MAX).min().unwrap_or_default();
        client.submit_to_every_node(deadline).await;
        let heads = cluster.replicas().into_iter().map(|(_, replica)| replica.state().head().log_time.unix_millis());
        let log_time = heads.max().unwrap_or_default();
        if log_time.saturating_add(LOG_TIME_LAG_MS_MAX) >= earliest {
            return;
        }
        if Instant::now() > deadline {
            let message = format!(
                "a new transaction has the log time {log_time}, but every clock had reached {earliest} when it \
                     was submitted"
            );
            return world.record_violation(Property::LogTime, message);
        }
    }
}

pub(super) fn count_compacted_logs(cluster: &SimCluster) -> usize {
    let purged = cluster.replicas().into_iter().map(|(_, replica)| replica.sequencer().status().purged_index);
    purged.filter(Option::is_some).count()
}

/// Prints a one-line summary. After a violation, also prints the details and the command that reproduces the run.
impl fmt::Display for SeedReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SeedReport {
            seed,
            trace_hash,
            event_count: events,
            simulated_time,
            fault_count: faults,
            operation_count: operations,
            acknowledged_count: acknowledged,
            batch_count: batches,
            compacted_log_count: compacted_logs,
            ..
        } = self;
        write!(
            out,
            "seed {seed}: trace {} of {events} events, {:.1} s simulated, {faults} faults, {operations} operations, \
             {acknowledged} transactions acknowledged, {batches} batches, {compacted_logs} logs compacted",
            trace_hash.get(..16).unwrap_or(trace_hash),
            simulated_time.as_secs_f64()
        )?;
        for violation in self.violations() {
            write!(out, "\n  {violation}")?;
        }
        if let Some(reason) = &self.undecided_reason {
            write!(out, "\n  not fully checked: {reason}")?;
        }
        if !self.has_passed() {
            write!(out, "\n  replay: {} --trace", self.replay_command)?;
        }
        Ok(())
    }
}
