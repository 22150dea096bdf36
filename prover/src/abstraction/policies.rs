//! Turns a batch's signing policy evidence into proof obligations. No rule is executed here.
//!
//! For each party, the ordering obligations prove that every transaction uses the most recently set policy. The
//! obligations for signature thresholds and policy changes assume that same policy. Policies never depend on UTXO
//! outcomes, so these obligations can be proved separately and still describe one serial execution.

use std::collections::{BTreeMap, HashMap};

use checker::{Chunk, Counterexample, Entry, Finding, Invariant};
use foldhash::fast::RandomState;
use ledger::Party;
use ledger::policy::{
    Authorization, KeySignatures, Policy, PolicyAction, PolicyChange, PolicyId, PolicyState, PublicKey, Quorum,
    RecoveryClock, SignedPolicyChange,
};

use super::{ObligationSubject, ObligationVisitor, ProofObligation};
use crate::pattern::Pattern;
use crate::pattern::policies::{
    KeyEquivalenceClass, PolicyAccess, PolicyChangePattern, PolicyOrderPattern, QuorumPattern, SigningPurpose,
    WINDOW_ACCESSES_MAX,
};

/// Calls `visit` with each proof obligation about signing policies. Fails if the evidence omits a party, or lists a
/// policy state that no change wrote.
pub(super) fn for_each_obligation(chunks: &[&Chunk], visit: ObligationVisitor<'_>) -> Result<(), Finding> {
    let incomplete = |entry: &Entry| {
        let counterexample = Counterexample::new(Invariant::Completeness, "the evidence omits a signing policy");
        Finding::from(counterexample.naming(entry.id(), Some(entry.sequence)))
    };
    let (mut timelines, mut positions) = (Vec::new(), 0..);
    let mut numbers: HashMap<&Party, usize, RandomState> = HashMap::default();
    for chunk in chunks {
        for (party, touched) in chunk.policies.iter().flat_map(|evidence| &evidence.parties) {
            // Take a party's initial policy state from the first chunk that lists the party.
            let number = *numbers.entry(party).or_insert_with(|| {
                let (state, remaining_states) = (touched.before.as_deref(), [].iter());
                let initial = state.map(|state| state.id);
                timelines.push(PolicyTimeline {
                    party: *party,
                    state,
                    remaining_states,
                    initial_policy: initial,
                    pending_accesses: Vec::new(),
                });
                timelines.len() - 1
            });
            timelines[number].remaining_states = touched.written.iter();
        }
        for (entry, position) in chunk.entries.iter().zip(&mut positions) {
            if chunk.policies.is_none() && !entry.received.uses_policies() {
                continue;
            }
            let find = |party: &Party| numbers.get(party).copied().ok_or_else(|| incomplete(entry));
            for (party, authorization) in
                entry.received.transaction().body.signers.iter().zip(entry.received.authorizations())
            {
                timelines[find(party)?].record_authorization(position, &authorization, visit);
            }
            if let Some(signed) = entry.received.policy_change() {
                timelines[find(&signed.change.party)?].record_change(chunk, (position, entry), signed, visit)?;
            }
        }
        if let Some(PolicyTimeline { party, .. }) =
            timelines.iter().find(|timeline| timeline.remaining_states.len() > 0)
        {
            let message = format!("the evidence lists a policy of {party} that no change wrote");
            return Err(Counterexample::new(Invariant::PostState, message).into());
        }
    }
    timelines.iter_mut().for_each(|timeline| timeline.emit_order_obligation(visit));
    Ok(())
}

/// Tracks the successive states that the evidence reports for one party's signing policy during a batch.
struct PolicyTimeline<'a> {
    party: Party,
    state: Option<&'a PolicyState>,
    remaining_states: std::slice::Iter<'a, PolicyState>,
    /// The policy that was in force before the accesses in `pending_accesses`.
    initial_policy: Option<PolicyId>,
    /// The policy accesses collected for the next proof obligation, each with the index of its transaction.
    pending_accesses: Vec<(usize, PolicyAccess<Option<PolicyId>>)>,
}

