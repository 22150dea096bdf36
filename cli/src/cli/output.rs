//! Prints benchmark and demo reports as text or JSON, and writes them to files.

use std::path::Path;

use ::bench::report::ProofMetrics;
use ::bench::report::{LatencyPercentiles, Report, ResourceUsage};
use ::bench::sustained::SustainedThroughput;
use anyhow::Context as _;
use client::party_file::{is_party_file, is_policy_key};
use indicatif::BinaryBytes;

/// Prints a report, and writes it to a file if one is given.
pub(crate) fn emit_report(report: &Report, file: Option<&Path>, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", report.to_json());
    } else {
        print_text_report(report);
    }
    match file {
        Some(file) => write_report_file(file, &report.to_json()),
        None => Ok(()),
    }
}

/// Prints the text report for one of several benchmark runs. With `json`, prints nothing, because the final summary
/// includes every run.
pub fn print_run_report(report: &Report, json: bool) {
    if !json {
        print_text_report(report);
    }
}

/// Prints a summary of several runs if JSON was requested, and writes it to `file` if given. The individual runs have
/// already been printed as text.
pub fn emit_summary(report: &Report, file: Option<&Path>, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", report.to_json());
    }
    match file {
        Some(file) => write_report_file(file, &report.to_json()),
        None => Ok(()),
    }
}

/// Writes an HTML page.
pub fn write_html(file: &Path, html: &str) -> anyhow::Result<()> {
    write_report_file(file, html)?;
    eprintln!("Wrote {}", file.display());
    Ok(())
}

/// Writes text and a final line break.
///
/// # Errors
/// If the file contains a private key, or cannot be written.
pub fn write_report_file(file: &Path, text: &str) -> anyhow::Result<()> {
    ensure_not_key_file(file)?;
    std::fs::write(file, format!("{text}\n")).with_context(|| format!("writing the report to {}", file.display()))
}

/// Fails if writing this file would destroy a private key.
pub(crate) fn ensure_not_key_file(file: &Path) -> anyhow::Result<()> {
    const KEY_FILE_BYTES_MAX: u64 = 64 * 1024;
    let is_small = std::fs::metadata(file).is_ok_and(|found| found.is_file() && found.len() <= KEY_FILE_BYTES_MAX);
    let content = is_small.then(|| seams::files::read_text(file).ok()).flatten().unwrap_or_default();
    let is_seed = hex::decode(content.trim()).is_ok_and(|seed| seed.len() == 32);
    anyhow::ensure!(
        !is_seed && !content.contains("PRIVATE KEY-----") && !is_policy_key(file) && !is_party_file(file),
        "{} contains a key and will not be overwritten: choose another file",
        file.display()
    );
    Ok(())
}

fn print_text_report(report: &Report) {
    println!("\n{}", report.workload);
    if let Some(graph) = &report.graph {
        print_row(
            "block",
            format!(
                "{} transactions, {} inputs, {} outputs ({} without value omitted)",
                graph.transactions, graph.inputs, graph.outputs, graph.outputs_without_value
            ),
        );
        print_row(
            "graph",
            format!("{} in-block spends, depth {}, width {}", graph.in_block_spends, graph.depth, graph.width),
        );
        print_row(
            "as ledger transactions",
            format!("{}, and {} more to fund them", graph.ledger_transactions, graph.funding_transactions),
        );
    }
    if report.settlements_committed > 0 {
        print_row(
            "settlements",
            format!(
                "{} in {:.1} s: {:.0}/s",
                report.settlements_committed, report.seconds, report.settlements_per_second
            ),
        );
        print_row("settlement latency", format_latency(&report.settlement_latency_ms));
    }
    if let Some(SustainedThroughput {
        first_settlements_per_second: first,
        last_settlements_per_second: last,
        corrected_share,
        lowest_minute_share,
    }) = report.sustained
    {
        let rates = format!("{last:.0}/s in the last three minutes, {first:.0}/s in the first");
        print_row(
            "sustained",
            format!("{rates}: {corrected_share:.2} of the initial rate, corrected for the machine's drift"),
        );
        print_row("slowest minute", format!("{lowest_minute_share:.2} of the first, corrected"));
    }
    print_row(
        "transactions",
        format!(
            "{} in {:.1} s: {:.0}/s",
            report.transactions_committed, report.seconds, report.transactions_per_second
        ),
    );
    print_row("transaction latency", format_latency(&report.transaction_latency_ms));
    if let Some(offered) = &report.offered {
        print_row("offered", format!("{:.0}/s, {} settlements", offered.settlements_per_second, offered.settlements));
        print_row("pushed back", format!("{} settlements", offered.pushed_back));
    }
    if let Some(resources) = &report.resources {
        print_resources(resources);
    }
    print_stages(report);
    for fault in &report.faults {
        print_row("fault", fault.clone());
    }
    let rejection_counts: Vec<String> =
        report.rejected.iter().map(|(reason, count)| format!("{reason}: {count}")).collect();
    print_row(
        "rejected",
        if rejection_counts.is_empty() { "none".to_owned() } else { rejection_counts.join(", ") },
    );
    print_row("unknown outcomes", report.unknown.to_string());
    if report.audit_skipped {
        print_row("end state", "not audited".to_owned());
    } else {
        print_audit(report);
    }
    if let Some(proofs) = &report.proofs {
        print_proofs(proofs);
    }
    for problem in &report.problems {
        print_row("PROBLEM", problem.clone());
    }
    let verdict = match (report.has_passed(), report.audit_skipped) {
        (true, false) => "Everything holds.",
        (true, true) => "No problem was found. The end state was not audited.",
        (false, _) => "NOT GOOD: see above.",
    };
    println!("  {verdict}");
}

