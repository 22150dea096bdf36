//! Transactions as clients write them, their canonical encoding and their identifiers.
//!
//! These types are plain data: anything that decodes is a [`Transaction`], valid or not. The types that prove that
//! the rules were checked are in [`crate::check`].

mod extension;
mod probe;

use std::io::{self, Read, Write};
use std::sync::OnceLock;

use borsh::de::EnumExt;
use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::identifier::{
    AtomicGroupId, ClusterId, Hash, OutputId, Party, TermsId, TransactionId, allocate_encoding_buffer,
    append_canonical_bytes, canonical_bytes, read_list, tagged_hash, tagged_hash_of_value,
};
use crate::note::Note;
use crate::quantity::{LogTime, Quantity, Sequence};
use crate::signature::{SigningKey, transaction_message};
use crate::terms::Terms;

use extension::PolicyExtension;

pub use crate::signature::{SIGNATURE_BYTES, Signature};
#[doc(hidden)]
pub use probe::time_probe;

/// The transaction and index that created an output. Together with the contract they determine the [`OutputId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Origin {
    /// The transaction that created the output.
    pub transaction: TransactionId,
    /// The output's zero-based index in the transaction that created it.
    pub index: u16,
}

impl Origin {
    /// The identifier of the output with this origin and content.
    #[must_use]
    pub fn output_id(&self, contract: &Contract) -> OutputId {
        output_id(&self.transaction, self.index, contract)
    }
}

/// The identifier of output `index` of `transaction` with this content.
#[must_use]
pub fn output_id(transaction: &TransactionId, index: u16, contract: &Contract) -> OutputId {
    let parts: [&[u8]; 2] = [transaction.as_bytes(), &index.to_le_bytes()];
    OutputId::from_bytes(tagged_hash_of_value(b"seriatim output.", &parts, contract))
}

/// The way in which a transaction spends an input, which determines who must sign and which rules apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Unlock {
    /// The owner of a position spends it, or the issuer revokes a grant.
    Owner,
    /// The allocation is spent to pay its leg, because the transaction settles its terms.
    Settle,
    /// The payer takes an allocation back.
    Withdraw,
    /// A party to the terms rejects them, which returns the allocation.
    Reject,
    /// The allocation has expired and is refunded. Anyone may submit this refund.
    Expire,
}

/// An output that a transaction consumes, with its whole content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Input {
    /// The transaction and output index that created the consumed output.
    pub origin: Origin,
    /// The output's content.
    pub contract: Contract,
    /// How the output is spent: by its owner, or by settlement, withdrawal, rejection or expiry.
    pub unlock: Unlock,
}

impl Input {
    /// The identifier of the consumed output.
    #[must_use]
    pub fn output_id(&self) -> OutputId {
        self.origin.output_id(&self.contract)
    }
}

/// A reference input: an output that must be unspent, and that the transaction reads without consuming.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Reference {
    /// The transaction and output index that created the referenced output.
    pub origin: Origin,
    /// The output's content.
    pub contract: Contract,
}

impl Reference {
    /// The identifier of the referenced output.
    #[must_use]
    pub fn output_id(&self) -> OutputId {
        self.origin.output_id(&self.contract)
    }
}

/// A change of an asset's supply, signed by its issuer. A positive quantity issues, a negative one redeems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct SupplyChange {
    /// The asset whose supply changes.
    pub asset: AssetType,
    /// The change in supply: positive to issue, negative to redeem, and never zero.
    pub quantity: Quantity,
}

/// The action that a transaction performs on a set of terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum TermsAction {
    /// Proposes the terms, and locks funds for them in new allocations.
    Propose,
    /// Settles the terms by paying all of their legs.
    Settle,
    /// Rejects the terms, which returns the allocations that are locked to them.
    Reject,
}

/// A set of terms in a transaction, with the action (propose, settle or reject) to perform on them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct TermsEntry {
    /// The transaction's action on the terms.
    pub action: TermsAction,
    /// The terms on which the action is performed.
    pub terms: Terms,
}

/// The content of a transaction that lists its inputs and outputs explicitly, unlike a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, BorshSerialize, BorshDeserialize)]
pub struct Movements {
    /// Outputs that are consumed.
    #[borsh(deserialize_with = "crate::identifier::read_list")]
    pub inputs: Vec<Input>,
    /// The reference inputs: outputs that must be unspent, and that the transaction reads without consuming.
    pub references: Vec<Reference>,
    /// The outputs that the transaction creates, in index order.
    #[borsh(deserialize_with = "crate::identifier::read_list")]
    pub outputs: Vec<Contract>,
    /// Supply issued and redeemed, in strictly ascending order of asset.
    pub supply: Vec<SupplyChange>,
    /// The terms that the transaction proposes, settles or rejects.
    #[borsh(deserialize_with = "crate::identifier::read_list")]
    pub terms: Vec<TermsEntry>,
}

