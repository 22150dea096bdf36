#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::UNIX_EPOCH;

use ledger::commitments::Commitments;
use ledger::entry::Configuration;
use ledger::governance::{GovernanceStatus, GovernedSettings, Quorum};
use ledger::{ClusterId, Party};
use proto::wire;

use super::state::MemberState;
use super::*;

const DAY_MS: u64 = 86_400_000;
const NOW_MS: u64 = 1_000 * DAY_MS;

fn health(conditions: &[&str], days_left: Option<u64>) -> Option<wire::HealthDetails> {
    let condition = |name: &&str| wire::HealthCondition { name: (*name).to_owned(), message: format!("about {name}") };
    Some(wire::HealthDetails {
        conditions: conditions.iter().map(condition).collect(),
        certificate_expires_ms: days_left.map(|days| NOW_MS + days * DAY_MS),
    })
}

fn hardened() -> ClusterState {
    let key = |number| Party::from_bytes([number; 32]);
    let mut settings = GovernedSettings::ungoverned(&Configuration::genesis(), [1; 16], [], None);
    settings.voters = [(1, key(1)), (2, key(2)), (3, key(3))].into();
    settings.governors = Quorum::new(2, [4, 5, 6].map(key));
    settings.validators = Quorum::new(2, [1, 2, 3].map(key));
    settings.provers = Quorum::new(1, [key(7)]);
    settings.keep_history_ms = Some(DAY_MS);
    let backup = wire::BackupReport {
        complete_until_ms: NOW_MS - 4_000,
        batch: 9,
        health: health(&[], Some(300)),
        ..Default::default()
    };
    let member = |node| MemberState {
        node,
        is_voter: true,
        status: Ok(wire::NodeStatus {
            node,
            health: "ready".to_owned(),
            health_details: health(&[], Some(300)),
            backup: Some(backup.clone()),
            proofs: Some(wire::ProofStatus { attested_batch: 9, ..Default::default() }),
            ..Default::default()
        }),
    };
    let head = *Commitments::genesis(ClusterId::of_name("venue"), 0).head();
    ClusterState {
        members: [1, 2, 3].map(member).into(),
        governance: GovernanceStatus::new(head, settings, [1; 16], 1),
    }
}

fn checklist(state: &ClusterState, certificates: &[(String, Option<SystemTime>)], accepted: &[Check]) -> Checklist {
    let now = UNIX_EPOCH + Duration::from_millis(NOW_MS);
    Checklist::of(&Evidence { state, certificates, planned_voters: 3, now }, accepted)
}

fn on_every_node(state: &mut ClusterState, change: impl Fn(&mut wire::NodeStatus)) {
    state.members.iter_mut().for_each(|member| change(member.status.as_mut().unwrap()));
}

fn on_one_node(state: &mut ClusterState) -> &mut wire::NodeStatus {
    state.members[1].status.as_mut().unwrap()
}

fn on_the_backup(state: &mut ClusterState, change: impl Fn(&mut wire::BackupReport)) {
    on_every_node(state, |node| change(node.backup.as_mut().unwrap()));
}

#[test]
fn each_weakness_fails_exactly_the_checks_that_cover_it() {
    type Weakness = fn(&mut ClusterState);
    let table: [(Weakness, &str); 25] = [
        (|_| {}, ""),
        (|it| on_every_node(it, |node| node.health_details = health(&[], None)), "tls"),
        (|it| it.governance.settings.governors = Quorum::default(), "stolen-key"),
        (|it| it.governance.settings.governors.required = 1, "stolen-key"),
        (|it| it.governance.settings.validators.required = 1, "stolen-key"),
        (|it| on_one_node(it).health_details = health(&[], Some(29)), "certificates"),
        (
            |it| on_the_backup(it, |backup| backup.health = health(&["certificate_expiring"], Some(3))),
            "certificates",
        ),
        (|it| on_every_node(it, |node| node.backup = None), "backup"),
        // a node that has just restarted has no report yet
        (|it| on_one_node(it).backup = None, ""),
        (|it| on_the_backup(it, |backup| backup.age_ms = 31_000), "backup"),
        (|it| on_the_backup(it, |backup| backup.health = None), "backup"),
        (|it| on_the_backup(it, |backup| backup.health = health(&["repository_failed"], Some(300))), "backup"),
        (|it| it.governance.settings.provers.keys.clear(), "attestation"),
        (|it| on_every_node(it, |node| node.proofs = None), "attestation"),
        (|it| on_every_node(it, |node| node.unattested_age_ms = 61_000), "attestation"),
        (|it| on_one_node(it).health_details = health(&["proof_inconclusive"], Some(300)), "attestation"),
        (|it| on_one_node(it).health_details = health(&["proof_refuted"], Some(300)), "health"),
        (|it| on_one_node(it).health_details = health(&["added_by_a_later_release"], Some(300)), "health"),
        (|it| on_one_node(it).health_details = None, "health"),
        (|it| on_every_node(it, |node| node.protocol_newest = 11), "health"),
        (|it| on_one_node(it).protocol_newest = 11, ""),
        (|it| on_one_node(it).health = "no leader".to_owned(), "fault-tolerance"),
        (|it| it.members[2].status = Err("connection refused".to_owned()), "fault-tolerance health"),
        (|it| it.members[2].is_voter = false, "fault-tolerance"),
        (|it| it.governance.settings.keep_history_ms = None, "retention"),
    ];
    for (row, (weaken, expected)) in table.into_iter().enumerate() {
        let mut state = hardened();
        weaken(&mut state);
        let checklist = checklist(&state, &[], &[]);
        assert_eq!(checklist.remaining().join(" "), expected, "row {row}:\n{}", checklist.text());
        assert_eq!(checklist.json()["ready"], expected.is_empty());
    }
}

#[test]
fn a_local_certificate_that_expires_soon_or_is_unusable_is_named() {
    let in_days = |days| Some(UNIX_EPOCH + Duration::from_millis(NOW_MS + days * DAY_MS));
    let certificates = [("prover", in_days(29)), ("desk", in_days(31)), ("validator", None)];
    let text = checklist(&hardened(), &certificates.map(|(name, expiry)| (name.to_owned(), expiry)), &[]).text();
    assert!(text.contains("of prover expire") && text.contains("of validator are missing"), "{text}");
}

#[test]
fn an_accepted_finding_is_still_shown_and_hides_no_other() {
    let mut state = hardened();
    on_every_node(&mut state, |node| node.backup = None);
    let accepted = checklist(&state, &[], &[Check::Backup]);
    assert!(accepted.remaining().is_empty());
    assert!(accepted.text().contains("ACCEPTED  backup") && accepted.text().contains("What to do: start"));
    state.governance.settings.validators.required = 1;
    assert_eq!(checklist(&state, &[], &[Check::Backup]).remaining(), ["stolen-key"]);
}
