//! Defines [`Frontier`], a summary of the ledger's state at the boundary between two evidence chunks.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::digest::UnspentDigest;
use ledger::merkle::empty_root;
use ledger::{Hash, Head, LogTime, Sequence};

/// Whether a frontier is at the end of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Standing {
    /// The frontier is at the end of a complete batch.
    BetweenBatches,
    /// The frontier is in the middle of a batch. The batch's remaining chunks follow with the same log time.
    InsideBatch,
}

/// A compact summary of the ledger's state between two chunks. A history is proved if every chunk is proved, and each
/// chunk begins at the frontier where the previous chunk ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Frontier {
    /// The number of the last complete batch, or 0 if no batch is complete yet.
    pub batch: u64,
    /// Whether this frontier is between two batches or in the middle of a batch.
    pub standing: Standing,
    /// The log position of the next transaction.
    pub next: Sequence,
    /// Root of the Merkle log of all earlier outcomes.
    pub log_root: Hash,
    /// The digest of the UTXO set. The digest is not collision-resistant, so a state can be authenticated only by
    /// replaying the log.
    pub unspent: UnspentDigest,
    /// The highest stamp (logical submission time) of all transactions so far. A later transaction violates real-time
    /// order if its client received the response before this time.
    pub real_time: Sequence,
    /// The log time of the batch that contains the most recent chunk.
    pub log_time: LogTime,
    /// Epoch of the replicated configuration.
    pub epoch: u64,
}

impl Frontier {
    /// The frontier before the first batch of any ledger.
    #[must_use]
    pub fn genesis() -> Self {
        Self {
            batch: 0,
            standing: Standing::BetweenBatches,
            next: Sequence::default(),
            log_root: empty_root(),
            unspent: UnspentDigest::default(),
            real_time: Sequence::default(),
            log_time: LogTime::ZERO,
            epoch: 0,
        }
    }

    /// Returns whether this frontier is at the end of a batch and describes the same ledger state as `head`.
    #[must_use]
    pub fn agrees_with(&self, head: &Head) -> bool {
        self.standing == Standing::BetweenBatches
            && (self.batch, self.next, self.log_root, self.unspent, self.log_time, self.epoch)
                == (head.batch, head.size, head.log_root, head.unspent, head.log_time, head.epoch)
    }
}
