//! `seriatim bench endurance`: benchmarks a large ledger under sustained load and maintenance operations.

use std::process::ExitCode;
use std::time::Duration;

use clap::value_parser;
use seriatim::cli::parsers;

use super::ReportArguments;
use crate::endurance::{self, EndurancePlan, MaintenanceOperation, ReadLoadOptions};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Three nodes, a validator and a prover run in the temporary directory (TMPDIR). The ledger is filled
with large batches, its peak throughput is measured, and then single settlements are offered at a
fixed rate. Meanwhile a follower and the prover are killed and restarted, a node is replaced, a
backup is taken, and old history is pruned. Finally, a control measures the latency of an empty
ledger at the same rate.

The run needs disk space of about seven times one node's final size, which is --fill-mb plus 1.4 KB
per settlement. Exit code 1 means that the ledger malfunctioned. A missed performance target is
reported, but does not fail the run.

Examples:
  seriatim bench endurance --fill-mb 100 --duration 2m
  seriatim bench endurance --duration 4m --rate 800 --skip backup,pruning
  seriatim bench endurance --duration 10m --readers 3m --control 10m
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
    /// Leave out these comma-separated maintenance operations, to find out which one affects latency
    #[arg(long, value_enum, value_name = "OPERATIONS", value_delimiter = ',')]
    skip: Vec<MaintenanceOperation>,
    /// How long to measure the control run on an empty ledger; 0 omits it [default: a fifth of the duration, at most
    /// 2m]
    #[arg(long, value_name = "TIME", value_parser = parsers::seconds_parser(0..=3_600))]
    control: Option<u64>,
    /// Before the maintenance operations, run the load for this long alongside subscribers and reads of old history
    #[arg(long, value_name = "TIME", value_parser = parsers::seconds_parser(0..=3_600))]
    readers: Option<u64>,
    /// Number of subscribers, each of which watches one trading party
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, requires = "readers", value_parser = value_parser!(u16).range(0..=3_000))]
    subscribers: u16,
    /// Lookups of random old transactions per second
    #[arg(long, value_name = "RATE", default_value_t = 200, requires = "readers", value_parser = value_parser!(u32).range(0..=100_000))]
    history_reads: u32,
    #[command(flatten)]
    output: ReportArguments,
}

pub(super) async fn run(arguments: EnduranceArguments) -> anyhow::Result<ExitCode> {
    let EnduranceArguments { fill_mb, duration, rate, skip, control, readers, subscribers, history_reads, output } =
        arguments;
    let plan = EndurancePlan {
        initial_ledger_bytes: u64::from(fill_mb) * 1_000_000,
        duration: Duration::from_secs(duration),
        rate,
        skipped_operations: skip,
        control_duration: control.map(Duration::from_secs),
        readers: ReadLoadOptions {
            duration: Duration::from_secs(readers.unwrap_or(0)),
            subscriber_count: subscribers.into(),
            reads_per_second: history_reads,
        },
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
