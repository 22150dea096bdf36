//! Encodes the keys and values of the ledger's tables. These encodings are part of the disk format. Integers in keys
//! are big-endian, so that rows sort in numeric order.

use std::cmp::Ordering;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::view::{LiveOutput, Place};
use ledger::{AssetType, Contract, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};

/// The length of an [`OwnerKey`] without its output id: the holder, issuer, symbol and contract kind.
const OWNER_PREFIX_BYTES: usize = 32 + 32 + 16 + 1;
pub(super) type OwnerPrefix = [u8; OWNER_PREFIX_BYTES];
const OWNER_KEY_BYTES: usize = OWNER_PREFIX_BYTES + 32;
const _: () = assert!(ledger::asset::SYMBOL_BYTES_MAX == 16, "keys on disk have 16 bytes for the symbol");

/// A key of the `Owners` table, which indexes unspent outputs by holder, asset, contract kind and output id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OwnerKey([u8; OWNER_KEY_BYTES]);

/// Orders keys lexicographically. Holders nearly always differ in their first eight bytes, so those are compared first
/// as one integer, which avoids a function call.
impl Ord for OwnerKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let leading_u64 = |key: &Self| key.0.first_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes));
        leading_u64(self).cmp(&leading_u64(other)).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for OwnerKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The contract kind byte in an [`OwnerKey`] for a position with a positive quantity.
const KIND_POSITIVE_POSITION: u8 = 0;
const KIND_GRANT: u8 = 1;
const KIND_ALLOCATION: u8 = 2;
/// The contract kind of a position with a quantity of zero or less. A separate kind lets commands select positive
/// positions without scanning an unbounded number of debts.
const KIND_NON_POSITIVE_POSITION: u8 = 3;

impl OwnerKey {
    pub(super) fn from_output(output: &LiveOutput) -> Self {
        let kind = match output.contract {
            Contract::Position(held) if held.quantity.is_positive() => KIND_POSITIVE_POSITION,
            Contract::Position(_) => KIND_NON_POSITIVE_POSITION,
            Contract::Grant(_) => KIND_GRANT,
            Contract::Allocation(_) => KIND_ALLOCATION,
        };
        Self::new(&owner_prefix(&output.contract.holder(), &output.contract.asset(), kind), &output.id)
    }

    pub(super) fn new(prefix: &OwnerPrefix, output: &OutputId) -> Self {
        let mut bytes = [0; OWNER_KEY_BYTES];
        let (front, id) = bytes.split_at_mut(OWNER_PREFIX_BYTES);
        front.copy_from_slice(prefix);
        id.copy_from_slice(output.as_bytes());
        Self(bytes)
    }

    /// The holder of the output.
    pub(super) fn holder(&self) -> Party {
        Party::from_bytes(*self.0.first_chunk().expect("the key begins with it"))
    }

    /// Returns the key without its trailing output id.
    pub(super) fn prefix(&self) -> &OwnerPrefix {
        self.0.first_chunk().expect("the key begins with it")
    }

    /// Whether the output is an allocation.
    pub(super) const fn is_allocation(&self) -> bool {
        self.0[OWNER_PREFIX_BYTES - 1] == KIND_ALLOCATION
    }

    pub(super) const fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The smallest key that starts with `prefix`.
    pub(super) fn lower_bound(prefix: &[u8]) -> Self {
        let mut bytes = [0; OWNER_KEY_BYTES];
        bytes.iter_mut().zip(prefix).for_each(|(slot, byte)| *slot = *byte);
        Self(bytes)
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(bytes.try_into().ok()?))
    }

    pub(super) fn output_id(&self) -> OutputId {
        let id = self.0.last_chunk::<32>().expect("the key ends with the output's id");
        OutputId::from_bytes(*id)
    }
}

fn owner_prefix(holder: &Party, asset: &AssetType, kind: u8) -> OwnerPrefix {
    let mut bytes = [kind; OWNER_PREFIX_BYTES];
    let (parties, rest) = bytes.split_at_mut(64);
    let (holders, issuers) = parties.split_at_mut(32);
    let (symbols, _kind) = rest.split_at_mut(16);
    holders.copy_from_slice(holder.as_bytes());
    issuers.copy_from_slice(asset.issuer.as_bytes());
    symbols.copy_from_slice(asset.symbol.padded());
    bytes
}

