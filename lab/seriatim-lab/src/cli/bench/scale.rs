//! `seriatim bench scale`: runs a series of short loads to measure how the cluster scales.

use std::process::ExitCode;
use std::time::Duration;

use crate::html::{SCALE_COLUMNS, scale_cells, scale_page};
use crate::scale::{ScaleReport, Sweep, SweepPoint, offered_rate, sweep_steps};
use ::bench::load::{Arrivals, LoadOptions};
use ::bench::schedule::Schedule;
use ::bench::trade::{SettlementSteps, TradeOptions};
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
    #[arg(long, default_value_t = 5, value_parser = parsers::seconds(1..=3_600))]
    duration: u64,
    /// How long to run each load before measuring, in seconds
    #[arg(long, default_value_t = 2, value_parser = parsers::seconds(0..=3_600))]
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
    let steps = sweep_steps(arguments.nodes, arguments.validators);
    let mut scale = ScaleReport::new();
    if !arguments.output.json {
        println!("{}", table_row(&SCALE_COLUMNS.map(str::to_owned)));
    }
    for (number, step) in steps.iter().enumerate() {
        eprintln!("Run {} of {}: {} nodes, {} validators", number + 1, steps.len(), step.nodes, step.validators);
        let load = arguments.load(step.sweep, &scale)?;
        let target = TargetCluster::Temporary {
            nodes: step.nodes,
            validators: step.validators,
            provers: 0,
            tls: false,
            governors: false,
            private: false,
            cpu_quota: None,
            topology: Box::default(),
        };
        let mut report =
            run::run(&target, load, RunOptions { runs_audit: !arguments.no_audit, shows_progress: false }).await?;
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
    arguments.output.write(&json, || scale_page(&scale))?;
    Ok(if scale.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl ScaleArguments {
    /// Returns the load generator's options for one run. An open-loop rate is a percentage of the capacity measured by
    /// the first, closed-loop run.
    fn load(&self, sweep: Sweep, scale: &ScaleReport) -> anyhow::Result<LoadOptions> {
        let duration = Duration::from_secs(self.duration);
        let (arrivals, pairs) = match sweep {
            Sweep::Capacity | Sweep::Nodes | Sweep::Validators => (Arrivals::ClosedLoop, self.in_flight),
            Sweep::InFlight { pairs } => (Arrivals::ClosedLoop, pairs),
            Sweep::OfferedLoad { percent } => {
                let capacity = scale.capacity_report().context("the closed loop comes first")?;
                let rate = offered_rate(percent, capacity.settlements_committed, duration);
                let schedule = Schedule::new(rate, self.settlements_per_tx).context("the rate must be at least 1")?;
                (Arrivals::OpenLoop(schedule), pairs_for_rate(rate, self.settlements_per_tx))
            }
        };
        Ok(LoadOptions {
            arrivals,
            trade: TradeOptions {
                pairs: usize::try_from(pairs)?,
                settlements_per_transaction: usize::from(self.settlements_per_tx),
                steps: SettlementSteps::Two,
                has_hot_party: false,
                policy_algorithm: None,
                run_id: random_run_id(),
            },
            connections: usize::from(self.connections),
            signs_observed_head: false,
            unspent_outputs: 0,
            idle_policies: 0,
            warm_up: Duration::from_secs(self.warm_up),
            duration,
        })
    }
}

fn print_point(point: &SweepPoint) {
    println!("{}", table_row(&scale_cells(point)));
    for problem in &point.report.problems {
        println!("  PROBLEM  {problem}");
    }
}

fn table_row(cells: &[String]) -> String {
    let (first, numbers) = cells.split_first().map_or(("", cells), |(first, numbers)| (first.as_str(), numbers));
    numbers.iter().fold(format!("{first:<18}"), |row, cell| row + &format!("{cell:>15}"))
}
