//! Parties rotate their keys on simulated clusters, while a client keeps trying the old keys.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seeds, simulate_many};

pub(crate) const OWNER_TALLIES: [&str; 5] = [
    "a rotation commits",
    "old keys share a bundle with their rotation",
    "a rotated co-signer signs again",
    "a recovery is vetoed",
    "a recovery completes",
];

fn with_policies(seed: u64, private: bool) -> SimulationOptions {
    SimulationOptions { policies: true, private, ..SimulationOptions::new(seed) }
}

#[test]
fn keys_rotate_under_faults_and_a_seed_has_one_trace() {
    let options = SimulationOptions { steps: 8, ..with_policies(2, true) };
    let report = simulate(&options);
    assert!(report.is_sound(), "{report}");
    for property in [Property::Policies, Property::CorrectResponses, Property::AtMostOnce, Property::Privacy] {
        assert!(report.findings.checked(property) > 0, "{}: {report}", property.label());
    }
    assert_eq!(report.trace_hash, simulate(&options).trace_hash);
}

#[test]
#[ignore = "long"]
fn keys_rotate_on_public_and_private_ledgers_in_full() {
    let reports = [false, true].map(|private| simulate_many(seeds().div_ceil(16), &with_policies(1, private))).concat();
    let of_accounts = ["an account with rotating keys pays", "accounts with rotating keys swap"];
    for tally in OWNER_TALLIES.into_iter().chain(of_accounts) {
        assert!(reports.iter().any(|report| report.tallies.contains_key(tally)), "in no seed {tally}");
    }
}
