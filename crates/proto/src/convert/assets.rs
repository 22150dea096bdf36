//! The status of an asset.

use ledger::{AssetDescription, AssetType, Sequence};

use super::{ConversionFault, description};
use crate::wire;

/// Whether an output of an asset was created before the asset had a description. If so, users have counted the asset in
/// minor units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UndescribedUse {
    /// The asset was described before its first use, or has been neither described nor used.
    Unused,
    /// The asset was used before, or in, the transaction that described it, or is in use without a description.
    Used,
    /// Unknown, because the describing transaction was pruned before nodes began to record this information.
    Unknown,
}

/// An asset's description, and whether the asset was used before it was described. The status never changes once the
/// asset has a description.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssetStatus {
    /// The issuer's description of the asset, if any.
    pub description: Option<AssetDescription>,
    /// The log position of the transaction that described the asset.
    pub described_at: Option<Sequence>,
    /// Whether the asset was used before it had a description.
    pub undescribed_use: UndescribedUse,
}

impl AssetStatus {
    /// Creates a status from the asset's description and that description's log position. `used_undescribed` is `None`
    /// if unknown.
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

    /// Decodes a node's response to a status query for `asset`. An unrecognised value of `undescribed_use` becomes
    /// `Unknown`.
    ///
    /// # Errors
    /// If a field is invalid.
    pub fn from_wire(asset: AssetType, wire: &wire::AssetStatus) -> Result<Self, ConversionFault> {
        let described = wire.description.as_ref().map(|described| description(asset, described)).transpose()?.flatten();
        let used_undescribed = match wire.undescribed_use() {
            wire::UndescribedUse::Used => Some(true),
            wire::UndescribedUse::Unused => Some(false),
            wire::UndescribedUse::Unknown => None,
        };
        Ok(Self::new(
            described.map(|described| (Sequence::new(wire.described_at), described)),
            used_undescribed,
        ))
    }

    /// Returns whether an amount without a decimal point is ambiguous between minor and whole units. This is the case
    /// if the asset has decimals and may have been used before it was described.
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
