//! Prints benchmark and demo reports as text or JSON, and writes them to files.

use std::path::Path;

use ::bench::report::ProofMetrics;
use ::bench::report::{Latency, Report, Resources};
use ::bench::sustained::SustainedThroughput;
use anyhow::Context as _;
use client::party_file::{is_party_file, is_policy_key};
use indicatif::BinaryBytes;

/// Prints a report, and writes it to a file if one is given.
pub(crate) fn report(report: &Report, file: Option<&Path>, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", report.to_json());
    } else {
        print(report);
    }
    match file {
        Some(file) => write(file, &report.to_json()),
        None => Ok(()),
    }
}

/// Prints one of several reports. With `json`, prints nothing, because the last report contains all of them.
pub fn show(report: &Report, json: bool) {
    if !json {
        print(report);
    }
}

/// Prints a summary of several runs if JSON was requested, and writes it to `file` if given. The individual runs have
/// already been printed as text.
pub fn whole(report: &Report, file: Option<&Path>, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", report.to_json());
    }
    match file {
        Some(file) => write(file, &report.to_json()),
        None => Ok(()),
    }
}

/// Writes an HTML page.
pub fn page(file: &Path, html: &str) -> anyhow::Result<()> {
    write(file, html)?;
    eprintln!("Wrote {}", file.display());
    Ok(())
}

/// Writes text and a final line break.
///
/// # Errors
/// If the file contains a private key, or cannot be written.
pub fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    refuse_key_file(file)?;
    std::fs::write(file, format!("{text}\n")).with_context(|| format!("writing the report to {}", file.display()))
}

/// Fails if writing this file would destroy a private key.
pub(crate) fn refuse_key_file(file: &Path) -> anyhow::Result<()> {
    const KEY_BYTES_MAX: u64 = 64 * 1024;
    let is_small = std::fs::metadata(file).is_ok_and(|found| found.is_file() && found.len() <= KEY_BYTES_MAX);
    let content = is_small.then(|| seams::files::read_text(file).ok()).flatten().unwrap_or_default();
    let is_seed = hex::decode(content.trim()).is_ok_and(|seed| seed.len() == 32);
    anyhow::ensure!(
        !is_seed && !content.contains("PRIVATE KEY-----") && !is_policy_key(file) && !is_party_file(file),
        "{} contains a key and will not be overwritten: choose another file",
        file.display()
    );
    Ok(())
}

fn print(report: &Report) {
    println!("\n{}", report.workload);
    if let Some(graph) = &report.graph {
        line(
            "block",
            format!(
                "{} transactions, {} inputs, {} outputs ({} without value omitted)",
                graph.transactions, graph.inputs, graph.outputs, graph.outputs_without_value
            ),
        );
        line(
            "graph",
            format!("{} in-block spends, depth {}, width {}", graph.in_block_spends, graph.depth, graph.width),
        );
        line(
            "as ledger transactions",
            format!("{}, and {} more to fund them", graph.ledger_transactions, graph.funding_transactions),
        );
    }
    if report.settlements_committed > 0 {
        line(
            "settlements",
            format!(
                "{} in {:.1} s: {:.0}/s",
                report.settlements_committed, report.seconds, report.settlements_per_second
            ),
        );
        line("settlement latency", latency(&report.settlement_latency_ms));
    }
    if let Some(SustainedThroughput {
        first_settlements_per_second: first,
        last_settlements_per_second: last,
        corrected_share,
        lowest_minute_share,
    }) = report.sustained
    {
        let rates = format!("{last:.0}/s in the last three minutes, {first:.0}/s in the first");
        line(
            "sustained",
            format!("{rates}: {corrected_share:.2} of the initial rate, corrected for the machine's drift"),
        );
        line("slowest minute", format!("{lowest_minute_share:.2} of the first, corrected"));
    }
    line(
        "transactions",
        format!(
            "{} in {:.1} s: {:.0}/s",
            report.transactions_committed, report.seconds, report.transactions_per_second
        ),
    );
    line("transaction latency", latency(&report.transaction_latency_ms));
    if let Some(offered) = &report.offered {
        line("offered", format!("{:.0}/s, {} settlements", offered.settlements_per_second, offered.settlements));
        line("pushed back", format!("{} settlements", offered.pushed_back));
    }
    if let Some(resources) = &report.resources {
        print_resources(resources);
    }
    print_stages(report);
    for fault in &report.faults {
        line("fault", fault.clone());
    }
    let rejected: Vec<String> = report.rejected.iter().map(|(reason, count)| format!("{reason}: {count}")).collect();
    line("rejected", if rejected.is_empty() { "none".to_owned() } else { rejected.join(", ") });
    line("unknown outcomes", report.unknown.to_string());
    if report.audit_skipped {
        line("end state", "not audited".to_owned());
    } else {
        print_audit(report);
    }
    if let Some(proofs) = &report.proofs {
        print_proofs(proofs);
    }
    for problem in &report.problems {
        line("PROBLEM", problem.clone());
    }
    let verdict = match (report.is_good(), report.audit_skipped) {
        (true, false) => "Everything holds.",
        (true, true) => "No problem was found. The end state was not audited.",
        (false, _) => "NOT GOOD: see above.",
    };
    println!("  {verdict}");
}

