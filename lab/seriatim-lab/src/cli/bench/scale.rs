//! `seriatim bench scale`: runs a series of short loads to measure how the cluster scales.

use std::process::ExitCode;
use std::time::Duration;

use crate::html::{SCALE_COLUMNS, render_scale_report, scale_cells};
use crate::scale::{ScaleReport, ScaleRunResult, SweptParameter, offered_rate, plan_runs};
use ::bench::load::{ArrivalModel, LoadOptions};
use ::bench::schedule::ArrivalSchedule;
use ::bench::trade::{TradeOptions, TransactionsPerSettlement};
use anyhow::Context as _;
use clap::value_parser;

use super::ReportArguments;
use seriatim::cli::bench::load::pairs_for_rate;
use seriatim::cli::bench::run::{self, RunOptions, TargetCluster};
use seriatim::cli::{parsers, random_run_id};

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
    let steps = plan_runs(arguments.nodes, arguments.validators);
    let mut scale = ScaleReport::new();
    if !arguments.output.json {
        println!("{}", format_table_row(&SCALE_COLUMNS.map(str::to_owned)));
    }
    for (number, step) in steps.iter().enumerate() {
        eprintln!(
            "Run {} of {}: {} nodes, {} validators",
            number + 1,
            steps.len(),
            step.node_count,
            step.validator_count
        );
        let load = arguments.load_options(step.swept_parameter, &scale)?;
        let target = TargetCluster::Temporary {
            node_count: step.node_count,
            validator_count: step.validator_count,
            prover_count: 0,
            uses_tls: false,
            has_governors: false,
            is_private: false,
            cpu_quota_percent: None,
            topology: Box::default(),
        };
        let mut report =
            run::run(&target, load, RunOptions { should_audit: !arguments.no_audit, should_show_progress: false })
                .await?;
        "bench load".clone_into(&mut report.workload);
        scale.push(*step, report);
        if let (false, Some(point)) = (arguments.output.json, scale.points.last()) {
            print_point(point);
        }
    }
    let json = serde_json::to_string_pretty(&scale)?;
    if arguments.output.json {
        println!("{json}");
    }
    arguments.output.write(&json, || render_scale_report(&scale))?;
    Ok(if scale.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl ScaleArguments {
    /// Returns the load generator's options for one run. An open-loop rate is a percentage of the capacity measured by
    /// the first, closed-loop run.
    fn load_options(&self, sweep: SweptParameter, scale: &ScaleReport) -> anyhow::Result<LoadOptions> {
        let duration = Duration::from_secs(self.duration);
        let (arrivals, pairs) = match sweep {
            SweptParameter::Capacity | SweptParameter::Nodes | SweptParameter::Validators => {
                (ArrivalModel::ClosedLoop, self.in_flight)
            }
            SweptParameter::InFlight { pairs } => (ArrivalModel::ClosedLoop, pairs),
            SweptParameter::OfferedLoad { percent } => {
                let capacity = scale.capacity_report().context("the closed loop comes first")?;
                let rate = offered_rate(percent, capacity.settlements_committed, duration);
                let schedule =
                    ArrivalSchedule::new(rate, self.settlements_per_tx).context("the rate must be at least 1")?;
                (ArrivalModel::OpenLoop(schedule), pairs_for_rate(rate, self.settlements_per_tx))
            }
        };
        Ok(LoadOptions {
            arrival_model: arrivals,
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
            duration,
        })
    }
}

fn print_point(point: &ScaleRunResult) {
    println!("{}", format_table_row(&scale_cells(point)));
    for problem in &point.report.problems {
        println!("  PROBLEM  {problem}");
    }
}

fn format_table_row(cells: &[String]) -> String {
    let (first, numbers) = cells.split_first().map_or(("", cells), |(first, numbers)| (first.as_str(), numbers));
    numbers.iter().fold(format!("{first:<18}"), |row, cell| row + &format!("{cell:>15}"))
}
