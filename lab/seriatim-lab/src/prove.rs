//! The report of the proving benchmark: measurements of each proving mode.

use serde::Serialize;

use crate::linear_fit::FittedLine;

/// The kind of transactions that the proving benchmark generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProveWorkload {
    /// Two parties exchange positions of different assets.
    Swaps,
    /// Each transaction splits one position into two, like a payment with change.
    Payments,
    /// A position is split into eight.
    Splits,
    /// Up to four positions of one asset are merged into one.
    Merges,
    /// Up to six positions of two assets are netted.
    Nets,
    /// Each transaction spends up to 16 positions of random assets in random order, like a desk's batched settlements.
    Batches,
    /// A random mix of swaps, payments, splits, merges and netting transactions.
    Mixed,
}

impl ProveWorkload {
    /// All workloads except [`Self::Mixed`].
    pub const ALL_EXCEPT_MIXED: [Self; 6] =
        [Self::Swaps, Self::Payments, Self::Splits, Self::Merges, Self::Nets, Self::Batches];

    /// Returns the workload's name as shown in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Swaps => "swaps",
            Self::Payments => "payments",
            Self::Splits => "splits",
            Self::Merges => "merges",
            Self::Nets => "nets",
            Self::Batches => "batches",
            Self::Mixed => "mixed",
        }
    }
}

/// The solver and cache configuration with which evidence is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProvingMode {
    /// A new solver for every chunk, without any cache.
    FreshSolver,
    /// One incremental solver, without any cache.
    OneSolver,
    /// One incremental solver with an initially empty cache of patterns.
    ColdCache,
    /// One incremental solver whose pattern cache was filled by a previous run over the same transactions.
    WarmCache,
    /// Runs only the linear checker, which replays the transactions without a solver.
    Checker,
}

impl ProvingMode {
    /// Returns the mode's name as shown in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::FreshSolver => "fresh solver per chunk",
            Self::OneSolver => "one incremental solver",
            Self::ColdCache => "incremental, cold cache",
            Self::WarmCache => "incremental, warm cache",
            Self::Checker => "linear checker",
        }
    }
}

/// The measurement of one workload in one proving mode. Times are the CPU time of the single worker thread.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProvingMeasurement {
    /// The workload's name, or `block` for a Bitcoin block.
    pub workload: String,
    /// The percentage of transactions that are rejected because their input is already spent.
    pub contention_percent: usize,
    /// Length of the chains of dependent transactions.
    pub depth: usize,
    /// Total number of transactions.
    pub size: usize,
    /// The proving mode that was measured.
    pub proving_mode: ProvingMode,
    /// Number of transactions that were measured: fewer than `size` if all of them would take too long.
    pub transactions: usize,
    /// The CPU time spent on the measured transactions, in seconds.
    pub seconds: f64,
    /// Transactions per second of CPU time.
    pub transactions_per_second: f64,
    /// The speed-up over [`ProvingMode::FreshSolver`], which creates a new solver for every chunk. `None` if this row
    /// has no such baseline.
    pub times_faster_than_fresh: Option<f64>,
    /// Resident memory after the measurement, in MiB.
    pub resident_mib: f64,
    /// The number of proof obligations whose pattern was already in the cache.
    pub pattern_hits: u64,
    /// The number of proof obligations whose pattern was not cached and had to be proved.
    pub pattern_misses: u64,
    /// Number of queries to the solver.
    pub solver_checks: u64,
    /// Percentage of the transactions that needed no solver call.
    pub without_solver_percent: f64,
}

/// A linear fit of proving time to the number of transactions (seconds = constant + slope · transactions) that
/// minimises the squared relative errors.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProvingTimeFit {
    /// The proving mode that was measured.
    pub proving_mode: ProvingMode,
    /// The slope of the fitted line: the proving time per additional transaction, in microseconds.
    pub micros_per_transaction: f64,
    /// The fixed cost, in microseconds.
    pub constant_micros: f64,
    /// Largest deviation of a measurement from the line, in percent of the measurement.
    pub largest_deviation_percent: f64,
}

/// The results of proving a Bitcoin block and of detecting a double spend injected into it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BlockResults {
    /// The number of ledger transactions into which the block was converted.
    pub transactions: usize,
    /// Whether all of the block's transactions were proved.
    pub proved: bool,
    /// Whether the prover refuted the claim that the injected double spend committed.
    pub planted_refuted: bool,
    /// Whether the counterexample identifies both transactions of the injected double spend.
    pub planted_named: bool,
}

