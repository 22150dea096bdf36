//! `seriatim bench`: measures performance from a client's point of view. The test harness implements all subcommands
//! except `load` and `relay`.

pub mod run;
pub mod load;
mod relay;
mod stages;

use std::path::PathBuf;
use std::process::ExitCode;

use super::output;
use crate::harness::{self, HarnessArguments};

// Options for writing a benchmark report. This is not a doc comment, because clap would use that as the command's
// description.
#[expect(missing_docs, reason = "see above")]
#[derive(Debug, clap::Args)]
pub struct ReportArguments {
    /// Write the report as JSON to this file, and as HTML charts next to it (.html)
    #[arg(long)]
    report: Option<PathBuf>,
    /// Write the HTML charts to this file
    #[arg(long)]
    html: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    pub json: bool,
}

impl ReportArguments {
    /// Writes the benchmark report to the JSON and HTML files given on the command line.
    pub fn write(&self, json: &str, render_html: impl FnOnce() -> String) -> anyhow::Result<()> {
        let default_html_path = || self.report.as_ref().map(|report| report.with_extension("html"));
        if let Some(file) = self.html.clone().or_else(default_html_path) {
            output::write_html(&file, &render_html())?;
        }
        if let Some(file) = &self.report {
            output::write_report_file(file, json)?;
            eprintln!("Wrote {}", file.display());
        }
        Ok(())
    }
}

/// Benchmarks a whole cluster or individual operations.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure settlements between many pairs of parties, in a closed loop or at a fixed rate
    Load(Box<load::LoadArguments>),
    /// Measure rate and latency against offered load, nodes and validators
    Scale(HarnessArguments),
    /// Measure every contention strategy, either with a slow ledger's simulated costs or at this ledger's own speed
    Strategies(HarnessArguments),
    /// Measure parallel batches: throughput including proving, scaling, latency and dependency analysis
    Synchrony(HarnessArguments),
    /// Measure a large ledger under sustained load, including restarts, adding a node, a backup and pruning
    Endurance(HarnessArguments),
    /// Compare two reports
    Compare(HarnessArguments),
    /// Measure proving cost by batch size, contention and chain length, with fresh or incremental solvers and a cold or
    /// warm cache. Needs no cluster
    Prove(HarnessArguments),
    /// Run microbenchmarks: encode, decode, verify, apply, commitments, flush
    Micro(HarnessArguments),
    /// Relay traffic from emulated network sites 2 and 3 to a server until stopped, and print the relay ports as JSON
    #[command(hide = true)]
    Relay(relay::RelayArguments),
}

/// Warns on standard error if this binary is a debug build, which is too slow for benchmarks.
pub fn warn_if_debug_build() {
    if bench::IS_DEBUG_BUILD {
        eprintln!("{}", bench::DEBUG_BUILD_WARNING);
    }
}

pub(crate) async fn run(command: BenchCommand) -> anyhow::Result<ExitCode> {
    match command {
        BenchCommand::Load(arguments) => {
            warn_if_debug_build();
            load::run(*arguments).await
        }
        BenchCommand::Relay(arguments) => relay::run(arguments).await,
        BenchCommand::Scale(_)
        | BenchCommand::Strategies(_)
        | BenchCommand::Synchrony(_)
        | BenchCommand::Endurance(_)
        | BenchCommand::Compare(_)
        | BenchCommand::Prove(_)
        | BenchCommand::Micro(_) => harness::exec_harness(),
    }
}
