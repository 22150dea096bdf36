//! Smoke tests for `./test` that run a few seeds of every kind of simulation. The long tests run many more seeds, and
//! also check their coverage.

use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::stolen_keys::StolenKey;
use chaos_tests::{EnvironmentBug, SimulationOptions, simulate};

use crate::bug_search::find_bugs;
use crate::day::settlement_day_options;
use crate::desks::desk_options;
use crate::environment_bugs::search_for;
use crate::governors::fault_free_options;
use crate::privacy::private_ledger_options;
use crate::simulation::simulate_many;
use crate::swaps::swap_options;

/// Asserts that the seeds pass, and that their reports list checks of `property`.
fn assert_passes(seeds: u64, options: &SimulationOptions, property: Property) {
    let reports = simulate_many(seeds, options);
    let mut verdicts = reports.iter().flat_map(|report| report.findings.verdicts());
    assert!(
        verdicts.any(|(reported, check_count, _)| reported == property && check_count > 0),
        "{}",
        property.label()
    );
}

#[test]
fn clusters_survive_faults() {
    let all = SimulationOptions::new(1);
    assert_passes(8, &all, Property::Acknowledgements);
    assert_passes(2, &SimulationOptions { fault_kinds: vec![SimFault::SplitVote], ..all }, Property::Acknowledgements);
}

#[test]
fn corrupt_tables_are_repaired_under_load() {
    let kinds = vec![SimFault::CorruptDisk, SimFault::CrashNode, SimFault::Snapshot];
    let reports = simulate_many(3, &SimulationOptions { fault_kinds: kinds, steps: 16, ..SimulationOptions::new(1) });
    assert!(reports.iter().any(|report| report.tallies.contains_key("tables are repaired")));
}

#[test]
fn desks_and_swaps_move_money_once() {
    for options in [desk_options(1), settlement_day_options(1), swap_options(1)] {
        assert_passes(2, &options, Property::AtMostOnce);
    }
}

#[test]
fn private_and_governed_ledgers_keep_their_guarantees() {
    assert_passes(2, &private_ledger_options(1), Property::Privacy);
    assert_passes(2, &SimulationOptions { forces_governors: true, ..SimulationOptions::new(1) }, Property::Governors);
    assert_passes(1, &fault_free_options(1, true, &[StolenKey::Node]), Property::Governors);
}

#[test]
fn a_seed_is_reproducible() {
    let options = SimulationOptions::new(2);
    assert_eq!(simulate(&options).trace_hash, simulate(&options).trace_hash);
}

#[test]
fn the_checks_find_injected_bugs() {
    find_bugs(&[EnvironmentBug::AcknowledgeBeforeSync, EnvironmentBug::LoseUnspentOutput].map(search_for));
}
