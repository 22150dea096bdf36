//! Tests that each bug injected into the simulated environment is detected by its intended check, within a limited
//! number of seeds.

use crate::bug_search::{BugSearch, Detection, find_bugs};
use chaos_tests::{EnvironmentBug, SeedReport, SimulationOptions, simulate};

fn options(bug: EnvironmentBug, seed: u64) -> SimulationOptions {
    SimulationOptions { bug: Some(bug), fault_kinds: bug.kinds().to_vec(), ..SimulationOptions::new(seed) }
}

pub(crate) fn search_for(bug: EnvironmentBug) -> BugSearch {
    BugSearch {
        name: format!("{bug:?}"),
        description: bug.sentence(),
        layer: "simulation",
        expected_properties: bug.found_by(),
        expected_message: "",
        expected_stop_messages: bug.stopped_by(),
        seeds_max: bug.seeds(),
        simulate: Box::new(move |seed| simulate(&options(bug, seed))),
    }
}

#[test]
#[ignore = "long; nightly"]
fn every_environment_bug_is_found_by_its_intended_check() {
    find_bugs(&EnvironmentBug::ALL.iter().copied().map(search_for).collect::<Vec<_>>());
    assert!(EnvironmentBug::ALL.len() >= 20);
}

#[test]
#[ignore = "long"]
fn a_replica_that_loses_an_output_is_stopped_by_the_comparison_of_heads() {
    let stopped = |report: &SeedReport| {
        report.stopped_nodes.get(&1).is_some_and(|reason| reason.contains("The majority prevails"))
            && report.stopped_nodes.len() == 1
    };
    let found = (1..=40).find(|seed| stopped(&(search_for(EnvironmentBug::LoseUnspentOutput).simulate)(*seed)));
    assert!(found.is_some());
}

/// A failing seed shrinks to fewer faults and still fails for the same reason.
#[test]
#[ignore = "long; nightly"]
fn a_failing_seed_shrinks_to_fewer_faults() {
    let bug = EnvironmentBug::TornTail;
    let Some(Detection { seed, report, .. }) = search_for(bug).find() else { panic!("{bug:?} is not found") };
    let options = options(bug, seed);
    let shrunk = chaos_tests::sim::shrink::shrink(&options);
    let property = |report: &SeedReport| report.violations().first().map(|violation| violation.property);
    assert!(
        shrunk.report.violations().iter().any(|violation| Some(violation.property) == property(&report)),
        "{shrunk}"
    );
    assert!(shrunk.report.schedule.len() < report.schedule.len(), "{shrunk}");
    let rerun = simulate(&SimulationOptions { skipped_faults: shrunk.skipped_faults.clone(), ..options });
    assert_eq!(rerun.trace_hash, shrunk.report.trace_hash, "a schedule with faults left out is one execution too");
    let numbers: Vec<String> = shrunk.skipped_faults.iter().map(ToString::to_string).collect();
    let replay = format!("seriatim chaos sim --seed {seed} --steps 32 --leave-out {} --trace", numbers.join(","));
    assert!(shrunk.to_string().ends_with(&replay), "{shrunk}");
    println!("{shrunk}");
}
