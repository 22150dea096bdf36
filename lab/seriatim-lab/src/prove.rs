//! The report on the costs of proving: measurements of each mode, and those of an older prover for comparison.

use serde::Serialize;

use crate::line::FittedLine;

/// The kind of transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProveWorkload {
    /// Two parties exchange positions of different assets.
    Swaps,
    /// A position is split into two.
    Payments,
    /// A position is split into eight.
    Splits,
    /// Up to four positions of one asset are merged into one.
    Merges,
    /// Up to six positions of two assets are netted.
    Nets,
    /// Up to 16 positions of random assets in random order, like the transactions in which a desk batches settlements.
    Batches,
    /// Swaps, payments, splits, merges and nets together.
    Mixed,
}

impl ProveWorkload {
    /// Every single kind, without [`Self::Mixed`].
    pub const ALL: [Self; 6] = [Self::Swaps, Self::Payments, Self::Splits, Self::Merges, Self::Nets, Self::Batches];

    /// The name in reports.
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

/// The mode of proving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProvingMode {
    /// A new solver for every chunk, without any cache.
    FreshSolver,
    /// One incremental solver, without any cache.
    OneSolver,
    /// One incremental solver with an initially empty cache of patterns.
    ColdCache,
    /// The same transactions once more, with a cache that has all patterns.
    WarmCache,
    /// Only the linear checker, without a solver.
    Checker,
}

impl ProvingMode {
    /// The name in reports.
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

/// One measurement. Times are processor time of the single worker thread.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProveRow {
    /// The workload's name, or that of the block.
    pub workload: String,
    /// Percentage of transactions that lose a race.
    pub contention_percent: usize,
    /// Length of the chains of dependent transactions.
    pub depth: usize,
    /// Total number of transactions.
    pub size: usize,
    /// The way of proving that was measured.
    pub proving_mode: ProvingMode,
    /// Number of transactions that were measured: fewer than `size` if all of them would take too long.
    pub transactions: usize,
    /// Processor time for them, in seconds.
    pub seconds: f64,
    /// Transactions per second of processor time.
    pub transactions_per_second: f64,
    /// Speed relative to a fresh solver per chunk, if that was measured.
    pub times_faster_than_fresh: Option<f64>,
    /// Resident memory afterwards, in MiB.
    pub resident_mib: f64,
    /// Number of obligations whose pattern was in the cache.
    pub pattern_hits: u64,
    /// Number of obligations whose pattern had to be proved.
    pub pattern_misses: u64,
    /// Number of queries to the solver.
    pub solver_checks: u64,
    /// Percentage of the transactions that needed no solver call.
    pub without_solver_percent: f64,
}

/// A measurement of an older prover on this class of machine. It used a fresh solver, and weaker constraints.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct OlderFigure {
    /// Number of transactions.
    pub transactions: usize,
    /// Time in seconds; without a result, the time after which it was stopped.
    pub seconds: f64,
    /// Whether it produced a result.
    pub finished: bool,
}

/// The older prover's times for one batch. It starts a new solver for each, and caches nothing.
pub const OLDER: [OlderFigure; 3] = [
    OlderFigure { transactions: 100, seconds: 0.306, finished: true },
    OlderFigure { transactions: 200, seconds: 1.53, finished: true },
    OlderFigure { transactions: 1_000, seconds: 120.0, finished: false },
];

/// Growth of time with the number of transactions: seconds = constant + slope · transactions, with the smallest squared
/// relative errors.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Fit {
    /// The way of proving that was measured.
    pub proving_mode: ProvingMode,
    /// Microseconds for each additional transaction.
    pub micros_per_transaction: f64,
    /// Constant part in microseconds.
    pub constant_micros: f64,
    /// Largest deviation of a measurement from the line, in percent of the measurement.
    pub largest_deviation_percent: f64,
}

/// Results for a Bitcoin block as input, and for a double spend that was planted in it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BlockResults {
    /// Number of transactions after the conversion.
    pub transactions: usize,
    /// Whether all of them were proved.
    pub proved: bool,
    /// Whether the planted second spender, which is claimed to have committed, was refuted.
    pub planted_refuted: bool,
    /// Whether the counterexample names both spenders.
    pub planted_named: bool,
}

