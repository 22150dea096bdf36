//! The report of an endurance run: its measurements, their comparison with the targets, and the HTML page.

use std::collections::BTreeMap;

use bench::html::{Chart, ChartLine, HtmlPage};
use bench::report::{LatencyPercentiles, u64_to_f64};
use serde::Serialize;

use super::operations::{MaintenanceOperation, MaintenanceTiming};
use super::readers::ReaderReport;

const SECONDS_PER_YEAR: f64 = 365.0 * 86_400.0;
const TIME_AXIS_LABEL: &str = "minutes under load";

#[derive(Debug, Default, Serialize)]
pub(crate) struct EnduranceReport {
    pub(super) filled_bytes: u64,
    pub(super) filled_settlements: u64,
    /// Peak throughput on the filled ledger, in settlements per second, measured in a closed loop.
    pub(super) peak: Option<f64>,
    pub(super) rate: u32,
    pub(super) seconds: u64,
    pub(super) settlements: u64,
    /// The number of settlements that could not start within a second of their scheduled time.
    pub(super) pushed_back: u64,
    pub(super) proved_transactions: u64,
    pub(super) longest_pause_seconds: f64,
    pub(super) longest_pause_at: f64,
    pub(super) operations: Vec<MaintenanceTiming>,
    pub(super) bars: Vec<EnduranceTarget>,
    pub(crate) problems: Vec<String>,
    pub(super) period_seconds: u64,
    /// The settlement latency in each period of `period_seconds`.
    pub(super) latency_ms: Vec<LatencyPercentiles>,
    /// The baseline settlement latency, measured at the same rate on an empty ledger without maintenance.
    pub(super) control_latency_ms: Option<LatencyPercentiles>,
    pub(super) readers: Option<ReaderReport>,
    pub(super) p99_ms_by_second: Vec<f64>,
    pub(super) settlements_by_second: Vec<u64>,
    pub(super) resources: BTreeMap<String, Vec<ResourceSample>>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct ResourceSample {
    pub(super) seconds: f64,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct EnduranceTarget {
    what: &'static str,
    /// The measured value, or `None` if the run did not measure it.
    measured: Option<f64>,
    met: bool,
}

fn megabytes(bytes: u64) -> f64 {
    u64_to_f64(bytes) / 1e6
}

/// Returns the peak memory use in the last third of a run, divided by the peak in the first third.
fn memory_growth_ratio(samples: &[ResourceSample]) -> Option<f64> {
    let peak = |part: &[ResourceSample]| part.iter().map(|sample| sample.memory_bytes).max().map(u64_to_f64);
    let third = samples.len() / 3;
    Some(peak(&samples[samples.len() - third..])? / peak(&samples[..third])?)
}

impl EnduranceReport {
    /// Returns the highest p99 latency among the periods that overlap a node replacement or backup if `during_transfer`
    /// is set, and among the remaining periods otherwise.
    fn worst_p99(&self, during_transfer: bool) -> Option<f64> {
        let has_transfer = |period: u64| {
            let [from, until] = [period, period + 1].map(|period| u64_to_f64(period * self.period_seconds));
            let mut overlapping =
                self.operations.iter().filter(|timing| timing.at < until && from < timing.at + timing.seconds);
            overlapping.any(|timing| {
                matches!(timing.what, MaintenanceOperation::NodeReplacement | MaintenanceOperation::Backup)
            })
        };
        let periods = (0..).zip(&self.latency_ms).filter(|(period, _)| has_transfer(*period) == during_transfer);
        periods.map(|(_, latency)| latency.p99).reduce(f64::max)
    }

    /// Compares the measurements with the performance targets, and records in the report whether each target was met.
    pub(super) fn compare_with_targets(&mut self) {
        let operation = |what| self.operations.iter().find(|timing| timing.what == what);
        let against_control = |during_transfer| Some(self.worst_p99(during_transfer)? / self.control_latency_ms?.p99);
        let catch_up_rate =
            operation(MaintenanceOperation::NodeReplacement).map(|timing| megabytes(timing.bytes) / timing.seconds);
        let at_most = |limit: f64, what, measured: Option<f64>| EnduranceTarget {
            what,
            measured,
            met: measured.is_some_and(|value| value <= limit),
        };
        self.bars = vec![
            at_most(
                2.0,
                "worst p99 without a replacement or backup, relative to the control (at most 2)",
                against_control(false),
            ),
            at_most(1.0, "longest pause, in seconds (at most 1)", Some(self.longest_pause_seconds)),
            at_most(
                1.25,
                "largest growth of a process's memory, last third against first (at most 1.25)",
                self.resources.values().filter_map(|samples| memory_growth_ratio(samples)).reduce(f64::max),
            ),
            at_most(
                10.0,
                "restart of a node, in seconds (at most 10)",
                operation(MaintenanceOperation::NodeRestart).map(|timing| timing.seconds),
            ),
            at_most(
                10.0,
                "restart of the prover, in seconds (at most 10)",
                operation(MaintenanceOperation::ProverRestart).map(|timing| timing.seconds),
            ),
            EnduranceTarget {
                what: "a new node catches up, in MB/s (at least 100)",
                measured: catch_up_rate,
                met: catch_up_rate >= Some(100.0),
            },
            at_most(
                3.0,
                "worst p99 during a replacement or backup, relative to the control (at most 3)",
                against_control(true),
            ),
            at_most(0.0, "settlements that could not start (none)", Some(u64_to_f64(self.pushed_back))),
        ];
        if let Some(readers) = &self.readers {
            let worst = readers.latency_ms.iter().map(|latency| latency.p99).reduce(f64::max);
            let measured = worst.zip(self.control_latency_ms).map(|(worst, control)| worst / control.p99);
            self.bars.push(at_most(2.0, "worst p99 with readers, relative to the control (at most 2)", measured));
        }
    }

    /// Returns the report as pairs of a label and a formatted value.
    pub(crate) fn summary_rows(&self) -> Vec<(&'static str, String)> {
        let Self { filled_settlements, rate, seconds, settlements, pushed_back, .. } = self;
        let (filled, yearly_equivalent_rate) =
            (megabytes(self.filled_bytes), u64_to_f64(*filled_settlements) / SECONDS_PER_YEAR * 60.0);
        let mut facts = vec![(
            "Filled",
            format!(
                "{filled:.0} MB per node: {filled_settlements} batched settlements, equivalent to one year at \
                 {yearly_equivalent_rate:.1} per minute"
            ),
        )];
        facts.extend(self.peak.map(|peak| ("Peak", format!("{peak:.0} settlements/s"))));
        facts.push(("Load", format!("{rate}/s for {seconds} s: {settlements} settled, {pushed_back} pushed back")));
        let p99 = |periods: &[LatencyPercentiles]| {
            Vec::from_iter(periods.iter().map(|latency| format!("{:.0}", latency.p99))).join(", ")
        };
        facts.push(("p99 latency", format!("{} ms, in periods of {} s", p99(&self.latency_ms), self.period_seconds)));
        facts.extend(self.readers.as_ref().map(|ReaderReport { subscribers, updates, reads, latency_ms }| {
            (
                "With readers",
                format!(
                    "p99 {} ms, with {updates} updates to {subscribers} subscribers and {reads} reads",
                    p99(latency_ms)
                ),
            )
        }));
        facts.extend(
            self.control_latency_ms
                .map(|it| ("Control", format!("p50 {:.0} ms, p99 {:.0} ms on an empty ledger", it.p50, it.p99))),
        );
        facts.push(("Proved", format!("{} transactions", self.proved_transactions)));
        facts.extend(self.operations.iter().map(|timing| {
            let size = if timing.bytes > 0 { format!(" for {:.0} MB", megabytes(timing.bytes)) } else { String::new() };
            (
                timing.what.name(),
                format!("after {:.1} minutes, took {:.1} s{size}", timing.at / 60.0, timing.seconds),
            )
        }));
        facts.extend(self.bars.iter().map(|target| {
            let Some(measured) = target.measured else { return ("Not measured", target.what.to_owned()) };
            (if target.met { "Met" } else { "MISSED" }, format!("{}: {measured:.2}", target.what))
        }));
        facts.extend(self.problems.iter().map(|problem| ("Problem", problem.clone())));
        facts
    }

    pub(crate) fn to_html(&self) -> String {
        let mut page =
            HtmlPage::new("bench endurance", "three nodes, a validator, a prover and the load on one machine");
        let (passed, met) = (self.problems.is_empty(), self.bars.iter().filter(|target| target.met).count());
        let verdict = if passed {
            "Every batch is proved, and the nodes agree."
        } else {
            "The run failed; see the problems listed."
        };
        page.add_verdict(
            passed && met == self.bars.len(),
            &format!("{verdict} {met} of {} targets are met.", self.bars.len()),
        );
        page.add_summary_table(&self.summary_rows());
        let latency = |name, value: fn(&LatencyPercentiles) -> f64| {
            ChartLine::new(
                name,
                (1..)
                    .zip(&self.latency_ms)
                    .map(|(period, it)| (u64_to_f64(period * self.period_seconds) / 60.0, value(it)))
                    .collect(),
            )
        };
        let resource = |title, value: fn(&ResourceSample) -> u64| {
            Chart::new(title, TIME_AXIS_LABEL, "MB").with_lines(self.resources.iter().map(|(name, samples)| {
                ChartLine::new(
                    name,
                    samples.iter().map(|sample| (sample.seconds / 60.0, megabytes(value(sample)))).collect(),
                )
            }))
        };
        let settled = (1..)
            .zip(&self.settlements_by_second)
            .map(|(second, count)| (u64_to_f64(second) / 60.0, u64_to_f64(*count)));
        page.add_charts(&[
            Chart::new("Settlement latency", TIME_AXIS_LABEL, "ms").with_log_scale().with_lines([
                latency("p50", |it| it.p50),
                latency("p99", |it| it.p99),
                latency("longest", |it| it.max),
            ]),
            Chart::new("Throughput", TIME_AXIS_LABEL, "per second")
                .with_line(ChartLine::new("settlements", settled.collect())),
            resource("Memory", |sample| sample.memory_bytes),
            resource("Disk", |sample| sample.disk_bytes),
        ]);
        page.finish("bench endurance")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_missed_on_high_latency_memory_growth_or_a_missing_measurement() {
        let met = |p99: [f64; 3], memory: [u64; 3]| {
            let samples = memory.map(|memory_bytes| ResourceSample { seconds: 0.0, memory_bytes, disk_bytes: 0 });
            let latency_ms = p99.map(|p99| LatencyPercentiles { p99, ..LatencyPercentiles::default() }).to_vec();
            let mut report = EnduranceReport {
                latency_ms,
                period_seconds: 60,
                control_latency_ms: Some(LatencyPercentiles { p99: 10.0, ..LatencyPercentiles::default() }),
                operations: vec![MaintenanceTiming {
                    what: MaintenanceOperation::Backup,
                    at: 60.0,
                    seconds: 60.0,
                    bytes: 1,
                }],
                resources: [("node".to_owned(), samples.to_vec())].into(),
                ..Default::default()
            };
            report.compare_with_targets();
            report.bars.iter().map(|target| target.met).collect::<Vec<_>>()
        };
        assert_eq!(met([20.0, 30.0, 10.0], [100, 200, 125]), [true, true, true, false, false, false, true, true]);
        assert_eq!(met([10.0, 31.0, 10.0], [100, 100, 126]), [true, true, false, false, false, false, false, true]);
        assert!(!met([10.0, 10.0, 21.0], [100; 3])[0]);
    }
}
