//! The report of a fault test on a real cluster: totals, a timeline and the verdicts. [`render_html`] renders it.

mod availability;
mod page;
mod drawing;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use ledger::RecordedOutcome;
use seams::saturating;
use serde::{Deserialize, Serialize};

use crate::check::CheckResults;
use crate::check::availability::AvailabilityWindow;
use crate::history::{ClientCall, Journal, Operation, ReportedOutcome};

pub use availability::{LeaderChange, Outage};
pub use page::render_html;

/// The length of each interval over which the report aggregates outcomes and latencies, in seconds.
const SLICE_SECONDS: f64 = 0.5;
/// The longest response time that counts as latency. A longer time means that the client abandoned the request and
/// retried it later.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(32);
/// The maximum number of violations that the report lists for each property.
const LISTED_VIOLATIONS_MAX: usize = 20;

/// The configuration of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunSettings {
    /// The command that repeats the run.
    pub command: String,
    /// The random seed that determined the workload and the faults of `chaos run`. `None` for `chaos check`.
    pub seed: Option<u64>,
    /// The name of the cluster that `chaos check` tested.
    pub cluster: Option<String>,
    /// Number of voting nodes.
    pub nodes: usize,
    /// The number of validator processes or, for `chaos check`, the number of configured validator keys.
    pub validators: usize,
    /// Whether there was a prover.
    #[serde(default)]
    pub prover: bool,
    /// The number of concurrent clients. Each waits for a response before its next call.
    pub clients: usize,
    /// The workloads of the clients.
    pub workloads: Vec<String>,
    /// The network between the processes: `namespaces`, `loopback` or `external`.
    #[serde(default = "loopback")]
    pub network: String,
    /// Faults and checks that were skipped, each with the reason.
    pub skipped: Vec<String>,
}

/// Returns `"loopback"`, the default network when deserialising a report that has no `network` field.
fn loopback() -> String {
    "loopback".to_owned()
}

/// One fault, from its beginning to its repair.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FaultSpan {
    /// The kind of fault.
    pub name: String,
    /// A description of the processes that the fault affected, and of how it ended.
    pub detail: String,
    /// When the fault was injected, in seconds since the start of the run.
    pub begin: f64,
    /// When the fault was undone, in seconds since the start of the run.
    pub end: f64,
}

/// The status that a node reported at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatusSample {
    /// Seconds since the start of the run.
    pub at: f64,
    /// The node id.
    pub node: u64,
    /// The node's Raft role if it is healthy, "down" if it does not respond, and otherwise its health status.
    pub state: String,
    /// The Raft term; 0 without access to the admin API.
    pub term: u64,
    /// The leader according to this node; 0 if it knows none.
    #[serde(default)]
    pub leader: u64,
    /// Index of the last applied entry.
    pub applied: u64,
}

impl NodeStatusSample {
    /// The state of a node that does not respond.
    pub const DOWN: &str = "down";
}

/// The status over time of the node at one address. If the node is replaced, the timeline continues with its successor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeTimeline {
    /// The timeline's label: a name such as `n1`, or the node's address.
    pub name: String,
    /// The statuses, in order of time.
    pub points: Vec<NodeStatusSample>,
}

impl NodeTimeline {
    /// Creates an empty timeline.
    #[must_use]
    pub const fn new(name: String) -> Self {
        Self { name, points: Vec::new() }
    }
}

/// The outcomes and latencies that clients observed in one interval of the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TimeSlice {
    /// The start of the interval, in seconds since the start of the run.
    pub at: f64,
    /// The number of transactions that were committed.
    pub committed: u64,
    /// The number of transactions that were sequenced and then rejected.
    pub rejected: u64,
    /// The number of transactions that were refused without being sequenced.
    pub refused: u64,
    /// The median latency in milliseconds, excluding abandoned calls.
    pub p50_ms: f64,
    /// The highest latency in milliseconds, excluding abandoned calls.
    pub max_ms: f64,
}

/// The outage after a SIGKILL of the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LeaderFailover {
    /// When the leader was killed, in seconds since the start of the run.
    pub at: f64,
    /// Seconds until the first commit of a transaction that was submitted after the kill; `None` if there was none.
    pub seconds: Option<f64>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CheckVerdict {
    /// The property's label: its invariant number or a short name.
    pub label: String,
    /// A one-sentence description of the checked property.
    pub sentence: String,
    /// The number of checks performed for the property.
    pub checked: u64,
    /// Number of violations.
    pub violations: u64,
    /// Number of times that the check could not decide.
    #[serde(default)]
    pub undecided: u64,
    /// Descriptions of the first violations.
    #[serde(rename = "told")]
    pub reported: Vec<String>,
}

