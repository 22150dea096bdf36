//! The checker's independent implementation of the signing policy rules. This module compares keys;
//! [`crate::signatures`] verifies the signatures.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use ledger::Sequence;
use ledger::policy::{
    Authorization, KEYS_MAX, KeySignatures, PendingRecovery, Policy, PolicyAction, PolicyChange, PolicyId, PolicyState,
    PublicKey, Quorum, SignedPolicyChange,
};

use super::BatchTimestamps;

/// The permitted range for a policy's key recovery delay, in milliseconds: one second to 365 days.
const RECOVERY_DELAY_RANGE_MS: RangeInclusive<u64> = 1_000..=31_536_000_000;

/// The result of checking a policy rule. The error describes the rule that was broken.
type RuleResult = Result<(), &'static str>;

/// Returns whether a signing policy is valid: each quorum has enough keys to meet its threshold, every key is valid,
/// and the key counts and recovery delay are within their limits.
pub(crate) fn is_valid(policy: &Policy) -> bool {
    let is_reachable = |quorum: &Quorum| quorum.threshold > 0 && usize::from(quorum.threshold) <= quorum.keys.len();
    quorums(policy).all(|quorum| is_reachable(quorum) && quorum.keys.len() <= KEYS_MAX)
        && policy.readers.len() <= KEYS_MAX
        && policy.recovery.iter().all(|recovery| RECOVERY_DELAY_RANGE_MS.contains(&recovery.delay_ms))
        && all_keys(policy).into_iter().all(PublicKey::is_valid)
}

pub(super) fn check_signer(current: Option<&PolicyState>, authorization: &Authorization) -> RuleResult {
    let Authorization::Policy { id, signatures } = authorization else {
        return require(current.is_none(), "the founding key has signed although a policy has replaced it");
    };
    let state = current.filter(|state| state.id == *id).ok_or("the named policy is not in force")?;
    let spend = &state.policy.spend;
    require(signatures.keys().all(|key| spend.keys.contains(key)), "a key outside the spend quorum has signed")?;
    require(is_quorum_met(spend, signatures), "too few spend keys have signed")
}

pub(super) fn check_change(
    current: Option<&PolicyState>,
    signed: &SignedPolicyChange,
    time: BatchTimestamps,
) -> RuleResult {
    let SignedPolicyChange { change, signatures, .. } = signed;
    require(change.previous == current.map(|state| state.id), "the named policy is not in force")?;
    let founding_policy = Policy::single(crate::controls::founding_key(signed));
    let (old, attempts) = current.map_or((&founding_policy, 0), |state| (&state.policy, state.attempts));
    let pending = |attempt: u64| {
        let pending = current.and_then(|state| state.pending.as_ref());
        pending.filter(|_| attempt == attempts).ok_or("the named recovery is not pending")
    };
    let admin_approval = require(is_quorum_met(&old.admin, signatures), "too few admin keys have signed");
    match &change.action {
        PolicyAction::Set(new) => admin_approval.and_then(|()| check_change_signers(old, Some(new), signatures)),
        PolicyAction::StartRecovery { attempt, policy } => {
            let recovery = old.recovery.as_ref().ok_or("the party has no recovery keys")?;
            require(attempt.checked_sub(1) == Some(attempts), "the recovery does not have the next number")?;
            require(is_quorum_met(&recovery.quorum, signatures), "too few recovery keys have signed")?;
            check_change_signers(old, Some(policy), signatures)
        }
        PolicyAction::Veto { attempt } => {
            pending(*attempt).and(admin_approval).and_then(|()| check_change_signers(old, None, signatures))
        }
        PolicyAction::CompleteRecovery { attempt } => {
            require(pending(*attempt)?.due_ms <= time.recovery_clock_ms, "the recovery delay has not elapsed")?;
            require(signatures.is_empty(), "an unrelated key has signed")
        }
        _ => Err("the action is unknown"),
    }
}

/// Returns the policy state that results from a change, without checking that the change is authorised. Returns `None`
/// if the change needs a policy, recovery keys or a pending recovery that the party does not have.
pub(super) fn next_state(
    current: Option<&PolicyState>,
    change: &PolicyChange,
    sequence: Sequence,
    time: BatchTimestamps,
) -> Option<PolicyState> {
    let revision = current.map_or(0, |state| state.revision).saturating_add(1);
    let new_policy = match &change.action {
        PolicyAction::Set(policy) => policy,
        PolicyAction::CompleteRecovery { .. } => &current?.pending.as_ref()?.policy,
        PolicyAction::Veto { .. } => return Some(PolicyState { revision, pending: None, ..current?.clone() }),
        PolicyAction::StartRecovery { attempt, policy } => {
            let due_ms = time.recovery_clock_ms.saturating_add(current?.policy.recovery.as_ref()?.delay_ms);
            let pending = Some(PendingRecovery { policy: policy.clone(), started_at: time.log_time, due_ms });
            return Some(PolicyState { revision, attempts: *attempt, pending, ..current?.clone() });
        }
        _ => return None,
    };
    let id = PolicyId::of(&change.party, current.map(|state| state.id), new_policy);
    Some(PolicyState { id, policy: new_policy.clone(), since: sequence, revision, attempts: 0, pending: None })
}

/// Checks that a policy change is signed only by keys of the old or the new policy. Every added key and the new admin
/// quorum must have signed, which proves that the party can use the new policy.
fn check_change_signers(old: &Policy, new: Option<&Policy>, signatures: &KeySignatures) -> RuleResult {
    let old_keys = all_keys(old);
    let added_keys: BTreeSet<_> = new.into_iter().flat_map(all_keys).filter(|key| !old_keys.contains(key)).collect();
    let other_signers: BTreeSet<_> = signatures.keys().filter(|key| !old_keys.contains(key)).collect();
    require(other_signers.is_subset(&added_keys), "an unrelated key has signed")?;
    require(added_keys.is_subset(&other_signers), "a new key has not signed")?;
    require(new.is_none_or(|new| is_quorum_met(&new.admin, signatures)), "too few new admin keys have signed")
}

fn is_quorum_met(quorum: &Quorum, signatures: &KeySignatures) -> bool {
    signatures.keys().filter(|key| quorum.keys.contains(key)).count() >= usize::from(quorum.threshold)
}

fn quorums(policy: &Policy) -> impl Iterator<Item = &Quorum> {
    policy.recovery.iter().map(|recovery| &recovery.quorum).chain([&policy.spend, &policy.admin])
}

fn all_keys(policy: &Policy) -> BTreeSet<&PublicKey> {
    quorums(policy).flat_map(|quorum| &quorum.keys).chain(&policy.readers).collect()
}

const fn require(condition: bool, violation: &'static str) -> RuleResult {
    if condition { Ok(()) } else { Err(violation) }
}
