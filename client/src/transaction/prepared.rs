//! Prepared transactions: complete except for their signatures, which may be made elsewhere.

use std::collections::BTreeMap;

use bytes::Bytes;
use ledger::check::LedgerIdentity;
use ledger::effects::Effects;
use ledger::identifier::canonical_bytes;
use ledger::policy::{
    Authorization, KeySignatures, PolicyId, PublicKey, SIGNATURES_MAX, UnverifiedSignature, authorization_message,
};
use ledger::rejection::Counted;
use ledger::signature::transaction_message;
use ledger::transaction::{Origin, ReceivedTransaction, SIGNATURE_BYTES};
use ledger::view::{LiveOutput, Place};
use ledger::{
    AtomicGroupId, Body, Command, Intent, Limits, LogTime, Note, Party, ReferenceTarget, Rejection, Sequence,
    SettlementReference, Signature, Terms, TermsAction, TermsId, Transaction, TransactionId, check,
};
use seams::saturating;

use crate::transaction::build_fault::BuildFault;
use crate::transaction::context::{Context, ObservedHead};
use crate::transaction::key::Key;
use crate::transaction::outcome::Unresolved;

/// The all-zero placeholder for a missing signature.
pub(crate) const SIGNATURE_PLACEHOLDER: Authorization =
    Authorization::FoundingKey(Signature::from_bytes([0; SIGNATURE_BYTES]));
/// The size of the extra header in transaction format 2: the format tag, and the length prefix of the authorization
/// list.
const FORMAT_2_EXTRA_HEADER_BYTES: usize = 5;

/// A transaction that passes stateless validation except for its signatures, which are still being collected.
#[derive(Debug, Clone)]
pub struct Prepared {
    body: Body,
    id: TransactionId,
    /// The transaction's canonical bytes, with all-zero placeholders for the signatures at the end.
    unsigned_bytes: Vec<u8>,
    signatures: BTreeMap<Party, Authorization>,
    size_bytes: usize,
    size_bytes_max: usize,
}

/// Why a signature is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignatureFault {
    /// The transaction does not name this party as a signer.
    #[error("413 NotASigner: {0} is not a signer of this transaction")]
    NotASigner(Party),
    /// The signature is not valid for this party and transaction.
    #[error("414 SignatureFalse: the signature is not valid for {0} and this transaction")]
    False(Party),
    /// These required signers have not signed.
    #[error("415 SignaturesMissing: these parties have not signed: {0:?}")]
    Missing(Vec<Party>),
}

impl SignatureFault {
    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::NotASigner(_) => 413,
            Self::False(_) => 414,
            Self::Missing(_) => 415,
        }
    }
}

impl Prepared {
    /// Runs stateless validation on `body`, except for the signature checks.
    pub(crate) fn validate_body(body: Body, identity: &LedgerIdentity, limits: &Limits) -> Result<Self, Rejection> {
        let signatures = vec![Signature::from_bytes([0; SIGNATURE_BYTES]); body.signers.len()];
        let (received, unsigned_bytes) = ReceivedTransaction::encode(Transaction { body, signatures });
        check::check_structure(&received, identity, limits)?;
        let (id, size_bytes, size_bytes_max) = (received.id(), unsigned_bytes.len(), limits.transaction_bytes_max);
        let body = received.into_transaction().body;
        Ok(Self { body, id, unsigned_bytes, signatures: BTreeMap::new(), size_bytes, size_bytes_max })
    }

    /// Decodes a signed transaction, so that a party can replace its signatures. Returns `None` if the transaction is
    /// invalid or is a policy change.
    pub(crate) fn from_signed(bytes: &[u8], limits: &Limits) -> Option<Self> {
        let decoded_transaction = ReceivedTransaction::decode(bytes).ok().filter(|it| it.policy_change().is_none())?;
        let body = &decoded_transaction.transaction().body;
        let identity = LedgerIdentity { cluster: body.cluster, group: body.group };
        let mut prepared = Self::validate_body(body.clone(), &identity, limits).ok()?;
        for (party, authorization) in body.signers.iter().zip(decoded_transaction.authorizations()) {
            prepared = prepared.add_authorization(*party, authorization.into_owned()).ok()?;
        }
        Some(prepared)
    }

