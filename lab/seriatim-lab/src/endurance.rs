//! The endurance benchmark: a soak run that performs routine maintenance on a large ledger under load.

mod operations;
mod report;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use bench::load::{ArrivalModel, run_trading};
use bench::meter::Meter;
use bench::processes::{MonitoredProcess, cpu_seconds_and_resident_bytes, disk_bytes};
use bench::report::{Report, truncate_to_u64, u64_to_f64};
use bench::schedule::ArrivalSchedule;
use bench::trade::{TradeOptions, TradingSummary, TradingWorkload, TransactionsPerSettlement};
use client::Client;
use launcher::{LocalCluster, LocalClusterOptions};
use seriatim::cli::bench::load::pairs_for_rate;
use seriatim::cli::{progress, random_run_id};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use operations::{await_proofs, ledger_bytes};
use report::{EnduranceReport, ResourceSample};

/// The default offered load, as a fraction of the measured peak throughput.
const PEAK_LOAD_FRACTION: f64 = 0.5;
/// How often the settlement counter is polled to detect pauses, during which nothing settles.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the ledger is filled between two checks of its size.
const FILL_STEP_DURATION: Duration = Duration::from_secs(3);
const WARM_UP_DURATION: Duration = Duration::from_secs(3);

/// The settings of an endurance run, such as the ledger size and the duration.
#[derive(Debug, Clone)]
pub(crate) struct EndurancePlan {
    pub(crate) initial_ledger_bytes: u64,
    pub(crate) duration: Duration,
    /// The offered load in settlements per second; `None` uses `PEAK_LOAD_FRACTION` of the peak throughput.
    pub(crate) rate: Option<u32>,
}

impl EndurancePlan {
    /// Returns the history retention period that applies once pruning is enabled.
    fn history_retention(&self) -> Duration {
        (self.duration / 5).max(Duration::from_millis(ledger::entry::KEEP_HISTORY_MS_MIN))
    }

    /// Returns the interval over which latency percentiles are computed: one minute, or less in short runs.
    fn latency_period(&self) -> Duration {
        Duration::from_secs((self.duration.as_secs() / 10).min(60))
    }
}

/// Starts a cluster in a temporary directory, and connects its clients.
async fn start_cluster(plan: &EndurancePlan) -> anyhow::Result<(LocalCluster, Vec<Client>)> {
    let options = LocalClusterOptions {
        node_count: 3,
        validator_count: 1,
        prover_count: 1,
        ledger_name: "endurance".to_owned(),
        uses_tls: false,
        prefers_default_ports: false,
        directory: None,
    };
    let cluster = LocalCluster::start(&options).await?;
    let validity = (plan.history_retention() * 4 / 5).min(Duration::from_secs(120));
    let clients: Vec<Client> =
        (0..3).map(|_| cluster.access().client().validity(validity).connect()).collect::<Result<_, _>>()?;
    Ok((cluster, clients))
}

pub(crate) async fn run(plan: &EndurancePlan) -> anyhow::Result<EnduranceReport> {
    let (mut cluster, clients) = start_cluster(plan).await?;
    let mut report = EnduranceReport {
        seconds: plan.duration.as_secs(),
        period_seconds: plan.latency_period().as_secs(),
        ..Default::default()
    };

    let bar = progress::new_bar("Filling the ledger", "bytes");
    bar.set_length(plan.initial_ledger_bytes);
    while report.filled_bytes < plan.initial_ledger_bytes {
        let meter = run_closed_loop(&clients, 32, 200, FILL_STEP_DURATION).await?;
        report.filled_settlements += meter.settlement_count.load(Ordering::Relaxed);
        report.filled_bytes = ledger_bytes(&cluster, 0);
        bar.set_position(report.filled_bytes);
    }
    drop(bar);
    eprintln!("Waiting for the prover");
    await_proofs(&clients[0]).await?;
    report.rate = if let Some(rate) = plan.rate {
        rate
    } else {
        eprintln!("Measuring the peak");
        let seconds = run_closed_loop(&clients, 2_048, 1, plan.latency_period()).await?.timeline();
        let peak =
            u64_to_f64(seconds.iter().map(|second| second.settlements).sum()) / plan.latency_period().as_secs_f64();
        report.peak = Some(peak);
        await_proofs(&clients[0]).await?;
        u32::try_from(truncate_to_u64(peak * PEAK_LOAD_FRACTION))?
    };

    run_maintenance_under_load(&mut cluster, &clients, plan, &mut report).await?;
    match operations::check_final_state(&cluster).await {
        Ok(proved) => report.proved_transactions = proved,
        Err(fault) => report.problems.push(format!("at the end: {fault:#}")),
    }
    cluster.stop().await?;
    Ok(report)
}

/// Starts a load of `rate` settlements per second. Returns the [`Meter`] that records it, the time at which the warm-up
/// ends, and the load generator's task.
fn start_open_loop(
    market: TradingWorkload,
    clients: &[Client],
    rate: u32,
    duration: Duration,
) -> anyhow::Result<(Arc<Meter>, Instant, JoinHandle<TradingSummary>)> {
    let arrivals = ArrivalModel::OpenLoop(
        ArrivalSchedule::new(rate, 1).context("nothing settled while measuring peak throughput")?,
    );
    let (meter, started_at) = (Arc::new(Meter::default()), Instant::now() + WARM_UP_DURATION);
    meter.set_measured_interval(started_at, duration);
    let trading = run_trading(
        market,
        clients.to_vec(),
        Arc::clone(&meter),
        arrivals,
        Instant::now(),
        WARM_UP_DURATION + duration,
    );
    Ok((meter, started_at, tokio::spawn(trading)))
}

