//! Measures the costs of proving, without a cluster: the same evidence in different modes.

mod block;
mod recorded;
mod generator;

use std::time::Duration;

use crate::prove::{BlockResults, OLDER, ProveReport, ProveRow, ProveWorkload, ProvingMode, fit, memory_fit};
use bench::report::number;
use checker::collect::{self, Testimony};
use checker::{Chunk, Replay, Verdict};
use prover::{Prover, ProverSettings, solver_version};
use rustix::time::{ClockId, clock_gettime};

use generator::WorkloadGenerator;

pub use block::block_graph;

/// Transactions per batch.
const BATCH: usize = 1_000;
/// Number of issues that a replay processes right before the measured chunks.
const LEAD: usize = 20;
/// Number of outputs per issue.
const ISSUED: usize = 50;
/// Each measurement is repeated until it has taken this long, or this often.
const TIME_MIN: Duration = Duration::from_millis(60);
const REPETITIONS_MAX: u32 = 5_000;
/// Number of chunks for a fresh solver each, and for one solver without a cache: more would take minutes and give the same
/// result.
const FRESH_CHUNKS: usize = 5;
const ONE_SOLVER_CHUNKS: usize = 5;

/// The measurements to make.
#[derive(Debug, Clone)]
pub struct ProveOptions {
    /// The kinds of generated evidence.
    pub cases: Vec<Case>,
    /// A Bitcoin block in consensus serialization.
    pub block: Option<Vec<u8>>,
    /// A ledger's batches from the first one on, each encoded as nodes send it; empty for none.
    pub recorded: Vec<Vec<u8>>,
    /// Whether to measure only the linear checker.
    pub checker_only: bool,
}

/// One kind of generated evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Case {
    /// The kind of transactions.
    pub workload: ProveWorkload,
    /// Percentage of transactions that lose a race.
    pub contention_percent: usize,
    /// Length of the chains of dependent transactions; 1 for none.
    pub depth: usize,
    /// Number of transactions.
    pub size: usize,
}

/// Makes the measurements. `progress` gets the number of finished cases and their total.
///
/// # Errors
/// If the block is not valid, or cannot be applied.
pub fn prove(options: &ProveOptions, progress: &mut dyn FnMut(usize, usize)) -> anyhow::Result<ProveReport> {
    let mut report = ProveReport {
        workload: "bench prove",
        solver: solver_version().to_owned(),
        rows: Vec::new(),
        fits: Vec::new(),
        memory_fit: None,
        older: OLDER,
        block: None,
        recorded: None,
        transactions: 0,
        refuted: 0,
        inconclusive: 0,
    };
    let all = options.cases.len() + usize::from(options.block.is_some()) + usize::from(!options.recorded.is_empty());
    for (done, case) in options.cases.iter().enumerate() {
        progress(done, all);
        let evidence = evidence(case);
        let labels = RowLabels { name: case.workload.name(), contention: case.contention_percent, depth: case.depth };
        measure(&labels, &evidence, options.checker_only, &mut report);
    }
    if let Some(bytes) = &options.block {
        progress(options.cases.len(), all);
        report.block = Some(measure_block(bytes, options.checker_only, &mut report)?);
    }
    if !options.recorded.is_empty() {
        progress(all - 1, all);
        let mut totals = SolverTotals::default();
        let recorded = report.recorded.insert(recorded::measure(&options.recorded, &mut totals)?);
        report.transactions += u64::try_from(recorded.transactions).unwrap_or(u64::MAX);
        report.refuted += totals.refuted;
        report.inconclusive += totals.inconclusive;
    }
    progress(all, all);
    for proving_mode in [ProvingMode::ColdCache, ProvingMode::WarmCache, ProvingMode::Checker] {
        let swept = report.rows.iter().filter(|row| row.proving_mode == proving_mode && row.workload == "mixed");
        let swept = swept.filter(|row| row.contention_percent == 5 && row.depth == 1);
        let points: Vec<(f64, f64)> = swept.map(|row| (of_count(row.transactions), row.seconds)).collect();
        report.fits.extend(fit(proving_mode, &points));
    }
    let swept = report.rows.iter().filter(|row| row.proving_mode == ProvingMode::WarmCache && row.workload == "mixed");
    let swept = swept.filter(|row| row.contention_percent == 5 && row.depth == 1);
    let points: Vec<(f64, f64)> = swept.map(|row| (of_count(row.transactions), row.resident_mib)).collect();
    report.memory_fit = memory_fit(&points);
    Ok(report)
}

/// The chunks to measure, with a replay of everything before them.
struct MeasuredChunks {
    before: Replay,
    /// Chunks between that replay and the first one to measure. A replay that was just cloned has no spare capacity: its
    /// reallocation would be measured too, which is rare for a replay that follows a ledger.
    lead: Vec<Chunk>,
    chunks: Vec<Chunk>,
    transactions: usize,
}

