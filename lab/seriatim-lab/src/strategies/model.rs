//! Predicts a strategy's performance from a cost model, and fits a cost model to measurements of a ledger.

use std::time::Duration;

use client::strategy::{CostModel, StrategyConfig};
use serde::Serialize;

use crate::linear_fit::FittedLine;
use bench::report::usize_to_f64;

/// The maximum number of settlements per transaction. The ledger's limits allow about 250, but the rest of the
/// transaction also needs room.
pub(super) const SETTLEMENTS_PER_TRANSACTION_MAX: usize = 200;

/// Transaction latencies and processing times in seconds, taken from the slow-ledger model or fitted to measurements.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct TransactionCosts {
    /// The base latency of a transaction without any settlements, in seconds.
    pub latency_fixed: f64,
    /// The latency that each settlement adds to a transaction, in seconds.
    pub latency_per_settlement: f64,
    /// The processing time of a transaction without settlements, at the ledger's full capacity.
    pub work_fixed: f64,
    /// The processing time that each settlement adds to `work_fixed`.
    pub work_per_settlement: f64,
    /// The time to apply one command transaction, in seconds, if known.
    pub command: Option<f64>,
}

impl From<CostModel> for TransactionCosts {
    fn from(model: CostModel) -> Self {
        let cpus = usize_to_f64(model.processors);
        Self {
            latency_fixed: model.latency_fixed.as_secs_f64(),
            latency_per_settlement: model.latency_per_settlement.as_secs_f64(),
            work_fixed: model.work_fixed.as_secs_f64() / cpus,
            work_per_settlement: model.work_per_settlement.as_secs_f64() / cpus,
            command: Some(model.command.as_secs_f64()),
        }
    }
}

impl TransactionCosts {
    /// Converts the costs to a [`CostModel`] for planning, with a single CPU that is as fast as the whole ledger.
    pub fn to_cost_model(&self) -> CostModel {
        // a fitted cost can be negative, and is then treated as zero
        let time = |seconds: f64| Duration::try_from_secs_f64(seconds).unwrap_or_default();
        CostModel {
            latency_fixed: time(self.latency_fixed),
            latency_per_settlement: time(self.latency_per_settlement),
            work_fixed: time(self.work_fixed),
            work_per_settlement: time(self.work_per_settlement),
            processors: 1,
            settlements_max: SETTLEMENTS_PER_TRANSACTION_MAX,
            command: time(self.command.unwrap_or_default()),
        }
    }

    /// Returns the predicted latency, in seconds, of a transaction that contains the given number of settlements.
    #[must_use]
    pub fn latency(&self, settlements: usize) -> f64 {
        self.latency_fixed + self.latency_per_settlement * usize_to_f64(settlements)
    }

    /// Returns the settlements per second when transactions of `batch` settlements run sequentially on one position.
    #[must_use]
    pub fn serial_rate(&self, batch: usize) -> f64 {
        usize_to_f64(batch) / self.latency(batch)
    }

    /// Returns the ledger's maximum settlements per second when each transaction contains `batch` proposals or `batch`
    /// settlements.
    #[must_use]
    pub fn capacity(&self, batch: usize) -> f64 {
        let settlements = usize_to_f64(batch);
        settlements / (2.0 * self.work_fixed + self.work_per_settlement * settlements)
    }

    /// Returns a strategy's predicted settlements per second with `seller_count` sellers, or `None` if the model makes
    /// no prediction.
    #[must_use]
    pub fn predicted_rate(&self, strategy: &StrategyConfig, seller_count: usize) -> Option<f64> {
        let lanes =
            |lanes: usize, batch: usize| (usize_to_f64(lanes) * self.serial_rate(batch)).min(self.capacity(batch));
        match strategy {
            StrategyConfig::Naive | StrategyConfig::Split { .. } => None,
            StrategyConfig::Serial => Some(lanes(seller_count, 1)),
            StrategyConfig::Batching { batch, .. } | StrategyConfig::PerPosition { batch, .. } => {
                Some(lanes(seller_count, *batch))
            }
            StrategyConfig::Bookkeeping { batch, .. } => Some(self.capacity(*batch)),
            StrategyConfig::Shards { target, batch, .. } | StrategyConfig::P99 { target, batch, .. } => {
                Some(lanes(seller_count.saturating_mul(*target), *batch))
            }
            StrategyConfig::Command => self.command.map(|command| 1.0 / command),
        }
    }
}

/// Fits costs to measured (batch size, rate) pairs. `serial` holds the rates of sequential batches on one position, and
/// `saturated` holds the rates with the ledger fully loaded.
#[must_use]
pub fn fit(serial: &[(usize, f64)], saturated: &[(usize, f64)]) -> Option<TransactionCosts> {
    let per_transaction = |rates: &[(usize, f64)]| {
        let point = |(batch, rate): &(usize, f64)| (usize_to_f64(*batch), usize_to_f64(*batch) / rate);
        rates.iter().map(point).collect::<Vec<_>>()
    };
    let latency = FittedLine::fit(&per_transaction(serial))?;
    let work = FittedLine::fit(&per_transaction(saturated))?;
    Some(TransactionCosts {
        latency_fixed: latency.intercept,
        latency_per_settlement: latency.slope,
        // Halve the fixed cost, because each batch takes two transactions: the proposal and the settlement.
        work_fixed: work.intercept / 2.0,
        work_per_settlement: work.slope,
        command: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW_LEDGER: CostModel = CostModel::SLOW_LEDGER;

    fn assert_near(actual: f64, expected: f64) {
        assert!((actual / expected - 1.0).abs() < 0.005, "{actual}, not {expected}");
    }

    #[test]
    fn the_slow_ledger_model_gives_the_published_figures() {
        let costs = TransactionCosts::from(SLOW_LEDGER);
        let rate = |strategy: &str, parties| {
            costs.predicted_rate(&strategy.parse().expect("a strategy"), parties).expect("the model predicts a rate")
        };
        assert_near(rate("serial", 1), 3.85);
        assert_near(rate("batching:50", 1), 66.7);
        assert_near(rate("per-position:1", 256), 490.2);
        assert_near(rate("per-position:50", 256), 12_500.0);
        assert_near(rate("bookkeeping:50", 1), 12_500.0);
        assert_near(rate("shards:100:1", 1), 384.6);
        assert_near(rate("shards:100:50", 1), 6_667.0);
        assert_near(rate("shards:128:1", 1), 490.2);
        assert_near(rate("shards:188:50", 1), 12_500.0);
        assert_near(rate("command", 1), 100.0);
    }

    #[test]
    fn fitting_recovers_the_model_that_generated_the_rates() {
        let costs = TransactionCosts::from(SLOW_LEDGER);
        let sizes = [1, 2, 5, 10, 25, 50, 100];
        let serial: Vec<_> = sizes.iter().map(|batch| (*batch, costs.serial_rate(*batch))).collect();
        let saturated: Vec<_> = sizes.iter().map(|batch| (*batch, costs.capacity(*batch))).collect();
        let fitted = fit(&serial, &saturated).expect("seven points");
        assert_near(fitted.latency_fixed, 0.25);
        assert_near(fitted.latency_per_settlement, 0.01);
        assert_near(fitted.capacity(50), 12_500.0);
        assert_near(TransactionCosts::from(fitted.to_cost_model()).capacity(50), 12_500.0);
        assert_eq!(fit(&serial[..1], &saturated), None, "a line needs more than one point");
    }
}
