//! Tests of `Trust` against scripted nodes that change their keys, fork, are restored and falsify responses.

mod scripted;
mod file;
mod model;

use client::trust::{Acceptance, Continuity, Fingerprint, HeadComparison, HeadConflictKind, Trust, TrustFault};
use ledger::governance::Quorum;
use ledger::{Head, SignedHead};

use super::support::ClientFixture;
use scripted::{LEDGER_NAME, ScriptedLedger, connect_to_nodes};

fn accept_keys_or_history(keys: Option<Fingerprint>, history: bool) -> Acceptance {
    let mut acceptance = Acceptance::default();
    (acceptance.keys, acceptance.history) = (keys, history);
    acceptance
}

fn is_trusted_head(trust: &Trust, signed: &SignedHead) -> bool {
    trust.nodes_for(signed).is_ok_and(|nodes| nodes.signed(signed))
}

async fn fetch_trust(ledger: &ScriptedLedger) -> Trust {
    Trust::fetch(&ledger.client(), None).await.unwrap()
}

async fn update_trust(trust: &mut Trust, ledger: &ScriptedLedger) -> Result<Continuity, TrustFault> {
    trust.update(&ledger.client(), Acceptance::default()).await.map(|update| update.continuity)
}

fn expect_conflict<T: std::fmt::Debug>(result: Result<T, TrustFault>) -> HeadConflictKind {
    let Err(TrustFault::Conflict(conflict)) = result else { panic!("no conflict: {result:?}") };
    conflict.kind
}