impl PolicyTimeline<'_> {
    fn record_authorization(&mut self, position: usize, authorization: &Authorization, visit: ObligationVisitor<'_>) {
        let observed_policy = match authorization {
            Authorization::FoundingKey(_) => None,
            Authorization::Policy { id, signatures } => {
                visit(
                    &self
                        .build_obligation(self.quorum_pattern(SigningPurpose::Spend, None, signatures), vec![position]),
                );
                Some(*id)
            }
        };
        self.record_access(position, PolicyAccess { observed_policy, written_policy: None }, visit);
    }

    fn record_change(
        &mut self,
        chunk: &Chunk,
        (position, entry): (usize, &Entry),
        signed @ SignedPolicyChange { change, signatures, .. }: &SignedPolicyChange,
        visit: ObligationVisitor<'_>,
    ) -> Result<(), Finding> {
        let (purpose, attempt) = match change.action {
            PolicyAction::Set(_) => (SigningPurpose::SetPolicy, 0),
            PolicyAction::StartRecovery { attempt, .. } => (SigningPurpose::StartRecovery, attempt),
            PolicyAction::Veto { attempt } => (SigningPurpose::Veto, attempt),
            PolicyAction::CompleteRecovery { attempt } => (SigningPurpose::CompleteRecovery, attempt),
            _ => {
                return Err(Finding::Inconclusive(
                    "a policy change is of an unknown kind: upgrade the prover".to_owned(),
                ));
            }
        };
        visit(&self.build_obligation(self.quorum_pattern(purpose, Some(signed), signatures), vec![position]));
        let after = self.remaining_states.next();
        let (pattern, numbers) = transition_pattern(chunk, entry, change, (purpose, attempt), [self.state, after]);
        visit(&ProofObligation {
            concrete_values: numbers,
            ..self.build_obligation(Pattern::PolicyChange(pattern), vec![position])
        });
        self.state = after;
        self.record_access(
            position,
            PolicyAccess { observed_policy: change.previous, written_policy: Some(after.map(|state| state.id)) },
            visit,
        );
        Ok(())
    }

    fn record_access(&mut self, position: usize, access: PolicyAccess<Option<PolicyId>>, visit: ObligationVisitor<'_>) {
        if access.written_policy.is_some() || self.pending_accesses.last().is_none_or(|(_, last)| *last != access) {
            self.pending_accesses.push((position, access));
        }
        if self.pending_accesses.len() == WINDOW_ACCESSES_MAX {
            self.emit_order_obligation(visit);
        }
    }

    fn emit_order_obligation(&mut self, visit: ObligationVisitor<'_>) {
        if self.pending_accesses.is_empty() {
            return;
        }
        let mut numbers: BTreeMap<PolicyId, u8> = BTreeMap::new();
        let mut number = |id: Option<PolicyId>| {
            let next = u8::try_from(numbers.len() + 1).expect("windows are short");
            id.map_or(0, |id| *numbers.entry(id).or_insert(next))
        };
        let initial = number(std::mem::replace(&mut self.initial_policy, self.state.map(|state| state.id)));
        let numbered_accesses = self.pending_accesses.drain(..).map(
            |(position, PolicyAccess { observed_policy: observed, written_policy: written })| {
                (
                    position,
                    PolicyAccess { observed_policy: number(observed), written_policy: written.map(&mut number) },
                )
            },
        );
        let (entries, accesses) = numbered_accesses.unzip();
        visit(&self.build_obligation(
            Pattern::PolicyOrder(PolicyOrderPattern { initial_policy_number: initial, accesses }),
            entries,
        ));
    }

    fn quorum_pattern(
        &self,
        purpose: SigningPurpose,
        change: Option<&SignedPolicyChange>,
        signatures: &KeySignatures,
    ) -> Pattern {
        let proposed = change.and_then(|signed| signed.change.action.policy());
        let founding_key = || change.map_or_else(|| self.party.into(), checker::controls::founding_key);
        let founding_key_policy = self.state.is_none().then(|| Policy::single(founding_key()));
        let current = self.state.map(|state| &state.policy).or(founding_key_policy.as_ref());
        let proposed_keys = proposed.map(Policy::keys).unwrap_or_default();
        let mut keys: BTreeMap<KeyEquivalenceClass, u32> = BTreeMap::new();
        for key in signatures.keys().filter(|key| !proposed_keys.contains(key)).chain(&proposed_keys) {
            let class = KeyEquivalenceClass {
                has_signed: signatures.contains_key(key),
                current_policy_role_flags: key_role_flags(current, key),
                proposed_policy_role_flags: key_role_flags(proposed, key),
            };
            *keys.entry(class).or_default() += 1;
        }
        let [current, proposed] = [current, proposed]
            .map(|policy| spend_admin_recovery_quorums(policy).map(|quorum| Some(quorum?.threshold)));
        Pattern::Quorum(QuorumPattern {
            purpose,
            current_thresholds: current,
            proposed_thresholds: proposed,
            key_count_per_class: keys.into_iter().collect(),
        })
    }

    fn build_obligation(&self, pattern: Pattern, transactions: Vec<usize>) -> ProofObligation {
        let first = ProofObligation::new(pattern, transactions[0]);
        ProofObligation {
            subject: ObligationSubject::Policy { party: self.party, transaction_indexes: transactions },
            ..first
        }
    }
}

