//! Desks queue instructions across midnight on simulated clusters, and a reference model checks every settlement.

use chaos_tests::{SeedReport, SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn settlement_day_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_settlement_day: true, ..SimulationOptions::new(seed) }
}

fn sum_tallies(reports: &[SeedReport], label: &str) -> u64 {
    reports.iter().filter_map(|report| report.tallies.get(label)).sum()
}

#[test]
#[ignore = "long"]
fn queued_instructions_settle_once_correctly_and_on_time_despite_crashes() {
    let reports = simulate_many(seed_count().div_ceil(4), &settlement_day_options(1));
    for (label, minimum) in [
        ("an instruction settles", 100),
        ("an instruction settles after a shortfall", 30),
        ("an instruction settles after its approval", 3),
        ("an instruction settles when its date has come", 1),
        ("an instruction is cancelled", 3),
        ("an instruction expires", 1),
        ("an author is refused the approval", 1),
        ("a change comes just too late", 1),
        ("a trade settles at one desk", 10),
        ("a trade settles between two desks", 10),
        ("a trade finds its match among equal ones", 1),
        ("a small payment waits for a large one", 2),
        ("a part of a circle settles", 4),
        ("a statement is checked", 40),
        ("a stopped payment stays unsettled", 20),
        ("a file is queued at a twin", 5),
        ("a stop outlasts a rotation", 1),
        ("a desk waits for rotated keys", 1),
        ("a stop outlasts a restore of the ledger", 1),
        ("a repeated hold outlasts an earlier release", 1),
        ("a hold binds a sale that another desk has offered", 1),
        ("a marker binds after earlier ones were pruned", 1),
        ("a settlement despite a stop is reported", 1),
    ] {
        assert!(sum_tallies(&reports, label) >= minimum, "{label}: {} times", sum_tallies(&reports, label));
    }
    assert!(reports.iter().map(|report| report.fault_count).sum::<u64>() >= 50);
}

#[test]
#[ignore = "long"]
fn a_settlement_day_passes_on_a_private_ledger() {
    let reports = simulate_many(
        seed_count().div_ceil(12),
        &SimulationOptions { is_private: true, ..settlement_day_options(101) },
    );
    assert!(sum_tallies(&reports, "a trade settles between two desks") > 0);
}

#[test]
#[ignore = "long"]
fn a_settlement_day_seed_is_reproducible() {
    assert_eq!(simulate(&settlement_day_options(1)).trace_hash, simulate(&settlement_day_options(1)).trace_hash);
}