impl MeasuredChunks {
    /// A replay right before the first chunk to measure, in the state of one that follows the ledger.
    fn replay(&self) -> Replay {
        let mut replay = self.before.clone();
        let totals = replayed(&self.lead, &mut replay);
        assert!(totals.refuted + totals.inconclusive == 0, "what was accepted before is accepted again");
        replay
    }
}

struct RowLabels<'a> {
    name: &'a str,
    contention: usize,
    depth: usize,
}

/// Processor time of this thread, which other work on the machine does not affect.
#[derive(Clone, Copy)]
struct ThreadCpuTime(Duration);

impl ThreadCpuTime {
    fn now() -> Self {
        let now = clock_gettime(ClockId::ThreadCPUTime);
        Self(Duration::try_from(now).unwrap_or_default())
    }

    fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    fn elapsed(self) -> Duration {
        Self::now().since(self)
    }
}

fn resident_mib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).unwrap_or_default() / 1024.0
}

fn of_count(count: usize) -> f64 {
    number(u64::try_from(count).unwrap_or(u64::MAX))
}

fn without_solver_percent(solved: usize, transactions: usize) -> f64 {
    100.0 - 100.0 * of_count(solved) / of_count(transactions.max(1))
}

fn evidence(case: &Case) -> MeasuredChunks {
    let mut generator = WorkloadGenerator::new();
    let mut replay = Replay::genesis(generator::cluster(), 0, 42);
    // enough positions for every transaction, and as many again to choose from
    let issues = (case.size * 8).div_ceil(ISSUED * BATCH).max(1);
    for _ in 0..issues {
        let issued = generator.batch(BATCH, &mut WorkloadGenerator::issue);
        accepted(&issued, &mut replay);
    }
    let before = replay.clone();
    let lead = accepted(&generator.batch(LEAD, &mut WorkloadGenerator::issue), &mut replay);
    let (mut chunks, mut left) = (Vec::new(), case.size);
    while left > 0 {
        let size = left.min(BATCH);
        let make = &mut |generator: &mut WorkloadGenerator| {
            generator.transaction(case.workload, case.contention_percent, case.depth)
        };
        chunks.extend(accepted(&generator.batch(size, make), &mut replay));
        left -= size;
    }
    MeasuredChunks { before, lead, chunks, transactions: case.size }
}

/// The chunks of a batch, after the replay has accepted them.
fn accepted(testimony: &Testimony, replay: &mut Replay) -> Vec<Chunk> {
    let chunks = collect::chunks(testimony, replay);
    for chunk in &chunks {
        if let Err(finding) = replay.accept(chunk) {
            panic!("the generated workload is invalid: {finding}");
        }
    }
    chunks
}

fn measure(labels: &RowLabels<'_>, evidence: &MeasuredChunks, checker_only: bool, report: &mut ProveReport) {
    let mut row = |proving_mode: ProvingMode,
                   chunks: &[Chunk],
                   fresh: Option<f64>,
                   work: &mut dyn FnMut(&[Chunk]) -> (SolverTotals, Duration)| {
        // repetition reduces the weight of cold caches and of other work on the machine
        let (mut time, mut repetitions) = (Duration::ZERO, 0_u32);
        let totals = loop {
            let (totals, took) = work(chunks);
            time += took;
            repetitions += 1;
            if time >= TIME_MIN || repetitions >= REPETITIONS_MAX {
                break totals;
            }
        };
        let seconds = time.as_secs_f64() / f64::from(repetitions);
        let transactions: usize = chunks.iter().map(|chunk| chunk.entries.len()).sum();
        report.transactions += u64::try_from(transactions).unwrap_or(u64::MAX);
        report.refuted += totals.refuted;
        report.inconclusive += totals.inconclusive;
        let rate = of_count(transactions) / seconds.max(1e-9);
        report.rows.push(ProveRow {
            workload: labels.name.to_owned(),
            contention_percent: labels.contention,
            depth: labels.depth,
            size: evidence.transactions,
            proving_mode,
            transactions,
            seconds,
            transactions_per_second: rate,
            times_faster_than_fresh: fresh.map(|fresh| rate / fresh),
            resident_mib: resident_mib(),
            pattern_hits: totals.hits,
            pattern_misses: totals.misses,
            solver_checks: totals.checks,
            without_solver_percent: without_solver_percent(totals.solved_transactions, transactions),
        });
        rate
    };
    row(ProvingMode::Checker, &evidence.chunks, None, &mut |chunks| {
        let mut replay = evidence.replay();
        let (mut totals, mut time) = (SolverTotals::default(), Duration::ZERO);
        for chunk in chunks {
            // a prover that follows a ledger has just read the chunk: copy it, so that it is in the processor's cache
            let chunk = chunk.clone();
            let (of_chunk, took) = timed(|| replayed(std::slice::from_ref(&chunk), &mut replay));
            (totals, time) = (totals.and(of_chunk), time + took);
        }
        (totals, time)
    });
    if checker_only {
        return;
    }
    let with_cache = ProverSettings::default();
    let without_cache = ProverSettings { cache_bytes_max: 0, ..with_cache };
    let some = |count: usize| evidence.chunks.get(..count).unwrap_or(&evidence.chunks);
    let fresh = row(ProvingMode::FreshSolver, some(FRESH_CHUNKS), None, &mut |chunks| {
        timed(|| {
            let each = chunks.iter().map(|chunk| proved(std::slice::from_ref(chunk), &mut Prover::new(without_cache)));
            each.fold(SolverTotals::default(), SolverTotals::and)
        })
    });
    let mut one = Prover::new(without_cache);
    row(ProvingMode::OneSolver, some(ONE_SOLVER_CHUNKS), Some(fresh), &mut |chunks| {
        timed(|| proved(chunks, &mut one))
    });
    let mut cached = Prover::new(with_cache);
    row(ProvingMode::ColdCache, &evidence.chunks, Some(fresh), &mut |chunks| {
        cached = Prover::new(with_cache);
        timed(|| proved(chunks, &mut cached))
    });
    row(ProvingMode::WarmCache, &evidence.chunks, Some(fresh), &mut |chunks| {
        timed(|| proved(chunks, &mut cached))
    });
}

