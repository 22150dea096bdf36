//! Tests that the prover refutes a violation of each signing policy rule, even when its cache already contains the
//! patterns of valid transactions.

use std::time::Duration;

use checker::{Chunk, Invariant, Verdict};
use ledger::dependency::ConflictKind::{ReadAfterWrite, WriteAfterRead, WriteAfterWrite};
use ledger::entry::ConfigurationChange;
use ledger::policy::PolicyAction::{self, CompleteRecovery, Set, Veto};
use ledger::policy::{Authorization, PendingRecovery, Policy, PolicyState, PublicKey};
use ledger::transaction::ReceivedTransaction;
use ledger::{LogTime, RecordedOutcome, Rejection};
use prover::graph::Graph;

use super::harness::{
    HOUR_MS, ProvedLedger, authorization, is_refuted_with, party, policy_id_after, public_key, quorum,
    set_single_key_policy, signatures, signed_change,
};
use crate::exported::{assert_other_solvers_agree, obligations, solve_with_linked_z3};
use crate::forger;
use crate::honest::with_prover;

/// Returns a ledger on which party 0 has a multi-signature policy: spend keys 10, 11 and 100, admin keys 20 and 21, and
/// recovery keys 30 and 31. Each threshold is 2, and the recovery delay is two hours.
fn ledger_with_multisig_policy() -> ProvedLedger {
    let mut ledger = ProvedLedger::new();
    let policy = Policy::new(quorum(2, &[10, 11, 100]), quorum(2, &[20, 21]))
        .with_recovery(quorum(2, &[30, 31]), Duration::from_millis(2 * HOUR_MS));
    ledger.commit(&[ledger.spend(0, None, &[])]);
    ledger.commit(&[ledger.policy_change(0, Set(policy), &[0, 10, 11, 100, 20, 21, 30, 31])]);
    ledger.commit(&[ledger.spend(0, ledger.policy_id(0), &[10, 11])]);
    ledger
}

fn start_recovery(attempt: u64) -> PolicyAction {
    PolicyAction::StartRecovery { attempt, policy: Policy::single(public_key(40)) }
}

/// Asserts that the replay and the solver each refute the last of `transactions` with `expected_text`, and accept the
/// preceding transactions.
#[track_caller]
fn assert_refuted(ledger: &ProvedLedger, transactions: &[ReceivedTransaction], expected_text: &str) {
    let (last, valid) = transactions.split_last().unwrap();
    assert_eq!(ledger.verdicts(&ledger.force_commit(valid)), [Verdict::Proved, Verdict::Proved]);
    for verdict in ledger.verdicts(&ledger.force_commit(transactions)) {
        let Verdict::Refuted(found) = &verdict else { panic!("{verdict}") };
        assert_eq!((found.invariant, found.transactions[0].id), (Invariant::Admission, last.id()), "{verdict}");
        assert!(is_refuted_with(&verdict, expected_text), "{verdict}");
    }
}

#[test]
fn a_stale_key_is_refuted_in_the_same_chunk_the_next_chunk_and_the_next_batch() {
    let mut ledger = ledger_with_multisig_policy();
    let same_keys = ledger.policy_change(0, Set(ledger.policies.states_by_party[&party(0)].policy.clone()), &[20, 21]);
    let (rotation, stale) = (
        ledger.policy_change(0, set_single_key_policy(12), &[20, 21, 12]),
        ledger.spend(0, ledger.policy_id(0), &[10, 11]),
    );
    for chunk_size in [1, 200] {
        ledger.chunk_size = chunk_size;
        assert_refuted(&ledger, &[rotation.clone(), stale.clone()], "policy");
        assert_refuted(&ledger, &[same_keys.clone(), stale.clone()], "not in force");
        assert_refuted(&ledger, &[same_keys.clone(), rotation.clone()], "not in force");
    }
    assert_refuted(&ledger, &[ledger.spend(0, policy_id_after(&same_keys), &[10, 11])], "not in force");
    ledger.commit(&[rotation]);
    assert_refuted(&ledger, &[stale], "policy");
}

#[test]
fn a_stale_policy_is_refuted_at_every_position_of_a_window() {
    let ledger = ProvedLedger::new();
    let (mut changes, mut current) = (Vec::new(), None);
    for _ in 0..10 {
        let stale = ledger.spend(0, current, &[0]);
        changes.push(ledger.transaction_for_change(signed_change(party(0), current, set_single_key_policy(0), &[0])));
        current = changes.last().and_then(policy_id_after);
        assert_refuted(&ledger, &[changes.as_slice(), &[stale]].concat(), "policy");
    }
}

