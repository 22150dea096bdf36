//! Counters of a strategy.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

use ledger::Rejection;
use seams::sync::Mutex;

/// Counts since the strategy was opened. Each request ends up in `settled` or `failed`. Each transaction ends up in
/// `committed` or `rejected`, unless no node accepted it or its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metrics {
    /// The number of requests that the strategy has received.
    pub requests: u64,
    /// The number of requests that succeeded.
    pub settled: u64,
    /// Requests that failed for any reason, including those whose outcome is unknown.
    pub failed: u64,
    /// Transactions sent. Retries with the same bytes do not count.
    pub transactions: u64,
    /// Transactions that committed, including maintenance transactions such as merges.
    pub committed: u64,
    /// Transactions that were sequenced and then rejected, which wastes the ledger's capacity.
    pub wasted: u64,
    /// Rejection counts by error code and name, both before and after sequencing.
    pub rejected: BTreeMap<String, u64>,
    /// Transactions that lost a race for a position of this party. They count as wasted, too.
    pub lost_races: u64,
    /// How many times a request was put into another transaction, after a lost race or because another request of its
    /// transaction failed. Each request of a transaction counts.
    pub retries: u64,
    /// Committed maintenance transactions, which carry no requests: merges, netting, splits, rebalancing and refunds of
    /// expired allocations.
    pub upkeep: u64,
    /// Requests that were paid from the large remainder of a p99 pool.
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

    /// Counts a request. If it is not `accepted`, it has failed at once.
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