/// A prover's costs for a ledger's recorded evidence, in processor time of one thread, without the network.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RecordedCosts {
    /// Number of batches in the file.
    pub batches: usize,
    /// Number of transactions in them.
    pub transactions: usize,
    /// Percentage of them that needed no solver call, starting from an empty cache.
    pub without_solver_percent: f64,
    /// All steps together, with an initially empty cache of patterns.
    pub cold_micros_per_transaction: f64,
    /// All steps together, with every pattern in the cache.
    pub warm_micros_per_transaction: f64,
    /// Each step, with every pattern in the cache.
    pub steps: Vec<ProverStep>,
}

/// One step of a prover's work on a batch.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ProverStep {
    /// The name of the step.
    pub name: &'static str,
    /// Processor time in microseconds.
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
    pub rows: Vec<ProveRow>,
    /// Growth of time with size, by mode.
    pub fits: Vec<Fit>,
    /// Growth of memory with size.
    pub memory_fit: Option<MemoryFit>,
    /// The older prover's measurements.
    pub older: [OlderFigure; 3],
    /// The results for a block, if one was given.
    pub block: Option<BlockResults>,
    /// The results for recorded evidence, if it was given.
    pub recorded: Option<RecordedCosts>,
    /// Number of transactions proved in all rows.
    pub transactions: u64,
    /// Number of honest batches that were refuted: each is a false alarm.
    pub refuted: u64,
    /// Number of batches without a decision.
    pub inconclusive: u64,
}

impl ProveReport {
    /// Whether every honest batch was proved, and the planted double spend was refuted.
    #[must_use]
    pub fn is_good(&self) -> bool {
        let block =
            self.block.as_ref().is_none_or(|block| block.proved && block.planted_refuted && block.planted_named);
        self.refuted == 0 && self.inconclusive == 0 && block
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Never: JSON can represent every field.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("numbers, texts and lists of them are JSON")
    }
}

/// Growth of memory with the number of transactions, fitted like [`Fit`].
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemoryFit {
    /// Bytes for each additional transaction: its evidence, its share of the replay's state, and the outputs that it may spend.
    pub bytes_per_transaction: f64,
    /// Constant part in MiB.
    pub constant_mib: f64,
    /// Largest deviation of a measurement from the line, in percent of the measurement.
    pub largest_deviation_percent: f64,
}

/// Fits a line to points of (transactions, seconds); `None` if there are too few.
#[must_use]
pub fn fit(proving_mode: ProvingMode, points: &[(f64, f64)]) -> Option<Fit> {
    line(points).map(|(line, largest_deviation_percent)| Fit {
        proving_mode,
        micros_per_transaction: line.slope * 1e6,
        constant_micros: line.at_zero * 1e6,
        largest_deviation_percent,
    })
}

/// Fits a line to points of (transactions, MiB); `None` if there are too few.
#[must_use]
pub fn memory_fit(points: &[(f64, f64)]) -> Option<MemoryFit> {
    line(points).map(|(line, largest_deviation_percent)| MemoryFit {
        bytes_per_transaction: line.slope * 1_048_576.0,
        constant_mib: line.at_zero,
        largest_deviation_percent,
    })
}

/// The line and its largest deviation in percent; `None` with fewer than three points.
fn line(points: &[(f64, f64)]) -> Option<(FittedLine, f64)> {
    let line = FittedLine::through(points).filter(|_| points.len() >= 3)?;
    Some((line, line.largest_deviation_percent(points)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_fit_recovers_the_line_through_its_points() {
        let points = [10.0, 100.0, 1_000.0, 100_000.0].map(|x| (x, 0.001 + x * 2e-6));
        let found = fit(ProvingMode::WarmCache, &points).unwrap();
        assert!((found.micros_per_transaction - 2.0).abs() < 1e-6 && (found.constant_micros - 1_000.0).abs() < 1e-3);
        assert!(found.largest_deviation_percent < 1e-6);
        assert_eq!(fit(ProvingMode::WarmCache, &points[..2]), None);
        let found = memory_fit(&points.map(|(x, _)| (x, 3.0 + x / 1_048.576))).unwrap();
        assert!((found.bytes_per_transaction - 1_000.0).abs() < 1e-6 && (found.constant_mib - 3.0).abs() < 1e-6);
    }
}
