//! The errors of accounts and strategies. They are in this layer because swaps and the client return them too.

use ledger::{Party, Quantity, Rejection};
use proto::problem::explain;
use proto::{Problem, ProblemKind};

use crate::transaction::build_fault::BuildFault;
use crate::transaction::outcome::Unresolved;
use crate::transaction::prepared::SignatureFault;

/// Why no positions were selected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// The owner does not have that much, even including the funds locked in its own open proposals.
    #[error("400 Insufficient: {wanted} wanted, {free} free, {claimed} claimed")]
    Insufficient {
        /// The quantity that was asked for.
        wanted: Quantity,
        /// The free quantity.
        free: Quantity,
        /// The claimed quantity.
        claimed: Quantity,
    },
    /// The owner has it, but open transactions use it or its own proposals lock it. Try again once they have ended.
    #[error("401 Locked: {wanted} wanted, {free} free, {claimed} claimed, {allocated} in open proposals")]
    Locked {
        /// The quantity that was asked for.
        wanted: Quantity,
        /// The free quantity.
        free: Quantity,
        /// The claimed quantity.
        claimed: Quantity,
        /// The quantity that is locked to settlement terms.
        allocated: Quantity,
    },
    /// The owner has it, but in positions that are too many or too large for one transaction. See
    /// [`crate::Wallet::prepare_merge`].
    #[error("402 Fragmented: {wanted} wanted, the largest {inputs_max} positions hold less")]
    Fragmented {
        /// The quantity that was asked for.
        wanted: Quantity,
        /// How many positions a transaction may consume.
        inputs_max: usize,
    },
}

impl Shortage {
    /// The number of the problem, which never changes. `seriatim explain` and docs/reference/errors.md describe it.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::Insufficient { .. } => 400,
            Self::Locked { .. } => 401,
            Self::Fragmented { .. } => 402,
        }
    }

    /// Advice for the application or the user.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        explain(self.code()).map_or("", |entry| entry.advice)
    }
}

/// Why a call did not execute its operation. This says nothing about earlier calls whose outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum AccountFault {
    /// The party does not have enough, or not enough that is free.
    #[error(transparent)]
    Shortage(#[from] Shortage),
    /// The transaction cannot be built.
    #[error(transparent)]
    Build(#[from] BuildFault),
    /// The transaction needs signatures besides this account's.
    #[error(transparent)]
    Signature(#[from] SignatureFault),
    /// A read from the ledger or a call to the signer failed.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// The outputs to consume are not live, or another transaction is using them.
    #[error("403 Claimed: the outputs are already in use or spent")]
    Claimed,
    /// The terms have no leg that this party pays.
    #[error("404 NothingToFund: the terms have no leg for this party to fund")]
    NothingToFund,
    /// Another party has not funded its leg yet.
    #[error("405 Unfunded: leg {leg} is not funded yet: {payer} must fund it")]
    Unfunded {
        /// The position of the leg in the terms.
        leg: u16,
        /// The party that has to fund it.
        payer: Party,
    },
}

impl AccountFault {
    /// The number of the problem, which never changes. `seriatim explain` and docs/reference/errors.md describe it.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            Self::Shortage(shortage) => shortage.code(),
            Self::Build(fault) => fault.code(),
            Self::Signature(fault) => fault.code(),
            Self::Problem(problem) => problem.kind.code(),
            Self::Claimed => 403,
            Self::NothingToFund => 404,
            Self::Unfunded { .. } => 405,
        }
    }
}

/// Why a request was not carried out. Nothing of it happened, except perhaps with [`Self::Unknown`] and [`Self::Stopped`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum Unsettled {
    /// The ledger rejected it.
    #[error("rejected: {0}")]
    Rejected(Rejection),
    /// The party has too little ([`Shortage::Insufficient`]). Or it has enough, but open transactions use it or its own
    /// proposals lock it ([`Shortage::Locked`]).
    #[error(transparent)]
    Shortage(#[from] Shortage),
    /// It breaks a rule, or has a leg that this party cannot fund.
    #[error(transparent)]
    Build(#[from] BuildFault),
    /// It needs a signature that this party cannot give.
    #[error(transparent)]
    Signature(#[from] SignatureFault),
    /// Another party has not funded its leg yet.
    #[error("405 Unfunded: leg {leg} is not funded yet: {payer} must fund it")]
    Unfunded {
        /// The position of the leg in the terms.
        leg: u16,
        /// The party that has to fund it.
        payer: Party,
    },
    /// The terms have no leg that this party pays.
    #[error("404 NothingToFund: the terms have no leg for this party to fund")]
    NothingToFund,
    /// This strategy does not support the request.
    #[error("416 StrategyUnsupported: this strategy does not {0}")]
    Unsupported(&'static str),
    /// Too many requests are open ([`crate::strategy::StrategyOptions::requests_max`]). Try again once some have a result.
    #[error("417 TooManyOpen: too many requests are open: retry when some have finished")]
    TooManyOpen,
    /// No node accepted it.
    #[error("no node accepted it: {0}")]
    Refused(Problem),
    /// It may have happened. The token resolves the outcome.
    #[error("outcome unknown: {problem}")]
    Unknown {
        /// Resolves the outcome with [`crate::Client::resolve`].
        token: Box<Unresolved>,
        /// As in [`crate::Outcome::Unknown`].
        problem: Problem,
    },
    /// The strategy's tasks were aborted. The ledger shows whether it happened; open transactions are in the outbox.
    #[error("outcome unknown: the strategy was stopped")]
    Stopped,
}

impl Unsettled {
    /// The number of the problem, which never changes. `seriatim explain` and docs/reference/errors.md describe it.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            Self::Rejected(rejection) => rejection.code(),
            Self::Shortage(shortage) => shortage.code(),
            Self::Build(fault) => fault.code(),
            Self::Signature(fault) => fault.code(),
            Self::NothingToFund => 404,
            Self::Unfunded { .. } => 405,
            Self::Unsupported(_) => 416,
            Self::TooManyOpen => 417,
            Self::Refused(problem) => problem.kind.code(),
            Self::Unknown { .. } | Self::Stopped => ProblemKind::OutcomeUnknown.code(),
        }
    }
}
