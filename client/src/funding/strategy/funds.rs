//! Tracks a strategy's positions, which are free or claimed (reserved for an in-flight transaction). A transaction
//! claims all its positions atomically before it is sent. When the transaction finishes, they are either spent or free
//! again.
//!
//! A position can also be parked, which means that it is left for other processes with the same key to spend. Only
//! [`Funds::totals_by_asset`] counts parked positions as free.

use std::collections::btree_map::Values;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use ledger::view::LiveOutput;
use ledger::{AssetType, Contract, OutputId, Party, Quantity};
use seams::{Entropy, next_u64};

use crate::connection::holdings;
pub(super) use crate::connection::holdings::quantity_of;
use crate::transaction::faults::Shortage;
use crate::transaction::total::Total;

/// An input is picked at random from at most this number of an asset's largest free positions. The number is high
/// enough that processes sharing a key rarely pick the same position.
const CANDIDATES_MAX: usize = 8;

/// The totals of a party's positions in one asset. A sum beyond the range of [`Quantity`] is capped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stock {
    /// The sum of the free positions.
    pub free: Quantity,
    /// The sum of the positions that are reserved for in-flight transactions.
    pub claimed: Quantity,
    /// The number of free positions.
    pub free_positions: usize,
    /// The number of positions that are reserved for in-flight transactions.
    pub claimed_positions: usize,
    /// The sum of the funds locked in open proposals. The value may be out of date, because counterparties can settle a
    /// proposal at any time.
    pub allocated: Quantity,
}

impl Stock {
    /// Returns the number of positions, including positions reserved for in-flight transactions.
    #[must_use]
    pub const fn positions(&self) -> usize {
        self.free_positions + self.claimed_positions
    }

    /// Returns the sum of all positions, including positions reserved for in-flight transactions.
    #[must_use]
    pub fn total(&self) -> Quantity {
        sum(self.free, self.claimed)
    }
}

#[derive(Debug, Default)]
struct AssetFunds {
    free: BTreeMap<PositionKey, LiveOutput>,
    parked: BTreeMap<PositionKey, LiveOutput>,
    claimed: BTreeMap<OutputId, LiveOutput>,
    free_sum: Total,
    claimed_sum: Total,
    /// Whether another process with the same key is spending this asset. If so, newly discovered positions are left for
    /// that process.
    is_shared: bool,
    /// The position most recently set aside as a spare for other processes with the same key.
    spare: Option<PositionKey>,
    /// Whether to create an extra position to replace the spare position that was left for other processes. Set once a
    /// request has had to wait for funds.
    should_replace_spare: bool,
}

/// A sort key that orders positions by ascending quantity.
type PositionKey = (Quantity, OutputId);

fn key_of(position: &LiveOutput) -> PositionKey {
    (quantity_of(position), position.id)
}

/// One party's positions by asset, and its grants.
#[derive(Debug, Default)]
pub(super) struct Funds {
    assets: BTreeMap<AssetType, AssetFunds>,
    /// The asset and quantity of each free position, used to find the position by its id.
    free: HashMap<OutputId, (AssetType, Quantity)>,
    /// The asset of each position that is reserved for an in-flight transaction.
    claimed: HashMap<OutputId, AssetType>,
    allocated: AllocatedFunds,
    grants: BTreeMap<AssetType, LiveOutput>,
    refresh: Option<PendingRefresh>,
}

/// The funds locked in the party's open proposals.
///
/// Settled proposals are noticed only when the holdings are reread, so a busy party can accumulate half a million
/// entries between reads. The entries are stored in a B-tree, which grows without pauses for rehashing, and each read
/// replaces the whole tree.
#[derive(Debug, Default)]
struct AllocatedFunds {
    outputs: BTreeMap<OutputId, (AssetType, Quantity)>,
    sums: BTreeMap<AssetType, Total>,
}

impl AllocatedFunds {
    fn insert(&mut self, id: OutputId, asset: AssetType, quantity: Quantity) {
        if self.outputs.insert(id, (asset, quantity)).is_none() {
            self.sums.entry(asset).or_default().add(quantity);
        }
    }

    fn remove(&mut self, id: &OutputId) {
        if let Some((asset, quantity)) = self.outputs.remove(id) {
            self.sums.entry(asset).or_default().subtract(quantity);
        }
    }

    fn sum_of(&self, asset: &AssetType) -> Quantity {
        self.sums.get(asset).copied().unwrap_or_default().saturated()
    }
}