#[tokio::test(start_paused = true)]
async fn a_fingerprint_parses_leniently_and_changes_with_every_key() {
    let mut ledger = ScriptedLedger::governed();
    let first = fetch_trust(&ledger).await.fingerprint();
    let text = first.to_string();
    for written in
        [text.clone(), text.replace('-', " "), text.replace('-', ""), format!(" {}\r", text.replace('-', "–"))]
    {
        assert_eq!(written.parse(), Ok(first));
    }
    for wrong in [&text[1..], &text[..23], &format!("{text}0"), &format!("O{}", &text[1..]), ""] {
        assert!(wrong.parse::<Fingerprint>().is_err(), "{wrong}");
    }
    ledger.add_transactions(2);
    assert_eq!(fetch_trust(&ledger).await.fingerprint(), first);
    let mut fingerprints = vec![first, Fingerprint::of(&ledger::ClusterId::of_name("other"), &ledger.settings)];
    for change in [
        ScriptedLedger::replace_node,
        ScriptedLedger::replace_prover,
        ScriptedLedger::replace_governors,
        |it: &mut ScriptedLedger| {
            it.apply_change(|_, change| change.after.governors.required = 3);
        },
    ] {
        change(&mut ledger);
        let next = fetch_trust(&ledger).await.fingerprint();
        assert!(!fingerprints.contains(&next));
        fingerprints.push(next);
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_fingerprint_is_accepted_only_if_governors_signed_every_later_change() {
    let mut ledger = ScriptedLedger::new(LEDGER_NAME, 0);
    let ungoverned = fetch_trust(&ledger).await.fingerprint();
    ledger.replace_governors();
    let governed = fetch_trust(&ledger).await.fingerprint();
    ledger.replace_governors();
    assert_eq!(Trust::fetch(&ledger.client(), Some(governed)).await.unwrap(), fetch_trust(&ledger).await);
    for (node, expected) in [(&ledger, ungoverned), (&ScriptedLedger::new(LEDGER_NAME, 500), governed)] {
        let refused = Trust::fetch(&node.client(), Some(expected)).await;
        assert!(matches!(refused, Err(TrustFault::OtherFingerprint { .. })), "{refused:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unsigned_key_changes_are_reported_and_accepted_only_with_their_fingerprint() {
    let mut ledger = ScriptedLedger::new(LEDGER_NAME, 0);
    let (mut trust, old) = (fetch_trust(&ledger).await, ledger.clone());
    let replace_all: fn(&mut ScriptedLedger) = |it| {
        it.settings.voters = (0..3).map(|_| it.new_node()).collect();
        it.running_nodes = it.settings.voters.values().copied().collect();
        it.add_batch(1);
    };
    for (change, kind) in [(replace_all, "node"), (ScriptedLedger::replace_governors, "governor")] {
        change(&mut ledger);
        let before = trust.clone();
        let refused =
            trust.update(&ledger.client(), accept_keys_or_history(Some(before.fingerprint()), true)).await.unwrap_err();
        let TrustFault::Unapproved { found, differences, .. } = refused else { panic!("{refused}") };
        assert_eq!(differences.iter().filter(|line| line.starts_with(kind) && line.ends_with("is added")).count(), 3);
        assert_eq!(trust, before);
        trust.update(&ledger.client(), accept_keys_or_history(Some(found), false)).await.unwrap();
        assert!(is_trusted_head(&trust, old.head()) && is_trusted_head(&trust, ledger.head()));
    }
    let newer = Head { batch: 100, ..old.head().head };
    assert!(matches!(
        trust.observe(&old.sign_head(newer, &old.running_nodes)),
        Err(TrustFault::RetiredKeys { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn a_service_may_continue_with_old_keys_while_they_still_sign_heads() {
    let mut ledger = ScriptedLedger::new(LEDGER_NAME, 0);
    let (mut trust, mut acceptance) = (fetch_trust(&ledger).await, Acceptance::default());
    let before = trust.fingerprint();
    acceptance.old_keys = true;
    ledger.replace_governors();
    let update = trust.update(&ledger.client(), acceptance).await.unwrap();
    assert!(update.warnings[0].contains("first governors"), "{update:?}");
    assert_eq!((trust.fingerprint(), trust.newest().head), (before, ledger.head().head));
    let refused = trust.update(&ScriptedLedger::new(LEDGER_NAME, 500).client(), acceptance).await;
    assert!(matches!(refused, Err(TrustFault::Unapproved { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn signatures_of_existing_nodes_suffice_until_new_nodes_have_joined() {
    let mut ledger = ScriptedLedger::governed();
    let mut trust = fetch_trust(&ledger).await;
    ledger.running_nodes.pop();
    let growth = ledger.prepare_change(|it, change| change.after.voters.extend([it.new_node()]));
    ledger.submit_change(growth);
    assert_eq!(update_trust(&mut trust, &ledger).await, Ok(Continuity::Proved));
    let (remaining_nodes, interim_head) = (ledger.running_nodes.clone(), ledger.head().clone());
    ledger.start_added_nodes();
    update_trust(&mut trust, &ledger).await.unwrap();
    ledger.add_transactions(1);
    assert!(is_trusted_head(&trust, &interim_head) && is_trusted_head(&trust, ledger.head()));
    for epoch in [ledger.head().head.epoch, interim_head.head.epoch] {
        assert!(!is_trusted_head(&trust, &ledger.sign_head(Head { epoch, ..ledger.head().head }, &remaining_nodes)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_head_cannot_lower_its_prover_quorum_by_claiming_an_older_epoch() {
    let mut ledger = ScriptedLedger::governed();
    let old = ledger.head().head;
    ledger.apply_change(|it, change| change.after.provers = Quorum::new(2, [it.new_key(), it.new_key()]));
    let trust = fetch_trust(&ledger).await;
    let new = ledger.head().head;
    let required = [old, new, Head { epoch: old.epoch, ..new }].map(|head| trust.provers_for(&head, &[]).required);
    assert_eq!(required, [1, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn an_unsubmitted_change_is_discarded_once_governors_sign_a_later_change() {
    let mut ledger = ScriptedLedger::governed();
    let mut trust = fetch_trust(&ledger).await;
    let unsubmitted_change = ledger.prepare_change(|it, change| change.after.provers = Quorum::new(1, [it.new_key()]));
    ledger.replace_prover();
    let mut byzantine = ledger.clone();
    byzantine.changes[1] = unsubmitted_change;
    let disagreement =
        trust.update(&connect_to_nodes(&[&byzantine, &ledger]), Acceptance::default()).await.unwrap_err();
    assert!(disagreement.to_string().contains("one of them is faulty"), "{disagreement}");
    // A head does not identify the configuration change that began its epoch, so this update succeeds.
    update_trust(&mut trust, &byzantine).await.unwrap();
    assert!(matches!(update_trust(&mut trust, &ledger).await, Err(TrustFault::Unapproved { .. })));
    ledger.apply_change(|_, _| {});
    update_trust(&mut trust, &ledger).await.unwrap();
    assert_eq!(trust.all_provers(), fetch_trust(&ledger).await.all_provers());
    assert!(matches!(update_trust(&mut trust, &byzantine).await, Err(TrustFault::Unapproved { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_restore_approval_does_not_cover_the_rollback_of_later_batches() {
    let mut ledger = ScriptedLedger::governed();
    let (backup, mut drill) = (ledger.clone(), ledger.clone());
    drill.restore(&backup, None);
    ledger.clock = drill.clock;
    ledger.add_transactions(2);
    let mut trust = fetch_trust(&ledger).await;
    let before = trust.fingerprint();
    expect_conflict(update_trust(&mut trust, &drill).await);
    assert_eq!(trust.fingerprint(), before);
}

#[tokio::test(start_paused = true)]
async fn an_approved_restore_is_accepted_even_if_its_backup_predates_earlier_restores() {
    let mut ledger = ScriptedLedger::governed();
    let oldest = ledger.clone();
    ledger.restore(&oldest, None);
    ledger.restore(&ledger.clone(), None);
    let mut trust = fetch_trust(&ledger).await;
    let abandoned = ledger.clone();
    ledger.restore(&oldest, None);
    ledger.add_transactions(1);
    let update = trust.update(&ledger.client(), Acceptance::default()).await.unwrap();
    assert_eq!(update.continuity, Continuity::Restored(oldest.head().head.batch));
    assert!(is_trusted_head(&trust, ledger.head()) && !is_trusted_head(&trust, abandoned.head()));
    assert!(trust.update(&abandoned.client(), Acceptance::default()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_fork_stays_recorded_with_both_heads_until_it_is_accepted() {
    // A consistency proof from a complete Merkle tree omits that tree's root, so test both tree shapes.
    for count in [1, 2] {
        let mut ledger = ScriptedLedger::governed();
        let mut fork = ledger.forked();
        ledger.add_transactions(count);
        let mut trust = fetch_trust(&ledger).await;
        (0..3).for_each(|_| fork.add_transactions(2));
        let result = trust.update(&connect_to_nodes(&[&ledger, &fork]), Acceptance::default()).await;
        assert_eq!(expect_conflict(result), HeadConflictKind::Fork);
        let conflict = trust.conflict().unwrap().clone();
        assert_eq!((conflict.known.head, conflict.found.head), (ledger.head().head, fork.head().head));
        assert!(conflict.found.signers_among(&fork.running_nodes) >= 2);
        expect_conflict(update_trust(&mut trust, &ledger).await);
        expect_conflict(trust.observe(ledger.head()));
        trust.update(&ledger.client(), accept_keys_or_history(None, true)).await.unwrap();
        assert_eq!(trust.observe(ledger.head()), Ok(HeadComparison::SameLog));
        assert!(matches!(trust.observe(fork.head()), Err(TrustFault::Lost { .. })));
        assert_eq!(trust.past_conflicts().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_head_that_cannot_be_compared_offline_is_compared_at_the_next_update() {
    let mut ledger = ScriptedLedger::governed();
    let mut fork = ledger.forked();
    let mut trust = fetch_trust(&ledger).await;
    fork.add_transactions(1);
    fork.clock += 1;
    ledger.add_transactions(2);
    assert_eq!(trust.observe(fork.head()), Ok(HeadComparison::Uncompared));
    assert_eq!(expect_conflict(trust.clone().observe(ledger.head())), HeadConflictKind::Fork);
    ledger.clock = fork.clock;
    ledger.add_transactions(2);
    assert_eq!(expect_conflict(update_trust(&mut trust, &ledger).await), HeadConflictKind::Fork);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_truncated_log_or_bad_proof_causes_only_a_warning() {
    let mut ledger = ScriptedLedger::governed();
    let lagging_node = ledger.clone();
    ledger.add_transactions(2);
    let mut trust = fetch_trust(&ledger).await;
    ledger.add_transactions(2);
    let mut bad_proof_node = ledger.clone();
    bad_proof_node.leaves.reverse();
    assert!(matches!(update_trust(&mut trust, &bad_proof_node).await, Err(TrustFault::FalseAnswer(_))));
    assert_eq!(expect_conflict(update_trust(&mut trust, &lagging_node).await), HeadConflictKind::Rollback);
    let update = trust
        .update(&connect_to_nodes(&[&lagging_node, &bad_proof_node, &ledger]), Acceptance::default())
        .await
        .unwrap();
    assert_eq!((update.continuity, trust.conflict()), (Continuity::Proved, None));
    for expected_warning in
        ["endpoint 0, unlike other nodes: its log ends at batch", "endpoint 1: its proof does not connect"]
    {
        assert!(update.warnings.iter().any(|warning| warning.starts_with(expected_warning)), "{update:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pruned_proof_is_accepted_only_after_the_signed_retention_period() {
    let mut ledger = ScriptedLedger::governed();
    ledger.apply_change(|_, change| change.after.keep_history_ms = Some(60_000));
    let mut trust = fetch_trust(&ledger).await;
    ledger.add_transactions(2);
    ledger.pruned_before_size = 5;
    assert!(matches!(update_trust(&mut trust, &ledger).await, Err(TrustFault::Pruned { .. })));
    let accepted = trust.clone().update(&ledger.client(), accept_keys_or_history(None, true)).await.unwrap();
    assert_eq!(accepted.continuity, Continuity::Accepted);
    ledger.clock += 60;
    ledger.add_transactions(1);
    assert_eq!(update_trust(&mut trust, &ledger).await, Ok(Continuity::Pruned));
}

#[tokio::test(start_paused = true)]
async fn trust_is_fetched_and_verifies_receipts_on_an_ungoverned_ledger() {
    let fixture = ClientFixture::new().await;
    let mut trust = Trust::fetch(&fixture.client, None).await.unwrap();
    let issued = fixture.bank.issue("USD".parse().unwrap(), fixture.alice.party(), super::support::quantity(5)).await;
    let client::Outcome::Committed { record, .. } = issued.unwrap() else { panic!("not committed") };
    let mut receipt = fixture.client.receipt(&record.transaction).await.unwrap();
    assert_eq!(trust.verify_receipt(&receipt), Ok(HeadComparison::Uncompared));
    assert_eq!(trust.update(&fixture.client, Acceptance::default()).await.unwrap().compared, 1);
    assert_eq!(trust.verify_receipt(&receipt), Ok(HeadComparison::SameLog));
    let mut unrelated_trust = fetch_trust(&ScriptedLedger::governed()).await;
    assert!(matches!(unrelated_trust.verify_receipt(&receipt), Err(TrustFault::OtherLedger { .. })));
    receipt.record.log_time = ledger::LogTime::ZERO;
    assert!(matches!(trust.verify_receipt(&receipt), Err(TrustFault::Receipt(_))));
}
