//! On private ledgers, parties settle with their read credentials despite faults, and an outsider learns nothing.

use chaos_tests::SimulationOptions;
use chaos_tests::check::Property;

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn private_ledger_options(seed: u64) -> SimulationOptions {
    SimulationOptions { is_private: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long; nightly"]
fn members_swap_on_a_private_ledger_and_an_outsider_learns_nothing() {
    let reports = simulate_many(seed_count().div_ceil(8), &private_ledger_options(1));
    for property in [Property::Privacy, Property::AtMostOnce, Property::CorrectResponses] {
        let checks: u64 = reports.iter().map(|report| report.findings.check_count(property)).sum();
        assert!(checks > 20, "{}: {checks}", property.label());
    }
}

#[test]
#[ignore = "long"]
fn desks_pass_all_checks_on_a_private_ledger() {
    for report in
        simulate_many(seed_count().div_ceil(8), &SimulationOptions { runs_desks: true, ..private_ledger_options(1) })
    {
        assert!(report.findings.check_count(Property::Privacy) > 0, "{report}");
    }
}
