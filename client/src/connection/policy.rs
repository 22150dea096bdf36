//! A party's signing policy as a client reads it, and the changes that can be made to it.

mod signer;

use std::sync::Arc;
use std::time::Duration;

use ledger::policy::{
    ChangeRefusal, Policy, PolicyAction, PolicyChange, PolicyId, PolicyState, RecoveryClock, SignedPolicyChange,
};
use ledger::{Head, LogTime, Party};
use proto::{Problem, ProblemKind};

pub(crate) use signer::is_spend_or_read_key;
pub(crate) use signer::sign_and_verify;
pub use signer::{KeySigner, PolicySigner, SigningContent, sign_policy_change};

/// The `Problem` resource kind that identifies an error caused by retired keys, which the party's signing policy no
/// longer accepts.
const RETIRED_KEYS_RESOURCE_KIND: &str = "retired-keys";

/// A party's policy at one point in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// The party that the policy belongs to.
    pub party: Party,
    /// The head at which the policy was read.
    pub head: Head,
    pub(crate) state: Option<Arc<PolicyState>>,
    /// The clock that measures key recovery delays, as of `head`.
    pub(crate) recovery_clock: RecoveryClock,
    /// The time of the read according to the client's clock. On an idle ledger, this is later than the log time in
    /// `head`.
    pub(crate) read_at: LogTime,
    /// Whether the node that served the read supports signing policies.
    pub(crate) node_supports_policies: bool,
}

/// A recovery that will replace a party's policy unless its admin keys veto it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryStatus {
    /// The number of this recovery attempt under the current policy, starting at 1.
    pub attempt: u64,
    /// The policy that the recovery will activate.
    pub policy: Policy,
    /// The log time at which the recovery started.
    pub started_at: LogTime,
    /// The remaining key recovery delay at the time of the read. On an idle ledger, at most one hour between
    /// consecutive batches counts towards the delay.
    pub remaining: Duration,
}

/// The result of submitting a policy change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the change may have been refused, or its outcome may be unknown"]
pub enum ChangeOutcome {
    /// The change has committed, in this call or earlier. The status is the current one, so it includes any later
    /// changes.
    Applied(PolicyStatus),
    /// The change has not committed, and does not apply to the party's current state.
    Refused(ChangeRefusal),
    /// The change may have committed, or may still commit. Keep the old and the new keys, and submit it again.
    Unknown(Problem),
}

impl PolicyStatus {
    /// The id of the policy in force; `None` while the founding key signs for the party.
    #[must_use]
    pub fn id(&self) -> Option<PolicyId> {
        self.state().map(|state| state.id)
    }

    /// The policy in force; `None` while the founding key signs for the party.
    #[must_use]
    pub fn policy(&self) -> Option<&Policy> {
        self.state().map(|state| &state.policy)
    }

