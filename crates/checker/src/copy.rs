//! Copies of a replay as bytes, from which it can continue without the earlier history.
//!
//! A copy that can be read is complete, but not necessarily true. Whatever a replay takes from a copy appears in the
//! evidence of the batches that use it. So a reader who compares that evidence with the attestations of trusted provers
//! need not trust the source of the copy.

mod stream;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::ClusterId;
use ledger::identifier::{canonical_bytes, tagged_hash};

use crate::frontier::Frontier;
use crate::replay::Replay;
use crate::state::{Snapshot, SnapshotFault};

pub use stream::{MemoryCopy, read, write};

const DOMAIN: &[u8; 16] = b"seriatim replay.";

/// A replay between two batches.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReplayCopy {
    cluster: ClusterId,
    group: u16,
    snapshot: Snapshot,
}

/// Why bytes are not a valid copy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyFault {
    /// The bytes are not what was written: cut off, damaged, or not a copy at all.
    #[error("the file is truncated, corrupt or not a prover checkpoint")]
    Damaged,
    /// Another version wrote the copy.
    #[error("the prover checkpoint cannot be read: {0}")]
    Unreadable(String),
    /// It is a prover's own file, which lacks the archived past.
    #[error(
        "the file contains only the in-memory part of a prover checkpoint: download a complete checkpoint from the \
         prover (GET /v1/replay-copy)"
    )]
    Partial,
    /// The copy is from another ledger.
    #[error("the prover checkpoint belongs to ledger {0}")]
    OtherLedger(ClusterId),
    /// Its parts contradict each other.
    #[error(transparent)]
    Contradictory(#[from] SnapshotFault),
}

impl ReplayCopy {
    /// A copy of a replay; `None` if it is inside a batch, or a part of it is archived.
    #[must_use]
    pub fn of(replay: &Replay) -> Option<Self> {
        let (cluster, group) = replay.identity();
        replay.snapshot().map(|snapshot| Self { cluster, group, snapshot })
    }

    /// The last batch that the copy includes.
    #[must_use]
    pub const fn batch(&self) -> u64 {
        self.snapshot.frontier.batch
    }

    /// The frontier that the copied replay had reached.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        &self.snapshot.frontier
    }

    /// The bytes of the copy: a hash of the content, then the content.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let content = canonical_bytes(self);
        [tagged_hash(DOMAIN, &[&content]).as_slice(), &content].concat()
    }

    /// Reads a copy from its bytes, all of it into memory.
    ///
    /// # Errors
    /// If the bytes are not what [`Self::to_bytes`] or [`write()`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CopyFault> {
        let mut facts = Vec::new();
        let read = stream::parse(bytes, |part| {
            facts.extend(part);
            Ok(())
        });
        let mut copy = read.map_err(|fault| fault.downcast().unwrap_or(CopyFault::Damaged))?;
        if !facts.is_empty() {
            copy.snapshot.extend(facts);
        }
        Ok(copy)
    }

    /// The inverse of [`Self::to_bytes`].
    fn decode(bytes: &[u8]) -> Result<Self, CopyFault> {
        let (check, content) = bytes.split_first_chunk::<32>().ok_or(CopyFault::Damaged)?;
        if tagged_hash(DOMAIN, &[content]) != *check {
            return Err(CopyFault::Damaged);
        }
        borsh::from_slice(content).map_err(|fault| CopyFault::Unreadable(fault.to_string()))
    }

    /// Restores the replay of this ledger. Authors of transactions should not know the seed.
    ///
    /// # Errors
    /// If the copy is from another ledger, or contradicts itself.
    pub fn replay(&self, cluster: ClusterId, seed: u64) -> Result<Replay, CopyFault> {
        if self.cluster != cluster {
            return Err(CopyFault::OtherLedger(self.cluster));
        }
        Ok(Replay::from_snapshot(cluster, self.group, &self.snapshot, seed)?)
    }
}
