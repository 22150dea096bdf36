//! `seriatim dev`: runs a cluster on this machine, to develop against.

mod example;

use std::io::{ErrorKind, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::bench::meter::Meter;
use ::bench::proofs::{AttestationArrivalTimes, audit_proofs};
use ::bench::report::Report;
use ::bench::trade::{TradeOptions, TradingWorkload, TransactionsPerSettlement};
use anyhow::{Context as _, anyhow};
use checker::{Replay, ReplayCheckpoint};
use client::Client;
use client::trust::{Trust, TrustFile};
use launcher::{LocalCluster, LocalClusterFault, LocalClusterOptions, LocalDesk, Topology};
use ledger::Party;
use proto::ProblemKind;
use seams::shell;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

use super::endpoints::{LOCAL_NODES, WAIT_MESSAGE_DELAY};
use super::http::{ServerTrust, get};
use super::signals::EXIT_INTERRUPTED;
use super::trust::TRUST_FILE;
use super::{progress, random_run_id, view};

/// How long the desk or a prover may take to catch up with an existing ledger.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `seriatim dev` waits for a leader before it verifies the proofs at shutdown. The timeout allows for several
/// elections.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Run a local cluster for development
///
/// Starts nodes, validators, provers and a desk as child processes, and shows a live view of the cluster. The cluster
/// uses ports from 7401 upwards if they are free, and other commands connect to those ports by default. The last line
/// of output is the URL of the desk's web UI. Press Ctrl-C to stop the cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  seriatim dev
  seriatim dev --example                      # with Alice, Bob and their assets
  seriatim dev --nodes 5 --data-dir ./ledger  # keeps the data between runs
  seriatim dev --tls                          # with certificates for every role
  seriatim dev --private                      # with a private ledger
  seriatim dev --governors                    # with two governors, who sign every change
  seriatim dev --rtt 70ms                     # across three emulated sites
  seriatim dev --pairs 32                     # with continuous settlements")]
pub(crate) struct DevArguments {
    /// Number of voting nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// Number of validator processes
    #[arg(long, default_value_t = 2)]
    validators: u8,
    /// Number of prover processes
    #[arg(long, default_value_t = 1)]
    provers: u8,
    /// The ledger's name
    #[arg(long, default_value = "dev")]
    cluster: String,
    /// Directory for data and logs [default: a temporary directory]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Create the example parties from the manual: Alice, who holds USD, and Bob, who holds BOND. Their keys are saved
    /// in data/desk/keys, the default key directory of `seriatim desk`
    #[arg(long, conflicts_with = "cluster")]
    example: bool,
    /// Pairs of parties that settle with each other continuously
    #[arg(long, default_value_t = 0)]
    pairs: usize,
    /// Enable TLS with a generated CA, and print the options that other commands need to connect
    #[arg(long)]
    tls: bool,
    /// Make the ledger private, so that a party can read only the data that involves it. Implies --tls
    #[arg(long)]
    private: bool,
    /// Appoint two governors and require two validator certificates, so that one stolen key cannot move other parties'
    /// funds. The governors' keys are written to the cluster's directory
    #[arg(long)]
    governors: bool,
    #[command(flatten)]
    topology: Topology,
    /// Print the addresses as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: DevArguments) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        !arguments.governors || arguments.validators > 0,
        "--governors requires two validator certificates, but a node provides only one: set --validators to 1 or \
         more"
    );
    let is_temporary = arguments.data_dir.is_none();
    let options = LocalClusterOptions {
        node_count: usize::from(arguments.nodes),
        validator_count: usize::from(arguments.validators),
        prover_count: usize::from(arguments.provers),
        ledger_name: arguments.cluster,
        prefers_default_ports: true,
        directory: arguments.data_dir,
        uses_tls: arguments.tls || arguments.private,
    };
    if let Some(rtt) = arguments.topology.rtt_max_ms() {
        eprintln!(
            "Starting across emulated sites, up to {rtt} ms apart, which takes longer. Clients and node 1, the preferred leader, are at site 1."
        );
    }
    // Listen for signals before starting the cluster, because the user may interrupt the start-up too.
    let mut stop_signal = tokio::spawn(super::signals::wait_for_stop_request(false));
    let mut cluster = tokio::select! {
        started = LocalCluster::start_across_sites(&options, &arguments.topology) => started.map_err(explain_start_failure)?,
        _signal = &mut stop_signal => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
    };
    // Obtain an auditor's TLS flags if privacy was requested, or if the ledger is already private from an earlier run
    // in the same data directory.
    let auditor = match arguments.private || (options.uses_tls && cluster.client()?.is_private().await?) {
        true => Some(cluster.make_private().await?),
        false => None,
    };
    if arguments.governors {
        tokio::select! {
            governed = cluster.enable_governance() => governed?,
            _signal = &mut stop_signal => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
        }
    }
    let node_keys = node_keys(&cluster).await?;
    let trust = write_trust_file(&cluster).await?;
    let keys = arguments.example.then(|| example::prepare_keys(&cluster)).transpose()?;
    let _trust_file_lock = arguments.example.then(|| example::copy_trust_file(&trust)).transpose()?;
    // A desk that fails to start is not fatal, because the cluster is useful without a desk.
    let desk = cluster.start_desk_with_key_directory(keys.as_deref()).await;
    let desk =
        desk.inspect_err(|fault| eprintln!("The web UI is unavailable because the desk did not start: {fault}")).ok();
    tokio::select! {
        () = wait_for_desk_and_provers(&cluster, desk.as_ref()) => {}
        _signal = &mut stop_signal => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
    }
    if arguments.example {
        tokio::select! {
            added = example::create_parties(&cluster, desk.as_ref()) => added.context("cannot create the example parties")?,
            _signal = &mut stop_signal => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
        }
    }
    let mut footer = String::new();
    if arguments.json {
        let mut addresses = addresses_json(&cluster, &node_keys, &trust, desk.as_ref());
        addresses["auditor_tls_flags"] = auditor.into();
        println!("{addresses}");
    } else {
        match is_temporary {
            true => {
                println!("The cluster is running. Ctrl-C stops it and deletes its data, unless you pass --data-dir.")
            }
            false => println!("The cluster is running. Ctrl-C stops it."),
        }
        if arguments.example {
            println!("Alice has USD and Bob has BOND. Their keys are in {}.", example::KEY_DIRECTORY);
        }
        println!();
        print_addresses(&cluster);
        print_endpoint_advice(&cluster);
        print_verification_hint(&cluster, &trust, auditor);
        if let Some(desk) = &desk {
            footer = format!("open {}\n", desk.web_ui_url);
        }
        // Without a terminal, print the web UI's URL now. In a terminal, the cluster view draws the URL as its last
        // line.
        if !(std::io::stdout().is_terminal() && std::io::stderr().is_terminal()) {
            print!("{}", std::mem::take(&mut footer));
        }
    }
    let meter = Arc::new(Meter::default());
    let stop = Arc::new(AtomicBool::new(false));
    let trading_task = if arguments.pairs > 0 {
        let client = cluster.client()?;
        let trade = TradeOptions {
            pair_count: arguments.pairs,
            transactions_per_settlement: TransactionsPerSettlement::TwoTransactions,
            settlements_per_transaction: 1,
            has_hot_party: false,
            policy_algorithm: None,
            run_id: random_run_id(),
        };
        let market = tokio::select! {
            market = TradingWorkload::set_up(&client, trade) => market?,
            _signal = &mut stop_signal => {
                eprintln!("Stopping");
                cluster.stop().await?;
                return Ok(ExitCode::SUCCESS);
            }
        };
        let (meter, stop) = (Arc::clone(&meter), Arc::clone(&stop));
        Some(tokio::spawn(async move { market.run_closed_loop(&[client], meter, stop).await }))
    } else {
        None
    };
    let view_task = tokio::spawn(view::draw_cluster_view_with_footer(footer, cluster.access(), meter, None));
    stop_signal.await?;
    view_task.abort();
    eprintln!("Stopping");
    stop.store(true, Ordering::Relaxed);
    if let Some(trading_task) = trading_task {
        let summary = trading_task.await?;
        summary.problems.iter().for_each(|problem| eprintln!("{problem}"));
    }
    let verification = verify_proofs(&cluster).await;
    cluster.stop().await?;
    verification?;
    Ok(ExitCode::SUCCESS)
}

