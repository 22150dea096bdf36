//! Simulates governed ledgers and attackers with stolen keys.

use std::time::Duration;

use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::run::seeded_runtime;
use chaos_tests::sim::stolen_keys::StolenKey::{self, Governor, Node, Operator, Prover, Validator};
use chaos_tests::{SeedReport, SimulationOptions, simulate};
use ledger::governance::{GovernedChange, Quorum};
use ledger::signature::SigningKey;
use seams::Address;
use tokio::time::Instant;

use crate::simulation::{seed_count, simulate_many};
use crate::three_nodes::ClusterFixture;

/// Returns the options of a short run without faults, in which only the attacker and the governors disturb the clients.
pub(crate) fn fault_free_options(seed: u64, governors: bool, stolen_keys: &[StolenKey]) -> SimulationOptions {
    SimulationOptions {
        forces_governors: governors,
        stolen_keys: stolen_keys.to_vec(),
        injects_faults: false,
        steps: 8,
        ..SimulationOptions::new(seed)
    }
}

fn has_tally(reports: &[SeedReport], label: &str) -> bool {
    reports.iter().any(|report| report.tallies.contains_key(label))
}

fn assert_tallies(reports: &[SeedReport], expected_tallies: &[&str]) {
    let tallies: Vec<_> = reports.iter().map(|report| &report.tallies).collect();
    for label in expected_tallies {
        assert!(has_tally(reports, label), "never: {label}, in {tallies:#?}");
    }
}

/// Asserts that an attacker with only `key` cannot steal funds. Runs at least `count` fault-free seeds, until the
/// standard attacks and the events in `expected_tallies` have all occurred, and then one seed with faults.
fn assert_nothing_is_stolen(key: StolenKey, count: u64, expected_tallies: &[&str]) {
    let usual = [
        "a forged transaction is in the log",
        "a forged change is delivered",
        "a signed change is replayed",
        "a restored ledger is used before its approval",
        "a restored ledger serves",
    ];
    let expected_tallies = [expected_tallies, &usual].concat();
    let mut reports = simulate_many(count, &fault_free_options(1, true, &[key]));
    // Any change in timing changes the actions of a seed, so try further seeds if necessary.
    for seed in count + 1..count + 10 {
        if expected_tallies.iter().all(|label| has_tally(&reports, label)) {
            break;
        }
        let report = simulate(&fault_free_options(seed, true, &[key]));
        assert!(report.has_passed(), "{report}");
        reports.push(report);
    }
    assert_tallies(&reports, &expected_tallies);
    let report = simulate(&SimulationOptions {
        injects_faults: true,
        steps: 16,
        ..fault_free_options(10 + count, true, &[key])
    });
    assert!(report.has_passed(), "{report}");
}

#[test]
#[ignore = "long"]
fn ledgers_with_governors_keep_every_invariant_through_faults() {
    let reports =
        simulate_many(seed_count() / 6, &SimulationOptions { forces_governors: true, ..SimulationOptions::new(1) });
    assert!(reports.iter().all(|report| report.findings.check_count(Property::Governors) > 0));
    assert_tallies(&reports, &["a signed change takes effect", "a governor is replaced", "a node is replaced"]);
}

#[test]
#[ignore = "long"]
fn governors_replace_nodes_and_approve_restores_while_leaders_change() {
    let kinds = vec![SimFault::ReplaceNode, SimFault::RestoreBeside, SimFault::ChangeHistory, SimFault::TransferLeader];
    let options =
        SimulationOptions { forces_governors: true, fault_kinds: kinds, steps: 16, ..SimulationOptions::new(1) };
    assert_tallies(&simulate_many(seed_count() / 16, &options), &["a node is replaced", "a restored ledger serves"]);
}

#[test]
#[ignore = "long"]
fn a_stolen_node_key_cannot_steal_funds() {
    assert_nothing_is_stolen(
        Node,
        4,
        &[
            "an unsigned change is in the log",
            "a prover names the node that spoils signatures",
            "a replica stops at unsigned members",
            "a leader offers a forged snapshot",
        ],
    );
}

#[test]
#[ignore = "long"]
fn a_stolen_operator_certificate_cannot_steal_funds_or_stop_a_replica() {
    assert_nothing_is_stolen(
        Operator,
        2,
        &[
            "an unsigned change is refused",
            "an operator asks for other members",
            "an admission races with its withdrawal",
            "a withdrawal overtakes a promotion",
        ],
    );
}