async fn open_market_for_rate(client: &Client, rate: u32) -> anyhow::Result<TradingWorkload> {
    open_market(client, usize::try_from(pairs_for_rate(rate, 1))?, 1).await
}

async fn open_market(
    client: &Client,
    pairs: usize,
    settlements_per_transaction: usize,
) -> anyhow::Result<TradingWorkload> {
    let options = TradeOptions {
        pair_count: pairs,
        transactions_per_settlement: TransactionsPerSettlement::TwoTransactions,
        settlements_per_transaction,
        has_hot_party: false,
        policy_algorithm: None,
        run_id: random_run_id(),
    };
    Ok(TradingWorkload::set_up(client, options).await?)
}

/// Runs a closed-loop load at the cluster's maximum rate.
async fn run_closed_loop(
    clients: &[Client],
    pairs: usize,
    per_transaction: usize,
    duration: Duration,
) -> anyhow::Result<Arc<Meter>> {
    let (market, meter) = (open_market(&clients[0], pairs, per_transaction).await?, Arc::new(Meter::default()));
    meter.set_measured_interval(Instant::now(), duration);
    let trade_result =
        run_trading(market, clients.to_vec(), Arc::clone(&meter), ArrivalModel::ClosedLoop, Instant::now(), duration)
            .await;
    match trade_result.problems.first() {
        Some(problem) => anyhow::bail!("before the load: {problem}"),
        None => Ok(meter),
    }
}

/// Runs the fixed-rate load while performing the scheduled maintenance operations.
async fn run_maintenance_under_load(
    cluster: &mut LocalCluster,
    clients: &[Client],
    plan: &EndurancePlan,
    report: &mut EnduranceReport,
) -> anyhow::Result<()> {
    let (meter, started_at, trading) =
        start_open_loop(open_market_for_rate(&clients[0], report.rate).await?, clients, report.rate, plan.duration)?;
    let end = started_at + plan.duration;
    let (processes, watched) = watch::channel(cluster.monitored_processes());
    let mut completed_operations = Vec::new();
    // Monitor the load in a separate task. Otherwise, a maintenance operation that blocks this task would be recorded
    // as a pause in settlement.
    let (observer_meter, mut observer_report) = (Arc::clone(&meter), std::mem::take(report));
    let observer = tokio::spawn(async move {
        let _until_the_end = tokio::time::timeout_at(
            end,
            monitor_pauses_and_resources(&observer_meter, &watched, started_at, &mut observer_report),
        )
        .await;
        observer_report
    });
    let maintenance_result =
        operations::run_scheduled_maintenance(cluster, plan, started_at, &processes, &mut completed_operations).await;
    *report = observer.await?;
    let (trade_result, mut totals) = (trading.await?, Report::default());
    meter.fill_report(&mut totals, plan.duration.as_secs_f64());
    report.operations = completed_operations;
    report.settlements = totals.settlements_committed;
    report.pushed_back = totals.offered.map_or(0, |offered| offered.pushed_back);
    report.settlements_by_second = meter.timeline().iter().map(|second| second.settlements).collect();
    report.latency_ms = meter.settlement_latency_per_period(usize::try_from(report.period_seconds)?);
    report.problems.extend(maintenance_result.err().map(|fault| format!("{fault:#}")));
    report.problems.extend(
        (trade_result.unknown_outcome_count > 0)
            .then(|| format!("{} outcomes stayed unknown", trade_result.unknown_outcome_count)),
    );
    report.problems.extend(trade_result.problems.into_iter().take(10));
    Ok(())
}

/// Records the longest time without a settlement, and samples the memory and disk usage of every process.
async fn monitor_pauses_and_resources(
    meter: &Meter,
    watched: &watch::Receiver<Vec<MonitoredProcess>>,
    started_at: Instant,
    report: &mut EnduranceReport,
) -> Infallible {
    let bar = progress::new_bar("Settling at a fixed rate", "seconds");
    bar.set_length(report.seconds);
    let (mut settled, mut last_settlement, mut sample_due) = (0, started_at, started_at);
    loop {
        sleep(PAUSE_POLL_INTERVAL).await;
        let (seconds, pause) = (started_at.elapsed().as_secs_f64(), last_settlement.elapsed().as_secs_f64());
        if pause > report.longest_pause_seconds {
            (report.longest_pause_seconds, report.longest_pause_at) = (pause, seconds);
        }
        let count = meter.settlement_count.load(Ordering::Relaxed);
        if std::mem::replace(&mut settled, count) < count {
            last_settlement = Instant::now().max(started_at);
        }
        if Instant::now() >= sample_due {
            sample_due += Duration::from_secs(report.period_seconds.div_ceil(20));
            bar.set_position(truncate_to_u64(seconds));
            for process in watched.borrow().iter() {
                let Some((_, memory_bytes)) = cpu_seconds_and_resident_bytes(process.pid) else { continue };
                let sample = ResourceSample {
                    seconds,
                    memory_bytes,
                    disk_bytes: process.data_directory.as_deref().map_or(0, disk_bytes),
                };
                report.resources.entry(process.name.clone()).or_default().push(sample);
            }
        }
    }
}
