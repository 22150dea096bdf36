//! Measures the cost of proving without a cluster, by checking the same evidence in each proving mode.

mod block;
mod recorded;
mod generator;

use std::time::Duration;

use crate::prove::{
    BlockResults, OLDER_PROVER_TIMINGS, ProveReport, ProveRow, ProveWorkload, ProvingMode, fit, memory_fit,
};
use bench::report::number;
use checker::collect::{self, BatchClaims};
use checker::{Chunk, Replay, Verdict};
use prover::{Prover, ProverSettings, solver_version};
use rustix::time::{ClockId, clock_gettime};

use generator::WorkloadGenerator;

pub use block::block_graph;

/// Transactions per batch.
const TRANSACTIONS_PER_BATCH: usize = 1_000;
/// The number of issuance transactions that warm up a replay immediately before the measured chunks.
const WARM_UP_ISSUANCES: usize = 20;
/// The number of outputs that each issuance transaction creates.
const OUTPUTS_PER_ISSUANCE: usize = 50;
/// Each measurement is repeated until it has taken this much CPU time, or has run `REPETITIONS_MAX` times.
const MEASUREMENT_TIME_MIN: Duration = Duration::from_millis(60);
const REPETITIONS_MAX: u32 = 5_000;
/// The number of chunks measured with a fresh solver per chunk. As with `ONE_SOLVER_CHUNKS`, more chunks would take
/// minutes and give the same result.
const FRESH_SOLVER_CHUNKS: usize = 5;
const ONE_SOLVER_CHUNKS: usize = 5;

/// Selects the inputs and modes of the proving benchmark.
#[derive(Debug, Clone)]
pub struct ProveOptions {
    /// The generated workloads to measure.
    pub cases: Vec<ProveCase>,
    /// A Bitcoin block in consensus serialization.
    pub block: Option<Vec<u8>>,
    /// A ledger's recorded batches, starting with the first, in the encoding that nodes send. If empty, this
    /// measurement is skipped.
    pub recorded: Vec<Vec<u8>>,
    /// Whether to measure only the linear checker.
    pub checker_only: bool,
}

/// The parameters of one generated workload in the proving benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProveCase {
    /// The kind of transactions.
    pub workload: ProveWorkload,
    /// The percentage of transactions that are rejected because their input is already spent.
    pub contention_percent: usize,
    /// Length of the chains of dependent transactions; 1 for none.
    pub depth: usize,
    /// Number of transactions.
    pub size: usize,
}

/// Runs the proving benchmark. Calls `progress` with the number of finished cases and the total number of cases.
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
        older: OLDER_PROVER_TIMINGS,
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
    /// Chunks that are replayed after `replay_before` and before the measurement. A freshly cloned replay has no spare
    /// capacity, so without them the measurement would include a reallocation, which is rare in a long-running replay.
    lead: Vec<Chunk>,
    chunks: Vec<Chunk>,
    transactions: usize,
}

impl MeasuredChunks {
    /// Returns a replay positioned immediately before the first measured chunk, warmed up to resemble a long-running
    /// replay.
    fn replay(&self) -> Replay {
        let mut replay = self.before.clone();
        let totals = replayed(&self.lead, &mut replay);
        assert!(totals.refuted + totals.inconclusive == 0, "the warm-up chunks were already accepted once");
        replay
    }
}

struct RowLabels<'a> {
    name: &'a str,
    contention: usize,
    depth: usize,
}

/// The CPU time of the current thread, which is unaffected by other work on the machine.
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

fn evidence(case: &ProveCase) -> MeasuredChunks {
    let mut generator = WorkloadGenerator::new();
    let mut replay = Replay::genesis(generator::cluster(), 0, 42);
    // issue twice as many positions as the transactions need, so that inputs can be chosen at random
    let issues = (case.size * 8).div_ceil(OUTPUTS_PER_ISSUANCE * TRANSACTIONS_PER_BATCH).max(1);
    for _ in 0..issues {
        let issued = generator.batch(TRANSACTIONS_PER_BATCH, &mut WorkloadGenerator::issue);
        accepted(&issued, &mut replay);
    }
    let before = replay.clone();
    let lead = accepted(&generator.batch(WARM_UP_ISSUANCES, &mut WorkloadGenerator::issue), &mut replay);
    let (mut chunks, mut left) = (Vec::new(), case.size);
    while left > 0 {
        let size = left.min(TRANSACTIONS_PER_BATCH);
        let make = &mut |generator: &mut WorkloadGenerator| {
            generator.transaction(case.workload, case.contention_percent, case.depth)
        };
        chunks.extend(accepted(&generator.batch(size, make), &mut replay));
        left -= size;
    }
    MeasuredChunks { before, lead, chunks, transactions: case.size }
}

/// Splits a batch into chunks, applies them to the replay, and returns them.
fn accepted(testimony: &BatchClaims, replay: &mut Replay) -> Vec<Chunk> {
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
            if time >= MEASUREMENT_TIME_MIN || repetitions >= REPETITIONS_MAX {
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
            // A real prover has just read the chunk. Clone it, so that it is in the CPU cache here too.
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
    let fresh = row(ProvingMode::FreshSolver, some(FRESH_SOLVER_CHUNKS), None, &mut |chunks| {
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
