//! A signer's approval of a transaction, and the rule that compares it with the signer's policy.

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};

use super::key::{KeySignatures, PublicKey, UnverifiedSignature};
use super::rules::{Policy, PolicyId};
use crate::identifier::{AtomicGroupId, Party, TransactionId, tagged_hash_of_value};
use crate::signature::{Signature, message, transaction_message};

/// The maximum total number of signatures in one transaction.
pub const SIGNATURES_MAX: usize = 2_048;

/// Returns the message that a policy's keys sign to approve a transaction. The message includes the party and policy
/// ids, so a signature cannot be reused for another party or after a policy change.
#[must_use]
pub fn authorization_message(
    id: &TransactionId,
    group: Option<&AtomicGroupId>,
    party: &Party,
    policy: &PolicyId,
) -> [u8; 48] {
    message(b"seriatim sign pt", &tagged_hash_of_value(b"seriatim approve", &[], &(id, group, party, policy)))
}

/// One signer's approval of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Authorization {
    /// The signature of [`crate::Body::signed_message`] by a party without a policy.
    FoundingKey(Signature),
    /// Signatures of [`authorization_message`] by a quorum of the spending keys in the party's signing policy.
    Policy {
        /// The policy under which the keys signed.
        id: PolicyId,
        /// The keys and their signatures.
        signatures: KeySignatures,
    },
}

/// Why a signer's keys do not authorise a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthorizationFault {
    /// The transaction was signed with a founding key or policy that has since been replaced. Its signatures can never
    /// become valid.
    #[error("its keys were replaced by a newer signing policy: sign again with the current keys")]
    RetiredKeys,
    /// The transaction was signed under a policy version that is newer than the party's current policy.
    #[error("it signed under a policy that is not in force: submit the policy change first")]
    UnknownPolicy,
    /// The transaction was signed by a key that is not among the policy's spend keys.
    #[error("{0} is not one of its spend keys: sign with the keys in its policy")]
    NotASpendKey(PublicKey),
    /// Too few spend keys have signed. The value is the number of missing signatures.
    #[error("too few of its spend keys have signed: collect {0} more")]
    TooFewSignatures(usize),
}

impl Authorization {
    /// Checks that the signing keys satisfy the party's `current` signing policy, which is `None` if it has no policy.
    /// Does not verify the signatures.
    ///
    /// # Errors
    /// Fails if the keys do not satisfy the policy.
    pub fn check(&self, current: Option<(&PolicyId, &Policy)>) -> Result<(), AuthorizationFault> {
        let (id, signatures, (current, policy)) = match (self, current) {
            (Self::FoundingKey(_), None) => return Ok(()),
            (Self::FoundingKey(_), Some(_)) if is_injected(InjectedBug::FoundingKeyNotRetired) => return Ok(()),
            (Self::FoundingKey(_), Some(_)) => return Err(AuthorizationFault::RetiredKeys),
            (Self::Policy { .. }, None) => return Err(AuthorizationFault::UnknownPolicy),
            (Self::Policy { id, signatures }, Some(current)) => (id, signatures, current),
        };
        if id.version > current.version {
            return Err(AuthorizationFault::UnknownPolicy);
        }
        if id != current {
            return if is_injected(InjectedBug::RetiredPolicyAccepted) {
                Ok(())
            } else {
                Err(AuthorizationFault::RetiredKeys)
            };
        }
        if let Some(key) = signatures.keys().find(|key| !policy.spend.keys.contains(key)) {
            return if is_injected(InjectedBug::ForeignKeysAccepted) {
                Ok(())
            } else {
                Err(AuthorizationFault::NotASpendKey(*key))
            };
        }
        match policy.spend.missing(signatures) {
            0 => Ok(()),
            missing => Err(AuthorizationFault::TooFewSignatures(missing)),
        }
    }

    /// Returns the signatures, with their keys and messages, that must be verified to confirm that `party` approved
    /// `transaction`.
    #[must_use]
    pub fn signatures_to_verify(
        &self,
        transaction: &TransactionId,
        group: Option<&AtomicGroupId>,
        party: &Party,
    ) -> Vec<UnverifiedSignature> {
        match self {
            &Self::FoundingKey(signature) => {
                vec![UnverifiedSignature {
                    key: (*party).into(),
                    message: transaction_message(transaction, group),
                    signature,
                }]
            }
            Self::Policy { id, signatures } => {
                let message = authorization_message(transaction, group, party, id);
                signatures.iter().map(|(&key, &signature)| UnverifiedSignature { key, message, signature }).collect()
            }
        }
    }

    /// The number of signatures.
    #[must_use]
    pub fn signature_count(&self) -> usize {
        match self {
            Self::FoundingKey(_) => 1,
            Self::Policy { signatures, .. } => signatures.len(),
        }
    }
}
