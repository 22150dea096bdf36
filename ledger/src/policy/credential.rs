//! Read credentials, signed either by a party's founding key or by a key in its signing policy.

use std::fmt;
use std::str::FromStr;

use borsh::BorshDeserialize;
use injected_bugs::{InjectedBug, is_injected};

use super::key::{PublicKey, UnverifiedSignature};
use super::rules::PolicyId;
use super::state::PolicyState;
use crate::identifier::{append_canonical_bytes, canonical_bytes, tagged_hash_of_value};
use crate::read_credential::{Pass, PassFault, UnsignedPass, decode_text};
use crate::signature::{Signature, message};

/// A bearer token for reading one party's data on a private ledger. It is valid until it expires or the party's signing
/// policy changes.
///
/// A credential that the founding key signed has the same bytes and text as a [`Pass`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ReadCredential {
    /// The signed content of the credential: its ledger, party and expiry time.
    pub content: UnsignedPass,
    /// The signature, not verified yet.
    pub signature: Signature,
    /// The policy id and the policy key that signed the credential, or `None` if the founding key signed.
    pub policy_key: Option<(PolicyId, PublicKey)>,
}

impl ReadCredential {
    /// Returns the message that a key of `policy` signs to issue a read credential with this `content`.
    #[must_use]
    pub fn message(content: &UnsignedPass, policy: &PolicyId) -> [u8; 48] {
        message(b"seriatim sign pr", &tagged_hash_of_value(b"seriatim pass 2.", &[], &(content, policy)))
    }

    /// Creates a read credential from `key`'s signature of [`Self::message`]. Does not verify the signature.
    #[must_use]
    pub const fn new(content: UnsignedPass, policy: PolicyId, key: PublicKey, signature: Signature) -> Self {
        Self { content, signature, policy_key: Some((policy, key)) }
    }

    /// Returns the credential's canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = canonical_bytes(&(self.content, self.signature));
        if let Some(policy_key) = &self.policy_key {
            append_canonical_bytes(&mut bytes, policy_key);
        }
        bytes
    }

    /// Decodes a read credential from its canonical encoding.
    ///
    /// # Errors
    /// Fails unless the bytes encode exactly one read credential.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, PassFault> {
        let to_malformed_fault = |_unreadable| PassFault::Malformed;
        let (content, signature) = BorshDeserialize::deserialize(&mut bytes).map_err(to_malformed_fault)?;
        let policy_key =
            (!bytes.is_empty()).then(|| borsh::from_slice(bytes)).transpose().map_err(to_malformed_fault)?;
        Ok(Self { content, signature, policy_key })
    }

    /// Returns the credential's signature with the key and message needed to verify it. The caller must also check
    /// [`Self::is_signer_authorized`].
    #[doc(hidden)]
    #[must_use]
    pub fn signature_to_verify(&self) -> UnverifiedSignature {
        let (key, message) = match self.policy_key {
            Some((policy, key)) => (key, Self::message(&self.content, &policy)),
            None => (self.content.party.into(), self.content.message()),
        };
        UnverifiedSignature { key, message, signature: self.signature }
    }

    /// Whether the key that signed the credential has read access under the party's current policy. `state` is `None`
    /// if the party has no policy.
    #[doc(hidden)]
    #[must_use]
    pub fn is_signer_authorized(&self, state: Option<&PolicyState>) -> bool {
        match (&self.policy_key, state) {
            _ if is_injected(InjectedBug::RetiredCredentialAccepted) => true,
            (Some((id, key)), Some(state)) => *id == state.id && state.policy.may_read(key),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl From<Pass> for ReadCredential {
    fn from(Pass { content, signature }: Pass) -> Self {
        Self { content, signature, policy_key: None }
    }
}

// Omits the signature, so that logs never contain a usable credential.
impl fmt::Debug for ReadCredential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("ReadCredential");
        fields.field("content", &self.content).field("policy_key", &self.policy_key).finish_non_exhaustive()
    }
}

impl fmt::Display for ReadCredential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.encode()))
    }
}

impl FromStr for ReadCredential {
    type Err = PassFault;

    fn from_str(text: &str) -> Result<Self, PassFault> {
        Self::decode(&decode_text(text)?)
    }
}
