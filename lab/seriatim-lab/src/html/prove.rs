//! The HTML report of the proving benchmark.

use crate::prove::{MemoryUseFit, ProveReport, ProvingMeasurement, ProvingMode};
use bench::html::{Chart, ChartLine, HtmlPage};

const MODES: [ProvingMode; 5] = [
    ProvingMode::FreshSolver,
    ProvingMode::OneSolver,
    ProvingMode::ColdCache,
    ProvingMode::WarmCache,
    ProvingMode::Checker,
];

/// Renders the proving benchmark's report as HTML.
#[must_use]
pub fn render_prove_report(report: &ProveReport) -> String {
    let mut page = HtmlPage::new(report.workload, &format!("{}; single-thread CPU time", report.solver));
    let verdict = if report.has_passed() {
        "All valid evidence was proved, and no invalid evidence was."
    } else {
        "Valid evidence was not proved, or an injected violation was missed; see the report."
    };
    page.add_verdict(report.has_passed(), verdict);
    let mut facts = vec![("Transactions proved", report.transactions.to_string())];
    for fit in &report.fits {
        let text = format!(
            "{}: {:.2} µs per transaction plus a fixed {:.0} µs; the measurements lie within {:.0} % of that line",
            fit.proving_mode.name(),
            fit.micros_per_transaction,
            fit.constant_micros,
            fit.largest_deviation_percent
        );
        facts.push(("Growth", text));
    }
    if let Some(fit) = &report.memory_fit {
        facts.push(("Memory growth", memory_growth(fit)));
    }
    if let Some(block) = &report.block {
        let yes_or_no = |holds: bool| if holds { "yes" } else { "no" };
        facts.push(("Block", format!("{} transactions, all proved: {}", block.transactions, yes_or_no(block.proved))));
        let injection_summary =
            format!("refuted: {}; identified: {}", yes_or_no(block.planted_refuted), yes_or_no(block.planted_named));
        facts.push(("Injected double spend", injection_summary));
    }
    if let Some(recorded) = &report.recorded {
        let text = format!(
            "{} transactions in {} batches: {:.2} µs each with a cold cache, {:.2} µs with a warm one",
            recorded.transactions,
            recorded.batches,
            recorded.cold_micros_per_transaction,
            recorded.warm_micros_per_transaction
        );
        facts.push(("A ledger's evidence", text));
    }
    page.add_summary_table(&facts);
    page.add_charts(&charts(report));
    let rows: Vec<Vec<String>> = report.rows.iter().map(|row| cells(row).to_vec()).collect();
    page.add_numeric_table("Measurements", &COLUMNS, &rows);
    if let Some(recorded) = &report.recorded {
        let steps = recorded.steps.iter();
        let rows: Vec<Vec<String>> =
            steps.map(|step| vec![step.name.to_owned(), format!("{:.2}", step.micros_per_transaction)]).collect();
        page.add_numeric_table(
            "Prover time by step for that evidence, with a warm cache",
            &["step", "µs per transaction"],
            &rows,
        );
    }
    page.finish(report.workload)
}

/// Describes how memory use grows with the number of transactions, for HTML and terminal output.
#[must_use]
pub fn memory_growth(fit: &MemoryUseFit) -> String {
    format!(
        "{:.0} bytes per transaction plus a fixed {:.0} MiB; the measurements lie within {:.0} % of that line",
        fit.bytes_per_transaction, fit.constant_mib, fit.largest_deviation_percent
    )
}

/// The column names of the measurements table, for HTML and terminal output.
pub const COLUMNS: [&str; 10] = [
    "workload",
    "contention",
    "depth",
    "size",
    "way",
    "ms",
    "transactions/s",
    "times faster",
    "hit rate",
    "without solver",
];

/// Formats one measurement as table cells, in the order of `COLUMNS`.
#[must_use]
pub fn cells(row: &ProvingMeasurement) -> [String; 10] {
    let lookups = row.pattern_hits + row.pattern_misses;
    let percent = |value: f64| if lookups == 0 { String::new() } else { format!("{value:.2} %") };
    let measured = if row.transactions < row.size { format!(" (first {})", row.transactions) } else { String::new() };
    [
        row.workload.clone(),
        format!("{} %", row.contention_percent),
        row.depth.to_string(),
        row.size.to_string(),
        format!("{}{measured}", row.proving_mode.name()),
        format!("{:.2}", row.seconds * 1e3),
        format!("{:.0}", row.transactions_per_second),
        row.times_faster_than_fresh.map_or_else(String::new, |times| format!("{times:.1}")),
        percent(percentage(row.pattern_hits, lookups)),
        percent(row.without_solver_percent),
    ]
}

fn percentage(part: u64, total: u64) -> f64 {
    bench::report::u64_to_f64(part) / bench::report::u64_to_f64(total) * 100.0
}

fn charts(report: &ProveReport) -> [Chart; 3] {
    let size = |row: &ProvingMeasurement| bench::report::usize_to_f64(row.size);
    let is_in_size_sweep =
        |row: &&ProvingMeasurement| row.workload == "mixed" && row.contention_percent == 5 && row.depth == 1;
    let by_size = |value: &dyn Fn(&ProvingMeasurement) -> f64| {
        MODES.map(|proving_mode| {
            let rows = report.rows.iter().filter(is_in_size_sweep).filter(|row| row.proving_mode == proving_mode);
            // Plot the logarithm of the size, so that the x axis has one tick per power of ten.
            ChartLine::new(proving_mode.name(), rows.map(|row| (size(row).log10(), value(row))).collect())
        })
    };
    let per_transaction = |row: &ProvingMeasurement| {
        row.seconds * 1e6 / bench::report::u64_to_f64(u64::try_from(row.transactions).unwrap_or(1))
    };

    let time = Chart::new("Time per transaction by size", "transactions, powers of ten", "µs per transaction")
        .with_log_scale()
        .with_lines(by_size(&per_transaction));
    let warm = report.rows.iter().filter(is_in_size_sweep).filter(|row| row.proving_mode == ProvingMode::WarmCache);
    let points = warm.map(|row| (size(row).log10(), row.resident_mib)).collect();
    let memory = Chart::new("Resident memory by size", "transactions, powers of ten", "MiB")
        .with_log_scale()
        .with_line(ChartLine::new("evidence, replay and prover", points));
    let contention = MODES.map(|proving_mode| {
        let rows = report.rows.iter().filter(|row| row.workload == "mixed" && row.depth == 1 && row.size == 10_000);
        let point = |row: &ProvingMeasurement| {
            let percent = bench::report::usize_to_f64(row.contention_percent);
            (percent, row.transactions_per_second)
        };
        let mut points: Vec<(f64, f64)> = rows.filter(|row| row.proving_mode == proving_mode).map(point).collect();
        points.sort_by(|one, other| one.0.total_cmp(&other.0));
        ChartLine::new(proving_mode.name(), points)
    });
    let contention = Chart::new(
        "Rate by contention, 10,000 transactions",
        "transactions that lose a race, %",
        "transactions per second",
    )
    .with_log_scale()
    .with_lines(contention);
    [time, memory, contention]
}
