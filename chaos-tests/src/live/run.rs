//! `chaos run`: starts a cluster of real processes, injects faults under load, and checks the results.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use client::testkit::Interceptor;
use client::{Access, Client};
use ledger::Limits;
use seams::SystemClock;
use seams::sync::Mutex;
use tokio::runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::balancer::LoadBalancer;
use super::clients::{self, ClientContext, ClientWorkload};
use super::cluster::{ClusterPlan, LiveCluster};
use super::drivers::LiveDrivers;
use super::fault::Fault;
use super::links::Links;
use super::name_servers::NameServers;
use super::nemesis::{self, LiveNemesis};
use super::network::{LiveNetwork, NetworkChoice};
use super::watch::StatusWatcher;
use super::workloads::{RunningWorkloads, write_histories};
use super::{cli_name, disk, policies, read_back};
use crate::check::availability::AvailabilityMonitor;
use crate::check::{CheckResults, Property, attestations, order, registers};
use crate::history::Operation;
use crate::recording::RecordingNode;
use crate::report::{FaultSpan, LiveReport, RunSettings};
use crate::rng::SeededRng;
use crate::workload::WorkloadMarket;
use crate::workload::books::BookkeepingWorkload;

/// The maximum factor by which a run may exceed its duration to reach the minimum number of client calls.
const DURATION_FACTOR_MAX: u32 = 4;

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct LiveOptions {
    /// The `seriatim` binary.
    pub binary: PathBuf,
    /// The random seed that determines the sequence of faults. Fault targets and client calls also depend on process
    /// timing.
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// The minimum number of client calls. Fault injection continues until it is reached, for at most four times
    /// `duration`.
    pub operations_min: usize,
    /// Number of voting nodes.
    pub node_count: usize,
    /// Number of validators.
    pub validator_count: usize,
    /// Whether a prover attests the batches during the run.
    pub has_prover: bool,
    /// Whether nodes use the default log size limit. Otherwise, the limit is so small that a node that was down needs a
    /// snapshot.
    pub uses_default_log_size: bool,
    /// The number of concurrent clients. Each waits for a response before its next call.
    pub client_count: usize,
    /// The clients' workloads.
    pub workloads: Vec<ClientWorkload>,
    /// The shell command that starts a driver (a process that runs the SDK under test), or `None` to run without
    /// drivers.
    pub driver_command: Option<String>,
    /// The kinds of faults to inject.
    pub faults: Vec<Fault>,
    /// The network between the processes.
    pub network: NetworkChoice,
    /// The emulated sites and the links between them. The clients and the prover run at the first site.
    pub topology: relay::Topology,
    /// Directory for data, logs and histories.
    pub directory: PathBuf,
    /// The command that repeats the run.
    pub command: String,
}

/// A callback that receives one-line progress messages.
pub type ProgressLog<'a> = &'a (dyn Fn(&str) + Sync);

/// An error that prevented a run from producing a report.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct LiveRunError(#[from] anyhow::Error);

