#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use ledger::commitments::Commitments;
use ledger::entry::Configuration;
use ledger::governance::{GovernanceStatus, GovernedSettings, Quorum};
use ledger::{ClusterId, Party};
use proto::wire;

use super::repository::RepositoryInspection;
use super::state::MemberState;
use super::*;

const DAY_MS: u64 = 86_400_000;
const NOW_MS: u64 = 1_000 * DAY_MS;

fn health(conditions: &[&str], days_left: Option<u64>) -> Option<wire::HealthDetails> {
    let condition = |name: &&str| wire::HealthCondition { name: (*name).to_owned(), message: format!("about {name}") };
    Some(wire::HealthDetails {
        conditions: conditions.iter().map(condition).collect(),
        certificate_expires_ms: days_left.map(|days| NOW_MS + days * DAY_MS),
        revocation_list: Some("1-aa".to_owned()),
        requires_client_certificate: true,
        validator_lists: Vec::new(),
    })
}

/// Creates a temporary repository with `key_file`, and returns its key check value, which identifies the encryption
/// key.
fn key_check_value(key_file: Option<&Path>) -> bytes::Bytes {
    let directory = tempfile::tempdir().unwrap();
    let inspect = async {
        ::backup::Repository::open_or_create(directory.path().to_str().unwrap(), key_file).await?.inspect(NOW_MS).await
    };
    tokio::runtime::Runtime::new().unwrap().block_on(inspect).unwrap().key_check
}

fn batches(ranges: &[(u64, u64)]) -> Vec<wire::BatchRange> {
    ranges.iter().map(|&(first, last)| wire::BatchRange { first, last }).collect()
}

fn complete_archive() -> wire::RepositoryReport {
    static UNENCRYPTED_KEY_CHECK: LazyLock<bytes::Bytes> = LazyLock::new(|| key_check_value(None));
    wire::RepositoryReport {
        log: batches(&[(1, 9)]),
        snapshot_batch: Some(6),
        is_archive: true,
        keep_log_ms: None,
        key_check: UNENCRYPTED_KEY_CHECK.clone(),
        first_required_batch: Some(1),
        corrupt: Vec::new(),
        scrubs: vec![wire::ScrubReport { part: "log".to_owned(), verified_ms: NOW_MS - 60_000, batch: None }],
        checkpoint_keys: vec![vec![7; 32].into()],
    }
}

