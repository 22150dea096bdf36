//! Why a file proves nothing.

use ledger::TransactionId;

use crate::verification::proof::InvalidProof;

/// Why a file is refused. The texts are safe to print.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidFile {
    /// It is not of the expected kind, or it is damaged.
    #[error("{0}")]
    Unreadable(String),
    /// A readable part differs from what is signed.
    #[error(
        "the file states that {member} is {claimed}, but the signed data has {signed}. The file was modified: \
         download it again"
    )]
    Contradiction {
        /// The path of the member of JSON.
        member: String,
        /// Its value in the file.
        claimed: String,
        /// The true value.
        signed: String,
    },
    /// Nothing in the file vouches for a readable part.
    #[error("{member} cannot be checked: {why}")]
    Uncheckable {
        /// The path of the member of JSON.
        member: String,
        /// What is missing, and what to do.
        why: String,
    },
    /// The trusted keys do not count for a head in the file.
    #[error("{0}")]
    Untrusted(String),
    /// The proof of one transaction does not hold.
    #[error("{fault} (transaction {transaction})")]
    Transaction {
        /// The transaction that the receipt names.
        transaction: TransactionId,
        /// What does not hold.
        fault: InvalidProof,
    },
    /// Too few trusted provers have proved a transaction's batch.
    #[error(
        "{found} of the named provers proved transaction {transaction}, but {required} are required. If the file \
         was created before the provers caught up, download it again"
    )]
    TooFewProvers {
        /// The transaction.
        transaction: TransactionId,
        /// The different trusted provers that proved its batch.
        found: usize,
        /// How many have to.
        required: usize,
    },
    /// Its parts hold or not, but they do not make a proof together.
    #[error("{0}")]
    Inconsistent(String),
}
