//! `seriatim bench prove`: measures the costs of proving.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::html::{PROVE_COLUMNS, prove_cells, prove_memory_growth, render_prove_report};
use crate::micro::{ProveCase, ProveOptions};
use crate::prove::{ProveReport, ProveWorkload};
use anyhow::Context as _;
use clap::ValueEnum;
use seams::saturating;

use super::ReportArguments;
use seriatim::cli::evidence::EvidenceReader;
use seriatim::cli::{drawing, output, progress};

const EXAMPLES: &str = "\
Five ways of proving the same obligations are measured: a fresh solver for every chunk (the baseline, on the first \
1,000 transactions), one incremental solver without a cache, one with a cold pattern cache, one with a warm cache, \
and the linear checker alone, which also verifies signatures. Times are single-thread CPU time, so other work on the \
machine does not count. The hit rate counts obligations, and `without solver` counts the transactions that needed no \
solver call at all.

Without --size, --contention, --depth and --workload, the sizes are 10 to 100,000, followed by 10,000 transactions of \
each workload, each contention and each depth.

Examples:
  seriatim bench prove --html prove.html --report prove.json
  seriatim bench prove --size 10000 --contention 50 --depth 10
  seriatim bench prove --size 1000 --block block.raw       proves a whole block, and refutes an injected double spend
  seriatim verify ledger --cluster venue --node-key 6ace85… --save-evidence e.bin
  seriatim bench prove --evidence e.bin                    shows the cost per transaction of that ledger, step by step";

/// Measure the cost of proving, without a cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProveArguments {
    /// Transaction counts to measure, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    size: Vec<u32>,
    /// Contention levels to measure (the percentage of transactions whose input is already spent), separated by commas
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(..=90))]
    contention: Vec<u8>,
    /// Dependency chain lengths to measure, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=1_000))]
    depth: Vec<u16>,
    /// Workloads to measure, separated by commas
    #[arg(long, value_delimiter = ',')]
    workload: Vec<WorkloadName>,
    /// Also prove this Bitcoin block, a file with raw bytes in consensus serialization
    #[arg(long, value_name = "FILE")]
    block: Option<PathBuf>,
    /// Draw the block's dependency graph into this SVG file
    #[arg(long, value_name = "FILE", requires = "block")]
    svg: Option<PathBuf>,
    /// Prove the batches in a file written by `verify ledger --save-evidence`. Unless one of the options above is also
    /// set, nothing else is measured
    #[arg(long, value_name = "FILE")]
    evidence: Option<PathBuf>,
    /// Run only the linear checker, which replays transactions without a solver
    #[arg(long)]
    checker: bool,
    #[command(flatten)]
    output: ReportArguments,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum WorkloadName {
    Swaps,
    Payments,
    Splits,
    Merges,
    Nets,
    Batches,
    Mixed,
}

impl From<WorkloadName> for ProveWorkload {
    fn from(name: WorkloadName) -> Self {
        match name {
            WorkloadName::Swaps => Self::Swaps,
            WorkloadName::Payments => Self::Payments,
            WorkloadName::Splits => Self::Splits,
            WorkloadName::Merges => Self::Merges,
            WorkloadName::Nets => Self::Nets,
            WorkloadName::Batches => Self::Batches,
            WorkloadName::Mixed => Self::Mixed,
        }
    }
}

