//! Records counts and latencies during a benchmark run, in total and per second.
//!
//! If a measurement window is set, only events within that window are measured. Counts are attributed to the time of
//! completion. Latencies and offered load are attributed to the actual or scheduled start. An operation that starts
//! inside the window is timed until it completes, however late, to avoid coordinated omission.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hdrhistogram::Histogram;
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::report::{LatencyPercentiles, OfferedLoad, PerSecondMetrics, Report, u64_to_f64};

/// The longest latency that is recorded exactly, in microseconds: ten minutes.
const LATENCY_MICROS_MAX: u64 = 600_000_000;
/// The precision of the latency histograms, in significant digits. The first value applies to the whole run, and the
/// second to the many per-second histograms.
const OVERALL_AND_PER_SECOND_HISTOGRAM_DIGITS: (u8, u8) = (3, 2);

/// Records the counts and latencies of one benchmark run. A progress display can read them while the workers are
/// recording.
#[derive(Debug)]
pub struct Meter {
    /// The meter that aggregates all runs. It receives every count except the offered load.
    aggregate_meter: Option<Arc<Meter>>,
    measured_interval: OnceLock<MeasuredInterval>,
    created_at: Instant,
    /// The number of committed settlements, including those outside the measurement window.
    pub settlement_count: AtomicU64,
    state: Mutex<MeterState>,
}

#[derive(Debug, Clone, Copy)]
struct MeasuredInterval {
    starts_at: Instant,
    length: Duration,
}

#[derive(Debug)]
struct MeterState {
    overall_statistics: PeriodStatistics,
    statistics_by_second: Vec<PeriodStatistics>,
    rejections_by_reason: BTreeMap<String, u64>,
}

/// The counters and latency histograms of a whole run, or of one second of a run.
#[derive(Debug)]
struct PeriodStatistics {
    settlement_count: u64,
    transaction_count: u64,
    refused_submission_count: u64,
    scheduled_settlement_count: u64,
    pushed_back_settlement_count: u64,
    settlement_latency: Histogram<u64>,
    transaction_latency: Histogram<u64>,
}

impl Default for Meter {
    fn default() -> Self {
        let state = MeterState {
            overall_statistics: PeriodStatistics::new(OVERALL_AND_PER_SECOND_HISTOGRAM_DIGITS.0),
            statistics_by_second: Vec::new(),
            rejections_by_reason: BTreeMap::new(),
        };
        Self {
            aggregate_meter: None,
            measured_interval: OnceLock::new(),
            created_at: Instant::now(),
            settlement_count: AtomicU64::new(0),
            state: Mutex::new(state),
        }
    }
}

impl Meter {
    /// Creates a meter for one run that also adds its counts, except the offered load, to `parent`.
    #[must_use]
    pub fn with_aggregate_meter(parent: &Arc<Self>) -> Self {
        Self { aggregate_meter: Some(Arc::clone(parent)), ..Self::default() }
    }

    /// Sets the measurement window, which starts at `begin` and lasts for `length`. Later calls have no effect. Without
    /// a window, all events are measured.
    pub fn set_measured_interval(&self, begin: Instant, length: Duration) {
        self.measured_interval.get_or_init(|| MeasuredInterval { starts_at: begin, length });
    }

    /// Counts a committed transaction that was submitted at `started_at`.
    pub fn record_transaction(&self, started_at: Instant) {
        self.aggregate_meter.iter().for_each(|parent| parent.record_transaction(started_at));
        self.update_counts(Instant::now(), |counts| counts.transaction_count += 1);
        self.record_latency(started_at, |counts| &mut counts.transaction_latency);
    }

    /// Counts the settlements that one transaction committed. `started_at` is their actual or scheduled start.
    pub fn record_settlements(&self, count: u64, started_at: Instant) {
        self.aggregate_meter.iter().for_each(|parent| parent.record_settlements(count, started_at));
        self.settlement_count.fetch_add(count, Ordering::Relaxed);
        self.update_counts(Instant::now(), |counts| counts.settlement_count += count);
        self.record_latency(started_at, |counts| &mut counts.settlement_latency);
    }

    /// Counts a rejected transaction under its rejection reason.
    pub fn record_rejection(&self, rejection: &ledger::Rejection) {
        self.aggregate_meter.iter().for_each(|parent| parent.record_rejection(rejection));
        let name = format!("{} {}", rejection.code(), rejection.name());
        *self.state.lock().rejections_by_reason.entry(name).or_default() += 1;
    }

    /// Counts a transaction that no node accepted.
    pub fn record_refusal(&self) {
        self.aggregate_meter.iter().for_each(|parent| parent.record_refusal());
        self.update_counts(Instant::now(), |counts| counts.refused_submission_count += 1);
    }

    /// Counts settlements that were scheduled to start at `due`.
    pub fn record_scheduled_settlements(&self, count: u64, due: Instant) {
        self.update_counts(due, |counts| counts.scheduled_settlement_count += count);
    }

