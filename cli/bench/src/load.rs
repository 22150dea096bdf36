//! One measured run of settlements: issues assets to the parties, lets the load warm up, and then measures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::{Access, Client, ConfigurationFault};
use ledger::{AssetType, Quantity, TransactionId};
use tokio::time::{Instant, sleep_until};

use crate::meter::Meter;
use crate::preload::preload;
use crate::processes::{self, MonitoredProcess};
use crate::report::Report;
use crate::schedule::Schedule;
use crate::signers::{Algorithm, PartyKeys, set_policies};
use crate::sustained::SustainedThroughput;
use crate::trade::{Market, TradeFault, TradeOptions};

/// The arrival model, which decides when settlements start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrivals {
    /// Each pair starts its next settlement as soon as the last one has ended.
    ClosedLoop,
    /// Settlements start at a fixed rate. Each is done by a pair that is idle.
    OpenLoop(Schedule),
}

/// The options of a run.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// Whether settlements arrive in a closed loop or at a fixed rate.
    pub arrivals: Arrivals,
    /// The trading parties, and the number of settlements per transaction.
    pub trade: TradeOptions,
    /// The number of client connections over which the trading pairs are spread.
    pub connections: usize,
    /// Whether the clients use [`client::ClientBuilder::sign_observed_head`].
    pub signs_observed_head: bool,
    /// The number of unspent outputs to create before the run.
    pub live_outputs: u64,
    /// How many parties that do not trade get a signing policy before the run.
    pub idle_policies: u64,
    /// How long the load runs before the measurement starts. The warm-up is excluded from the results.
    pub warm_up: Duration,
    /// How long the measurement takes.
    pub duration: Duration,
}

/// Why a run could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum LoadFault {
    /// The client configuration is invalid.
    #[error(transparent)]
    Client(#[from] ConfigurationFault),
    /// The ledger did not accept the transactions that prepare the load.
    #[error("before the load: {0}")]
    Trade(#[from] TradeFault),
    /// A task panicked, which is a bug in the load generator.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The load generator's view of the end state, for the audit.
#[derive(Debug, Default)]
pub struct LoadSummary {
    /// The transactions that were acknowledged as committed.
    pub acknowledged: Vec<TransactionId>,
    /// The supply of each asset.
    pub supply: Vec<(AssetType, Quantity)>,
}

/// Receives progress notifications during a benchmark run.
pub trait LoadObserver: Sync {
    /// Reports that `created` of `total` items have been preloaded. `item_kind` names the items, such as "outputs".
    fn preloaded(&self, what: &'static str, done: u64, of: u64);
    /// Reports that `pairs` pairs of parties are about to receive their initial assets.
    fn endowing(&self, pairs: usize);
    /// Reports that preparation is complete and the load is starting.
    fn begun(&self);
}

impl LoadOptions {
    /// Runs the load against these nodes. Fills in the whole report except the findings of an audit.
    ///
    /// # Errors
    /// If the run cannot start.
    pub async fn run(
        self,
        nodes: &Access,
        watched: &[MonitoredProcess],
        meter: &Arc<Meter>,
        observer: &dyn LoadObserver,
        report: &mut Report,
    ) -> Result<LoadSummary, LoadFault> {
        let connect = || nodes.client().sign_observed_head(self.signs_observed_head).connect();
        let connections: Vec<Client> = (0..self.connections.max(1)).map(|_| connect()).collect::<Result<_, _>>()?;
        // On an idle ledger, the first setup batch can prune the head that the remaining setup transactions would sign.
        let preparing = if self.signs_observed_head { nodes.client().connect()? } else { connections[0].clone() };
        let mut done = LoadSummary::default();
        if self.live_outputs > 0 {
            let progress = |issued| observer.preloaded("outputs", issued, self.live_outputs);
            let mut preloaded = preload(&preparing, self.trade.run, self.live_outputs, &progress).await?;
            done.acknowledged.append(&mut preloaded.acknowledged);
            done.supply.push(preloaded.supply);
        }
        if self.idle_policies > 0 {
            let keys = |number| PartyKeys::new(self.trade.run, &format!("idle {number}"), Some(Algorithm::Ed25519));
            let progress = |set| observer.preloaded("policies", set, self.idle_policies);
            set_policies(&preparing, (0..self.idle_policies).map(keys), &progress).await?;
        }
        observer.endowing(self.trade.pairs);
        let market = Market::open(&preparing, self.trade).await?;
        observer.begun();
        let begin = Instant::now();
        let measured_from = begin + self.warm_up;
        let length = self.warm_up + self.duration;
        meter.measure(measured_from, self.duration);
        let trading = tokio::spawn(trade(market, connections, Arc::clone(meter), self.arrivals, begin, length));
        let metrics = processes::sample(watched, measured_from, self.duration).await;
        let mut traded = trading.await?;
        meter.fill(report, self.duration.as_secs_f64());
        report.timeline = meter.seconds();
        processes::fill(report, watched, metrics);
        report.sustained = SustainedThroughput::of(report);
        report.unknown = traded.unknown;
        report.problems.append(&mut traded.problems);
        done.acknowledged.append(&mut traded.acknowledged);
        done.supply.append(&mut traded.supply);
        Ok(done)
    }
}

/// Runs settlements from `begin` for `duration`, then waits for the settlements in flight.
pub async fn trade(
    market: Market,
    connections: Vec<Client>,
    meter: Arc<Meter>,
    arrivals: Arrivals,
    begin: Instant,
    length: Duration,
) -> crate::trade::TradingSummary {
    match arrivals {
        Arrivals::OpenLoop(schedule) => market.trade_at(&connections, meter, schedule, begin, length).await,
        Arrivals::ClosedLoop => {
            let stop = Arc::new(AtomicBool::new(false));
            let trading = market.trade(&connections, meter, Arc::clone(&stop));
            let stopping = async {
                sleep_until(begin + length).await;
                stop.store(true, Ordering::Relaxed);
            };
            tokio::join!(trading, stopping).0
        }
    }
}
