//! An in-memory index of the flags, and of the holders of controlled assets. It is derived from the unspent outputs.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::issuer::{ControlledIssuer, Flag};
use crate::Head;
use crate::apply::BatchEffects;
use crate::asset::AssetType;
use crate::books::AssetBalance;
use crate::contract::Contract;
use crate::identifier::Party;
use crate::quantity::{LogTime, Quantity};

/// The nonzero balances of one asset by holder. Every allocation counts as locked, and a flag's grant as one unit.
pub type HolderRows = BTreeMap<Party, AssetBalance>;

/// Some holders of an asset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldersPage {
    /// The holders' balances at `head`.
    pub rows: HolderRows,
    /// The head that the balances reflect.
    pub head: Head,
    /// The party after which the next page starts, or `None` on the last page.
    pub next: Option<Party>,
}

/// The holders of every controlled asset and of every [list](ControlledIssuer::list). Other assets are not indexed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HolderIndex(BTreeMap<AssetType, HolderRows>);

impl HolderIndex {
    /// Records that an output was created or consumed.
    #[expect(clippy::arithmetic_side_effects, reason = "an overflow needs more than 2^63 outputs")]
    pub fn apply(&mut self, contract: &Contract, is_created: bool) {
        let value = if Flag::of(contract).is_some() {
            AssetBalance { free: Quantity::new(1).into(), ..AssetBalance::default() }
        } else if ControlledIssuer::of_asset(&contract.asset()).is_some() {
            AssetBalance::from_contract(contract, LogTime::ZERO)
        } else {
            return;
        };
        let rows = self.0.entry(contract.asset()).or_default();
        let balance = rows.entry(contract.holder()).or_default();
        *balance += if is_created { value } else { -value };
        if *balance == AssetBalance::default() {
            rows.remove(&contract.holder());
        }
        if rows.is_empty() {
            self.0.remove(&contract.asset());
        }
    }

    /// Records the net effect of a batch.
    pub fn apply_batch(&mut self, effects: &BatchEffects) {
        effects.created.iter().for_each(|output| self.apply(&output.contract, true));
        let consumed = effects.consumed.iter().filter(|consumed| !consumed.born_in_batch);
        consumed.for_each(|consumed| self.apply(&consumed.output.contract, false));
    }

    /// Returns the number of a flag's unspent grants.
    #[must_use]
    pub fn grant_count(&self, flag: &Flag) -> i128 {
        self.0.get(&flag.asset).and_then(|rows| rows.get(&flag.owner)?.free.to_i128()).unwrap_or_default()
    }

    /// Returns up to `limit` holders of `asset`, starting after `after`. The index must reflect `head`.
    #[must_use]
    pub fn page(&self, asset: &AssetType, after: Option<Party>, limit: usize, head: Head) -> HoldersPage {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let rows = self.0.get(asset).into_iter().flat_map(|rows| rows.range(range));
        let rows: HolderRows = rows.take(limit).map(|(holder, balance)| (*holder, *balance)).collect();
        HoldersPage { next: rows.keys().next_back().copied().filter(|_| rows.len() == limit), rows, head }
    }

    /// Returns an index with only these holders of one asset.
    #[must_use]
    pub fn from_rows(asset: AssetType, rows: HolderRows) -> Self {
        Self(BTreeMap::from([(asset, rows)]))
    }
}
