//! Contracts: the content of outputs.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::identifier::{Party, TermsId};
use crate::quantity::{LogTime, Quantity};

/// A quantity of an asset that an owner holds. Negative only under a [`Grant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Position {
    /// The asset that is held.
    pub asset: AssetType,
    /// The party whose signature spends the position.
    pub owner: Party,
    /// The amount held, in minor units. It is never zero.
    pub quantity: Quantity,
}

/// An issuer's permission for a party to hold negative positions of an asset, for bookkeeping. Transactions use the
/// grant as a reference input without consuming it. Consuming the grant revokes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Grant {
    /// The asset of which negative positions are allowed. Its issuer must sign to create or revoke the grant.
    pub asset: AssetType,
    /// The party that may hold negative positions.
    pub owner: Party,
}

/// A quantity locked to one leg of settlement terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Allocation {
    /// The terms that the allocation can settle.
    pub terms: TermsId,
    /// The zero-based index of the leg that the allocation funds.
    pub leg: u16,
    /// The locked asset, which must equal the leg's asset.
    pub asset: AssetType,
    /// The locked quantity, which must equal the leg's quantity.
    pub quantity: Quantity,
    /// The leg's payer, who may withdraw the allocation.
    pub payer: Party,
    /// The party that gets the value back on withdrawal, rejection or expiry.
    pub return_to: Party,
    /// From this log time on, the allocation can no longer settle, and anyone may return it.
    pub expires_at: LogTime,
}

/// The content of an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Contract {
    /// Value that an owner holds.
    Position(Position),
    /// Permission for negative positions.
    Grant(Grant),
    /// Value locked to settlement terms.
    Allocation(Allocation),
}

impl Contract {
    /// The asset and signed quantity that the contract carries, if it carries value.
    #[must_use]
    pub const fn value(&self) -> Option<(AssetType, Quantity)> {
        match self {
            Self::Position(position) => Some((position.asset, position.quantity)),
            Self::Allocation(allocation) => Some((allocation.asset, allocation.quantity)),
            Self::Grant(_) => None,
        }
    }

    /// Returns the party whose balance includes this output: the owner of a position or grant, or the refund recipient
    /// of an allocation.
    #[must_use]
    pub const fn holder(&self) -> Party {
        match self {
            Self::Position(position) => position.owner,
            Self::Grant(grant) => grant.owner,
            Self::Allocation(allocation) => allocation.return_to,
        }
    }

    /// The asset that the contract concerns.
    #[must_use]
    pub const fn asset(&self) -> AssetType {
        match self {
            Self::Position(position) => position.asset,
            Self::Grant(grant) => grant.asset,
            Self::Allocation(allocation) => allocation.asset,
        }
    }
}
