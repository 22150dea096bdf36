//! `seriatim chaos check`: runs the fault test workloads and checks against an existing cluster.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use chaos_tests::live::{ClientWorkload, DeploymentOptions, check_deployment};
use chaos_tests::report::{LiveReport, RunResult};
use client::Access;
use seriatim::cli::endpoints::TlsArgs;
use seriatim::cli::parsers;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use super::live::selected_or_all;
use super::results;

/// The exit code if the cluster violated a guarantee. A check that fails for any other reason exits with 1, so that the
/// two cases cannot be confused.
const EXIT_VIOLATION: u8 = 3;

/// Check that a running cluster keeps its guarantees while you inject faults
///
/// The command runs the workloads of `chaos run` against your cluster, records every response, and checks that history
/// against the log of every node. It injects no faults itself: delete pods, drain machines or cut links while it runs.
/// Press Ctrl-C once to end the workloads early and get the verdict.
///
/// The command WRITES PERMANENT TRANSACTIONS, with its own keys and assets. On a private ledger it needs an auditor's
/// certificate.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  passed
  1  could not be checked, for example because too little committed
  2  invalid command line
  3  a guarantee was violated

Example:
  seriatim chaos check --cluster staging --endpoints a:7400,b:7400,c:7400 --duration 5m")]
pub(crate) struct CheckArguments {
    /// The address of every node. Do not use a load balancer: the check compares the nodes with each other
    #[arg(long, alias = "endpoint", required = true, env = "SERIATIM_ENDPOINTS", value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parsers::parse_address)]
    endpoints: Vec<String>,
    /// The cluster's name, as confirmation that the check may write to it
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// How long the workloads run
    #[arg(long, default_value = "60s", value_parser = parse_positive_duration)]
    duration: Duration,
    /// How long to wait for unavailable nodes before and after the workloads, and for the provers to catch up
    #[arg(long, default_value = "2m", value_parser = parsers::parse_duration, value_name = "DURATION")]
    wait: Duration,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..1_000))]
    clients: u16,
    /// Limit on the average number of calls per second. The check's memory grows with the number of calls
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(150..), value_name = "CALLS")]
    rate: u32,
    /// Client workloads to run; by default all except `policies`
    #[arg(long, value_enum, value_delimiter = ',', value_name = "WORKLOAD,…")]
    workloads: Vec<ClientWorkload>,
    #[command(flatten)]
    tls: TlsArgs,
    /// Directory for the histories and the report [default: chaos/check, then chaos/check-2, and so on]
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    Some(parsers::parse_duration(text)?)
        .filter(|duration| duration.as_secs() > 0)
        .ok_or_else(|| "the duration must be at least 1s".to_owned())
}

pub(crate) async fn run(arguments: CheckArguments) -> anyhow::Result<ExitCode> {
    let json = arguments.json;
    let (report, directory) = check_cluster(arguments).await.context("could not be checked").inspect_err(|error| {
        if json {
            println!("{}", serde_json::json!({ "result": RunResult::Undecided, "error": format!("{error:#}") }));
        }
    })?;
    let publish_result = results::write_and_print(&report, &directory, json);
    match report.result() {
        RunResult::Passed => publish_result.map(|()| ExitCode::SUCCESS),
        RunResult::Undecided => publish_result.map(|()| ExitCode::FAILURE),
        RunResult::Violated => {
            publish_result.unwrap_or_else(|error| eprintln!("seriatim: {error:#}"));
            Ok(ExitCode::from(EXIT_VIOLATION))
        }
    }
}

/// Runs the workloads against the cluster and checks their history. Returns the report and the output directory.
async fn check_cluster(mut arguments: CheckArguments) -> anyhow::Result<(LiveReport, PathBuf)> {
    anyhow::ensure!(
        !arguments.workloads.contains(&ClientWorkload::Books),
        "only `chaos run` has the workload `books`: remove it"
    );
    anyhow::ensure!(
        !arguments.workloads.contains(&ClientWorkload::Policies),
        "signing policies are permanent, and would put every later restore of this ledger on hold: remove `policies` \
         from --workloads, or use `seriatim chaos run`"
    );
    let mut seen = BTreeSet::new();
    arguments.endpoints.retain(|address| seen.insert(address.clone()));
    let options = DeploymentOptions {
        access: Access { addresses: arguments.endpoints, tls: arguments.tls.identity()? },
        cluster: service::settings::trim_padding(&arguments.cluster).to_owned(),
        duration: arguments.duration,
        recovery_timeout: arguments.wait,
        calls_per_second_max: arguments.rate,
        client_count: usize::from(arguments.clients),
        workloads: selected_or_all(arguments.workloads)
            .into_iter()
            .filter(|it| !matches!(it, ClientWorkload::Policies | ClientWorkload::Books))
            .collect(),
        directory: results::output_directory(arguments.out, "check")?,
        command: std::env::args_os()
            .skip(1)
            .fold("seriatim".to_owned(), |line, word| format!("{line} {}", word.display())),
    };
    let directory = &options.directory;
    std::fs::create_dir_all(directory)
        .and_then(|()| tempfile::tempfile_in(directory))
        .with_context(|| format!("cannot write to {}. Choose another directory with --out", directory.display()))?;
    let (mut interrupts, mut terminations) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let (has_started, stopper) = (Cell::new(false), Notify::new());
    let stop = async {
        has_started.set(true);
        stopper.notified().await;
    };
    let interrupted = async {
        interrupts.recv().await;
        if has_started.get() {
            eprintln!("finishing the check: press Ctrl-C again to abort it without a verdict");
            stopper.notify_one();
            interrupts.recv().await;
        }
    };
    let report = tokio::select! {
        report = check_deployment(&options, stop, &|line| eprintln!("{line}")) => report?,
        // Abort on SIGINT or SIGTERM, and discard the recorded history without checking it.
        () = interrupted => bail!("interrupted"),
        _ = terminations.recv() => bail!("terminated by SIGTERM"),
    };
    Ok((report, options.directory))
}
