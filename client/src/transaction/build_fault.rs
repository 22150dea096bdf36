//! Errors that occur when building a transaction or an atomic group.

use ledger::{AssetType, OutputId, Party, Quantity, Rejection, TermsId};

/// Why a transaction cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildFault {
    /// A party pays more than it contributes or receives, and the transaction references no grant that allows a
    /// negative position.
    #[error("406 Short: {party} needs {missing} more of {asset}")]
    Short {
        /// The party with insufficient funds.
        party: Party,
        /// The asset in which the funds are insufficient.
        asset: AssetType,
        /// The shortfall: the additional quantity that the party must contribute.
        missing: Quantity,
    },
    /// A sum does not fit in 128 bits.
    #[error("407 SumTooLarge: a sum of {0} does not fit a signed 128-bit integer")]
    Overflow(AssetType),
    /// An output is not of the kind (position, grant or allocation) that the operation requires.
    #[error("408 WrongKind: {output} is not {expected}")]
    WrongKind {
        /// The id of the output that has the wrong kind.
        output: OutputId,
        /// The kind of output that the operation requires.
        expected: &'static str,
    },
    /// The leg index is out of range for the terms.
    #[error("409 NoSuchLeg: {terms} have no leg {leg}")]
    NoSuchLeg {
        /// The id of the terms that do not have the requested leg.
        terms: TermsId,
        /// The requested leg index.
        leg: u16,
    },
    /// An atomic group is empty or has too many transactions.
    #[error("410 GroupSize: the group has {members} members, but must have 1 to {members_max}")]
    GroupSize {
        /// The number of transactions in the atomic group.
        members: usize,
        /// The maximum number of transactions in an atomic group.
        members_max: usize,
    },
    /// An atomic group contains the same transaction twice.
    #[error("411 MemberTwice: member {member} repeats an earlier member of the group")]
    MemberTwice {
        /// The index of the duplicate transaction in the group.
        member: usize,
    },
    /// A transaction already belongs to another atomic group.
    #[error("412 GroupedTwice: member {member} already belongs to a group")]
    GroupedTwice {
        /// The index of the transaction that already belongs to a group.
        member: usize,
    },
    /// The transaction breaks a rule. Any node would reject it for the same reason.
    #[error(transparent)]
    Rejected(#[from] RejectionError),
}

impl BuildFault {
    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::Short { .. } => 406,
            Self::Overflow(_) => 407,
            Self::WrongKind { .. } => 408,
            Self::NoSuchLeg { .. } => 409,
            Self::GroupSize { .. } => 410,
            Self::MemberTwice { .. } => 411,
            Self::GroupedTwice { .. } => 412,
            Self::Rejected(rejection) => rejection.0.code(),
        }
    }
}

/// A wrapper that implements [`std::error::Error`] for a [`Rejection`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RejectionError(pub Rejection);

impl From<Rejection> for BuildFault {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(RejectionError(rejection))
    }
}
