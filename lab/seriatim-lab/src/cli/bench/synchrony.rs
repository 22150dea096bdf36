//! `seriatim bench synchrony`: measures how batches of independent transactions are executed and proved.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use crate::strategies::report::StrategiesReport;
use crate::strategies::testbed::{COUNTERPARTY_NETTING_THRESHOLD, Testbed};
use crate::synchrony;
use clap::value_parser;
use client::Client;
use client::strategy::CostModel;
use launcher::{ExtraArguments, LocalCluster, LocalClusterOptions};

use super::ReportArguments;
use super::strategies::{AuditSummary, publish_report};
use seriatim::cli::{parsers, random_run_id};

/// The thread counts per node that the thread scaling benchmark measures.
const THREAD_COUNTS: [usize; 4] = [1, 2, 4, 8];
/// The validator process counts that the validator scaling benchmark measures.
const VALIDATOR_COUNTS: [usize; 3] = [1, 2, 4];
/// The validator counts to measure with artificially delayed validators. Delayed validators mostly sleep, so they scale
/// as if each had its own core.
const DELAYED_VALIDATOR_COUNTS: [usize; 4] = [1, 2, 4, 8];
const VALIDATOR_DELAY_PER_TRANSACTION_US: u64 = 2_000;
const DELAYED_VALIDATOR_EFFICIENCY_MIN: f64 = 0.8;

const EXAMPLES: &str = "\
The benchmarks are: throughput against batch size; scaling over threads and validator processes; latency of one \
transaction with and without the batching pipeline, and of one settlement with and without a batching strategy; \
parallel against serial execution; and the dependency analysis alone, from 10 to 100,000 transactions with 0, 5 and \
50 % conflicts. The throughput of a batch is measured until its outcomes are known, and until its proof is in the \
ledger.

Speed-ups are limited by the machine's cores, which nodes, validators and the load share. Therefore the validators \
also run with responses delayed by 2 ms per transaction, as if each validator had its own slow core. Any shortfall \
from linear scaling in those runs is the overhead of distributing the work. To measure real signature checks, use \
`seriatim bench load --cpu-quota`.

Examples:
  seriatim bench synchrony --report synchrony.json
  seriatim bench synchrony --part analysis,waiting";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum BenchmarkSection {
    Analysis,
    Batches,
    Latency,
    Serial,
    Threads,
    Validators,
    Waiting,
}

/// Benchmark parallel batches: throughput including proving, scaling, latency and dependency analysis.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SynchronyArguments {
    /// Run only these parts of the benchmark [default: all]; the dependency analysis needs no cluster
    #[arg(long, value_enum, value_delimiter = ',')]
    part: Vec<BenchmarkSection>,
    /// Duration of each thread and validator scaling run, in seconds
    #[arg(long, default_value_t = 5, value_parser = parsers::seconds_parser(1..=3_600))]
    seconds: u64,
    /// Voting nodes of the temporary clusters
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    #[command(flatten)]
    output: ReportArguments,
}

pub(super) async fn run(arguments: SynchronyArguments) -> anyhow::Result<ExitCode> {
    let mut report = StrategiesReport::new("synchrony");
    "bench synchrony".clone_into(&mut report.workload);
    let cores = std::thread::available_parallelism()?;
    let settings = [("nodes", arguments.nodes.to_string()), ("cores", cores.to_string())];
    report.settings = settings.map(|(name, value)| (name.to_owned(), value)).into_iter().collect::<BTreeMap<_, _>>();
    if arguments.includes_section(BenchmarkSection::Analysis) {
        eprintln!("Analysing dependencies");
        synchrony::measure_dependency_analysis(&mut report);
    }
    if arguments.part != [BenchmarkSection::Analysis] {
        arguments.run_cluster_benchmarks(&mut report).await?;
        report.remarks.push(format!(
            "nodes, validators and the load share {cores} cores: speed-ups beyond that are not possible here, \
             except with artificially delayed validators."
        ));
    }
    publish_report(&report, &arguments.output)
}

/// The settings that differ between benchmark clusters: validator, prover and thread counts, and the validator delay.
#[derive(Debug, Default)]
struct ClusterSettings {
    validator_count: usize,
    prover_count: usize,
    /// The number of compute threads per node. `None` uses the node's default.
    threads_per_node: Option<usize>,
    /// How long a validator delays its response per transaction, in microseconds.
    validator_delay_us: Option<u64>,
}

impl SynchronyArguments {
    fn includes_section(&self, part: BenchmarkSection) -> bool {
        self.part.is_empty() || self.part.contains(&part)
    }