/// Runs a cluster under faults and checks it. Writes the histories into the directory.
///
/// # Errors
/// If the cluster cannot be run at all. Violations are in the report instead.
pub fn run(options: &LiveOptions, progress: ProgressLog<'_>) -> Result<LiveReport, LiveRunError> {
    let result = thread::scope(|scope| scope.spawn(|| run_in_network(options, progress)).join());
    Ok(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
}

/// Creates the run's network and runs the cluster in it. Must be called on a dedicated thread, because that thread and
/// every thread that it spawns move to the new network namespace.
fn run_in_network(options: &LiveOptions, progress: ProgressLog<'_>) -> anyhow::Result<LiveReport> {
    let (network, loopback_reason) = LiveNetwork::create(options.network).context("creating network namespaces")?;
    network.enter().context("entering the network")?;
    match &loopback_reason {
        Some(reason) => progress(&format!("network: loopback, every process behind a proxy ({reason})")),
        None => progress("network: a namespace and a proxy for every process"),
    }
    let runtime = runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(Box::pin(run_cluster(options, network, loopback_reason.as_deref(), progress)))
}

async fn run_cluster(
    options: &LiveOptions,
    network: LiveNetwork,
    no_namespaces: Option<&str>,
    progress: ProgressLog<'_>,
) -> anyhow::Result<LiveReport> {
    let rng = SeededRng::new(options.seed);
    // clients draw random numbers in an unpredictable order, so the faults need a separate generator
    let fault_rng = rng.fork();
    let network_name = network.name();
    let name_servers = match no_namespaces {
        Some(reason) => Err(reason.to_owned()),
        None => NameServers::start(&options.directory).await.map_err(|error| format!("{error:#}")),
    };
    let links = Links::new(network, name_servers.clone().ok(), options.topology.clone(), &rng);
    for root in disk::unmount_orphaned() {
        progress(&format!("unmounted a file system left by an aborted run: {}", root.display()));
    }
    let disks_missing = disk::unsupported_reason();
    let mut skipped = Vec::new();
    let faults =
        supported_faults(options, disks_missing.as_deref(), no_namespaces, name_servers.err().as_deref(), &mut skipped);
    skipped.iter().for_each(|line| progress(&format!("skipped: {line}")));
    let plan = ClusterPlan {
        binary: &options.binary,
        directory: &options.directory,
        node_count: options.node_count,
        validator_count: options.validator_count,
        has_prover: options.has_prover,
        uses_default_log_size: options.uses_default_log_size,
        with_disk_faults: disks_missing.is_none(),
    };
    progress(&format!("starting {} nodes and {} validators", options.node_count, options.validator_count));
    // Poll once to install the signal handlers now, so that an interrupt during startup does not leave file systems
    // mounted.
    let mut interruption = std::pin::pin!(await_interrupt());
    anyhow::ensure!(futures::poll!(&mut interruption).is_pending(), "interrupted");
    let mut cluster = LiveCluster::start(&plan, &links).await?;
    let setting = RunSettings {
        command: options.command.clone(),
        seed: Some(options.seed),
        cluster: None,
        nodes: options.node_count,
        validators: options.validator_count,
        prover: options.has_prover,
        clients: options.client_count,
        workloads: options.workloads.iter().map(cli_name).collect(),
        network: network_name,
        skipped,
    };
    let result = tokio::select! {
        result = Box::pin(run_under_faults(options, &faults, (&rng, fault_rng), &links, &mut cluster, setting, progress)) => result,
        // an interrupted run has no result, but its file systems are still unmounted
        () = interruption => Err(anyhow::anyhow!("interrupted")),
    };
    cluster.shut_down().await;
    result
}

/// Waits for SIGINT or SIGTERM.
async fn await_interrupt() {
    let terminated = async {
        match signal(SignalKind::terminate()) {
            Ok(mut signals) => drop(signals.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = terminated => {}
        // an error means that SIGINT cannot be received, so this branch is disabled
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
}

/// Returns the requested faults that can be injected in this run. For each other requested fault, adds the reason to
/// `skipped`.
fn supported_faults(
    options: &LiveOptions,
    no_disks: Option<&str>,
    no_namespaces: Option<&str>,
    no_name_servers: Option<&str>,
    skipped: &mut Vec<String>,
) -> Vec<Fault> {
    let syncs_fail = nemesis::can_inject_sync_failures();
    let permitted = |fault: &Fault| {
        if let Some(reason) = no_namespaces.filter(|_| fault.needs_namespaces()) {
            skipped.push(format!("{}: it needs network namespaces ({reason})", cli_name(fault)));
            return false;
        }
        if let Some(reason) = no_name_servers.filter(|_| fault.needs_name_servers()) {
            skipped
                .push(format!("{}: it needs name servers in network and mount namespaces ({reason})", cli_name(fault)));
            return false;
        }
        if let Some(reason) = no_disks.filter(|_| fault.needs_disk()) {
            skipped.push(format!("{}: it needs a separate file system per node ({reason})", cli_name(fault)));
            return false;
        }
        let missing = [
            (Fault::KillValidators, options.validator_count == 0, "there are no validators"),
            (Fault::KillProver, !options.has_prover, "there is no prover"),
            (Fault::FailSyncs, !syncs_fail, "it needs strace, and permission to trace"),
        ];
        if let Some((_, _, reason)) = missing.iter().find(|(kind, missing, _)| kind == fault && *missing) {
            skipped.push(format!("{}: {reason}", cli_name(fault)));
            return false;
        }
        true
    };
    options.faults.iter().copied().filter(permitted).collect()
}

async fn run_under_faults(
    options: &LiveOptions,
    faults: &[Fault],
    (rng, fault_rng): (&SeededRng, SeededRng),
    links: &Links,
    cluster: &mut LiveCluster,
    mut setting: RunSettings,
    progress: ProgressLog<'_>,
) -> anyhow::Result<LiveReport> {
    let access = Access::plain(cluster.endpoints());
    let identity = clients::connect(&access)?.cluster().await?.identity;
    let market = WorkloadMarket::new(rng, Arc::new(SystemClock), identity);
    let started_at = Instant::now();
    let context = ClientContext::new(started_at, &market, rng, &options.workloads, None);
    let rtt = Duration::from_millis(options.topology.rtt_max_ms().unwrap_or_default().try_into()?);
    let monitor = AvailabilityMonitor::new(started_at, rtt);
    let balancer = LoadBalancer::start(cluster.backends()).await.context("starting the load balancer")?;
    let drivers = match &options.driver_command {
        Some(command) => {
            progress("starting drivers, which will be killed, paused and duplicated");
            Some(LiveDrivers::start(command, cluster.endpoints(), &options.directory, &context).await?)
        }
        None => None,
    };
    let mut rotations = match options.workloads.contains(&ClientWorkload::Policies) {
        true => Some(policies::start(&access, rng.fork(), started_at).await?),
        false => None,
    };
    let books = options
        .workloads
        .contains(&ClientWorkload::Books)
        .then(|| start_bookkeeping_workload(&context, &access))
        .transpose()?;
    let mut workloads =
        RunningWorkloads::start(&context, &access, options.client_count, &options.workloads, Some(&monitor)).await?;
    workloads.start_load_balanced_clients(
        &Access::plain([balancer.address.to_string()]),
        cluster.nodes.len(),
        &monitor,
    )?;
    let nodes = (1..)
        .zip(cluster.addresses())
        .map(|(number, address)| (format!("n{number}"), Access::plain([address.to_string()])));
    let load_start = context.start_counting_commits();
    let watcher = StatusWatcher::start(&context, nodes);
    progress(&format!(
        "{} clients running; choosing from {} fault types for {:?}",
        options.client_count,
        faults.len(),
        options.duration
    ));

    let spans: Arc<Mutex<Vec<FaultSpan>>> = Arc::default();
    let mut nemesis = LiveNemesis {
        cluster,
        links: links.clone(),
        context: Arc::clone(&context),
        rng: fault_rng,
        fault_spans: Arc::clone(&spans),
        findings: CheckResults::default(),
        overlapping_fault: None,
        balancer: &balancer,
        monitor,
        availability_windows: Mutex::default(),
        lagging_members: Vec::new(),
        progress,
    };
    let until = started_at + options.duration;
    let latest_end = started_at + options.duration * DURATION_FACTOR_MAX;
    nemesis
        .run(faults, |context| {
            Instant::now() < until || (context.call_count() < options.operations_min && Instant::now() < latest_end)
        })
        .await;
    tokio::time::sleep_until(until).await;
    let (mut findings, availability_windows) = nemesis.finish();
    findings.extend(context.commit_activity().check(context.now()));
    if faults.is_empty() {
        let reason = "every requested fault was skipped. Provide what the faults need, or choose others with --faults";
        findings.record_undecided(Property::Coverage, reason);
    }
    if availability_windows.is_empty() {
        setting.skipped.push("availability: no lasting fault left a healthy majority connected".to_owned());
    }

    progress("fault injection has ended: waiting until every outcome is known");
    links.heal().context("healing the network")?;
    let load_period = load_start..context.now();
    if let Some(books) = books {
        for cause in books.finish(&mut findings).await {
            findings.record_violation(
                Property::Delivery,
                format!("a cursor was refused as {cause:?}, although all history is retained"),
            );
        }
    }
    workloads.finish(false, &mut findings).await?;
    if let Some(rotations) = &mut rotations {
        rotations.finish(&mut findings).await;
        rotations.tallies().iter().for_each(|(event, count)| progress(&format!("policies: {event} ({count})")));
    }
    let drivers = match drivers {
        Some(drivers) => Some(drivers.finish(&options.directory, &mut findings).await?),
        None => None,
    };
    let tracks = watcher.stop();
    findings.extend(context.findings());
    progress("reading every node's log");
    let node_logs = read_node_logs(cluster, &mut findings).await.unwrap_or_else(|error| {
        findings.record_violation(Property::Recovery, format!("{error:#}"));
        Vec::new()
    });
    let journal = context.take_journal();
    write_histories(&options.directory, &journal, &market)?;
    workloads.check(&journal, &mut findings);
    progress("checking");
    let batches = node_logs.first().map(|(_, reported)| reported.len());
    let mut operations = match &drivers {
        Some(drivers) => {
            let submissions = drivers.check(&clients::connect(&access)?, batches, &context, &mut findings).await;
            submissions.map(|submissions| Cow::Owned([journal.operations(), &submissions].concat()))
        }
        None => Some(Cow::Borrowed(journal.operations())),
    };
    if let Some((rotations, batches)) = rotations.zip(batches) {
        match policies::check(rotations, &clients::connect(&access)?, batches, &options.directory, &mut findings).await
        {
            Ok(submissions) => operations.iter_mut().for_each(|all| all.to_mut().extend_from_slice(&submissions)),
            Err(fault) => {
                findings.record_undecided(Property::Policies, format!("the log cannot be checked: {fault:#}"));
                operations = None;
            }
        }
    }
    read_back::compare_logs(&node_logs, &mut findings);
    if let Some(((_, reported), operations)) = node_logs.first().zip(operations) {
        check_log(reported, &operations, &market, &mut findings);
    }
    if let Some(prover) = cluster.prover_key() {
        progress("replaying the attested batches");
        for slot in cluster.member_slots() {
            let name = format!("n{}", slot + 1);
            findings.extend(attestations::check(&cluster.direct_client(slot)?, &name, &[prover], None).await);
        }
    }
    let spans = spans.lock().clone();
    let report =
        LiveReport::new(setting, &journal, spans, tracks, &load_period, &findings, batches.unwrap_or_default());
    Ok(LiveReport { availability_windows, drivers: drivers.map(|history| history.report), ..report })
}

fn start_bookkeeping_workload(context: &Arc<ClientContext>, access: &Access) -> anyhow::Result<BookkeepingWorkload> {
    let recorded = |node| RecordingNode { node, journal: context.clone() }.into_node();
    let nodes: Vec<_> = access
        .addresses
        .iter()
        .map(|address| client::node_at(address, None).map(recorded))
        .collect::<Result<_, _>>()?;
    Ok(BookkeepingWorkload::start(super::cluster::CLUSTER_NAME, context.rng.fork(), move |client| {
        nodes.iter().fold(client, |client, node| client.node(node.clone()))
    }))
}

/// Checks a node's log against the clients' calls.
fn check_log(
    reported: &[read_back::ReportedBatch],
    operations: &[Operation],
    market: &WorkloadMarket,
    findings: &mut CheckResults,
) {
    read_back::check_log_time(reported, findings);
    if let Some(batches) = read_back::attach_transactions(reported, operations, findings) {
        findings.extend(order::check(&batches, operations, &Limits::V1));
    }
    findings.extend(registers::check(operations, &market.registers()));
}

async fn read_node_logs(
    cluster: &LiveCluster,
    findings: &mut CheckResults,
) -> anyhow::Result<Vec<(String, read_back::ReportedLog)>> {
    let members = cluster.member_slots();
    let nodes: Vec<Client> = members.iter().map(|slot| cluster.direct_client(*slot)).collect::<Result<_, _>>()?;
    let head = read_back::await_convergence(&nodes).await?;
    let mut node_logs = Vec::new();
    for (slot, node) in members.iter().zip(&nodes) {
        let name = format!("n{}", slot + 1);
        let reported = read_back::read_log(node, &head).await;
        let reported = reported.with_context(|| format!("the history of {name} cannot be read"))?;
        read_back::verify_receipts(node, &reported, findings).await;
        node_logs.push((name, reported));
    }
    Ok(node_logs)
}
