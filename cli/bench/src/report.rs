//! The report format of the demo, benchmark and replay commands. A report covers the workload, its performance, and the
//! audit of the final state.

use std::collections::BTreeMap;

use seams::saturating;
use serde::Serialize;

use crate::stages::MinuteStageTimes;
use crate::sustained::SustainedThroughput;

/// Percentiles of a latency, in milliseconds unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct LatencyPercentiles {
    /// The median latency.
    pub p50: f64,
    /// The 95th percentile latency.
    pub p95: f64,
    /// The 99th percentile latency.
    pub p99: f64,
    /// The longest single measurement.
    pub max: f64,
}

/// The load that an open-loop workload attempted to start during the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct OfferedLoad {
    /// The number of settlements that were scheduled to start.
    pub settlements: u64,
    /// The scheduled rate, in settlements per second.
    pub settlements_per_second: f64,
    /// The number of scheduled settlements that could not start, because no pair of parties became idle in time or no
    /// node accepted the first transaction.
    pub pushed_back: u64,
}

/// The metrics of one second of a run. Counts and latencies cover operations that completed in that second, and the
/// offered load covers settlements that were scheduled in it.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct PerSecondMetrics {
    /// The number of settlements that committed in this second.
    pub settlements: u64,
    /// The number of transactions that committed in this second.
    pub transactions: u64,
    /// The number of transactions that no node accepted in this second.
    pub refused: u64,
    /// The number of settlements scheduled for this second, which is zero in a closed loop.
    pub offered: u64,
    /// The number of scheduled settlements that could not start.
    pub pushed_back: u64,
    /// The latency percentiles of the settlements that completed in this second, in milliseconds.
    pub settlement_latency_ms: LatencyPercentiles,
    /// The latency percentiles of the transactions that completed in this second, in milliseconds.
    pub transaction_latency_ms: LatencyPercentiles,
}

/// The resources that the processes used during the measurement.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ResourceUsage {
    /// CPU time by process, in seconds.
    pub cpu_seconds: BTreeMap<String, f64>,
    /// CPU time of all processes of a role, in microseconds per committed transaction.
    pub cpu_micros_per_transaction: BTreeMap<String, f64>,
    /// Largest resident memory by process, in bytes.
    pub rss_peak_bytes: BTreeMap<String, u64>,
    /// Disk space of each node's data directory at the end, in bytes.
    pub disk_bytes: BTreeMap<String, u64>,
}

/// The CPU and memory samples of one process.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProcessMetrics {
    /// The name by which reports list the process.
    pub name: String,
    /// The process's role, such as `nodes` or `validators`. Measurements are summed per role.
    pub role: String,
    /// Resource usage samples, taken once a second.
    pub samples: Vec<ProcessSample>,
}

/// The resource usage of a process at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct ProcessSample {
    /// Time since the measurement started, in seconds.
    pub seconds: f64,
    /// CPU time since the measurement started, in seconds. One fully busy core adds 1 per second.
    pub cpu_seconds: f64,
    /// Resident memory, in bytes.
    pub rss_bytes: u64,
}

/// The provers' metrics for a run. The JSON keys are stable.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct ProofMetrics {
    /// The number of batches that the required number of provers attested. Each batch was verified against its
    /// evidence.
    pub attested_batches: u64,
    /// The number of transactions in the attested batches.
    pub attested_transactions: u64,
    /// The number of attestations with the verdict "refuted".
    pub refuted: u64,
    /// The number of attestations with the verdict "inconclusive".
    pub inconclusive: u64,
    /// Milliseconds from a batch's log time to the arrival of its attestation.
    pub attestation_lag_ms: LatencyPercentiles,
    /// The number of newer batches that the ledger had applied by the time a batch's attestation arrived.
    pub attestation_lag_batches: LatencyPercentiles,
    /// The number of proof cache hits: proof obligations whose structure (pattern) had already been proved.
    pub pattern_hits: u64,
    /// The number of proof cache misses: proof obligations whose structure (pattern) had to be proved for the first
    /// time.
    pub pattern_misses: u64,
    /// Transactions proved per second of prover working time, which is the maximum throughput of one prover.
    pub proved_transactions_per_second: f64,
}

/// Statistics of the transaction dependency graph of a replayed Bitcoin block.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct TransactionGraphStatistics {
    /// The number of transactions in the Bitcoin block, including the coinbase.
    pub transactions: usize,
    /// The number of inputs of the block's transactions, excluding the coinbase.
    pub inputs: usize,
    /// The number of outputs that the block's transactions create.
    pub outputs: usize,
    /// The number of inputs that spend an output created in the same Bitcoin block.
    pub in_block_spends: usize,
    /// The depth of the dependency graph: the number of transactions in the block's longest chain of spends.
    pub depth: usize,
    /// The width of the dependency graph: the largest number of transactions on one level, all of which can run in
    /// parallel.
    pub width: usize,
    /// The number of zero-value outputs, which the replay omits.
    pub outputs_without_value: usize,
    /// The number of ledger transactions needed to replay the Bitcoin block.
    pub ledger_transactions: usize,
    /// The number of setup transactions, which issue the outputs that the Bitcoin block spends from earlier blocks.
    pub funding_transactions: usize,
}