/// Key prefix of an owner's positive positions in one asset.
pub(super) fn positions_prefix(owner: &Party, asset: &AssetType) -> OwnerPrefix {
    owner_prefix(owner, asset, KIND_POSITIVE_POSITION)
}

/// The stored form of an unspent output: a value of the `Live` table.
#[derive(BorshSerialize, BorshDeserialize)]
struct UnspentRow {
    origin: Origin,
    creation_log_position: u64,
    contract: Contract,
}

pub(super) fn append_unspent_row(value: &mut Vec<u8>, output: &LiveOutput) {
    let row = UnspentRow {
        origin: output.origin,
        creation_log_position: output.place.sequence.get(),
        contract: output.contract,
    };
    ledger::identifier::append_canonical_bytes(value, &row);
}

pub(super) fn decode_unspent_row(id: OutputId, value: &[u8]) -> Option<LiveOutput> {
    let row = UnspentRow::try_from_slice(value).ok()?;
    let position = Place { sequence: Sequence::new(row.creation_log_position), index: row.origin.index };
    Some(LiveOutput { id, origin: row.origin, place: position, contract: row.contract })
}

/// A key of the `Spent` table, which records the transaction that spent each output.
///
/// The key has three parts: the creating transaction's log position, the output index divided by 256, and the spending
/// transaction's log position. Finding an output's spender therefore reads at most 256 rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpentKey {
    creator_log_position: Sequence,
    output_index_high_byte: u8,
    spender_log_position: Sequence,
}

const SPENT_PREFIX_BYTES: usize = 8 + 1;

impl SpentKey {
    /// Creates the `Spent` table key for output `index`. `creator` and `spender` are the log positions of the
    /// transactions that created and spent the output. Each block of 256 consecutive indexes shares one key.
    pub(super) const fn new(creator: Sequence, index: u16, spender: Sequence) -> Self {
        let [group, _] = index.to_be_bytes();
        Self { creator_log_position: creator, output_index_high_byte: group, spender_log_position: spender }
    }

    /// Returns the lowest key for outputs of the transaction at `creator`. The keys of later transactions sort after
    /// it.
    pub(super) const fn first_for_creator(creator: Sequence) -> Self {
        Self::new(creator, 0, Sequence::new(0))
    }

    /// Returns the key without the spender. All rows for the same creating transaction and group of 256 outputs share
    /// this prefix.
    pub(super) fn prefix(&self) -> [u8; SPENT_PREFIX_BYTES] {
        let mut bytes = [self.output_index_high_byte; SPENT_PREFIX_BYTES];
        let (creator, _group) = bytes.split_at_mut(8);
        creator.copy_from_slice(&self.creator_log_position.get().to_be_bytes());
        bytes
    }

    pub(super) fn encode(&self) -> [u8; SPENT_PREFIX_BYTES + 8] {
        let mut bytes = [0; SPENT_PREFIX_BYTES + 8];
        let (prefix, spender) = bytes.split_at_mut(SPENT_PREFIX_BYTES);
        prefix.copy_from_slice(&self.prefix());
        spender.copy_from_slice(&self.spender_log_position.get().to_be_bytes());
        bytes
    }
}

/// Identifies a consumed output within a row of the `Spent` table by its index and a prefix of its id. The prefix
/// distinguishes it from forged outputs with the same origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SpentOutputRef {
    pub(super) output_index: u16,
    id_prefix: [u8; 8],
}

const SPENT_OUTPUT_REF_BYTES: usize = 2 + 8;

impl SpentOutputRef {
    pub(super) fn new(index: u16, id: &OutputId) -> Self {
        Self { output_index: index, id_prefix: *id.as_bytes().first_chunk().expect("an id has 32 bytes") }
    }

