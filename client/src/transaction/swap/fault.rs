//! Errors that prevent a party from offering or signing a swap.

use ledger::policy::AuthorizationFault;
use ledger::{AssetType, LogTime, Quantity};
use proto::Problem;

use crate::transaction::build_fault::BuildFault;
use crate::transaction::faults::Unsettled;
use crate::transaction::prepared::SignatureFault;

/// The reason why a party could not offer or sign a swap. The party's signature has not left the process, so the call
/// had no effect.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SwapFault {
    /// The bytes cannot be decoded as the expected offer or acceptance.
    #[error("440 SwapUnreadable: {0}")]
    Unreadable(String),
    /// The offer or the transaction differs from the agreed trade.
    #[error("441 SwapNotAsAgreed: {0}")]
    NotAsAgreed(&'static str),
    /// The transaction changes the party's balance of an asset by a different amount than the terms specify.
    #[error(
        "441 SwapNotAsAgreed: the transaction changes this party's {asset} by {found}, but the terms specify {agreed}"
    )]
    NetChange {
        /// The asset whose balance change differs from the terms.
        asset: AssetType,
        /// The balance change that the terms specify.
        agreed: Quantity,
        /// The balance change that the transaction makes.
        found: Quantity,
    },
    /// The offer has expired.
    #[error("442 OfferExpired: the offer was valid until {valid_until}")]
    Expired {
        /// The time at which the offer expired.
        valid_until: LogTime,
    },
    /// The offer is valid for longer than this party accepts.
    #[error(
        "443 OfferTooLong: the offer is valid until {valid_until}, but the latest expiry that this party accepts \
         is {latest}"
    )]
    ValidTooLong {
        /// The time at which the offer expires.
        valid_until: LogTime,
        /// The latest expiry that this party accepts.
        latest: LogTime,
    },
    /// The party has insufficient funds, a ledger rule is broken, a signature is invalid, or no node responds.
    #[error(transparent)]
    Unsettled(#[from] Unsettled),
}

impl SwapFault {
    pub(crate) const fn unauthorised(fault: &AuthorizationFault) -> Self {
        Self::NotAsAgreed(match fault {
            AuthorizationFault::RetiredKeys => {
                "the counterparty has replaced the keys that signed the acceptance: ask it to accept again with its current keys"
            }
            AuthorizationFault::UnknownPolicy
            | AuthorizationFault::NotASpendKey(_)
            | AuthorizationFault::TooFewSignatures(_) => {
                "the acceptance is not signed by a quorum of the counterparty's spend keys: ask it to accept again"
            }
        })
    }

    /// The stable error code, which `seriatim explain` and docs/reference/errors.md describe.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            Self::Unreadable(_) => 440,
            Self::NotAsAgreed(_) | Self::NetChange { .. } => 441,
            Self::Expired { .. } => 442,
            Self::ValidTooLong { .. } => 443,
            Self::Unsettled(reason) => reason.code(),
        }
    }
}

impl From<BuildFault> for SwapFault {
    fn from(fault: BuildFault) -> Self {
        Self::Unsettled(fault.into())
    }
}

impl From<SignatureFault> for SwapFault {
    fn from(fault: SignatureFault) -> Self {
        Self::Unsettled(fault.into())
    }
}

impl From<Problem> for SwapFault {
    fn from(problem: Problem) -> Self {
        Self::Unsettled(Unsettled::Refused(problem))
    }
}