/// The state that is needed to merge an in-progress read of the party's holdings with the changes made since the read
/// started.
#[derive(Debug)]
struct PendingRefresh {
    /// The ids of the positions that were not reserved for any transaction when the read of the holdings started.
    free: BTreeSet<OutputId>,
    /// The allocations that existed when the read of the party's holdings started, and have not been consumed since.
    allocated: AllocatedFunds,
    /// The ids of the outputs consumed since the read of the party's holdings started. The read may still report them
    /// as unspent.
    consumed: BTreeSet<OutputId>,
}

impl Funds {
    /// Adds an unspent output, unless it is already known. A position that was left for other processes becomes free
    /// again.
    pub(super) fn insert(&mut self, output: &LiveOutput) {
        match &output.contract {
            Contract::Position(held) => {
                if !self.claimed.contains_key(&output.id)
                    && self.free.insert(output.id, (held.asset, held.quantity)).is_none()
                {
                    let asset_funds = self.assets.entry(held.asset).or_default();
                    asset_funds.free.insert((held.quantity, output.id), *output);
                    asset_funds.parked.remove(&key_of(output));
                    asset_funds.free_sum.add(held.quantity);
                }
            }
            Contract::Grant(grant) => {
                self.grants.insert(grant.asset, *output);
            }
            Contract::Allocation(locked) => {
                let before =
                    self.refresh.as_ref().is_some_and(|refresh| refresh.allocated.outputs.contains_key(&output.id));
                if !before {
                    self.allocated.insert(output.id, locked.asset, locked.quantity);
                }
            }
        }
    }

    /// Records that a read of the party's holdings has started, so that its result can be merged with later local
    /// changes.
    pub(super) fn begin_refresh(&mut self) {
        self.abandon_refresh();
        let parked = self.assets.values().flat_map(|asset_funds| asset_funds.parked.keys().map(|(_, id)| id));
        self.refresh = Some(PendingRefresh {
            free: self.free.keys().chain(parked).copied().collect(),
            allocated: std::mem::take(&mut self.allocated),
            consumed: BTreeSet::new(),
        });
    }

    /// Discards the state of a failed read of the holdings, if there is one, without changing the funds.
    pub(super) fn abandon_refresh(&mut self) {
        if let Some(refresh) = self.refresh.take() {
            let since = std::mem::replace(&mut self.allocated, refresh.allocated);
            for (id, (asset, quantity)) in since.outputs {
                self.allocated.insert(id, asset, quantity);
            }
        }
    }

    /// Applies the holdings that were reread from the ledger. Free positions that are missing from the result are
    /// removed, and unknown positions are added, because another process has spent or created them.
    pub(super) fn end_refresh(&mut self, unspent: &[LiveOutput]) {
        let Some(PendingRefresh { free, consumed, .. }) = self.refresh.take() else { return };
        let unspent_ids: BTreeSet<OutputId> = unspent.iter().map(|output| output.id).collect();
        for spent in free.difference(&unspent_ids) {
            self.remove_free(spent);
        }
        for asset_funds in self.assets.values_mut() {
            asset_funds.parked.retain(|(_, id), _| unspent_ids.contains(id) || !free.contains(id));
        }
        self.grants.retain(|_, grant| unspent_ids.contains(&grant.id));
        for output in unspent.iter().filter(|output| !consumed.contains(&output.id)) {
            let Contract::Position(held) = &output.contract else {
                self.insert(output);
                continue;
            };
            if self.free.contains_key(&output.id) || self.claimed.contains_key(&output.id) {
                continue;
            }
            let asset_funds = self.assets.entry(held.asset).or_default();
            if (asset_funds.is_shared && held.quantity.is_positive())
                || asset_funds.parked.contains_key(&key_of(output))
            {
                asset_funds.parked.insert(key_of(output), *output);
            } else {
                self.insert(output);
            }
        }
    }

    fn park(&mut self, position: &LiveOutput) {
        if self.free.contains_key(&position.id) && quantity_of(position).is_positive() {
            self.remove_free(&position.id);
            self.assets.entry(position.contract.asset()).or_default().parked.insert(key_of(position), *position);
        }
    }

    /// Records that another process is spending this asset, and stops using the positions that it may spend: all free
    /// positions on the first call, and only the given positions on later calls.
    pub(super) fn mark_shared(&mut self, asset: &AssetType, suspect: &[LiveOutput]) {
        let was_shared = std::mem::replace(&mut self.assets.entry(*asset).or_default().is_shared, true);
        let positions = if was_shared { suspect.to_vec() } else { self.free(asset).copied().collect() };
        positions
            .iter()
            .filter(|position| position.contract.asset() == *asset)
            .for_each(|position| self.park(position));
    }