/// The report of a run. The JSON keys are stable.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Report {
    /// The name of the workload.
    pub workload: String,
    /// The length of the measurement in seconds.
    pub seconds: f64,
    /// The number of committed settlements.
    pub settlements_committed: u64,
    /// The throughput, in committed settlements per second.
    pub settlements_per_second: f64,
    /// The number of committed transactions.
    pub transactions_committed: u64,
    /// The throughput, in committed transactions per second.
    pub transactions_per_second: f64,
    /// The end-to-end latency of settlements, in milliseconds. Timing starts when the first transaction is built (in an
    /// open loop, at the scheduled start), and ends with the outcome of the settling transaction.
    pub settlement_latency_ms: LatencyPercentiles,
    /// The time from submitting a transaction to receiving its outcome.
    pub transaction_latency_ms: LatencyPercentiles,
    /// Counts of rejected transactions, keyed by error code and name.
    pub rejected: BTreeMap<String, u64>,
    /// The number of transactions that no node accepted, and that therefore had no effect.
    pub refused: u64,
    /// The number of transactions whose outcome was still unknown at the end of the run.
    pub unknown: u64,
    /// The number of transactions that were acknowledged as committed but are not committed in a node's history, summed
    /// over all nodes.
    pub lost: u64,
    /// The number of allocations that were neither settled nor refunded by the end of the run, summed over all nodes.
    /// Their funds are locked until they expire.
    pub locked: u64,
    /// Whether all nodes reported the same final head, and that head matches each node's recomputed history.
    pub heads_agree: bool,
    /// Whether every asset's unspent outputs add up to its supply, on every node.
    pub conserved: bool,
    /// The number of receipts that were verified offline. Each receipt is signed by a majority of the nodes.
    pub receipts_verified: u64,
    /// The number of nodes in the cluster.
    pub nodes: u64,
    /// The number of validators in the cluster.
    pub validators: u64,
    /// The faults that were injected into the cluster during the run.
    pub faults: Vec<String>,
    /// A description of each problem found. Empty if the run passed.
    pub problems: Vec<String>,
    /// The load that the run attempted to start, if the workload is an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered: Option<OfferedLoad>,
    /// The command line options of the run, keyed by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Whether the audit of the final state was skipped. If so, `lost`, `locked`, `heads_agree` and `conserved` are
    /// meaningless.
    pub audit_skipped: bool,
    /// Whether the run used a lightly optimised build with debug assertions, which is slower than a release build.
    pub quick_build: bool,
    /// The CPU time, memory and disk space that the local processes used.
    #[serde(flatten)]
    pub resources: Option<ResourceUsage>,
    /// A comparison of the throughput at the start and at the end of a long run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sustained: Option<SustainedThroughput>,
    /// For each minute, the time spent in each pipeline stage and the bottleneck.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<MinuteStageTimes>,
    /// Counts and latencies for each second of the run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<PerSecondMetrics>,
    /// The CPU and memory samples of each process, taken once a second.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<ProcessMetrics>,
    /// The dependency graph statistics of the replayed block, if the workload replays one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub graph: Option<TransactionGraphStatistics>,
    /// The provers' metrics, if the cluster had provers.
    #[serde(flatten)]
    pub proofs: Option<ProofMetrics>,
    /// The individual runs, if this report summarises several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<Report>,
}

impl Report {
    /// Whether the run passed: all outcomes are known, no problem was reported, and the audit passed or was skipped.
    pub fn has_passed(&self) -> bool {
        let audit_passed =
            self.audit_skipped || (self.lost == 0 && self.locked == 0 && self.heads_agree && self.conserved);
        audit_passed && self.unknown == 0 && self.problems.is_empty()
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Does not panic, because every field can be serialised as JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("numbers, texts and maps of them are JSON")
    }
}

/// Converts a `u64` count to a floating-point number. The result is exact up to 2^53.
#[must_use]
pub fn u64_to_f64(count: u64) -> f64 {
    // Convert the upper and lower 32 bits separately, which avoids a lossy cast.
    let [a, b, c, d, e, f, g, h] = count.to_be_bytes();
    f64::from(u32::from_be_bytes([a, b, c, d])) * 4_294_967_296.0 + f64::from(u32::from_be_bytes([e, f, g, h]))
}

/// Converts a `usize` count to a floating-point number. Exact up to 2^53.
#[must_use]
pub fn usize_to_f64(value: usize) -> f64 {
    u64_to_f64(saturating::to_u64(value))
}

/// Clamps a number to the range from 0 to 10^15, and truncates it to an integer. The conversion goes through `Duration`
/// to avoid an unchecked cast.
#[must_use]
pub fn truncate_to_u64(number: f64) -> u64 {
    std::time::Duration::from_secs_f64(number.clamp(0.0, 1e15)).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_passes_if_the_audit_passed_or_was_skipped() {
        let passing = Report { heads_agree: true, conserved: true, ..Report::default() };
        for (report, expected) in [
            (passing.clone(), true),
            (Report { lost: 1, ..passing.clone() }, false),
            (Report { locked: 1, ..passing.clone() }, false),
            (Report { conserved: false, ..passing.clone() }, false),
            (Report { audit_skipped: true, ..Report::default() }, true),
            (Report { audit_skipped: true, unknown: 1, ..Report::default() }, false),
            (Report { problems: vec!["one".to_owned()], ..passing }, false),
        ] {
            assert_eq!(report.has_passed(), expected, "{report:?}");
        }
    }
}
