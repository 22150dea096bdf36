//! Writes and prints the results of `chaos run` and `chaos check`.

use std::path::{Path, PathBuf};

use chaos_tests::report::{LiveReport, render_html};
use seriatim::cli::output;

/// Returns the output directory of a run: `chosen` if given, otherwise the first of `chaos/NAME`, `chaos/NAME-2`, …
/// that contains no report.
pub(super) fn output_directory(chosen: Option<PathBuf>, name: &str) -> anyhow::Result<PathBuf> {
    let is_free = |directory: &PathBuf| !directory.join("report.json").exists();
    let first = PathBuf::from(format!("chaos/{name}"));
    let numbered = (2_u64..).map(|suffix| PathBuf::from(format!("chaos/{name}-{suffix}")));
    let directory = chosen.or_else(|| [first.clone()].into_iter().chain(numbered).find(is_free)).unwrap_or(first);
    anyhow::ensure!(
        is_free(&directory),
        "{} already holds another run: choose another directory with --out, or remove this one",
        directory.display()
    );
    Ok(directory)
}

/// Writes the JSON and HTML reports to `directory`. Also prints the report, even if writing fails.
pub(super) fn write_and_print(report: &LiveReport, directory: &Path, json: bool) -> anyhow::Result<()> {
    let text = report.to_json();
    let write_result = output::write_report_file(&directory.join("report.json"), &text)
        .and_then(|()| output::write_html(&directory.join("report.html"), &render_html(report)));
    if json {
        println!("{text}");
    } else {
        print_report(report);
    }
    write_result
}

fn print_report(report: &LiveReport) {
    if let Some(cluster) = &report.setting.cluster {
        println!("\nChecked the cluster {cluster} for {:.0} s", report.seconds);
        let observations = report.outages_and_leader_changes();
        observations.iter().for_each(|(at, observation)| println!("  at {at:>6.1} s: {observation}"));
        if observations.is_empty() {
            println!("  No outage or leader change was observed.");
        }
    } else {
        println!("\n{} faults in {:.0} s; network: {}", report.faults.len(), report.seconds, report.setting.network);
    }
    let totals = &report.totals;
    println!(
        "  {} client calls; transactions: {} committed, {} rejected, {} refused, {} unknown; {} reads; {} batches",
        totals.operations,
        totals.committed,
        totals.rejected,
        totals.refused,
        totals.unknown,
        totals.reads,
        totals.batches
    );
    if let (Some(median), Some(worst)) = (report.recovery_median, report.recovery_worst) {
        println!(
            "  leader killed {} times: commits resumed after {median:.2} s (median), {worst:.2} s (maximum)",
            report.recoveries.len()
        );
    }
    if let Some(summary) = report.availability_summary() {
        println!("  availability: {summary}");
    }
    if let Some(drivers) = &report.drivers {
        println!("  drivers: {}", drivers.summary());
    }
    println!("  {:<85} {:>8}  Result", "Property", "Checked");
    for verdict in &report.verdicts {
        println!("  {:<13} {:<71} {:>8}  {}", verdict.label, verdict.sentence, verdict.checked, verdict.summary());
        verdict.reported.iter().for_each(|reported| println!("      {reported}"));
    }
    report.setting.skipped.iter().for_each(|line| println!("  skipped: {line}"));
    println!("  {}", report.conclusion());
}