    /// Prepares a command: a transaction whose inputs the ledger selects when applying it.
    ///
    /// # Errors
    /// If the command breaks a rule.
    pub fn command(context: &Context, command: Command) -> Result<Self, Rejection> {
        Self::command_as(context, command, None)
    }

    /// Prepares a command like [`Self::command`], with an optional reference of one of its payers.
    ///
    /// # Errors
    /// If the command breaks a rule.
    pub fn command_as(
        context: &Context,
        command: Command,
        reference: Option<(Party, SettlementReference)>,
    ) -> Result<Self, Rejection> {
        Self::command_with_observed_head(context, ObservedHead::default(), command, reference)
    }

    pub(crate) fn command_with_observed_head(
        context: &Context,
        head: ObservedHead,
        command: Command,
        reference: Option<(Party, SettlementReference)>,
    ) -> Result<Self, Rejection> {
        let target = match command {
            Command::Transfer { .. } => ReferenceTarget::Payment(0),
            Command::Settle { .. } => ReferenceTarget::Terms(0),
        };
        let notes = Vec::from_iter(reference.map(|(party, reference)| Note::Reference { party, reference, target }));
        let mut signers = match &command {
            Command::Transfer { from, .. } => vec![*from],
            Command::Settle { terms } => terms.legs.iter().map(|leg| leg.payer).collect(),
        };
        signers.sort_unstable();
        signers.dedup();
        let body = Body {
            notes,
            ..context.build_body(head.head_if_single_signer(&signers), signers, Intent::Command(command))
        };
        Self::validate_body(body, &context.identity, &context.limits)
    }

    /// Decodes the output of [`Self::canonical_bytes`], and validates it for the ledger of `context`.
    ///
    /// # Errors
    /// If the bytes are not exactly one body, or it breaks a rule.
    pub fn decode(bytes: &[u8], context: &Context) -> Result<Self, Rejection> {
        let body = borsh::from_slice(bytes).map_err(|_reason| Rejection::Malformed {})?;
        Self::validate_body(body, &context.identity, &context.limits)
    }

    /// The transaction's identifier.
    #[must_use]
    pub const fn id(&self) -> TransactionId {
        self.id
    }

    /// The transaction without its signatures.
    #[must_use]
    pub const fn body(&self) -> &Body {
        &self.body
    }

    /// The outputs that the transaction creates if it commits, which later transactions of the same atomic group can
    /// spend. A command's outputs are not known in advance.
    #[must_use]
    pub fn outputs(&self) -> Vec<LiveOutput> {
        expected_outputs(&self.id, &self.body)
    }

    /// The canonical bytes of the body, for an external signer. The signer decodes them with [`borsh`], reviews the
    /// content, and signs [`Body::signed_message`] of the decoded body.
    #[must_use]
    pub fn canonical_bytes(&self) -> Vec<u8> {
        canonical_bytes(&self.body)
    }

    /// Size of the signed transaction, in bytes. It assumes one signature for each party that has not signed yet.
    #[must_use]
    pub const fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns the parties that must sign, in ascending order.
    #[must_use]
    pub fn required_signers(&self) -> &[Party] {
        &self.body.signers
    }

    /// Returns the parties that have not signed yet, in ascending order.
    #[must_use]
    pub fn missing_signers(&self) -> Vec<Party> {
        self.body.signers.iter().filter(|party| !self.signatures.contains_key(party)).copied().collect()
    }

    /// Signs the transaction with a party's founding key.
    ///
    /// # Errors
    /// If the key's party is not a signer.
    pub fn sign(self, key: &Key) -> Result<Self, SignatureFault> {
        let party = key.party();
        self.require_signer(&party)?;
        let signature = key.signing_key().sign(&self.signing_message());
        Ok(self.with_verified_authorization(party, Authorization::FoundingKey(signature)))
    }

