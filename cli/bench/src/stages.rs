//! Breaks down the CPU and wait time of each process by pipeline stage, and identifies the bottleneck in each minute of
//! a run.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::report::{PerSecondMetrics, Report, u64_to_f64, usize_to_f64};

/// The length of each period for which stage times are reported, in seconds.
pub const SAMPLE_PERIOD_SECONDS: usize = 60;
/// The label for CPU time that belongs to no pipeline stage, such as HTTP/2 processing.
const OTHER_STAGE: &str = "other";
/// The pipeline stages that process one item at a time. Every commit or proof must go through these stages.
const SERIAL_STAGES: [&str; 2] = ["log_write", "apply"];
/// The utilisation, from 0 to 1, at which a resource is considered saturated.
const SATURATION_THRESHOLD: f64 = 0.85;

/// The CPU time and wait time of one pipeline stage in one process.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct StageTimes {
    /// The CPU time that the stage used, in seconds.
    pub cpu_seconds: f64,
    /// The time that the stage waited for a queue, a peer, the disk, a lock or a CPU, in seconds. Concurrent waits are
    /// summed.
    pub wait_seconds: f64,
}

/// CPU and wait times, keyed by process name (such as `node 1`) and then by pipeline stage.
pub type StageTimesByProcess = BTreeMap<String, BTreeMap<String, StageTimes>>;

/// The pipeline stage times for one minute of a run. The last period may be shorter.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MinuteStageTimes {
    /// The length of the period, in seconds.
    pub seconds: f64,
    /// The number of transactions that committed in the period.
    pub transactions: u64,
    /// A description of the resource or stage that limited the throughput.
    pub bottleneck: String,
    /// The CPU and wait times of each process, by pipeline stage. A process is omitted if its metrics were unavailable
    /// at the start or the end of the period.
    pub processes: StageTimesByProcess,
}

/// Parses the cumulative stage times from a process's Prometheus metrics. Returns `None` if the process does not export
/// them.
#[must_use]
pub fn parse_stage_times(metrics: &str) -> Option<BTreeMap<String, StageTimes>> {
    let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    let (mut stages, mut unattributed_cpu) = (BTreeMap::new(), value("process_cpu_seconds_total")?);
    for stage in seams::stages::Stage::ALL.iter().map(|stage| stage.name()) {
        let total = |kind: &str| value(&format!("seriatim_pipeline_{kind}_seconds_total{{stage=\"{stage}\"}}"));
        let times = StageTimes { cpu_seconds: total("cpu")?, wait_seconds: total("wait")? };
        unattributed_cpu -= times.cpu_seconds;
        stages.insert(stage.to_owned(), times);
    }
    stages.insert(OTHER_STAGE.to_owned(), StageTimes { cpu_seconds: unattributed_cpu, wait_seconds: 0.0 });
    Some(stages)
}

/// Computes the stage times and the bottleneck of each minute from samples taken at minute boundaries. `cores` is the
/// machine's CPU count.
#[must_use]
pub fn summarise_minutes(report: &Report, samples: &[StageTimesByProcess], cores: usize) -> Vec<MinuteStageTimes> {
    let local_cpu_at = |second: usize| -> f64 {
        let latest = report
            .processes
            .iter()
            .filter_map(|it| it.samples.iter().rfind(|it| it.seconds < usize_to_f64(second) + 0.5));
        latest.map(|sample| sample.cpu_seconds).sum()
    };
    let mut minutes = Vec::new();
    for ((boundaries, timeline), first_second) in
        samples.windows(2).zip(report.timeline.chunks(SAMPLE_PERIOD_SECONDS)).zip((0..).step_by(SAMPLE_PERIOD_SECONDS))
    {
        let (seconds, processes) = (usize_to_f64(timeline.len()), stage_time_deltas(&boundaries[0], &boundaries[1]));
        let machine_load =
            (local_cpu_at(first_second + timeline.len()) - local_cpu_at(first_second)) / seconds / usize_to_f64(cores);
        let transactions = timeline.iter().map(|second| second.transactions).sum();
        minutes.push(MinuteStageTimes {
            seconds,
            transactions,
            bottleneck: describe_stall(timeline).unwrap_or_default()
                + &describe_bottleneck(&processes, seconds, machine_load),
            processes,
        });
    }
    minutes
}

fn stage_time_deltas(before: &StageTimesByProcess, after: &StageTimesByProcess) -> StageTimesByProcess {
    let mut deltas = StageTimesByProcess::new();
    for (process, stage, now) in iter_stage_times(after) {
        let Some(earlier) = before.get(process).and_then(|stages| stages.get(stage)) else { continue };
        // Clamp the differences at zero, because the counters reset when a process restarts.
        let times = StageTimes {
            cpu_seconds: (now.cpu_seconds - earlier.cpu_seconds).max(0.0),
            wait_seconds: (now.wait_seconds - earlier.wait_seconds).max(0.0),
        };
        if times != StageTimes::default() {
            deltas.entry(process.to_owned()).or_default().insert(stage.to_owned(), times);
        }
    }
    deltas
}

fn iter_stage_times(sample: &StageTimesByProcess) -> impl Iterator<Item = (&str, &str, StageTimes)> {
    sample.iter().flat_map(|(name, stages)| stages.iter().map(|(stage, times)| (name.as_str(), stage.as_str(), *times)))
}

