//! Wire conversions for the holders of assets with issuer controls.

use ledger::AssetType;
use ledger::books::AssetBalance;
use ledger::controls::{ControlledIssuer, HoldersPage, Restriction};

use super::fields::{decode_canonical, encode_canonical, id_to_bytes, identifier, parse_field, require_field};
use super::{ConversionFault, Holdings};
use crate::{Problem, wire};

/// A page of one holder's outputs in an asset, and the restriction on them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HolderStatus {
    /// The holder's positions, allocations and grants of the asset.
    pub holdings: Holdings,
    /// Why the holder cannot move the asset, if it cannot.
    pub restriction: Option<Restriction>,
}

/// Returns the issuer whose controls cover the holders of `asset`, which is a controlled asset or a controller's list.
///
/// # Errors
/// If the asset is neither, so that nodes do not index its holders.
pub fn issuer_of_listed_asset(asset: &AssetType) -> Result<ControlledIssuer, Problem> {
    let reason = "has no issuer controls, so its holders are not listed: derive them from `seriatim changes`";
    ControlledIssuer::of_asset_or_list(asset).ok_or_else(|| Problem::bad_request("asset", reason))
}

impl From<&HoldersPage> for wire::ListHoldersResponse {
    fn from(HoldersPage { rows, head, next }: &HoldersPage) -> Self {
        let holders = rows.iter().map(|(party, balance)| wire::Holder {
            party: id_to_bytes(party),
            free: balance.free.to_string(),
            locked: balance.locked.to_string(),
        });
        Self {
            head: encode_canonical(head),
            holders: holders.collect(),
            next: next.as_ref().map(id_to_bytes).unwrap_or_default(),
        }
    }
}

impl TryFrom<&wire::ListHoldersResponse> for HoldersPage {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ListHoldersResponse) -> Result<Self, ConversionFault> {
        let row = |wire: &wire::Holder| {
            let (free, locked) = (parse_field("free", &wire.free)?, parse_field("locked", &wire.locked)?);
            Ok((identifier("party", &wire.party)?, AssetBalance { free, locked }))
        };
        Ok(Self {
            rows: wire.holders.iter().map(row).collect::<Result<_, _>>()?,
            head: decode_canonical("head", &wire.head)?,
            next: (!wire.next.is_empty()).then(|| identifier("next", &wire.next)).transpose()?,
        })
    }
}

impl From<&HolderStatus> for wire::GetHolderResponse {
    fn from(HolderStatus { holdings, restriction }: &HolderStatus) -> Self {
        Self { holdings: Some(holdings.into()), restriction: restriction.map_or("", Restriction::name).to_owned() }
    }
}

impl TryFrom<&wire::GetHolderResponse> for HolderStatus {
    type Error = ConversionFault;

    fn try_from(wire: &wire::GetHolderResponse) -> Result<Self, ConversionFault> {
        let known = Restriction::ALL.into_iter().find(|restriction| restriction.name() == wire.restriction);
        Ok(Self {
            holdings: require_field("holdings", wire.holdings.as_ref())?.try_into()?,
            restriction: (!wire.restriction.is_empty()).then(|| require_field("restriction", known)).transpose()?,
        })
    }
}