    pub(super) fn mark_unshared(&mut self, asset: &AssetType) {
        self.assets.entry(*asset).and_modify(|asset_funds| asset_funds.is_shared = false);
        self.unpark_smallest(asset, usize::MAX);
    }

    /// Frees and returns up to `count` of the smallest positions that were left for other processes with the same key.
    pub(super) fn unpark_smallest(&mut self, asset: &AssetType, count: usize) -> Vec<LiveOutput> {
        let positions: Vec<LiveOutput> = self.parked(asset).take(count).copied().collect();
        positions.iter().for_each(|position| self.insert(position));
        positions
    }

    /// Returns the asset's positions that are left for other processes with the same key, in ascending order of
    /// quantity.
    pub(super) fn parked(&self, asset: &AssetType) -> Values<'_, PositionKey, LiveOutput> {
        self.assets.get(asset).map(|asset_funds| asset_funds.parked.values()).unwrap_or_default()
    }

    /// Leaves one free position for other processes with the same key. The position must hold at most half of the
    /// asset's funds, and at least a quarter of the average position's quantity.
    pub(super) fn park_spare(&mut self, asset: &AssetType) {
        let stock = self.stock(asset);
        let total = stock.total().minor_units();
        let average = total / i128::try_from(stock.positions().max(1)).unwrap_or(i128::MAX);
        let largest = self.free(asset).rev().find(|position| quantity_of(position).minor_units() <= total / 2);
        if let Some(spare) = largest.filter(|position| quantity_of(position).minor_units() >= average / 4).copied() {
            self.park(&spare);
            let asset_funds = self.assets.entry(*asset).or_default();
            (asset_funds.spare, asset_funds.should_replace_spare) = (Some(key_of(&spare)), false);
        }
    }

    pub(super) fn has_spare(&self, asset: &AssetType) -> bool {
        self.assets.get(asset).is_some_and(|funds| funds.spare.is_some_and(|spare| funds.parked.contains_key(&spare)))
    }

    /// Requests an extra position of this asset to replace the spare position that was left for other processes. Called
    /// when a request has to wait for funds.
    pub(super) fn request_spare_replacement(&mut self, asset: &AssetType) {
        self.assets.entry(*asset).and_modify(|asset_funds| asset_funds.should_replace_spare = true);
    }

    /// Returns the number of the asset's positions, for comparison with the strategy's target. Includes the spare
    /// position left for other processes, unless it is due to be replaced.
    pub(super) fn pool_size(&self, asset: &AssetType) -> usize {
        let Some(funds) = self.assets.get(asset) else { return 0 };
        funds.free.len() + funds.claimed.len() + usize::from(!funds.should_replace_spare && self.has_spare(asset))
    }

    fn remove_free(&mut self, id: &OutputId) {
        let Some((asset, quantity)) = self.free.remove(id) else { return };
        if let Some(asset_funds) = self.assets.get_mut(&asset) {
            asset_funds.free.remove(&(quantity, *id));
            asset_funds.free_sum.subtract(quantity);
        }
    }

    fn remove_allocated(&mut self, id: &OutputId) {
        self.allocated.remove(id);
        if let Some(refresh) = &mut self.refresh {
            refresh.allocated.remove(id);
        }
    }

    pub(super) fn grant(&self, asset: &AssetType) -> Option<LiveOutput> {
        self.grants.get(asset).copied()
    }

    pub(super) fn stock(&self, asset: &AssetType) -> Stock {
        let before = self.refresh.as_ref().map(|refresh| refresh.allocated.sum_of(asset)).unwrap_or_default();
        let allocated = sum(self.allocated.sum_of(asset), before);
        let Some(asset_funds) = self.assets.get(asset) else { return Stock { allocated, ..Stock::default() } };
        Stock {
            free: asset_funds.free_sum.saturated(),
            claimed: asset_funds.claimed_sum.saturated(),
            free_positions: asset_funds.free.len(),
            claimed_positions: asset_funds.claimed.len(),
            allocated,
        }
    }

    pub(super) fn stocks(&self) -> BTreeMap<AssetType, Stock> {
        let with_parked = |asset: &AssetType| {
            let mut stock = self.stock(asset);
            stock.free = self.parked(asset).map(quantity_of).fold(stock.free, sum);
            stock.free_positions += self.parked(asset).len();
            (*asset, stock)
        };
        self.assets.keys().map(with_parked).filter(|(_, stock)| stock.positions() > 0).collect()
    }

    /// Returns the asset's free positions, in ascending order of quantity.
    pub(super) fn free(&self, asset: &AssetType) -> impl DoubleEndedIterator<Item = &LiveOutput> {
        self.assets.get(asset).into_iter().flat_map(|asset_funds| asset_funds.free.values())
    }

    /// Returns the asset's positions that are reserved for in-flight transactions.
    pub(super) fn claimed(&self, asset: &AssetType) -> impl Iterator<Item = &LiveOutput> {
        self.assets.get(asset).into_iter().flat_map(|asset_funds| asset_funds.claimed.values())
    }

    /// Reserves the given positions for a transaction. Panics if any of them is not free.
    pub(super) fn claim(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            assert!(self.free.remove(&output.id).is_some(), "only free positions can be claimed");
            let quantity = quantity_of(output);
            if let Some(asset_funds) = self.assets.get_mut(&output.contract.asset()) {
                asset_funds.free.remove(&(quantity, output.id));
                asset_funds.free_sum.subtract(quantity);
                asset_funds.claimed_sum.add(quantity);
                asset_funds.claimed.insert(output.id, *output);
            }
            self.claimed.insert(output.id, output.contract.asset());
        }
    }

    /// Releases positions that were reserved for a transaction, making them free again.
    pub(super) fn release(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            if self.unclaim(&output.id) {
                self.insert(output);
            }
        }
    }

    /// Removes outputs that have been spent, whether they were free or reserved for a transaction.
    pub(super) fn spend(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            match &output.contract {
                Contract::Position(held) => {
                    if !self.unclaim(&output.id) {
                        self.assets.entry(held.asset).and_modify(|funds| _ = funds.parked.remove(&key_of(output)));
                        self.remove_free(&output.id);
                    }
                }
                Contract::Allocation(_) => self.remove_allocated(&output.id),
                Contract::Grant(_) => {}
            }
            if let Some(refresh) = &mut self.refresh {
                refresh.consumed.insert(output.id);
            }
        }
    }

    fn unclaim(&mut self, id: &OutputId) -> bool {
        let Some(asset) = self.claimed.remove(id) else { return false };
        if let Some(asset_funds) = self.assets.get_mut(&asset)
            && let Some(output) = asset_funds.claimed.remove(id)
        {
            asset_funds.claimed_sum.subtract(quantity_of(&output));
        }
        true
    }

    /// Selects the fewest free positions that cover `required`, largest first, up to `inputs_max`.
    pub(super) fn select_inputs(
        &self,
        asset: &AssetType,
        required: Quantity,
        inputs_max: usize,
    ) -> Result<Vec<LiveOutput>, Shortage> {
        holdings::select_inputs(self.free(asset).rev().copied(), required, inputs_max)
            .ok_or_else(|| self.shortage(asset, required, inputs_max))
    }

    /// The largest free positions that one transaction can spend together.
    pub(super) fn largest(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        holdings::skip_overflowing(self.free(asset).rev().copied()).take(inputs_max).collect()
    }

    /// The smallest free positions that one transaction can spend together.
    pub(super) fn smallest(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        holdings::skip_overflowing(self.free(asset).take(inputs_max).copied()).collect()
    }

    /// Picks a random free position among those that are more than half the size of the largest.
    pub(super) fn random_largest(&self, asset: &AssetType, entropy: &dyn Entropy) -> Option<LiveOutput> {
        let largest = quantity_of(self.free(asset).next_back()?).minor_units();
        let class = |output: &&LiveOutput| quantity_of(output).minor_units() > largest / 2;
        let candidates: Vec<&LiveOutput> = self.free(asset).rev().take_while(class).take(CANDIDATES_MAX).collect();
        let index = next_u64(entropy) % u64::try_from(candidates.len().max(1)).unwrap_or(1);
        candidates.get(usize::try_from(index).unwrap_or_default()).copied().copied()
    }

    /// Returns the smallest free position that holds at least `required`.
    pub(super) fn smallest_at_least(&self, asset: &AssetType, required: Quantity) -> Option<LiveOutput> {
        let from = (required, OutputId::from_bytes([0; 32]));
        self.assets.get(asset)?.free.range(from..).next().map(|(_, output)| *output)
    }

    /// Returns the most severe shortage among the required amounts, or `None` if one transaction can cover them all.
    pub(super) fn shortage_of(&self, needs: &[(AssetType, Quantity)], inputs_max: usize) -> Option<Shortage> {
        let severity = |shortage: &Shortage| match shortage {
            Shortage::Fragmented { .. } => 0,
            Shortage::Locked { .. } => 1,
            Shortage::Insufficient { .. } => 2,
        };
        let mut inputs_left = inputs_max;
        let mut shortages = Vec::new();
        for (asset, required) in needs {
            match self.select_inputs(asset, *required, inputs_left) {
                Ok(claim) => inputs_left = inputs_left.saturating_sub(claim.len()),
                Err(shortage) => shortages.push(shortage),
            }
        }
        shortages.into_iter().max_by_key(severity)
    }

    /// Classifies why the free positions cannot pay `required`: the funds are fragmented, locked or insufficient.
    pub(super) fn shortage(&self, asset: &AssetType, required: Quantity, inputs_max: usize) -> Shortage {
        let Stock { free, claimed, allocated, .. } = self.stock(asset);
        if free >= required {
            Shortage::Fragmented { wanted: required, inputs_max }
        } else if sum(sum(free, claimed), allocated) >= required {
            Shortage::Locked { wanted: required, free, claimed, allocated }
        } else {
            Shortage::Insufficient { wanted: required, free, claimed }
        }
    }
}

