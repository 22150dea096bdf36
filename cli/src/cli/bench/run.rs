//! Runs a load benchmark against a temporary or an existing cluster, and audits the final state.

use std::sync::Arc;
use std::time::Duration;

use ::bench::audit::{ExpectedState, audit};
use ::bench::load::{LoadObserver, LoadOptions};
use ::bench::meter::Meter;
use ::bench::processes::MonitoredProcess;
use ::bench::proofs::{AttestationArrivalTimes, audit_proofs};
use ::bench::report::Report;
use client::Access;
use launcher::{LocalCluster, LocalClusterOptions, Topology, count_healthy_validators};
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::stages::{self, NamedMetricsEndpoints};
use crate::cli::demo::per_node_clients;
use crate::cli::{progress, view};

/// The cluster to put under load.
#[derive(Debug, Clone)]
pub enum TargetCluster {
    /// A temporary cluster on this machine.
    Temporary {
        /// Number of voting nodes.
        node_count: u8,
        /// Number of validator processes.
        validator_count: u8,
        /// Number of prover processes.
        prover_count: u8,
        /// Whether connections use TLS.
        uses_tls: bool,
        /// Whether the cluster has governors and requires two validator certificates.
        has_governors: bool,
        /// Whether the ledger is private.
        is_private: bool,
        /// The CPU limit of each process, in percent of one core.
        cpu_quota_percent: Option<u16>,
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
    pub should_audit: bool,
    /// Whether to show progress and a continuously updated view of the cluster.
    pub should_show_progress: bool,
}

/// Runs the load and reports the results.
///
/// # Errors
/// If the cluster does not start, or the load cannot begin.
pub async fn run(target: &TargetCluster, load: LoadOptions, run_options: RunOptions) -> anyhow::Result<Report> {
    match target {
        TargetCluster::Running(nodes) => {
            run_against_cluster(
                nodes,
                nodes,
                &[MonitoredProcess::load_generator()],
                stages::running_cluster_metrics_endpoints(nodes).await,
                load,
                run_options,
            )
            .await
        }
        TargetCluster::Temporary {
            node_count: nodes,
            validator_count: validators,
            prover_count: provers,
            uses_tls: tls,
            has_governors: governors,
            is_private: private,
            cpu_quota_percent: cpu_quota,
            topology,
        } => {
            let options = LocalClusterOptions {
                node_count: usize::from(*nodes),
                validator_count: usize::from(*validators),
                prover_count: usize::from(*provers),
                ledger_name: "bench".to_owned(),
                prefers_default_ports: false,
                directory: None,
                uses_tls: *tls,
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
            let mut monitored_processes = cluster.monitored_processes();
            monitored_processes.push(MonitoredProcess::load_generator());
            let arrivals = AttestationArrivalTimes::default();
            let client = cluster.client()?;
            let attestation_watcher = tokio::spawn(arrivals.clone().record_arrivals(client.clone()));
            let mut gateways = cluster.access();
            if topology.emulates_latency_or_bandwidth() {
                // Connect the clients only to the first node, which is at the same emulated network site as the
                // clients.
                gateways.addresses.truncate(1);
            }
            let mut report = run_against_cluster(
                &cluster.access(),
                &gateways,
                &monitored_processes,
                stages::local_cluster_metrics_endpoints(&cluster),
                load,
                run_options,
            )
            .await;
            if let (Ok(report), false) = (&mut report, cluster.prover_keys().is_empty()) {
                audit_proofs(
                    &client,
                    cluster.prover_keys(),
                    None,
                    &arrivals,
                    progress::proof_verification_callback(),
                    report,
                )
                .await;
            }
            attestation_watcher.abort();
            cluster.stop().await?;
            report
        }
    }
}

async fn run_against_cluster(
    nodes: &Access,
    gateways: &Access,
    monitored: &[MonitoredProcess],
    sources: NamedMetricsEndpoints,
    load: LoadOptions,
    run_options: RunOptions,
) -> anyhow::Result<Report> {
    let meter = Arc::new(Meter::default());
    let mut report =
        Report { audit_skipped: !run_options.should_audit, quick_build: bench::IS_DEBUG_BUILD, ..Report::default() };
    report.nodes = u64::try_from(nodes.addresses.len())?;
    report.validators = count_healthy_validators(nodes).await;
    let display = LoadProgressReporter::new(nodes, &meter, load.warm_up_duration + load.duration, run_options);
    let (warm_up, duration) = (load.warm_up_duration, load.duration);
    let stage_sampler = async {
        display.load_started.notified().await;
        Ok(stages::sample_stage_times(nodes.clone(), sources, Instant::now() + warm_up, duration).await)
    };
    let load_summary = tokio::try_join!(
        Box::pin(load.run(gateways, monitored, &meter, &display, &mut report)),
        Box::pin(stage_sampler)
    );
    display.close();
    let (load_summary, samples) = load_summary?;
    report.stages = ::bench::stages::summarise_minutes(&report, &samples, service::resources::available_cores().get());
    if run_options.should_audit {
        let expected = ExpectedState {
            acknowledged_transactions: &load_summary.acknowledged_transactions,
            supply: &load_summary.supply,
        };
        let nodes = per_node_clients(nodes)?;
        if run_options.should_show_progress {
            audit(&nodes, &expected, &progress::audit_callback(), &mut report).await;
        } else {
            audit(&nodes, &expected, &|_, _| {}, &mut report).await;
        }
    }
    Ok(report)
}

/// Displays the progress of a running load benchmark in the terminal.
struct LoadProgressReporter {
    nodes: Access,
    meter: Arc<Meter>,
    duration: Duration,
    run_options: RunOptions,
    progress_display: Mutex<ProgressDisplay>,
    load_started: Notify,
}

#[derive(Default)]
struct ProgressDisplay {
    preload_bar: Option<indicatif::ProgressBar>,
    cluster_view_task: Option<JoinHandle<()>>,
}

impl LoadProgressReporter {
    fn new(nodes: &Access, meter: &Arc<Meter>, duration: Duration, run_options: RunOptions) -> Self {
        let (nodes, meter) = (nodes.clone(), Arc::clone(meter));
        Self { nodes, meter, duration, run_options, progress_display: Mutex::default(), load_started: Notify::new() }
    }

    fn close(self) {
        let progress_display = self.progress_display.into_inner();
        progress_display.cluster_view_task.iter().for_each(JoinHandle::abort);
    }
}

impl LoadObserver for LoadProgressReporter {
    fn on_preload_progress(&self, item_kind: &'static str, created: u64, total: u64) {
        let mut progress_display = self.progress_display.lock();
        let bar = progress_display.preload_bar.get_or_insert_with(|| progress::new_bar("Preloading", item_kind));
        bar.set_length(total);
        bar.set_position(created);
        if created >= total {
            progress_display.preload_bar = None;
        }
    }

    fn on_funding_started(&self, pairs: usize) {
        if self.run_options.should_show_progress {
            eprintln!("Issuing cash and bonds to {pairs} pairs of parties");
        }
    }

    fn on_load_started(&self) {
        self.load_started.notify_one();
        let mut progress_display = self.progress_display.lock();
        if self.run_options.should_show_progress {
            eprintln!("Settling for {} s", self.duration.as_secs());
            let view = view::draw_cluster_view(self.nodes.clone(), Arc::clone(&self.meter), Some(self.duration));
            progress_display.cluster_view_task = Some(tokio::spawn(view));
        }
    }
}