/// A cluster state that passes every check. Its ledger has nine batches, of which three are pruned.
fn hardened_cluster() -> ClusterState {
    let key = |number| Party::from_bytes([number; 32]);
    let mut settings = GovernedSettings::ungoverned(&Configuration::genesis(), [1; 16], [], None);
    settings.voters = [(1, key(1)), (2, key(2)), (3, key(3))].into();
    settings.governors = Quorum::new(2, [4, 5, 6].map(key));
    settings.validators = Quorum::new(2, [1, 2, 3].map(key));
    settings.provers = Quorum::new(1, [key(7)]);
    settings.keep_history_ms = Some(DAY_MS);
    settings.waits_for_archive = true;
    let prover = wire::ProverReport {
        key: vec![7; 32].into(),
        health: health(&[], Some(300)),
        can_replay_archive: true,
        ..Default::default()
    };
    let backup = wire::BackupReport {
        repository: Some(complete_archive()),
        complete_until_ms: NOW_MS - 4_000,
        batch: 9,
        health: health(&[], Some(300)),
        ..Default::default()
    };
    let member = |node| MemberState {
        node_id: node,
        is_voter: true,
        status: Ok(wire::NodeStatus {
            node,
            health: "ready".to_owned(),
            health_details: health(&[], Some(300)),
            backup: Some(backup.clone()),
            prover_reports: vec![prover.clone()],
            earliest_evidence_batch: 4,
            coverage: Some(wire::Coverage { is_tracked: true, ..Default::default() }),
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

fn evidence(state: &ClusterState) -> CheckInputs<'_> {
    let now = UNIX_EPOCH + Duration::from_millis(NOW_MS);
    CheckInputs {
        cluster_state: state,
        certificate_expiries: &[],
        planned_voter_count: 3,
        repository_inspection: &RepositoryInspection::Inaccessible,
        deployment: None,
        offline_backup_key_file: None,
        deployed_revocation_list: None,
        recovery_keys: &[],
        now,
    }
}

fn checklist(state: &ClusterState, certificates: &[(String, Option<SystemTime>)], accepted: &[Check]) -> Checklist {
    Checklist::evaluate(&CheckInputs { certificate_expiries: certificates, ..evidence(state) }, accepted)
}

fn edit_every_node(state: &mut ClusterState, change: impl Fn(&mut wire::NodeStatus)) {
    state.members.iter_mut().for_each(|member| change(member.status.as_mut().unwrap()));
}

fn second_node_mut(state: &mut ClusterState) -> &mut wire::NodeStatus {
    state.members[1].status.as_mut().unwrap()
}

fn edit_backup_report(state: &mut ClusterState, change: impl Fn(&mut wire::BackupReport)) {
    edit_every_node(state, |node| change(node.backup.as_mut().unwrap()));
}

fn edit_repository_report(state: &mut ClusterState, change: impl Fn(&mut wire::RepositoryReport)) {
    edit_backup_report(state, |backup| change(backup.repository.as_mut().unwrap()));
}

fn edit_prover_report(state: &mut ClusterState, change: impl Fn(&mut wire::ProverReport)) {
    edit_every_node(state, |node| change(&mut node.prover_reports[0]));
}

type ClusterStateEdit = fn(&mut ClusterState);

fn assert_failing_checks(table: &[(ClusterStateEdit, &str)]) {
    for (row, (weaken, expected)) in table.iter().enumerate() {
        let mut state = hardened_cluster();
        weaken(&mut state);
        let checklist = checklist(&state, &[], &[]);
        assert_eq!(checklist.failed_checks().join(" "), *expected, "row {row}:\n{}", checklist.text());
        assert_eq!(checklist.json()["ready"], expected.is_empty());
    }
}

#[test]
fn each_weakness_fails_exactly_the_checks_that_cover_it() {
    assert_failing_checks(&[
        (|_| {}, ""),
        (|it| edit_every_node(it, |node| node.health_details = health(&[], None)), "tls"),
        (|it| it.governance.settings.governors = Quorum::default(), "stolen-key"),
        (|it| it.governance.settings.governors.required = 1, "stolen-key"),
        (|it| it.governance.settings.validators.required = 1, "stolen-key"),
        (|it| second_node_mut(it).health_details = health(&[], Some(29)), "certificates"),
        (
            |it| edit_backup_report(it, |backup| backup.health = health(&["certificate_expiring"], Some(3))),
            "certificates",
        ),
        (|it| edit_every_node(it, |node| node.backup = None), "backup archive offline-key"),
        // A missing backup report on a single node fails no check, because that node may have just restarted.
        (|it| second_node_mut(it).backup = None, ""),
        (|it| edit_backup_report(it, |backup| backup.age_ms = 31_000), "backup archive offline-key"),
        (|it| edit_backup_report(it, |backup| backup.health = None), "backup"),
        (
            |it| edit_backup_report(it, |backup| backup.health = health(&["repository_failed"], Some(300))),
            "backup",
        ),
        (|it| it.governance.settings.provers.keys.clear(), "attestation prover-recovery"),
        (|it| edit_every_node(it, |node| node.proofs = None), "attestation"),
        (|it| edit_every_node(it, |node| node.unattested_age_ms = 61_000), "attestation"),
        (|it| second_node_mut(it).health_details = health(&["proof_inconclusive"], Some(300)), "attestation"),
        (|it| second_node_mut(it).health_details = health(&["proof_refuted"], Some(300)), "health"),
        (|it| second_node_mut(it).health_details = health(&["added_by_a_later_release"], Some(300)), "health"),
        (|it| second_node_mut(it).health_details = None, "health"),
        (|it| edit_every_node(it, |node| node.protocol_newest = 11), "health"),
        (|it| second_node_mut(it).protocol_newest = 11, ""),
        (|it| second_node_mut(it).health = "no leader".to_owned(), "fault-tolerance"),
        (|it| it.members[2].status = Err("connection refused".to_owned()), "fault-tolerance health"),
        (|it| it.members[2].is_voter = false, "fault-tolerance"),
        (|it| it.governance.settings.keep_history_ms = None, "retention"),
    ]);
}

#[test]
fn conditions_that_prevent_a_restore_or_an_audit_fail_a_check() {
    assert_failing_checks(&[
        (|it| edit_backup_report(it, |backup| backup.repository = None), "backup archive offline-key"),
        (|it| edit_repository_report(it, |report| report.snapshot_batch = None), "backup"),
        (|it| edit_repository_report(it, |report| report.log = batches(&[(1, 6), (8, 9)])), "backup"),
        (|it| edit_repository_report(it, |report| report.log = batches(&[(1, 8)])), "backup"),
        (|it| edit_repository_report(it, |report| report.log = batches(&[(2, 9)])), "archive"),
        (|it| edit_repository_report(it, |report| report.log = batches(&[(1, 2), (4, 9)])), "archive"),
        // Batches 4 to 6 may be missing from the repository's log, because the nodes retain them and the snapshot
        // covers them.
        (|it| edit_repository_report(it, |report| report.log = batches(&[(1, 3), (7, 9)])), ""),
        (|it| edit_repository_report(it, |report| report.is_archive = false), "archive"),
        (|it| edit_repository_report(it, |report| report.corrupt = batches(&[(5, 5)])), "archive"),
        // A retention period excuses only the batches that are older than it.
        (
            |it| {
                edit_repository_report(it, |report| {
                    (report.log, report.keep_log_ms) = (batches(&[(3, 9)]), Some(DAY_MS))
                })
            },
            "archive",
        ),
        (
            |it| {
                edit_repository_report(it, |report| {
                    (report.log, report.first_required_batch) = (batches(&[(3, 9)]), Some(3))
                })
            },
            "",
        ),
        (|it| it.governance.settings.waits_for_archive = false, "archive"),
        (|it| second_node_mut(it).health_details = health(&["archive_overdue"], Some(300)), "archive"),
        (|it| second_node_mut(it).health_details = health(&["proof_gap"], Some(300)), "attestation"),
        (|it| edit_every_node(it, |node| node.coverage = Some(wire::Coverage::default())), "attestation"),
    ]);
}

#[test]
fn every_prover_has_to_be_healthy_and_recoverable() {
    assert_failing_checks(&[
        (
            |it| edit_prover_report(it, |prover| prover.health = health(&["prover_stuck"], Some(300))),
            "attestation",
        ),
        (|it| edit_prover_report(it, |prover| prover.health = health(&[], Some(29))), "certificates"),
        (|it| edit_prover_report(it, |prover| prover.age_ms = 11_000), "attestation prover-recovery"),
        (|it| second_node_mut(it).prover_reports[0].age_ms = 11_000, ""),
        (|it| it.governance.settings.provers.keys.extend([Party::from_bytes([8; 32])]), "attestation"),
        (|it| edit_prover_report(it, |prover| prover.can_replay_archive = false), "prover-recovery"),
        (
            |it| edit_prover_report(it, |prover| (prover.can_replay_archive, prover.reachable_peers) = (false, 1)),
            "",
        ),
        (
            |it| edit_prover_report(it, |prover| prover.recovery_problems.push("no peer".to_owned())),
            "prover-recovery",
        ),
    ]);
}

#[test]
fn a_ledger_needs_no_archive_only_if_it_has_never_pruned() {
    let mut state = hardened_cluster();
    state.governance.settings.keep_history_ms = None;
    edit_repository_report(&mut state, |report| report.is_archive = false);
    edit_prover_report(&mut state, |prover| prover.can_replay_archive = false);
    assert_eq!(checklist(&state, &[], &[]).failed_checks(), ["retention", "archive", "prover-recovery"]);
    edit_every_node(&mut state, |node| node.earliest_evidence_batch = 1);
    assert_eq!(checklist(&state, &[], &[]).failed_checks(), ["retention"]);
}

#[test]
fn the_repository_itself_overrides_the_report_of_the_backup_process() {
    for (repository, expected) in &[
        (RepositoryInspection::Readable(complete_archive()), ""),
        (
            RepositoryInspection::Readable(wire::RepositoryReport { log: Vec::new(), ..complete_archive() }),
            "backup archive",
        ),
        (RepositoryInspection::Unusable("deleted".to_owned()), "backup archive offline-key"),
    ] {
        assert_eq!(
            Checklist::evaluate(
                &CheckInputs { repository_inspection: repository, ..evidence(&hardened_cluster()) },
                &[]
            )
            .failed_checks()
            .join(" "),
            *expected
        );
    }
}

#[test]
fn the_offline_key_passes_only_if_it_was_read_and_opens_the_repository() {
    let (directory, mut state) = (tempfile::tempdir().unwrap(), hardened_cluster());
    let [right, wrong, missing] = ["right", "wrong", "missing"].map(|name| directory.path().join(name));
    tls::write_seed(&right, &[1; 32]).unwrap();
    tls::write_seed(&wrong, &[2; 32]).unwrap();
    edit_repository_report(&mut state, |report| report.key_check = key_check_value(Some(&right)));
    for (offline_key, expected) in
        [(Some(&*right), ""), (Some(&*wrong), "offline-key"), (Some(&*missing), "offline-key"), (None, "offline-key")]
    {
        let checklist =
            Checklist::evaluate(&CheckInputs { offline_backup_key_file: offline_key, ..evidence(&state) }, &[]);
        assert_eq!(checklist.failed_checks().join(" "), expected, "{}", checklist.text());
    }
}

#[test]
fn open_admission_and_differing_revocation_lists_are_only_advice() {
    let advice = |change: fn(&mut wire::HealthDetails)| {
        let mut state = hardened_cluster();
        change(second_node_mut(&mut state).health_details.as_mut().unwrap());
        let checklist = checklist(&state, &[], &[]);
        assert!(checklist.failed_checks().is_empty(), "{}", checklist.text());
        checklist.text()
    };
    assert!(advice(|_| {}).contains("with revocation list 1-aa"));
    assert!(
        advice(|it| it.requires_client_certificate = false).contains("without a certificate are admitted by node 2")
    );
    assert!(advice(|it| it.revocation_list = None).contains("lists differ: none (node 2); 1-aa ("));
    let stale_validator = |it: &mut wire::HealthDetails| {
        let list = Some("0-bb".to_owned());
        it.validator_lists.push(wire::ValidatorRevocationList { address: "192.0.2.1".to_owned(), list });
    };
    assert!(advice(stale_validator).contains("0-bb (a validator at 192.0.2.1)"));
}

#[test]
fn a_slow_scrub_a_missing_checkpoint_and_a_retired_key_are_only_advice() {
    let (mut state, key) = (hardened_cluster(), |number| Party::from_bytes([number; 32]));
    let text = checklist(&state, &[], &[]).text();
    assert!(text.contains("last verified: log 1m ago") && !text.contains("advice"), "{text}");
    edit_repository_report(&mut state, |report| {
        (report.scrubs[0].verified_ms, report.checkpoint_keys) = (NOW_MS - 31 * DAY_MS, Vec::new());
    });
    let recovery_keys = [("current.key".into(), key(7)), ("retired.key".into(), key(9))];
    let checklist = Checklist::evaluate(&CheckInputs { recovery_keys: &recovery_keys, ..evidence(&state) }, &[]);
    let text = checklist.text();
    assert!(checklist.failed_checks().is_empty() && !text.contains("current.key"), "{text}");
    for advice in ["advice: parts of the repository", "advice: the repository has no checkpoint", "advice: retired.key"]
    {
        assert!(text.contains(advice), "{text}");
    }
}

#[test]
fn a_local_certificate_that_expires_soon_or_is_unusable_is_reported() {
    let in_days = |days| Some(UNIX_EPOCH + Duration::from_millis(NOW_MS + days * DAY_MS));
    let certificates = [("prover", in_days(29)), ("desk", in_days(31)), ("validator", None)];
    let text =
        checklist(&hardened_cluster(), &certificates.map(|(name, expiry)| (name.to_owned(), expiry)), &[]).text();
    assert!(text.contains("of prover expire") && text.contains("of validator are missing"), "{text}");
}

#[test]
fn an_accepted_finding_is_still_shown_and_does_not_hide_other_findings() {
    let mut state = hardened_cluster();
    edit_every_node(&mut state, |node| node.backup = None);
    let accepted = checklist(&state, &[], &[Check::Backup]);
    assert!(accepted.failed_checks().is_empty());
    assert!(accepted.text().contains("ACCEPTED  backup") && accepted.text().contains("What to do: start"));
    state.governance.settings.validators.required = 1;
    assert_eq!(checklist(&state, &[], &[Check::Backup]).failed_checks(), ["stolen-key"]);
}
