//! On private ledgers, parties settle with their read credentials despite faults, and an outsider learns nothing.

use chaos_tests::SimulationOptions;
use chaos_tests::check::Property;

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn with_private_ledger(seed: u64) -> SimulationOptions {
    SimulationOptions { private: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long; nightly"]
fn members_swap_on_a_private_ledger_and_an_outsider_learns_nothing() {
    let reports = simulate_many(seed_count().div_ceil(8), &with_private_ledger(1));
    for property in [Property::Privacy, Property::AtMostOnce, Property::CorrectResponses] {
        let checks: u64 = reports.iter().map(|report| report.findings.check_count(property)).sum();
        assert!(checks > 20, "{}: {checks}", property.label());
    }
}

#[test]
#[ignore = "long"]
fn desks_pass_all_checks_on_a_private_ledger() {
    for report in simulate_many(seed_count().div_ceil(8), &SimulationOptions { desks: true, ..with_private_ledger(1) })
    {
        assert!(report.findings.check_count(Property::Privacy) > 0, "{report}");
    }
}
