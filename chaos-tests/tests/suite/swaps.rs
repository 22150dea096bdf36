//! Parties swap in one transaction on simulated clusters, with counterparties that cheat or vanish.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seeds, simulate_many};

pub(crate) fn with_swaps(seed: u64) -> SimulationOptions {
    SimulationOptions { swaps: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long"]
fn swaps_without_faults_settle_and_have_one_trace() {
    let calm = || simulate(&SimulationOptions { faults: false, steps: 16, ..with_swaps(1) });
    let report = calm();
    assert!(report.is_sound(), "{report}");
    assert!(report.findings.checked(Property::AtMostOnce) > 20, "{report}");
    assert_eq!(report.trace_hash, calm().trace_hash);
}

#[test]
#[ignore = "long"]
fn swaps_move_what_was_agreed_once_through_crashes_and_partitions() {
    for report in simulate_many(seeds().div_ceil(4), &with_swaps(1)).iter().filter(|report| report.unjudged.is_none()) {
        for property in [Property::AtMostOnce, Property::AsInstructed, Property::CorrectResponses] {
            assert!(report.findings.checked(property) > 0, "{}: {report}", property.label());
        }
    }
}