fn print_stages(report: &Report) {
    for (number, minute) in (1..).zip(&report.stages) {
        print_row(&format!("bottleneck, minute {number}"), minute.bottleneck.clone());
        for role in ["node", "prover"] {
            let times = minute.cpu_and_wait_micros_per_transaction(role);
            let stages: Vec<String> = times.iter().map(|(stage, [cpu, _])| format!("{stage} {cpu:.1}")).collect();
            if !stages.is_empty() {
                print_row(&format!("  CPU µs/tx, mean {role}"), stages.join(", "));
            }
        }
    }
}

fn print_audit(report: &Report) {
    print_row("acknowledged and lost", report.lost.to_string());
    print_row(
        "heads agree",
        format!("{} ({} nodes, recomputed from the history of each)", yes_or_no(report.heads_agree), report.nodes),
    );
    print_row("assets conserved", yes_or_no(report.conserved).to_owned());
    print_row("receipts verified offline", report.receipts_verified.to_string());
}

fn print_proofs(proofs: &ProofMetrics) {
    print_row(
        "attested and verified",
        format!("{} batches with {} transactions", proofs.attested_batches, proofs.attested_transactions),
    );
    print_row("failed proofs", format!("{} refuted, {} inconclusive", proofs.refuted, proofs.inconclusive));
    print_row("attestation lag", format_latency(&proofs.attestation_lag_ms));
    let batches = &proofs.attestation_lag_batches;
    print_row(
        "  in batches",
        format!("p50 {:.0}   p95 {:.0}   p99 {:.0}   max {:.0}", batches.p50, batches.p95, batches.p99, batches.max),
    );
    print_row("pattern cache", format!("{} hits, {} misses", proofs.pattern_hits, proofs.pattern_misses));
    print_row(
        "prover speed",
        format!("{:.0} transactions per second of work", proofs.proved_transactions_per_second),
    );
}

fn print_resources(resources: &ResourceUsage) {
    let role = |(role, micros): (&String, &f64)| format!("{role} {micros:.0} us");
    let cpu: Vec<String> = resources.cpu_micros_per_transaction.iter().map(role).collect();
    print_row("cpu per transaction", cpu.join("   "));
    let size = |(name, bytes): (&String, &u64)| format!("{name} {}", BinaryBytes(*bytes));
    let memory: Vec<String> = resources.rss_peak_bytes.iter().map(size).collect();
    print_row("memory, peak", memory.join("   "));
    if !resources.disk_bytes.is_empty() {
        let disk: Vec<String> = resources.disk_bytes.iter().map(size).collect();
        print_row("disk", disk.join("   "));
    }
}

fn print_row(name: &str, value: impl std::fmt::Display) {
    println!("  {name:<26} {value}");
}

const fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "NO" }
}

fn format_latency(latency: &LatencyPercentiles) -> String {
    format!(
        "p50 {:.2} ms   p95 {:.2} ms   p99 {:.2} ms   max {:.0} ms",
        latency.p50, latency.p95, latency.p99, latency.max
    )
}

/// Asks the user whether to continue with `subject`. Any input other than yes declines.
pub(super) fn confirm(subject: &str) -> std::io::Result<bool> {
    eprint!("Continue with {subject}? [y/N] ");
    let mut input = String::new();
    std::io::stdin().read_line(&mut input)?;
    Ok(["y", "yes"].iter().any(|yes| input.trim().eq_ignore_ascii_case(yes)))
}