fn spend_admin_recovery_quorums(policy: Option<&Policy>) -> [Option<&Quorum>; 3] {
    let Some(policy) = policy else { return [None; 3] };
    [Some(&policy.spend), Some(&policy.admin), policy.recovery.as_ref().map(|recovery| &recovery.quorum)]
}

fn key_role_flags(policy: Option<&Policy>, key: &PublicKey) -> [bool; 4] {
    let [spend, admin, recovery] =
        spend_admin_recovery_quorums(policy).map(|quorum| quorum.is_some_and(|quorum| quorum.keys.contains(key)));
    [spend, admin, recovery, policy.is_some_and(|policy| policy.readers.contains(key))]
}

/// Returns the proof pattern of a policy change, with its concrete counters and times in the order in which the SMT
/// formula declares them.
fn transition_pattern(
    chunk: &Chunk,
    entry: &Entry,
    change: &PolicyChange,
    (purpose, attempt): (SigningPurpose, u64),
    states @ [before, _]: [Option<&PolicyState>; 2],
) -> (PolicyChangePattern, Vec<i128>) {
    let (proposed, attempt) = (change.action.policy(), i128::from(attempt));
    let recoveries @ [pending, pending_after] = states.map(|state| state?.pending.as_ref());
    let [in_force, in_force_after] = states.map(|state| state.map(|state| (state.id, &state.policy, state.since)));
    let activates = |policy: &Policy| {
        let id = PolicyId::of(&change.party, before.map(|state| state.id), policy);
        in_force_after == Some((id, policy, entry.sequence))
    };
    let [revision, revision_after] = states.map(|state| state.map_or(0, |state| i128::from(state.revision)));
    let [attempts, attempts_after] = states.map(|state| state.map_or(0, |state| i128::from(state.attempts)));
    let [due, due_after] = recoveries.map(|recovery| recovery.map_or(0, |recovery| i128::from(recovery.due_ms)));
    let delay = before.and_then(|state| state.policy.recovery.as_ref()).map_or(0, |it| i128::from(it.delay_ms));
    let clock = chunk.policies.as_ref().map_or(0, |evidence| i128::from(evidence.clock_before_ms));
    let gap = i128::from(chunk.log_time.unix_millis()) - i128::from(chunk.before.log_time.unix_millis());
    let hour = i128::from(RecoveryClock::GAP_MS_MAX);
    let pattern = PolicyChangePattern {
        purpose,
        is_committed: entry.outcome.is_committed(),
        is_recovery_pending_before: pending.is_some(),
        is_recovery_pending_after: pending_after.is_some(),
        keeps_policy: in_force == in_force_after,
        activates_proposed_policy: proposed.is_some_and(activates),
        activates_pending_policy: pending.is_some_and(|recovery| activates(&recovery.policy)),
        is_proposed_policy_pending: pending_after
            .is_some_and(|it| Some(&it.policy) == proposed && it.started_at == chunk.log_time),
        increments_revision: revision_after == revision + 1,
        targets_last_recovery_attempt: attempt == attempts,
        targets_next_recovery_attempt: attempt == attempts + 1,
        records_recovery_attempt: attempts_after == attempt,
        resets_recovery_attempt_count: attempts_after == 0,
        has_log_time_jump: gap > hour,
        is_recovery_due_uncapped_and_capped: [gap, hour].map(|step| clock + step >= due),
        is_due_time_correct_uncapped_and_capped: [gap, hour].map(|step| due_after == clock + step + delay),
    };
    (
        pattern,
        vec![revision, revision_after, attempt, attempts, attempts_after, clock, gap, delay, due, due_after],
    )
}
