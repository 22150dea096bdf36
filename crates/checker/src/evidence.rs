//! Evidence: a ledger's claims about a range of consecutive transactions.
//!
//! All evidence is unverified, and any part of it may be wrong. A chunk belongs to one batch and never splits an atomic
//! group.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::entry::ConfigurationChange;
use ledger::identifier::{append_canonical_bytes, canonical_bytes, tagged_hash};
use ledger::policy::PolicyState;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AtomicGroupId, ClusterId, Contract, Hash, Head, LogTime, Origin, OutcomeRecord, OutputId, Party, RecordedOutcome,
    Sequence, TransactionId, merkle,
};

use crate::controls::GrantCounts;
use crate::frontier::Frontier;
use crate::hashing::{IdMap, NameHashing};

/// The status of an output at a given log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Fate {
    /// The output was never created.
    Absent,
    /// The output exists and is unspent.
    Live {
        /// The log position of the transaction that created the output.
        created_at: Sequence,
    },
    /// The output was consumed.
    Spent {
        /// The transaction that consumed the output.
        by: TransactionId,
    },
}

impl Fate {
    /// Returns whether the output exists and is unspent.
    #[must_use]
    pub const fn is_live(&self) -> bool {
        matches!(self, Self::Live { .. })
    }
}

/// An output that a chunk refers to, with its state before and after the chunk. The output need not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Touched {
    /// The output's identifier.
    pub id: OutputId,
    /// The transaction that creates the output, and the output's index in that transaction.
    pub origin: Origin,
    /// The output's content.
    pub contract: Contract,
    /// The output's state before the chunk.
    pub before: Fate,
    /// The output's state after the chunk.
    pub after: Fate,
}

/// The signing policies that a chunk's transactions read and write. Each authorisation and policy change specifies the
/// policy that it relies on, and is checked against this evidence.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicyEvidence {
    /// The value of the recovery clock (which measures key recovery delays) before the chunk, in milliseconds.
    pub clock_before_ms: u64,
    /// The policy states of every party that signs a transaction or changes its policy in the chunk. Signers without a
    /// policy are listed too.
    pub parties: BTreeMap<Party, TouchedPolicy>,
}

/// One party's signing policy before an evidence chunk, and after each policy change in that chunk.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct TouchedPolicy {
    /// The party's signing policy state before the chunk, or `None` if the party had no policy.
    pub before: Option<Box<PolicyState>>,
    /// The party's signing policy state after each of its policy changes in the chunk, in log order.
    pub written: Vec<PolicyState>,
}

impl TouchedPolicy {
    /// Returns the party's signing policy state at the end of the chunk, or `None` if the party has no policy.
    #[must_use]
    pub fn after(&self) -> Option<&PolicyState> {
        self.written.last().or(self.before.as_deref())
    }
}

/// One sequenced transaction in an evidence chunk, with the outcome and input states that the ledger reports for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The transaction's log position.
    pub sequence: Sequence,
    /// The transaction, decoded from the bytes in the log.
    pub received: ReceivedTransaction,
    /// The transaction's outcome as reported by the ledger, not yet verified.
    pub outcome: RecordedOutcome,
    /// The state that the transaction observed for each input, and then for each reference input. An element is `None`
    /// if the ledger reports no state.
    ///
    /// A command's inputs are the outputs that the ledger selected. In an atomic group, the states include the effects
    /// of earlier members, up to the member that failed.
    pub observations: Vec<Option<Fate>>,
    /// The log's Merkle root at the size given in the transaction's `seen_head`. `None` if the transaction has no
    /// `seen_head`, or no batch ended at that size.
    pub observed_root: Option<Hash>,
    /// The number of transactions that the gateway had applied when this transaction arrived.
    pub invoked: Sequence,
    /// The number of transactions that the gateway had applied when it responded to the client; `None` if unknown.
    pub responded: Option<Sequence>,
}

impl Entry {
    /// The transaction's identifier.
    #[must_use]
    pub const fn id(&self) -> TransactionId {
        self.received.id()
    }

    /// Builds the outcome record for this entry's transaction, using the batch's `log_time`.
    #[must_use]
    pub fn record(&self, log_time: LogTime) -> OutcomeRecord {
        OutcomeRecord {
            sequence: self.sequence,
            transaction: self.id(),
            stamp: self.invoked,
            log_time,
            outcome: self.outcome.clone(),
        }
    }

    /// Returns the Merkle leaf hash of this entry's outcome record.
    #[must_use]
    pub fn leaf(&self, log_time: LogTime) -> Hash {
        let mut bytes = Vec::with_capacity(RECORD_BUFFER_BYTES);
        append_canonical_bytes(&mut bytes, &self.record(log_time));
        merkle::leaf_hash(&bytes)
    }
}

