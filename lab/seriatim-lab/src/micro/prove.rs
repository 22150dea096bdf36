//! Measures the cost of proving without a cluster, by checking the same evidence in each proving mode.

mod block;
mod recorded;
mod generator;

use std::time::Duration;

use crate::prove::{
    BlockResults, ProveReport, ProveWorkload, ProvingMeasurement, ProvingMode, fit_memory_use, fit_proving_time,
};
use bench::report::u64_to_f64;
use checker::collect::{self, BatchClaims};
use checker::{Chunk, Replay, Verdict};
use prover::{Prover, ProverSettings, solver_version};
use rustix::time::{ClockId, clock_gettime};
use seams::saturating;

use generator::WorkloadGenerator;

pub use block::block_graph;

/// Transactions per batch.
const TRANSACTIONS_PER_BATCH: usize = 1_000;
/// The number of issuance transactions that warm up a replay immediately before the measured chunks.
const WARM_UP_ISSUANCES: usize = 20;
/// The number of outputs that each issuance transaction creates.
const OUTPUTS_PER_ISSUANCE: usize = 50;
/// The minimum total CPU time of a measurement. The work is repeated until it reaches this time, up to
/// `REPETITIONS_MAX` times.
const MEASUREMENT_TIME_MIN: Duration = Duration::from_millis(60);
const REPETITIONS_MAX: u32 = 5_000;
/// The number of chunks to prove in [`ProvingMode::FreshSolver`] mode. Without a cache, more chunks would take minutes
/// and give the same result.
const FRESH_SOLVER_CHUNKS_MAX: usize = 5;
const REUSED_SOLVER_CHUNKS_MAX: usize = 5;

/// Selects the inputs and modes of the proving benchmark.
#[derive(Debug, Clone)]
pub struct ProveOptions {
    /// The generated workloads to measure.
    pub cases: Vec<ProveCase>,
    /// An optional Bitcoin block to prove, as raw bytes in Bitcoin's consensus serialisation.
    pub block: Option<Vec<u8>>,
    /// A real ledger's batches to prove, from its first batch onwards, in the encoding that nodes send. If the list is
    /// empty, this measurement is skipped.
    pub recorded_batches: Vec<Vec<u8>>,
    /// Whether to measure only the linear checker, which replays transactions without a solver.
    pub checker_only: bool,
}

/// The parameters of one generated workload in the proving benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProveCase {
    /// The kind of transactions to generate.
    pub workload: ProveWorkload,
    /// The percentage of transactions that are rejected because their input is already spent.
    pub contention_percent: usize,
    /// The length of each chain of dependent transactions. A length of 1 generates no chains.
    pub chain_length: usize,
    /// The number of transactions to generate.
    pub transaction_count: usize,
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
        older: [],
        block: None,
        recorded: None,
        transactions: 0,
        refuted: 0,
        inconclusive: 0,
    };
    let case_count =
        options.cases.len() + usize::from(options.block.is_some()) + usize::from(!options.recorded_batches.is_empty());
    for (done, case) in options.cases.iter().enumerate() {
        progress(done, case_count);
        let evidence = generate_evidence(case);
        let labels = RowLabels {
            workload_name: case.workload.name(),
            contention_percent: case.contention_percent,
            chain_length: case.chain_length,
        };
        measure_proving_modes(&labels, &evidence, options.checker_only, &mut report);
    }
    if let Some(bytes) = &options.block {
        progress(options.cases.len(), case_count);
        report.block = Some(measure_block(bytes, options.checker_only, &mut report)?);
    }
    if !options.recorded_batches.is_empty() {
        progress(case_count - 1, case_count);
        let mut totals = SolverTotals::default();
        let recorded = report.recorded.insert(recorded::measure(&options.recorded_batches, &mut totals)?);
        report.transactions += saturating::to_u64(recorded.transactions);
        report.refuted += totals.refuted_count;
        report.inconclusive += totals.inconclusive_count;
    }
    progress(case_count, case_count);
    for proving_mode in [ProvingMode::ColdCache, ProvingMode::WarmCache, ProvingMode::Checker] {
        let size_sweep = report.rows.iter().filter(|row| row.proving_mode == proving_mode && row.workload == "mixed");
        let size_sweep = size_sweep.filter(|row| row.contention_percent == 5 && row.depth == 1);
        let points: Vec<(f64, f64)> = size_sweep.map(|row| (count_as_f64(row.transactions), row.seconds)).collect();
        report.fits.extend(fit_proving_time(proving_mode, &points));
    }
    let size_sweep =
        report.rows.iter().filter(|row| row.proving_mode == ProvingMode::WarmCache && row.workload == "mixed");
    let size_sweep = size_sweep.filter(|row| row.contention_percent == 5 && row.depth == 1);
    let points: Vec<(f64, f64)> = size_sweep.map(|row| (count_as_f64(row.transactions), row.resident_mib)).collect();
    report.memory_fit = fit_memory_use(&points);
    Ok(report)
}

