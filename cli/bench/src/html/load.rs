//! The HTML report of one benchmark run.

use seams::saturating;

use super::HtmlPage;
use super::chart::{Chart, ChartLine};
use crate::report::{LatencyPercentiles, PerSecondMetrics, ProcessMetrics, ProcessSample, Report, u64_to_f64};

const TIME_AXIS_LABEL: &str = "time since measurement began, s";
const MEBIBYTE: f64 = 1_048_576.0;

/// Renders the report of a benchmark run as an HTML page.
#[must_use]
pub fn render_load_report(report: &Report) -> String {
    let settings: Vec<String> = report.settings.iter().map(|(name, value)| format!("{name} {value}")).collect();
    let cluster = format!("nodes {}, validators {}", report.nodes, report.validators);
    let mut page = HtmlPage::new(&report.workload, &format!("{cluster}, {}", settings.join(", ")));
    let verdict = match (report.has_passed(), report.audit_skipped) {
        (true, false) => {
            "The final state passed the audit: heads agree, nothing is lost or locked, assets are conserved."
        }
        (true, true) => "The final state was not audited.",
        (false, _) => "The run failed; see the problems listed.",
    };
    page.add_verdict(report.has_passed(), verdict);
    page.add_summary_table(&summary_rows(report));
    page.add_charts(&charts(report));
    add_stage_tables(&mut page, report);
    page.finish(&report.workload)
}

fn add_stage_tables(page: &mut HtmlPage, report: &Report) {
    if report.stages.is_empty() {
        return;
    }
    let rows = (1_u32..).zip(&report.stages).map(|(minute, it)| vec![minute.to_string(), it.bottleneck.clone()]);
    page.add_numeric_table("Bottleneck", &["Minute", "Limit"], &rows.collect::<Vec<_>>());
    for role in ["node", "prover"] {
        let mut stages: Vec<(&str, Vec<String>)> = Vec::new();
        for (minute, times) in report.stages.iter().enumerate() {
            for (stage, [cpu, wait]) in times.cpu_and_wait_micros_per_transaction(role) {
                let row = stages.iter().position(|(name, _)| *name == stage).unwrap_or_else(|| {
                    stages.push((stage, vec![String::new(); report.stages.len()]));
                    stages.len() - 1
                });
                stages[row].1[minute] = format!("{cpu:.1} ({wait:.0})");
            }
        }
        let names: Vec<&str> = ["Minute"].into_iter().chain(stages.iter().map(|(name, _)| *name)).collect();
        let row = |minute: usize| {
            [(minute + 1).to_string()].into_iter().chain(stages.iter().map(|(_, it)| it[minute].clone())).collect()
        };
        if !stages.is_empty() {
            let heading = format!("CPU time (and wait time) of a {role} by stage, µs per transaction");
            page.add_numeric_table(&heading, &names, &(0..report.stages.len()).map(row).collect::<Vec<_>>());
        }
    }
}

fn summary_rows(report: &Report) -> Vec<(&'static str, String)> {
    let rate = |count: u64, per_second: f64| format!("{count} in {:.0} s: {per_second:.0}/s", report.seconds);
    let mut facts = vec![
        ("Settlements", rate(report.settlements_committed, report.settlements_per_second)),
        ("Settlement latency", format_latency(&report.settlement_latency_ms)),
        ("Transactions", rate(report.transactions_committed, report.transactions_per_second)),
        ("Transaction latency", format_latency(&report.transaction_latency_ms)),
    ];
    if let Some(offered) = &report.offered {
        let text =
            format!("{:.0}/s; {} settlements were pushed back", offered.settlements_per_second, offered.pushed_back);
        facts.push(("Offered", text));
    }
    facts.push(("Refused transactions", report.refused.to_string()));
    let rejection_counts: Vec<String> =
        report.rejected.iter().map(|(reason, count)| format!("{reason}: {count}")).collect();
    facts.push((
        "Rejected transactions",
        if rejection_counts.is_empty() { "none".to_owned() } else { rejection_counts.join(", ") },
    ));
    if let Some(resources) = &report.resources {
        let cpu = resources.cpu_micros_per_transaction.iter().map(|(role, micros)| format!("{role} {micros:.0} µs"));
        facts.push(("CPU per transaction", cpu.collect::<Vec<_>>().join(", ")));
        for (name, bytes) in [("Memory, peak", &resources.rss_peak_bytes), ("Disk at the end", &resources.disk_bytes)] {
            let per_process = bytes.iter().map(|(process, bytes)| format!("{process} {:.0} MiB", mebibytes(*bytes)));
            facts.push((name, per_process.collect::<Vec<_>>().join(", ")));
        }
    }
    facts.retain(|(_, value)| !value.is_empty());
    facts.extend(report.problems.iter().map(|problem| ("Problem", problem.clone())));
    facts
}

