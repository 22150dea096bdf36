//! Parties rotate their keys on simulated clusters, while a client keeps trying the old keys.

use chaos_tests::check::Property;
use chaos_tests::{SimulationOptions, simulate};

use crate::simulation::{seed_count, simulate_many};

pub(crate) const POLICY_TALLY_LABELS: [&str; 5] = [
    "a rotation commits",
    "old keys share a bundle with their rotation",
    "a rotated co-signer signs again",
    "a recovery is vetoed",
    "a recovery completes",
];

fn policy_options(seed: u64, private: bool) -> SimulationOptions {
    SimulationOptions { runs_key_rotations: true, is_private: private, ..SimulationOptions::new(seed) }
}

#[test]
fn keys_rotate_under_faults_and_a_seed_is_reproducible() {
    let options = SimulationOptions { steps: 8, ..policy_options(2, true) };
    let report = simulate(&options);
    assert!(report.has_passed(), "{report}");
    for property in [Property::Policies, Property::CorrectResponses, Property::AtMostOnce, Property::Privacy] {
        assert!(report.findings.check_count(property) > 0, "{}: {report}", property.label());
    }
    assert_eq!(report.trace_hash, simulate(&options).trace_hash);
}

#[test]
#[ignore = "long"]
fn keys_rotate_on_public_and_private_ledgers() {
    let reports =
        [false, true].map(|private| simulate_many(seed_count().div_ceil(16), &policy_options(1, private))).concat();
    let account_tallies = ["an account with rotating keys pays", "accounts with rotating keys swap"];
    for tally in POLICY_TALLY_LABELS.into_iter().chain(account_tallies) {
        assert!(reports.iter().any(|report| report.tallies.contains_key(tally)), "in no seed {tally}");
    }
}