/// Replaces a node's own remedy for a lost disk, which needs a cluster that keeps running.
fn explain_start_failure(fault: LocalClusterFault) -> anyhow::Error {
    if let LocalClusterFault::ProcessExited { name, log_tail, .. } = &fault
        && log_tail.contains("its disk was lost")
    {
        return anyhow!(
            "the data of {name} is missing, and `seriatim dev` cannot replace a node. Put the data back, or start a \
             new ledger with another --data-dir. To keep this ledger, run the other nodes with `seriatim node`, and \
             follow docs/runbooks/members.md"
        );
    }
    fault.into()
}

/// Waits until the desk and the provers are ready, because scripts use the addresses as soon as they are printed. A
/// process that does not become ready only causes a warning, because the nodes are still useful.
async fn wait_for_desk_and_provers(cluster: &LocalCluster, desk: Option<&LocalDesk>) {
    let access = cluster.access();
    let trust = access.tls.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let provers = cluster.prover_endpoints().into_iter().map(|address| ("prover", address));
    for (role, address) in provers.chain(desk.map(|desk| ("desk", desk.http_address.clone()))) {
        if let Err(fault) = wait_until_ready(trust, role, &address).await {
            eprintln!("WARNING: the {role} is not ready ({fault}). See its log in {}", cluster.directory().display());
        }
    }
}

