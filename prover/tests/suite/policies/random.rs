//! Tests proofs of signing policies on randomly generated histories, and on histories at the protocol's limits.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use checker::Verdict;
use ledger::apply::PolicyTable;
use ledger::policy::{
    Authorization, Policy, PolicyAction, PolicyState, Quorum, SIGNATURES_MAX, SignedPolicyChange, authorization_message,
};
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Limits, Party, Sequence};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prover::decomposition::Decomposition;

use super::harness::{
    HOUR_MS, ProvedLedger, authorization, key_number, party, policy_id_after, public_key, quorum,
    set_single_key_policy, signatures, signed_change,
};
use crate::history::{histories, histories_with_commands};
use crate::honest::config_with_cases;
use crate::support::key;

/// The test keys from which random policies are built. There are only a few, so that quorums and successive policies
/// often share keys.
const KEYS: [usize; 6] = [0, 1, 10, 11, 12, 100];

/// Generates random authorisations and policy changes, most of which are valid.
struct PolicyGenerator(TestRunner);

impl PolicyGenerator {
    fn draw<S: Strategy>(&mut self, strategy: S) -> S::Value {
        strategy.new_tree(&mut self.0).unwrap().current()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.draw(0..choices.len())]
    }

    fn draw_rare_event(&mut self) -> bool {
        self.draw(0_u8..12) == 0
    }

    fn quorum(&mut self) -> Quorum {
        let keys = self.draw(prop::sample::subsequence(KEYS.to_vec(), 1..4));
        quorum(self.draw(1..=keys.len()).try_into().unwrap(), &keys)
    }

    fn policy(&mut self) -> Policy {
        let policy = Policy::new(self.quorum(), self.quorum()).with_readers([public_key(self.pick(&KEYS))]);
        let delay = Duration::from_millis(self.pick(&[1_000, 1_000, HOUR_MS + 1]));
        if self.draw_rare_event() { policy } else { policy.with_recovery(self.quorum(), delay) }
    }

    fn signers(&mut self, quorum: &Quorum) -> Vec<usize> {
        let count = usize::from(quorum.threshold) - usize::from(self.draw_rare_event());
        let mut keys = self.draw(prop::sample::subsequence(Vec::from_iter(quorum.keys.iter().map(key_number)), count));
        keys.extend(self.draw_rare_event().then(|| self.pick(&KEYS)));
        keys
    }

    fn authorize(&mut self, table: &PolicyTable, body: Body) -> ReceivedTransaction {
        let authorize = |signer: &Party| match table.states_by_party.get(signer).filter(|_| !self.draw_rare_event()) {
            Some(state) => authorization(&body, *signer, Some(state.id), &self.signers(&state.policy.spend)),
            None => authorization(&body, *signer, None, &[]),
        };
        let authorizations = body.signers.iter().map(authorize).collect();
        ReceivedTransaction::encode_authorized(body, authorizations).0
    }

    fn policy_change(&mut self, table: &PolicyTable, party: Party) -> SignedPolicyChange {
        let state = table.states_by_party.get(&party).filter(|_| !self.draw_rare_event());
        let old = state.map_or_else(|| Policy::single(party.into()), |state| state.policy.clone());
        let attempt = state.map_or(0, |state| state.attempts) + u64::from(self.draw_rare_event());
        let kinds = if state.is_some_and(|state| state.pending.is_some()) || self.draw_rare_event() { 5 } else { 2 };
        let (action, mut keys) = match (self.draw(0_u8..kinds), &old.recovery) {
            (1, Some(recovery)) => (
                PolicyAction::StartRecovery { attempt: attempt + 1, policy: self.policy() },
                self.signers(&recovery.quorum),
            ),
            (0 | 1, _) => (PolicyAction::Set(self.policy()), self.signers(&old.admin)),
            (2, _) => (PolicyAction::Veto { attempt }, self.signers(&old.admin)),
            _ => (PolicyAction::CompleteRecovery { attempt }, Vec::new()),
        };
        if let Some(new) = action.policy() {
            keys.extend(self.signers(&new.admin));
            keys.extend(new.keys().difference(&old.keys()).skip(self.draw_rare_event().into()).map(key_number));
        }
        signed_change(party, state.map(|state| state.id), action, &keys)
    }
}

#[test]
fn random_histories_with_policies_are_proved() {
    let (mut writer, mut reached) = (PolicyGenerator(TestRunner::deterministic()), BTreeSet::new());
    for _ in 0..config_with_cases(40).cases {
        let mut ledger = ProvedLedger::new();
        ledger.chunk_size = writer.draw(1_usize..30);
        for batch in writer.draw(prop_oneof![histories(), histories_with_commands()]) {
            ledger.now = batch.log_time;
            let (mut expected, mut submissions) = (ledger.policies.clone(), Vec::new());
            expected.apply_batch(ledger.now, &[]);
            for submission in batch.submissions {
                let party = party(writer.draw(0_usize..5));
                let (change, current) =
                    (writer.policy_change(&expected, party), expected.states_by_party.get(&party).cloned());
                if let Ok(state) =
                    PolicyState::after(current.as_deref(), &change, Sequence::default(), expected.recovery_clock)
                {
                    expected.states_by_party.insert(party, state.into());
                }
                submissions.push(vec![ledger.transaction_for_change(change)]);
                submissions
                    .push(submission.members.into_iter().map(|it| writer.authorize(&expected, it.body)).collect());
            }
            let entries = ledger.submit(&submissions).into_iter().flat_map(|chunk| chunk.entries);
            for entry in entries.filter(|entry| entry.received.uses_policies()) {
                let body = &entry.received.transaction().body;
                reached.insert((
                    body.atomic.is_some(),
                    matches!(body.intent, ledger::Intent::Command(_)),
                    entry.outcome.is_committed(),
                ));
            }
        }
    }
    assert!(reached.len() >= 7, "(in a group, a command, committed): {reached:?}");
}

