//! A change to one row of the unspent output set.

use ledger::Contract;
use ledger::view::LiveOutput;

use super::codec::OwnerKey;

/// The creation or consumption of an output, held in memory until the next flush.
#[derive(Debug, Clone)]
pub(super) enum UnspentChange {
    Created(Box<LiveOutput>),
    /// An output that was created before this overlay has been consumed. The value is its key in the `Owners` table.
    Consumed(Box<OwnerKey>),
}

impl UnspentChange {
    /// Returns the output's key in the `Owners` table, and whether the output is unspent.
    pub(super) fn owner_key_and_is_unspent(&self) -> (OwnerKey, bool) {
        match self {
            Self::Created(output) => (OwnerKey::from_output(output), true),
            Self::Consumed(owner) => (**owner, false),
        }
    }

    /// Returns the output if this change created an allocation.
    pub(super) fn created_allocation(&self) -> Option<&LiveOutput> {
        match self {
            Self::Created(output) if matches!(output.contract, Contract::Allocation(_)) => Some(output),
            Self::Created(_) | Self::Consumed(_) => None,
        }
    }
}
