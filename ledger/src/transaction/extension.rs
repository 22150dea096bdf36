//! The extended transaction encoding (format 2), which supports signing policies. It consists of a body, an empty list
//! of signatures, and an extension.
//!
//! The bytes before the extension decode as an unsigned transaction in the original encoding (format 1), so older
//! clients can read them. A transaction that does not need an extension must use format 1.

use std::borrow::Cow;
use std::io::{self, Write};

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Body, Intent, Movements, ReceivedTransaction, Transaction};
use crate::identifier::{ClusterId, TransactionId, append_canonical_bytes, tagged_hash};
use crate::policy::{Authorization, SignedPolicyChange, UnverifiedSignature};
use crate::protocol::Protocol;
use crate::quantity::LogTime;
use crate::signature::transaction_message;

/// The signing policy data that is appended to a transaction in the extended encoding (format 2). New operations are
/// added as variants, gated by a new protocol version.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub(super) enum PolicyExtension {
    /// One authorization per signer, at least one of them under a signing policy. Authorizations are not part of the
    /// transaction's id.
    Authorizations(Vec<Authorization>) = 2,
    /// A signing policy change that the transaction submits. The transaction's id covers the change, but not its
    /// signatures.
    PolicyChange(Box<SignedPolicyChange>) = 3,
}

impl PolicyExtension {
    /// Decodes the extension bytes that follow a transaction's signature list. Returns `None` unless they are exactly
    /// one extension that is consistent with the transaction.
    pub(super) fn decode(bytes: &[u8], Transaction { body, signatures }: &Transaction) -> Option<Self> {
        let extension = Self::try_from_slice(bytes).ok()?;
        let fits = match &extension {
            Self::Authorizations(authorizations) => {
                authorizations.len() == body.signers.len()
                    && authorizations.iter().any(|it| matches!(it, Authorization::Policy { .. }))
            }
            Self::PolicyChange(signed) => {
                *body == policy_change_body(signed.change.cluster, body.group, body.valid_until, body.nonce)
            }
        };
        (fits && signatures.is_empty()).then_some(extension)
    }

    /// Computes the transaction id from the id of its `body`. The two differ only for a policy change, whose hash is
    /// included in the transaction id.
    pub(super) fn transaction_id(&self, body: TransactionId) -> TransactionId {
        match self {
            Self::Authorizations(_) => body,
            Self::PolicyChange(signed) => {
                let hash = tagged_hash(b"seriatim prelay.", &[body.as_bytes(), signed.change.hash().as_bytes()]);
                TransactionId::from_bytes(hash)
            }
        }
    }
}

fn policy_change_body(cluster: ClusterId, group: u16, valid_until: LogTime, nonce: u64) -> Body {
    let intent = Intent::Movements(Movements::default());
    Body {
        cluster,
        group,
        valid_until,
        nonce,
        seen_head: None,
        signers: Vec::new(),
        notes: Vec::new(),
        intent,
        atomic: None,
    }
}

impl ReceivedTransaction {
    /// Encodes a body with one authorization per signer, using the extended encoding only if a signer signed under a
    /// policy. Returns the transaction and its canonical bytes.
    ///
    /// # Panics
    /// Panics if the numbers of signers and authorizations differ.
    #[doc(hidden)]
    #[must_use]
    pub fn encode_authorized(body: Body, authorizations: Vec<Authorization>) -> (Self, Vec<u8>) {
        assert_eq!(body.signers.len(), authorizations.len(), "every signer has one authorization");
        let founding_key_signature = |authorization: &Authorization| match authorization {
            Authorization::FoundingKey(signature) => Some(*signature),
            Authorization::Policy { .. } => None,
        };
        match authorizations.iter().map(founding_key_signature).collect() {
            Some(signatures) => Self::encode(Transaction { body, signatures }),
            None => Self::encode_with_extension(body, PolicyExtension::Authorizations(authorizations)),
        }
    }

    /// Encodes a transaction that submits a signing policy change. Returns the transaction and its canonical bytes.
    #[must_use]
    pub fn encode_policy_change(
        signed: SignedPolicyChange,
        group: u16,
        valid_until: LogTime,
        nonce: u64,
    ) -> (Self, Vec<u8>) {
        let body = policy_change_body(signed.change.cluster, group, valid_until, nonce);
        Self::encode_with_extension(body, PolicyExtension::PolicyChange(Box::new(signed)))
    }

