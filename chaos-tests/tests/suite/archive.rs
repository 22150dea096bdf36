//! Tests that the archive of a simulated, pruning ledger stays complete while provers lose their keys and disks and
//! archiving is interrupted.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

fn archive_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_archive: true, ..SimulationOptions::new(seed) }
}

#[test]
fn the_archive_stays_complete_and_a_seed_is_reproducible() {
    let report = simulate(&archive_options(1));
    assert!(report.has_passed(), "{report}");
    for property in [Property::GaplessProofs, Property::CompleteHistory, Property::Attestations] {
        assert!(report.findings.check_count(property) > 0, "{}: {report}", property.label());
    }
    assert_eq!(report.trace_hash, simulate(&archive_options(1)).trace_hash);
}

#[test]
#[ignore = "long"]
fn the_archive_stays_complete_through_every_kind_of_recovery() {
    let reports = simulate_many(seed_count().div_ceil(4), &archive_options(1));
    for tally in [
        "a key succeeds another",
        "a key starts without a predecessor",
        "a key is removed while its prover runs",
        "a prover loses its disk",
        "a prover downloads a checkpoint",
        "a prover returns to a gap",
        "the archive is interrupted",
        "the backup process receives a corrupt batch",
        "old objects are damaged",
        "a second repository retains the log",
        "a ledger is restored",
        "a governed ledger is restored",
    ] {
        assert!(reports.iter().any(|report| report.tallies.contains_key(tally)), "in no seed {tally}");
    }
}