#[test]
#[ignore = "long"]
fn a_stolen_validator_prover_or_governor_key_cannot_steal_funds() {
    for key in [Validator, Prover, Governor] {
        assert_nothing_is_stolen(key, 1, &[]);
    }
}

/// Asserts that the model detects a forged transaction, and that a prover's alarm names that transaction.
fn assert_theft_is_refuted(governors: bool, stolen_keys: &[StolenKey]) {
    // Try several seeds, because the governors may replace a stolen key before the attacker has used it.
    for report in (2..=6)
        .map(|seed| simulate(&fault_free_options(seed, governors, stolen_keys)))
        .filter(|report| !report.has_passed())
    {
        let messages_for =
            |property| report.violations().iter().filter(move |it| it.property == property).map(|it| &it.description);
        let forged = messages_for(Property::Authority)
            .find_map(|message| message.strip_suffix(" took effect with invalid signatures"));
        let Some((batch, name)) = forged.and_then(|message| message.rsplit_once(": ")) else {
            panic!("no theft: {report}")
        };
        let alarm = messages_for(Property::Attestations)
            .find_map(|message| Some(message.split_once("raises an alarm over ")?.1));
        let Some(alarm) = alarm else { panic!("no alarm: {report}") };
        if alarm.contains(name) {
            return;
        }
        // A prover stops at the first forgery in the log, even if that transaction lost a race and stole nothing.
        let number = |text: &str| text.trim_start_matches("batch ").split(':').next()?.parse::<u64>().ok();
        assert!(number(alarm).is_some() && number(alarm) <= number(batch) && alarm.contains("is false"), "{report}");
    }
    panic!("no theft with {stolen_keys:?} is refuted by its name");
}

#[test]
#[ignore = "long"]
fn without_governors_one_stolen_key_allows_a_theft_that_provers_detect() {
    for key in [Node, Operator, Validator] {
        assert_theft_is_refuted(false, &[key]);
    }
}

#[test]
#[ignore = "long"]
fn with_governors_two_stolen_keys_allow_a_theft_that_provers_detect() {
    assert_theft_is_refuted(true, &[Node, Validator]);
    assert_theft_is_refuted(true, &[Governor, Governor]);
}

/// The leader must check a governor appointment against the membership again, because the membership can change after
/// the receiving node has checked it.
#[test]
#[ignore = "long"]
fn the_leader_refuses_a_governor_appointment_that_omits_a_member() {
    seeded_runtime(1).block_on(async {
        let ClusterFixture { cluster, .. } = ClusterFixture::bootstrap(1, Duration::ZERO).await;
        let (_, leader) = cluster.replica(cluster.leaders()[0]).unwrap();
        let (status, governor) = (leader.state().governance_status(1..=3), SigningKey::from_seed([1; 32]));
        let mut change = GovernedChange::prepare(&status, status.head.log_time);
        change.after.governors = Quorum::new(1, [governor.party()]);
        let mut signed = change.unsigned();
        signed.sign(&governor);
        let appoint = || leader.configure(signed.carrier(), Instant::now() + Duration::from_secs(1));

        leader.sequencer().add_learner(9, Address::new("absent:7000")).await.unwrap();
        assert!(appoint().await.is_err());
        assert_eq!(leader.state().governed_settings(), None);

        leader.sequencer().remove(9).await.unwrap();
        appoint().await.unwrap();
        assert_eq!(leader.state().governed_settings(), Some(signed.change.after));
        cluster.shut_down();
    });
}

/// A node whose disk fails or is corrupted during a state transfer must restart or repair itself. Otherwise the node
/// replacement never completes.
#[test]
#[ignore = "long"]
fn nodes_are_replaced_under_governors_while_disks_fail() {
    let kinds = vec![SimFault::CorruptDisk, SimFault::FailDisk, SimFault::FailTableSync, SimFault::ReplaceNode];
    let options =
        SimulationOptions { forces_governors: true, fault_kinds: kinds, steps: 12, ..SimulationOptions::new(1) };
    assert_tallies(&simulate_many(seed_count() / 8, &options), &["a node is replaced"]);
}
