//! A prover's metrics, and the state that its tasks share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use checker::attestation::ProofStatistics;
use ledger::Head;
use seams::saturating;
use seams::sync::Mutex;

/// The number of recent batches whose attestation lag is retained.
const LAG_SAMPLES_MAX: usize = 4_096;
/// The number of recent proved heads that are retained for comparison with the nodes' heads.
const PROVED_HEADS_MAX: usize = 4_096;

/// A prover's counters since it started.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AttesterMetrics {
    /// Whether the ledger's configuration contains this prover's key.
    pub is_key_configured: bool,
    /// Whether the prover's last attempt to reach a node with a quorum failed.
    pub is_cluster_unreachable: bool,
    /// The newest batch seen on any node.
    pub newest_batch: u64,
    /// The last batch that the prover has checked.
    pub last_checked_batch: u64,
    /// The last batch covered by this prover's attestations in the ledger.
    pub last_attested_batch: u64,
    /// The number of attestations that were committed to the log.
    pub attestation_count: u64,
    /// The number of batches that were proved.
    pub proved_batch_count: u64,
    /// The number of batches whose evidence was refuted.
    pub refuted_batch_count: u64,
    /// The number of batches that could be neither proved nor refuted.
    pub inconclusive_batch_count: u64,
    /// The first batch that this prover's key attested as REFUTED, including before a restart.
    pub first_refuted_batch: Option<u64>,
    /// The first batch that this prover's key attested as INCONCLUSIVE, including before a restart.
    pub first_inconclusive_batch: Option<u64>,
    /// Cumulative counters and timings for checking batches.
    pub statistics: ProofStatistics,
    /// The number of proof patterns in the cache.
    pub cached_pattern_count: u64,
    /// The number of times that the Z3 solver was replaced with a new instance.
    pub solver_replacement_count: u64,
    /// The number of transactions in the replay's memory.
    pub replayed_transaction_count: u64,
    /// The number of unspent outputs that the replay holds.
    pub unspent_output_count: u64,
    /// The median, 99th percentile and maximum attestation lag of recent batches, in milliseconds from a batch's log
    /// time to its attestation.
    pub attestation_lag_p50_p99_max_ms: [f64; 3],
    /// The addresses of nodes that served invalid data, each with a description of the fault.
    pub faults_by_node_address: BTreeMap<String, String>,
    /// The reason why the prover cannot make progress; `None` if it is running normally.
    pub stuck_reason: Option<String>,
}

#[derive(Debug, Default)]
struct ProverStateInner {
    metrics: AttesterMetrics,
    attestation_lags_ms: VecDeque<u64>,
    proved_heads: BTreeMap<u64, Head>,
    /// The nodes that did not respond to the last request.
    unreachable_nodes: BTreeSet<String>,
}

/// The metrics, proved heads and node health, which several tasks update.
#[derive(Debug, Default)]
pub(crate) struct ProverState {
    inner: Mutex<ProverStateInner>,
}

impl ProverState {
    pub(crate) fn metrics(&self) -> AttesterMetrics {
        let inner = self.inner.lock();
        let mut lags: Vec<u64> = inner.attestation_lags_ms.iter().copied().collect();
        lags.sort_unstable();
        let percentile = |percent: usize| {
            let index = lags.len().saturating_sub(1) * percent / 100;
            // Narrow the lag to 32 bits, which is safe because it is a few hours at most.
            lags.get(index).map_or(0.0, |lag| f64::from(saturating::to_u32(*lag)))
        };
        AttesterMetrics {
            attestation_lag_p50_p99_max_ms: [percentile(50), percentile(99), percentile(100)],
            ..inner.metrics.clone()
        }
    }

    /// Whether the ledger has an attestation of this prover.
    pub(crate) fn has_attested(&self) -> bool {
        self.inner.lock().metrics.last_attested_batch > 0
    }

    /// Returns the number of the batch just before this key's first refuted or inconclusive batch, if there is one.
    pub(crate) fn batch_before_gap(&self) -> Option<u64> {
        let metrics = &self.inner.lock().metrics;
        metrics.first_refuted_batch.into_iter().chain(metrics.first_inconclusive_batch).min()?.checked_sub(1)
    }

    pub(crate) fn newest_batch(&self) -> u64 {
        self.inner.lock().metrics.newest_batch
    }

    pub(crate) fn update_metrics(&self, update: impl FnOnce(&mut AttesterMetrics)) {
        update(&mut self.inner.lock().metrics);
    }

    /// Records the head of a batch that was proved.
    pub(crate) fn record_proved_head(&self, head: Head) {
        let mut inner = self.inner.lock();
        inner.proved_heads.insert(head.batch, head);
        while inner.proved_heads.len() > PROVED_HEADS_MAX {
            inner.proved_heads.pop_first();
        }
    }

    /// The head of a batch that was proved recently.
    pub(crate) fn proved_head(&self, batch: u64) -> Option<Head> {
        self.inner.lock().proved_heads.get(&batch).copied()
    }

    /// Records the attestation lag of batches with these log times, whose attestation has just been committed.
    pub(crate) fn record_attestation_lag(&self, now_ms: u64, log_times_ms: impl Iterator<Item = u64>) {
        let mut inner = self.inner.lock();
        inner.attestation_lags_ms.extend(log_times_ms.map(|log_time| now_ms.saturating_sub(log_time)));
        while inner.attestation_lags_ms.len() > LAG_SAMPLES_MAX {
            inner.attestation_lags_ms.pop_front();
        }
    }

    /// Records that a node served invalid data. Only the first fault of each node is stored. Returns whether this was
    /// the first.
    pub(crate) fn mark_faulty(&self, node: &str, description: String) -> bool {
        let mut inner = self.inner.lock();
        let new = !inner.metrics.faults_by_node_address.contains_key(node);
        inner.metrics.faults_by_node_address.entry(node.to_owned()).or_insert(description);
        new
    }

    /// Records whether a node responded to the last request.
    pub(crate) fn record_reachability(&self, node: &str, responded: bool) {
        let mut inner = self.inner.lock();
        if responded {
            inner.unreachable_nodes.remove(node);
        } else {
            inner.unreachable_nodes.insert(node.to_owned());
        }
    }

    pub(crate) fn is_unreachable(&self, node: &str) -> bool {
        self.inner.lock().unreachable_nodes.contains(node)
    }

    pub(crate) fn is_faulty(&self, node: &str) -> bool {
        self.inner.lock().metrics.faults_by_node_address.contains_key(node)
    }
}
