//! A party's replicated policy state, and its transitions under policy changes.

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};

use super::change::{PolicyAction, SignedPolicyChange};
use super::key::PublicKey;
use super::rules::{Policy, PolicyFault, PolicyId, Quorum};
use crate::controls::founding_key;
use crate::quantity::{LogTime, Sequence};

/// The clock that measures key recovery delays. It follows log time, but advances by at most one hour per batch, so
/// that a clock jump cannot skip the owner's veto period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct RecoveryClock {
    /// The total time that has counted towards key recovery delays since [`crate::protocol::Protocol::POLICIES`] was
    /// activated, in milliseconds.
    pub elapsed_ms: u64,
    /// The log time of the last batch.
    pub log_time: LogTime,
}

impl RecoveryClock {
    /// The maximum time that one batch contributes to a key recovery delay, in milliseconds.
    pub const GAP_MS_MAX: u64 = 3_600_000;

    /// Returns the clock advanced to the next batch's `log_time`. Configuration changes count as batches.
    #[must_use]
    pub fn advanced_to(self, log_time: LogTime) -> Self {
        let gap_ms = log_time.unix_millis().saturating_sub(self.log_time.unix_millis());
        let counted_ms =
            if is_injected(InjectedBug::ClockJumpCompletesRecovery) { gap_ms } else { gap_ms.min(Self::GAP_MS_MAX) };
        Self { elapsed_ms: self.elapsed_ms.saturating_add(counted_ms), log_time: log_time.max(self.log_time) }
    }
}

/// The ledger's stored state for a party that has a signing policy.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct PolicyState {
    /// The id of the policy in force.
    pub id: PolicyId,
    /// The policy in force.
    pub policy: Policy,
    /// The log position of the change that activated the policy. It applies from the next position.
    pub since: Sequence,
    /// The number of policy changes that the party has committed, including recovery starts and vetoes.
    pub revision: u64,
    /// The number of recoveries that were started under this policy.
    pub attempts: u64,
    /// The most recently started recovery, unless it was vetoed.
    pub pending: Option<PendingRecovery>,
}

/// A recovery that has started, and has been neither vetoed nor completed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct PendingRecovery {
    /// The policy that takes effect when the recovery completes.
    pub policy: Policy,
    /// The log time at which the recovery started.
    pub started_at: LogTime,
    /// The value of [`RecoveryClock::elapsed_ms`] from which the recovery can complete.
    pub due_ms: u64,
}

/// The permanent record of a committed signing policy change. It is never pruned.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PolicyRecord {
    /// The change's log position.
    pub sequence: Sequence,
    /// The log time of the batch that committed the change.
    pub log_time: LogTime,
    /// The change with its signatures.
    pub signed_change: SignedPolicyChange,
    /// The party's state after the change.
    pub state: PolicyState,
}

/// The reason why a signing policy change is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRefusal {
    /// The change was prepared for a policy version that is not in force.
    #[error(
        "the change was prepared for another version of the party's policy: read the policy and prepare a new change"
    )]
    OtherPolicy,
    /// The new policy is invalid.
    #[error(transparent)]
    Invalid(#[from] PolicyFault),
    /// Too few keys of a required quorum have signed.
    #[error("too few {role} keys have signed the change: collect {missing} more")]
    ShortQuorum {
        /// The quorum's role: `admin`, `new admin` or `recovery`.
        role: &'static str,
        /// The number of missing signatures.
        missing: usize,
    },
    /// A new key has not signed the change as proof of possession.
    #[error("the new key {0} has not signed the change: every new key must sign, to prove that someone holds it")]
    UnprovedKey(PublicKey),
    /// The change has an unexpected signature, such as one by a key that is in neither the old nor the new policy.
    #[error("the key {0} has no part in this change: remove its signature")]
    ForeignKey(PublicKey),
    /// The party has no recovery keys.
    #[error("the party has no recovery keys: only its admin keys can change its policy")]
    NoRecoveryKeys,
    /// The recovery's attempt number is not the next in sequence.
    #[error("this recovery was already started or is out of sequence: prepare a new one")]
    OtherAttempt,
    /// The recovery attempt to veto or complete is not pending.
    #[error("this recovery is not pending: read the policy to see whether it was vetoed or replaced")]
    NotPending,
    /// The recovery delay has not elapsed.
    #[error("the recovery delay has not elapsed: try again in {} seconds", remaining_ms.div_ceil(1_000))]
    TooEarly {
        /// The remaining delay in milliseconds.
        remaining_ms: u64,
    },
    /// The transaction that contains the policy change has expired.
    #[error("the transaction that relays the change has expired: submit the change again")]
    Expired,
    /// The change was prepared for another ledger.
    #[error("the change was prepared for another ledger: connect to that ledger, or prepare a new change")]
    OtherLedger,
    /// A signature does not match the change.
    #[error("the signature of {0} is not valid for this change: have that key sign again")]
    FalseSignature(PublicKey),
    /// The ledger's active protocol version does not support signing policies.
    #[error(
        "the ledger does not support signing policies yet: its operator must upgrade it to protocol 11, or to \
         protocol 13 for an issuer with controls"
    )]
    NotActive,
}

