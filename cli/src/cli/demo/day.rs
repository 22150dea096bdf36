//! `seriatim demo day`: simulates a settlement day at a desk, kills the desk and the leader during the day, and then
//! reconciles the balances.

mod books;
mod desk_client;
mod plan;

use std::process::ExitCode;
use std::time::Duration;

use launcher::{LocalCluster, LocalClusterOptions};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cli::{progress, signals};
use desk_client::DeskClient;
use plan::{ASSET_DEFINITIONS, DEPOSITORY, DayPlan, FIRMS};

/// The number of instructions sent in each request.
const INSTRUCTIONS_PER_REQUEST: usize = 200;
/// The delay between starting to submit the second half of the instructions and killing the desk.
const DESK_KILL_DELAY: Duration = Duration::from_millis(300);
/// How long the desk's daily totals must stay unchanged before settlement is considered finished. The period is longer
/// than the desk takes to net queued instructions.
const DESK_IDLE_THRESHOLD: Duration = Duration::from_secs(6);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Simulate a settlement day among ten firms with limited liquidity, then serve the web UI
///
/// Both firms in each trade submit their side under their own reference. The firms start with 30 % of the funds that
/// they need for the day, and eight of them receive the rest at noon. The desk is killed in the morning and the leader
/// at noon. Finally, balances and statements are reconciled with the settled trades.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  seriatim demo day\n  seriatim demo day --trades 200 --exit --json")]
pub(super) struct DayArguments {
    /// Number of trades
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(100..=10_000))]
    trades: u16,
    /// Random seed from which the trades are generated
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Exit after the report, instead of continuing to serve the web UI
    #[arg(long)]
    exit: bool,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct DayReport {
    trades: u16,
    /// The desk's instruction totals at the end of the morning, before the firms receive their noon funding.
    morning: Value,
    evening: Value,
    faults: Vec<String>,
    /// The total number of debit and credit entries in the firms' account statements.
    movements: usize,
    /// The discrepancies that reconciliation found.
    problems: Vec<String>,
    page: String,
}