/// The evidence chunks whose proving time is measured, with the checker's replay state from before those chunks.
struct MeasuredChunks {
    initial_replay: Replay,
    /// Chunks that are replayed after `initial_replay` and before the measurement. A freshly cloned replay has no spare
    /// capacity, so without them the measurement would include a reallocation, which is rare in a long-running replay.
    warm_up_chunks: Vec<Chunk>,
    chunks: Vec<Chunk>,
    transaction_count: usize,
}

impl MeasuredChunks {
    /// Returns a replay positioned immediately before the first measured chunk, warmed up to resemble a long-running
    /// replay.
    fn warmed_up_replay(&self) -> Replay {
        let mut replay = self.initial_replay.clone();
        let totals = replay_chunks(&self.warm_up_chunks, &mut replay);
        assert!(
            totals.refuted_count + totals.inconclusive_count == 0,
            "the warm-up chunks were already accepted once"
        );
        replay
    }
}

struct RowLabels<'a> {
    workload_name: &'a str,
    contention_percent: usize,
    chain_length: usize,
}

/// The CPU time of the current thread, which is unaffected by other work on the machine.
#[derive(Clone, Copy)]
struct ThreadCpuTime(Duration);

impl ThreadCpuTime {
    fn now() -> Self {
        let now = clock_gettime(ClockId::ThreadCPUTime);
        Self(Duration::try_from(now).unwrap_or_default())
    }

    fn duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    fn elapsed(self) -> Duration {
        Self::now().duration_since(self)
    }
}

fn resident_memory_mib() -> f64 {
    bench::processes::cpu_seconds_and_resident_bytes(std::process::id())
        .map_or(0.0, |(_, bytes)| u64_to_f64(bytes) / 1024.0 / 1024.0)
}

fn count_as_f64(count: usize) -> f64 {
    u64_to_f64(saturating::to_u64(count))
}

fn percent_proved_without_solver(solved: usize, transactions: usize) -> f64 {
    100.0 - 100.0 * count_as_f64(solved) / count_as_f64(transactions.max(1))
}

fn generate_evidence(case: &ProveCase) -> MeasuredChunks {
    let mut generator = WorkloadGenerator::new();
    let mut replay = Replay::genesis(generator::cluster_id(), 0, 42);
    // issue twice as many positions as the transactions need, so that inputs can be chosen at random
    let issues = (case.transaction_count * 8).div_ceil(OUTPUTS_PER_ISSUANCE * TRANSACTIONS_PER_BATCH).max(1);
    for _ in 0..issues {
        let issued = generator.generate_batch(TRANSACTIONS_PER_BATCH, &mut WorkloadGenerator::generate_issuance);
        replay_batch(&issued, &mut replay);
    }
    let replay_before = replay.clone();
    let warm_up_chunks = replay_batch(
        &generator.generate_batch(WARM_UP_ISSUANCES, &mut WorkloadGenerator::generate_issuance),
        &mut replay,
    );
    let (mut chunks, mut remaining) = (Vec::new(), case.transaction_count);
    while remaining > 0 {
        let size = remaining.min(TRANSACTIONS_PER_BATCH);
        let make = &mut |generator: &mut WorkloadGenerator| {
            generator.next_transaction(case.workload, case.contention_percent, case.chain_length)
        };
        chunks.extend(replay_batch(&generator.generate_batch(size, make), &mut replay));
        remaining -= size;
    }
    MeasuredChunks { initial_replay: replay_before, warm_up_chunks, chunks, transaction_count: case.transaction_count }
}

