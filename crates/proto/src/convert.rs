//! Conversions between the wire format and the ledger's types. A field that is missing, has the wrong length, is not
//! canonical, or contradicts another one is refused, with its name. Nothing is guessed.

mod fields;
mod outputs;
mod outcomes;
mod reads;
mod events;
mod books;
mod references;
mod assets;
mod cluster;
mod proofs;
mod coverage;

pub use assets::{AssetStatus, UndescribedUse};
pub use books::{Balances, BatchChanges, LogPosition, REFERENCES_MAX};
pub use cluster::{Cluster, Member, limits, limits_to_wire};
pub use coverage::{batch_ranges, batch_set};
pub use events::{BatchEvents, asset, asset_to_wire, description, event_to_wire, reference, reference_to_wire};
pub use fields::{Identifier, canonical, identifier, parsed};
pub use outcomes::{Answer, Decision, SubmissionResult, TransactionStatus, members};
pub use outputs::{Consumed, Proposal, live_output, live_output_to_wire};
pub use proofs::{ProofStatus, ProverStatus};
pub use reads::{Consistency, Holdings, Proposals, TermsStatus, Update, parties};

/// Why a message is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {doubt}")]
pub struct ConversionFault {
    /// The field, by its name in the message.
    pub field: &'static str,
    /// The reason why it is invalid.
    pub doubt: Doubt,
}

/// The reason why a field is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// It is required, but missing.
    #[error("missing")]
    Missing,
    /// It has the wrong length.
    #[error("expected {expected} bytes, found {found}")]
    Length {
        /// The required length in bytes.
        expected: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// Its bytes are not exactly one canonical encoding of the expected value.
    #[error("not canonical: {0}")]
    NotCanonical(String),
    /// It is a number that is too large.
    #[error("{0} is out of range")]
    OutOfRange(u64),
    /// It is a list that is too long.
    #[error("{count} elements exceed the limit of {count_max}")]
    TooMany {
        /// The actual number of elements.
        count: usize,
        /// The largest number allowed.
        count_max: usize,
    },
    /// It contradicts another field of the same message.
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

/// The name of [`ProverStatus`] in release 0.1.0.
#[deprecated = "use `ProverStatus`"]
pub type Prover = ProverStatus;
