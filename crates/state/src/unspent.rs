//! A change to one row of the unspent output set.

use ledger::Contract;
use ledger::view::LiveOutput;

use super::codec::OwnerKey;

/// The creation or consumption of an output, as recorded in an overlay.
#[derive(Debug, Clone)]
pub(super) enum UnspentChange {
    Created(Box<LiveOutput>),
    /// The output is in an older layer and was consumed. Holds its key in the table of owners.
    Consumed(Box<OwnerKey>),
}

impl UnspentChange {
    /// Returns the output's key in the `Owners` table, and whether the output is unspent.
    pub(super) fn owner_row(&self) -> (OwnerKey, bool) {
        match self {
            Self::Created(output) => (OwnerKey::from_output(output), true),
            Self::Consumed(owner) => (**owner, false),
        }
    }

    /// The output, if it is an allocation created in this overlay.
    pub(super) fn new_allocation(&self) -> Option<&LiveOutput> {
        match self {
            Self::Created(output) if matches!(output.contract, Contract::Allocation(_)) => Some(output),
            Self::Created(_) | Self::Consumed(_) => None,
        }
    }
}
