//! The report of an endurance run: its measurements and the HTML page.

use std::collections::BTreeMap;

use bench::html::{Chart, ChartLine, HtmlPage};
use bench::report::{LatencyPercentiles, u64_to_f64};
use serde::Serialize;

use super::operations::MaintenanceTiming;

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
    pub(crate) problems: Vec<String>,
    pub(super) period_seconds: u64,
    /// The settlement latency in each period of `period_seconds`.
    pub(super) latency_ms: Vec<LatencyPercentiles>,
    pub(super) settlements_by_second: Vec<u64>,
    pub(super) resources: BTreeMap<String, Vec<ResourceSample>>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct ResourceSample {
    pub(super) seconds: f64,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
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
        facts.push(("Longest pause", format!("{:.2} s", self.longest_pause_seconds)));
        let memory_growth = self.resources.values().filter_map(|samples| memory_growth_ratio(samples)).reduce(f64::max);
        facts.extend(
            memory_growth.map(|ratio| ("Memory", format!("at most {ratio:.2} times the peak of the first third"))),
        );
        facts.push(("Proved", format!("{} transactions", self.proved_transactions)));
        facts.extend(self.operations.iter().map(|timing| {
            let size = if timing.bytes > 0 { format!(" for {:.0} MB", megabytes(timing.bytes)) } else { String::new() };
            (
                timing.what.name(),
                format!("after {:.1} minutes, took {:.1} s{size}", timing.at / 60.0, timing.seconds),
            )
        }));
        facts.extend(self.problems.iter().map(|problem| ("Problem", problem.clone())));
        facts
    }

    pub(crate) fn to_html(&self) -> String {
        let mut page =
            HtmlPage::new("bench endurance", "three nodes, a validator, a prover and the load on one machine");
        let passed = self.problems.is_empty();
        let verdict = if passed {
            "Every batch is proved, and the nodes agree."
        } else {
            "The run failed; see the problems listed."
        };
        page.add_verdict(passed, verdict);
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