/// The cost of proving a ledger's recorded evidence, in single-thread CPU time, excluding networking.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RecordedEvidenceCosts {
    /// The number of batches in the evidence file.
    pub batches: usize,
    /// The number of transactions in the recorded batches.
    pub transactions: usize,
    /// The percentage of transactions that needed no solver call, starting from an empty cache.
    pub without_solver_percent: f64,
    /// The total CPU time per transaction with an initially empty pattern cache, in microseconds.
    pub cold_micros_per_transaction: f64,
    /// The total CPU time per transaction with every pattern cached, in microseconds.
    pub warm_micros_per_transaction: f64,
    /// The CPU time of each step, with every pattern cached.
    pub steps: Vec<ProverStep>,
}

/// One step of a prover's work on a batch.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProverStep {
    /// The name of the step.
    pub name: &'static str,
    /// The step's CPU time per transaction, in microseconds.
    pub micros_per_transaction: f64,
}

/// The report of `bench prove`. Its JSON keys are stable.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProveReport {
    /// The name of the benchmark.
    pub workload: &'static str,
    /// The solver's name and version.
    pub solver: String,
    /// One row for each measurement.
    pub rows: Vec<ProvingMeasurement>,
    /// Linear fits of proving time against the number of transactions, at most one per proving mode.
    pub fits: Vec<ProvingTimeFit>,
    /// How memory use grows with the number of transactions.
    pub memory_fit: Option<MemoryUseFit>,
    /// An obsolete list that is always empty. It remains in the JSON report for backward compatibility.
    pub older: [(); 0],
    /// The results of proving the Bitcoin block given with `--block`, if any.
    pub block: Option<BlockResults>,
    /// The cost of proving the recorded evidence given with `--evidence`, if any.
    pub recorded: Option<RecordedEvidenceCosts>,
    /// Number of transactions proved in all rows.
    pub transactions: u64,
    /// The number of valid batches that were refuted. Each is a false positive.
    pub refuted: u64,
    /// The number of batches that were neither proved nor refuted.
    pub inconclusive: u64,
}

impl ProveReport {
    /// Returns whether every valid batch was proved and the injected double spend was refuted.
    pub fn has_passed(&self) -> bool {
        let block =
            self.block.as_ref().is_none_or(|block| block.proved && block.planted_refuted && block.planted_named);
        self.refuted == 0 && self.inconclusive == 0 && block
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Never: JSON can represent every field.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("numbers, texts and lists of them are JSON")
    }
}

/// A linear fit of memory use against the number of transactions that minimises the squared relative errors.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemoryUseFit {
    /// The memory needed for each additional transaction, in bytes. Includes the transaction's evidence, its share of
    /// the replay state, and the outputs that it may spend.
    pub bytes_per_transaction: f64,
    /// The fixed memory use, in MiB.
    pub constant_mib: f64,
    /// Largest deviation of a measurement from the line, in percent of the measurement.
    pub largest_deviation_percent: f64,
}

/// Fits a line to points of (transactions, seconds); `None` if there are too few.
#[must_use]
pub fn fit_proving_time(proving_mode: ProvingMode, points: &[(f64, f64)]) -> Option<ProvingTimeFit> {
    fit_line(points).map(|(line, largest_deviation_percent)| ProvingTimeFit {
        proving_mode,
        micros_per_transaction: line.slope * 1e6,
        constant_micros: line.intercept * 1e6,
        largest_deviation_percent,
    })
}

/// Fits a line to points of (transactions, MiB); `None` if there are too few.
#[must_use]
pub fn fit_memory_use(points: &[(f64, f64)]) -> Option<MemoryUseFit> {
    fit_line(points).map(|(line, largest_deviation_percent)| MemoryUseFit {
        bytes_per_transaction: line.slope * 1_048_576.0,
        constant_mib: line.intercept,
        largest_deviation_percent,
    })
}

/// Fits a line to the points, and returns it with the largest deviation in percent. Returns `None` for fewer than three
/// points.
fn fit_line(points: &[(f64, f64)]) -> Option<(FittedLine, f64)> {
    let line = FittedLine::fit(points).filter(|_| points.len() >= 3)?;
    Some((line, line.largest_deviation_percent(points)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_fit_recovers_the_line_through_its_points() {
        let points = [10.0, 100.0, 1_000.0, 100_000.0].map(|x| (x, 0.001 + x * 2e-6));
        let fitted = fit_proving_time(ProvingMode::WarmCache, &points).unwrap();
        assert!((fitted.micros_per_transaction - 2.0).abs() < 1e-6 && (fitted.constant_micros - 1_000.0).abs() < 1e-3);
        assert!(fitted.largest_deviation_percent < 1e-6);
        assert_eq!(fit_proving_time(ProvingMode::WarmCache, &points[..2]), None);
        let fitted = fit_memory_use(&points.map(|(x, _)| (x, 3.0 + x / 1_048.576))).unwrap();
        assert!((fitted.bytes_per_transaction - 1_000.0).abs() < 1e-6 && (fitted.constant_mib - 3.0).abs() < 1e-6);
    }
}
