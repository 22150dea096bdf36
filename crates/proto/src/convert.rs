//! Conversions between the wire format and the ledger's types. A conversion fails, and names the field, if a field is
//! missing, has the wrong length, is not canonical or contradicts another field. Values are never guessed.

mod fields;
mod outputs;
mod outcomes;
mod reads;
mod events;
mod books;
mod holders;
mod references;
mod assets;
mod cluster;
mod proofs;
mod coverage;

pub use assets::{AssetStatus, UndescribedUse};
pub use books::{Balances, BatchChanges, LogPosition, REFERENCES_PER_LOOKUP_MAX};
pub use cluster::{Cluster, Member, limits, limits_to_wire};
pub use coverage::{batch_set_from_wire, batch_set_to_wire};
pub use events::{BatchEvents, asset, asset_to_wire, description, event_to_wire, party_reference_to_wire, reference};
pub use fields::{Identifier, decode_canonical, identifier, parse_field};
pub use holders::{HolderStatus, issuer_of_listed_asset};
pub use outcomes::{Answer, Decision, SubmissionResult, TransactionStatus, submission_transactions};
pub use outputs::{Consumed, Proposal, unspent_output_from_wire, unspent_output_to_wire};
pub use proofs::{ProofStatus, ProverStatus};
pub use reads::{Consistency, Holdings, Proposals, TermsStatus, Update, parties};

/// The error for a wire message that has an invalid field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {doubt}")]
pub struct ConversionFault {
    /// The name of the invalid field.
    pub field: &'static str,
    /// The reason why the field is invalid.
    pub doubt: Doubt,
}

/// The reason why a field is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// A required field is missing.
    #[error("missing")]
    Missing,
    /// The field has the wrong length.
    #[error("expected {expected} bytes, found {found}")]
    Length {
        /// The required length in bytes.
        expected: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// The field's bytes are not exactly one canonical encoding of the expected type.
    #[error("not canonical: {0}")]
    NotCanonical(String),
    /// The field holds a number that is too large.
    #[error("{0} is out of range")]
    OutOfRange(u64),
    /// The field is a list with too many elements.
    #[error("{count} elements exceed the limit of {count_max}")]
    TooMany {
        /// The actual number of elements.
        count: usize,
        /// The maximum number of elements.
        count_max: usize,
    },
    /// The field contradicts another field of the same message.
    #[error("contradicts {0}")]
    Contradicts(&'static str),
}

impl ConversionFault {
    pub(crate) const fn new(field: &'static str, doubt: Doubt) -> Self {
        Self { field, doubt }
    }

    pub(crate) const fn missing(field: &'static str) -> Self {
        Self::new(field, Doubt::Missing)
    }
}

/// A deprecated alias of [`ProverStatus`], for compatibility with release 0.1.0.
#[deprecated = "use `ProverStatus`"]
pub type Prover = ProverStatus;