/// Describes the longest period in which no transaction committed, because the per-stage timings do not reveal stalls.
/// A one-second stall is ignored, because a low rate can cause it.
fn describe_stall(timeline: &[PerSecondMetrics]) -> Option<String> {
    let is_closed_loop = timeline.iter().all(|second| second.offered == 0);
    let runs = timeline.split(|second| second.transactions > 0 || (second.offered == 0 && !is_closed_loop));
    let longest = runs.map(<[PerSecondMetrics]>::len).max().filter(|seconds| *seconds > 1)?;
    Some(format!("nothing committed for {longest} s (see the nodes' logs); otherwise "))
}

fn describe_bottleneck(processes: &StageTimesByProcess, seconds: f64, machine_load: f64) -> String {
    let serial = iter_stage_times(processes).filter(|(_, stage, _)| SERIAL_STAGES.contains(stage));
    let busy =
        serial.map(|(process, stage, times)| (process, stage, (times.cpu_seconds + times.wait_seconds) / seconds));
    let Some((process, stage, share)) = busy.max_by(|one, other| one.2.total_cmp(&other.2)) else {
        return "unknown: no node's HTTP address serves the stage metrics".to_owned();
    };
    let busiest = format!("{stage} on {process} ({:.0} % busy)", share * 100.0);
    if machine_load >= SATURATION_THRESHOLD {
        format!("this machine's CPUs ({:.0} % busy); then {busiest}", machine_load * 100.0)
    } else if share >= SATURATION_THRESHOLD {
        busiest
    } else {
        format!("no serial stage is saturated; the busiest is {busiest}")
    }
}

impl MinuteStageTimes {
    /// Returns the CPU time and wait time of each stage, in pipeline order. The times are in microseconds per
    /// transaction, averaged over the processes of `role`.
    #[must_use]
    pub fn cpu_and_wait_micros_per_transaction(&self, role: &str) -> Vec<(&'static str, [f64; 2])> {
        let role_processes: Vec<_> =
            self.processes.iter().filter(|(name, _)| name.starts_with(role)).map(|(_, it)| it).collect();
        let scale = 1e6 / usize_to_f64(role_processes.len()) / u64_to_f64(self.transactions.max(1));
        let mean = |stage| {
            let times = role_processes
                .iter()
                .filter_map(|stages| stages.get(stage))
                .map(|it| [it.cpu_seconds, it.wait_seconds]);
            Some((stage, times.reduce(|sum, next| [sum[0] + next[0], sum[1] + next[1]])?.map(|sum| sum * scale)))
        };
        seams::stages::Stage::ALL.iter().map(|stage| stage.name()).chain([OTHER_STAGE]).filter_map(mean).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_stage_times(apply_cpu: f64, log_wait: f64) -> StageTimesByProcess {
        let stages = [("apply", apply_cpu, 0.0), ("log_write", 0.0, log_wait), ("admission", 0.0, 99.0 * log_wait)];
        let stages =
            stages.map(|(name, cpu_seconds, wait_seconds)| (name.to_owned(), StageTimes { cpu_seconds, wait_seconds }));
        [("node 2".to_owned(), stages.into())].into()
    }

    #[test]
    fn only_seconds_with_pending_work_count_as_a_pause() {
        let stall_for = |seconds: [(u64, u64); 4]| {
            describe_stall(&seconds.map(|(offered, transactions)| PerSecondMetrics {
                transactions,
                offered,
                ..Default::default()
            }))
        };
        assert!(stall_for([(5, 9), (5, 0), (5, 0), (5, 9)]).is_some_and(|text| text.contains("for 2 s")));
        assert!(stall_for([(0, 9), (0, 0), (0, 0), (0, 0)]).is_some_and(|text| text.contains("for 3 s")));
        assert_eq!(stall_for([(5, 2), (0, 0), (0, 0), (5, 0)]), None);
    }

    #[test]
    fn the_bottleneck_is_identified_separately_for_each_minute() {
        let timeline = vec![PerSecondMetrics { transactions: 10_000, ..Default::default() }; 190];
        let samples = [
            sample_stage_times(1.0, 1.0),
            sample_stage_times(55.0, 7.0),
            sample_stage_times(61.0, 64.0),
            sample_stage_times(73.0, 65.0),
            StageTimesByProcess::new(),
        ];
        let minutes = summarise_minutes(&Report { timeline, ..Report::default() }, &samples, 2);
        assert_eq!(
            Vec::from_iter(minutes.iter().map(|minute| minute.bottleneck.as_str())),
            [
                "apply on node 2 (90 % busy)",
                "log_write on node 2 (95 % busy)",
                "no serial stage is saturated; the busiest is apply on node 2 (20 % busy)",
                "unknown: no node's HTTP address serves the stage metrics"
            ]
        );
        assert_eq!(format!("{:.0?}", minutes[0].cpu_and_wait_micros_per_transaction("node")[2].1), "[90, 0]");
        assert!(describe_bottleneck(&minutes[0].processes, 60.0, 0.97).starts_with("this machine's CPUs (97 % busy)"));
    }
}
