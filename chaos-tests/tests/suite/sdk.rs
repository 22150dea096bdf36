//! Applications use the settlement API on simulated clusters, while their processes are killed, paused and duplicated.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

pub(crate) fn sdk_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_sdk_applications: true, ..SimulationOptions::new(seed) }
}

#[test]
fn applications_settle_once_and_a_seed_is_reproducible() {
    let options = SimulationOptions { steps: 8, ..sdk_options(2) };
    let report = simulate(&options);
    assert!(report.has_passed(), "{report}");
    for property in Property::DESK_PROPERTIES {
        assert!(report.findings.check_count(property) > 0, "{}: {report}", property.label());
    }
    for fault in ["kill-client", "freeze-client", "duplicate-client"] {
        assert!(report.tallies.contains_key(fault), "{fault}: {:?}", report.tallies);
    }
    assert_eq!(report.trace_hash, simulate(&options).trace_hash);
}

#[test]
#[ignore = "long"]
fn applications_settle_once_on_public_and_private_ledgers() {
    let run = |private| {
        simulate_many(seed_count().div_ceil(24), &SimulationOptions { is_private: private, ..sdk_options(1) })
    };
    let reports = [false, true].map(run).concat();
    for result in [
        "a call is a repeat",
        "a call is rejected",
        "a call is cancelled",
        "a reference conflicts",
        "an outcome is unknown",
    ] {
        assert!(reports.iter().any(|report| report.tallies.contains_key(result)), "in no seed {result}");
    }
    assert!(reports.iter().any(|report| report.findings.check_count(Property::Privacy) > 0));
}

pub(crate) fn bookkeeping_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_bookkeeping: true, ..SimulationOptions::new(seed) }
}

#[test]
fn books_reconcile_and_a_seed_is_reproducible() {
    let options = SimulationOptions { steps: 6, ..bookkeeping_options(1) };
    let report = simulate(&options);
    assert!(
        report.has_passed() && Property::DESK_PROPERTIES.into_iter().all(|it| report.findings.check_count(it) > 0),
        "{report}"
    );
    assert_eq!(report.trace_hash, simulate(&options).trace_hash);
}

#[test]
#[ignore = "long"]
fn books_reconcile_through_pruning_and_restores() {
    let run = |private| {
        simulate_many(seed_count().div_ceil(8), &SimulationOptions { is_private: private, ..bookkeeping_options(1) })
    };
    let reports = [false, true].map(run).concat();
    for cause in ["events are pruned", "a cursor is from before a restore"] {
        assert!(reports.iter().any(|report| report.tallies.contains_key(cause)), "in no seed {cause}");
    }
}

pub(crate) fn controls_options(seed: u64) -> SimulationOptions {
    SimulationOptions { runs_controls: true, ..SimulationOptions::new(seed) }
}

#[test]
#[ignore = "long"]
fn issuer_controls_hold_through_pruning_and_restores() {
    let run =
        |is_private| simulate_many(seed_count().div_ceil(8), &SimulationOptions { is_private, ..controls_options(1) });
    let reports = [false, true].map(run).concat();
    for event in
        ["a write is restricted", "a transfer is forced", "the issuer cannot force alone", "the ledger is restored"]
    {
        assert!(reports.iter().any(|report| report.tallies.contains_key(event)), "in no seed {event}");
    }
    assert_eq!(simulate(&controls_options(1)).trace_hash, simulate(&controls_options(1)).trace_hash);
}
