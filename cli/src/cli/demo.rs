//! `seriatim demo`: runs settlements, kills the leader in the middle, and proves that nothing was lost.

mod day;
mod races;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::bench::audit::{ExpectedState, audit};
use ::bench::meter::Meter;
use ::bench::proofs::{AttestationArrivalTimes, audit_proofs};
use ::bench::report::Report;
use ::bench::trade::{TradeOptions, TradingSummary, TradingWorkload, TransactionsPerSettlement};
use client::trust::{Acceptance, TrustFile};
use client::{Access, Client};
use launcher::{LocalCluster, LocalClusterOptions, count_healthy_validators};
use tokio::time::sleep;

use super::{output, parsers, progress, random_run_id, view};

/// Run a cluster under load, kill its leader, and prove that nothing was lost
///
/// The demo starts a local cluster on which many parties settle trades, while one tries to spend its coins twice.
/// Halfway through, it kills the leader with SIGKILL and later restarts it. Finally, it audits the state against every
/// node's history and verifies the provers' attestations by replaying the batches.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "\
Examples:
  seriatim demo
  seriatim demo --seconds 60 --nodes 5 --report demo.json
  # leaves the cluster running and prints its addresses
  seriatim demo --keep
  # simulates a settlement day and serves the desk's web UI
  seriatim demo day",
    args_conflicts_with_subcommands = true
)]
pub(crate) struct DemoArguments {
    #[command(subcommand)]
    command: Option<DemoCommand>,
    /// How long to run settlements, in seconds
    #[arg(long, default_value_t = 20, value_parser = parsers::seconds_parser(4..=86_400))]
    seconds: u64,
    /// Number of voting nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: u8,
    /// Number of validator processes
    #[arg(long, default_value_t = 2)]
    validators: u8,
    /// Number of prover processes
    #[arg(long, default_value_t = 1)]
    provers: u8,
    /// Pairs of parties that trade at the same time
    #[arg(long, default_value_t = 64)]
    pairs: usize,
    /// Settlements per transaction
    #[arg(long, default_value_t = 1)]
    settlements_per_tx: usize,
    /// Write the report as JSON to this file
    #[arg(long)]
    report: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    /// Leave the cluster running and print its addresses; Ctrl-C stops it
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, clap::Subcommand)]
enum DemoCommand {
    Day(day::DayArguments),
}