    /// Counts settlements that were scheduled for `due` but could not start.
    pub fn record_pushed_back_settlements(&self, count: u64, due: Instant) {
        self.update_counts(due, |counts| counts.pushed_back_settlement_count += count);
    }

    /// Returns the latency percentiles of the settlements recorded so far.
    pub fn settlement_latency(&self) -> LatencyPercentiles {
        percentiles(&self.state.lock().overall_statistics.settlement_latency)
    }

    /// Returns the settlement latencies for each period of `period_seconds`, grouped by completion time.
    #[must_use]
    pub fn settlement_latency_per_period(&self, period_seconds: usize) -> Vec<LatencyPercentiles> {
        let merged_percentiles = |seconds: &[PeriodStatistics]| {
            let mut merged_histogram =
                PeriodStatistics::new(OVERALL_AND_PER_SECOND_HISTOGRAM_DIGITS.1).settlement_latency;
            seconds.iter().for_each(|second| merged_histogram += &second.settlement_latency);
            percentiles(&merged_histogram)
        };
        self.state.lock().statistics_by_second.chunks(period_seconds.max(1)).map(merged_percentiles).collect()
    }

    /// Writes the measurements into `report`. `seconds` is the measured duration, from which rates are computed.
    pub fn fill_report(&self, report: &mut Report, seconds: f64) {
        let state = self.state.lock();
        let counts = &state.overall_statistics;
        let per_second = |count: u64| if seconds > 0.0 { u64_to_f64(count) / seconds } else { 0.0 };
        report.seconds = seconds;
        report.settlements_committed = counts.settlement_count;
        report.transactions_committed = counts.transaction_count;
        report.settlements_per_second = per_second(counts.settlement_count);
        report.transactions_per_second = per_second(counts.transaction_count);
        report.settlement_latency_ms = percentiles(&counts.settlement_latency);
        report.transaction_latency_ms = percentiles(&counts.transaction_latency);
        report.rejected = state.rejections_by_reason.clone();
        report.refused = counts.refused_submission_count;
        report.offered = (counts.scheduled_settlement_count > 0).then(|| OfferedLoad {
            settlements: counts.scheduled_settlement_count,
            settlements_per_second: per_second(counts.scheduled_settlement_count),
            pushed_back: counts.pushed_back_settlement_count,
        });
    }

    /// Combines the reports of several runs. Counts and durations are summed, and a check passes only if it passed in
    /// every run. Latencies come from this meter, which must have recorded all the runs.
    #[must_use]
    pub fn summarize(&self, workload: &str, runs: Vec<Report>) -> Report {
        let mut summary =
            Report { workload: workload.to_owned(), heads_agree: true, conserved: true, ..Report::default() };
        self.fill_report(&mut summary, runs.iter().map(|run| run.seconds).sum());
        for run in &runs {
            summary.unknown += run.unknown;
            summary.lost += run.lost;
            summary.locked += run.locked;
            summary.heads_agree &= run.heads_agree;
            summary.conserved &= run.conserved;
            summary.receipts_verified += run.receipts_verified;
            summary.nodes = summary.nodes.max(run.nodes);
            summary.validators = summary.validators.max(run.validators);
            summary.audit_skipped |= run.audit_skipped;
            summary.quick_build |= run.quick_build;
            summary.faults.extend(run.faults.iter().cloned());
            summary.problems.extend(run.problems.iter().map(|problem| format!("{}: {problem}", run.workload)));
        }
        summary.runs = runs;
        summary
    }

    /// Returns the metrics for each second of the measurement.
    pub fn timeline(&self) -> Vec<PerSecondMetrics> {
        self.state.lock().statistics_by_second.iter().map(PeriodStatistics::metrics).collect()
    }

    /// Returns the number of whole seconds from the start of the measurement window to `at`, or `None` if `at` is
    /// outside the window.
    fn seconds_into_measurement(&self, at: Instant) -> Option<usize> {
        let window = self
            .measured_interval
            .get()
            .copied()
            .unwrap_or(MeasuredInterval { starts_at: self.created_at, length: Duration::MAX });
        let offset = at.checked_duration_since(window.starts_at)?;
        if offset < window.length { usize::try_from(offset.as_secs()).ok() } else { None }
    }

    /// Updates the run's total counters, and the counters of the second that contains `at`, by calling `add`. Does
    /// nothing if `at` is outside the measurement window.
    fn update_counts(&self, at: Instant, add: impl Fn(&mut PeriodStatistics)) {
        if let Some(second) = self.seconds_into_measurement(at) {
            let mut state = self.state.lock();
            add(&mut state.overall_statistics);
            add(state.statistics_for_second(second));
        }
    }

