//! Wire conversions for an asset's status: its declared name and decimal places, and whether it was used before they
//! were declared.

use ledger::{AssetDescription, AssetType, Sequence};

use super::{ConversionFault, description};
use crate::wire;

/// Whether an asset was used before its issuer described it (declared its name and decimal places). If so, users have
/// already written amounts of the asset in minor units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UndescribedUse {
    /// No output of the asset was created while its name and decimal places were undeclared.
    Unused,
    /// An output of the asset was created while its name and decimal places were undeclared, or in the transaction that
    /// declared them.
    Used,
    /// The node cannot tell whether the asset was used before its issuer declared its name and decimal places. The
    /// declaring transaction was pruned before nodes began to track such use.
    Unknown,
}

/// An asset's description (its name and decimal places), and whether the asset was used before the issuer published
/// that description. The status never changes after publication.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssetStatus {
    /// The issuer's description of the asset, if any.
    pub description: Option<AssetDescription>,
    /// The log position of the transaction that declared the asset's name and decimal places.
    pub described_at: Option<Sequence>,
    /// Whether the asset was used before its issuer declared its name and decimal places.
    pub undescribed_use: UndescribedUse,
}

impl AssetStatus {
    /// Creates a status from the asset's description (its name and decimal places) and the log position at which it was
    /// published. `used_undescribed` states whether the asset was used before then, and is `None` if that is unknown.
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
        let decoded_description = wire
            .description
            .as_ref()
            .map(|decoded_description| description(asset, decoded_description))
            .transpose()?
            .flatten();
        let used_undescribed = match wire.undescribed_use() {
            wire::UndescribedUse::Used => Some(true),
            wire::UndescribedUse::Unused => Some(false),
            wire::UndescribedUse::Unknown => None,
        };
        Ok(Self::new(
            decoded_description.map(|decoded_description| (Sequence::new(wire.described_at), decoded_description)),
            used_undescribed,
        ))
    }

    /// Returns whether amounts of this asset must be written with a decimal point. That is so if the asset has decimal
    /// places and may have been used before they were declared, because an integer could then mean minor or whole
    /// units.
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
