//! What nodes ask each other about states, under [`Method::Status`]. Older programs answer as to any probe, without the mark.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::governance::SignedChange;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::{Signature, SignatureClaim, SigningKey, message};
use ledger::{ClusterId, Party};
use seams::{Address, Method, Transport};
use sequencer::NodeId;
use state::{ChunkList, StateHashes, StatePart};

use super::Fetcher;
use crate::marked::Mark;

pub(crate) const MARK: Mark = Mark(b"\xffvouch\xff\x01");
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Most bytes of a chunk in one answer.
pub(super) const PIECE_BYTES: usize = 4 << 20;
/// Asks whether a node's state has governors. It has no envelope: a false leader could spoil that of an empty node.
pub const GOVERNED_QUESTION: &[u8] = b"\xffgoverned?\x01";

#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(crate) enum VouchRequest {
    /// The members, and the signed changes from this number on.
    Members {
        first_change: u64,
    },
    /// To the leader: a copy that all members make, from this entry on.
    CommonCopy {
        index_min: u64,
    },
    /// To the leader: a copy of the snapshot that it offers.
    OwnCopy,
    Voucher {
        index: u64,
    },
    Chunks {
        index: u64,
        part: StatePart,
    },
    Chunk {
        index: u64,
        part: StatePart,
        number: u64,
        offset: u64,
    },
    /// To any member, also without governors: a copy of its own state, from this entry on.
    CurrentCopy {
        index_min: u64,
    },
}

#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) enum VouchAnswer {
    /// The ledger that the node's state has governors of.
    Governed(ClusterId),
    Members {
        addresses: Vec<(NodeId, String)>,
        changes: Vec<SignedChange>,
    },
    Copy {
        index: u64,
    },
    Voucher(Voucher),
    /// The node has not applied that entry yet.
    Behind,
    Hashing,
    Chunks(ChunkList),
    Piece(Vec<u8>),
    /// The node has no such thing.
    Absent,
}

/// A member's signed word on its state after one entry.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct Voucher {
    pub(super) hashes: StateHashes,
    pub(super) key: Party,
    signature: Signature,
}

impl Voucher {
    pub(super) fn sign(subject: (ClusterId, NodeId, u64), hashes: StateHashes, key: &SigningKey) -> Self {
        Self { signature: key.sign(&statement(subject, &hashes)), key: key.party(), hashes }
    }

    /// Whether its key has signed it for this ledger, node and entry.
    pub(super) fn holds(&self, subject: (ClusterId, NodeId, u64)) -> bool {
        SignatureClaim { signer: self.key, message: statement(subject, &self.hashes), signature: self.signature }
            .holds()
    }
}

fn statement(subject: (ClusterId, NodeId, u64), hashes: &StateHashes) -> [u8; 48] {
    message(b"seriatim sign vo", &tagged_hash(b"seriatim voucher", &[&canonical_bytes(&(subject, hashes))]))
}

impl VouchRequest {
    const fn timeout(self) -> Duration {
        match self {
            Self::Members { .. } | Self::Voucher { .. } => crate::greeting::GREETING_TIMEOUT,
            // a lost call holds the node up for this long; a copy that takes longer goes on, and the next call finds it
            Self::CommonCopy { .. }
            | Self::OwnCopy
            | Self::CurrentCopy { .. }
            | Self::Chunks { .. }
            | Self::Chunk { .. } => TRANSFER_TIMEOUT,
        }
    }
}

impl Fetcher {
    /// `None` without an answer that can be read.
    pub(super) async fn ask(&self, node: NodeId, at: &Address, request: VouchRequest) -> Option<VouchAnswer> {
        let call = self.peers.call_node(node, at, Method::Status, MARK.encode(&request), request.timeout());
        MARK.decode(&call.await.ok()?)
    }
}
