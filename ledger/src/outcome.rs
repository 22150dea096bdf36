//! Outcomes: the final result of each sequenced transaction.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::{Hash, OutputId, TransactionId, canonical_bytes};
use crate::merkle::leaf_hash;
use crate::quantity::{LogTime, Sequence};
use crate::rejection::Rejection;

/// The final result of a sequenced transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum RecordedOutcome {
    /// The transaction took effect.
    Committed {
        /// The inputs that the ledger selected for a command. Empty for a transaction that lists its inputs explicitly.
        chosen: Vec<OutputId>,
    },
    /// The transaction was permanently rejected, and had no effect.
    Rejected(Rejection),
}

impl RecordedOutcome {
    /// Whether the transaction took effect.
    #[must_use]
    pub const fn is_committed(&self) -> bool {
        matches!(self, Self::Committed { .. })
    }
}

/// The record of one transaction's outcome, which is a leaf of the Merkle log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct OutcomeRecord {
    /// The transaction's log position, which is also the leaf's index.
    pub sequence: Sequence,
    /// The transaction's identifier.
    pub transaction: TransactionId,
    /// The number of transactions that the gateway had applied when this transaction arrived.
    pub stamp: Sequence,
    /// The log time of the transaction's batch.
    pub log_time: LogTime,
    /// Whether the transaction committed, or why it was rejected.
    pub outcome: RecordedOutcome,
}

impl OutcomeRecord {
    /// This record's hash as a leaf of the Merkle log.
    #[must_use]
    pub fn leaf(&self) -> Hash {
        leaf_hash(&canonical_bytes(self))
    }
}

// Re-export `RecordedOutcome` under its name from release 0.1.0. A deprecated type alias would not work, because enum
// variants cannot be imported through an alias.
#[doc(hidden)]
pub use RecordedOutcome as Outcome;