/// Polls a process's readiness probe until it succeeds. Failed connections, which can occur on a busy machine, are
/// retried as long as the process is still listening.
async fn wait_until_ready(trust: ServerTrust<'_>, role: &str, address: &str) -> anyhow::Result<()> {
    let (started, mut has_reported) = (Instant::now(), false);
    loop {
        let response = timeout_at(started + READY_TIMEOUT, get(trust, address, "/health/ready")).await;
        let reason = match response.context("it did not respond")? {
            Ok((status, _)) if status.is_success() => return Ok(()),
            Ok((_, reason)) => String::from_utf8_lossy(&reason).into_owned(),
            Err(fault) if is_connection_refused(address).await => return Err(fault.context("it has exited")),
            Err(fault) => format!("{fault:#}"),
        };
        anyhow::ensure!(started.elapsed() + READY_POLL_INTERVAL < READY_TIMEOUT, reason);
        if started.elapsed() >= WAIT_MESSAGE_DELAY && !has_reported {
            eprintln!("waiting for the {role} at {address}: {reason}");
            has_reported = true;
        }
        sleep(READY_POLL_INTERVAL).await;
    }
}

async fn is_connection_refused(address: &str) -> bool {
    TcpStream::connect(address).await.is_err_and(|fault| fault.kind() == ErrorKind::ConnectionRefused)
}

/// Verifies the provers' attestations by replaying the ledger's batches.
async fn verify_proofs(cluster: &LocalCluster) -> anyhow::Result<()> {
    if cluster.prover_keys().is_empty() {
        return Ok(());
    }

    let mut report = Report::default();
    let client = cluster.client()?;
    let read = tokio::time::timeout(LEADER_ELECTION_TIMEOUT, client.position(client::Consistency::Linearizable)).await;
    read.context("the proofs were not verified, because no majority of the nodes responds")??;
    let start = starting_checkpoint(cluster, &client).await?;
    if let Some(start) = &start {
        let first_batch = start.frontier().batch + 1;
        eprintln!(
            "The ledger has pruned its first batches: verifying from batch {first_batch} on, starting from a prover \
             checkpoint"
        );
    }
    audit_proofs(
        &client,
        cluster.prover_keys(),
        start,
        &AttestationArrivalTimes::default(),
        progress::proof_verification_callback(),
        &mut report,
    )
    .await;
    if let Some(proofs) = &report.proofs {
        eprintln!(
            "Verified the attestations of {} with {}",
            super::text::format_count(proofs.attested_batches, "batch"),
            super::text::format_count(proofs.attested_transactions, "transaction")
        );
    }
    anyhow::ensure!(report.problems.is_empty(), "some proofs are missing or wrong: {}", report.problems.join("; "));
    Ok(())
}