    /// The number of the party's committed changes, including recoveries and vetoes.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state().map_or(0, |state| state.revision)
    }

    /// The recovery that has started, and has been neither vetoed nor completed.
    #[must_use]
    pub fn pending_recovery(&self) -> Option<RecoveryStatus> {
        let state = self.state()?;
        let (pending, elapsed_ms) = (state.pending.as_ref()?, self.recovery_clock.advanced_to(self.read_at).elapsed_ms);
        Some(RecoveryStatus {
            attempt: state.attempts,
            policy: pending.policy.clone(),
            started_at: pending.started_at,
            remaining: Duration::from_millis(pending.due_ms.saturating_sub(elapsed_ms)),
        })
    }

    /// Returns the party's policy state as the ledger stores it, or `None` if the party has no policy.
    #[doc(hidden)]
    #[must_use]
    pub fn state(&self) -> Option<&PolicyState> {
        self.state.as_deref()
    }

    /// Prepares a change that replaces the policy. The current admin quorum, the new admin quorum and every new key
    /// must sign it.
    ///
    /// # Errors
    /// If the policy is invalid.
    pub fn set(&self, policy: Policy) -> Result<SignedPolicyChange, ChangeRefusal> {
        policy.check()?;
        Ok(self.prepare_change(PolicyAction::Set(policy)))
    }

    /// Prepares a change that starts a recovery. The recovery quorum, the new admin quorum and every new key must sign
    /// it.
    ///
    /// # Errors
    /// If the policy is invalid, or the party has no recovery keys.
    pub fn start_recovery(&self, policy: Policy) -> Result<SignedPolicyChange, ChangeRefusal> {
        policy.check()?;
        let state = self.state().filter(|state| state.policy.recovery.is_some());
        let attempt = state.ok_or(ChangeRefusal::NoRecoveryKeys)?.attempts.saturating_add(1);
        Ok(self.prepare_change(PolicyAction::StartRecovery { attempt, policy }))
    }

    /// Prepares a change that cancels the pending recovery. The admin quorum must sign it.
    ///
    /// # Errors
    /// If no recovery is pending.
    pub fn veto(&self) -> Result<SignedPolicyChange, ChangeRefusal> {
        let attempt = self.pending_recovery().ok_or(ChangeRefusal::NotPending)?.attempt;
        Ok(self.prepare_change(PolicyAction::Veto { attempt }))
    }

    /// Prepares a change that completes the pending recovery once its delay has elapsed. It needs no signatures.
    ///
    /// # Errors
    /// If no recovery is pending.
    pub fn complete_recovery(&self) -> Result<SignedPolicyChange, ChangeRefusal> {
        let attempt = self.pending_recovery().ok_or(ChangeRefusal::NotPending)?.attempt;
        Ok(self.prepare_change(PolicyAction::CompleteRecovery { attempt }))
    }

    /// Checks a change and its signatures against this state, without submitting it.
    ///
    /// # Errors
    /// Returns the first check that fails, such as a missing or invalid signature.
    pub fn check(&self, signed: &SignedPolicyChange) -> Result<(), ChangeRefusal> {
        self.validate_change_at(signed, self.recovery_clock.advanced_to(self.read_at))
    }

    pub(crate) fn validate_change_at(
        &self,
        signed: &SignedPolicyChange,
        clock: RecoveryClock,
    ) -> Result<(), ChangeRefusal> {
        if signed.change.cluster != self.head.cluster {
            return Err(ChangeRefusal::OtherLedger);
        }
        if !self.node_supports_policies {
            return Err(ChangeRefusal::NotActive);
        }
        if signed.change.party != self.party {
            return Err(ChangeRefusal::OtherPolicy);
        }
        signed.change.action.policy().map_or(Ok(()), Policy::check)?;
        if let Some(claim) = signed.signatures_to_verify().find(|claim| !claim.is_valid()) {
            return Err(ChangeRefusal::FalseSignature(claim.key));
        }
        PolicyState::after(self.state(), signed, self.head.size, clock).map(drop)
    }

    fn prepare_change(&self, action: PolicyAction) -> SignedPolicyChange {
        PolicyChange::new(self.head.cluster, self.party, self.id(), action).into()
    }
}

/// Returns the error for a signer whose keys do not satisfy the party's policy. `kind` is `Forbidden` (320) for a
/// transaction, and `Unauthenticated` (319) for a read.
pub(crate) fn retired_keys_error(kind: ProblemKind, party: &Party, cause: impl std::fmt::Display) -> Problem {
    let message = format!(
        "the keys in use cannot act for {}, because {cause}. If the party has rotated its keys, use its party file or its \
         current keys, which `seriatim wallet policy show` lists",
        party.address()
    );
    Problem {
        resource: Some((RETIRED_KEYS_RESOURCE_KIND.to_owned(), party.to_string())),
        ..Problem::new(kind, message)
    }
}

/// Returns whether the error reports that the signer's keys no longer satisfy the party's policy (see
/// [`retired_keys_error`]).
pub(crate) fn is_retired_keys_error(problem: &Problem) -> bool {
    problem.resource.as_ref().is_some_and(|(kind, _)| kind == RETIRED_KEYS_RESOURCE_KIND)
}
