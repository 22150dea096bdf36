//! The HTML report of the scaling benchmark.

use crate::scale::{ScaleReport, ScaleRunResult, SweptParameter};
use bench::html::{Chart, ChartLine, HtmlPage};
use bench::processes::{LOAD_GENERATOR_ROLE, NODE_ROLE, VALIDATOR_ROLE};
use bench::report::{Report, u64_to_f64};

const OFFERED_LOAD_AXIS_LABEL: &str = "settlements offered per second";

/// Renders the scaling benchmark's report as HTML.
#[must_use]
pub fn render_scale_report(scale: &ScaleReport) -> String {
    let capacity = format!(
        "A closed loop reached {:.0} settlements per second; open loops offered percentages of that rate.",
        scale.capacity_settlements_per_second
    );
    let mut page = HtmlPage::new(&scale.workload, &capacity);
    let verdict = if scale.has_passed() { "Every run passed." } else { "A run failed; see the report." };
    page.add_verdict(scale.has_passed(), verdict);
    let rows: Vec<Vec<String>> = scale.points.iter().map(|point| cells(point).to_vec()).collect();
    page.add_numeric_table("Runs", &COLUMNS, &rows);
    page.add_charts(&charts(scale));
    page.finish(&scale.workload)
}

/// The column names of the table of runs, for HTML and terminal output.
pub const COLUMNS: [&str; 9] =
    ["run", "nodes", "validators", "offered/s", "settlements/s", "pushed back", "p50 ms", "p99 ms", "node CPU µs/tx"];

/// Formats one run as table cells, in the order of `COLUMNS`.
#[must_use]
pub fn cells(ScaleRunResult { sweep, report }: &ScaleRunResult) -> [String; 9] {
    let run = match sweep {
        SweptParameter::Capacity => "closed loop".to_owned(),
        SweptParameter::OfferedLoad { percent } => format!("open loop, {percent} %"),
        SweptParameter::InFlight { pairs } => format!("{pairs} in flight"),
        SweptParameter::Nodes => "by nodes".to_owned(),
        SweptParameter::Validators => "by validators".to_owned(),
    };
    let offered = report.offered.as_ref();
    [
        run,
        report.nodes.to_string(),
        report.validators.to_string(),
        offered.map_or_else(String::new, |offered| format!("{:.0}", offered.settlements_per_second)),
        format!("{:.0}", report.settlements_per_second),
        offered.map_or_else(String::new, |offered| offered.pushed_back.to_string()),
        format!("{:.1}", report.settlement_latency_ms.p50),
        format!("{:.1}", report.settlement_latency_ms.p99),
        cpu_micros_per_transaction(report, NODE_ROLE).map_or_else(String::new, |micros| format!("{micros:.0}")),
    ]
}

fn cpu_micros_per_transaction(report: &Report, role: &str) -> Option<f64> {
    report.resources.as_ref()?.cpu_micros_per_transaction.get(role).copied()
}

fn charts(scale: &ScaleReport) -> Vec<Chart> {
    let offered = |value: &dyn Fn(&Report) -> f64| -> Vec<(f64, f64)> {
        let loads = scale.points.iter().filter(|point| matches!(point.sweep, SweptParameter::OfferedLoad { .. }));
        let reports = loads.map(|point| &point.report);
        reports.map(|report| (offered_settlements_per_second(report), value(report))).collect()
    };
    let throughput = Chart::new("Rate against offered load", OFFERED_LOAD_AXIS_LABEL, "settlements per second")
        .with_line(ChartLine::new("committed", offered(&|report| report.settlements_per_second)))
        .with_line(ChartLine::new("offered load", offered(&offered_settlements_per_second)));
    let latency = Chart::new("Latency against offered load", OFFERED_LOAD_AXIS_LABEL, "settlement latency, ms")
        .with_log_scale()
        .with_line(ChartLine::new("p50", offered(&|report| report.settlement_latency_ms.p50)))
        .with_line(ChartLine::new("p99", offered(&|report| report.settlement_latency_ms.p99)));
    let in_flight = |name, latency: fn(&Report) -> f64| {
        let runs = scale.points.iter().filter(|point| matches!(point.sweep, SweptParameter::InFlight { .. }));
        ChartLine::new(name, runs.map(|point| (point.report.settlements_per_second, latency(&point.report))).collect())
    };
    let curve =
        Chart::new("1, 2, 4, … 4,096 settlements in flight", "settlements per second", "settlement latency, ms")
            .with_log_scale()
            .with_line(in_flight("p50", |report| report.settlement_latency_ms.p50))
            .with_line(in_flight("p99", |report| report.settlement_latency_ms.p99));
    let mut charts = vec![throughput, latency, curve];
    for (sweep, size) in [(SweptParameter::Nodes, NODE_ROLE), (SweptParameter::Validators, VALIDATOR_ROLE)] {
        charts.extend(charts_by_cluster_size(scale, sweep, size));
    }
    charts
}

fn charts_by_cluster_size(scale: &ScaleReport, sweep: SweptParameter, size: &'static str) -> [Chart; 3] {
    let by_size = |value: &dyn Fn(&Report) -> Option<f64>| -> Vec<(f64, f64)> {
        let reports = scale.points.iter().filter(|point| point.sweep == sweep).map(|point| &point.report);
        let count =
            |report: &Report| u64_to_f64(if sweep == SweptParameter::Nodes { report.nodes } else { report.validators });
        reports.filter_map(|report| Some((count(report), value(report)?))).collect()
    };
    let rate = Chart::new(format!("Rate by {size}, closed loop"), size, "settlements per second")
        .with_line(ChartLine::new("committed", by_size(&|report| Some(report.settlements_per_second))));
    let latency = Chart::new(format!("Latency by {size}, closed loop"), size, "settlement latency, ms")
        .with_log_scale()
        .with_line(ChartLine::new("p50", by_size(&|report| Some(report.settlement_latency_ms.p50))))
        .with_line(ChartLine::new("p99", by_size(&|report| Some(report.settlement_latency_ms.p99))));
    let roles = [NODE_ROLE, VALIDATOR_ROLE, LOAD_GENERATOR_ROLE];
    let cpu = Chart::new(format!("CPU per transaction by {size}"), size, "µs, all processes of a role").with_lines(
        roles.map(|role| ChartLine::new(role, by_size(&|report| cpu_micros_per_transaction(report, role)))),
    );
    [rate, latency, cpu]
}

fn offered_settlements_per_second(report: &Report) -> f64 {
    report.offered.as_ref().map_or(0.0, |offered| offered.settlements_per_second)
}
