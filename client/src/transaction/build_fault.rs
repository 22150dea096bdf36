//! The errors of building a transaction or a group.

use ledger::{AssetType, OutputId, Party, Quantity, Rejection, TermsId};

/// Why a transaction cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildFault {
    /// A party pays more than it put in or received, and no grant for it is referenced.
    #[error("406 Short: {party} needs {missing} more of {asset}")]
    Short {
        /// The party that lacks funds.
        party: Party,
        /// The asset of which it has too little.
        asset: AssetType,
        /// How much more it would have to put in.
        missing: Quantity,
    },
    /// A sum does not fit in 128 bits.
    #[error("407 SumTooLarge: a sum of {0} does not fit a signed 128-bit integer")]
    Overflow(AssetType),
    /// An output is of another kind than this operation needs.
    #[error("408 WrongKind: {output} is not {expected}")]
    WrongKind {
        /// The output that cannot be used in this way.
        output: OutputId,
        /// The kind that is needed.
        expected: &'static str,
    },
    /// The terms have no such leg.
    #[error("409 NoSuchLeg: {terms} have no leg {leg}")]
    NoSuchLeg {
        /// The terms that lack the leg.
        terms: TermsId,
        /// The index that was asked for.
        leg: u16,
    },
    /// A group is empty or too large.
    #[error("410 GroupSize: the group has {members} members, but must have 1 to {members_max}")]
    GroupSize {
        /// The number of its members.
        members: usize,
        /// The largest number allowed.
        members_max: usize,
    },
    /// A group contains the same transaction twice.
    #[error("411 MemberTwice: member {member} repeats an earlier member of the group")]
    MemberTwice {
        /// The position of the repeated member.
        member: usize,
    },
    /// A member already belongs to another group.
    #[error("412 GroupedTwice: member {member} already belongs to a group")]
    GroupedTwice {
        /// The position of the member.
        member: usize,
    },
    /// The transaction breaks a rule. Any node would reject it for the same reason.
    #[error(transparent)]
    Rejected(#[from] RejectionError),
}

impl BuildFault {
    /// The number of the problem, which never changes. `seriatim explain` and docs/reference/errors.md describe it.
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

/// A [`Rejection`] as an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RejectionError(pub Rejection);

impl From<Rejection> for BuildFault {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(RejectionError(rejection))
    }
}