fn timed(work: impl FnOnce() -> SolverTotals) -> (SolverTotals, Duration) {
    let began = ThreadCpuTime::now();
    let totals = work();
    (totals, began.elapsed())
}

#[derive(Debug, Clone, Copy, Default)]
struct SolverTotals {
    hits: u64,
    misses: u64,
    checks: u64,
    solved_transactions: usize,
    refuted: u64,
    inconclusive: u64,
}

impl SolverTotals {
    fn and(self, other: Self) -> Self {
        Self {
            hits: self.hits + other.hits,
            misses: self.misses + other.misses,
            checks: self.checks + other.checks,
            solved_transactions: self.solved_transactions + other.solved_transactions,
            refuted: self.refuted + other.refuted,
            inconclusive: self.inconclusive + other.inconclusive,
        }
    }
}

fn proved(chunks: &[Chunk], prover: &mut Prover) -> SolverTotals {
    let mut totals = SolverTotals::default();
    for batch in prover::batches(chunks) {
        let report = prover.solve_batch(&batch, true);
        totals.hits += report.statistics.pattern_hits;
        totals.misses += report.statistics.pattern_misses;
        totals.checks += report.statistics.solver_checks;
        totals.solved_transactions += report.solved_entries.len();
        count(&report.verdict, &mut totals);
    }
    totals
}

fn replayed(chunks: &[Chunk], replay: &mut Replay) -> SolverTotals {
    let mut totals = SolverTotals::default();
    for chunk in chunks {
        if let Err(finding) = replay.accept(chunk) {
            count(&finding.into(), &mut totals);
        }
    }
    totals
}

fn count(verdict: &Verdict, totals: &mut SolverTotals) {
    match verdict {
        Verdict::Proved => {}
        Verdict::Refuted(_) => totals.refuted += 1,
        Verdict::Inconclusive(_) => totals.inconclusive += 1,
    }
}

fn measure_block(bytes: &[u8], checker_only: bool, report: &mut ProveReport) -> anyhow::Result<BlockResults> {
    let block = block::evidence(bytes)?;
    let labels = RowLabels { name: "block", contention: 0, depth: block.depth };
    let before = report.refuted + report.inconclusive;
    measure(&labels, &block.evidence, checker_only, report);
    let proved = report.refuted + report.inconclusive == before;
    let mut prover = Prover::new(ProverSettings::default());
    let mut replay = block.before_planted;
    let planted = collect::chunks(&block.planted, &replay);
    let judged = prover.judge_batch(&Vec::from_iter(&planted), &mut replay);
    let found = [judged.by_replay, judged.by_solver];
    let names = |verdict: &Verdict| match verdict {
        Verdict::Refuted(counterexample) => {
            let named = |id| counterexample.transactions.iter().any(|named| named.id == id);
            named(block.second) && named(block.first)
        }
        Verdict::Proved | Verdict::Inconclusive(_) => false,
    };
    Ok(BlockResults {
        transactions: block.evidence.transactions,
        proved,
        planted_refuted: found.iter().all(|verdict| matches!(verdict, Verdict::Refuted(_))),
        planted_named: found.iter().all(names),
    })
}
