//! The error type for receipt, proof and attestation files that fail verification.

use ledger::TransactionId;

use crate::verification::proof::InvalidProof;

/// The reason why a file fails verification. The messages are escaped, so they are safe to print.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidFile {
    /// The file is corrupt, or is not of the expected kind.
    #[error("{0}")]
    Unreadable(String),
    /// A human-readable field differs from the signed data.
    #[error(
        "the file states that {member} is {claimed}, but the signed data has {signed}. The file was modified: \
         download it again"
    )]
    Contradiction {
        /// The path of the JSON field that contradicts the signed data.
        member: String,
        /// The field's value in the file.
        claimed: String,
        /// The value according to the signed data.
        signed: String,
    },
    /// The file contains no signed data that confirms a human-readable field.
    #[error("{member} cannot be checked: {why}")]
    Uncheckable {
        /// The path of the JSON field that cannot be checked.
        member: String,
        /// A description of the missing data, with a remedy.
        why: String,
    },
    /// A head in the file cannot be accepted with the trusted keys.
    #[error("{0}")]
    Untrusted(String),
    /// The proof of one transaction is invalid.
    #[error("{fault} (transaction {transaction})")]
    Transaction {
        /// The id of the transaction whose proof is invalid.
        transaction: TransactionId,
        /// The reason why the transaction's proof is invalid.
        fault: InvalidProof,
    },
    /// Too few trusted provers have proved a transaction's batch.
    #[error(
        "{found} of the named provers proved transaction {transaction}, but {required} are required. If the file \
         was created before the provers caught up, download it again"
    )]
    TooFewProvers {
        /// The transaction whose batch has too few attestations.
        transaction: TransactionId,
        /// The number of distinct trusted provers that proved the transaction's batch.
        found: usize,
        /// The number of provers that must prove the batch.
        required: usize,
    },
    /// The parts of the file are inconsistent with each other, so they do not form a proof.
    #[error("{0}")]
    Inconsistent(String),
}