/// Returns whether the output is an allocation whose payer is `party`. The party's holdings can also contain
/// allocations that other payers have made refundable to it.
pub(super) fn is_paid_by(output: &LiveOutput, party: &Party) -> bool {
    matches!(&output.contract, Contract::Allocation(locked) if locked.payer == *party)
}

/// Adds two quantities, saturating on overflow. Position selection does not need exact sums beyond 128 bits.
pub(super) fn sum(a: Quantity, b: Quantity) -> Quantity {
    Quantity::new(a.minor_units().saturating_add(b.minor_units()))
}

pub(super) fn difference(a: Quantity, b: Quantity) -> Quantity {
    Quantity::new(a.minor_units().saturating_sub(b.minor_units()))
}

#[cfg(test)]
mod tests {
    use ledger::view::Place;
    use ledger::{Allocation, LogTime, Origin, Sequence, TermsId, TransactionId};

    use super::*;
    use crate::transaction::key::Key;

    /// Returns an allocation that locks `number` minor units.
    fn allocation(number: u8) -> LiveOutput {
        let party = Key::from_seed([1; 32]).party();
        let contract = Contract::Allocation(Allocation {
            terms: TermsId::from_bytes([number; 32]),
            leg: 0,
            asset: cash(),
            quantity: Quantity::new(i128::from(number)),
            payer: party,
            return_to: party,
            expires_at: LogTime::ZERO,
        });
        let origin = Origin { transaction: TransactionId::from_bytes([number; 32]), index: 0 };
        let place = Place { sequence: Sequence::default(), index: 0 };
        LiveOutput { id: origin.output_id(&contract), origin, place, contract }
    }

