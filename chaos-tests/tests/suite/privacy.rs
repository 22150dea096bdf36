//! On private ledgers, parties settle with their read credentials despite faults, and an outsider learns nothing.

use chaos_tests::SimulationOptions;
use chaos_tests::check::Property;

use crate::simulation::{seeds, simulate_many};

pub(crate) fn private(seed: u64) -> SimulationOptions {
    SimulationOptions { private: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long; nightly"]
fn members_swap_on_a_private_ledger_and_an_outsider_learns_nothing() {
    let reports = simulate_many(seeds().div_ceil(8), &private(1));
    for property in [Property::Privacy, Property::AtMostOnce, Property::CorrectResponses] {
        let checks: u64 = reports.iter().map(|report| report.findings.checked(property)).sum();
        assert!(checks > 20, "{}: {checks}", property.label());
    }
}

#[test]
#[ignore = "long"]
fn desks_keep_their_promises_on_a_private_ledger() {
    for report in simulate_many(seeds().div_ceil(8), &SimulationOptions { desks: true, ..private(1) }) {
        assert!(report.findings.checked(Property::Privacy) > 0, "{report}");
    }
}