/// The initial buffer capacity for encoding an outcome record, in bytes. Nearly every record fits without reallocation.
const RECORD_BUFFER_BYTES: usize = 192;
const TOUCHED_OUTPUT_BUFFER_BYTES: usize = 256;

/// The unit of evidence: consecutive transactions of one batch, with their reported outcomes and the ledger state
/// before and after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The ledger that the evidence is from.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The batch's number.
    pub batch: u64,
    /// The batch's log time.
    pub log_time: LogTime,
    /// The summary of the ledger's state (frontier) before the chunk's first transaction.
    pub before: Frontier,
    /// The right edge of the Merkle tree before the chunk: the hashes needed to append the chunk's outcomes and compute
    /// the new root.
    pub log: merkle::MerkleFrontier,
    /// The chunk's transactions, in log order.
    pub entries: Vec<Entry>,
    /// The full member list of each atomic group that could not commit because some of its members had already been
    /// sequenced.
    pub barred: Vec<Vec<TransactionId>>,
    /// Every output that the chunk's transactions consume, reference or create, in order of first appearance.
    pub touched: Vec<Touched>,
    /// The configuration change, if the batch is a configuration change rather than a bundle.
    pub change: Option<ConfigurationChange>,
    /// The summary of the ledger's state (frontier) after the chunk's last transaction.
    pub after: Frontier,
    /// The signing policies that the transactions read and write; `None` before protocol 11.
    pub policies: Option<PolicyEvidence>,
    /// The number of grants before the chunk of each flag that the transactions read or change. Empty before protocol
    /// 13.
    pub grant_counts: GrantCounts,
    /// The ledger head after the batch, or `None` unless this is the batch's last chunk.
    pub head: Option<Head>,
}

impl Chunk {
    /// Returns the hash that identifies a batch's evidence in attestations. `chunks` must be all chunks of the batch,
    /// in order.
    #[must_use]
    pub fn digest<'a>(chunks: impl IntoIterator<Item = &'a Self>) -> Hash {
        let parts: Vec<Hash> = chunks.into_iter().map(Self::hash).collect();
        Hash::from_bytes(tagged_hash(b"seriatim evidenc", &[&canonical_bytes(&parts)]))
    }

    fn hash(&self) -> Hash {
        let transactions: usize = self.entries.iter().map(|entry| entry.received.encoded_bytes()).sum();
        let outputs = self.touched.len().saturating_mul(TOUCHED_OUTPUT_BUFFER_BYTES);
        let mut bytes = Vec::with_capacity(transactions.saturating_add(outputs).saturating_mul(5) / 4);
        append_canonical_bytes(&mut bytes, self);
        Hash::from_bytes(tagged_hash(b"seriatim chunk..", &[&bytes]))
    }

    /// Splits the entries into atomic units, and returns their index ranges. A unit is a single transaction, or
    /// consecutive members of one atomic group.
    #[must_use]
    pub fn units(&self) -> Vec<std::ops::Range<usize>> {
        let mut units: Vec<std::ops::Range<usize>> = Vec::with_capacity(self.entries.len());
        let mut current_group: Option<AtomicGroupId> = None;
        for (index, entry) in self.entries.iter().enumerate() {
            let group = entry.received.transaction().body.atomic;
            let end = index.saturating_add(1);
            match units.last_mut() {
                Some(unit) if group.is_some() && group == current_group => unit.end = end,
                Some(_) | None => units.push(index..end),
            }
            current_group = group;
        }
        units
    }
}

/// An index of the outputs that a chunk consumes, references or creates. Outputs are looked up by origin and content,
/// which is how transactions identify their inputs.
#[derive(Debug)]
pub struct TouchedOutputIndex<'a> {
    outputs: &'a [Touched],
    indexes_by_origin: IdMap<Origin, usize>,
    /// The indexes of outputs that have the same origin as an output in `indexes_by_origin`, but different content. At
    /// most one output per origin can really exist.
    indexes_by_colliding_origin: IdMap<(Origin, &'a Contract), usize>,
    /// The index that follows the most recently found output. The next lookup tries this index first, because outputs
    /// are listed in the order in which transactions use them.
    next_index_hint: Cell<usize>,
}