impl CheckVerdict {
    /// Returns the verdict as a short label: `holds`, `NOT CHECKED`, or `VIOLATED` with the number of violations.
    pub fn summary(&self) -> String {
        match (self.violations, self.undecided) {
            (0, 0) => "holds".to_owned(),
            (0, _) => "NOT CHECKED".to_owned(),
            (count, _) => format!("VIOLATED {count}"),
        }
    }
}

/// The overall result of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RunResult {
    /// Every check that applies has passed.
    Passed,
    /// A guarantee was violated.
    Violated,
    /// No violation was found, but a check could not be completed.
    Undecided,
}

/// The total numbers of calls, transaction outcomes and batches in a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Totals {
    /// Number of calls by clients.
    pub operations: u64,
    /// The number of transactions that were committed.
    pub committed: u64,
    /// The number of transactions that were sequenced and then rejected.
    pub rejected: u64,
    /// The number of transactions that were refused without being sequenced.
    pub refused: u64,
    /// The number of transactions whose outcome was still unknown at the end of the run.
    pub unknown: u64,
    /// The number of reads that received a response.
    pub reads: u64,
    /// The number of batches in the log.
    pub batches: u64,
}

/// The activity of the applications in `chaos run --driver`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DriverReport {
    /// The shell command that started each driver.
    pub command: String,
    /// The number of calls with each result: `ok`, `repeat`, `no_response`, or the kind of an error.
    pub results: BTreeMap<String, u64>,
    /// The faults that were injected into drivers, in order.
    pub faults: Vec<FaultSpan>,
}

impl DriverReport {
    /// Returns a one-line summary of the drivers' faults and call results.
    pub fn summary(&self) -> String {
        let results: Vec<String> = self.results.iter().map(|(name, count)| format!("{count} {name}")).collect();
        let (faults, calls) = (self.faults.len(), self.results.values().sum::<u64>());
        format!("killed, paused or duplicated {faults} times; {calls} calls: {}", results.join(", "))
    }
}

/// The complete report of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveReport {
    /// The settings with which the run can be repeated.
    pub setting: RunSettings,
    /// Duration in seconds.
    pub seconds: f64,
    /// Counts over the whole run.
    pub totals: Totals,
    /// The results of the checks.
    pub verdicts: Vec<CheckVerdict>,
    /// The outage after each leader kill that did not overlap another fault.
    pub recoveries: Vec<LeaderFailover>,
    /// The median outage after a leader kill, in seconds.
    pub recovery_median: Option<f64>,
    /// The longest outage after a leader kill, in seconds. If nothing committed afterwards, the outage lasts until the
    /// end of the run.
    pub recovery_worst: Option<f64>,
    /// The observed outages of the cluster and of single nodes, in order.
    #[serde(default)]
    pub outages: Vec<Outage>,
    /// The observed changes of the leader, in order.
    #[serde(default)]
    pub leader_changes: Vec<LeaderChange>,
    /// The periods in which `chaos run` checked availability, in order.
    #[serde(default)]
    pub availability_windows: Vec<AvailabilityWindow>,
    /// The faults that `chaos run` injected, in order.
    pub faults: Vec<FaultSpan>,
    /// A summary of the SDK driver processes' calls and faults, if the run used `--driver`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drivers: Option<DriverReport>,
    /// The clients' outcomes and latencies over time.
    pub slices: Vec<TimeSlice>,
    /// The nodes' statuses over time.
    pub tracks: Vec<NodeTimeline>,
}

