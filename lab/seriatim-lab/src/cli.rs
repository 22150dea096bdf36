//! The test harness's command line. `seriatim` presents these commands as its own subcommands.

mod bench;
mod replay;
mod chaos;
mod node;
mod completions;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use seriatim::cli::run_until_signal;

/// Seriatim's test harness: benchmarks, simulation and fault injection.
#[derive(Debug, Parser)]
#[command(name = "seriatim-lab", bin_name = "seriatim", version = seriatim::version::version(), propagate_version = true)]
pub struct LabCli {
    #[command(subcommand)]
    command: LabCommand,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Benchmark the ledger's components, contention strategies and capacity
    #[command(subcommand)]
    Bench(bench::LabBenchCommand),
    Replay(replay::ReplayArguments),
    /// Inject faults into simulated or real clusters, and check that the ledger stays correct
    #[command(subcommand)]
    Chaos(chaos::ChaosCommand),
    /// Run a node whose latencies follow a cost model
    Node(Box<seriatim::cli::node::NodeArgs>),
    /// Print a shell completion script that includes the test harness commands
    Completions(seriatim::cli::completions::CompletionsArguments),
}

impl LabCli {
    /// Runs the command.
    ///
    /// # Errors
    /// If the command fails; the message says what to do.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        match &self.command {
            LabCommand::Bench(bench::LabBenchCommand::Compare(_)) => {}
            LabCommand::Bench(_) | LabCommand::Replay(_) => seriatim::cli::bench::warn_if_debug_build(),
            LabCommand::Chaos(_) | LabCommand::Node(_) | LabCommand::Completions(_) => {}
        }
        match self.command {
            LabCommand::Bench(command) => run_until_signal(Box::pin(bench::run(command))).await,
            LabCommand::Replay(arguments) => run_until_signal(replay::run(arguments)).await,
            LabCommand::Chaos(command) => chaos::run(command).await,
            LabCommand::Node(arguments) => node::run(*arguments).await,
            LabCommand::Completions(arguments) => Ok(completions::run(&arguments)),
        }
    }
}