    /// Adds a signature that was made elsewhere.
    ///
    /// # Errors
    /// If the party is not a signer, or the signature is not valid for this transaction.
    pub fn add_signature(self, signer: Party, signature: Signature) -> Result<Self, SignatureFault> {
        self.add_authorization(signer, Authorization::FoundingKey(signature))
    }

    /// Returns the message that the party's spending keys must sign to authorise this transaction under the signing
    /// policy `policy`.
    #[must_use]
    pub fn policy_message(&self, party: &Party, policy: &PolicyId) -> [u8; 48] {
        authorization_message(&self.id, self.body.atomic.as_ref(), party, policy)
    }

    /// Adds one key's signature of [`Self::policy_message`], and discards the party's signatures under any other
    /// policy. The party counts as having signed after its first signature, so the caller is responsible for collecting
    /// a quorum.
    ///
    /// # Errors
    /// If the party is not a signer, or the signature is not valid for this key and transaction.
    pub fn add_policy_signature(
        mut self,
        party: Party,
        policy: PolicyId,
        key: PublicKey,
        signature: Signature,
    ) -> Result<Self, SignatureFault> {
        self.require_signer(&party)?;
        let signature = key.normalize(signature);
        if !key.verifies(&self.policy_message(&party, &policy), &signature) {
            return Err(SignatureFault::False(party));
        }
        let mut signatures = match self.signatures.remove(&party) {
            Some(Authorization::Policy { id, signatures }) if id == policy => signatures,
            Some(_) | None => KeySignatures::new(),
        };
        signatures.insert(key, signature);
        Ok(self.with_verified_authorization(party, Authorization::Policy { id: policy, signatures }))
    }

    /// Replaces a party's signatures.
    ///
    /// # Errors
    /// If the party is not a signer, or its signatures are absent or not valid for this transaction.
    #[doc(hidden)]
    pub fn add_authorization(self, party: Party, authorization: Authorization) -> Result<Self, SignatureFault> {
        self.require_signer(&party)?;
        let claims = authorization.signatures_to_verify(&self.id, self.body.atomic.as_ref(), &party);
        if claims.is_empty() || !claims.iter().all(UnverifiedSignature::is_valid) {
            return Err(SignatureFault::False(party));
        }
        Ok(self.with_verified_authorization(party, authorization))
    }

    /// Returns the signatures that `party` has added so far.
    #[doc(hidden)]
    #[must_use]
    pub fn authorization_of(&self, party: &Party) -> Option<&Authorization> {
        self.signatures.get(party)
    }

    /// Replaces a party's signatures without verifying them. The caller must have created or verified them.
    #[doc(hidden)]
    #[must_use]
    pub fn with_verified_authorization(mut self, party: Party, authorization: Authorization) -> Self {
        self.signatures.insert(party, authorization);
        self.size_bytes = self.unsigned_bytes.len();
        if self.uses_policies() {
            let extra: usize = self.authorizations().map(|it| canonical_bytes(it).len() - SIGNATURE_BYTES).sum();
            self.size_bytes += FORMAT_2_EXTRA_HEADER_BYTES + extra;
        }
        self
    }

    fn uses_policies(&self) -> bool {
        self.signatures.values().any(|authorization| matches!(authorization, Authorization::Policy { .. }))
    }

    fn authorizations(&self) -> impl Iterator<Item = &Authorization> {
        static MISSING_SIGNATURE: Authorization = SIGNATURE_PLACEHOLDER;
        self.body.signers.iter().map(|party| self.signatures.get(party).unwrap_or(&MISSING_SIGNATURE))
    }

    /// Checks the limits on transaction size and signature count. A transaction can exceed them after signing, because
    /// a signing policy may require several signatures per party.
    pub(crate) fn check_size(&self) -> Result<(), BuildFault> {
        let count = self.authorizations().map(Authorization::signature_count).sum();
        let [bytes, bytes_max, count, count_max] =
            [self.size_bytes, self.size_bytes_max, count, SIGNATURES_MAX].map(saturating::to_u64);
        if bytes > bytes_max {
            return Err(Rejection::TooLarge { bytes, bytes_max }.into());
        }
        if count > count_max {
            return Err(Rejection::TooMany { counted: Counted::Signers, count, count_max }.into());
        }
        Ok(())
    }

