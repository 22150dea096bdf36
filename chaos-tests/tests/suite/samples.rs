//! Smoke tests for `./test` that run a few seeds of every kind of simulation. The long tests run many more seeds, and
//! also check their coverage.

use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::stolen_keys::StolenKey;
use chaos_tests::{EnvironmentBug, SimulationOptions, simulate};

use crate::bug_search::find_bugs;
use crate::day::with_settlement_day;
use crate::desks::with_desks;
use crate::environment_bugs::search_for;
use crate::governors::without_faults;
use crate::privacy::with_private_ledger;
use crate::simulation::simulate_many;
use crate::swaps::with_swaps;

/// Asserts that the seeds pass, and that they have exercised the check of `property`.
fn assert_passes(seeds: u64, options: &SimulationOptions, property: Property) {
    let reports = simulate_many(seeds, options);
    assert!(reports.iter().any(|report| report.findings.check_count(property) > 0), "{}", property.label());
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
    for options in [with_desks(1), with_settlement_day(1), with_swaps(1)] {
        assert_passes(2, &options, Property::AtMostOnce);
    }
}

#[test]
fn private_and_governed_ledgers_keep_their_guarantees() {
    assert_passes(2, &with_private_ledger(1), Property::Privacy);
    assert_passes(2, &SimulationOptions { governors: true, ..SimulationOptions::new(1) }, Property::Governors);
    assert_passes(1, &without_faults(1, true, &[StolenKey::Node]), Property::Governors);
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
