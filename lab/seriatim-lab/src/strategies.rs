//! Benchmarks the client's contention strategies in two modes. Calibrated mode checks that they match the predictions
//! of the slow-ledger cost model, on a cluster that follows the model. Native mode measures them on a cluster at full
//! speed, as users would run it.
//!
//! ```text
//! Scenario ─► Participants (with assets) ─► load ─► ScenarioResult ─► FigureRow (model and measured) ─► StrategiesReport
//! ```
//! A settlement consists of two transactions. The buyer's proposal locks its cash, and then the seller (the "hot
//! party", whose position is contended) accepts and settles. The buyer uses the bookkeeping strategy under a grant, so
//! that proposals never limit throughput.

pub mod sizes;
pub mod testbed;
pub mod participants;
pub mod load;
pub mod model;
pub mod report;
mod burst;
pub mod calibrated;
pub mod native;

use std::time::Duration;

use client::strategy::StrategyConfig;

use sizes::SizeDistribution;

/// The workload and the contention strategy of one benchmark run.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The scenario's name in reports.
    pub name: String,
    /// The strategy under test.
    pub strategy: StrategyConfig,
    /// The number of sellers that share the load, each with one contended position and its own strategy instance.
    pub seller_count: usize,
    /// Number of proposals per transaction.
    pub proposals_per_transaction: usize,
    /// How settlement requests arrive over time.
    pub arrival_pattern: ArrivalPattern,
    /// The quantity of stock that each settlement sells.
    pub size_distribution: SizeDistribution,
}

/// How settlement requests arrive over time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ArrivalPattern {
    /// All requests arrive at once. Their proposals are committed in advance.
    Burst {
        /// Number of requests.
        count: usize,
    },
    /// A closed loop with a fixed number of requests in flight. A new request starts when an earlier one has been
    /// proposed and settled.
    ClosedLoop {
        /// Number of requests in flight.
        in_flight_count: usize,
        /// How long the load runs before the measurement starts.
        warm_up: Duration,
        /// Duration of the measurement.
        duration: Duration,
    },
    /// An open loop: requests arrive at a fixed rate, regardless of responses.
    OpenLoop {
        /// Settlements per second.
        rate: u32,
        /// How long the load runs before the measurement starts.
        warm_up: Duration,
        /// Duration of the measurement.
        duration: Duration,
    },
}

impl Scenario {
    /// Creates a scenario in which a single seller sells one unit per settlement. Proposals use the strategy's batch
    /// size.
    #[must_use]
    pub fn new(name: impl Into<String>, strategy: StrategyConfig, load: ArrivalPattern) -> Self {
        let proposals_per_transaction = batch_size(&strategy);
        Self {
            name: name.into(),
            strategy,
            seller_count: 1,
            proposals_per_transaction,
            arrival_pattern: load,
            size_distribution: SizeDistribution::One,
        }
    }

    /// Sets the number of sellers that share the load.
    #[must_use]
    pub fn with_seller_count(self, seller_count: usize) -> Self {
        Self { seller_count, ..self }
    }

    /// Sets the distribution of the quantities sold.
    #[must_use]
    pub fn with_size_distribution(self, sizes: SizeDistribution) -> Self {
        Self { size_distribution: sizes, ..self }
    }

    /// Sets the number of proposals per transaction.
    #[must_use]
    pub fn with_proposals_per_transaction(self, proposals_per_transaction: usize) -> Self {
        Self { proposals_per_transaction, ..self }
    }
}

/// Number of requests that a strategy puts into one transaction.
#[must_use]
pub const fn batch_size(strategy: &StrategyConfig) -> usize {
    match strategy {
        StrategyConfig::Batching { batch, .. }
        | StrategyConfig::PerPosition { batch, .. }
        | StrategyConfig::Bookkeeping { batch, .. }
        | StrategyConfig::Shards { batch, .. }
        | StrategyConfig::P99 { batch, .. } => *batch,
        StrategyConfig::Naive | StrategyConfig::Serial | StrategyConfig::Split { .. } | StrategyConfig::Command => 1,
    }
}
