//! Measures the CPU time of each step that a prover performs on a ledger's recorded evidence. Time spent waiting for
//! batches is excluded.

use crate::prove::{ProverStep, RecordedEvidenceCosts};
use anyhow::Context as _;
use checker::collect::Collected;
use checker::signatures::precheck_batches;
use checker::{Chunk, Replay};
use ledger::batch::BatchRecord;
use prover::{Prover, ProverSettings};

use super::{SolverTotals, ThreadCpuTime, count_as_f64, count_verdict, percent_proved_without_solver};

/// How many times the evidence is proved with a warm pattern cache, after an initial run that fills the cache.
const WARM_CACHE_RUN_COUNT: u32 = 3;
/// The number of batches whose signatures are verified together. A prover that is catching up takes up to 64 small
/// batches, or two large ones, at a time.
const BATCHES_PER_JOB: usize = 16;

/// Measures the cost of proving `batches`, which start with the ledger's first batch and use the encoding that nodes
/// send.
pub(super) fn measure(batches: &[Vec<u8>], totals: &mut SolverTotals) -> anyhow::Result<RecordedEvidenceCosts> {
    let mut prover = Prover::new(ProverSettings::default());
    let cold = StepTimes::measure_run(batches, &mut prover, totals)?;
    let mut warm = StepTimes::default();
    for _ in 0..WARM_CACHE_RUN_COUNT {
        warm.add(&StepTimes::measure_run(batches, &mut prover, totals)?);
    }
    let transactions = cold.transaction_count;
    let micros = |seconds: f64, rounds: u32| seconds * 1e6 / count_as_f64(transactions.max(1)) / f64::from(rounds);
    let step = |(name, seconds): (&&'static str, &f64)| ProverStep {
        name,
        micros_per_transaction: micros(*seconds, WARM_CACHE_RUN_COUNT),
    };
    Ok(RecordedEvidenceCosts {
        batches: batches.len(),
        transactions,
        without_solver_percent: percent_proved_without_solver(cold.solved_transaction_count, transactions),
        cold_micros_per_transaction: micros(cold.seconds_by_step.iter().sum(), 1),
        warm_micros_per_transaction: micros(warm.seconds_by_step.iter().sum(), WARM_CACHE_RUN_COUNT),
        steps: STEP_NAMES.iter().zip(&warm.seconds_by_step).map(step).collect(),
    })
}

const STEP_NAMES: [&str; 6] = [
    "read the record of the batch",
    "decode it, verify signatures",
    "make the evidence of it",
    "hash the evidence",
    "replay it",
    "prove it by patterns",
];

/// The CPU time of each proving step, and the number of transactions processed.
#[derive(Default)]
struct StepTimes {
    seconds_by_step: [f64; STEP_NAMES.len()],
    transaction_count: usize,
    solved_transaction_count: usize,
}

impl StepTimes {
    fn measure_run(batches: &[Vec<u8>], prover: &mut Prover, totals: &mut SolverTotals) -> anyhow::Result<Self> {
        let mut round = Self::default();
        let mut replay: Option<Replay> = None;
        for job in batches.chunks(BATCHES_PER_JOB) {
            let mut clock = ThreadCpuTime::now();
            let mut lap = |step: usize| {
                let now = ThreadCpuTime::now();
                if let Some(seconds) = round.seconds_by_step.get_mut(step) {
                    *seconds += now.duration_since(clock).as_secs_f64();
                }
                clock = now;
            };
            let records = job.iter().map(|bytes| borsh::from_slice(bytes)).collect::<Result<Vec<BatchRecord>, _>>();
            let records = records.context("a batch in the evidence cannot be decoded")?;
            lap(0);
            let screened = precheck_batches(&records);
            lap(1);
            for (record, screened) in records.iter().zip(screened) {
                let head = record.head;
                round.transaction_count += record.records.len();
                let replay = replay.get_or_insert_with(|| Replay::genesis(head.cluster, head.group, 42));
                let chunks = screened.with_context(|| format!("batch {}", head.batch))?.into_chunks(replay);
                lap(2);
                std::hint::black_box(Chunk::digest(chunks.iter().map(Collected::chunk)));
                lap(3);
                for chunk in &chunks {
                    replay
                        .accept_collected(chunk)
                        .map_err(|finding| anyhow::anyhow!("batch {}: {finding}", head.batch))?;
                }
                lap(4);
                let report = prover.solve_batch(&chunks.iter().map(Collected::chunk).collect::<Vec<_>>(), true);
                lap(5);
                round.solved_transaction_count += report.solved_transaction_indexes.len();
                count_verdict(&report.verdict, totals);
            }
        }
        Ok(round)
    }

    fn add(&mut self, other: &Self) {
        self.seconds_by_step.iter_mut().zip(&other.seconds_by_step).for_each(|(sum, seconds)| *sum += seconds);
    }
}