impl LiveReport {
    /// Computes the report from the records of a run. The workloads ran during `load_period`.
    #[must_use]
    pub fn new(
        setting: RunSettings,
        journal: &Journal,
        faults: Vec<FaultSpan>,
        tracks: Vec<NodeTimeline>,
        load_period: &Range<Duration>,
        findings: &CheckResults,
        batches: usize,
    ) -> Self {
        let operations = journal.operations();
        let verdict =
            |(property, checked, violations): (crate::check::Property, u64, Vec<&crate::check::PropertyViolation>)| {
                CheckVerdict {
                    label: property.label().to_owned(),
                    sentence: property.description().to_owned(),
                    checked,
                    violations: saturating::to_u64(violations.iter().filter(|found| !found.is_undecided).count()),
                    undecided: saturating::to_u64(violations.iter().filter(|found| found.is_undecided).count()),
                    reported: violations
                        .iter()
                        .take(LISTED_VIOLATIONS_MAX)
                        .map(|violation| violation.description.clone())
                        .collect(),
                }
            };
        let kills = faults.iter().filter(|fault| fault.name == "kill-leader" && began_without_overlap(fault, &faults));
        let recoveries: Vec<LeaderFailover> = kills.map(|kill| measure_failover(kill.begin, operations)).collect();
        let responded_at = operations.iter().filter_map(|operation| operation.responded_at);
        let timestamps = responded_at.chain(operations.iter().map(|operation| operation.invoked_at));
        let end = timestamps.max().unwrap_or_default().as_secs_f64();
        let until = |recovery: &LeaderFailover| recovery.seconds.unwrap_or((end - recovery.at).max(0.0));
        let mut outages: Vec<f64> = recoveries.iter().map(until).collect();
        outages.sort_by(f64::total_cmp);
        let mut totals = totals(operations);
        totals.batches = saturating::to_u64(batches);
        Self {
            setting,
            seconds: tracks.iter().filter_map(|track| track.points.last()).map(|point| point.at).fold(end, f64::max),
            totals,
            verdicts: findings.verdicts().map(verdict).collect(),
            recovery_median: outages.get(outages.len() / 2).copied(),
            recovery_worst: outages.last().copied(),
            recoveries,
            outages: availability::outages(operations, &tracks, load_period),
            leader_changes: availability::leader_changes(&tracks),
            availability_windows: Vec::new(),
            faults,
            drivers: None,
            slices: time_slices(operations),
            tracks,
        }
    }

    /// The overall result. A violation takes precedence over a check that could not decide.
    pub fn result(&self) -> RunResult {
        if self.verdicts.iter().any(|verdict| verdict.violations > 0) {
            RunResult::Violated
        } else if self.verdicts.iter().any(|verdict| verdict.undecided > 0) {
            RunResult::Undecided
        } else {
            RunResult::Passed
        }
    }

    /// The overall result as a sentence.
    pub fn conclusion(&self) -> &'static str {
        match self.result() {
            RunResult::Passed if self.setting.cluster.is_some() => "PASSED. All checks that ran have passed.",
            RunResult::Passed => "Everything holds.",
            RunResult::Violated if self.drivers.is_some() => {
                "VIOLATED. The cluster or the SDK broke at least one guarantee."
            }
            RunResult::Violated => "VIOLATED. The cluster broke at least one guarantee.",
            RunResult::Undecided => "COULD NOT BE CHECKED. No violation was found, but some checks did not complete.",
        }
    }

    /// A summary of the availability check; `None` if no fault was checked.
    pub fn availability_summary(&self) -> Option<String> {
        let windows = &self.availability_windows;
        let direct = windows.iter().map(|window| window.direct_stall).reduce(f64::max)?;
        let balanced = windows.iter().map(|window| window.balanced_stall).reduce(f64::max)?;
        Some(format!(
            "{} windows checked; longest time without a commit: {direct:.1} s for a direct client, {balanced:.1} s behind \
             the load balancer",
            windows.len()
        ))
    }

    /// The outages and leader changes in order of time, each with its start in seconds and a description.
    pub fn outages_and_leader_changes(&self) -> Vec<(f64, String)> {
        let outages = self.outages.iter().map(|outage| (outage.begin, outage.to_string()));
        let mut all: Vec<_> =
            outages.chain(self.leader_changes.iter().map(|change| (change.at, change.to_string()))).collect();
        all.sort_by(|left, right| left.0.total_cmp(&right.0));
        all
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Never: JSON can represent every field.
    pub fn to_json(&self) -> String {
        #[derive(Serialize)]
        struct ReportWithResult<'a> {
            result: RunResult,
            #[serde(flatten)]
            report: &'a LiveReport,
        }
        serde_json::to_string_pretty(&ReportWithResult { result: self.result(), report: self })
            .expect("numbers, texts and lists can be written as JSON")
    }
}

/// Returns whether no other fault was active when `fault` began.
fn began_without_overlap(fault: &FaultSpan, faults: &[FaultSpan]) -> bool {
    !faults.iter().any(|other| other != fault && other.begin <= fault.begin && fault.begin < other.end)
}

/// A transaction's outcome, as far as its client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientOutcome {
    Committed,
    Rejected,
    Refused,
    Unknown,
}

