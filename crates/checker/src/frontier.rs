//! Frontiers: the boundaries between chunks.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::digest::UnspentDigest;
use ledger::merkle::empty_root;
use ledger::{Hash, Head, LogTime, Sequence};

/// Whether a frontier is at the end of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Standing {
    /// The last batch is complete.
    BetweenBatches,
    /// The next batch has begun, and the rest of it follows at the same log time.
    InsideBatch,
}

/// The state of the ledger between two chunks, in a few bytes. A history is proved if every chunk is proved and begins at
/// the frontier where the one before it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Frontier {
    /// The last complete batch; 0 before the first.
    pub batch: u64,
    /// Whether this frontier is between two batches or in the middle of a batch.
    pub standing: Standing,
    /// The log position of the next transaction.
    pub next: Sequence,
    /// Root of the Merkle log of all earlier outcomes.
    pub log_root: Hash,
    /// The UTXO set digest. An attacker can make digests collide, so only the replay authenticates states.
    pub unspent: UnspentDigest,
    /// The highest invocation stamp so far, as a log position. A transaction whose response preceded this stamp must
    /// not appear later in the log.
    pub real_time: Sequence,
    /// Log time of the last chunk's batch.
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

    /// Whether a batch's head matches this frontier, which has to be the one after that batch.
    #[must_use]
    pub fn agrees_with(&self, head: &Head) -> bool {
        self.standing == Standing::BetweenBatches
            && (self.batch, self.next, self.log_root, self.unspent, self.log_time, self.epoch)
                == (head.batch, head.size, head.log_root, head.unspent, head.log_time, head.epoch)
    }
}