fn print_stages(report: &Report) {
    for (number, minute) in (1..).zip(&report.stages) {
        line(&format!("bottleneck, minute {number}"), minute.bottleneck.clone());
        for role in ["node", "prover"] {
            let times = minute.micros_per_transaction(role);
            let stages: Vec<String> = times.iter().map(|(stage, [cpu, _])| format!("{stage} {cpu:.1}")).collect();
            if !stages.is_empty() {
                line(&format!("  CPU µs/tx, mean {role}"), stages.join(", "));
            }
        }
    }
}

fn print_audit(report: &Report) {
    line("acknowledged and lost", report.lost.to_string());
    line(
        "heads agree",
        format!("{} ({} nodes, recomputed from the history of each)", yes(report.heads_agree), report.nodes),
    );
    line("assets conserved", yes(report.conserved).to_owned());
    line("receipts verified offline", report.receipts_verified.to_string());
}

fn print_proofs(proofs: &ProofMetrics) {
    line(
        "attested and verified",
        format!("{} batches with {} transactions", proofs.attested_batches, proofs.attested_transactions),
    );
    line("refuted, inconclusive", format!("{}, {}", proofs.refuted, proofs.inconclusive));
    line("attestation lag", latency(&proofs.attestation_lag_ms));
    let batches = &proofs.attestation_lag_batches;
    line(
        "  in batches",
        format!("p50 {:.0}   p95 {:.0}   p99 {:.0}   max {:.0}", batches.p50, batches.p95, batches.p99, batches.max),
    );
    line("patterns known, new", format!("{}, {}", proofs.pattern_hits, proofs.pattern_misses));
    line("proved per prover second", format!("{:.0} transactions", proofs.proved_transactions_per_second));
}

fn print_resources(resources: &Resources) {
    let role = |(role, micros): (&String, &f64)| format!("{role} {micros:.0} us");
    let cpu: Vec<String> = resources.cpu_micros_per_transaction.iter().map(role).collect();
    line("cpu per transaction", cpu.join("   "));
    let size = |(name, bytes): (&String, &u64)| format!("{name} {}", BinaryBytes(*bytes));
    let memory: Vec<String> = resources.rss_peak_bytes.iter().map(size).collect();
    line("memory, peak", memory.join("   "));
    if !resources.disk_bytes.is_empty() {
        let disk: Vec<String> = resources.disk_bytes.iter().map(size).collect();
        line("disk", disk.join("   "));
    }
}

fn line(name: &str, value: impl std::fmt::Display) {
    println!("  {name:<26} {value}");
}

const fn yes(holds: bool) -> &'static str {
    if holds { "yes" } else { "NO" }
}

fn latency(latency: &Latency) -> String {
    format!(
        "p50 {:.2} ms   p95 {:.2} ms   p99 {:.2} ms   max {:.0} ms",
        latency.p50, latency.p95, latency.p99, latency.max
    )
}
