//! Receipts: proof that an outcome is in the ledger, which anyone can verify offline.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::head::SignedHead;
use crate::identifier::{ClusterId, Hash, Party};
use crate::merkle::verify_inclusion;
use crate::outcome::OutcomeRecord;

/// Proof of a transaction's outcome: the outcome record, its Merkle inclusion proof and a signed head.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Receipt {
    /// The outcome record whose inclusion in the Merkle log the receipt proves.
    pub record: OutcomeRecord,
    /// Sibling hashes from the leaf to the root (RFC 6962, section 2.1.1).
    pub inclusion: Vec<Hash>,
    /// The head, with at least one node's signature.
    pub head: SignedHead,
}

/// The reason why a receipt fails verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiptFault {
    /// The receipt is from another ledger.
    #[error("the receipt belongs to ledger {found}, not to {expected}")]
    OtherLedger {
        /// The receipt's ledger.
        found: ClusterId,
        /// The expected ledger.
        expected: ClusterId,
    },
    /// Too few of the trusted nodes signed the head.
    #[error("{found} of the {trusted} trusted nodes signed the head, but {required} are required")]
    TooFewSignatures {
        /// The number of distinct trusted nodes with a valid signature.
        found: usize,
        /// The number of trusted nodes.
        trusted: usize,
        /// The number of signatures required.
        required: usize,
    },
    /// The outcome is not in the log to which the head commits.
    #[error("the outcome is not in the log of that head: {0}")]
    NotIncluded(String),
}

impl Receipt {
    /// Verifies the receipt against the trusted ledger id and node keys. At least `required` of the `nodes` must have
    /// signed the head.
    ///
    /// # Errors
    /// Fails if the receipt is from another ledger, has too few trusted signatures, or has an invalid inclusion proof.
    pub fn verify(&self, cluster: &ClusterId, nodes: &[Party], required: usize) -> Result<(), ReceiptFault> {
        let head = &self.head.head;
        if head.cluster != *cluster {
            return Err(ReceiptFault::OtherLedger { found: head.cluster, expected: *cluster });
        }
        let found = self.head.signers_among(nodes);
        let required = required.max(1);
        if found < required {
            return Err(ReceiptFault::TooFewSignatures { found, trusted: nodes.len(), required });
        }
        let sequence = self.record.sequence.get();
        verify_inclusion(&self.record.leaf(), sequence, head.size.get(), &self.inclusion, &head.log_root)
            .map_err(|fault| ReceiptFault::NotIncluded(fault.to_string()))
    }
}