    fn encode(self) -> [u8; SPENT_OUTPUT_REF_BYTES] {
        let mut bytes = [0; SPENT_OUTPUT_REF_BYTES];
        let (index, id) = bytes.split_at_mut(2);
        index.copy_from_slice(&self.output_index.to_be_bytes());
        id.copy_from_slice(&self.id_prefix);
        bytes
    }
}

/// Appends a value of the `Spent` table: the spending transaction's id, followed by the outputs that it consumed.
pub(super) fn append_spent_row(
    value: &mut Vec<u8>,
    spender: &TransactionId,
    outputs: impl Iterator<Item = SpentOutputRef>,
) {
    value.extend_from_slice(spender.as_bytes());
    outputs.for_each(|output| value.extend_from_slice(&output.encode()));
}

/// Decodes a value of the `Spent` table. Returns the spending transaction, and whether it consumed `output`.
pub(super) fn decode_spent_row(value: &[u8], output: SpentOutputRef) -> Option<(TransactionId, bool)> {
    let (spender, rest) = value.split_first_chunk::<32>()?;
    let (outputs, left_over) = rest.as_chunks::<SPENT_OUTPUT_REF_BYTES>();
    left_over.is_empty().then(|| (TransactionId::from_bytes(*spender), outputs.contains(&output.encode())))
}

/// Returns the key under which the `Transactions` table records the settlement of `terms`. The key is the terms id,
/// which never collides with a transaction id.
pub(super) const fn settlement_row_key(terms: &TermsId) -> TransactionId {
    TransactionId::from_bytes(*terms.as_bytes())
}

/// Appends a value of the `Transactions` table: log position, batch number and outcome. Storing the outcome lets a node
/// respond to a resubmitted transaction without reading the batch.
pub(super) fn append_transaction_row(value: &mut Vec<u8>, sequence: Sequence, batch: u64, outcome: &RecordedOutcome) {
    value.extend_from_slice(&encode_transaction_location(sequence, batch));
    ledger::identifier::append_canonical_bytes(value, outcome);
}

pub(super) const TRANSACTION_LOCATION_BYTES: usize = 16;

/// Encodes the log position and batch number that start a value of the `Transactions` table.
pub(super) fn encode_transaction_location(sequence: Sequence, batch: u64) -> [u8; TRANSACTION_LOCATION_BYTES] {
    encode_u64_pair(sequence.get(), batch)
}

pub(super) fn read_transaction_location(value: &[u8]) -> Option<(Sequence, u64)> {
    decode_log_position_and_batch(value.first_chunk::<16>()?)
}

pub(super) fn read_outcome(value: &[u8]) -> Option<RecordedOutcome> {
    let (_location, outcome) = value.split_first_chunk::<16>()?;
    RecordedOutcome::try_from_slice(outcome).ok()
}

/// Encodes a key of the `Heads` table: the log size after a batch, followed by the batch number.
pub(super) fn head_key(size: Sequence, batch: u64) -> [u8; 16] {
    encode_u64_pair(size.get(), batch)
}

pub(super) fn read_head_key(key: &[u8]) -> Option<(Sequence, u64)> {
    decode_log_position_and_batch(key)
}

fn encode_u64_pair(first: u64, second: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    let (front, back) = bytes.split_at_mut(8);
    front.copy_from_slice(&first.to_be_bytes());
    back.copy_from_slice(&second.to_be_bytes());
    bytes
}

fn decode_log_position_and_batch(bytes: &[u8]) -> Option<(Sequence, u64)> {
    let (sequence, batch) = bytes.split_first_chunk::<8>()?;
    Some((Sequence::new(u64::from_be_bytes(*sequence)), u64::from_be_bytes(batch.try_into().ok()?)))
}

/// Returns the key under which the `Transactions` table records the last refund of `terms`.
///
/// The key is longer than a transaction id, so no transaction can look it up. Refund rows therefore cannot affect
/// outcomes, which matters because older replicas do not write them.
pub(super) fn refund_key(terms: &TermsId) -> Vec<u8> {
    [terms.as_bytes().as_slice(), b"r"].concat()
}

pub(super) const fn is_refund_key(key: &[u8]) -> bool {
    key.len() > size_of::<TermsId>()
}
