//! `seriatim chaos`: fault injection on simulated and real clusters.

mod live;
mod check;
mod results;
mod sim;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use chaos_tests::report::{LiveReport, render_html};
use seriatim::cli::{exit_on_signals, output};

/// Inject faults into simulated or real clusters, and check that the ledger stays correct.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ChaosCommand {
    Sim(sim::SimArguments),
    Run(Box<live::RunArguments>),
    Check(Box<check::CheckArguments>),
    Report(ChaosReportArguments),
}

/// Generate the HTML report for a completed fault test
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  seriatim chaos report chaos/1 && open chaos/1/report.html")]
pub(crate) struct ChaosReportArguments {
    /// The run's output directory
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// File to write the report to [default: report.html in that directory]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) async fn run(command: ChaosCommand) -> anyhow::Result<ExitCode> {
    match command {
        ChaosCommand::Sim(arguments) => {
            exit_on_signals();
            sim::run(&arguments)
        }
        ChaosCommand::Run(arguments) => live::run(*arguments).await,
        ChaosCommand::Check(arguments) => check::run(*arguments).await,
        ChaosCommand::Report(arguments) => write_html_report(&arguments),
    }
}

fn write_html_report(arguments: &ChaosReportArguments) -> anyhow::Result<ExitCode> {
    let file = arguments.directory.join("report.json");
    let text = std::fs::read_to_string(&file)
        .with_context(|| format!("reading {}: `seriatim chaos run --out DIRECTORY` writes it", file.display()))?;
    let report: LiveReport =
        serde_json::from_str(&text).with_context(|| format!("{} is not a fault test report", file.display()))?;
    let out = arguments.out.clone().unwrap_or_else(|| arguments.directory.join("report.html"));
    output::write_html(&out, &render_html(&report))?;
    Ok(ExitCode::SUCCESS)
}