fn format_latency(latency: &LatencyPercentiles) -> String {
    let LatencyPercentiles { p50, p95, p99, max } = latency;
    format!("p50 {p50:.1} ms, p95 {p95:.1} ms, p99 {p99:.1} ms, longest {max:.0} ms")
}

fn charts(report: &Report) -> [Chart; 5] {
    let timeline = |name: &str, value: &dyn Fn(&PerSecondMetrics) -> f64| {
        let middle = |second: usize| u64_to_f64(saturating::to_u64(second)) + 0.5;
        let points = report.timeline.iter().enumerate().map(|(second, metrics)| (middle(second), value(metrics)));
        ChartLine::new(name, points.collect())
    };
    let count_line = |name: &str, count: &dyn Fn(&PerSecondMetrics) -> u64| {
        let any = report.timeline.iter().any(|metrics| count(metrics) > 0);
        let line = timeline(name, &|metrics| u64_to_f64(count(metrics)));
        any.then_some(line)
    };
    let throughput = Chart::new("Throughput", TIME_AXIS_LABEL, "per second")
        .with_lines(count_line("settlements committed", &|metrics| metrics.settlements))
        .with_lines(count_line("transactions committed", &|metrics| metrics.transactions))
        .with_lines(count_line("settlements offered", &|metrics| metrics.offered))
        .with_lines(count_line("settlements pushed back", &|metrics| metrics.pushed_back))
        .with_lines(count_line("transactions refused", &|metrics| metrics.refused));
    let settlements = Chart::new("Settlement latency", TIME_AXIS_LABEL, "ms")
        .with_log_scale()
        .with_line(timeline("p50", &|metrics| metrics.settlement_latency_ms.p50))
        .with_line(timeline("p99", &|metrics| metrics.settlement_latency_ms.p99))
        .with_line(timeline("longest", &|metrics| metrics.settlement_latency_ms.max));
    let transactions = Chart::new("Transaction latency", TIME_AXIS_LABEL, "ms")
        .with_log_scale()
        .with_line(timeline("p50", &|metrics| metrics.transaction_latency_ms.p50))
        .with_line(timeline("p99", &|metrics| metrics.transaction_latency_ms.p99))
        .with_line(timeline("longest", &|metrics| metrics.transaction_latency_ms.max));
    let cpu =
        Chart::new("CPU by process", TIME_AXIS_LABEL, "busy cores").with_lines(report.processes.iter().map(cpu_line));
    let memory = |process: &ProcessMetrics| {
        let point = |sample: &ProcessSample| (sample.seconds, mebibytes(sample.rss_bytes));
        ChartLine::new(process.name.clone(), process.samples.iter().map(point).collect())
    };
    let memory = Chart::new("Resident memory by process", TIME_AXIS_LABEL, "MiB")
        .with_lines(report.processes.iter().map(memory));
    [throughput, settlements, transactions, cpu, memory]
}

fn cpu_line(process: &ProcessMetrics) -> ChartLine {
    let utilisation_point = |pair: &[ProcessSample]| {
        let (cpu, time) = (pair[1].cpu_seconds - pair[0].cpu_seconds, pair[1].seconds - pair[0].seconds);
        (pair[0].seconds + time / 2.0, cpu / time)
    };
    ChartLine::new(process.name.clone(), process.samples.windows(2).map(utilisation_point).collect())
}

fn mebibytes(bytes: u64) -> f64 {
    u64_to_f64(bytes) / MEBIBYTE
}
