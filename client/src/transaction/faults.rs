//! The error types of accounts and contention strategies. They are defined in the transaction layer because swaps and
//! the client return them too.

use ledger::{Party, Quantity, Rejection};
use proto::problem::find_catalogue_entry;
use proto::{Problem, ProblemKind};

use crate::transaction::build_fault::BuildFault;
use crate::transaction::outcome::Unresolved;
use crate::transaction::prepared::SignatureFault;

/// The reason why an owner's positions cannot fund a payment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// The owner has insufficient funds, even including those locked in its own open proposals.
    #[error("400 Insufficient: {wanted} wanted, {free} free, {claimed} claimed (in minor units)")]
    Insufficient {
        /// The quantity that the payment requires.
        wanted: Quantity,
        /// The quantity that the owner can spend now.
        free: Quantity,
        /// The quantity that is reserved for other transactions.
        claimed: Quantity,
    },
    /// The owner has enough funds, but they are reserved for transactions in flight or locked in its own proposals.
    /// Retry once those have finished.
    #[error(
        "401 Locked: {wanted} wanted, {free} free, {claimed} claimed, {allocated} in open proposals (in minor units)"
    )]
    Locked {
        /// The quantity that the payment requires.
        wanted: Quantity,
        /// The quantity that the owner can spend now.
        free: Quantity,
        /// The quantity that is reserved for other transactions.
        claimed: Quantity,
        /// The quantity that is locked in the owner's open proposals.
        allocated: Quantity,
    },
    /// The owner has enough funds, but in positions that are too many or too large for one transaction. See
    /// [`crate::Wallet::prepare_merge`].
    #[error("402 Fragmented: {wanted} wanted, the largest {inputs_max} positions hold less (in minor units)")]
    Fragmented {
        /// The quantity that the payment requires.
        wanted: Quantity,
        /// How many positions a transaction may consume.
        inputs_max: usize,
    },
}

impl Shortage {
    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::Insufficient { .. } => 400,
            Self::Locked { .. } => 401,
            Self::Fragmented { .. } => 402,
        }
    }

    /// Returns advice on how to resolve the shortage, for display to the user.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        find_catalogue_entry(self.code()).map_or("", |entry| entry.advice)
    }
}

/// The reason why an account did not execute an operation. An earlier call with an unknown outcome may still have
/// executed it.
#[derive(Debug, thiserror::Error)]
pub enum AccountFault {
    /// The party's funds are insufficient, reserved or too fragmented.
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
    /// The inputs are already spent, or are reserved for another transaction.
    #[error("403 Claimed: the outputs are already in use or spent")]
    Claimed,
    /// This party is not the payer of any leg of the terms, so there is nothing to fund.
    #[error("404 NothingToFund: the terms have no leg for this party to fund")]
    NothingToFund,
    /// Another party has not funded its leg yet.
    #[error("405 Unfunded: leg {leg} is not funded yet: {payer} must fund it")]
    Unfunded {
        /// The index of the unfunded leg in the terms.
        leg: u16,
        /// The party that must fund the leg.
        payer: Party,
    },
}

impl AccountFault {
    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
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

/// The reason why a request failed. The request had no effect unless the error is [`Self::Unknown`] or
/// [`Self::Stopped`], in which case it may have committed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Unsettled {
    /// The ledger rejected the request's transaction.
    #[error("rejected: {0}")]
    Rejected(Rejection),
    /// The party's funds are insufficient ([`Shortage::Insufficient`]), or are tied up in transactions in flight or in
    /// its own proposals ([`Shortage::Locked`]).
    #[error(transparent)]
    Shortage(#[from] Shortage),
    /// The request breaks a ledger rule, or has a leg that this party cannot fund.
    #[error(transparent)]
    Build(#[from] BuildFault),
    /// The transaction needs a signature that this party cannot provide.
    #[error(transparent)]
    Signature(#[from] SignatureFault),
    /// Another party has not funded its leg yet.
    #[error("405 Unfunded: leg {leg} is not funded yet: {payer} must fund it")]
    Unfunded {
        /// The index of the unfunded leg in the terms.
        leg: u16,
        /// The party that must fund the leg.
        payer: Party,
    },
    /// This party is not the payer of any leg of the terms, so there is nothing to fund.
    #[error("404 NothingToFund: the terms have no leg for this party to fund")]
    NothingToFund,
    /// This strategy does not support the request.
    #[error("416 StrategyUnsupported: this strategy does not {0}")]
    Unsupported(&'static str),
    /// The number of pending requests has reached [`crate::strategy::StrategyOptions::requests_max`]. Retry after some
    /// have finished.
    #[error("417 TooManyOpen: too many requests are open: retry when some have finished")]
    TooManyOpen,
    /// No node accepted the transaction.
    #[error("no node accepted it: {0}")]
    Refused(Problem),
    /// The transaction may have committed. Use the token to resolve its outcome.
    #[error("outcome unknown: {problem}")]
    Unknown {
        /// The token to pass to [`crate::Client::resolve`] to learn the outcome.
        token: Box<Unresolved>,
        /// The reason why the outcome is unknown. See [`crate::Outcome::Unknown`].
        problem: Problem,
    },
    /// The strategy's tasks were aborted. Check the ledger to learn whether the request committed. Unresolved
    /// transactions remain in the outbox.
    #[error("outcome unknown: the strategy was stopped")]
    Stopped,
}

impl Unsettled {
    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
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

#[doc(hidden)]
impl From<AccountFault> for Unsettled {
    fn from(fault: AccountFault) -> Self {
        match fault {
            AccountFault::Shortage(shortage) => shortage.into(),
            AccountFault::Build(fault) => fault.into(),
            AccountFault::Signature(fault) => fault.into(),
            AccountFault::Problem(problem) => Self::Refused(problem),
            AccountFault::Claimed => Self::Unsupported("claim specific outputs"),
            AccountFault::NothingToFund => Self::NothingToFund,
            AccountFault::Unfunded { leg, payer } => Self::Unfunded { leg, payer },
        }
    }
}
