//! `seriatim bench scale`: runs a series of short loads to measure how the cluster scales.

use std::process::ExitCode;
use std::time::Duration;

use ::bench::load::{ArrivalModel, LoadOptions};
use ::bench::processes::NODE_ROLE;
use ::bench::report::{Report, truncate_to_u64};
use ::bench::schedule::ArrivalSchedule;
use ::bench::trade::{TradeOptions, TransactionsPerSettlement};
use anyhow::Context as _;
use clap::value_parser;
use seams::saturating;
use seriatim::cli::bench::load::pairs_for_rate;
use seriatim::cli::bench::run::{self, RunOptions, TargetCluster};
use seriatim::cli::{parsers, random_run_id};

use super::ReportArguments;
use super::strategies::publish_report;
use crate::strategies::report::{Curve, CurvePoint, FigureRow, StrategiesReport};

/// The swept parameters, each with its values. The offered load is a percentage of the closed-loop throughput.
const SWEEPS: [(Parameter, &str, &[u16]); 4] = [
    (Parameter::OfferedLoad, "% of the peak offered", &[25, 50, 75, 100, 150, 200]),
    (Parameter::Nodes, "nodes", &[1, 2, 3, 4, 5]),
    (Parameter::Validators, "validators", &[0, 1, 2, 3, 4]),
    (Parameter::InFlight, "in flight", &[1, 4, 16, 64, 256, 1_024, 4_096]),
];

#[derive(Debug, Clone, Copy)]
enum Parameter {
    OfferedLoad,
    Nodes,
    Validators,
    InFlight,
}

const EXAMPLES: &str = "\
First, a closed loop finds the capacity of the cluster. Then open loops offer 25, 50, 75, 100, 150 and 200 % of it. Finally, \
closed loops run with 1 to 5 nodes, with 0 to 4 validators, and with 1 to 4,096 settlements in flight. Every run has its own \
temporary cluster. With the defaults, this takes about five minutes.

Examples:
  seriatim bench scale --html scale.html
  seriatim bench scale --duration 20 --report scale.json
  seriatim bench scale --settlements-per-tx 50 --in-flight 64 --validators 2";

/// Measure how throughput and latency vary with offered load and the number of nodes and validators, on temporary
/// clusters.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ScaleArguments {
    /// How long to measure each run, in seconds
    #[arg(long, default_value_t = 5, value_parser = parsers::seconds_parser(1..=3_600))]
    duration: u64,
    /// How long to run each load before measuring, in seconds
    #[arg(long, default_value_t = 2, value_parser = parsers::seconds_parser(0..=3_600))]
    warm_up: u64,
    /// Settlements in flight in the closed loops; use enough that waiting for responses does not limit the rate
    #[arg(long, default_value_t = 1_024, value_parser = value_parser!(u32).range(1..=100_000))]
    in_flight: u32,
    /// Settlements per transaction
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=200))]
    settlements_per_tx: u16,
    /// Number of client connections, shared by all trading pairs
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=1_000))]
    connections: u16,
    /// Number of voting nodes, except in the runs that vary the node count
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// Number of validator processes, except in the runs that vary the validator count
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(..=16))]
    validators: u8,
    /// Skip the audit of every node's history after each run; the report records that it was skipped
    #[arg(long)]
    no_audit: bool,
    #[command(flatten)]
    output: ReportArguments,
}

pub(super) async fn run(arguments: ScaleArguments) -> anyhow::Result<ExitCode> {
    let mut report = StrategiesReport::new("scale");
    "bench scale".clone_into(&mut report.workload);
    let peak = arguments.measure("peak", None, 0.0, &mut report).await?[0].measured;
    for (parameter, name, values) in SWEEPS {
        let mut curves: Vec<Curve> = Vec::new();
        for value in values {
            let rows =
                arguments.measure(&format!("{value} {name}"), Some((parameter, *value)), peak, &mut report).await?;
            curves.extend(rows.iter().skip(curves.len()).map(|row| Curve {
                title: format!("{}, by {name}", row.figure),
                along: name.to_owned(),
                value: row.unit.clone(),
                points: Vec::new(),
            }));
            for (curve, row) in curves.iter_mut().zip(rows) {
                curve.points.push(CurvePoint { at: f64::from(*value), model: None, measured: row.measured });
            }
        }
        report.curves.extend(curves);
    }
    publish_report(&report, &arguments.output)
}

impl ScaleArguments {
    /// Runs one load on a new cluster, with at most one parameter changed. Adds its figures to `report`, and returns
    /// them, throughput first.
    async fn measure(
        &self,
        name: &str,
        change: Option<(Parameter, u16)>,
        peak: f64,
        report: &mut StrategiesReport,
    ) -> anyhow::Result<Vec<FigureRow>> {
        eprintln!("Measuring: {name}");
        let mut node_count = self.nodes;
        let mut validator_count = self.validators;
        let mut pairs = self.in_flight;
        let mut arrival_model = ArrivalModel::ClosedLoop;
        match change {
            Some((Parameter::Nodes, count)) => node_count = count.try_into()?,
            Some((Parameter::Validators, count)) => validator_count = count.try_into()?,
            Some((Parameter::InFlight, count)) => pairs = count.into(),
            Some((Parameter::OfferedLoad, percent)) => {
                let rate = saturating::to_u32(truncate_to_u64(peak * f64::from(percent) / 100.0));
                let schedule = ArrivalSchedule::new(rate, self.settlements_per_tx);
                arrival_model = ArrivalModel::OpenLoop(schedule.context("nothing settled in the closed loop")?);
                pairs = pairs_for_rate(rate, self.settlements_per_tx);
            }
            None => {}
        }
        let target = TargetCluster::Temporary {
            node_count,
            validator_count,
            prover_count: 0,
            uses_tls: false,
            has_governors: false,
            is_private: false,
            cpu_quota_percent: None,
            topology: Box::default(),
        };
        let load = LoadOptions {
            arrival_model,
            trade: TradeOptions {
                pair_count: usize::try_from(pairs)?,
                settlements_per_transaction: usize::from(self.settlements_per_tx),
                transactions_per_settlement: TransactionsPerSettlement::TwoTransactions,
                has_hot_party: false,
                policy_algorithm: None,
                run_id: random_run_id(),
            },
            connection_count: usize::from(self.connections),
            signs_observed_head: false,
            preloaded_output_count: 0,
            preloaded_policy_count: 0,
            warm_up_duration: Duration::from_secs(self.warm_up),
            duration: Duration::from_secs(self.duration),
        };
        let run =
            run::run(&target, load, RunOptions { should_audit: !self.no_audit, should_show_progress: false }).await?;
        let node_cpu = run.resources.as_ref().and_then(|it| it.cpu_micros_per_transaction.get(NODE_ROLE).copied());
        let figures = [
            ("throughput", "/s", run.settlements_per_second),
            ("median latency", "ms", run.settlement_latency_ms.p50),
            ("p99 latency", "ms", run.settlement_latency_ms.p99),
            ("CPU time of the nodes per transaction", "µs", node_cpu.unwrap_or_default()),
        ];
        let rows =
            figures.map(|(figure, unit, value)| FigureRow::without_prediction(name, figure, unit, value)).to_vec();
        report.rows.extend(rows.clone());
        // Report the audit of the first run that failed, or else of the last run.
        if change.is_none() || report.audit.has_passed() {
            report.audit = Report { timeline: Vec::new(), processes: Vec::new(), stages: Vec::new(), ..run };
        }
        Ok(rows)
    }
}