pub(crate) async fn run(arguments: DemoArguments) -> anyhow::Result<ExitCode> {
    if let Some(DemoCommand::Day(arguments)) = &arguments.command {
        return day::run(arguments).await;
    }
    let mut stop_signal = std::pin::pin!(super::signals::wait_for_stop_request(false));
    let (cluster, trust, report) = tokio::select! {
        finished = Box::pin(run_demo(&arguments)) => finished?,
        // Cancelling the demo stops and removes its cluster.
        () = &mut stop_signal => return Ok(super::signals::report_interrupted()),
    };
    if !arguments.json && report.has_passed() {
        println!("\nThe demo passed: no acknowledged transaction was lost, and nothing was spent twice.");
    }
    output::emit_report(&report, arguments.report.as_deref(), arguments.json)?;
    if arguments.keep {
        super::dev::print_addresses(&cluster);
        super::dev::print_verification_hint(&cluster, &trust, None);
        stop_signal.await;
    }
    cluster.stop().await?;
    if !arguments.json && report.has_passed() {
        print_next_steps();
    }
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run_demo(arguments: &DemoArguments) -> anyhow::Result<(LocalCluster, TrustFile, Report)> {
    let [nodes, validators, provers] =
        [(arguments.nodes, "node"), (arguments.validators, "validator"), (arguments.provers, "prover")]
            .map(|(count, role)| super::text::format_count(count, role));
    eprintln!("Starting a cluster with {nodes}, {validators} and {provers}");
    let options = LocalClusterOptions {
        node_count: usize::from(arguments.nodes),
        validator_count: usize::from(arguments.validators),
        prover_count: usize::from(arguments.provers),
        ledger_name: "demo".to_owned(),
        prefers_default_ports: false,
        directory: None,
        uses_tls: false,
    };
    let mut cluster = LocalCluster::start(&options).await?;
    let meter = Arc::new(Meter::default());
    let trade = TradeOptions {
        pair_count: arguments.pairs,
        transactions_per_settlement: TransactionsPerSettlement::TwoTransactions,
        settlements_per_transaction: arguments.settlements_per_tx,
        has_hot_party: false,
        policy_algorithm: None,
        run_id: random_run_id(),
    };
    let client = trading_client(&cluster)?;
    let arrivals = AttestationArrivalTimes::default();
    let attestation_watcher = tokio::spawn(arrivals.clone().record_arrivals(cluster.client()?));
    eprintln!("Issuing cash and bonds to {} parties", 2 * arguments.pairs);
    let market = TradingWorkload::set_up(&client, trade).await?;
    let mut trust = super::dev::write_trust_file(&cluster).await?;
    let duration = Duration::from_secs(arguments.seconds);
    let view_task = tokio::spawn(view::draw_cluster_view(cluster.access(), Arc::clone(&meter), Some(duration)));
    let stop = Arc::new(AtomicBool::new(false));
    let trading_future = trade_with_leader_crash(&mut cluster, market, Arc::clone(&meter), duration, &stop);
    let double_spend_future = async { Ok(races::run(&client, &stop).await) };
    let ((mut summary, faults), races) = tokio::try_join!(trading_future, double_spend_future)?;
    view_task.abort();
    match races {
        Ok(races) => races.add_to_summary(&mut summary),
        Err(fault) => summary.problems.push(format!("{fault:#}")),
    }

    let mut report =
        Report { workload: "demo".to_owned(), faults, quick_build: bench::IS_DEBUG_BUILD, ..Report::default() };
    report.validators = count_healthy_validators(&cluster.access()).await;
    meter.fill_report(&mut report, summary.elapsed.as_secs_f64());
    audit_end_state(&cluster, &summary, &mut report).await?;
    if !cluster.prover_keys().is_empty() {
        audit_proofs(
            &client,
            cluster.prover_keys(),
            None,
            &arrivals,
            progress::proof_verification_callback(),
            &mut report,
        )
        .await;
    }
    attestation_watcher.abort();
    match trust.update(&client, Acceptance::default()).await {
        Ok(update) => eprintln!(
            "No fork or rollback: the log still contains batch {}, which the trust file recorded before the crash",
            update.previous.batch
        ),
        Err(fault) => report.problems.push(format!("the check against the trust file failed: {fault}")),
    }
    Ok((cluster, trust, report))
}

/// Prints commands that the user can try after the demo, using the path with which this binary was invoked.
fn print_next_steps() {
    let binary = std::env::args().next().unwrap_or_else(|| launcher::binaries::SERIATIM_BINARY.to_owned());
    super::bench::warn_if_debug_build();
    println!("\nTry next:");
    for (command, description) in [
        ("dev --example", "run a local cluster for the quickstart"),
        ("demo day", "simulate a settlement day with matching and netting, and serve the web UI"),
        ("demo --keep", "repeat this demo and leave the cluster running"),
        ("bench load", "measure settlement throughput on this machine"),
        ("--help", "list all commands"),
    ] {
        println!("  {binary} {command:<14} {description}");
    }
}

/// Trades for `duration`. Kills the leader halfway through, and restarts it after three quarters of the time.
async fn trade_with_leader_crash(
    cluster: &mut LocalCluster,
    market: TradingWorkload,
    meter: Arc<Meter>,
    duration: Duration,
    stop: &Arc<AtomicBool>,
) -> anyhow::Result<(TradingSummary, Vec<String>)> {
    let connections: Vec<Client> =
        (0..cluster.endpoints().len()).map(|_| trading_client(cluster)).collect::<Result<_, _>>()?;
    let trading_task = tokio::spawn({
        let stop = Arc::clone(stop);
        async move { market.run_closed_loop(&connections, meter, stop).await }
    });
    let mut faults = Vec::new();
    sleep(duration / 2).await;
    let leader = cluster.leader_index().await;
    if let Some(leader) = leader {
        cluster.kill_node(leader).await;
        faults.push(format!("node {} (leader) killed with SIGKILL", leader + 1));
    }
    sleep(duration / 4).await;
    if let Some(leader) = leader {
        cluster.restart_node(leader)?;
        faults.push(format!("node {} restarted", leader + 1));
    }
    sleep(duration / 4).await;
    stop.store(true, Ordering::Relaxed);
    Ok((trading_task.await?, faults))
}

/// Audits the ledger's final state against every node's history, and adds the results to `report`.
async fn audit_end_state(cluster: &LocalCluster, summary: &TradingSummary, report: &mut Report) -> anyhow::Result<()> {
    report.unknown = summary.unknown_outcome_count;
    report.problems.extend(summary.problems.iter().cloned());
    if report.faults.len() < 2 && report.workload == "demo" {
        report.problems.push("no leader was found to kill".to_owned());
    }
    let nodes = per_node_clients(&cluster.access())?;
    let expected =
        ExpectedState { acknowledged_transactions: &summary.acknowledged_transactions, supply: &summary.supply };
    audit(&nodes, &expected, &progress::audit_callback(), report).await;
    Ok(())
}

/// Creates one client per node, each connected only to that node.
///
/// # Errors
/// If an address is invalid.
pub fn per_node_clients(nodes: &Access) -> anyhow::Result<Vec<Client>> {
    Ok(nodes.each().map(|node| node.client().connect()).collect::<Result<_, _>>()?)
}

fn trading_client(cluster: &LocalCluster) -> anyhow::Result<Client> {
    Ok(cluster.access().client().sign_observed_head(true).connect()?)
}