    /// Records the latency of an operation from `started_at` until now. The run's histogram includes operations that
    /// started inside the window. A per-second histogram includes operations that completed in that second.
    fn record_latency(&self, started_at: Instant, histogram: impl Fn(&mut PeriodStatistics) -> &mut Histogram<u64>) {
        let now = Instant::now();
        let micros = now.saturating_duration_since(started_at).as_micros();
        let latency = u64::try_from(micros).unwrap_or(LATENCY_MICROS_MAX).min(LATENCY_MICROS_MAX);
        let mut state = self.state.lock();
        if self.seconds_into_measurement(started_at).is_some() {
            histogram(&mut state.overall_statistics).saturating_record(latency);
        }
        if let Some(second) = self.seconds_into_measurement(now) {
            histogram(state.statistics_for_second(second)).saturating_record(latency);
        }
    }
}

impl MeterState {
    fn statistics_for_second(&mut self, index: usize) -> &mut PeriodStatistics {
        while self.statistics_by_second.len() <= index {
            self.statistics_by_second.push(PeriodStatistics::new(OVERALL_AND_PER_SECOND_HISTOGRAM_DIGITS.1));
        }
        &mut self.statistics_by_second[index]
    }
}

impl PeriodStatistics {
    fn new(digits: u8) -> Self {
        let histogram =
            || Histogram::new_with_max(LATENCY_MICROS_MAX, digits).expect("the bounds are constants that are allowed");
        Self {
            settlement_count: 0,
            transaction_count: 0,
            refused_submission_count: 0,
            scheduled_settlement_count: 0,
            pushed_back_settlement_count: 0,
            settlement_latency: histogram(),
            transaction_latency: histogram(),
        }
    }

    fn metrics(&self) -> PerSecondMetrics {
        PerSecondMetrics {
            settlements: self.settlement_count,
            transactions: self.transaction_count,
            refused: self.refused_submission_count,
            offered: self.scheduled_settlement_count,
            pushed_back: self.pushed_back_settlement_count,
            settlement_latency_ms: percentiles(&self.settlement_latency),
            transaction_latency_ms: percentiles(&self.transaction_latency),
        }
    }
}

fn percentiles(histogram: &Histogram<u64>) -> LatencyPercentiles {
    let quantile_ms = |quantile: f64| micros_to_millis(histogram.value_at_quantile(quantile));
    let max = if histogram.is_empty() { 0.0 } else { micros_to_millis(histogram.max()) };
    LatencyPercentiles { p50: quantile_ms(0.50), p95: quantile_ms(0.95), p99: quantile_ms(0.99), max }
}

fn micros_to_millis(micros: u64) -> f64 {
    u64_to_f64(micros) / 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn counts_are_attributed_to_completion_time_and_latencies_to_start_time() {
        let meter = Meter::default();
        let begin = Instant::now() + Duration::from_secs(1);
        meter.set_measured_interval(begin, WINDOW);
        let before = Instant::now();
        tokio::time::advance(Duration::from_millis(1_500)).await;
        meter.record_settlements(2, before); // Started before the window and completed inside it: counted, but no latency is recorded.
        meter.record_settlements(3, begin); // A latency of 500 ms.
        tokio::time::advance(WINDOW).await;
        meter.record_settlements(4, begin); // Started inside the window and completed after it: a latency of 3.5 s is recorded, but no count.
        meter.record_settlements(5, Instant::now());
        let mut report = Report::default();
        meter.fill_report(&mut report, WINDOW.as_secs_f64());
        assert_eq!(report.settlements_committed, 5);
        let latency = report.settlement_latency_ms;
        assert!((499.0..501.0).contains(&latency.p50) && (3_498.0..3_504.0).contains(&latency.max), "{latency:?}");
        let by_second: Vec<u64> = meter.timeline().iter().map(|second| second.settlements).collect();
        assert_eq!(by_second, [5]);
        assert_eq!(meter.settlement_count.load(Ordering::Relaxed), 14, "the progress counter includes all settlements");
    }

    #[tokio::test(start_paused = true)]
    async fn offered_load_is_counted_by_scheduled_start() {
        let meter = Meter::default();
        let begin = Instant::now();
        meter.set_measured_interval(begin, WINDOW);
        for second in 0..5 {
            meter.record_scheduled_settlements(10, begin + Duration::from_secs(second));
        }
        meter.record_pushed_back_settlements(10, begin + Duration::from_secs(2));
        meter.record_pushed_back_settlements(10, begin + Duration::from_secs(4));
        let mut report = Report::default();
        meter.fill_report(&mut report, WINDOW.as_secs_f64());
        let offered = report.offered.expect("something was offered");
        assert_eq!((offered.settlements, offered.pushed_back), (30, 10));
        assert_eq!(meter.timeline().len(), 3);
    }

    #[test]
    fn counts_convert_to_floats_exactly() {
        for count in [0, 1, u64::from(u32::MAX), 1 << 32, (1 << 53) - 1] {
            assert_eq!(format!("{:.0}", u64_to_f64(count)), count.to_string());
        }
    }
}
