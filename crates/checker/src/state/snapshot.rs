//! A serialisable snapshot of a replay's state.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::protocol::Protocol;
use ledger::{Contract, Hash, Origin, OutputId, Sequence, TermsId, TransactionId, merkle};

use crate::archive::Fact;
use crate::frontier::Frontier;
use crate::policies::ReplayedPolicies;
use crate::retention::ReplayedHistory;

/// A state from which a replay can start instead of genesis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The frontier at which the snapshot was taken.
    pub frontier: Frontier,
    /// The right edge of the Merkle tree of outcomes: the hashes needed to append outcomes after the snapshot.
    pub log: merkle::MerkleFrontier,
    /// The unspent outputs, each with the log position of the transaction that created it.
    pub live: Vec<(Origin, Contract, Sequence)>,
    /// Spent outputs, each with the transaction that consumed it. The list is complete if `whole` is set.
    pub spent: Vec<(Origin, OutputId, TransactionId)>,
    /// The sequenced transactions with their log positions. The list is complete if the `whole` field is true.
    /// Otherwise the caller must include at least all unexpired transactions, because only those could be sequenced
    /// again.
    pub sequenced: Vec<(TransactionId, Sequence)>,
    /// The log size, Merkle root and batch number at the end of each batch. If several batches ended at the same size,
    /// the last batch applies. The list is complete if `whole` is set.
    pub roots: Vec<(Sequence, Hash, u64)>,
    /// The extent of the history that the ledger retains at the snapshot's frontier.
    pub kept: ReplayedHistory,
    /// Whether the snapshot contains the complete retained history. This is not verified, so the caller must ensure it.
    pub whole: bool,
    /// The active protocol version at the snapshot's frontier.
    pub protocol: Protocol,
    /// The ids of the retained settled terms and committed notes, each with the transaction that used it. An entry is
    /// ignored unless its transaction is also in the `sequenced` field.
    pub settled: Vec<(TermsId, TransactionId)>,
    /// The signing policies of all parties. From protocol 11 they are required, even in a snapshot with incomplete
    /// history.
    pub policies: Option<ReplayedPolicies>,
}

impl Snapshot {
    pub(crate) fn add_history(&mut self, facts: Vec<Fact>) {
        for fact in facts {
            match fact {
                Fact::Sequenced(transaction, position) => self.sequenced.push((transaction, position)),
                Fact::Spent(origin, id, by, _) => self.spent.push((origin, id, by)),
                Fact::Settled(terms, by, position) => {
                    self.settled.push((terms, by));
                    self.sequenced.extend((position < self.kept.first()).then_some((by, position)));
                }
                Fact::Root(size, root, batch) => self.roots.push((size, root, batch)),
            }
        }
        self.settled.sort_unstable();
        // Sort by batch within each log size, so that the later of two batches with the same size takes precedence when
        // the snapshot is loaded.
        self.roots.sort_unstable_by_key(|(size, _, batch)| (*size, *batch));
    }
}

// Before protocol 11, unused trailing fields are omitted so that older binaries can decode the snapshot. From protocol
// 11, every field is written, so older binaries fail to decode the snapshot instead of ignoring its signing policies.
impl BorshSerialize for Snapshot {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self { frontier, log, live, spent, sequenced, roots, kept: retention, whole, protocol, settled, policies } =
            self;
        (frontier, log, live, spent, sequenced, roots, retention, whole).serialize(writer)?;
        write_protocol(protocol, writer)?;
        if *protocol < Protocol::POLICIES {
            write_settled_terms(settled, writer)
        } else {
            (settled, policies).serialize(writer)
        }
    }
}

impl BorshDeserialize for Snapshot {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let (frontier, log, live, spent, sequenced, roots, retention, whole) =
            BorshDeserialize::deserialize_reader(reader)?;
        let protocol = read_protocol(reader)?;
        let (settled, policies) = if protocol < Protocol::POLICIES {
            (read_settled_terms(reader)?, None)
        } else {
            BorshDeserialize::deserialize_reader(reader)?
        };
        Ok(Self { frontier, log, live, spent, sequenced, roots, kept: retention, whole, protocol, settled, policies })
    }
}

/// Writes the protocol version. Versions 1 to 3 are omitted, so that older binaries can still decode the snapshot. An
/// omitted version is read back as 1, because the checker treats those three versions alike.
fn write_protocol<W: Write>(protocol: &Protocol, writer: &mut W) -> io::Result<()> {
    if *protocol < Protocol::TERMS_SETTLE_ONCE { Ok(()) } else { protocol.serialize(writer) }
}

fn read_protocol<R: Read>(reader: &mut R) -> io::Result<Protocol> {
    let mut number = [0];
    if reader.read(&mut number)? == 0 {
        return Ok(Protocol::FIRST);
    }
    let [number] = number;
    Protocol::new(number)
        .filter(|protocol| *protocol >= Protocol::TERMS_SETTLE_ONCE)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a protocol version below 4 must be omitted"))
}

/// Writes the settled terms, omitting an empty list so that older binaries can read the bytes.
fn write_settled_terms<W: Write>(settled: &Vec<(TermsId, TransactionId)>, writer: &mut W) -> io::Result<()> {
    if settled.is_empty() { Ok(()) } else { settled.serialize(writer) }
}

fn read_settled_terms<R: Read>(reader: &mut R) -> io::Result<Vec<(TermsId, TransactionId)>> {
    let mut first_byte = [0];
    match reader.read(&mut first_byte)? {
        0 => Ok(Vec::new()),
        _ => Some(Vec::deserialize_reader(&mut first_byte.as_slice().chain(reader))?)
            .filter(|settled| !settled.is_empty())
            .ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, "an empty list of settled terms must be omitted")
            }),
    }
}

/// Why a replay cannot start from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotFault {
    /// The snapshot's Merkle tree does not match the root or the log size in its frontier.
    #[error("the log's right edge does not lead to the frontier's log root")]
    Log,
    /// The unspent outputs do not match the frontier's UTXO set digest.
    #[error("the live outputs do not sum to the frontier's digest")]
    Digest,
    /// An output is listed twice.
    #[error("an output is listed twice")]
    Repeated,
    /// The snapshot does not say which parties have signing policies.
    #[error("the snapshot omits the ledger's signing policies: start from a prover checkpoint or from the first batch")]
    PoliciesMissing,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_rejects_values_that_the_encoder_would_have_omitted() {
        let protocol = |mut bytes: &[u8]| read_protocol(&mut bytes).ok();
        assert_eq!(protocol(&[]), Some(Protocol::FIRST));
        assert_eq!([0, 1, 2, 3].map(|number| protocol(&[number])), [None; 4]);
        assert_eq!(protocol(&[4]), Some(Protocol::TERMS_SETTLE_ONCE));
        let settled = |mut bytes: &[u8]| read_settled_terms(&mut bytes).ok();
        assert_eq!((settled(&[]), settled(&[0; 4])), (Some(Vec::new()), None));
    }
}
