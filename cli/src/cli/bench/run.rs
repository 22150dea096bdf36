//! One run of a load against a temporary or a running cluster, with an audit of the end state.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ::bench::audit::{ExpectedState, audit};
use ::bench::load::{LoadObserver, LoadOptions};
use ::bench::meter::Meter;
use ::bench::processes::MonitoredProcess;
use ::bench::proofs::{AttestationTimes, audit_proofs};
use ::bench::report::Report;
use client::Access;
use launcher::{LocalCluster, LocalOptions, Topology, healthy_validators};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::stages::{self, MetricSources};
use crate::cli::demo::single_clients;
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
        /// The emulated sites.
        topology: Box<Topology>,
    },
    /// The nodes of a running cluster.
    Running(Access),
}

/// Options of a run.
#[derive(Debug, Clone, Copy)]
pub struct RunOptions {
    /// Whether to audit the end state.
    pub audited: bool,
    /// Whether to show progress and a continuously updated view of the cluster.
    pub shown: bool,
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
                stages::of_running(nodes).await,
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
                usual_ports: false,
                directory: None,
                tls: *tls,
            };
            let mut cluster = LocalCluster::start_across(&options, topology).await?;
            if *private {
                cluster.make_private().await?;
            }
            if *governors {
                cluster.govern().await?;
            }
            if let Some(percent) = cpu_quota {
                cluster.limit_cpu(*percent)?;
            }
            let mut watched = cluster.watched();
            watched.push(MonitoredProcess::load_generator());
            let arrivals = AttestationTimes::default();
            let client = cluster.client()?;
            let timing = tokio::spawn(arrivals.clone().watch(client.clone()));
            let mut gateways = cluster.access();
            if topology.is_emulated() {
                // the clients use the node at their own site
                gateways.addresses.truncate(1);
            }
            let mut report =
                run_against(&cluster.access(), &gateways, &watched, stages::of_local(&cluster), load, run_options)
                    .await;
            if let (Ok(report), false) = (&mut report, cluster.prover_keys().is_empty()) {
                audit_proofs(&client, cluster.prover_keys(), None, &arrivals, progress::proofs(), report).await;
            }
            timing.abort();
            cluster.stop().await?;
            report
        }
    }
}

async fn run_against(
    nodes: &Access,
    gateways: &Access,
    watched: &[MonitoredProcess],
    sources: MetricSources,
    load: LoadOptions,
    run_options: RunOptions,
) -> anyhow::Result<Report> {
    let meter = Arc::new(Meter::default());
    let mut report =
        Report { audit_skipped: !run_options.audited, quick_build: bench::IS_QUICK_BUILD, ..Report::default() };
    report.nodes = u64::try_from(nodes.addresses.len())?;
    report.validators = healthy_validators(nodes).await;
    let display = RunDisplay::new(nodes, &meter, load.warm_up + load.duration, run_options);
    let (warm_up, duration) = (load.warm_up, load.duration);
    let sampling = async {
        display.begun.notified().await;
        Ok(stages::sample(nodes.clone(), sources, Instant::now() + warm_up, duration).await)
    };
    let done =
        tokio::try_join!(Box::pin(load.run(gateways, watched, &meter, &display, &mut report)), Box::pin(sampling));
    display.close();
    let (done, samples) = done?;
    report.stages = ::bench::stages::minutes(&report, &samples, service::resources::cores().get());
    if run_options.audited {
        let expected = ExpectedState { acknowledged: &done.acknowledged, supply: &done.supply };
        let nodes = single_clients(nodes)?;
        if run_options.shown {
            audit(&nodes, &expected, &progress::audit(), &mut report).await;
        } else {
            audit(&nodes, &expected, &|_, _| {}, &mut report).await;
        }
    }
    Ok(report)
}

/// Shows the progress of a running load.
struct RunDisplay {
    nodes: Access,
    meter: Arc<Meter>,
    length: Duration,
    run_options: RunOptions,
    shown: Mutex<ProgressDisplay>,
    begun: Notify,
}

#[derive(Default)]
struct ProgressDisplay {
    preload: Option<indicatif::ProgressBar>,
    view: Option<JoinHandle<()>>,
}

impl RunDisplay {
    fn new(nodes: &Access, meter: &Arc<Meter>, length: Duration, run_options: RunOptions) -> Self {
        let (nodes, meter) = (nodes.clone(), Arc::clone(meter));
        Self { nodes, meter, length, run_options, shown: Mutex::default(), begun: Notify::new() }
    }

    fn close(self) {
        let shown = self.shown.into_inner().unwrap_or_else(PoisonError::into_inner);
        shown.view.iter().for_each(JoinHandle::abort);
    }
}

impl LoadObserver for RunDisplay {
    fn preloaded(&self, what: &'static str, done: u64, of: u64) {
        let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let bar = shown.preload.get_or_insert_with(|| progress::bar("Preloading", what));
        bar.set_length(of);
        bar.set_position(done);
        if done >= of {
            shown.preload = None;
        }
    }

    fn endowing(&self, pairs: usize) {
        if self.run_options.shown {
            eprintln!("Issuing cash and bonds to {pairs} pairs of parties");
        }
    }

    fn begun(&self) {
        self.begun.notify_one();
        let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        if self.run_options.shown {
            eprintln!("Settling for {} s", self.length.as_secs());
            let view = view::draw(self.nodes.clone(), Arc::clone(&self.meter), Some(self.length));
            shown.view = Some(tokio::spawn(view));
        }
    }
}
