//! Checks signers against their signing policies and applies policy changes. Both happen while log positions are
//! assigned.

use std::collections::BTreeMap;
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};

use crate::identifier::Party;
use crate::policy::{AuthorizationFault, ChangeRefusal, PolicyRecord, PolicyState, RecoveryClock, SignedPolicyChange};
use crate::quantity::{LogTime, Sequence};
use crate::transaction::ReceivedTransaction;
use crate::view::ViewFault;

/// Read access to the signing policies in force before a batch.
pub trait PolicyView: Sync {
    /// Returns the party's policy state, or `None` if it has no policy. This is called for every signer of every
    /// transaction, so the `None` case must be cheap.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault>;

    /// Returns the clock that measures key recovery delays, as of the last batch.
    fn recovery_clock(&self) -> RecoveryClock;
}

/// An in-memory table of the parties' signing policies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyTable {
    /// The policy state of each party that has a signing policy.
    pub states_by_party: BTreeMap<Party, Arc<PolicyState>>,
    /// The clock that measures key recovery delays, as of the last batch.
    pub recovery_clock: RecoveryClock,
}

impl PolicyTable {
    /// Advances the recovery clock to a batch's log time and applies the batch's policy changes.
    pub fn apply_batch(&mut self, log_time: LogTime, records: &[PolicyRecord]) {
        self.recovery_clock = self.recovery_clock.advanced_to(log_time);
        self.states_by_party
            .extend(records.iter().map(|record| (record.signed_change.change.party, Arc::new(record.state.clone()))));
    }
}

impl PolicyView for PolicyTable {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        Ok(self.states_by_party.get(party).cloned())
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.recovery_clock
    }
}

/// The reason why the signing policy checks refuse a transaction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyRefusal {
    /// A signer's keys do not satisfy its policy.
    #[error("{} has not authorised the transaction, because {fault}", party.address())]
    UnauthorisedSigner {
        /// The first signer whose policy is not satisfied.
        party: Party,
        /// The reason why the signer's keys do not satisfy its policy.
        fault: AuthorizationFault,
    },
    /// Another member of the transaction's atomic group is not authorised. The value is that member's index.
    #[error("member {0} of the atomic group is not authorised: have its signers sign with their current keys")]
    UnauthorisedGroupMember(usize),
    /// The transaction contains a signing policy change that cannot be applied.
    #[error(transparent)]
    InvalidPolicyChange(ChangeRefusal),
}

/// The signing policy changes that a batch committed, and the transactions that its policy checks refused.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyEffects {
    /// The committed signing policy changes, in log order.
    pub records: Vec<PolicyRecord>,
    /// A refused transaction's result is normally [`super::MemberResult::Rejected`]. Duplicates and transactions with
    /// an out-of-range validity period have their usual results instead. If a duplicate is listed here, its sender is
    /// unauthorised, so a private ledger must not reveal the original outcome.
    pub refusals_by_transaction_index: BTreeMap<usize, PolicyRefusal>,
}

/// Checks each signer's keys against its signing policy. Returns the refusal for the first signer that fails, or `None`
/// if all are authorised.
pub(super) fn check_signers(
    view: &dyn PolicyView,
    received: &ReceivedTransaction,
) -> Result<Option<PolicyRefusal>, ViewFault> {
    let mut authorizations = received.authorizations();
    for party in &received.transaction().body.signers {
        let state = view.policy(party)?;
        if state.is_none() && is_injected(InjectedBug::SignerCheckEndsEarly) {
            break;
        }
        let verdict = match (authorizations.next(), state) {
            (Some(authorization), state) => authorization.check(state.as_ref().map(|state| (&state.id, &state.policy))),
            // Refuse a signer that has a policy but no signature. This happens only if a faulty validator certified the
            // transaction.
            (None, Some(_)) => Err(AuthorizationFault::RetiredKeys),
            (None, None) => Ok(()),
        };
        if let Err(fault) = verdict {
            return Ok(Some(PolicyRefusal::UnauthorisedSigner { party: *party, fault }));
        }
    }
    Ok(None)
}

/// A view of the signing policies that includes the changes made so far in the current batch.
pub(super) struct BatchPolicies<'a> {
    base_view: &'a dyn PolicyView,
    changed_states_by_party: BTreeMap<Party, Arc<PolicyState>>,
    log_time: LogTime,
    pub(super) effects: PolicyEffects,
}

impl<'a> BatchPolicies<'a> {
    pub(super) fn new(base_view: &'a dyn PolicyView, log_time: LogTime) -> Self {
        Self { base_view, changed_states_by_party: BTreeMap::new(), log_time, effects: PolicyEffects::default() }
    }

    /// Repeats [`check_signers`] if this batch has changed a signer's policy, and otherwise returns `earlier_refusal`.
    pub(super) fn recheck_signers(
        &self,
        received: &ReceivedTransaction,
        earlier_refusal: Option<&PolicyRefusal>,
    ) -> Result<Option<PolicyRefusal>, ViewFault> {
        let is_outdated =
            received.transaction().body.signers.iter().any(|party| self.changed_states_by_party.contains_key(party));
        if is_outdated && !is_injected(InjectedBug::RotationWaitsForNextBatch) {
            check_signers(self, received)
        } else {
            Ok(earlier_refusal.cloned())
        }
    }

    /// Applies a policy change at log position `sequence`, or returns the reason why the change is refused.
    pub(super) fn apply_change(
        &mut self,
        signed: &SignedPolicyChange,
        valid_until: LogTime,
        sequence: Sequence,
    ) -> Result<Option<PolicyRefusal>, ViewFault> {
        let (party, log_time) = (signed.change.party, self.log_time);
        if log_time >= valid_until {
            return Ok(Some(PolicyRefusal::InvalidPolicyChange(ChangeRefusal::Expired)));
        }
        match PolicyState::after(self.policy(&party)?.as_deref(), signed, sequence, self.recovery_clock()) {
            Ok(state) => {
                self.changed_states_by_party.insert(party, Arc::new(state.clone()));
                self.effects.records.push(PolicyRecord { sequence, log_time, signed_change: signed.clone(), state });
                Ok(None)
            }
            Err(refusal) => Ok(Some(PolicyRefusal::InvalidPolicyChange(refusal))),
        }
    }
}

impl PolicyView for BatchPolicies<'_> {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        self.changed_states_by_party
            .get(party)
            .map_or_else(|| self.base_view.policy(party), |state| Ok(Some(Arc::clone(state))))
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.base_view.recovery_clock().advanced_to(self.log_time)
    }
}
