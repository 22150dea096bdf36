//! Transaction format 2: a body, an empty list of signatures, and an extension.
//!
//! The bytes before the extension decode as an unsigned transaction of format 1, which older clients can read. A transaction
//! that format 1 can express has no encoding in format 2.

use std::borrow::Cow;
use std::io::{self, Write};

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Body, Intent, Movements, ReceivedTransaction, Transaction};
use crate::identifier::{ClusterId, TransactionId, append_canonical_bytes, tagged_hash};
use crate::policy::{Authorization, KeyClaim, SignedPolicyChange};
use crate::protocol::Protocol;
use crate::quantity::LogTime;
use crate::signature::transaction_message;

/// The data that format 2 appends to a transaction. New operations are added as variants, gated by a new protocol
/// version.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub(super) enum Extension {
    /// One authorization per signer, at least one of them under a signing policy. Authorizations are not part of the
    /// transaction's id.
    Authorizations(Vec<Authorization>) = 2,
    /// A relayed policy change. The transaction's id covers the change, but not its signatures.
    PolicyChange(Box<SignedPolicyChange>) = 3,
}

impl Extension {
    /// Decodes the bytes that follow a transaction of format 1. Returns `None` unless they are exactly one extension that fits it.
    pub(super) fn decode(bytes: &[u8], Transaction { body, signatures }: &Transaction) -> Option<Self> {
        let extension = Self::try_from_slice(bytes).ok()?;
        let fits = match &extension {
            Self::Authorizations(authorizations) => {
                authorizations.len() == body.signers.len()
                    && authorizations.iter().any(|it| matches!(it, Authorization::Policy { .. }))
            }
            Self::PolicyChange(signed) => {
                *body == relay_body(signed.change.cluster, body.group, body.valid_until, body.nonce)
            }
        };
        (fits && signatures.is_empty()).then_some(extension)
    }

    /// The id of a transaction with this extension.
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

fn relay_body(cluster: ClusterId, group: u16, valid_until: LogTime, nonce: u64) -> Body {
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
    /// Encodes a body with one authorization per signer, in format 1 if possible. Returns the transaction and its canonical bytes.
    ///
    /// # Panics
    /// If the numbers of signers and authorizations differ.
    #[doc(hidden)]
    #[must_use]
    pub fn encode_authorized(body: Body, authorizations: Vec<Authorization>) -> (Self, Vec<u8>) {
        assert_eq!(body.signers.len(), authorizations.len(), "every signer has one authorization");
        let plain = |authorization: &Authorization| match authorization {
            Authorization::FoundingKey(signature) => Some(*signature),
            Authorization::Policy { .. } => None,
        };
        match authorizations.iter().map(plain).collect() {
            Some(signatures) => Self::encode(Transaction { body, signatures }),
            None => Self::encode_extended(body, Extension::Authorizations(authorizations)),
        }
    }

    /// Encodes a transaction that relays a policy change. Returns the transaction and its canonical bytes.
    #[must_use]
    pub fn encode_policy_change(
        signed: SignedPolicyChange,
        group: u16,
        valid_until: LogTime,
        nonce: u64,
    ) -> (Self, Vec<u8>) {
        let body = relay_body(signed.change.cluster, group, valid_until, nonce);
        Self::encode_extended(body, Extension::PolicyChange(Box::new(signed)))
    }

    fn encode_extended(body: Body, extension: Extension) -> (Self, Vec<u8>) {
        let (Self { transaction, id, .. }, mut bytes) = Self::encode(Transaction { body, signatures: Vec::new() });
        append_canonical_bytes(&mut bytes, &extension);
        let id = extension.transaction_id(id);
        (Self { transaction, extension: Some(extension), id, encoded_bytes: bytes.len() }, bytes)
    }

    /// Whether the transaction has format 2. If so, [`Self::transaction`] has no signatures.
    #[must_use]
    pub const fn uses_policies(&self) -> bool {
        self.extension.is_some()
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

    /// The policy change that the transaction relays. Such a transaction does nothing else, and its id is not that of its body.
    #[must_use]
    pub fn policy_change(&self) -> Option<&SignedPolicyChange> {
        match &self.extension {
            Some(Extension::PolicyChange(signed)) => Some(signed),
            Some(Extension::Authorizations(_)) | None => None,
        }
    }

    /// The signers' authorizations in either format, in signer order. In format 1 their number may be wrong (error 107).
    #[doc(hidden)]
    pub fn authorizations(&self) -> impl Iterator<Item = Cow<'_, Authorization>> {
        let plain =
            self.transaction.signatures.iter().map(|signature| Cow::Owned(Authorization::FoundingKey(*signature)));
        plain.chain(self.extended_authorizations().iter().map(Cow::Borrowed))
    }

    fn extended_authorizations(&self) -> &[Authorization] {
        match &self.extension {
            Some(Extension::Authorizations(authorizations)) => authorizations,
            Some(Extension::PolicyChange(_)) | None => &[],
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

    /// Every signature to verify, with the index of its signer. For a policy change, the index is that of the signature.
    #[doc(hidden)]
    pub fn claims(&self) -> impl Iterator<Item = (usize, KeyClaim)> {
        let Transaction { body, signatures } = &self.transaction;
        let message = transaction_message(&self.id, body.atomic.as_ref());
        let plain = body.signers.iter().zip(signatures);
        let plain = plain.map(move |(&party, &signature)| KeyClaim { key: party.into(), message, signature });
        let extended = body.signers.iter().zip(self.extended_authorizations()).enumerate();
        let extended = extended.flat_map(|(index, (party, authorization))| {
            authorization.claims(&self.id, body.atomic.as_ref(), party).into_iter().map(move |claim| (index, claim))
        });
        let change = self.policy_change().into_iter().flat_map(SignedPolicyChange::claims);
        plain.enumerate().chain(extended).chain(change.enumerate())
    }
}

/// Writes the canonical bytes, in either format. They are not self-delimiting.
impl BorshSerialize for ReceivedTransaction {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        self.transaction.serialize(writer)?;
        self.extension.as_ref().map_or(Ok(()), |extension| extension.serialize(writer))
    }
}
