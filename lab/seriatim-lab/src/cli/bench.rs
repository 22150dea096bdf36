//! The `seriatim bench` subcommands, except `bench load`, which users run against their own clusters.

mod scale;
mod strategies;
mod synchrony;
mod endurance;
mod compare;
mod micro;
mod prove;

use std::process::ExitCode;

use seriatim::cli::bench::ReportArguments;

/// Benchmark clusters and individual processing steps.
#[derive(Debug, clap::Subcommand)]
pub(super) enum LabBenchCommand {
    /// Measure how throughput and latency vary with offered load and the number of nodes and validators
    Scale(scale::ScaleArguments),
    /// Benchmark the contention strategies, at native speed or under a cost model that emulates a slow ledger
    Strategies(Box<strategies::StrategiesArguments>),
    /// Benchmark parallel batches: throughput including proving, scaling, latency and dependency analysis
    Synchrony(synchrony::SynchronyArguments),
    /// Benchmark a large ledger under sustained load, with restarts, a node replacement, a backup and pruning
    Endurance(endurance::EnduranceArguments),
    /// Compare two reports
    Compare(compare::CompareArguments),
    /// Measure the cost of proving by batch size, contention and chain length, without a cluster
    Prove(prove::ProveArguments),
    /// Run microbenchmarks: encode, decode, verify, apply, commitments, flush
    Micro(micro::MicroArguments),
}

pub(super) async fn run(command: LabBenchCommand) -> anyhow::Result<ExitCode> {
    match command {
        LabBenchCommand::Scale(arguments) => scale::run(arguments).await,
        LabBenchCommand::Strategies(arguments) => Box::pin(strategies::run(*arguments)).await,
        LabBenchCommand::Synchrony(arguments) => Box::pin(synchrony::run(arguments)).await,
        LabBenchCommand::Endurance(arguments) => Box::pin(endurance::run(arguments)).await,
        LabBenchCommand::Compare(arguments) => compare::run(&arguments),
        LabBenchCommand::Prove(arguments) => prove::run(arguments).await,
        LabBenchCommand::Micro(arguments) => Ok(micro::run(&arguments)),
    }
}