    pub(crate) fn signing_message(&self) -> [u8; 48] {
        transaction_message(&self.id, self.body.atomic.as_ref())
    }

    pub(crate) fn require_signer(&self, party: &Party) -> Result<(), SignatureFault> {
        let is_signer = self.body.signers.binary_search(party).is_ok();
        if is_signer { Ok(()) } else { Err(SignatureFault::NotASigner(*party)) }
    }

    /// Returns the fully signed transaction, ready for submission.
    ///
    /// # Errors
    /// If a required signer has not signed.
    pub fn finish(self) -> Result<SignedTransaction, SignatureFault> {
        self.into_signed().map(|(signed, _body)| signed)
    }

    /// Returns the signed transaction together with its body, or an error if a required signer has not signed.
    pub(crate) fn into_signed(self) -> Result<(SignedTransaction, Body), SignatureFault> {
        let missing = self.missing_signers();
        if !missing.is_empty() {
            return Err(SignatureFault::Missing(missing));
        }
        Ok(self.into_partly_signed())
    }

    /// Returns the encoded transaction, with all-zero placeholders for missing signatures, and its body.
    pub(crate) fn into_partly_signed(self) -> (SignedTransaction, Body) {
        if self.uses_policies() {
            let authorizations = self.authorizations().cloned().collect();
            let (received, bytes) = ReceivedTransaction::encode_authorized(self.body, authorizations);
            let body = received.into_transaction().body;
            return (SignedTransaction { id: self.id, valid_until: body.valid_until, bytes: bytes.into() }, body);
        }
        let mut bytes = self.unsigned_bytes;
        let signatures_at = bytes.len().saturating_sub(self.body.signers.len() * SIGNATURE_BYTES);
        let (slots, _) = bytes.get_mut(signatures_at..).unwrap_or_default().as_chunks_mut::<SIGNATURE_BYTES>();
        for (slot, signer) in slots.iter_mut().zip(&self.body.signers) {
            if let Some(Authorization::FoundingKey(signature)) = self.signatures.get(signer) {
                slot.copy_from_slice(signature.as_bytes());
            }
        }
        let signed = SignedTransaction { id: self.id, valid_until: self.body.valid_until, bytes: bytes.into() };
        (signed, self.body)
    }
}

/// Binds transactions into an atomic group, so that they all commit or all fail. Submit them together and in this order
/// ([`crate::Client::submit_group`]). Later members may spend the outputs of earlier members ([`Prepared::outputs`]).
/// Sign them after this call, because the signatures cover the group and are invalid outside it.
///
/// # Errors
/// If the group is empty or too large, contains a transaction twice, or a member already belongs to a group.
pub fn group(members: Vec<Prepared>, limits: &Limits) -> Result<Vec<Prepared>, BuildFault> {
    if members.is_empty() || members.len() > limits.group_members_max {
        return Err(BuildFault::GroupSize { members: members.len(), members_max: limits.group_members_max });
    }
    let ids: Vec<TransactionId> = members.iter().map(Prepared::id).collect();
    let is_duplicate = |index: &usize| ids.iter().take(*index).any(|id| ids.get(*index) == Some(id));
    if let Some(member) = (0..ids.len()).find(is_duplicate) {
        return Err(BuildFault::MemberTwice { member });
    }
    if let Some(index) = members.iter().position(|member| member.body.atomic.is_some()) {
        return Err(BuildFault::GroupedTwice { member: index });
    }
    let group = AtomicGroupId::of(&ids);
    let bind = |member: Prepared| {
        let body = Body { atomic: Some(group), ..member.body };
        let identity = LedgerIdentity { cluster: body.cluster, group: body.group };
        // the group's identifier makes the body longer, so check the size again
        Prepared::validate_body(body, &identity, limits).map_err(BuildFault::from)
    };
    members.into_iter().map(bind).collect()
}

