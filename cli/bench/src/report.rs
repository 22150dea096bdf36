//! The report format of demo, bench and replay: what was done, how fast, and whether the end state is correct.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::stages::StageMinute;
use crate::sustained::Sustained;

/// Percentiles of a latency, in milliseconds unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Latency {
    /// Half of all measurements are at most this long.
    pub p50: f64,
    /// 95 % of all measurements are at most this long.
    pub p95: f64,
    /// 99 % of all measurements are at most this long.
    pub p99: f64,
    /// The longest single measurement.
    pub max: f64,
}

/// The load that an open loop offered during the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Offered {
    /// Settlements that were due.
    pub settlements: u64,
    /// Settlements per second that were due.
    pub settlements_per_second: f64,
    /// Due settlements that could not start: no pair of parties was idle in time, or no node accepted the first transaction.
    pub pushed_back: u64,
}

/// One second of the measurement. Counts and latencies are of what ended in it, and offers of what was due in it.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct SecondMetrics {
    /// Settlements that committed.
    pub settlements: u64,
    /// Transactions that committed.
    pub transactions: u64,
    /// Transactions that no node accepted.
    pub refused: u64,
    /// Settlements that were due; zero in a closed loop.
    pub offered: u64,
    /// Due settlements that could not start.
    pub pushed_back: u64,
    /// Latency of the settlements.
    pub settlement_latency_ms: Latency,
    /// Latency of the transactions.
    pub transaction_latency_ms: Latency,
}

/// The resources that the processes used during the measurement.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Resources {
    /// Processor time by process, in seconds.
    pub cpu_seconds: BTreeMap<String, f64>,
    /// Processor time of all processes of a role, in microseconds per committed transaction.
    pub cpu_micros_per_transaction: BTreeMap<String, f64>,
    /// Largest resident memory by process, in bytes.
    pub rss_peak_bytes: BTreeMap<String, u64>,
    /// Disk space of each node's data directory at the end, in bytes.
    pub disk_bytes: BTreeMap<String, u64>,
}

/// The samples of one process.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProcessMetrics {
    /// The name by which reports list the process.
    pub name: String,
    /// The role under which its figures are added up.
    pub role: String,
    /// Samples, a second apart.
    pub samples: Vec<ProcessSample>,
}

/// The resources that a process had used up to one moment.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct ProcessSample {
    /// Time since the measured part began, in seconds.
    pub seconds: f64,
    /// Processor time since the measured part began, in seconds: 1 per second is one busy processor.
    pub cpu_seconds: f64,
    /// Resident memory, in bytes.
    pub rss_bytes: u64,
}

/// The proofs of a run. The keys are stable.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct ProofMetrics {
    /// Batches that enough provers proved. Each was verified against its evidence.
    pub attested_batches: u64,
    /// Transactions in them.
    pub attested_transactions: u64,
    /// Attestations with the verdict "refuted".
    pub refuted: u64,
    /// Attestations with the verdict "inconclusive".
    pub inconclusive: u64,
    /// Milliseconds from a batch's log time to the arrival of its attestation.
    pub attestation_lag_ms: Latency,
    /// How many batches the ledger was ahead when the attestation arrived.
    pub attestation_lag_batches: Latency,
    /// Windows whose pattern had been proved before.
    pub pattern_hits: u64,
    /// Windows whose pattern had to be proved.
    pub pattern_misses: u64,
    /// Transactions per second of the provers' working time: the most that one prover could prove.
    pub proved_transactions_per_second: f64,
}

/// The shape of a block's dependency graph.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct GraphShape {
    /// Transactions of the block, including the coinbase.
    pub transactions: usize,
    /// Their inputs, except that of the coinbase.
    pub inputs: usize,
    /// The number of outputs that these transactions create.
    pub outputs: usize,
    /// Inputs that spend an output of the same block.
    pub in_block_spends: usize,
    /// Transactions on the longest chain of in-block spends, including both ends.
    pub depth: usize,
    /// The most transactions that can run in parallel, because they are on the same level of the graph.
    pub width: usize,
    /// Outputs with a value of zero, which are left out.
    pub outputs_without_value: usize,
    /// Transactions on this ledger that replay the block.
    pub ledger_transactions: usize,
    /// Transactions on this ledger that issue the outputs of earlier blocks which the block spends.
    pub funding_transactions: usize,
}

