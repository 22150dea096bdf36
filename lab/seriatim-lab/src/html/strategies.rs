//! The HTML report of the contention strategy benchmark.

use crate::strategies::load::ScenarioResult;
use crate::strategies::report::{Curve, ExpectedRelation, FigureRow, StrategiesReport, display_name};
use bench::html::{Chart, ChartLine, HtmlPage};
use bench::report::u64_to_f64;

/// The column names of the table that compares measured and predicted values, for HTML and terminal output.
pub const STRATEGY_COLUMNS: [&str; 6] = ["strategy", "figure", "model", "measured", "ratio", "holds"];

/// Renders the strategy benchmark's report as HTML.
#[must_use]
pub fn render_strategies_report(report: &StrategiesReport) -> String {
    let settings: Vec<String> = report.settings.iter().map(|(name, value)| format!("{name} {value}")).collect();
    let title = format!("{}, {}", report.workload, report.mode);
    let mut page = HtmlPage::new(&title, &settings.join(", "));
    page.add_verdict(report.failing_rows().count() == 0, &describe_target_results(report));
    page.add_verdict(report.has_passed(), describe_audit_result(report));
    let remarks: Vec<(&str, String)> = report.remarks.iter().map(|remark| ("Remark", remark.clone())).collect();
    let problems = report.audit.problems.iter().map(|problem| ("Problem", problem.clone()));
    page.add_summary_table(&remarks.into_iter().chain(problems).collect::<Vec<_>>());
    page.add_charts(&charts(report));
    page.add_labelled_table("Figures", &STRATEGY_COLUMNS, &figure_rows(report));
    let runs: Vec<Vec<String>> = report.runs.iter().map(run_cells).collect();
    page.add_numeric_table("Runs", &RUN_COLUMNS, &runs);
    page.finish(&title)
}

/// Returns the rows of the table of figures. A strategy's name appears only in its first row.
fn figure_rows(report: &StrategiesReport) -> Vec<Vec<String>> {
    let mut last = "";
    let mut rows = Vec::with_capacity(report.rows.len());
    for row in &report.rows {
        let mut cells = row_cells(row).to_vec();
        if let (true, Some(name)) = (row.strategy == last, cells.first_mut()) {
            name.clear();
        }
        last = &row.strategy;
        rows.push(cells);
    }
    rows
}

fn describe_target_results(report: &StrategiesReport) -> String {
    let target_count = report.rows.iter().filter(|row| row.wanted != ExpectedRelation::Beside).count();
    match report.failing_rows().count() {
        0 => format!("All {target_count} figures that have a target meet it."),
        missed => format!("{missed} of the {target_count} figures that have a target miss it: see \"NO\" below."),
    }
}

fn describe_audit_result(report: &StrategiesReport) -> &'static str {
    match (report.audit.audit_skipped, report.audit.has_passed()) {
        (true, true) => "The final state was not audited.",
        (true, false) => "The run failed; see the problems listed.",
        (false, true) => {
            "The final state passed the audit: heads agree, nothing is lost or locked, assets are conserved."
        }
        (false, false) => "The final state failed the audit; see the problems listed.",
    }
}

/// Formats one figure as table cells, in the order of `STRATEGY_COLUMNS`.
#[must_use]
pub fn row_cells(row: &FigureRow) -> [String; 6] {
    let value = |value: f64| format!("{} {}", format_number(value), row.unit).trim_end().to_owned();
    let model = row.model.map_or_else(String::new, |model| match row.wanted {
        ExpectedRelation::AtMost => format!("≤ {}", value(model)),
        ExpectedRelation::AtLeast => format!("≥ {}", value(model)),
        ExpectedRelation::About | ExpectedRelation::Beside => value(model),
    });
    let ratio = row.ratio().filter(|_| matches!(row.wanted, ExpectedRelation::About | ExpectedRelation::Beside));
    let holds = match (row.wanted, row.meets_expectation()) {
        (ExpectedRelation::Beside, _) => "",
        (_, true) => "yes",
        (_, false) => "NO",
    };
    [
        row.strategy.clone(),
        display_name(&row.figure).to_owned(),
        model,
        value(row.measured),
        ratio.map_or_else(String::new, |ratio| format!("{ratio:.3}")),
        holds.to_owned(),
    ]
}