impl<'a> TouchedOutputIndex<'a> {
    /// Builds an index of a chunk's touched outputs.
    ///
    /// # Errors
    /// If an output is listed twice. The error is the index of the duplicate.
    pub fn new(touched: &'a [Touched]) -> Result<Self, usize> {
        let mut by_origin = IdMap::with_capacity_and_hasher(touched.len(), NameHashing::default());
        let (mut origin_collisions, mut other_ids) = (IdMap::default(), IdMap::default());
        for (position, output) in touched.iter().enumerate() {
            let first_index = *by_origin.entry(output.origin).or_insert(position);
            if first_index == position {
                continue;
            }
            if touched
                .get(first_index)
                .is_some_and(|first_index| first_index.id == output.id || first_index.contract == output.contract)
                || origin_collisions.insert((output.origin, &output.contract), position).is_some()
                || other_ids.insert((output.origin, output.id), position).is_some()
            {
                return Err(position);
            }
        }
        Ok(Self {
            outputs: touched,
            indexes_by_origin: by_origin,
            indexes_by_colliding_origin: origin_collisions,
            next_index_hint: Cell::new(0),
        })
    }

    /// Returns the index of the touched output that has this origin and content, if any.
    #[must_use]
    pub fn find(&self, origin: &Origin, contract: &Contract) -> Option<usize> {
        let is_match = |position: &usize| {
            let output = self.outputs.get(*position);
            output.is_some_and(|output| output.origin == *origin && output.contract == *contract)
        };
        let next = self.next_index_hint.get();
        if is_match(&next) {
            self.next_index_hint.set(next.saturating_add(1));
            return Some(next);
        }
        let first_index = *self.indexes_by_origin.get(origin)?;
        Some(first_index)
            .filter(is_match)
            .or_else(|| self.indexes_by_colliding_origin.get(&(*origin, contract)).copied())
    }
}

/// The tag byte that precedes the policy evidence in an encoded chunk. A chunk without policy evidence omits the tag,
/// and continues with the `Option` tag (0 or 1) of its head. This preserves the encoding that older attestations
/// hashed.
const POLICY_EVIDENCE_TAG_BYTE: u8 = 2;
/// The tag byte that precedes a chunk's grant counts, which are likewise omitted if there are none.
const GRANT_COUNTS_TAG_BYTE: u8 = 3;

impl BorshSerialize for Chunk {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self {
            cluster,
            group,
            batch,
            log_time,
            before,
            log,
            entries,
            barred,
            touched,
            change,
            after,
            policies,
            grant_counts,
            head,
        } = self;
        (cluster, group, batch, log_time, before, log, entries, barred, touched, change, after).serialize(writer)?;
        if let Some(policies) = policies {
            (POLICY_EVIDENCE_TAG_BYTE, policies).serialize(writer)?;
        }
        if !grant_counts.is_empty() {
            (GRANT_COUNTS_TAG_BYTE, grant_counts).serialize(writer)?;
        }
        head.serialize(writer)
    }
}

impl BorshDeserialize for Chunk {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let (cluster, group, batch, log_time, before, log, entries, barred, touched, change, after) =
            BorshDeserialize::deserialize_reader(reader)?;
        let (mut policies, mut grant_counts, mut tag) = (None, GrantCounts::new(), u8::deserialize_reader(reader)?);
        if tag == POLICY_EVIDENCE_TAG_BYTE {
            (policies, tag) = (Some(PolicyEvidence::deserialize_reader(reader)?), u8::deserialize_reader(reader)?);
        }
        if tag == GRANT_COUNTS_TAG_BYTE {
            (grant_counts, tag) = BorshDeserialize::deserialize_reader(reader)?;
            if grant_counts.is_empty() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "empty grant counts must be omitted"));
            }
        }
        let head = Option::deserialize_reader(&mut [tag].as_slice().chain(reader))?;
        Ok(Self {
            cluster,
            group,
            batch,
            log_time,
            before,
            log,
            entries,
            barred,
            touched,
            change,
            after,
            policies,
            grant_counts,
            head,
        })
    }
}

// The encoding omits the transaction's id, which is recomputed from the transaction's bytes when the entry is decoded.
impl BorshSerialize for Entry {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        self.sequence.serialize(writer)?;
        // Write the transaction with a length prefix, which matches the encoding of a `Vec<u8>` without allocating a
        // vector.
        u32::try_from(self.received.encoded_bytes()).map_err(io::Error::other)?.serialize(writer)?;
        self.received.serialize(writer)?;
        self.outcome.serialize(writer)?;
        self.observations.serialize(writer)?;
        self.observed_root.serialize(writer)?;
        self.invoked.serialize(writer)?;
        self.responded.serialize(writer)
    }
}

impl BorshDeserialize for Entry {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        Ok(Self {
            sequence: Sequence::deserialize_reader(reader)?,
            received: ReceivedTransaction::decode(&Vec::<u8>::deserialize_reader(reader)?)?,
            outcome: RecordedOutcome::deserialize_reader(reader)?,
            observations: Vec::deserialize_reader(reader)?,
            observed_root: Option::deserialize_reader(reader)?,
            invoked: Sequence::deserialize_reader(reader)?,
            responded: Option::deserialize_reader(reader)?,
        })
    }
}