/// Returns the newest prover checkpoint from which verification can start. Returns `None` if no batch has been pruned,
/// so that no checkpoint is needed.
async fn starting_checkpoint(cluster: &LocalCluster, client: &Client) -> anyhow::Result<Option<Replay>> {
    let earliest = match client.evidence(1).await {
        Err(problem) if problem.kind == ProblemKind::PositionUnavailable => problem.earliest_batch.unwrap_or_default(),
        Ok(_) | Err(_) => return Ok(None),
    };
    let identity = client.cluster().await?.identity;
    let access = cluster.access();
    let trust = access.tls.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let mut newest: Option<Replay> = None;
    for address in cluster.prover_endpoints() {
        let (status, bytes) = get(trust, &address, "/v1/replay-copy").await?;
        if status.is_success() {
            let replay = ReplayCheckpoint::from_bytes(&bytes)?.restore(identity.cluster, client.nonce())?;
            newest = newest.filter(|newest| newest.frontier().batch >= replay.frontier().batch).or(Some(replay));
        }
    }
    let usable_checkpoint = newest.filter(|newest| newest.frontier().batch + 1 >= earliest);
    usable_checkpoint.map(Some).context(
        "nothing was verified, because the ledger has pruned its first batches and no prover has a recent enough \
         checkpoint",
    )
}

/// Fetches the voting nodes' public keys, which offline verification needs to check signed heads.
async fn node_keys(cluster: &LocalCluster) -> anyhow::Result<Vec<Party>> {
    let members = cluster.client()?.fetch_cluster().await?.members;
    Ok(members.into_iter().filter(|member| member.voter).filter_map(|member| member.key).collect())
}

/// Explains how to connect other commands to this cluster if the default ports were taken.
fn print_endpoint_advice(cluster: &LocalCluster) {
    let endpoints = cluster.endpoints();
    if !endpoints.iter().any(|endpoint| LOCAL_NODES.contains(&endpoint.as_str())) {
        println!(
            "the default ports are in use. To connect other commands to this cluster, run: export \
             SERIATIM_ENDPOINTS={}",
            endpoints.join(",")
        );
    }
}

/// Writes a new trust file into the cluster's directory. Replacing an existing file is safe, because this process
/// started the nodes and can trust their keys.
pub(super) async fn write_trust_file(cluster: &LocalCluster) -> anyhow::Result<TrustFile> {
    let trust = Trust::fetch(&cluster.client()?, None).await.context("creating the trust file")?;
    let path = cluster.directory().join(TRUST_FILE);
    seams::files::remove(&path).with_context(|| path.display().to_string())?;
    Ok(TrustFile::create(path, trust)?)
}

/// Prints the trust file's path and a sample `verify` command. On a private ledger, `auditor` holds the TLS flags of an
/// auditor's certificate.
pub(super) fn print_verification_hint(cluster: &LocalCluster, file: &TrustFile, auditor: Option<String>) {
    let path = shell::quote_path(file.path());
    println!(
        "trust file with fingerprint {}. To use it with `verify`: export SERIATIM_TRUST={path}",
        file.trust().fingerprint()
    );
    println!(
        "try: seriatim verify ledger --trust {path} --endpoint {}{}",
        cluster.endpoints().join(","),
        auditor
            .or(cluster.operator_and_client_tls_flags().map(|(_, trust_only)| trust_only))
            .map(|flags| format!(" {flags}"))
            .unwrap_or_default()
    );
}

