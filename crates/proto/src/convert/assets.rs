//! The status of an asset.

use ledger::{AssetDescription, AssetType, Sequence};

use super::{ConversionFault, description};
use crate::wire;

/// Whether an output of an asset was created while it had no description. Then people have counted it in minor units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UndescribedUse {
    /// It was described first, or it has neither been described nor used.
    Unused,
    /// It was used before its description or in the same transaction, or it is in use and has none.
    Used,
    /// The ledger cannot tell: the description was pruned before its nodes recorded this.
    Unknown,
}

/// What the ledger knows about an asset. Once the asset has a description, this never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssetStatus {
    /// What the issuer says about it.
    pub description: Option<AssetDescription>,
    /// The place of the description in the order.
    pub described_at: Option<Sequence>,
    /// Whether it was used without a description.
    pub undescribed_use: UndescribedUse,
}

impl AssetStatus {
    /// The status of an asset with this description at this place. `used_undescribed` is `None` if it is not known.
    #[must_use]
    pub fn new(description: Option<(Sequence, AssetDescription)>, used_undescribed: Option<bool>) -> Self {
        let (described_at, description) = description.unzip();
        let undescribed_use = match used_undescribed {
            Some(true) => UndescribedUse::Used,
            Some(false) => UndescribedUse::Unused,
            None => UndescribedUse::Unknown,
        };
        Self { description, described_at, undescribed_use }
    }

    /// Reads the answer to a question about this asset. A use that this program does not know is unknown.
    ///
    /// # Errors
    /// If a field is invalid.
    pub fn from_wire(asset: AssetType, wire: &wire::AssetStatus) -> Result<Self, ConversionFault> {
        let found = wire.description.as_ref().map(|found| description(asset, found)).transpose()?.flatten();
        let used_undescribed = match wire.undescribed_use() {
            wire::UndescribedUse::Used => Some(true),
            wire::UndescribedUse::Unused => Some(false),
            wire::UndescribedUse::Unknown => None,
        };
        Ok(Self::new(found.map(|found| (Sequence::new(wire.described_at), found)), used_undescribed))
    }

    /// Whether a number without a decimal point may mean minor units as well as whole ones: the asset has decimals, and is not known to
    /// have had them from the start.
    #[must_use]
    pub fn needs_decimal_point(&self) -> bool {
        self.description.as_ref().is_some_and(|description| description.decimals > 0)
            && self.undescribed_use != UndescribedUse::Unused
    }
}

impl From<AssetStatus> for wire::AssetStatus {
    fn from(status: AssetStatus) -> Self {
        let undescribed_use = match status.undescribed_use {
            UndescribedUse::Used => wire::UndescribedUse::Used,
            UndescribedUse::Unused => wire::UndescribedUse::Unused,
            UndescribedUse::Unknown => wire::UndescribedUse::Unknown,
        };
        Self {
            description: status.description.map(|description| Some(description).into()),
            described_at: status.described_at.unwrap_or_default().get(),
            undescribed_use: undescribed_use.into(),
        }
    }
}