impl PolicyState {
    /// Applies a policy change at log position `sequence`, and returns the party's new state. Checks which keys signed,
    /// but does not verify the signatures.
    ///
    /// # Errors
    /// Fails if the change does not apply to `current`, or is missing a required signature.
    pub fn after(
        current: Option<&Self>,
        signed: &SignedPolicyChange,
        sequence: Sequence,
        clock: RecoveryClock,
    ) -> Result<Self, ChangeRefusal> {
        let (change, current_id) = (&signed.change, current.map(|state| state.id));
        if change.previous != current_id && !is_injected(InjectedBug::PolicyChangeReplayed) {
            return Err(ChangeRefusal::OtherPolicy);
        }
        let revision = current.map_or(1, |state| state.revision.saturating_add(1));
        let activate = |policy: &Policy| Self {
            id: PolicyId::of(&change.party, current_id, policy),
            policy: policy.clone(),
            since: sequence,
            revision,
            attempts: 0,
            pending: None,
        };
        let pending = |attempt: &u64| {
            let state = current.filter(|state| state.attempts == *attempt);
            state.and_then(|state| Some((state, state.pending.as_ref()?))).ok_or(ChangeRefusal::NotPending)
        };
        match &change.action {
            PolicyAction::Set(policy) => {
                let founding_key_policy = Policy::single(founding_key(signed));
                let old = current.map_or(&founding_key_policy, |state| &state.policy);
                let quorum = if is_injected(InjectedBug::SpendKeysChangePolicy) { &old.spend } else { &old.admin };
                check_signers(signed, old, "admin", quorum).map(|()| activate(policy))
            }
            PolicyAction::StartRecovery { attempt, policy } => {
                let state = current.ok_or(ChangeRefusal::NoRecoveryKeys)?;
                let recovery = state.policy.recovery.as_ref().ok_or(ChangeRefusal::NoRecoveryKeys)?;
                if state.attempts.checked_add(1) != Some(*attempt) && !is_injected(InjectedBug::RecoveryReplayed) {
                    return Err(ChangeRefusal::OtherAttempt);
                }
                check_signers(signed, &state.policy, "recovery", &recovery.quorum)?;
                let due_ms = clock.elapsed_ms.saturating_add(recovery.delay_ms);
                let pending = Some(PendingRecovery { policy: policy.clone(), started_at: clock.log_time, due_ms });
                Ok(Self { revision, attempts: *attempt, pending, ..state.clone() })
            }
            PolicyAction::Veto { attempt } => {
                let (state, recovery) = pending(attempt)?;
                check_signers(signed, &state.policy, "admin", &state.policy.admin)?;
                Ok(Self {
                    revision,
                    pending: is_injected(InjectedBug::VetoIgnored).then(|| recovery.clone()),
                    ..state.clone()
                })
            }
            PolicyAction::CompleteRecovery { attempt } => {
                let (_, recovery) = pending(attempt)?;
                if let Some(key) = signed.signatures.keys().next() {
                    return Err(ChangeRefusal::ForeignKey(*key));
                }
                let remaining_ms = recovery.due_ms.saturating_sub(clock.elapsed_ms);
                if remaining_ms > 0 && !is_injected(InjectedBug::RecoveryDelayIgnored) {
                    return Err(ChangeRefusal::TooEarly { remaining_ms });
                }
                Ok(activate(&recovery.policy))
            }
        }
    }
}

/// Checks that `quorum` has signed the change. If the change introduces a new policy, its new keys and admin quorum
/// must also have signed, so that the party cannot be locked out.
fn check_signers(
    signed: &SignedPolicyChange,
    old: &Policy,
    role: &'static str,
    quorum: &Quorum,
) -> Result<(), ChangeRefusal> {
    let (signatures, new) = (&signed.signatures, signed.change.action.policy());
    let require = |role, quorum: &Quorum| match quorum.missing(signatures) {
        0 => Ok(()),
        missing => Err(ChangeRefusal::ShortQuorum { role, missing }),
    };
    new.map_or(Ok(()), Policy::check_limits)?;
    let (old_keys, new_keys) = (old.keys(), new.map(Policy::keys).unwrap_or_default());
    if let Some(key) = signatures.keys().find(|key| !old_keys.contains(key) && !new_keys.contains(key)) {
        return Err(ChangeRefusal::ForeignKey(*key));
    }
    require(role, quorum)?;
    let Some(new) = new.filter(|_| !is_injected(InjectedBug::KeyPossessionUnchecked)) else { return Ok(()) };
    if let Some(key) = new_keys.difference(&old_keys).find(|key| !signatures.contains_key(key)) {
        return Err(ChangeRefusal::UnprovedKey(*key));
    }
    // Also require the new admin quorum to sign, because a key carried over from the old policy may have been lost.
    require("new admin", &new.admin)
}
