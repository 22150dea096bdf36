//! Simulates firms that settle through desks, and checks their settlements and balances.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn desk_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_desks: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long"]
fn desks_without_faults_settle_most_orders() {
    let report = simulate(&SimulationOptions { injects_faults: false, ..desk_options(1) });
    assert!(report.has_passed(), "{report}");
    assert!(report.acknowledged_count > 40, "{report}");
}

#[test]
#[ignore = "long"]
fn funds_move_once_and_as_instructed_despite_crashes_pruning_and_restores() {
    let reports = simulate_many(seed_count(), &desk_options(1));
    for property in Property::DESK_PROPERTIES {
        assert!(reports.iter().all(|report| report.findings.check_count(property) > 0), "{}", property.label());
    }
    let faults: u64 = reports.iter().map(|report| report.fault_count).sum();
    assert!(faults >= 8 * seed_count(), "{faults} faults in {} seeds", seed_count());
}

#[test]
#[ignore = "long"]
fn a_seed_with_desks_is_reproducible() {
    for seed in 1..=3 {
        assert_eq!(simulate(&desk_options(seed)).trace_hash, simulate(&desk_options(seed)).trace_hash, "seed {seed}");
    }
}
