//! Measures whether throughput is sustained from the start of a long run to its end.
//!
//! The speed of a shared machine varies within minutes. The load generator does the same work for every transaction,
//! regardless of the ledger's size, so its CPU time per transaction is used to correct for that variation.

use std::ops::Range;

use serde::Serialize;

use crate::processes::LOAD_GENERATOR_ROLE;
use crate::report::{PerSecondMetrics, ProcessSample, Report, u64_to_f64, usize_to_f64};

/// The length of the baseline period at the start of the run, in seconds.
const BASELINE_PERIOD_SECONDS: usize = 60;
/// The length of the final period of the run, in seconds. It is long enough for several flushes and compactions.
const FINAL_PERIOD_SECONDS: usize = 180;

/// A comparison of the throughput in the first minute of a run and in its last three minutes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct SustainedThroughput {
    /// Settlements per second in the first minute.
    pub first_settlements_per_second: f64,
    /// Settlements per second in the last three minutes.
    pub last_settlements_per_second: f64,
    /// The final throughput divided by the initial throughput, corrected for changes in the machine's speed. The speed
    /// is estimated from the load generator's CPU time per transaction.
    pub corrected_share: f64,
    /// The throughput of the slowest full minute divided by that of the first minute, corrected for changes in the
    /// machine's speed.
    pub lowest_minute_share: f64,
}

impl SustainedThroughput {
    /// Compares the start and the end of a run. Returns `None` if the run is shorter than four minutes, or if nothing
    /// settled in one of the two periods.
    #[must_use]
    pub fn from_report(report: &Report) -> Option<Self> {
        let samples = &report.processes.iter().find(|process| process.role == LOAD_GENERATOR_ROLE)?.samples;
        let seconds = report.timeline.len();
        let last_from = seconds.checked_sub(FINAL_PERIOD_SECONDS).filter(|from| *from >= BASELINE_PERIOD_SECONDS)?;
        let baseline_period = PeriodThroughput::from_timeline(&report.timeline, samples, 0..BASELINE_PERIOD_SECONDS)?;
        let final_period = PeriodThroughput::from_timeline(&report.timeline, samples, last_from..seconds)?;
        let share = |it: &PeriodThroughput| {
            (it.settlements_per_second * it.cpu_seconds_per_transaction)
                / (baseline_period.settlements_per_second * baseline_period.cpu_seconds_per_transaction)
        };
        let minutes = (0..seconds / 60)
            .map(|minute| PeriodThroughput::from_timeline(&report.timeline, samples, 60 * minute..60 * (minute + 1)));
        Some(Self {
            first_settlements_per_second: baseline_period.settlements_per_second,
            last_settlements_per_second: final_period.settlements_per_second,
            corrected_share: share(&final_period),
            lowest_minute_share: minutes.map(|minute| minute.as_ref().map_or(0.0, share)).fold(1.0, f64::min),
        })
    }
}

struct PeriodThroughput {
    /// Settlements per second.
    settlements_per_second: f64,
    /// The load generator's CPU time per transaction, in seconds.
    cpu_seconds_per_transaction: f64,
}

impl PeriodThroughput {
    fn from_timeline(timeline: &[PerSecondMetrics], samples: &[ProcessSample], seconds: Range<usize>) -> Option<Self> {
        // Allow half a second of slack, because each sample is taken slightly after a whole second.
        let cpu_at =
            |second: usize| Some(samples.iter().rfind(|it| it.seconds < usize_to_f64(second) + 0.5)?.cpu_seconds);
        let cpu = cpu_at(seconds.end)? - cpu_at(seconds.start)?;
        let timeline = timeline.get(seconds)?;
        let transactions: u64 = timeline.iter().map(|second| second.transactions).sum();
        let rate = u64_to_f64(timeline.iter().map(|second| second.settlements).sum()) / usize_to_f64(timeline.len());
        (cpu > 0.0 && rate > 0.0)
            .then(|| Self { settlements_per_second: rate, cpu_seconds_per_transaction: cpu / u64_to_f64(transactions) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{ProcessMetrics, truncate_to_u64};

    /// Builds a report whose first minute has 100 settlements per second, each costing the load generator 1 ms of CPU
    /// time.
    fn sample_report(seconds: usize, later_rate: u64, later_millis: f64) -> Report {
        let (mut report, mut cpu_seconds) = (Report::default(), 0.0);
        let mut samples = vec![ProcessSample { seconds: 0.01, cpu_seconds, rss_bytes: 0 }];
        for second in 1..=seconds {
            let (settlements, millis) = if second <= 60 { (100, 1.0) } else { (later_rate, later_millis) };
            report.timeline.push(PerSecondMetrics { settlements, transactions: 2 * settlements, ..Default::default() });
            cpu_seconds += u64_to_f64(settlements) * millis / 1_000.0;
            samples.push(ProcessSample { seconds: usize_to_f64(second) + 0.01, cpu_seconds, rss_bytes: 0 });
        }
        report.processes.push(ProcessMetrics { name: String::new(), role: LOAD_GENERATOR_ROLE.to_owned(), samples });
        report
    }

    #[test]
    fn a_slower_ledger_lowers_the_throughput_ratio_and_a_slower_machine_does_not() {
        let percent = |report| {
            SustainedThroughput::from_report(&report).map(|it| truncate_to_u64(it.corrected_share * 100.0 + 0.5))
        };
        assert_eq!(percent(sample_report(240, 100, 1.0)), Some(100));
        assert_eq!(percent(sample_report(900, 50, 1.0)), Some(50));
        assert_eq!(
            SustainedThroughput::from_report(&sample_report(900, 40, 2.0))
                .map(|it| truncate_to_u64(it.lowest_minute_share * 100.0 + 0.5)),
            Some(80)
        );
        assert_eq!(percent(sample_report(900, 50, 2.0)), Some(100));
        assert_eq!([percent(sample_report(239, 100, 1.0)), percent(sample_report(240, 0, 1.0))], [None, None]);
    }
}