pub(super) async fn run(arguments: ProveArguments) -> anyhow::Result<ExitCode> {
    let block =
        arguments.block.as_ref().map(|file| std::fs::read(file).with_context(|| format!("reading {}", file.display())));
    let block = block.transpose()?;
    if let (Some(file), Some(bytes)) = (&arguments.svg, &block) {
        let bytes = bytes.clone();
        let graph = tokio::task::spawn_blocking(move || crate::micro::block_graph(&bytes)).await??;
        output::write_report_file(file, &drawing::render_svg("Block", &graph))?;
        eprintln!("Wrote {}", file.display());
    }
    let options = ProveOptions {
        cases: selected_cases(&arguments),
        block,
        recorded_batches: arguments.evidence.as_deref().map(read_evidence).transpose()?.unwrap_or_default(),
        checker_only: arguments.checker,
    };
    let report = tokio::task::spawn_blocking(move || {
        let bar = progress::new_bar("Proving", "cases");
        crate::micro::prove(&options, &mut |done, total| {
            bar.set_length(saturating::to_u64(total));
            bar.set_position(saturating::to_u64(done));
        })
    });
    let report = report.await??;
    arguments.output.write(&report.to_json(), || render_prove_report(&report))?;
    if arguments.output.json {
        println!("{}", report.to_json());
    } else {
        print_report(&report);
    }
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_evidence(file: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut evidence = EvidenceReader::open(file)?;
    std::iter::from_fn(|| evidence.next_bytes().transpose()).collect()
}

fn selected_cases(arguments: &ProveArguments) -> Vec<ProveCase> {
    let ProveArguments { size, contention, depth, workload, .. } = arguments;
    let case = |workload, contention: u8, depth: u16, size: u32| ProveCase {
        workload,
        contention_percent: usize::from(contention),
        chain_length: usize::from(depth),
        transaction_count: saturating::to_usize(size),
    };
    if size.is_empty() && contention.is_empty() && depth.is_empty() && workload.is_empty() {
        if arguments.evidence.is_some() {
            return Vec::new();
        }
        let sizes = [10, 100, 200, 1_000, 10_000, 100_000].map(|size| case(ProveWorkload::Mixed, 5, 1, size));
        let workloads = ProveWorkload::ALL_EXCEPT_MIXED.map(|workload| case(workload, 5, 1, 10_000));
        let contentions = [0, 50].map(|contention| case(ProveWorkload::Mixed, contention, 1, 10_000));
        let depths = [(5, 10), (5, 50), (50, 10)]
            .map(|(contention, depth)| case(ProveWorkload::Mixed, contention, depth, 10_000));
        return [&sizes[..], &workloads, &contentions, &depths].concat();
    }
    let or_default = |given: &[u32], default: u32| if given.is_empty() { vec![default] } else { given.to_vec() };
    let sizes = or_default(size, 10_000);
    let contentions = if contention.is_empty() { vec![5] } else { contention.clone() };
    let depths = if depth.is_empty() { vec![1] } else { depth.clone() };
    let workloads = if workload.is_empty() { vec![WorkloadName::Mixed] } else { workload.clone() };
    let mut cases = Vec::new();
    for workload in workloads {
        for contention in &contentions {
            for depth in &depths {
                cases.extend(sizes.iter().map(|size| case(workload.into(), *contention, *depth, *size)));
            }
        }
    }
    cases
}

fn print_report(report: &ProveReport) {
    println!("\n{}  {}", report.workload, report.solver);
    let rows: Vec<[String; 10]> =
        std::iter::once(PROVE_COLUMNS.map(str::to_owned)).chain(report.rows.iter().map(prove_cells)).collect();
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    for row in &rows {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column).unwrap_or(0)));
        println!("  {}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
    for fit in &report.fits {
        println!(
            "  growth, {}: {:.2} us per transaction plus {:.0} us, within {:.0} %",
            fit.proving_mode.name(),
            fit.micros_per_transaction,
            fit.constant_micros,
            fit.largest_deviation_percent
        );
    }
    if let Some(fit) = &report.memory_fit {
        println!("  growth, memory: {}", prove_memory_growth(fit));
    }

    if let Some(block) = &report.block {
        let yes_or_no = |holds: bool| if holds { "yes" } else { "NO" };
        println!("  block: {} transactions, all proved: {}", block.transactions, yes_or_no(block.proved));
        println!(
            "  injected double spend refuted: {}, identified: {}",
            yes_or_no(block.planted_refuted),
            yes_or_no(block.planted_named)
        );
    }
    if let Some(recorded) = &report.recorded {
        println!(
            "  evidence: {} transactions in {} batches; {:.2} us each with a cold cache, {:.2} us with a warm one:",
            recorded.transactions,
            recorded.batches,
            recorded.cold_micros_per_transaction,
            recorded.warm_micros_per_transaction
        );
        for step in &recorded.steps {
            println!("    {:<30} {:.2} us", step.name, step.micros_per_transaction);
        }
        println!(
            "  from a cold cache, {:.2} % of these transactions needed no solver call",
            recorded.without_solver_percent
        );
    }
    println!(
        "  proved {} transactions, refuted {}, inconclusive {}",
        report.transactions, report.refuted, report.inconclusive
    );
}
