//! `seriatim chaos run`: injects faults into a cluster of real processes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use chaos_tests::live::{self, ClientWorkload, Fault, LiveOptions, NetworkChoice};
use chaos_tests::report::RunResult;
use clap::ValueEnum;
use seriatim::cli::parsers;
use service::telemetry;

use super::results;

/// Start a cluster of real processes, inject faults, and check the final state against the client history
///
/// The command starts nodes, validators and a prover on this machine, and injects faults while clients record every
/// response. It then reads the log from every node and checks it against the recorded history. A fault that
/// leaves a healthy majority connected lasts until every client commits again, which must take at most 10 s, or 20 s
/// behind the load balancer.
///
/// Each process runs behind a proxy that can cut, delay and reset connections. Some faults need extra privileges.
/// Kernel-level partitions, unplugged cables and silent name servers need a network namespace per process (root, with
/// the tools ip, unshare, nsenter and setpriv).
/// Power cuts need a file system per node (root, with loop devices). Faults that cannot be
/// injected are skipped and listed in the report.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  seriatim chaos run
  seriatim chaos run --nodes 5 --duration 10m --seed 7
  # measures the failover after a leader dies
  seriatim chaos run --faults kill-leader --usual-log --duration 5m
  # generated link and disk faults
  seriatim chaos run --faults impairments --usual-log --duration 5m
  seriatim chaos run --faults partition-leader,power-cut-all --workloads registers,groups
  # also kills, pauses and duplicates applications that use the Python SDK
  seriatim chaos run --driver 'python3 client/python/tests/driver.py'")]
pub(crate) struct RunArguments {
    /// How long to inject faults
    #[arg(long, default_value = "60s", value_parser = parsers::parse_duration)]
    duration: Duration,
    /// Minimum number of client calls. On a slow machine, the run is extended to reach this number, up to four times
    /// the duration
    #[arg(long, default_value_t = 0, value_name = "CALLS")]
    operations: usize,
    /// Seed that determines the faults and their order, but not how processes react [default: a new seed for each run]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of voting nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: u8,
    /// Number of validator processes
    #[arg(long, default_value_t = 2)]
    validators: u8,
    /// Do not run a prover. By default a prover runs, and its attestations are verified by replay at the end
    #[arg(long)]
    no_prover: bool,
    /// Retain as much of the Raft log as in production. By default, the test truncates the log early to force snapshot
    /// transfers
    #[arg(long)]
    usual_log: bool,
    /// Number of concurrent clients. Each waits for a response before it sends its next request
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Faults to inject; by default, all except impairments (generated link and disk faults)
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FAULT,…")]
    faults: Vec<Fault>,
    /// Client workloads to run; all by default
    #[arg(long, value_enum, value_delimiter = ',', value_name = "WORKLOAD,…")]
    workloads: Vec<ClientWorkload>,
    /// Shell command that starts an SDK driver. Several drivers settle with the same keys while they are killed, paused
    /// and duplicated, and their results are checked against the log
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    driver: Option<String>,
    /// Network between the processes
    #[arg(long, value_enum, default_value_t = NetworkChoice::Auto)]
    network: NetworkChoice,
    #[command(flatten)]
    topology: launcher::Topology,
    /// Directory for data, logs, histories and the report [default: chaos/SEED, or chaos/SEED-2 if that exists, and so
    /// on]
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn selected_or_all<T: ValueEnum>(selected: Vec<T>) -> Vec<T> {
    if selected.is_empty() { T::value_variants().to_vec() } else { selected }
}

/// Returns all faults except impairments (generated link and disk faults). Impairments need a separate run, because
/// each lasts a long time, and slow links cannot carry the frequent snapshots of a default run.
fn default_faults() -> Vec<Fault> {
    Fault::value_variants().iter().copied().filter(|fault| *fault != Fault::Impairments).collect()
}

pub(crate) async fn run(arguments: RunArguments) -> anyhow::Result<ExitCode> {
    telemetry::init(service::settings::LogFormat::Text);
    let seed = arguments.seed.unwrap_or_else(|| seriatim::cli::random_run_id() % 1_000_000);
    let directory = results::output_directory(arguments.out.clone(), &seed.to_string())?;
    let options = LiveOptions {
        binary: launcher::binaries::seriatim_binary_path()?,
        seed,
        duration: arguments.duration,
        operations_min: arguments.operations,
        node_count: usize::from(arguments.nodes),
        validator_count: usize::from(arguments.validators),
        has_prover: !arguments.no_prover,
        uses_default_log_size: arguments.usual_log,
        client_count: usize::from(arguments.clients),
        command: replay_command(&arguments, seed),
        workloads: selected_or_all(arguments.workloads),
        driver_command: arguments.driver,
        faults: if arguments.faults.is_empty() { default_faults() } else { arguments.faults },
        network: arguments.network,
        topology: arguments.topology,
        directory: directory.clone(),
    };
    eprintln!("seed {seed}; writing everything to {}", directory.display());
    let run_task = tokio::task::spawn_blocking(move || live::run(&options, &|line| eprintln!("{line}")));
    let report = run_task.await.context("the run panicked")??;
    results::write_and_print(&report, &directory, arguments.json)?;
    Ok(if report.result() == RunResult::Passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the command line that repeats this fault test with the same seed and options.
fn replay_command(arguments: &RunArguments, seed: u64) -> String {
    let RunArguments { duration, nodes, validators, clients, .. } = arguments;
    let duration = humantime::format_duration(*duration).to_string().replace(' ', "");
    let mut command = format!(
        "seriatim chaos run --seed {seed} --duration {duration} --nodes {nodes} --validators {validators} \
         --clients {clients}"
    );
    if arguments.operations > 0 {
        command.push_str(&format!(" --operations {}", arguments.operations));
    }
    if let Some(driver) = &arguments.driver {
        command.push_str(&format!(" --driver '{}'", driver.replace('\'', r"'\''")));
    }
    if arguments.no_prover {
        command.push_str(" --no-prover");
    }
    if arguments.usual_log {
        command.push_str(" --usual-log");
    }
    if arguments.network != NetworkChoice::Auto {
        command.push_str(&format!(" --network {}", live::cli_name(&arguments.network)));
    }
    command.extend(arguments.topology.command_line_flags().map(|(flag, value)| format!(" --{flag} {value}")));
    let faults: Vec<String> = arguments.faults.iter().map(live::cli_name).collect();
    let workloads: Vec<String> = arguments.workloads.iter().map(live::cli_name).collect();
    for (flag, names) in [("--faults", faults), ("--workloads", workloads)] {
        if !names.is_empty() {
            command.push_str(&format!(" {flag} {}", names.join(",")));
        }
    }
    command
}
