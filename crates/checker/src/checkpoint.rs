//! Prover checkpoints: serialised replay states, from which a replay can resume without the earlier history.
//!
//! A checkpoint that decodes successfully is complete, but not necessarily correct. Its source need not be trusted,
//! however: whenever a batch uses state from the checkpoint, that state appears in the batch's evidence. A verifier can
//! compare this evidence with the attestations of trusted provers.

mod stream;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::ClusterId;
use ledger::identifier::{canonical_bytes, tagged_hash};

use crate::frontier::Frontier;
use crate::replay::Replay;
use crate::state::{Snapshot, SnapshotFault};

pub use stream::{InMemoryCheckpoint, read, write_checkpoint};

const HASH_DOMAIN: &[u8; 16] = b"seriatim replay.";

/// The saved state of a replay at a batch boundary.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReplayCheckpoint {
    cluster: ClusterId,
    raft_group: u16,
    snapshot: Snapshot,
}

/// The reason why a prover checkpoint cannot be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyFault {
    /// The data is truncated, corrupt or not a checkpoint.
    #[error("the file is truncated, corrupt or not a prover checkpoint")]
    Damaged,
    /// The checkpoint was written by an incompatible version.
    #[error("the prover checkpoint cannot be read: {0}")]
    Unreadable(String),
    /// The file is a prover's local checkpoint, which cannot be loaded on its own because its older history is in a
    /// separate on-disk store.
    #[error(
        "the file contains only the in-memory part of a prover checkpoint: download a complete checkpoint from the \
         prover (GET /v1/replay-copy)"
    )]
    Partial,
    /// The checkpoint belongs to another ledger.
    #[error("the prover checkpoint belongs to ledger {0}")]
    OtherLedger(ClusterId),
    /// The checkpoint is internally inconsistent.
    #[error(transparent)]
    Contradictory(#[from] SnapshotFault),
}

impl ReplayCheckpoint {
    /// Takes a checkpoint of a replay. Returns `None` if the replay is in the middle of a batch or has archived part of
    /// its history.
    #[must_use]
    pub fn from_replay(replay: &Replay) -> Option<Self> {
        let (cluster, group) = replay.identity();
        replay.snapshot().map(|snapshot| Self { cluster, raft_group: group, snapshot })
    }

    /// Returns the last batch that the checkpoint includes.
    #[must_use]
    pub const fn batch(&self) -> u64 {
        self.snapshot.frontier.batch
    }

    /// Returns the frontier at which the checkpoint was taken.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        &self.snapshot.frontier
    }

    /// Encodes the checkpoint as a hash of the content, followed by the content.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let content = canonical_bytes(self);
        [tagged_hash(HASH_DOMAIN, &[&content]).as_slice(), &content].concat()
    }

    /// Decodes a checkpoint, loading all of it into memory.
    ///
    /// # Errors
    /// If the bytes are not what [`Self::to_bytes`] or [`write_checkpoint()`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CopyFault> {
        let mut facts = Vec::new();
        let read = stream::parse_checkpoint(bytes, |part| {
            facts.extend(part);
            Ok(())
        });
        let mut checkpoint = read.map_err(|fault| fault.downcast().unwrap_or(CopyFault::Damaged))?;
        if !facts.is_empty() {
            checkpoint.snapshot.add_history(facts);
        }
        Ok(checkpoint)
    }

    /// Verifies the checksum of the bytes that [`Self::to_bytes`] produced, and decodes the checkpoint.
    fn decode(bytes: &[u8]) -> Result<Self, CopyFault> {
        let (checksum, content) = bytes.split_first_chunk::<32>().ok_or(CopyFault::Damaged)?;
        if tagged_hash(HASH_DOMAIN, &[content]) != *checksum {
            return Err(CopyFault::Damaged);
        }
        borsh::from_slice(content).map_err(|fault| CopyFault::Unreadable(fault.to_string()))
    }

    /// Creates a replay from this checkpoint, which must belong to the ledger `cluster`. `seed` randomises the replay's
    /// hash maps, and should be unknown to clients.
    ///
    /// # Errors
    /// The checkpoint belongs to another ledger or is internally inconsistent.
    pub fn restore(&self, cluster: ClusterId, seed: u64) -> Result<Replay, CopyFault> {
        if self.cluster != cluster {
            return Err(CopyFault::OtherLedger(self.cluster));
        }
        Ok(Replay::from_snapshot(cluster, self.raft_group, &self.snapshot, seed)?)
    }
}
