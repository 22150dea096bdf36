//! `seriatim replay`: submits the transaction graph of a real Bitcoin block to the ledger.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use crate::block;
use crate::replay::{BlockReplayResult, ReplayOrder, replay};
use ::bench::audit::{ExpectedState, audit};
use ::bench::meter::Meter;
use ::bench::report::{Report, TransactionGraphStatistics};
use anyhow::Context as _;
use client::{Access, Client, Context};
use launcher::{LocalCluster, LocalClusterOptions, count_healthy_validators};

use seriatim::cli::demo::per_node_clients;
use seriatim::cli::endpoints::TlsArgs;
use seriatim::cli::{output, parsers, progress, random_run_id, view};

/// The validity period of the replayed transactions, chosen to outlast any replay.
const TRANSACTION_VALIDITY: Duration = Duration::from_secs(4 * 3_600);

/// Submit the transaction graph of a Bitcoin block to the ledger
///
/// The graph is rebuilt as transactions of this ledger and submitted twice: first in the block's order, then shuffled
/// over many clients, each transaction as soon as its inputs exist. Without --endpoints, the command starts a temporary
/// cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file holds one block in consensus serialization (raw bytes).\nKeys are derived from scripts.
Outputs of earlier blocks are issued first, because a block does not contain their
values.\n\nExamples:\n seriatim replay --block block.raw\n seriatim replay --block block.raw
--clients 64 --report replay.json"
)]
pub(crate) struct ReplayArguments {
    /// The block file
    #[arg(long)]
    block: PathBuf,
    /// Number of clients in the shuffled replay
    #[arg(long, default_value_t = 32)]
    clients: usize,
    /// Seed of the shuffle
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Nodes of a running cluster, separated by commas
    #[arg(long, alias = "endpoint", value_parser = parsers::parse_address, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: TlsArgs,
    /// Write the report of both replays as JSON to this file
    #[arg(long)]
    report: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: ReplayArguments) -> anyhow::Result<ExitCode> {
    let bytes =
        crate::replay::read_file(&arguments.block).with_context(|| format!("reading {}", arguments.block.display()))?;
    let block = block::parse(&bytes)?;
    let cluster = if arguments.endpoints.is_empty() {
        eprintln!("Starting 3 nodes and 2 validators");
        let options = LocalClusterOptions {
            node_count: 3,
            validator_count: 2,
            prover_count: 0,
            ledger_name: "replay".to_owned(),
            prefers_default_ports: false,
            directory: None,
            uses_tls: false,
        };
        Some(LocalCluster::start(&options).await?)
    } else {
        None
    };
    let access = match &cluster {
        Some(cluster) => cluster.access(),
        None => Access { addresses: arguments.endpoints.clone(), tls: arguments.tls.identity()? },
    };
    let orders = [
        ("replay in block order", ReplayOrder::Block),
        ("replay shuffled", ReplayOrder::Shuffled { client_count: arguments.clients, seed: arguments.seed }),
    ];
    let overall_meter = Arc::new(Meter::default());
    let mut runs = Vec::new();
    for (name, order) in orders {
        let report = replay_in_order(&block, name, order, &access, &overall_meter).await?;
        output::print_run_report(&report, arguments.json);
        runs.push(report);
    }
    if let Some(cluster) = cluster {
        cluster.stop().await?;
    }
    let report = overall_meter.summarize("replay", runs);
    output::emit_summary(&report, arguments.report.as_deref(), arguments.json)?;
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn replay_in_order(
    block: &bitcoin::Block,
    name: &str,
    order: ReplayOrder,
    nodes: &Access,
    overall_meter: &Arc<Meter>,
) -> anyhow::Result<Report> {
    let clients = match order {
        ReplayOrder::Block => 1,
        ReplayOrder::Shuffled { client_count: clients, .. } => clients.max(1),
    };
    let connect = || nodes.client().validity(TRANSACTION_VALIDITY).connect();
    let connections: Vec<Client> = (0..clients).map(|_| connect()).collect::<Result<_, _>>()?;
    let template = connections[0].context().await?;
    let run = random_run_id();
    let mut nonce = run;
    eprintln!("Signing the block's transactions");
    let plan = block::plan(block, run, || {
        nonce = nonce.wrapping_add(1);
        Context { nonce, ..template }
    })?;
    let meter = Arc::new(Meter::with_aggregate_meter(overall_meter));
    let display_task = tokio::spawn(view::draw_cluster_view(nodes.clone(), Arc::clone(&meter), None));
    let replayed: BlockReplayResult = replay(&connections, &plan, order, &meter).await;
    display_task.abort();
    let mut report = Report { workload: name.to_owned(), quick_build: bench::IS_DEBUG_BUILD, ..Report::default() };
    meter.fill_report(&mut report, replayed.elapsed.as_secs_f64());
    report.validators = count_healthy_validators(nodes).await;
    let shape: TransactionGraphStatistics = plan.shape.clone();
    let expected_count = shape.ledger_transactions + shape.funding_transactions;
    if replayed.committed_ids.len() != expected_count {
        let committed_count = replayed.committed_ids.len();
        report.problems.push(format!("{committed_count} of {expected_count} transactions committed"));
    }
    report.problems.extend(replayed.problems.iter().take(20).cloned());
    report.graph = Some(shape);
    let supply = [(plan.asset, plan.supply)];
    let expected = ExpectedState { acknowledged_transactions: &replayed.committed_ids, supply: &supply };
    audit(&per_node_clients(nodes)?, &expected, &progress::audit_callback(), &mut report).await;
    Ok(report)
}
