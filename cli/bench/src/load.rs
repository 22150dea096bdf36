//! Runs one settlement benchmark: issues assets to the parties, warms up, and then measures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::{Access, Client, ConfigurationFault};
use ledger::{AssetType, Quantity, TransactionId};
use tokio::time::{Instant, sleep_until};

use crate::meter::Meter;
use crate::preload::preload_outputs;
use crate::processes::{self, MonitoredProcess};
use crate::report::Report;
use crate::schedule::ArrivalSchedule;
use crate::signers::{Algorithm, PartyKeys, set_policies};
use crate::sustained::SustainedThroughput;
use crate::trade::{TradeFault, TradeOptions, TradingWorkload};

/// The arrival model, which decides when settlements start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArrivalModel {
    /// Each pair of trading parties starts its next settlement as soon as its previous settlement has finished.
    ClosedLoop,
    /// Settlements start at a fixed rate, and each is assigned to an idle pair of trading parties.
    OpenLoop(ArrivalSchedule),
}

/// The options of a benchmark run.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// Whether settlements arrive in a closed loop or at a fixed rate.
    pub arrival_model: ArrivalModel,
    /// The trading parties, and the number of settlements per transaction.
    pub trade: TradeOptions,
    /// The number of client connections over which the trading pairs are spread.
    pub connection_count: usize,
    /// Whether the clients use [`client::ClientBuilder::sign_observed_head`].
    pub signs_observed_head: bool,
    /// The number of unspent outputs to create before the run.
    pub preloaded_output_count: u64,
    /// The number of signing policies to create before the run, for additional parties that do not trade.
    pub preloaded_policy_count: u64,
    /// How long the load runs before the measurement starts. The warm-up is excluded from the results.
    pub warm_up_duration: Duration,
    /// The length of the measured period, which follows the warm-up.
    pub duration: Duration,
}

/// An error that prevented a benchmark run from completing.
#[derive(Debug, thiserror::Error)]
pub enum LoadFault {
    /// The client configuration is invalid.
    #[error(transparent)]
    ClientConfiguration(#[from] ConfigurationFault),
    /// The ledger did not accept the transactions that prepare the load.
    #[error("before the load: {0}")]
    WorkloadSetup(#[from] TradeFault),
    /// A task panicked, which is a bug in the load generator.
    #[error(transparent)]
    TaskPanicked(#[from] tokio::task::JoinError),
}

/// The transactions and asset supply that a benchmark run created. The final audit checks the ledger against them.
#[derive(Debug, Default)]
pub struct LoadSummary {
    /// The transactions that were acknowledged as committed.
    pub acknowledged_transactions: Vec<TransactionId>,
    /// The supply of each asset.
    pub supply: Vec<(AssetType, Quantity)>,
}

/// Receives progress notifications during a benchmark run.
pub trait LoadObserver: Sync {
    /// Reports that `created` of `total` items have been preloaded. `item_kind` names the items, such as "outputs".
    fn on_preload_progress(&self, item_kind: &'static str, created: u64, total: u64);
    /// Reports that `pairs` pairs of parties are about to receive their initial assets.
    fn on_funding_started(&self, pairs: usize);
    /// Reports that preparation is complete and the load is starting.
    fn on_load_started(&self);
}

impl LoadOptions {
    /// Runs the load against these nodes. Fills in the whole report except the findings of an audit.
    ///
    /// # Errors
    /// If the run cannot start.
    pub async fn run(
        self,
        nodes: &Access,
        monitored: &[MonitoredProcess],
        meter: &Arc<Meter>,
        observer: &dyn LoadObserver,
        report: &mut Report,
    ) -> Result<LoadSummary, LoadFault> {
        let connect = || nodes.client().sign_observed_head(self.signs_observed_head).connect();
        let connections: Vec<Client> =
            (0..self.connection_count.max(1)).map(|_| connect()).collect::<Result<_, _>>()?;
        // Use a setup client that does not sign the observed head into its transactions. On an idle ledger, the first
        // setup batch can prune that head, which would invalidate the remaining setup transactions.
        let setup_client = if self.signs_observed_head { nodes.client().connect()? } else { connections[0].clone() };
        let mut summary = LoadSummary::default();
        if self.preloaded_output_count > 0 {
            let progress = |issued| observer.on_preload_progress("outputs", issued, self.preloaded_output_count);
            let mut preload_summary =
                preload_outputs(&setup_client, self.trade.run_id, self.preloaded_output_count, &progress).await?;
            summary.acknowledged_transactions.append(&mut preload_summary.acknowledged_transactions);
            summary.supply.push(preload_summary.supply);
        }
        if self.preloaded_policy_count > 0 {
            let keys = |number| PartyKeys::new(self.trade.run_id, &format!("idle {number}"), Some(Algorithm::Ed25519));
            let progress = |set| observer.on_preload_progress("policies", set, self.preloaded_policy_count);
            set_policies(&setup_client, (0..self.preloaded_policy_count).map(keys), &progress).await?;
        }
        observer.on_funding_started(self.trade.pair_count);
        let market = TradingWorkload::set_up(&setup_client, self.trade).await?;
        observer.on_load_started();
        let begin = Instant::now();
        let measured_from = begin + self.warm_up_duration;
        let duration = self.warm_up_duration + self.duration;
        meter.set_measured_interval(measured_from, self.duration);
        let trading_task =
            tokio::spawn(run_trading(market, connections, Arc::clone(meter), self.arrival_model, begin, duration));
        let metrics = processes::sample_resource_usage(monitored, measured_from, self.duration).await;
        let mut trading_summary = trading_task.await?;
        meter.fill_report(report, self.duration.as_secs_f64());
        report.timeline = meter.timeline();
        processes::fill_report(report, monitored, metrics);
        report.sustained = SustainedThroughput::from_report(report);
        report.unknown = trading_summary.unknown_outcome_count;
        report.problems.append(&mut trading_summary.problems);
        summary.acknowledged_transactions.append(&mut trading_summary.acknowledged_transactions);
        summary.supply.append(&mut trading_summary.supply);
        Ok(summary)
    }
}

/// Runs settlements from `begin` for `duration`, then waits for the settlements in flight.
pub async fn run_trading(
    market: TradingWorkload,
    connections: Vec<Client>,
    meter: Arc<Meter>,
    arrivals: ArrivalModel,
    begin: Instant,
    duration: Duration,
) -> crate::trade::TradingSummary {
    match arrivals {
        ArrivalModel::OpenLoop(schedule) => market.run_open_loop(&connections, meter, schedule, begin, duration).await,
        ArrivalModel::ClosedLoop => {
            let stop = Arc::new(AtomicBool::new(false));
            let trading_loop = market.run_closed_loop(&connections, meter, Arc::clone(&stop));
            let stop_timer = async {
                sleep_until(begin + duration).await;
                stop.store(true, Ordering::Relaxed);
            };
            tokio::join!(trading_loop, stop_timer).0
        }
    }
}