#[test]
fn the_replay_and_the_solver_each_refute_exactly_what_the_ledger_refuses() {
    let (mut writer, mut reached) = (PolicyGenerator(TestRunner::deterministic()), HashSet::new());
    for _ in 0..config_with_cases(10).cases {
        let mut ledger = ProvedLedger::new();
        for _ in 0..40 {
            ledger.advance_time(writer.pick(&[0, 1, 999, 1_000, HOUR_MS, 9 * HOUR_MS]));
            let batch = vec![match writer.draw(0_usize..3) {
                2 => writer.authorize(&ledger.policies, ledger.body(vec![party(0), party(1), party(2)])),
                owner => ledger.transaction_for_change(writer.policy_change(&ledger.policies, party(owner))),
            }];
            let verdicts = ledger.verdicts(&ledger.force_commit(&batch));
            let is_sequenced = !ledger.submit(std::slice::from_ref(&batch))[0].entries.is_empty();
            let agrees = |it: &Verdict| if is_sequenced { it.is_proved() } else { matches!(it, Verdict::Refuted(_)) };
            assert!(verdicts.iter().all(agrees), "sequenced: {is_sequenced}, {verdicts:?}, {batch:?}");
            reached
                .insert((batch[0].policy_change().map(|it| std::mem::discriminant(&it.change.action)), is_sequenced));
        }
    }
    assert_eq!(reached.len(), 10, "{reached:?}");
}

#[test]
fn the_largest_policy_is_proved() {
    let (mut ledger, keys) = (ProvedLedger::new(), Vec::from_iter(40..104));
    let [readers, recovery, admin, spend] = [0, 16, 32, 48].map(|first| quorum(16, &keys[first..first + 16]));
    let year = Duration::from_millis(365 * 24 * HOUR_MS);
    let policy = Policy::new(spend, admin).with_recovery(recovery, year).with_readers(readers.keys);
    ledger.commit(&[ledger.policy_change(0, PolicyAction::Set(policy), &[keys.as_slice(), &[0]].concat())]);
    let short = ledger.verdicts(&ledger.force_commit(&[ledger.spend(0, ledger.policy_id(0), &keys[49..])]));
    assert!(matches!(short, [Verdict::Refuted(_), Verdict::Refuted(_)]));
    ledger.commit(&[ledger.spend(0, ledger.policy_id(0), &keys[48..])]);
}

#[test]
fn a_transaction_at_the_signer_and_signature_limits_is_proved_with_five_patterns() {
    let (mut ledger, keys) = (ProvedLedger::new(), [10, 11, 12, 13, 14]);
    let action = PolicyAction::Set(Policy::new(quorum(4, &keys), quorum(1, &[10])));
    let change = |number: usize| {
        let founder = key(&format!("founder {number}"));
        let mut change = signed_change(founder.party(), None, action.clone(), &keys);
        change.signatures.insert(founder.party().into(), founder.sign(&change.change.message()));
        ledger.transaction_for_change(change)
    };
    let changes = Vec::from_iter((0..Limits::V1.signers_max).map(change));
    ledger.commit(&changes);
    let body = ledger.body(ledger.policies.states_by_party.keys().copied().collect());
    let [most, too_many] = [0, 1].map(|extra| {
        let transaction = body.id();
        let authorizations = ledger.policies.states_by_party.iter().enumerate().map(|(index, (party, state))| {
            let message = authorization_message(&transaction, None, party, &state.id);
            Authorization::Policy {
                id: state.id,
                signatures: signatures(&keys[usize::from(index >= extra)..], &message),
            }
        });
        ReceivedTransaction::encode_authorized(body.clone(), authorizations.collect()).0
    });
    assert_eq!(most.signature_count(), SIGNATURES_MAX);
    assert!(matches!(ledger.verdicts(&ledger.force_commit(&[too_many])), [Verdict::Refuted(_), _]));
    assert_eq!(Decomposition::from_chunks(&[&ledger.commit(&[most])[0]], true, 0).patterns.len(), 5);
}

#[test]
fn the_number_of_patterns_does_not_grow_with_the_rotations_in_a_batch() {
    let patterns = |rotations: usize| {
        let (mut ledger, mut batch, mut id) = (ProvedLedger::new(), Vec::new(), None);
        for (old, new) in (0..rotations).map(|round| (round % 50, (round + 1) % 50)) {
            batch.push(ledger.transaction_for_change(signed_change(
                party(0),
                id,
                set_single_key_policy(new),
                &[old, new],
            )));
            id = batch.last().and_then(policy_id_after);
            batch.push(ledger.spend(0, id, &[new]));
        }
        let used = Decomposition::from_chunks(&Vec::from_iter(&ledger.commit(&batch)), true, 0).patterns.into_iter();
        used.map(|used| used.pattern.digest()).collect::<BTreeSet<_>>()
    };
    assert_eq!(patterns(200), patterns(4));
}