/// Prints the addresses of all processes.
pub(crate) fn print_addresses(cluster: &LocalCluster) {
    let tls = cluster.operator_and_client_tls_flags();
    let scheme = if tls.is_some() { "https" } else { "http" };
    for ((grpc, http), node) in cluster.endpoints().iter().zip(cluster.http_endpoints()).zip(1..) {
        let process = cluster.node_process_ids().find(|(id, _)| *id == node).map(|(_, id)| format!("   process {id}"));
        println!("node {node}       gRPC {grpc}   HTTP {scheme}://{http}{}", process.unwrap_or_default());
    }
    for (address, validator) in cluster.validator_endpoints().iter().zip(1..) {
        println!("validator {validator}  gRPC {address}");
    }
    for ((address, key), prover) in cluster.prover_endpoints().iter().zip(cluster.prover_keys()).zip(1..) {
        println!("prover {prover}     HTTP {scheme}://{address}   key {key}");
    }
    for (file, governor) in governor_key_files(cluster).iter().zip(1..) {
        println!("governor {governor}   key file {}", file.display());
    }
    println!("\ndata and logs in {}", cluster.directory().display());
    println!(
        "API documentation at {scheme}://{}/docs/",
        cluster.http_endpoints().first().map_or("", String::as_str)
    );
    let operator_flags = tls.as_ref().map(|(operator, _)| format!(" {operator}")).unwrap_or_default();
    println!("try: seriatim admin status --endpoint {}{operator_flags}", cluster.endpoints().join(" --endpoint "));
    if let Some((_, trust_only)) = tls {
        println!(
            "TLS is enabled: clients need {trust_only}, and may present client.crt from the same directory. \
             Browsers must trust the same CA"
        );
    }
}

fn governor_key_files(cluster: &LocalCluster) -> Vec<PathBuf> {
    cluster.governor_key_files().into_iter().filter(|file| file.exists()).collect()
}

fn addresses_json(
    cluster: &LocalCluster,
    node_keys: &[Party],
    trust: &TrustFile,
    desk: Option<&LocalDesk>,
) -> serde_json::Value {
    json!({
        "endpoints": cluster.endpoints(),
        "http_endpoints": cluster.http_endpoints(),
        "node_keys": node_keys.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "validators": cluster.validator_endpoints(),
        "validator_http_endpoints": cluster.validator_http_endpoints(),
        "provers": cluster.prover_endpoints(),
        "prover_keys": cluster.prover_keys().iter().map(ToString::to_string).collect::<Vec<_>>(),
        "governor_key_files": governor_key_files(cluster),
        "trust_file": trust.path(),
        "fingerprint": trust.trust().fingerprint().to_string(),
        "page": desk.map(|desk| &desk.web_ui_url),
        "desk": desk.map(|desk| &desk.http_address),
        "desk_token_file": desk.map(|desk| &desk.token_file),
        "directory": cluster.directory(),
        "tls_flags": cluster.operator_and_client_tls_flags().map(|(operator, _)| operator),
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn readiness_polling_retries_failed_connections_while_the_process_is_listening() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let server = async move {
            for status in [None, Some(503), Some(200)] {
                let mut connection = loop {
                    let (mut connection, _) = listener.accept().await?;
                    if connection.read(&mut [0; 1_024]).await? > 0 {
                        break connection;
                    }
                };
                if let Some(status) = status {
                    connection.write_all(format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n").as_bytes()).await?;
                }
            }
            anyhow::Ok(())
        };
        tokio::try_join!(wait_until_ready(ServerTrust::Plaintext, "prover", &address), server)?;
        let exited = wait_until_ready(ServerTrust::Plaintext, "prover", "127.0.0.1:1").await;
        assert!(exited.is_err_and(|fault| fault.to_string() == "it has exited"));
        Ok(())
    }
}