/// Splits a batch into chunks, applies them to the replay, and returns them.
fn replay_batch(claims: &BatchClaims, replay: &mut Replay) -> Vec<Chunk> {
    let chunks = collect::chunks(claims, replay);
    for chunk in &chunks {
        if let Err(finding) = replay.accept(chunk) {
            panic!("the generated workload is invalid: {finding}");
        }
    }
    chunks
}

fn measure_proving_modes(
    labels: &RowLabels<'_>,
    evidence: &MeasuredChunks,
    checker_only: bool,
    report: &mut ProveReport,
) {
    let mut row = |proving_mode: ProvingMode,
                   chunks: &[Chunk],
                   fresh_solver_rate: Option<f64>,
                   work: &mut dyn FnMut(&[Chunk]) -> (SolverTotals, Duration)| {
        // Repeat the work and average its time, to reduce noise from cold CPU caches and other processes.
        let (mut time, mut repetitions) = (Duration::ZERO, 0_u32);
        let totals = loop {
            let (totals, elapsed) = work(chunks);
            time += elapsed;
            repetitions += 1;
            if time >= MEASUREMENT_TIME_MIN || repetitions >= REPETITIONS_MAX {
                break totals;
            }
        };
        let seconds = time.as_secs_f64() / f64::from(repetitions);
        let transactions: usize = chunks.iter().map(|chunk| chunk.entries.len()).sum();
        report.transactions += saturating::to_u64(transactions);
        report.refuted += totals.refuted_count;
        report.inconclusive += totals.inconclusive_count;
        let rate = count_as_f64(transactions) / seconds.max(1e-9);
        report.rows.push(ProvingMeasurement {
            workload: labels.workload_name.to_owned(),
            contention_percent: labels.contention_percent,
            depth: labels.chain_length,
            size: evidence.transaction_count,
            proving_mode,
            transactions,
            seconds,
            transactions_per_second: rate,
            times_faster_than_fresh: fresh_solver_rate.map(|fresh_solver_rate| rate / fresh_solver_rate),
            resident_mib: resident_memory_mib(),
            pattern_hits: totals.pattern_hits,
            pattern_misses: totals.pattern_misses,
            solver_checks: totals.solver_checks,
            without_solver_percent: percent_proved_without_solver(totals.solved_transaction_count, transactions),
        });
        rate
    };
    row(ProvingMode::Checker, &evidence.chunks, None, &mut |chunks| {
        let mut replay = evidence.warmed_up_replay();
        let (mut totals, mut time) = (SolverTotals::default(), Duration::ZERO);
        for chunk in chunks {
            // Clone the chunk to load it into the CPU cache, as in a real prover that has just read the chunk.
            let chunk = chunk.clone();
            let (chunk_totals, elapsed) = measure_cpu_time(|| replay_chunks(std::slice::from_ref(&chunk), &mut replay));
            (totals, time) = (totals.merge(chunk_totals), time + elapsed);
        }
        (totals, time)
    });
    if checker_only {
        return;
    }
    let with_cache = ProverSettings::default();
    let without_cache = ProverSettings { cache_bytes_max: 0, ..with_cache };
    let first_chunks = |count: usize| evidence.chunks.get(..count).unwrap_or(&evidence.chunks);
    let fresh_solver_rate = row(ProvingMode::FreshSolver, first_chunks(FRESH_SOLVER_CHUNKS_MAX), None, &mut |chunks| {
        measure_cpu_time(|| {
            let each =
                chunks.iter().map(|chunk| prove_chunks(std::slice::from_ref(chunk), &mut Prover::new(without_cache)));
            each.fold(SolverTotals::default(), SolverTotals::merge)
        })
    });
    let mut uncached_prover = Prover::new(without_cache);
    row(
        ProvingMode::OneSolver,
        first_chunks(REUSED_SOLVER_CHUNKS_MAX),
        Some(fresh_solver_rate),
        &mut |chunks| measure_cpu_time(|| prove_chunks(chunks, &mut uncached_prover)),
    );
    let mut caching_prover = Prover::new(with_cache);
    row(ProvingMode::ColdCache, &evidence.chunks, Some(fresh_solver_rate), &mut |chunks| {
        caching_prover = Prover::new(with_cache);
        measure_cpu_time(|| prove_chunks(chunks, &mut caching_prover))
    });
    row(ProvingMode::WarmCache, &evidence.chunks, Some(fresh_solver_rate), &mut |chunks| {
        measure_cpu_time(|| prove_chunks(chunks, &mut caching_prover))
    });
}

