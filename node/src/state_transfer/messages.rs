//! The state transfer messages, which use [`Method::Status`]. Older binaries treat them as ordinary probes, and respond
//! without the prefix.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::governance::SignedChange;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::{Signature, SignatureClaim, SigningKey, message};
use ledger::{ClusterId, Party};
use seams::{Address, Method, Transport};
use sequencer::NodeId;
use state::{ExportChunkList, StateHashes, StatePart};

use super::StateFetcher;
use crate::message_prefix::MessagePrefix;

pub(crate) const STATE_TRANSFER_PREFIX: MessagePrefix = MessagePrefix(b"\xffvouch\xff\x01");
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of bytes of a state chunk that one response carries.
pub(super) const CHUNK_PIECE_BYTES_MAX: usize = 4 << 20;
/// The request that asks whether a node's ledger has governors. It is sent without an envelope (identity header).
/// Otherwise a fake leader could give an empty node a false cluster identity, and the real members would refuse the
/// request.
pub const GOVERNANCE_QUERY_MESSAGE: &[u8] = b"\xffgoverned?\x01";

#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(crate) enum StateRequest {
    /// Requests the members' addresses, and the signed changes starting at `first_signed_change_number`.
    GetMembers {
        first_signed_change_number: u64,
    },
    /// Asks the leader to have all members export the same state, at log index `log_index_min` or later.
    ExportOnAllMembers {
        log_index_min: u64,
    },
    /// Asks the leader to export the state in the Raft snapshot that it tried to send.
    ExportOfferedSnapshot,
    GetSignedHashes {
        export_log_index: u64,
    },
    GetChunkList {
        export_log_index: u64,
        part: StatePart,
    },
    GetChunk {
        export_log_index: u64,
        part: StatePart,
        chunk_index: u64,
        offset: u64,
    },
    /// Asks any member to export its own state, at log index `log_index_min` or later. The ledger need not have
    /// governors.
    ExportCurrentState {
        log_index_min: u64,
    },
}

#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) enum StateResponse {
    /// The node's ledger, identified by this id, has governors.
    LedgerHasGovernors(ClusterId),
    Members {
        addresses: Vec<(NodeId, String)>,
        signed_changes: Vec<SignedChange>,
    },
    ExportReady {
        export_log_index: u64,
    },
    SignedHashes(SignedStateHashes),
    /// The node has not applied the requested log entry yet.
    EntryNotYetApplied,
    HashingInProgress,
    ChunkList(ExportChunkList),
    ChunkPiece(Vec<u8>),
    /// The node does not have the requested data.
    NotFound,
}

/// The hashes of a member's state after one log entry, signed by that member.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct SignedStateHashes {
    pub(super) hashes: StateHashes,
    pub(super) signer: Party,
    signature: Signature,
}

impl SignedStateHashes {
    pub(super) fn sign(subject: (ClusterId, NodeId, u64), hashes: StateHashes, key: &SigningKey) -> Self {
        Self { signature: key.sign(&signing_message(subject, &hashes)), signer: key.party(), hashes }
    }

    /// Whether the signature is valid for the given ledger, node and log index.
    pub(super) fn is_valid_for(&self, subject: (ClusterId, NodeId, u64)) -> bool {
        SignatureClaim {
            signer: self.signer,
            message: signing_message(subject, &self.hashes),
            signature: self.signature,
        }
        .holds()
    }
}

fn signing_message(subject: (ClusterId, NodeId, u64), hashes: &StateHashes) -> [u8; 48] {
    message(b"seriatim sign vo", &tagged_hash(b"seriatim voucher", &[&canonical_bytes(&(subject, hashes))]))
}

impl StateRequest {
    const fn timeout(self) -> Duration {
        match self {
            Self::GetMembers { .. } | Self::GetSignedHashes { .. } => crate::handshake::HANDSHAKE_TIMEOUT,
            // This timeout limits the delay caused by a lost call. An export that takes longer continues, and a later
            // call finds it.
            Self::ExportOnAllMembers { .. }
            | Self::ExportOfferedSnapshot
            | Self::ExportCurrentState { .. }
            | Self::GetChunkList { .. }
            | Self::GetChunk { .. } => TRANSFER_TIMEOUT,
        }
    }
}

impl StateFetcher {
    /// Sends a state transfer request. Returns `None` if the call fails or the response cannot be decoded.
    pub(super) async fn send_request(
        &self,
        node: NodeId,
        address: &Address,
        request: StateRequest,
    ) -> Option<StateResponse> {
        let call = self.peers.call_node(
            node,
            address,
            Method::Status,
            STATE_TRANSFER_PREFIX.encode(&request),
            request.timeout(),
        );
        STATE_TRANSFER_PREFIX.decode(&call.await.ok()?)
    }
}