#[test]
fn too_few_signatures_and_keys_outside_the_policy_are_refuted() {
    let ledger = ledger_with_multisig_policy();
    let spend = |keys| [ledger.spend(0, ledger.policy_id(0), keys)];
    let [_, valid] = [&[10, 11], &[11, 100]]
        .map(|keys| with_prover(|prover| prover.solve_chunk(&ledger.force_commit(&spend(keys))[0], false)));
    assert_eq!((valid.verdict, valid.statistics.pattern_misses), (Verdict::Proved, 0), "the cache is warm");
    assert_refuted(&ledger, &spend(&[10]), "too few spend keys");
    assert_refuted(&ledger, &spend(&[]), "sign");
    assert_refuted(&ledger, &spend(&[20, 21]), "has signed");
    assert_refuted(&ledger, &spend(&[10, 11, 50]), "has signed");
    assert_refuted(&ledger, &[ledger.spend(1, ledger.policy_id(0), &[1])], "not in force");
}

#[test]
fn signing_with_a_founding_key_is_refuted_for_any_signer_that_has_a_policy() {
    let ledger = ledger_with_multisig_policy();
    assert_refuted(&ledger, &[ledger.spend(0, None, &[])], "policy");
    for owner in 1..4 {
        let body = ledger.body((1..4).map(party).collect());
        let founding = body.signers.iter().map(|signer| authorization(&body, *signer, None, &[])).collect();
        let transaction = ReceivedTransaction::encode_authorized(body, founding).0;
        let batch = [
            ledger.spend(owner, None, &[]),
            ledger.policy_change(owner, set_single_key_policy(12), &[owner, 12]),
            transaction,
        ];
        assert_refuted(&ledger, &batch, &party(owner).to_string());
    }
}

#[test]
fn a_change_without_the_right_signers_is_refuted() {
    let ledger = ledger_with_multisig_policy();
    let with_spend = |spend| Set(Policy::new(spend, quorum(1, &[20])));
    let rows: [(usize, PolicyAction, &[usize], &str); 15] = [
        (0, set_single_key_policy(12), &[20, 12], "too few admin"),
        (0, set_single_key_policy(12), &[10, 11, 12], "too few admin"),
        (1, set_single_key_policy(12), &[12], "too few admin"),
        (0, with_spend(quorum(1, &[12])), &[20, 21], "a new key has not"),
        (
            0,
            Set(Policy::single(public_key(20)).with_readers([public_key(12)])),
            &[20, 21],
            "a new key has not",
        ),
        (0, set_single_key_policy(10), &[20, 21], "too few new admin"),
        (0, set_single_key_policy(12), &[20, 21, 12, 0], "unrelated"),
        (0, with_spend(quorum(2, &[10])), &[20, 21], ""),
        (0, with_spend(quorum(0, &[10])), &[20, 21], ""),
        (0, start_recovery(1), &[30, 20, 21, 40], "too few recovery"),
        (0, start_recovery(1), &[30, 31], "a new key has not"),
        (0, start_recovery(2), &[30, 31, 40], "next number"),
        (1, start_recovery(1), &[1, 40], "recovery keys"),
        (0, Veto { attempt: 0 }, &[20, 21], "not pending"),
        (1, CompleteRecovery { attempt: 0 }, &[], "not pending"),
    ];
    for (owner, action, keys, expected_text) in rows {
        assert_refuted(&ledger, &[ledger.policy_change(owner, action, keys)], expected_text);
    }
}

#[test]
fn a_recovery_is_refuted_if_early_vetoed_replayed_or_hastened_by_a_clock_jump() {
    let mut ledger = ledger_with_multisig_policy();
    let complete = |ledger: &ProvedLedger| ledger.policy_change(0, CompleteRecovery { attempt: 1 }, &[]);
    ledger.commit(&[ledger.policy_change(0, start_recovery(1), &[30, 31, 40])]);
    ledger.advance_time(100 * HOUR_MS);
    ledger.chunk_size = 1;
    assert_refuted(&ledger, &[complete(&ledger)], "has not elapsed");
    assert_refuted(&ledger, &[ledger.spend(1, None, &[]), complete(&ledger)], "has not elapsed");
    ledger.configure(ConfigurationChange::RequireProvers(1));
    ledger.advance_time(HOUR_MS - 1);
    assert_refuted(&ledger, &[complete(&ledger)], "has not elapsed");
    ledger.advance_time(1);
    let veto = |attempt, keys| ledger.policy_change(0, Veto { attempt }, keys);
    assert_refuted(&ledger, &[veto(1, &[20])], "too few admin");
    assert_refuted(&ledger, &[veto(2, &[20, 21])], "not pending");
    assert_refuted(&ledger, &[veto(1, &[20, 21]), complete(&ledger)], "not pending");
    assert_refuted(
        &ledger,
        &[veto(1, &[20, 21]), ledger.policy_change(0, start_recovery(1), &[30, 31, 40])],
        "next number",
    );
    assert_refuted(
        &ledger,
        &[ledger.policy_change(0, start_recovery(2), &[30, 31, 40]), complete(&ledger)],
        "not pending",
    );
    assert_refuted(&ledger, &[ledger.policy_change(0, CompleteRecovery { attempt: 1 }, &[40])], "unrelated");
    ledger.commit(&[complete(&ledger)]);
    ledger.commit(&[ledger.spend(0, ledger.policy_id(0), &[40])]);
}

