//! `seriatim bench endurance`: benchmarks a large ledger under sustained load and maintenance operations.

use std::process::ExitCode;
use std::time::Duration;

use clap::value_parser;
use seriatim::cli::parsers;

use super::ReportArguments;
use crate::endurance::{self, EndurancePlan};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Three nodes, a validator and a prover run in the temporary directory (TMPDIR). The ledger is filled
with large batches, its peak throughput is measured, and then single settlements are offered at a
fixed rate. Meanwhile a follower and the prover are killed and restarted, a node is replaced, a
backup is taken, and old history is pruned.

The run needs disk space of about seven times one node's final size, which is --fill-mb plus 1.4 KB
per settlement. Exit code 1 means that the ledger malfunctioned.

Examples:
  seriatim bench endurance --fill-mb 100 --duration 2m
  seriatim bench endurance --duration 4m --rate 800
  seriatim bench endurance --fill-mb 15000 --report endurance.json")]
pub(crate) struct EnduranceArguments {
    /// Size of each node's ledger before the load, in megabytes
    #[arg(long, value_name = "MB", default_value_t = 1_000)]
    fill_mb: u32,
    /// How long to measure
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = parsers::seconds_parser(30..=86_400))]
    duration: u64,
    /// Settlements offered per second [default: half of the measured peak]
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    #[command(flatten)]
    output: ReportArguments,
}

pub(super) async fn run(arguments: EnduranceArguments) -> anyhow::Result<ExitCode> {
    let EnduranceArguments { fill_mb, duration, rate, output } = arguments;
    let plan = EndurancePlan {
        initial_ledger_bytes: u64::from(fill_mb) * 1_000_000,
        duration: Duration::from_secs(duration),
        rate,
    };
    let report = endurance::run(&plan).await?;
    let json = serde_json::to_string_pretty(&report)?;
    output.write(&json, || report.to_html())?;
    if output.json {
        println!("{json}");
    } else {
        report.summary_rows().iter().for_each(|(name, value)| println!("{name:<22}{value}"));
    }
    Ok(if report.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
