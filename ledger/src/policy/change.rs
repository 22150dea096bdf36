//! Changes to a party's policy, as their signers see them.
//!
//! A change names its ledger and the policy that it applies to, and does not expire. Anyone can relay it in a new transaction,
//! which allows slow signing ceremonies and replay after a restore.

use borsh::{BorshDeserialize, BorshSerialize};

use super::key::{KeyClaim, KeySignatures};
use super::rules::{Policy, PolicyId};
use crate::identifier::{ClusterId, Hash, Party, tagged_hash_of};
use crate::signature::message;

/// The operation that a policy change performs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum PolicyAction {
    /// Replaces the policy, and cancels a pending recovery. The current admin quorum, the new admin quorum and every new key sign.
    Set(Policy),
    /// Starts the recovery delay, replacing any pending recovery. The recovery quorum, the new admin quorum and every
    /// new key must sign.
    StartRecovery {
        /// The number of this recovery attempt under the current policy, starting at 1.
        attempt: u64,
        /// The policy that takes effect when the recovery completes.
        policy: Policy,
    },
    /// Cancels the pending recovery. The admin quorum signs.
    Veto {
        /// The number of the recovery attempt to cancel.
        attempt: u64,
    },
    /// Activates the pending recovery's policy after the delay. No signature is required.
    CompleteRecovery {
        /// The number of the recovery attempt to complete.
        attempt: u64,
    },
}

impl PolicyAction {
    /// The policy that the action introduces.
    #[must_use]
    pub const fn policy(&self) -> Option<&Policy> {
        match self {
            Self::Set(policy) | Self::StartRecovery { policy, .. } => Some(policy),
            Self::Veto { .. } | Self::CompleteRecovery { .. } => None,
        }
    }
}

/// The signed content of a change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The id of the ledger to which the change applies.
    pub cluster: ClusterId,
    /// The party whose policy changes.
    pub party: Party,
    /// The policy that must be in force; `None` if the party must have none yet.
    pub previous: Option<PolicyId>,
    /// The operation to perform on the policy.
    pub action: PolicyAction,
}

impl PolicyChange {
    /// Creates an unsigned policy change.
    #[must_use]
    pub const fn new(cluster: ClusterId, party: Party, previous: Option<PolicyId>, action: PolicyAction) -> Self {
        Self { cluster, party, previous, action }
    }

    /// Returns the change's hash, which does not depend on who signs or relays it.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(tagged_hash_of(b"seriatim pchange", &[], self))
    }

    /// The message that each key signs.
    #[must_use]
    pub fn message(&self) -> [u8; 48] {
        message(b"seriatim sign pc", self.hash().as_bytes())
    }
}

/// A change and the signatures collected for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedPolicyChange {
    /// The signed content.
    pub change: PolicyChange,
    /// Signatures of [`PolicyChange::message`], not verified yet.
    pub signatures: KeySignatures,
}

impl SignedPolicyChange {
    /// The signatures to verify.
    #[doc(hidden)]
    pub fn claims(&self) -> impl Iterator<Item = KeyClaim> {
        let message = self.change.message();
        self.signatures.iter().map(move |(&key, &signature)| KeyClaim { key, message, signature })
    }
}

impl From<PolicyChange> for SignedPolicyChange {
    fn from(change: PolicyChange) -> Self {
        Self { change, signatures: KeySignatures::new() }
    }
}
