//! Runs a load benchmark against a temporary or an existing cluster, and audits the final state.

use std::sync::Arc;
use std::time::Duration;

use ::bench::audit::{ExpectedState, audit};
use ::bench::load::{LoadObserver, LoadOptions};
use ::bench::meter::Meter;
use ::bench::processes::MonitoredProcess;
use ::bench::proofs::{AttestationTimes, audit_proofs};
use ::bench::report::Report;
use client::Access;
use launcher::{LocalCluster, LocalOptions, Topology, healthy_validators};
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::stages::{self, MetricSources};
use crate::cli::demo::per_node_clients;
use crate::cli::{progress, view};

/// The cluster to put under load.
#[derive(Debug, Clone)]
pub enum TargetCluster {
    /// A temporary cluster on this machine.
    Temporary {
        /// Number of voting nodes.
        nodes: u8,
        /// Number of validator processes.
        validators: u8,
        /// Number of prover processes.
        provers: u8,
        /// Whether connections use TLS.
        tls: bool,
        /// Whether the cluster has governors and requires two validator certificates.
        governors: bool,
        /// Whether the ledger is private.
        private: bool,
        /// The CPU limit of each process, in percent of one core.
        cpu_quota: Option<u16>,
        /// The emulated network between the cluster's sites, including round-trip times and bandwidth.
        topology: Box<Topology>,
    },
    /// An already running cluster, given by its node addresses and TLS identity.
    Running(Access),
}

/// Options that control a benchmark run's final audit and progress display.
#[derive(Debug, Clone, Copy)]
pub struct RunOptions {
    /// Whether to audit the ledger's final state after the benchmark.
    pub runs_audit: bool,
    /// Whether to show progress and a continuously updated view of the cluster.
    pub shows_progress: bool,
}

/// Runs the load and reports the results.
///
/// # Errors
/// If the cluster does not start, or the load cannot begin.
pub async fn run(target: &TargetCluster, load: LoadOptions, run_options: RunOptions) -> anyhow::Result<Report> {
    match target {
        TargetCluster::Running(nodes) => {
            run_against(
                nodes,
                nodes,
                &[MonitoredProcess::load_generator()],
                stages::running_cluster_sources(nodes).await,
                load,
                run_options,
            )
            .await
        }
        TargetCluster::Temporary { nodes, validators, provers, tls, governors, private, cpu_quota, topology } => {
            let options = LocalOptions {
                nodes: usize::from(*nodes),
                validators: usize::from(*validators),
                provers: usize::from(*provers),
                name: "bench".to_owned(),
                prefers_default_ports: false,
                directory: None,
                tls: *tls,
            };
            let mut cluster = LocalCluster::start_across_sites(&options, topology).await?;
            if *private {
                cluster.make_private().await?;
            }
            if *governors {
                cluster.enable_governance().await?;
            }
            if let Some(percent) = cpu_quota {
                cluster.limit_cpu(*percent)?;
            }
            let mut monitored = cluster.monitored_processes();
            monitored.push(MonitoredProcess::load_generator());
            let arrivals = AttestationTimes::default();
            let client = cluster.client()?;
            let attestation_watcher = tokio::spawn(arrivals.clone().watch(client.clone()));
            let mut gateways = cluster.access();
            if topology.is_emulated() {
                // Connect the clients only to the first node, which is at the same emulated network site as the
                // clients.
                gateways.addresses.truncate(1);
            }
            let mut report = run_against(
                &cluster.access(),
                &gateways,
                &monitored,
                stages::local_cluster_sources(&cluster),
                load,
                run_options,
            )
            .await;
            if let (Ok(report), false) = (&mut report, cluster.prover_keys().is_empty()) {
                audit_proofs(&client, cluster.prover_keys(), None, &arrivals, progress::proofs(), report).await;
            }
            attestation_watcher.abort();
            cluster.stop().await?;
            report
        }
    }
}

async fn run_against(
    nodes: &Access,
    gateways: &Access,
    monitored: &[MonitoredProcess],
    sources: MetricSources,
    load: LoadOptions,
    run_options: RunOptions,
) -> anyhow::Result<Report> {
    let meter = Arc::new(Meter::default());
    let mut report =
        Report { audit_skipped: !run_options.runs_audit, quick_build: bench::IS_QUICK_BUILD, ..Report::default() };
    report.nodes = u64::try_from(nodes.addresses.len())?;
    report.validators = healthy_validators(nodes).await;
    let display = RunDisplay::new(nodes, &meter, load.warm_up + load.duration, run_options);
    let (warm_up, duration) = (load.warm_up, load.duration);
    let sampling = async {
        display.load_started.notified().await;
        Ok(stages::sample(nodes.clone(), sources, Instant::now() + warm_up, duration).await)
    };
    let load_summary =
        tokio::try_join!(Box::pin(load.run(gateways, monitored, &meter, &display, &mut report)), Box::pin(sampling));
    display.close();
    let (load_summary, samples) = load_summary?;
    report.stages = ::bench::stages::summarise_minutes(&report, &samples, service::resources::cores().get());
    if run_options.runs_audit {
        let expected = ExpectedState { acknowledged: &load_summary.acknowledged, supply: &load_summary.supply };
        let nodes = per_node_clients(nodes)?;
        if run_options.shows_progress {
            audit(&nodes, &expected, &progress::audit(), &mut report).await;
        } else {
            audit(&nodes, &expected, &|_, _| {}, &mut report).await;
        }
    }
    Ok(report)
}

/// Displays the progress of a running load benchmark in the terminal.
struct RunDisplay {
    nodes: Access,
    meter: Arc<Meter>,
    duration: Duration,
    run_options: RunOptions,
    progress_display: Mutex<ProgressDisplay>,
    load_started: Notify,
}

#[derive(Default)]
struct ProgressDisplay {
    preload: Option<indicatif::ProgressBar>,
    view: Option<JoinHandle<()>>,
}

impl RunDisplay {
    fn new(nodes: &Access, meter: &Arc<Meter>, duration: Duration, run_options: RunOptions) -> Self {
        let (nodes, meter) = (nodes.clone(), Arc::clone(meter));
        Self { nodes, meter, duration, run_options, progress_display: Mutex::default(), load_started: Notify::new() }
    }

    fn close(self) {
        let progress_display = self.progress_display.into_inner();
        progress_display.view.iter().for_each(JoinHandle::abort);
    }
}

impl LoadObserver for RunDisplay {
    fn on_preload_progress(&self, item_kind: &'static str, created: u64, total: u64) {
        let mut progress_display = self.progress_display.lock();
        let bar = progress_display.preload.get_or_insert_with(|| progress::bar("Preloading", item_kind));
        bar.set_length(total);
        bar.set_position(created);
        if created >= total {
            progress_display.preload = None;
        }
    }

    fn on_funding_started(&self, pairs: usize) {
        if self.run_options.shows_progress {
            eprintln!("Issuing cash and bonds to {pairs} pairs of parties");
        }
    }

    fn on_load_started(&self) {
        self.load_started.notify_one();
        let mut progress_display = self.progress_display.lock();
        if self.run_options.shows_progress {
            eprintln!("Settling for {} s", self.duration.as_secs());
            let view = view::draw(self.nodes.clone(), Arc::clone(&self.meter), Some(self.duration));
            progress_display.view = Some(tokio::spawn(view));
        }
    }
}