/// The report of a run. The keys are stable.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Report {
    /// The name of the workload.
    pub workload: String,
    /// The length of the measurement in seconds.
    pub seconds: f64,
    /// Settlements that committed.
    pub settlements_committed: u64,
    /// Settlements that committed, per second.
    pub settlements_per_second: f64,
    /// Transactions that committed.
    pub transactions_committed: u64,
    /// Transactions that committed, per second.
    pub transactions_per_second: f64,
    /// From building the first transaction (in an open loop: from when it was due) to the outcome of the settling transaction.
    pub settlement_latency_ms: Latency,
    /// From submitting a transaction to its outcome.
    pub transaction_latency_ms: Latency,
    /// Rejections by number and name.
    pub rejected: BTreeMap<String, u64>,
    /// Transactions that no node accepted, so nothing of them happened.
    pub refused: u64,
    /// Transactions whose outcome was still unknown at the end.
    pub unknown: u64,
    /// Acknowledged transactions that a node does not have as committed.
    pub lost: u64,
    /// Allocations of the run that a node still has at the end. Their funds are locked until they expire.
    pub locked: u64,
    /// Whether all nodes ended with the same head, and each node's history leads to it.
    pub heads_agree: bool,
    /// Whether every asset's live outputs add up to its supply, on every node.
    pub conserved: bool,
    /// Receipts that were verified offline. Each is signed by a majority of the nodes.
    pub receipts_verified: u64,
    /// Nodes that took part.
    pub nodes: u64,
    /// Validators that took part.
    pub validators: u64,
    /// The faults that were injected into the cluster during the run.
    pub faults: Vec<String>,
    /// Everything that went wrong, in words; empty for a good run.
    pub problems: Vec<String>,
    /// The load that an open loop offered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered: Option<Offered>,
    /// The flags that the load was started with, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Whether the end state was not audited. Then the fields about losses, heads and supply mean nothing.
    pub audit_skipped: bool,
    /// Whether the quick build measured this, which is slower than a release.
    pub quick_build: bool,
    /// The resources that the processes of this machine used.
    #[serde(flatten)]
    pub resources: Option<Resources>,
    /// How the end of a long run compares with its beginning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sustained: Option<Sustained>,
    /// The time by pipeline stage, and the bottleneck, of each minute.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<StageMinute>,
    /// The figures of each second.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<SecondMetrics>,
    /// The samples of each process, one per second.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<ProcessMetrics>,
    /// Figures of a replayed block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub graph: Option<GraphShape>,
    /// Figures about proofs, if provers took part.
    #[serde(flatten)]
    pub proofs: Option<ProofMetrics>,
    /// The single runs, if this report sums up several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<Report>,
}

impl Report {
    /// Whether no outcome is unknown, and nothing was found lost, locked, unbalanced or contradictory.
    #[must_use]
    pub fn is_good(&self) -> bool {
        let sound = self.audit_skipped || (self.lost == 0 && self.locked == 0 && self.heads_agree && self.conserved);
        sound && self.unknown == 0 && self.problems.is_empty()
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Never: everything in the report can be written as JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("numbers, texts and maps of them are JSON")
    }
}

/// A count as a floating-point number. Exact up to 2^53.
#[must_use]
pub fn number(count: u64) -> f64 {
    // convert the upper and the lower 32 bits separately, so that no cast can truncate
    let [a, b, c, d, e, f, g, h] = count.to_be_bytes();
    f64::from(u32::from_be_bytes([a, b, c, d])) * 4_294_967_296.0 + f64::from(u32::from_be_bytes([e, f, g, h]))
}

/// As [`number`], for the number of things in memory.
#[must_use]
pub fn count(things: usize) -> f64 {
    number(u64::try_from(things).unwrap_or(u64::MAX))
}

/// The whole part of a number between zero and 10^15. `Duration` converts it, because that is checked, unlike a cast.
#[must_use]
pub fn whole(number: f64) -> u64 {
    std::time::Duration::from_secs_f64(number.clamp(0.0, 1e15)).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_good_if_the_audit_passed_or_was_skipped() {
        let sound = Report { heads_agree: true, conserved: true, ..Report::default() };
        for (report, good) in [
            (sound.clone(), true),
            (Report { lost: 1, ..sound.clone() }, false),
            (Report { locked: 1, ..sound.clone() }, false),
            (Report { conserved: false, ..sound.clone() }, false),
            (Report { audit_skipped: true, ..Report::default() }, true),
            (Report { audit_skipped: true, unknown: 1, ..Report::default() }, false),
            (Report { problems: vec!["one".to_owned()], ..sound }, false),
        ] {
            assert_eq!(report.is_good(), good, "{report:?}");
        }
    }
}
