//! Descriptions of assets. They outlast the history that contains them, so they have rows of their own.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `asset`, issuer, padded symbol, place in the order | the description |
//!
//! The ledger rejects a second description only while it remembers the first. A later one gets a row too, and is never read.

use borsh::BorshDeserialize;
use ledger::note::AssetDescription;
use ledger::{AssetType, Sequence};
use storage::Table;

use super::tables::View;
use super::{LedgerState, StateFault, first_use};

const ASSET: &[u8] = b"asset";

/// What the ledger knows about an asset at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssetRecord {
    /// Its first description, with the place of that transaction.
    pub description: Option<(Sequence, AssetDescription)>,
    /// Whether an output of it was created before it had a description, or in the same transaction. `None` if the description is so old
    /// that an older program had pruned it.
    pub used_undescribed: Option<bool>,
}

fn prefix(asset: &AssetType) -> Vec<u8> {
    [ASSET, asset.issuer.as_bytes(), asset.symbol.padded()].concat()
}

pub(super) fn key(asset: &AssetType, sequence: Sequence) -> Vec<u8> {
    [prefix(asset).as_slice(), &sequence.get().to_be_bytes()].concat()
}

/// If a key of `Meta` is that of a description: the beginning that it shares with the others of its asset.
pub(super) fn prefix_of(key: &[u8]) -> Option<&[u8]> {
    key.split_last_chunk::<8>().map(|(prefix, _place)| prefix).filter(|prefix| prefix.starts_with(ASSET))
}

impl LedgerState {
    /// The first description of an asset, if its issuer has given one.
    ///
    /// # Errors
    /// The store fails.
    pub fn description(&self, asset: &AssetType) -> Result<Option<AssetDescription>, StateFault> {
        Ok(self.query(|view| view.description(asset))?.map(|(_, description)| description))
    }

    /// The first description of an asset, and whether the asset was used before.
    ///
    /// # Errors
    /// The store fails.
    pub fn asset(&self, asset: &AssetType) -> Result<AssetRecord, StateFault> {
        self.query(|view| {
            let (description, first_use) = (view.description(asset)?, view.first_use(asset)?);
            let used_undescribed = match &description {
                None => Some(first_use.is_some()),
                Some((described, _)) if first_use.is_some_and(|first| first <= *described) => Some(true),
                Some((described, _)) if first_use::gap(view.store)?.is_some_and(|gap| gap.contains(described)) => None,
                Some(_) => Some(false),
            };
            Ok(AssetRecord { description, used_undescribed })
        })
    }
}

impl View<'_> {
    fn description(&self, asset: &AssetType) -> Result<Option<(Sequence, AssetDescription)>, StateFault> {
        if let Some((key, row)) = self.store.scan(Table::Meta, &prefix(asset), &[], 1)?.first() {
            let place = key.last_chunk().map(|place| Sequence::new(u64::from_be_bytes(*place)));
            return place
                .zip(AssetDescription::try_from_slice(row).ok())
                .map(Some)
                .ok_or(StateFault::Row("meta/asset"));
        }
        // the oldest overlay comes last
        Ok(self.overlays().filter_map(|overlay| overlay.descriptions.get(asset)).last().cloned())
    }
}
