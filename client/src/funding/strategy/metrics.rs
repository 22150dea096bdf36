//! Counters of a strategy's requests and transactions.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

use ledger::Rejection;
use seams::sync::Mutex;

/// A strategy's request and transaction counters since it was opened. Each request is eventually counted in `settled`
/// or `failed`. Each transaction is eventually counted in `committed` or `rejected`, unless no node accepted it or its
/// outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metrics {
    /// The number of requests that the strategy has received.
    pub requests: u64,
    /// The number of requests that succeeded.
    pub settled: u64,
    /// Requests that failed for any reason, including those whose outcome is unknown.
    pub failed: u64,
    /// The number of transactions submitted. Resending the same bytes is not counted again.
    pub transactions: u64,
    /// Transactions that committed, including maintenance transactions such as merges.
    pub committed: u64,
    /// Transactions that were sequenced and then rejected, which wastes the ledger's capacity.
    pub wasted: u64,
    /// Rejection counts by error code and name, both before and after sequencing.
    pub rejected: BTreeMap<String, u64>,
    /// The number of transactions that were rejected because another transaction spent one of this party's input
    /// positions first. They are also counted in `wasted`.
    pub lost_races: u64,
    /// The number of times that a request was retried in a new transaction, because an input was already spent or
    /// another request in its transaction failed. Each retried request is counted separately.
    pub retries: u64,
    /// Committed maintenance transactions, which carry no requests: merges, netting, splits, rebalancing and refunds of
    /// expired allocations.
    pub upkeep: u64,
    /// The number of requests that the `p99` strategy paid from its one large position instead of from its pool of
    /// smaller positions.
    pub on_remainder: u64,
    /// Transactions that were submitted and have no outcome yet.
    pub in_flight: u64,
}

/// Metrics that several tasks update.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedMetrics(Arc<Mutex<Metrics>>);

impl SharedMetrics {
    pub(super) fn lock(&self) -> MutexGuard<'_, Metrics> {
        self.0.lock()
    }

    pub(super) fn snapshot(&self) -> Metrics {
        self.lock().clone()
    }

    /// Counts a new request, and also counts it as failed if it was not `accepted`.
    pub(super) fn count_request(&self, accepted: bool) {
        let mut metrics = self.lock();
        metrics.requests += 1;
        metrics.failed += u64::from(!accepted);
    }

    pub(super) fn count_rejection(&self, rejection: &Rejection, sequenced: bool) {
        let mut metrics = self.lock();
        *metrics.rejected.entry(format!("{} {}", rejection.code(), rejection.name())).or_default() += 1;
        metrics.wasted += u64::from(sequenced);
    }
}