fn format_number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        size if size >= 1_000.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 0.1 => format!("{value:.3}"),
        _ => format!("{value:.5}"),
    }
}

const RUN_COLUMNS: [&str; 12] = [
    "run",
    "settled",
    "settlements/s",
    "p50 ms",
    "p95 ms",
    "p99 ms",
    "transactions",
    "wasted",
    "retries",
    "upkeep",
    "failed",
    "rejected/s",
];

fn run_cells(run: &ScenarioResult) -> Vec<String> {
    let rejected: Vec<String> =
        run.rejected_per_second.iter().map(|(reason, rate)| format!("{} {reason}", format_number(*rate))).collect();
    vec![
        run.scenario.clone(),
        run.settled.to_string(),
        format_number(run.settlements_per_second),
        format_number(run.latency_ms.p50),
        format_number(run.latency_ms.p95),
        format_number(run.latency_ms.p99),
        run.transactions.to_string(),
        format!("{:.2} %", run.wasted_share * 100.0),
        run.retries.to_string(),
        run.upkeep.to_string(),
        run.failed.values().sum::<u64>().to_string(),
        rejected.join(", "),
    ]
}

fn charts(report: &StrategiesReport) -> Vec<Chart> {
    let mut charts = vec![latency_by_throughput_chart(report)];
    charts.extend(report.curves.iter().map(curve_chart));
    let mut unspent = Chart::new("Unspent positions of the hot parties", "time, s", "positions");
    for run in POOLING_STRATEGIES.iter().filter_map(|kind| run_with_most_positions(report, kind)) {
        let points = run.live_positions.iter().map(|(at, unspent)| (*at, u64_to_f64(*unspent)));
        unspent = unspent.with_line(ChartLine::new(run.scenario.clone(), points.collect()));
    }
    charts.push(unspent);
    charts
}

/// The strategies that spread a balance over many positions. The report charts their unspent position counts.
const POOLING_STRATEGIES: [&str; 3] = ["bookkeeping", "shards", "p99"];

/// Returns the run of the strategy `kind` that had the highest peak number of unspent positions.
fn run_with_most_positions<'a>(report: &'a StrategiesReport, kind: &str) -> Option<&'a ScenarioResult> {
    let peak_positions = |run: &ScenarioResult| run.live_positions.iter().map(|(_, unspent)| *unspent).max();
    let runs = report.runs.iter().filter(|run| run.strategy.split(':').next() == Some(kind));
    runs.filter(|run| peak_positions(run).is_some()).max_by_key(|run| peak_positions(run))
}

fn latency_by_throughput_chart(report: &StrategiesReport) -> Chart {
    let mut kinds: Vec<&str> = Vec::new();
    for run in &report.runs {
        let kind = run.strategy.split(':').next().unwrap_or_default();
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    let chart =
        Chart::new("Latency by throughput, one point per run", "settlements per second", "settlement latency p50, ms");
    kinds.into_iter().fold(chart.with_log_scale().into_scatter_plot(), |chart, kind| {
        let runs = report.runs.iter().filter(|run| run.strategy.split(':').next() == Some(kind));
        let timed = runs.filter(|run| run.burst_seconds == 0.0);
        chart.with_line(ChartLine::new(
            kind,
            timed.map(|run| (run.settlements_per_second, run.latency_ms.p50)).collect(),
        ))
    })
}

fn curve_chart(curve: &Curve) -> Chart {
    let model = curve.points.iter().filter_map(|point| point.model.map(|model| (point.at, model)));
    let measured = curve.points.iter().map(|point| (point.at, point.measured));
    Chart::new(curve.title.clone(), curve.along.clone(), curve.value.clone())
        .with_line(ChartLine::new("model", model.collect()))
        .with_line(ChartLine::new("measured", measured.collect()))
}
