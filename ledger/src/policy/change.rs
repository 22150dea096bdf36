//! Signed requests to change a party's signing policy.
//!
//! A change is bound to one ledger and one policy version, and does not expire. Anyone can relay it in a new
//! transaction, which allows slow signing ceremonies and resubmission after a restore.

use borsh::{BorshDeserialize, BorshSerialize};

use super::key::{KeySignatures, UnverifiedSignature};
use super::rules::{Policy, PolicyId};
use crate::identifier::{ClusterId, Hash, Party, tagged_hash_of_value};
use crate::signature::message;

/// The operation that a policy change performs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum PolicyAction {
    /// Replaces the signing policy and cancels any pending key recovery. The current admin quorum, the new admin quorum
    /// and every new key must sign.
    Set(Policy),
    /// Starts a key recovery, which can replace the policy after a delay. It supersedes any pending recovery. The
    /// recovery quorum, the new admin quorum and every new key must sign.
    StartRecovery {
        /// The number of this recovery attempt under the current policy, starting at 1.
        attempt: u64,
        /// The policy that takes effect when the recovery completes.
        policy: Policy,
    },
    /// Cancels the pending key recovery. The policy's admin quorum must sign.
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
    /// Returns the new signing policy that this action sets or proposes, if any.
    #[must_use]
    pub const fn policy(&self) -> Option<&Policy> {
        match self {
            Self::Set(policy) | Self::StartRecovery { policy, .. } => Some(policy),
            Self::Veto { .. } | Self::CompleteRecovery { .. } => None,
        }
    }
}

/// A request to change a party's signing policy, without its signatures.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The id of the ledger to which the change applies.
    pub cluster: ClusterId,
    /// The party whose policy changes.
    pub party: Party,
    /// The id of the policy that must be in force for the change to apply, or `None` if the party must not have a
    /// policy yet.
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
        Hash::from_bytes(tagged_hash_of_value(b"seriatim pchange", &[], self))
    }

    /// Returns the message that each key signs to approve this policy change.
    #[must_use]
    pub fn message(&self) -> [u8; 48] {
        message(b"seriatim sign pc", self.hash().as_bytes())
    }
}

/// A signing policy change and the signatures collected for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedPolicyChange {
    /// The policy change that the signatures cover.
    pub change: PolicyChange,
    /// Signatures of [`PolicyChange::message`], not verified yet.
    pub signatures: KeySignatures,
}

impl SignedPolicyChange {
    /// Returns each of the change's signatures with the key and message needed to verify it.
    #[doc(hidden)]
    pub fn signatures_to_verify(&self) -> impl Iterator<Item = UnverifiedSignature> {
        let message = self.change.message();
        self.signatures.iter().map(move |(&key, &signature)| UnverifiedSignature { key, message, signature })
    }
}

impl From<PolicyChange> for SignedPolicyChange {
    fn from(change: PolicyChange) -> Self {
        Self { change, signatures: KeySignatures::new() }
    }
}