    async fn run_cluster_benchmarks(&self, report: &mut StrategiesReport) -> anyhow::Result<()> {
        let mut audits = AuditSummary::default();
        if [BenchmarkSection::Batches, BenchmarkSection::Latency, BenchmarkSection::Serial]
            .into_iter()
            .any(|part| self.includes_section(part))
        {
            self.run_single_cluster_benchmarks(&mut audits, report).await?;
        }
        if self.includes_section(BenchmarkSection::Threads) {
            // Start no validators, so that the nodes validate transactions on their own threads.
            let shape = |threads| ClusterSettings { threads_per_node: Some(threads), ..ClusterSettings::default() };
            self.measure_scaling("threads per node", (&THREAD_COUNTS, &shape), None, &mut audits, report).await?;
        }
        if self.includes_section(BenchmarkSection::Validators) {
            let shape = |validators| ClusterSettings { validator_count: validators, ..ClusterSettings::default() };
            self.measure_scaling("validators", (&VALIDATOR_COUNTS, &shape), None, &mut audits, report).await?;
        }
        if self.includes_section(BenchmarkSection::Waiting) {
            let shape = |validators| ClusterSettings {
                validator_count: validators,
                validator_delay_us: Some(VALIDATOR_DELAY_PER_TRANSACTION_US),
                ..ClusterSettings::default()
            };
            let efficiency_min = Some(DELAYED_VALIDATOR_EFFICIENCY_MIN);
            self.measure_scaling(
                "waiting validators",
                (&DELAYED_VALIDATOR_COUNTS, &shape),
                efficiency_min,
                &mut audits,
                report,
            )
            .await?;
        }
        Ok(())
    }

    async fn run_single_cluster_benchmarks(
        &self,
        audits: &mut AuditSummary,
        report: &mut StrategiesReport,
    ) -> anyhow::Result<()> {
        let (cluster, testbed) = self
            .start_cluster(&ClusterSettings { validator_count: 1, prover_count: 1, ..ClusterSettings::default() })
            .await?;
        if self.includes_section(BenchmarkSection::Batches) {
            eprintln!("Batches of 10 to 10,000");
            synchrony::measure_throughput_by_batch_size(&testbed, report).await?;
        }
        if self.includes_section(BenchmarkSection::Latency) {
            eprintln!("Single transactions");
            synchrony::measure_transaction_latency(&testbed, report).await?;
            synchrony::measure_settlement_latency(&testbed, report).await?;
        }
        if self.includes_section(BenchmarkSection::Serial) {
            eprintln!("Parallel against serial");
            synchrony::compare_parallel_with_serial(&testbed, report).await?;
        }
        audits.audit(&cluster, report, 0).await?;
        Ok(cluster.stop().await?)
    }

    /// Measures the throughput of clusters that differ only in one count, such as threads or validators.
    async fn measure_scaling(
        &self,
        dimension: &str,
        (counts, shape): (&[usize], &dyn Fn(usize) -> ClusterSettings),
        efficiency_min: Option<f64>,
        audits: &mut AuditSummary,
        report: &mut StrategiesReport,
    ) -> anyhow::Result<()> {
        let mut rates = Vec::with_capacity(counts.len());
        for count in counts {
            rates.push((
                *count,
                self.measure_rate(&format!("{count} {dimension}"), &shape(*count), audits, report).await?,
            ));
        }
        synchrony::report_scaling(dimension, &rates, efficiency_min, report);
        Ok(())
    }

    async fn measure_rate(
        &self,
        name: &str,
        shape: &ClusterSettings,
        audits: &mut AuditSummary,
        report: &mut StrategiesReport,
    ) -> anyhow::Result<f64> {
        eprintln!("{name}");
        let (cluster, testbed) = self.start_cluster(shape).await?;
        let runs_before = report.runs.len();
        let rate =
            synchrony::measure_saturated_throughput(&testbed, name, Duration::from_secs(self.seconds), report).await?;
        audits.audit(&cluster, report, runs_before).await?;
        cluster.stop().await?;
        Ok(rate)
    }

    async fn start_cluster(&self, shape: &ClusterSettings) -> anyhow::Result<(LocalCluster, Testbed)> {
        let (nodes, name) = (usize::from(self.nodes), "bench".to_owned());
        let ClusterSettings {
            validator_count: validators,
            prover_count: provers,
            threads_per_node: threads,
            validator_delay_us: wait_us,
        } = *shape;
        let options = LocalClusterOptions {
            node_count: nodes,
            validator_count: validators,
            prover_count: provers,
            ledger_name: name,
            prefers_default_ports: false,
            directory: None,
            uses_tls: false,
        };
        let option = |name: &str, value: Option<String>| {
            value.into_iter().flat_map(|value| [name.to_owned(), value]).collect::<Vec<_>>()
        };
        let extra = ExtraArguments {
            // Disable local validation, so that no bundle bypasses the delayed validators.
            for_nodes: [
                option("--compute-threads", threads.map(|threads| threads.to_string())),
                option("--local-validation-bytes", wait_us.map(|_| "0".to_owned())),
            ]
            .concat(),
            for_validators: option("--wait-per-transaction-us", wait_us.map(|wait| wait.to_string())),
        };
        let cluster = LocalCluster::start_with_arguments(&options, &extra).await?;
        let connect = || Client::builder().endpoints(cluster.endpoints()).connect();
        let testbed = Testbed {
            seller_client: connect()?,
            buyer_client: connect()?,
            model: CostModel::SLOW_LEDGER,
            slowdown: 1,
            has_simultaneous_outcomes: false,
            counterparty_netting_threshold: COUNTERPARTY_NETTING_THRESHOLD,
            outbox: None,
            run_id: random_run_id(),
        };
        Ok((cluster, testbed))
    }
}
