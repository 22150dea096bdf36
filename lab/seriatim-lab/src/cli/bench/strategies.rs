//! `seriatim bench strategies`: measures the client's contention strategies, either at full speed or under a cost model
//! that emulates a slow ledger.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crate::html::{render_strategies_report, row_cells};
use crate::strategies::calibrated::{CalibratedSection, run_command_strategy, run_section};
use crate::strategies::native::{self, LATENCY_RUN_COUNT, NativeBenchmark, NativeOptions};
use crate::strategies::participants::ScenarioFault;
use crate::strategies::report::StrategiesReport;
use crate::strategies::testbed::{COUNTERPARTY_NETTING_THRESHOLD, Testbed};
use ::bench::audit::{ExpectedState, audit};
use anyhow::{Context as _, bail};
use clap::value_parser;
use client::strategy::{CostModel, Outbox, StrategyConfig};
use launcher::{ExtraArguments, LocalCluster, LocalClusterOptions};
use ledger::{AssetType, Quantity, TransactionId};

use super::ReportArguments;
use seriatim::cli::demo::per_node_clients;
use seriatim::cli::{parsers, progress, random_run_id};

/// The values of the cost model's `processors` setting with which commands are measured. The command rate must not
/// depend on this setting.
const COMMAND_PROCESSOR_COUNTS: [usize; 3] = [1, 4, 10];
/// The deadline for each client call of the benchmark. It is long because queueing is part of the measurement, and a
/// slowed-down cost model lengthens every call.
const CALL_DEADLINE: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
A settlement is a proposal, which locks the counterparty's cash, and a transaction in which the hot party accepts and \
settles. The strategies come from the SDK; docs/applications/strategies.md explains how to choose one.

--mode calibrated starts a cluster whose gateway delays every transaction according to the slow-ledger cost model: \
250 ms, 10 ms more per settlement, 10 processors of 100 units per second. Every figure that it predicts must be \
reproduced within 5 %. With --slowdown N, everything takes N times as long and is reported in the model's time, so \
that this machine's own delays have less effect.

--mode native adds no delay. A sweep over batches of 1 to 100 fits fixed_tx, var_tx and max_throughput to this \
ledger. Each strategy's result is shown next to the predictions of this fit and of the slow-ledger model. A closed \
loop finds the peak of each strategy. Open loops then offer 70 and 95 % of the peak, which shows settlement latency \
and whether the ledger keeps up.

In native mode, the sweep and each strategy use a fresh ledger. Each of the best strategies then runs three more \
times at 70 % of its peak, again on a fresh ledger. New nodes allocate most of their memory in the first ten seconds, \
so these three runs have a warm-up that is five times as long.

Examples:
  seriatim bench strategies --mode calibrated --report strategies.json
  seriatim bench strategies --mode calibrated --part shards --part p99
  seriatim bench strategies --mode native --seconds 10 --report native.json
  seriatim bench strategies --mode native --strategy shards:16:50 --strategy bookkeeping:200
  seriatim bench strategies --mode native --strategy shards:16:200 --rate 20000 --warm-up 10
  seriatim bench compare native-before.json native.json";

/// Measure every contention strategy.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StrategiesArguments {
    /// Whether to emulate a slow ledger with a cost model (calibrated) or to run at full speed (native)
    #[arg(long, value_enum, default_value_t = BenchmarkMode::Calibrated)]
    mode: BenchmarkMode,
    /// Calibrated: run only this part of the benchmark; can be repeated
    #[arg(long, value_parser = parse_section)]
    part: Vec<CalibratedSection>,
    /// Calibrated: how many times slower than the model to run
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    slowdown: u32,
    /// Native: run only this strategy; can be repeated
    #[arg(long)]
    strategy: Vec<StrategyConfig>,
    /// Native: skip the batch size sweep, and with it the fitted model and its predictions
    #[arg(long)]
    no_sweep: bool,
    /// Native: offer this many settlements per second in an open loop, instead of searching for peaks; skips the sweep
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Native: how long to measure each run, in seconds
    #[arg(long, default_value_t = 5, value_parser = parsers::seconds_parser(1..=3_600))]
    seconds: u64,
    /// Native: how long to run each load before measuring, in seconds
    #[arg(long, default_value_t = 2, value_parser = parsers::seconds_parser(0..=3_600))]
    warm_up: u64,
    /// Keep pending settlements in a durable outbox, like an application that must survive being killed
    #[arg(long)]
    outbox: bool,
    /// Voting nodes of the temporary cluster
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// Validator processes of the temporary cluster; without any, the nodes check transactions themselves
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(..=16))]
    validators: u8,
    /// Skip the audit of every node's history at the end; the report records that it was skipped
    #[arg(long)]
    no_audit: bool,
    #[command(flatten)]
    output: ReportArguments,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum BenchmarkMode {
    Calibrated,
    Native,
}