/// Returns a ledger whose pending key recovery is ready to complete, and four alternative valid next chunks, one for
/// each kind of policy change.
fn chunks_for_each_change() -> (ProvedLedger, [Chunk; 4]) {
    let mut ledger = ledger_with_multisig_policy();
    ledger.commit(&[ledger.policy_change(0, start_recovery(1), &[30, 31, 40])]);
    ledger.advance_time(HOUR_MS);
    ledger.commit(&[ledger.spend(1, None, &[])]);
    ledger.advance_time(3 * HOUR_MS);
    let changes = [
        ledger.policy_change(0, set_single_key_policy(12), &[20, 21, 12]),
        ledger.policy_change(0, start_recovery(2), &[30, 31, 40]),
        ledger.policy_change(0, Veto { attempt: 1 }, &[20, 21]),
        ledger.policy_change(0, CompleteRecovery { attempt: 1 }, &[]),
    ];
    let chunks = changes.map(|change| ledger.force_commit(&[change]).remove(0));
    (ledger, chunks)
}

fn written_states(chunk: &mut Chunk) -> &mut Vec<PolicyState> {
    &mut chunk.policies.as_mut().unwrap().parties.get_mut(&party(0)).unwrap().written
}

fn pending_recovery_mut(chunk: &mut Chunk) -> &mut PendingRecovery {
    let invented = PendingRecovery { policy: Policy::single(public_key(40)), started_at: LogTime::ZERO, due_ms: 0 };
    written_states(chunk)[0].pending.get_or_insert(invented)
}

#[test]
fn every_false_claim_about_the_result_of_a_change_is_refuted() {
    let falsifications: [fn(&mut Chunk); 13] = [
        |chunk| written_states(chunk)[0].id.version += 1,
        |chunk| written_states(chunk)[0].policy.spend.threshold += 1,
        |chunk| written_states(chunk)[0].since = ledger::Sequence::new(99),
        |chunk| written_states(chunk)[0].revision += 1,
        |chunk| written_states(chunk)[0].attempts += 1,
        |chunk| pending_recovery_mut(chunk).due_ms += 2 * HOUR_MS,
        |chunk| pending_recovery_mut(chunk).started_at = LogTime::ZERO,
        |chunk| pending_recovery_mut(chunk).policy = Policy::single(public_key(50)),
        |chunk| written_states(chunk).clear(),
        |chunk| written_states(chunk).extend_from_within(..),
        |chunk| chunk.policies.as_mut().unwrap().parties.clear(),
        |chunk| chunk.policies.as_mut().unwrap().parties.values_mut().for_each(|touched| touched.before = None),
        |chunk| chunk.policies = None,
    ];
    let (ledger, chunks) = chunks_for_each_change();
    for (kind, valid) in chunks.map(|chunk| [chunk]).into_iter().enumerate() {
        assert_eq!(ledger.verdicts(&valid), [Verdict::Proved, Verdict::Proved]);
        for (row, falsify) in falsifications.iter().enumerate() {
            let mut chunks = valid.clone();
            falsify(&mut chunks[0]);
            let verdicts = ledger.verdicts(&chunks);
            assert!(
                verdicts.iter().all(|verdict| is_refuted_with(verdict, "polic")),
                "change {kind}, row {row}: {verdicts:?}"
            );
        }
    }
}

