//! Stores asset descriptions in their own rows, so that they survive the pruning of the batches that contain them.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `asset`, issuer, padded symbol, log position | the description |
//!
//! The ledger rejects a second description of an asset only while it retains the reference to the first. A description
//! accepted after that also gets a row, which is never read.

use borsh::BorshDeserialize;
use ledger::note::AssetDescription;
use ledger::{AssetType, Sequence};
use storage::Table;

use super::tables::View;
use super::{LedgerState, StateFault, first_use};

const ASSET_KEY_PREFIX: &[u8] = b"asset";

/// An asset's description, and whether the asset was used before it was described.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssetRecord {
    /// The asset's first description, with the log position of the transaction that carried it.
    pub description: Option<(Sequence, AssetDescription)>,
    /// Whether an output of the asset was created before the asset had a description, or in the same transaction.
    /// `None` if unknown, because an older release had already pruned the history at the description's position.
    pub used_undescribed: Option<bool>,
}

fn description_prefix(asset: &AssetType) -> Vec<u8> {
    [ASSET_KEY_PREFIX, asset.issuer.as_bytes(), asset.symbol.padded()].concat()
}

pub(super) fn description_key(asset: &AssetType, sequence: Sequence) -> Vec<u8> {
    [description_prefix(asset).as_slice(), &sequence.get().to_be_bytes()].concat()
}

/// If `key` is the `Meta` key of a description, returns the prefix shared by all descriptions of that asset.
pub(super) fn description_prefix_of(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<8>().map(|(prefix, _position)| prefix).filter(|prefix| prefix.starts_with(ASSET_KEY_PREFIX))
}

impl LedgerState {
    /// The first description of an asset, if its issuer has given one.
    pub fn description(&self, asset: &AssetType) -> Result<Option<AssetDescription>, StateFault> {
        Ok(self.query(|view| view.description(asset))?.map(|(_, description)| description))
    }

    /// Returns an asset's first description, and whether the asset was used before it was described.
    pub fn asset(&self, asset: &AssetType) -> Result<AssetRecord, StateFault> {
        self.query(|view| {
            let (description, first_use) = (view.description(asset)?, view.first_use(asset)?);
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
            Ok(AssetRecord { description, used_undescribed })
        })
    }
}

impl View<'_> {
    fn description(&self, asset: &AssetType) -> Result<Option<(Sequence, AssetDescription)>, StateFault> {
        if let Some((key, row)) = self.store.scan(Table::Meta, &description_prefix(asset), &[], 1)?.first() {
            let position = key.last_chunk().map(|position| Sequence::new(u64::from_be_bytes(*position)));
            return position
                .zip(AssetDescription::try_from_slice(row).ok())
                .map(Some)
                .ok_or(StateFault::UnreadableRow("meta/asset"));
        }
        // the oldest overlay comes last
        Ok(self.overlays().filter_map(|overlay| overlay.descriptions.get(asset)).last().cloned())
    }
}
