//! Stores asset descriptions (names and decimal places) in their own rows, so that they survive the pruning of the
//! batches that published them.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `asset`, issuer, padded symbol, log position | the description |
//!
//! The ledger rejects a second description of an asset, but only during the reference retention period. A description
//! that is accepted after that period is stored but never read.

use borsh::BorshDeserialize;
use ledger::note::AssetDescription;
use ledger::{AssetType, Sequence};
use storage::Table;

use super::tables::StateView;
use super::{LedgerState, StateFault, first_use};

const ASSET_KEY_PREFIX: &[u8] = b"asset";

/// An asset's description (its name and decimal places), and whether the asset was used before the issuer published
/// that description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssetDescriptionStatus {
    /// The asset's first description, with the log position of the transaction that carried it.
    pub description: Option<(Sequence, AssetDescription)>,
    /// Whether an output of the asset was created before, or in, the transaction that declared the asset's name and
    /// decimal places. `None` if unknown, because an older release had already pruned that transaction.
    pub was_used_before_description: Option<bool>,
}

fn description_prefix(asset: &AssetType) -> Vec<u8> {
    [ASSET_KEY_PREFIX, asset.issuer.as_bytes(), asset.symbol.padded()].concat()
}

pub(super) fn description_key(asset: &AssetType, sequence: Sequence) -> Vec<u8> {
    [description_prefix(asset).as_slice(), &sequence.get().to_be_bytes()].concat()
}

/// If `key` belongs to an asset description row in the `Meta` table, returns the key prefix that all descriptions of
/// that asset share.
pub(super) fn description_prefix_from_key(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<8>().map(|(prefix, _position)| prefix).filter(|prefix| prefix.starts_with(ASSET_KEY_PREFIX))
}

impl LedgerState {
    /// Returns the first description (name and decimal places) that the asset's issuer published, if any.
    pub fn asset_description(&self, asset: &AssetType) -> Result<Option<AssetDescription>, StateFault> {
        Ok(self.query(|view| view.asset_description(asset))?.map(|(_, description)| description))
    }

    /// Returns the name and decimal places that the asset's issuer first declared, and whether the asset was used
    /// before then.
    pub fn asset_description_status(&self, asset: &AssetType) -> Result<AssetDescriptionStatus, StateFault> {
        self.query(|view| {
            let (description, first_use) = (view.asset_description(asset)?, view.first_use_log_position(asset)?);
            let used_undescribed = match &description {
                None => Some(first_use.is_some()),
                Some((described, _)) if first_use.is_some_and(|first| first <= *described) => Some(true),
                Some((described, _))
                    if first_use::unindexed_range(view.store)?.is_some_and(|gap| gap.contains(described)) =>
                {
                    None
                }
                Some(_) => Some(false),
            };
            Ok(AssetDescriptionStatus { description, was_used_before_description: used_undescribed })
        })
    }
}

impl StateView<'_> {
    fn asset_description(&self, asset: &AssetType) -> Result<Option<(Sequence, AssetDescription)>, StateFault> {
        if let Some((key, row)) = self.store.scan(Table::Meta, &description_prefix(asset), &[], 1)?.first() {
            let position = key.last_chunk().map(|position| Sequence::new(u64::from_be_bytes(*position)));
            return position
                .zip(AssetDescription::try_from_slice(row).ok())
                .map(Some)
                .ok_or(StateFault::UnreadableRow("meta/asset"));
        }
        // Take the last match to get the earliest description, because the in-memory overlays are ordered newest first.
        Ok(self.overlays().filter_map(|overlay| overlay.asset_descriptions.get(asset)).last().cloned())
    }
}