fn client_outcome(reported: Option<&ReportedOutcome>) -> ClientOutcome {
    match reported {
        None => ClientOutcome::Unknown,
        Some(ReportedOutcome::Refused(_) | ReportedOutcome::NotAccepted) => ClientOutcome::Refused,
        Some(ReportedOutcome::Sequenced(record)) => match record.outcome {
            RecordedOutcome::Committed { .. } => ClientOutcome::Committed,
            RecordedOutcome::Rejected(_) => ClientOutcome::Rejected,
        },
    }
}

fn client_outcomes(operation: &Operation) -> impl Iterator<Item = ClientOutcome> {
    let responses = match &operation.call {
        ClientCall::Submission { responses, .. } => responses.as_slice(),
        ClientCall::Read { .. } => &[],
    };
    responses.iter().map(|reported| client_outcome(reported.as_ref()))
}

fn totals(operations: &[Operation]) -> Totals {
    let mut totals = Totals { operations: saturating::to_u64(operations.len()), ..Totals::default() };
    for operation in operations {
        totals.reads += u64::from(matches!(operation.call, ClientCall::Read { result: Some(_), .. }));
        for client_outcome in client_outcomes(operation) {
            *match client_outcome {
                ClientOutcome::Committed => &mut totals.committed,
                ClientOutcome::Rejected => &mut totals.rejected,
                ClientOutcome::Refused => &mut totals.refused,
                ClientOutcome::Unknown => &mut totals.unknown,
            } += 1;
        }
    }
    totals
}

/// Measures the time from `killed_at` until the first commit of a transaction that was submitted afterwards.
fn measure_failover(killed_at: f64, operations: &[Operation]) -> LeaderFailover {
    let after = Duration::from_secs_f64(killed_at);
    let commits = operations.iter().filter(|operation| operation.invoked_at >= after);
    let commits = commits.filter(|operation| {
        client_outcomes(operation).any(|client_outcome| client_outcome == ClientOutcome::Committed)
    });
    let first = commits.filter_map(|operation| operation.responded_at).min();
    LeaderFailover { at: killed_at, seconds: first.map(|first| first.as_secs_f64() - killed_at) }
}

fn time_slices(operations: &[Operation]) -> Vec<TimeSlice> {
    let mut latencies: Vec<Vec<f64>> = Vec::new();
    let mut slices: Vec<TimeSlice> = Vec::new();
    for operation in operations.iter().filter(|operation| matches!(operation.call, ClientCall::Submission { .. })) {
        let Some(responded_at) = operation.responded_at else { continue };
        let position = saturating::to_usize(responded_at.as_millis() / 500);
        while slices.len() <= position {
            let at = f64::from(saturating::to_u32(slices.len())) * SLICE_SECONDS;
            slices.push(TimeSlice { at, ..TimeSlice::default() });
            latencies.push(Vec::new());
        }
        let (Some(slice), Some(latencies)) = (slices.get_mut(position), latencies.get_mut(position)) else { continue };
        let latency = responded_at.saturating_sub(operation.invoked_at);
        if latency <= RESPONSE_TIME_MAX {
            latencies.push(latency.as_secs_f64() * 1_000.0);
        }
        for client_outcome in client_outcomes(operation) {
            match client_outcome {
                ClientOutcome::Committed => slice.committed += 1,
                ClientOutcome::Rejected => slice.rejected += 1,
                ClientOutcome::Refused => slice.refused += 1,
                ClientOutcome::Unknown => {}
            }
        }
    }
    for (slice, latencies) in slices.iter_mut().zip(&mut latencies) {
        latencies.sort_by(f64::total_cmp);
        slice.p50_ms = latencies.get(latencies.len() / 2).copied().unwrap_or_default();
        slice.max_ms = latencies.last().copied().unwrap_or_default();
    }
    slices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_kill_counts_as_a_failover_only_if_no_other_fault_is_active() {
        let span = |name: &str, begin, end| FaultSpan { name: name.to_owned(), detail: String::new(), begin, end };
        let faults = [
            span("kill-leader", 1.0, 2.0),
            span("one-way", 2.0, 5.0),
            span("kill-leader", 3.0, 6.0),
            span("kill-leader", 6.0, 7.0),
        ];
        let alone: Vec<bool> = faults.iter().map(|fault| began_without_overlap(fault, &faults)).collect();
        assert_eq!(alone, [true, true, false, true]);
    }
}
