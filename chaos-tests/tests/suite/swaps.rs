//! Parties swap in one transaction on simulated clusters, with counterparties that cheat or vanish.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn swap_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_swaps: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long"]
fn swaps_without_faults_settle_and_are_reproducible() {
    let run_without_faults = || simulate(&SimulationOptions { injects_faults: false, steps: 16, ..swap_options(1) });
    let report = run_without_faults();
    assert!(report.has_passed(), "{report}");
    assert!(report.findings.check_count(Property::AtMostOnce) > 20, "{report}");
    assert_eq!(report.trace_hash, run_without_faults().trace_hash);
}

#[test]
#[ignore = "long"]
fn swaps_settle_once_and_as_agreed_despite_crashes_and_partitions() {
    for report in simulate_many(seed_count().div_ceil(4), &swap_options(1))
        .iter()
        .filter(|report| report.undecided_reason.is_none())
    {
        for property in [Property::AtMostOnce, Property::AsInstructed, Property::CorrectResponses] {
            assert!(report.findings.check_count(property) > 0, "{}: {report}", property.label());
        }
    }
}
