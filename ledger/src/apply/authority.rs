//! Compares signers with their policies, and applies policy changes, while log positions are assigned.

use std::collections::BTreeMap;
use std::sync::Arc;

use flaws::{Flaw, is_planted};

use crate::identifier::Party;
use crate::policy::{AuthorizationFault, ChangeRefusal, PolicyRecord, PolicyState, RecoveryClock, SignedPolicyChange};
use crate::quantity::{LogTime, Sequence};
use crate::transaction::ReceivedTransaction;
use crate::view::ViewFault;

/// The policies before a batch.
pub trait PolicyView: Sync {
    /// The party's state, if it has a policy. Called for every signer of every transaction, so `None` must be cheap.
    ///
    /// # Errors
    /// If the storage fails.
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault>;

    /// The clock as of the last batch.
    fn recovery_clock(&self) -> RecoveryClock;
}

/// Policies that are held in memory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyTable {
    /// The parties that have a policy.
    pub states: BTreeMap<Party, Arc<PolicyState>>,
    /// The clock as of the last batch.
    pub clock: RecoveryClock,
}

impl PolicyTable {
    /// Adds a batch with this log time and these changes.
    pub fn advance(&mut self, log_time: LogTime, records: &[PolicyRecord]) {
        self.clock = self.clock.advanced_to(log_time);
        self.states.extend(records.iter().map(|record| (record.signed.change.party, Arc::new(record.state.clone()))));
    }
}

impl PolicyView for PolicyTable {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        Ok(self.states.get(party).cloned())
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.clock
    }
}

/// Why the policies do not admit a member of a bundle.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyRefusal {
    /// A signer's keys do not satisfy its policy.
    #[error("{} has not authorised the transaction, because {fault}", party.address())]
    Signer {
        /// The first such signer.
        party: Party,
        /// What is wrong with its keys.
        fault: AuthorizationFault,
    },
    /// The member of its atomic group with this index is not authorised.
    #[error("member {0} of the atomic group is not authorised: have its signers sign with their current keys")]
    GroupMember(usize),
    /// The policy change does not apply.
    #[error(transparent)]
    Change(ChangeRefusal),
}

/// The effects of a batch that concern policies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyEffects {
    /// The committed changes, in order.
    pub records: Vec<PolicyRecord>,
    /// By member of the bundle. The result of such a member is [`super::MemberResult::Rejected`], unless its validity is at fault,
    /// or a transaction with the same id already has a log position. A private ledger must not reveal that transaction's outcome
    /// to an unauthorised sender.
    pub refusals: BTreeMap<usize, PolicyRefusal>,
}

/// The refusal for the first signer whose keys do not satisfy its policy.
pub(super) fn check_signers(
    view: &dyn PolicyView,
    received: &ReceivedTransaction,
) -> Result<Option<PolicyRefusal>, ViewFault> {
    let mut authorizations = received.authorizations();
    for party in &received.transaction().body.signers {
        let state = view.policy(party)?;
        if state.is_none() && is_planted(Flaw::SignerCheckEndsEarly) {
            break;
        }
        let verdict = match (authorizations.next(), state) {
            (Some(authorization), state) => authorization.check(state.as_ref().map(|state| (&state.id, &state.policy))),
            // only a faulty validator certifies a transaction with too few signatures
            (None, Some(_)) => Err(AuthorizationFault::Retired),
            (None, None) => Ok(()),
        };
        if let Err(fault) = verdict {
            return Ok(Some(PolicyRefusal::Signer { party: *party, fault }));
        }
    }
    Ok(None)
}

/// The policies at the next log position of a batch.
pub(super) struct BatchPolicies<'a> {
    before: &'a dyn PolicyView,
    changed: BTreeMap<Party, Arc<PolicyState>>,
    log_time: LogTime,
    pub(super) effects: PolicyEffects,
}

impl<'a> BatchPolicies<'a> {
    pub(super) fn new(before: &'a dyn PolicyView, log_time: LogTime) -> Self {
        Self { before, changed: BTreeMap::new(), log_time, effects: PolicyEffects::default() }
    }

    /// Updates the result that [`check_signers`] had before the batch.
    pub(super) fn recheck(
        &self,
        received: &ReceivedTransaction,
        before: Option<&PolicyRefusal>,
    ) -> Result<Option<PolicyRefusal>, ViewFault> {
        let is_outdated = received.transaction().body.signers.iter().any(|party| self.changed.contains_key(party));
        if is_outdated && !is_planted(Flaw::RotationWaitsForNextBatch) {
            check_signers(self, received)
        } else {
            Ok(before.cloned())
        }
    }

    /// Applies a change at this log position, or returns why it gets none.
    pub(super) fn change(
        &mut self,
        signed: &SignedPolicyChange,
        valid_until: LogTime,
        sequence: Sequence,
    ) -> Result<Option<PolicyRefusal>, ViewFault> {
        let (party, log_time) = (signed.change.party, self.log_time);
        if log_time >= valid_until {
            return Ok(Some(PolicyRefusal::Change(ChangeRefusal::Expired)));
        }
        match PolicyState::after(self.policy(&party)?.as_deref(), signed, sequence, self.recovery_clock()) {
            Ok(state) => {
                self.changed.insert(party, Arc::new(state.clone()));
                self.effects.records.push(PolicyRecord { sequence, log_time, signed: signed.clone(), state });
                Ok(None)
            }
            Err(refusal) => Ok(Some(PolicyRefusal::Change(refusal))),
        }
    }
}

impl PolicyView for BatchPolicies<'_> {
    fn policy(&self, party: &Party) -> Result<Option<Arc<PolicyState>>, ViewFault> {
        self.changed.get(party).map_or_else(|| self.before.policy(party), |state| Ok(Some(Arc::clone(state))))
    }

    fn recovery_clock(&self) -> RecoveryClock {
        self.before.recovery_clock().advanced_to(self.log_time)
    }
}