#[test]
fn an_expired_change_is_refuted_whatever_its_outcome() {
    let mut ledger = ProvedLedger::new();
    let change = ledger.policy_change(0, set_single_key_policy(12), &[0, 12]);
    ledger.advance_time(HOUR_MS);
    let mut chunks = ledger.force_commit(&[change]);
    assert!(ledger.verdicts(&chunks).iter().all(|verdict| is_refuted_with(verdict, "committed")));
    chunks[0].entries[0].outcome = RecordedOutcome::Rejected(Rejection::Expired { log_time: ledger.now });
    forger::recompute_commitments(&mut chunks[0]);
    assert!(ledger.verdicts(&chunks).iter().all(|verdict| is_refuted_with(verdict, "must commit")));
}

#[test]
fn the_replay_refutes_a_false_signature_of_either_algorithm() {
    let ledger = ledger_with_multisig_policy();
    for key in [10, 100] {
        let body = ledger.body(vec![party(0)]);
        let mut spend = authorization(&body, party(0), ledger.policy_id(0), &[10, 100]);
        let Authorization::Policy { signatures: of_spend, .. } = &mut spend else { unreachable!() };
        let mut change = signed_change(party(0), ledger.policy_id(0), set_single_key_policy(key), &[20, 21]);
        [of_spend, &mut change.signatures].into_iter().for_each(|all| all.extend(signatures(&[key], &[0; 48])));
        for forged in
            [ReceivedTransaction::encode_authorized(body, vec![spend]).0, ledger.transaction_for_change(change)]
        {
            let [verdict, _] = ledger.verdicts(&ledger.force_commit(&[forged]));
            assert!(is_refuted_with(&verdict, &format!("signature of key {}", public_key(key))), "{verdict}");
        }
    }
}

#[test]
fn the_replay_refutes_a_policy_beyond_the_limits() {
    let (ledger, keys, single) = (ProvedLedger::new(), Vec::from_iter(0..17), || Policy::single(public_key(0)));
    for policy in [
        Policy::new(quorum(1, &keys), quorum(1, &[0])),
        single().with_readers(keys.iter().copied().map(public_key)),
        single().with_readers([PublicKey::Ed25519([0; 32])]),
        single().with_recovery(quorum(1, &[0]), Duration::from_millis(999)),
        single().with_recovery(quorum(1, &[0]), Duration::from_millis(365 * 24 * HOUR_MS + 1)),
    ] {
        let [verdict, _] = ledger.verdicts(&ledger.force_commit(&[ledger.policy_change(0, Set(policy), &keys)]));
        assert!(is_refuted_with(&verdict, &Rejection::Malformed {}.to_string()), "{verdict}");
    }
}

#[test]
#[ignore = "needs second-solver"]
fn exported_obligations_have_the_same_results_in_other_solvers() {
    let (ledger, chunks) = chunks_for_each_change();
    let mut sample: Vec<_> = chunks.chunks(1).flat_map(obligations).collect();
    assert!(sample.iter().all(|obligation| solve_with_linked_z3(obligation) == "unsat"));
    for invalid in [
        ledger.spend(0, None, &[]),
        ledger.spend(0, ledger.policy_id(0), &[10]),
        ledger.policy_change(0, start_recovery(1), &[30, 31, 40]),
    ] {
        let exported = obligations(&ledger.force_commit(&[invalid]));
        assert_eq!(exported.iter().filter(|obligation| solve_with_linked_z3(obligation) == "sat").count(), 1);
        sample.extend(exported);
    }
    assert_other_solvers_agree(&sample, &sample.iter().map(solve_with_linked_z3).collect::<Vec<_>>());
}

#[test]
fn policy_reads_conflict_with_a_policy_change_but_not_with_each_other() {
    let mut ledger = ProvedLedger::new();
    let first = ledger.policy_change(0, set_single_key_policy(12), &[0, 12]);
    let read = ledger.spend(0, policy_id_after(&first), &[12]);
    let second = ledger.transaction_for_change(signed_change(
        party(0),
        policy_id_after(&first),
        set_single_key_policy(12),
        &[12],
    ));
    let [absent, other, another] = [0, 1, 1].map(|owner| ledger.spend(owner, None, &[]));
    let graph = Graph::from_chunk(&ledger.commit(&[absent, first, read, second, other, another])[0]).unwrap();
    let edges: Vec<_> = graph.conflicts.iter().map(|it| (it.earlier, it.later, it.kind)).collect();
    assert_eq!(
        edges,
        [(0, 1, WriteAfterRead), (1, 2, ReadAfterWrite), (1, 3, WriteAfterWrite), (2, 3, WriteAfterRead)]
    );
    assert_eq!((graph.critical_path, graph.connected_component_count), (vec![0, 1, 2, 3], 3));
}