/// A transaction whose inputs are chosen when it is applied. It never loses a race for an output, but its signers do
/// not know which of their positions it will use.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Command {
    /// Transfers an asset from one party to another. The ledger selects which of the payer's positions to spend.
    Transfer {
        /// The asset that is paid.
        asset: AssetType,
        /// The payer, who signs.
        from: Party,
        /// The party that is paid.
        to: Party,
        /// The amount to transfer, which must be positive.
        quantity: Quantity,
    },
    /// Settles terms by paying each leg directly from its payer's positions. Every payer must sign.
    Settle {
        /// The terms whose legs are all paid at once.
        terms: Terms,
    },
}

/// The operation that a transaction requests: explicit inputs and outputs, or a command.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Intent {
    /// Consumes and creates explicitly listed outputs.
    Movements(Movements),
    /// Pays from positions that the ledger selects when it applies the transaction.
    Command(Command),
}

impl Intent {
    /// Hashes every set of terms that the intent includes, in order.
    #[doc(hidden)]
    #[must_use]
    pub fn terms_ids(&self) -> Vec<TermsId> {
        match self {
            Self::Movements(movements) => movements.terms.iter().map(|entry| entry.terms.id()).collect(),
            Self::Command(Command::Settle { terms }) => vec![terms.id()],
            Self::Command(Command::Transfer { .. }) => Vec::new(),
        }
    }
}

/// The last head that the client saw. It is signed with the transaction, so that a ledger that forked or was rolled
/// back rejects the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct SeenHead {
    /// The head's number of transactions.
    pub size: Sequence,
    /// The head's log root.
    pub log_root: Hash,
}

/// The signed part of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Body {
    /// The ledger for which the transaction is meant.
    pub cluster: ClusterId,
    /// The ledger's Raft group, which is always 0.
    pub group: u16,
    /// At this log time and later the transaction is rejected. This bounds how long its outcome can be unknown.
    pub valid_until: LogTime,
    /// Distinguishes otherwise equal transactions.
    pub nonce: u64,
    /// The last head that the client saw, if any. A ledger whose history does not contain this head rejects the
    /// transaction.
    pub seen_head: Option<SeenHead>,
    /// The parties that sign, in strictly ascending order.
    pub signers: Vec<Party>,
    /// The attached references and asset descriptions. If the list is empty, the body is encoded as in protocol version
    /// 1.
    pub notes: Vec<Note>,
    /// The operation that the transaction requests: explicit inputs and outputs, or a command.
    pub intent: Intent,
    /// The atomic group to which the transaction belongs, if any. This field is signed but excluded from the
    /// transaction id, so that members can spend each other's outputs and the group id can be a hash of their ids.
    pub atomic: Option<AtomicGroupId>,
}

/// The tag byte that introduces a list of notes in an encoded transaction body. It appears where the variant tag of the
/// [`Intent`] would otherwise be.
const NOTES_TAG: u8 = 2;

impl BorshSerialize for Body {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self { cluster, group, valid_until, nonce, seen_head, signers, notes, intent, atomic } = self;
        (cluster, group, valid_until, nonce, seen_head, signers).serialize(writer)?;
        if !notes.is_empty() {
            (NOTES_TAG, notes).serialize(writer)?;
        }
        (intent, atomic).serialize(writer)
    }
}

impl BorshDeserialize for Body {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let (cluster, group, valid_until, nonce, seen_head, signers) = BorshDeserialize::deserialize_reader(reader)?;
        let mut tag = u8::deserialize_reader(reader)?;
        let mut notes = Vec::new();
        if tag == NOTES_TAG {
            notes = read_list(reader)?;
            if notes.is_empty() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an empty list of notes must be omitted"));
            }
            tag = u8::deserialize_reader(reader)?;
        }
        let intent = Intent::deserialize_variant(reader, tag)?;
        let atomic = Option::deserialize_reader(reader)?;
        Ok(Self { cluster, group, valid_until, nonce, seen_head, signers, notes, intent, atomic })
    }
}

impl Body {
    /// The identifier of the transaction with this body: a hash of all fields except the atomic group.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        let bytes = canonical_bytes(self);
        transaction_id(self.id_preimage(&bytes))
    }

    /// The message that the signers sign.
    #[must_use]
    pub fn signed_message(&self) -> [u8; 48] {
        transaction_message(&self.id(), self.atomic.as_ref())
    }

    /// Returns the bytes that are hashed to form the transaction id: the body's canonical encoding without its trailing
    /// atomic group field.
    fn id_preimage<'a>(&self, canonical: &'a [u8]) -> &'a [u8] {
        let group_bytes = if self.atomic.is_some() { 33 } else { 1 };
        canonical.get(..canonical.len().saturating_sub(group_bytes)).unwrap_or_default()
    }
}