    fn cash() -> AssetType {
        AssetType { issuer: Key::from_seed([2; 32]).party(), symbol: "CASH".parse().expect("letters") }
    }

    fn allocated(funds: &Funds) -> i128 {
        funds.stock(&cash()).allocated.minor_units()
    }

    /// Returns test funds whose holdings are being reread. Allocations 1 and 2 exist before the read starts. During the
    /// read, allocation 1 is consumed, allocation 4 is created, and allocation 2 is inserted again.
    fn funds_during_refresh() -> Funds {
        let mut funds = Funds::default();
        [1, 2].map(allocation).iter().for_each(|output| funds.insert(output));
        funds.begin_refresh();
        funds.spend(&[allocation(1)]);
        [2, 4].map(allocation).iter().for_each(|output| funds.insert(output));
        assert_eq!(allocated(&funds), 2 + 4);
        funds
    }

    #[test]
    fn a_failed_refresh_keeps_all_allocations() {
        let mut funds = funds_during_refresh();
        funds.abandon_refresh();
        assert_eq!(allocated(&funds), 2 + 4);
        funds.spend(&[allocation(2), allocation(4)]);
        assert_eq!(allocated(&funds), 0);
    }

    #[test]
    fn a_refresh_drops_settled_allocations_and_does_not_restore_consumed_ones() {
        let mut funds = funds_during_refresh();
        // Finish the refresh with allocation 1, which was read before it was consumed, and allocation 8, which another
        // process created. Allocation 2 is missing, because another party has settled it.
        funds.end_refresh(&[1, 8].map(allocation));
        assert_eq!(allocated(&funds), 4 + 8);
    }
}