fn parse_section(text: &str) -> Result<CalibratedSection, String> {
    let found = CalibratedSection::ALL.into_iter().find(|part| part.name() == text);
    found.ok_or_else(|| {
        let names: Vec<&str> = CalibratedSection::ALL.iter().map(|part| part.name()).collect();
        format!("one of {}", names.join(", "))
    })
}

pub(super) async fn run(arguments: StrategiesArguments) -> anyhow::Result<ExitCode> {
    let mut report = match arguments.mode {
        BenchmarkMode::Calibrated => arguments.run_calibrated().await?,
        BenchmarkMode::Native => arguments.run_native().await?,
    };
    report.settings = arguments.settings();
    publish_report(&report, &arguments.output)
}

/// Writes and prints a report.
pub(super) fn publish_report(report: &StrategiesReport, output: &ReportArguments) -> anyhow::Result<ExitCode> {
    output.write(&report.to_json(), || render_strategies_report(report))?;
    if output.json {
        println!("{}", report.to_json());
    } else {
        print_report(report);
    }
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The combined result of auditing several clusters. A failure in any cluster fails the combined result.
#[derive(Debug, Default)]
pub(super) struct AuditSummary {
    heads_disagree: bool,
    conservation_violated: bool,
}

impl AuditSummary {
    /// Audits `cluster` against the runs in `report.runs[first_run..]`. Then sets the report's verdicts to the combined
    /// result of all audits so far. The audit's counters accumulate directly in the report.
    pub(super) async fn audit(
        &mut self,
        cluster: &LocalCluster,
        report: &mut StrategiesReport,
        first_run: usize,
    ) -> anyhow::Result<()> {
        let runs = || report.runs.get(first_run..).unwrap_or_default().iter();
        let acknowledged: Vec<TransactionId> = runs().flat_map(|run| run.acknowledged.iter().copied()).collect();
        let supply: Vec<(AssetType, Quantity)> = runs().flat_map(|run| run.supply.iter().copied()).collect();
        let nodes = per_node_clients(&cluster.access())?;
        let expected = ExpectedState { acknowledged_transactions: &acknowledged, supply: &supply };
        report.audit.audit_skipped = false;
        audit(&nodes, &expected, &progress::audit_callback(), &mut report.audit).await;
        self.heads_disagree |= !report.audit.heads_agree;
        self.conservation_violated |= !report.audit.conserved;
        report.audit.heads_agree = !self.heads_disagree;
        report.audit.conserved = !self.conservation_violated;
        Ok(())
    }
}

impl StrategiesArguments {
    async fn run_calibrated(&self) -> anyhow::Result<StrategiesReport> {
        if !self.strategy.is_empty() || self.rate.is_some() {
            bail!("--strategy and --rate need --mode native; to select parts of the calibrated table, use --part");
        }
        let parts = if self.part.is_empty() { CalibratedSection::ALL.to_vec() } else { self.part.clone() };
        let mut audits = AuditSummary::default();
        let mut report = StrategiesReport::new("calibrated");
        let cluster = self.start_cluster(Some(10)).await?;
        let testbed = self.create_testbed(&cluster, Some(10))?;
        for (number, part) in (1_usize..).zip(&parts) {
            eprintln!("[{number}/{}] {}", parts.len(), part.name());
            run_section(&testbed, *part, &mut report).await?;
        }
        self.audit(&mut audits, &cluster, &mut report, 0).await?;
        cluster.stop().await?;
        if parts.contains(&CalibratedSection::Command) {
            for model_processors in
                COMMAND_PROCESSOR_COUNTS.into_iter().filter(|model_processors| *model_processors != 10)
            {
                eprintln!("command lane, with a model of {model_processors} processors");
                let runs_before = report.runs.len();
                let cluster = self.start_cluster(Some(model_processors)).await?;
                run_command_strategy(
                    &self.create_testbed(&cluster, Some(model_processors))?,
                    model_processors,
                    &mut report,
                )
                .await?;
                self.audit(&mut audits, &cluster, &mut report, runs_before).await?;
                cluster.stop().await?;
            }
        }
        let reasons: Vec<String> = report.failing_rows().map(|row| row.explain_deviation(self.slowdown)).collect();
        report.remarks.extend(reasons);
        Ok(report)
    }

    async fn run_native(&self) -> anyhow::Result<StrategiesReport> {
        if !self.part.is_empty() || self.slowdown != 1 {
            bail!("--part and --slowdown need --mode calibrated; to select native runs, use --strategy");
        }
        let strategies = if self.strategy.is_empty() { native::default_strategies() } else { self.strategy.clone() };
        let options = NativeOptions {
            sweeps_batch_sizes: !self.no_sweep && self.rate.is_none(),
            rate: self.rate,
            duration: Duration::from_secs(self.seconds),
            warm_up: Duration::from_secs(self.warm_up),
            strategies,
        };
        let mut audits = AuditSummary::default();
        let mut report = StrategiesReport::new("native");
        let mut native = NativeBenchmark::new(&options, &ProgressPrinter, &mut report);
        if options.sweeps_batch_sizes {
            self.run_on_new_cluster(&mut audits, &mut native, async |native, testbed| {
                native.sweep_batch_sizes(testbed).await
            })
            .await?;
        }
        for strategy in &options.strategies {
            let run = async |native: &mut NativeBenchmark<'_>, testbed: &Testbed| {
                native.measure_strategy(testbed, strategy).await
            };
            self.run_on_new_cluster(&mut audits, &mut native, run).await?;
        }
        for mut best in native.best_strategies() {
            for _ in 0..LATENCY_RUN_COUNT {
                let run = async |native: &mut NativeBenchmark<'_>, testbed: &Testbed| {
                    native.measure_latency(testbed, &mut best).await
                };
                self.run_on_new_cluster(&mut audits, &mut native, run).await?;
            }
            native.report_latency(&best);
        }
        Ok(report)
    }

    /// Runs a benchmark on a new ledger, so that compactions of earlier runs' data do not affect the result.
    async fn run_on_new_cluster<'a>(
        &self,
        audits: &mut AuditSummary,
        native: &mut NativeBenchmark<'a>,
        run: impl AsyncFnOnce(&mut NativeBenchmark<'a>, &Testbed) -> Result<(), ScenarioFault>,
    ) -> anyhow::Result<()> {
        let first_run = native.report().runs.len();
        let cluster = self.start_cluster(None).await?;
        run(native, &self.create_testbed(&cluster, None)?).await?;
        self.audit(audits, &cluster, native.report(), first_run).await?;
        Ok(cluster.stop().await?)
    }

    async fn start_cluster(&self, model_processors: Option<usize>) -> anyhow::Result<LocalCluster> {
        let options = LocalClusterOptions {
            node_count: usize::from(self.nodes),
            validator_count: usize::from(self.validators),
            prover_count: 0,
            ledger_name: "bench".to_owned(),
            prefers_default_ports: false,
            directory: None,
            uses_tls: false,
        };
        eprintln!("Starting {} nodes and {} validators", self.nodes, self.validators);
        let costs = model_processors.map(|model_processors| {
            vec![
                "--cost-model".to_owned(),
                format!("slow-ledger,processors={model_processors},slowdown={}", self.slowdown),
            ]
        });
        let extra = ExtraArguments { for_nodes: costs.unwrap_or_default(), ..ExtraArguments::default() };
        Ok(LocalCluster::start_with_arguments(&options, &extra).await?)
    }

    /// Creates the clients and settings for a benchmark on `cluster`. Under a cost model, clients connect only to the
    /// first node, because each gateway computes its delays independently. Otherwise they connect to all nodes.
    fn create_testbed(&self, cluster: &LocalCluster, model_processors: Option<usize>) -> anyhow::Result<Testbed> {
        let mut access = cluster.access();
        if model_processors.is_some() {
            access.addresses.truncate(1);
        }
        let outbox = self.outbox.then(|| Outbox::open(cluster.directory().join("outbox"))).transpose()?;
        let connect = || access.client().deadline(CALL_DEADLINE).connect();
        let model =
            CostModel::SLOW_LEDGER.with_processors(model_processors.unwrap_or(CostModel::SLOW_LEDGER.processors));
        Ok(Testbed {
            seller_client: connect()?,
            buyer_client: connect()?,
            model: model.slowed_down(self.slowdown),
            slowdown: self.slowdown,
            has_simultaneous_outcomes: model_processors.is_some(),
            counterparty_netting_threshold: if model_processors.is_some() {
                usize::MAX
            } else {
                COUNTERPARTY_NETTING_THRESHOLD
            },
            outbox,
            run_id: random_run_id(),
        })
    }

    async fn audit(
        &self,
        audits: &mut AuditSummary,
        cluster: &LocalCluster,
        report: &mut StrategiesReport,
        first_run: usize,
    ) -> anyhow::Result<()> {
        if self.no_audit { Ok(()) } else { audits.audit(cluster, report, first_run).await }
    }

    fn settings(&self) -> BTreeMap<String, String> {
        let mut settings = vec![("nodes", self.nodes.to_string()), ("validators", self.validators.to_string())];
        settings.extend(self.outbox.then(|| ("outbox", true.to_string())));
        match self.mode {
            BenchmarkMode::Calibrated => settings.push(("slowdown", self.slowdown.to_string())),
            BenchmarkMode::Native => {
                settings.extend([("seconds", self.seconds.to_string()), ("warm-up", self.warm_up.to_string())]);
                settings.extend(self.rate.map(|rate| ("rate", rate.to_string())));
            }
        }
        settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// Prints a progress line when each benchmark run starts.
struct ProgressPrinter;

impl native::ProgressObserver for ProgressPrinter {
    fn on_run_started(&self, name: &str, number: usize, total: usize) {
        eprintln!("[{number}/{total}] {name}");
    }
}

fn print_report(report: &StrategiesReport) {
    println!("\n{}, {}", report.workload, report.mode);
    for row in &report.rows {
        let [strategy, figure, model, measured, ratio, holds] = row_cells(row);
        println!("  {strategy:<24} {figure:<46} {model:>16} {measured:>16} {ratio:>8} {holds}");
    }
    for remark in &report.remarks {
        println!("  {remark}");
    }
    for problem in &report.audit.problems {
        println!("  PROBLEM {problem}");
    }
    let state = match (report.audit.audit_skipped, report.audit.has_passed()) {
        (true, _) => "not audited",
        (false, true) => "sound: heads agree, nothing lost, unknown or locked, totals conserved, on every node",
        (false, false) => "NOT SOUND",
    };
    println!("  end state: {state}");
    let verdict = match (report.has_passed(), report.failing_rows().count()) {
        (false, _) => "NOT GOOD: see above.".to_owned(),
        (true, 0) => "Everything holds.".to_owned(),
        (true, some) => format!("The ledger is sound, but {some} figures differ from the model: see above."),
    };
    println!("  {verdict}");
}

/// Reads the rows of a report file.
pub(super) fn read_rows(file: &Path) -> anyhow::Result<Vec<crate::strategies::report::FigureRow>> {
    let text = std::fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
    let report: serde_json::Value =
        serde_json::from_str(&text).with_context(|| format!("{} is not JSON", file.display()))?;
    let rows = report.get("rows").cloned().with_context(|| {
        format!(
            "{} has no rows: specify a report written by `bench strategies`, `bench synchrony` or `bench scale`",
            file.display()
        )
    })?;
    serde_json::from_value(rows)
        .with_context(|| format!("the rows of {} were written by another version", file.display()))
}
