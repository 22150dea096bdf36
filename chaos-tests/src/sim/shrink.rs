//! Reduces the faults of a failing seed to as few as possible.
//!
//! Faults are skipped in ever smaller groups, as long as the same property is still violated. A smaller schedule leads
//! to a different execution, but demonstrates the bug equally well.

use std::collections::BTreeSet;
use std::fmt;

use crate::check::Property;
use crate::sim::options::SimulationOptions;
use crate::sim::run::{SeedReport, simulate};

/// Number of simulations after which the best result so far is returned.
const RUNS_MAX: usize = 120;

/// The result of shrinking a failing seed's fault schedule.
#[derive(Debug)]
pub struct ShrunkSchedule {
    /// The schedule numbers of the skipped faults.
    pub skipped_faults: BTreeSet<usize>,
    /// The report of the run without the skipped faults.
    pub report: SeedReport,
    /// Number of faults in the original schedule.
    pub original_fault_count: usize,
    /// The number of simulations that shrinking took.
    pub run_count: usize,
}

/// Skips as many faults as possible while preserving the violation. A seed without violations is returned unchanged.
#[must_use]
pub fn shrink(options: &SimulationOptions) -> ShrunkSchedule {
    let first = simulate(options);
    let original_fault_count = first.schedule.len();
    let Some(property) = first.violations().first().map(|violation| violation.property) else {
        return ShrunkSchedule {
            skipped_faults: options.skipped_faults.clone(),
            report: first,
            original_fault_count,
            run_count: 1,
        };
    };
    let mut best = ShrunkSchedule {
        skipped_faults: options.skipped_faults.clone(),
        report: first,
        original_fault_count,
        run_count: 1,
    };
    let mut group_size = best.report.schedule.len().div_ceil(2).max(1);
    loop {
        let mut progress = false;
        let numbers: Vec<usize> = best.report.schedule.iter().map(|fault| fault.number).collect();
        for chunk in numbers.chunks(group_size) {
            if best.run_count >= RUNS_MAX {
                return best;
            }
            let skipped_faults: BTreeSet<usize> = best.skipped_faults.iter().chain(chunk).copied().collect();
            let report = simulate(&SimulationOptions { skipped_faults: skipped_faults.clone(), ..options.clone() });
            best.run_count += 1;
            if violates(&report, property) {
                (best.skipped_faults, best.report, progress) = (skipped_faults, report, true);
            }
        }
        if group_size == 1 && !progress {
            return best;
        }
        group_size = group_size.div_ceil(2).max(1);
    }
}

fn violates(report: &SeedReport, property: Property) -> bool {
    report.violations().iter().any(|violation| violation.property == property)
}

impl fmt::Display for ShrunkSchedule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remaining = &self.report.schedule;
        write!(
            out,
            "{} of {} faults are enough to reproduce the failure ({} runs):",
            remaining.len(),
            self.original_fault_count,
            self.run_count
        )?;
        for fault in remaining {
            write!(out, "\n  {:>8.3} s  {:>3}  {:?}", fault.started_at.as_secs_f64(), fault.number, fault.kind)?;
        }
        for violation in self.report.violations() {
            write!(out, "\n  {violation}")?;
        }
        write!(out, "\n  replay: {} --trace", self.report.replay_command)
    }
}
