//! Tests that every batch is attested despite extreme transactions and slow provers, and that the liveness check
//! detects a prover that never catches up.

use std::collections::BTreeSet;

use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::{EnvironmentBug, SimulationOptions, simulate};

use crate::bug_search::{BugSearch, find_bugs};
use crate::environment_bugs::search_for;

/// The number of conditions that the seeds must cover: six edge cases and a slow prover.
const CONDITION_COUNT: usize = 7;

#[test]
#[ignore = "long"]
fn every_edge_case_is_attested_and_slow_provers_catch_up() {
    let mut attested = BTreeSet::new();
    for seed in 1..=100 {
        let kinds = vec![SimFault::CrashProver];
        let report = simulate(&SimulationOptions { fault_kinds: kinds, steps: 8, ..SimulationOptions::new(seed) });
        assert!(report.has_passed(), "{report}");
        if report.findings.check_count(Property::Attestations) > 0 {
            let tallies = report.tallies.into_keys();
            attested.extend(tallies.filter(|name| name.starts_with("edge case") || *name == "a prover is slow"));
        }
        if attested.len() == CONDITION_COUNT {
            return;
        }
    }
    panic!("the seeds covered only {attested:?}");
}

#[test]
fn a_prover_that_never_catches_up_fails_the_liveness_check() {
    find_bugs(&[BugSearch {
        expected_message: "batches are attested",
        ..search_for(EnvironmentBug::ProverHangsAfterPause)
    }]);
}