pub(super) async fn run(arguments: &DayArguments) -> anyhow::Result<ExitCode> {
    let mut stop_signal = std::pin::pin!(signals::wait_for_stop_request(false));
    let (cluster, report) = tokio::select! {
        finished = Box::pin(simulate_day(arguments)) => finished?,
        // Cancelling the demo stops and removes its cluster.
        () = &mut stop_signal => return Ok(signals::report_interrupted()),
    };
    if arguments.json {
        println!("{}", json!(report));
    } else {
        print_day_report(&report);
    }
    if !arguments.exit {
        eprintln!("\nPress Ctrl-C to stop the demo and delete its data. Open {}", report.page);
        stop_signal.await;
    }
    cluster.stop().await?;
    Ok(if report.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn simulate_day(arguments: &DayArguments) -> anyhow::Result<(LocalCluster, DayReport)> {
    eprintln!("Starting three nodes, a validator, a prover and a desk");
    let (name, directory) = ("day".to_owned(), None);
    let options = LocalClusterOptions {
        node_count: 3,
        validator_count: 1,
        prover_count: 1,
        ledger_name: name,
        prefers_default_ports: false,
        directory,
        uses_tls: false,
    };
    let mut cluster = LocalCluster::start(&options).await?;
    let local_desk = cluster.start_desk().await?;
    let (desk, plan) = (DeskClient::new(&local_desk)?, DayPlan::generate(arguments.trades, arguments.seed));
    let back_office = create_firms_and_assets(&desk).await?;
    desk.post_all("settlements", plan.funding_instructions(false)).await?;
    let business_date =
        desk.get("day").await?["date"].as_str().unwrap_or_default().parse::<desk_engine::SettlementDate>();
    let sides = plan.trade_instructions(&business_date.map_err(anyhow::Error::msg)?.plus_days(2).to_string());

    let mut faults = vec!["the desk was killed with SIGKILL while receiving instructions".to_owned()];
    let (early, late) = sides.split_at(sides.len() / 2);
    let bar = progress::new_bar("Submitting both sides of each trade, and killing the desk halfway", "instructions");
    bar.set_length(u64::from(arguments.trades) * 2);
    let send = async |sides: &[Value]| {
        for request in sides.chunks(INSTRUCTIONS_PER_REQUEST) {
            back_office.post_all("instructions", request.to_vec()).await?;
            bar.inc(u64::try_from(request.len())?);
        }
        anyhow::Ok(())
    };
    send(early).await?;
    let crash = async {
        sleep(DESK_KILL_DELAY).await;
        anyhow::Ok(cluster.restart_desk().await?)
    };
    tokio::try_join!(send(late), crash)?;
    bar.finish_and_clear();
    let morning_totals = wait_until_idle(&desk, "Morning: settling with limited funds").await?;

    let leader = cluster.leader_index().await.ok_or_else(|| anyhow::anyhow!("no leader was found to kill"))?;
    desk.post_all("settlements", plan.funding_instructions(true)).await?;
    cluster.kill_node(leader).await;
    faults.push(format!("node {} (leader) was killed with SIGKILL while trades settled", leader + 1));
    let evening_totals = wait_until_idle(&desk, "Noon: funds have arrived, and the leader is killed").await?;
    cluster.restart_node(leader)?;

    eprintln!("Reconciling balances and statements with the settled trades");
    let (movements, problems) = books::reconcile(&desk, &plan).await?;
    let (trades, page) = (arguments.trades, local_desk.web_ui_url);
    Ok((
        cluster,
        DayReport { trades, morning: morning_totals, evening: evening_totals, faults, movements, problems, page },
    ))
}

/// Creates the demo's firms and assets, and returns a desk client that uses a back-office token. Instructions are
/// submitted with this token, not the administrator's, so that the administrator may approve them in the web UI.
async fn create_firms_and_assets(desk: &DeskClient) -> anyhow::Result<DeskClient> {
    for name in FIRMS.into_iter().chain([DEPOSITORY]) {
        desk.post("parties", &json!({ "name": name })).await?;
    }
    for (symbol, name, decimals) in ASSET_DEFINITIONS {
        desk.post("assets", &json!({ "issuer": DEPOSITORY, "symbol": symbol, "name": name, "decimals": decimals }))
            .await?;
    }
    desk.post("settings", &plan::desk_settings()).await?;
    let token = desk.post("tokens", &json!({ "name": "back-office", "rights": ["see", "settle"] })).await?;
    Ok(desk.with_token(token["secret"].as_str().unwrap_or_default()))
}

/// Waits until no more instructions settle, and returns the day's totals.
async fn wait_until_idle(desk: &DeskClient, progress_label: &'static str) -> anyhow::Result<Value> {
    let (bar, mut totals, mut changed_at) =
        (progress::new_bar(progress_label, "instructions"), Value::Null, Instant::now());
    while changed_at.elapsed() < DESK_IDLE_THRESHOLD {
        sleep(POLL_PAUSE).await;
        let latest = desk.get("day").await?;
        if latest != totals || count_instructions_in_state(&latest, "settling") > 0 {
            bar.set_length(total_and_matched_counts_per_state(&latest).map(|(_, instructions, _)| instructions).sum());
            bar.set_position(count_instructions_in_state(&latest, "settled"));
            (totals, changed_at) = (latest, Instant::now());
        }
    }
    bar.finish_and_clear();
    Ok(totals)
}

/// Iterates over the desk's daily totals, yielding `(state, instruction count, matched instruction count)` for each
/// instruction state.
fn total_and_matched_counts_per_state(totals: &Value) -> impl Iterator<Item = (&str, u64, u64)> {
    totals["states"].as_array().into_iter().flatten().map(|sum| {
        let number = |field: &str| sum[field].as_u64().unwrap_or_default();
        (sum["state"].as_str().unwrap_or_default(), number("instructions"), number("matched"))
    })
}

fn count_instructions_in_state(totals: &Value, state_name: &str) -> u64 {
    total_and_matched_counts_per_state(totals)
        .filter(|(state, ..)| *state == state_name)
        .map(|(_, instructions, _)| instructions)
        .sum()
}

fn print_day_report(report: &DayReport) {
    let DayReport { trades, morning, evening, .. } = report;
    let matched = total_and_matched_counts_per_state(evening).map(|(.., matched)| matched).sum::<u64>() / 2;
    println!("\n{trades} trades among {} firms, of which {matched} have matched\n", FIRMS.len());
    println!("{:<22}{:>12}{:>12}", "instructions", "before noon", "evening");
    for (state, instructions, _) in total_and_matched_counts_per_state(evening)
        .filter(|(state, it, _)| it + count_instructions_in_state(morning, state) > 0)
    {
        println!(
            "{:<22}{:>12}{instructions:>12}",
            state.replace('_', " "),
            count_instructions_in_state(morning, state)
        );
    }
    let [early, late] = [morning, evening].map(|totals| totals["netted"]["instructions"].to_string());
    println!("{:<22}{early:>12}{late:>12}\n", "  of these by netting");
    report.faults.iter().chain(&report.problems).for_each(|line| println!("{line}"));
    if report.problems.is_empty() {
        println!("nothing has settled twice: every balance equals the firm's funding plus its settled trades");
        println!("all {} statements reconcile, with {} movements in total", FIRMS.len(), report.movements);
    }
}