fn measure_cpu_time(work: impl FnOnce() -> SolverTotals) -> (SolverTotals, Duration) {
    let started_at = ThreadCpuTime::now();
    let totals = work();
    (totals, started_at.elapsed())
}

#[derive(Debug, Clone, Copy, Default)]
struct SolverTotals {
    pattern_hits: u64,
    pattern_misses: u64,
    solver_checks: u64,
    solved_transaction_count: usize,
    refuted_count: u64,
    inconclusive_count: u64,
}

impl SolverTotals {
    fn merge(self, other: Self) -> Self {
        Self {
            pattern_hits: self.pattern_hits + other.pattern_hits,
            pattern_misses: self.pattern_misses + other.pattern_misses,
            solver_checks: self.solver_checks + other.solver_checks,
            solved_transaction_count: self.solved_transaction_count + other.solved_transaction_count,
            refuted_count: self.refuted_count + other.refuted_count,
            inconclusive_count: self.inconclusive_count + other.inconclusive_count,
        }
    }
}

fn prove_chunks(chunks: &[Chunk], prover: &mut Prover) -> SolverTotals {
    let mut totals = SolverTotals::default();
    for batch in prover::group_by_batch(chunks) {
        let report = prover.solve_batch(&batch, true);
        totals.pattern_hits += report.statistics.pattern_hits;
        totals.pattern_misses += report.statistics.pattern_misses;
        totals.solver_checks += report.statistics.solver_checks;
        totals.solved_transaction_count += report.solved_transaction_indexes.len();
        count_verdict(&report.verdict, &mut totals);
    }
    totals
}

fn replay_chunks(chunks: &[Chunk], replay: &mut Replay) -> SolverTotals {
    let mut totals = SolverTotals::default();
    for chunk in chunks {
        if let Err(finding) = replay.accept(chunk) {
            count_verdict(&finding.into(), &mut totals);
        }
    }
    totals
}

fn count_verdict(verdict: &Verdict, totals: &mut SolverTotals) {
    match verdict {
        Verdict::Proved => {}
        Verdict::Refuted(_) => totals.refuted_count += 1,
        Verdict::Inconclusive(_) => totals.inconclusive_count += 1,
    }
}

fn measure_block(bytes: &[u8], checker_only: bool, report: &mut ProveReport) -> anyhow::Result<BlockResults> {
    let block = block::build_evidence(bytes)?;
    let labels = RowLabels { workload_name: "block", contention_percent: 0, chain_length: block.dependency_depth };
    let failures_before = report.refuted + report.inconclusive;
    measure_proving_modes(&labels, &block.evidence, checker_only, report);
    let proved = report.refuted + report.inconclusive == failures_before;
    let mut prover = Prover::new(ProverSettings::default());
    let mut replay = block.replay_before_forgery;
    let forged_chunks = collect::chunks(&block.forged_batch, &replay);
    let result = prover.check_batch(&Vec::from_iter(&forged_chunks), &mut replay);
    let verdicts = [result.replay_verdict, result.solver_verdict];
    let names_both_spenders = |verdict: &Verdict| match verdict {
        Verdict::Refuted(counterexample) => {
            let named = |id| counterexample.transactions.iter().any(|named| named.id == id);
            named(block.second_spender) && named(block.first_spender)
        }
        Verdict::Proved | Verdict::Inconclusive(_) => false,
    };
    Ok(BlockResults {
        transactions: block.evidence.transaction_count,
        proved,
        planted_refuted: verdicts.iter().all(|verdict| matches!(verdict, Verdict::Refuted(_))),
        planted_named: verdicts.iter().all(names_both_spenders),
    })
}