    fn encode_with_extension(body: Body, extension: PolicyExtension) -> (Self, Vec<u8>) {
        let (Self { transaction, id, .. }, mut bytes) = Self::encode(Transaction { body, signatures: Vec::new() });
        append_canonical_bytes(&mut bytes, &extension);
        let id = extension.transaction_id(id);
        (Self::new(transaction, Some(extension), id, &bytes), bytes)
    }

    /// Whether the transaction is signed under a signing policy or contains a policy change. If so, its signatures are
    /// stored separately, and the signature list of [`Self::transaction`] is empty.
    #[must_use]
    pub const fn uses_policies(&self) -> bool {
        self.policy_extension.is_some()
    }

    /// The first protocol version under which the transaction can be sequenced.
    #[must_use]
    pub const fn protocol(&self) -> Protocol {
        match (self.uses_policies(), self.transaction.body.notes.is_empty()) {
            (true, _) => Protocol::POLICIES,
            (false, false) => Protocol::NOTES,
            (false, true) => Protocol::FIRST,
        }
    }

    /// Returns the signing policy change that the transaction contains, if any. A transaction with a policy change does
    /// nothing else, and its id covers both the change and the body.
    #[must_use]
    pub fn policy_change(&self) -> Option<&SignedPolicyChange> {
        match &self.policy_extension {
            Some(PolicyExtension::PolicyChange(signed)) => Some(signed),
            Some(PolicyExtension::Authorizations(_)) | None => None,
        }
    }

    /// Returns each signer's authorization, in signer order. Before validation, the number of founding-key signatures
    /// may differ from the number of signers (error 107).
    #[doc(hidden)]
    pub fn authorizations(&self) -> impl Iterator<Item = Cow<'_, Authorization>> {
        let founding_key_authorizations =
            self.transaction.signatures.iter().map(|signature| Cow::Owned(Authorization::FoundingKey(*signature)));
        founding_key_authorizations.chain(self.authorizations_in_extension().iter().map(Cow::Borrowed))
    }

    fn authorizations_in_extension(&self) -> &[Authorization] {
        match &self.policy_extension {
            Some(PolicyExtension::Authorizations(authorizations)) => authorizations,
            Some(PolicyExtension::PolicyChange(_)) | None => &[],
        }
    }

    /// The number of signatures of all kinds.
    #[must_use]
    pub fn signature_count(&self) -> usize {
        match self.policy_change() {
            Some(signed) => signed.signatures.len(),
            None => self.authorizations().map(|authorization| authorization.signature_count()).sum(),
        }
    }

    /// Returns every signature that must be verified, paired with its signer's index. A policy change has no signer
    /// list, so each signature is paired with its own index.
    #[doc(hidden)]
    pub fn signatures_to_verify(&self) -> impl Iterator<Item = (usize, UnverifiedSignature)> {
        let Transaction { body, signatures } = &self.transaction;
        let message = transaction_message(&self.id, body.atomic.as_ref());
        let founding_key_signatures = body.signers.iter().zip(signatures);
        let founding_key_signatures = founding_key_signatures.map(move |(&party, &signature)| UnverifiedSignature {
            key: party.into(),
            message,
            signature,
        });
        let extension_signatures = body.signers.iter().zip(self.authorizations_in_extension()).enumerate();
        let extension_signatures = extension_signatures.flat_map(|(index, (party, authorization))| {
            authorization
                .signatures_to_verify(&self.id, body.atomic.as_ref(), party)
                .into_iter()
                .map(move |claim| (index, claim))
        });
        let change = self.policy_change().into_iter().flat_map(SignedPolicyChange::signatures_to_verify);
        founding_key_signatures.enumerate().chain(extension_signatures).chain(change.enumerate())
    }
}

/// Writes the transaction's canonical encoding, including any extension. The encoding is not self-delimiting.
impl BorshSerialize for ReceivedTransaction {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        self.transaction.serialize(writer)?;
        self.policy_extension.as_ref().map_or(Ok(()), |extension| extension.serialize(writer))
    }
}