impl SigningKey {
    /// Signs a transaction.
    #[must_use]
    pub fn sign_transaction(&self, body: &Body) -> Signature {
        self.sign(&body.signed_message())
    }
}

impl AtomicGroupId {
    /// The identifier of the group that consists of these transactions in this order.
    #[must_use]
    pub fn of(members: &[TransactionId]) -> Self {
        Self::from_bytes(tagged_hash(b"seriatim group..", &[&canonical_bytes(&members)]))
    }
}

fn transaction_id(body_bytes: &[u8]) -> TransactionId {
    TransactionId::from_bytes(tagged_hash(b"seriatim body...", &[body_bytes]))
}

/// A body and its signatures, one per signer and in the signers' order.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Transaction {
    /// The transaction's content, which the signatures cover.
    pub body: Body,
    /// The signatures over [`Body::signed_message`].
    pub signatures: Vec<Signature>,
}

impl Transaction {
    /// The transaction's identifier, which does not depend on the signatures.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.body.id()
    }

    /// Returns the transaction's canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        canonical_bytes(self)
    }
}

/// A decoded transaction with its computed id. It has not been validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedTransaction {
    transaction: Transaction,
    policy_extension: Option<PolicyExtension>,
    id: TransactionId,
    encoded_size_bytes: usize,
    terms_ids: CachedTermsIds,
}

/// The ids of a transaction's terms, once they have been computed. They follow from the body, so they do not affect
/// equality.
#[derive(Debug, Clone, Default, Eq)]
struct CachedTermsIds(OnceLock<Box<[TermsId]>>);

impl PartialEq for CachedTermsIds {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl ReceivedTransaction {
    fn new(transaction: Transaction, extension: Option<PolicyExtension>, id: TransactionId, bytes: &[u8]) -> Self {
        let terms_ids = CachedTermsIds::default();
        Self { transaction, policy_extension: extension, id, encoded_size_bytes: bytes.len(), terms_ids }
    }

    /// Encodes a locally built transaction. Returns it as a [`ReceivedTransaction`], together with its canonical bytes.
    #[must_use]
    pub fn encode(transaction: Transaction) -> (Self, Vec<u8>) {
        let mut bytes = allocate_encoding_buffer(&transaction);
        append_canonical_bytes(&mut bytes, &transaction.body);
        let id = transaction_id(transaction.body.id_preimage(&bytes));
        append_canonical_bytes(&mut bytes, &transaction.signatures);
        (Self::new(transaction, None, id, &bytes), bytes)
    }

    /// Decodes exactly one transaction from its canonical bytes.
    ///
    /// # Errors
    /// Fails unless the bytes are exactly the canonical encoding of one transaction.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut rest = bytes;
        let body = Body::deserialize(&mut rest)?;
        let body_length = bytes.len().saturating_sub(rest.len());
        // Hash the received bytes without re-encoding the body, because a body has only one valid encoding.
        let id = transaction_id(body.id_preimage(bytes.get(..body_length).unwrap_or_default()));
        let transaction = Transaction { body, signatures: Vec::deserialize(&mut rest)? };
        let trailing_bytes_error =
            || io::Error::new(io::ErrorKind::InvalidData, format!("{} bytes follow the transaction", rest.len()));
        let extension = (!rest.is_empty())
            .then(|| PolicyExtension::decode(rest, &transaction).ok_or_else(trailing_bytes_error))
            .transpose()?;
        let id = extension.as_ref().map_or(id, |extension| extension.transaction_id(id));
        Ok(Self::new(transaction, extension, id, bytes))
    }

    /// Returns the decoded transaction. Its signature list is empty if it [uses signing policies](Self::uses_policies),
    /// because those signatures are stored separately.
    #[must_use]
    pub const fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    /// Consumes `self` and returns the decoded transaction. See [`Self::transaction`].
    #[must_use]
    pub fn into_transaction(self) -> Transaction {
        self.transaction
    }

    /// The identifier, which was computed while decoding.
    #[must_use]
    pub const fn id(&self) -> TransactionId {
        self.id
    }

    /// The ids of the transaction's terms, in the order of the body. They are hashed at the first call.
    #[doc(hidden)]
    #[must_use]
    pub fn terms_ids(&self) -> &[TermsId] {
        self.terms_ids.0.get_or_init(|| self.transaction.body.intent.terms_ids().into())
    }

    /// Length of the encoding, in bytes.
    #[must_use]
    pub const fn encoded_bytes(&self) -> usize {
        self.encoded_size_bytes
    }
}

impl From<Transaction> for ReceivedTransaction {
    fn from(transaction: Transaction) -> Self {
        Self::encode(transaction).0
    }
}