/// Returns the outputs that a transaction creates if it commits. Their log position is not known yet, and is set to 0.
#[must_use]
pub fn expected_outputs(id: &TransactionId, body: &Body) -> Vec<LiveOutput> {
    let to_output = |(index, (output, contract))| LiveOutput {
        id: output,
        origin: Origin { transaction: *id, index },
        place: Place { sequence: Sequence::default(), index },
        contract,
    };
    (0_u16..).zip(Effects::of(id, body).created).map(to_output).collect()
}

/// A transaction that is ready to be submitted. Resubmitting is safe, because the same bytes commit at most once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedTransaction {
    id: TransactionId,
    valid_until: LogTime,
    bytes: Bytes,
}

impl SignedTransaction {
    pub(crate) fn from_encoded((received, bytes): (ReceivedTransaction, Vec<u8>)) -> Self {
        Self { id: received.id(), valid_until: received.transaction().body.valid_until, bytes: bytes.into() }
    }

    /// Reads a transaction that was signed elsewhere.
    ///
    /// # Errors
    /// [`Rejection::Malformed`] where the bytes are not exactly one canonical transaction.
    pub fn decode(bytes: Bytes) -> Result<Self, Rejection> {
        let decoded_transaction = ReceivedTransaction::decode(&bytes).map_err(|_reason| Rejection::Malformed {})?;
        let valid_until = decoded_transaction.transaction().body.valid_until;
        Ok(Self { id: decoded_transaction.id(), valid_until, bytes })
    }

    /// The transaction's identifier.
    #[must_use]
    pub const fn id(&self) -> TransactionId {
        self.id
    }

    /// The transaction's expiry. It cannot commit at or after this log time.
    #[must_use]
    pub const fn valid_until(&self) -> LogTime {
        self.valid_until
    }

    /// Returns the canonical encoding of the signed transaction.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the token with which [`crate::Client::resolve`] determines this transaction's outcome. The transaction
    /// must not be part of an atomic group.
    #[must_use]
    pub fn unresolved(&self) -> Unresolved {
        Unresolved::from_transaction(self)
    }

    /// Returns the transaction's references, each with the party that chose it. After a crash, use them to identify
    /// which payments and trades a recovered transaction contains.
    #[must_use]
    pub fn references(&self) -> Vec<(Party, SettlementReference)> {
        let Ok(received) = ReceivedTransaction::decode(&self.bytes) else { return Vec::new() };
        let reference = |note| match note {
            Note::Reference { party, reference, .. } => Some((party, reference)),
            Note::Description(_) => None,
        };
        received.into_transaction().body.notes.into_iter().filter_map(reference).collect()
    }

    /// The ids of the terms that the transaction settles, in order. **Payments have no terms and are not listed:**
    /// identify them by [`Self::references`].
    #[must_use]
    pub fn settles(&self) -> Vec<TermsId> {
        let Ok(received) = ReceivedTransaction::decode(&self.bytes) else { return Vec::new() };
        match &received.transaction().body.intent {
            Intent::Movements(movements) => {
                let settlement_entries = movements.terms.iter().filter(|entry| entry.action == TermsAction::Settle);
                settlement_entries.map(|entry| entry.terms.id()).collect()
            }
            Intent::Command(Command::Settle { terms }) => vec![terms.id()],
            Intent::Command(Command::Transfer { .. }) => Vec::new(),
        }
    }

    /// The terms that the transaction proposes, in order.
    #[must_use]
    pub fn proposes(&self) -> Vec<Terms> {
        let decoded_transaction = ReceivedTransaction::decode(&self.bytes).map(ReceivedTransaction::into_transaction);
        let Ok(Transaction { body: Body { intent: Intent::Movements(movements), .. }, .. }) = decoded_transaction
        else {
            return Vec::new();
        };
        let proposal_entries = movements.terms.into_iter().filter(|entry| entry.action == TermsAction::Propose);
        proposal_entries.map(|entry| entry.terms).collect()
    }
}
