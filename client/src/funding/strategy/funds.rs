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
const RANDOM_INPUT_CANDIDATES_MAX: usize = 8;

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
        saturating_sum(self.free, self.claimed)
    }
}

#[derive(Debug, Default)]
struct AssetFunds {
    free_positions: BTreeMap<PositionSortKey, LiveOutput>,
    positions_left_for_other_processes: BTreeMap<PositionSortKey, LiveOutput>,
    claimed_positions: BTreeMap<OutputId, LiveOutput>,
    free_sum: Total,
    claimed_sum: Total,
    /// Whether another process with the same key is spending this asset. If so, newly discovered positions are left for
    /// that process.
    is_used_by_other_process: bool,
    /// The position most recently set aside as a spare for other processes with the same key.
    spare_position: Option<PositionSortKey>,
    /// Whether to create an extra position to replace the spare position that was left for other processes. Set once a
    /// request has had to wait for funds.
    should_replace_spare: bool,
}

/// A sort key that orders positions by ascending quantity.
type PositionSortKey = (Quantity, OutputId);

fn position_sort_key(position: &LiveOutput) -> PositionSortKey {
    (quantity_of(position), position.id)
}

/// One party's positions by asset, and its grants.
#[derive(Debug, Default)]
pub(super) struct Funds {
    funds_by_asset: BTreeMap<AssetType, AssetFunds>,
    /// The asset and quantity of each free position, used to find the position by its id.
    free_positions_by_id: HashMap<OutputId, (AssetType, Quantity)>,
    /// The asset of each position that is reserved for an in-flight transaction.
    claimed_positions_by_id: HashMap<OutputId, AssetType>,
    allocations: AllocatedFunds,
    grants_by_asset: BTreeMap<AssetType, LiveOutput>,
    pending_refresh: Option<PendingRefresh>,
}

/// The funds locked in the party's open proposals.
///
/// Settled proposals are noticed only when the holdings are reread, so a busy party can accumulate half a million
/// entries between reads. The entries are stored in a B-tree, which grows without pauses for rehashing, and each read
/// replaces the whole tree.
#[derive(Debug, Default)]
struct AllocatedFunds {
    amounts_by_output_id: BTreeMap<OutputId, (AssetType, Quantity)>,
    totals_by_asset: BTreeMap<AssetType, Total>,
}

impl AllocatedFunds {
    fn insert(&mut self, id: OutputId, asset: AssetType, quantity: Quantity) {
        if self.amounts_by_output_id.insert(id, (asset, quantity)).is_none() {
            self.totals_by_asset.entry(asset).or_default().add(quantity);
        }
    }

    fn remove(&mut self, id: &OutputId) {
        if let Some((asset, quantity)) = self.amounts_by_output_id.remove(id) {
            self.totals_by_asset.entry(asset).or_default().subtract(quantity);
        }
    }

    fn sum_of(&self, asset: &AssetType) -> Quantity {
        self.totals_by_asset.get(asset).copied().unwrap_or_default().to_quantity_saturating()
    }
}

/// The state that is needed to merge an in-progress read of the party's holdings with the changes made since the read
/// started.
#[derive(Debug)]
struct PendingRefresh {
    /// The ids of the positions that were not reserved for any transaction when the read of the holdings started.
    unclaimed_position_ids: BTreeSet<OutputId>,
    /// The allocations that existed when the read of the party's holdings started, and have not been consumed since.
    allocations: AllocatedFunds,
    /// The ids of the outputs consumed since the read of the party's holdings started. The read may still report them
    /// as unspent.
    consumed_output_ids: BTreeSet<OutputId>,
}

impl Funds {
    /// Adds an unspent output, unless it is already known. A position that was left for other processes becomes free
    /// again.
    pub(super) fn insert(&mut self, output: &LiveOutput) {
        match &output.contract {
            Contract::Position(held) => {
                if !self.claimed_positions_by_id.contains_key(&output.id)
                    && self.free_positions_by_id.insert(output.id, (held.asset, held.quantity)).is_none()
                {
                    let asset_funds = self.funds_by_asset.entry(held.asset).or_default();
                    asset_funds.free_positions.insert((held.quantity, output.id), *output);
                    asset_funds.positions_left_for_other_processes.remove(&position_sort_key(output));
                    asset_funds.free_sum.add(held.quantity);
                }
            }
            Contract::Grant(grant) => {
                self.grants_by_asset.insert(grant.asset, *output);
            }
            Contract::Allocation(locked) => {
                let before = self
                    .pending_refresh
                    .as_ref()
                    .is_some_and(|refresh| refresh.allocations.amounts_by_output_id.contains_key(&output.id));
                if !before {
                    self.allocations.insert(output.id, locked.asset, locked.quantity);
                }
            }
        }
    }

    /// Records that a read of the party's holdings has started, so that its result can be merged with later local
    /// changes.
    pub(super) fn begin_refresh(&mut self) {
        self.abandon_refresh();
        let parked_ids = self
            .funds_by_asset
            .values()
            .flat_map(|asset_funds| asset_funds.positions_left_for_other_processes.keys().map(|(_, id)| id));
        self.pending_refresh = Some(PendingRefresh {
            unclaimed_position_ids: self.free_positions_by_id.keys().chain(parked_ids).copied().collect(),
            allocations: std::mem::take(&mut self.allocations),
            consumed_output_ids: BTreeSet::new(),
        });
    }

    /// Discards the state of a failed read of the holdings, if there is one, without changing the funds.
    pub(super) fn abandon_refresh(&mut self) {
        if let Some(refresh) = self.pending_refresh.take() {
            let new_allocations = std::mem::replace(&mut self.allocations, refresh.allocations);
            for (id, (asset, quantity)) in new_allocations.amounts_by_output_id {
                self.allocations.insert(id, asset, quantity);
            }
        }
    }

    /// Applies the holdings that were reread from the ledger. Free positions that are missing from the result are
    /// removed, and unknown positions are added, because another process has spent or created them.
    pub(super) fn end_refresh(&mut self, unspent: &[LiveOutput]) {
        let Some(PendingRefresh { unclaimed_position_ids: free, consumed_output_ids: consumed, .. }) =
            self.pending_refresh.take()
        else {
            return;
        };
        let unspent_ids: BTreeSet<OutputId> = unspent.iter().map(|output| output.id).collect();
        for spent in free.difference(&unspent_ids) {
            self.remove_free_position(spent);
        }
        for asset_funds in self.funds_by_asset.values_mut() {
            asset_funds
                .positions_left_for_other_processes
                .retain(|(_, id), _| unspent_ids.contains(id) || !free.contains(id));
        }
        self.grants_by_asset.retain(|_, grant| unspent_ids.contains(&grant.id));
        for output in unspent.iter().filter(|output| !consumed.contains(&output.id)) {
            let Contract::Position(held) = &output.contract else {
                self.insert(output);
                continue;
            };
            if self.free_positions_by_id.contains_key(&output.id)
                || self.claimed_positions_by_id.contains_key(&output.id)
            {
                continue;
            }
            let asset_funds = self.funds_by_asset.entry(held.asset).or_default();
            if (asset_funds.is_used_by_other_process && held.quantity.is_positive())
                || asset_funds.positions_left_for_other_processes.contains_key(&position_sort_key(output))
            {
                asset_funds.positions_left_for_other_processes.insert(position_sort_key(output), *output);
            } else {
                self.insert(output);
            }
        }
    }

    fn leave_position_for_other_processes(&mut self, position: &LiveOutput) {
        if self.free_positions_by_id.contains_key(&position.id) && quantity_of(position).is_positive() {
            self.remove_free_position(&position.id);
            self.funds_by_asset
                .entry(position.contract.asset())
                .or_default()
                .positions_left_for_other_processes
                .insert(position_sort_key(position), *position);
        }
    }

    /// Records that another process is spending this asset, and stops using the positions that it may spend: all free
    /// positions on the first call, and only the given positions on later calls.
    pub(super) fn mark_used_by_other_process(&mut self, asset: &AssetType, contended_positions: &[LiveOutput]) {
        let was_shared =
            std::mem::replace(&mut self.funds_by_asset.entry(*asset).or_default().is_used_by_other_process, true);
        let positions =
            if was_shared { contended_positions.to_vec() } else { self.free_positions(asset).copied().collect() };
        positions
            .iter()
            .filter(|position| position.contract.asset() == *asset)
            .for_each(|position| self.leave_position_for_other_processes(position));
    }

    pub(super) fn mark_unused_by_other_processes(&mut self, asset: &AssetType) {
        self.funds_by_asset.entry(*asset).and_modify(|asset_funds| asset_funds.is_used_by_other_process = false);
        self.reclaim_smallest_left_for_others(asset, usize::MAX);
    }

    /// Frees and returns up to `count` of the smallest positions that were left for other processes with the same key.
    pub(super) fn reclaim_smallest_left_for_others(&mut self, asset: &AssetType, count: usize) -> Vec<LiveOutput> {
        let positions: Vec<LiveOutput> = self.positions_left_for_other_processes(asset).take(count).copied().collect();
        positions.iter().for_each(|position| self.insert(position));
        positions
    }

    /// Returns the asset's positions that are left for other processes with the same key, in ascending order of
    /// quantity.
    pub(super) fn positions_left_for_other_processes(
        &self,
        asset: &AssetType,
    ) -> Values<'_, PositionSortKey, LiveOutput> {
        self.funds_by_asset
            .get(asset)
            .map(|asset_funds| asset_funds.positions_left_for_other_processes.values())
            .unwrap_or_default()
    }

    /// Leaves one free position for other processes with the same key. The position must hold at most half of the
    /// asset's funds, and at least a quarter of the average position's quantity.
    pub(super) fn set_aside_spare_position(&mut self, asset: &AssetType) {
        let stock = self.asset_totals(asset);
        let total = stock.total().minor_units();
        let average = total / i128::try_from(stock.positions().max(1)).unwrap_or(i128::MAX);
        let largest =
            self.free_positions(asset).rev().find(|position| quantity_of(position).minor_units() <= total / 2);
        if let Some(spare) = largest.filter(|position| quantity_of(position).minor_units() >= average / 4).copied() {
            self.leave_position_for_other_processes(&spare);
            let asset_funds = self.funds_by_asset.entry(*asset).or_default();
            (asset_funds.spare_position, asset_funds.should_replace_spare) = (Some(position_sort_key(&spare)), false);
        }
    }

    pub(super) fn has_spare_position(&self, asset: &AssetType) -> bool {
        self.funds_by_asset.get(asset).is_some_and(|funds| {
            funds.spare_position.is_some_and(|spare| funds.positions_left_for_other_processes.contains_key(&spare))
        })
    }

    /// Requests an extra position of this asset to replace the spare position that was left for other processes. Called
    /// when a request has to wait for funds.
    pub(super) fn request_spare_replacement(&mut self, asset: &AssetType) {
        self.funds_by_asset.entry(*asset).and_modify(|asset_funds| asset_funds.should_replace_spare = true);
    }

    /// Returns the number of the asset's positions, for comparison with the strategy's target. Includes the spare
    /// position left for other processes, unless it is due to be replaced.
    pub(super) fn pool_size(&self, asset: &AssetType) -> usize {
        let Some(funds) = self.funds_by_asset.get(asset) else { return 0 };
        funds.free_positions.len()
            + funds.claimed_positions.len()
            + usize::from(!funds.should_replace_spare && self.has_spare_position(asset))
    }

    fn remove_free_position(&mut self, id: &OutputId) {
        let Some((asset, quantity)) = self.free_positions_by_id.remove(id) else { return };
        if let Some(asset_funds) = self.funds_by_asset.get_mut(&asset) {
            asset_funds.free_positions.remove(&(quantity, *id));
            asset_funds.free_sum.subtract(quantity);
        }
    }

    fn remove_allocation(&mut self, id: &OutputId) {
        self.allocations.remove(id);
        if let Some(refresh) = &mut self.pending_refresh {
            refresh.allocations.remove(id);
        }
    }

    pub(super) fn grant_for(&self, asset: &AssetType) -> Option<LiveOutput> {
        self.grants_by_asset.get(asset).copied()
    }

    pub(super) fn asset_totals(&self, asset: &AssetType) -> Stock {
        let before = self.pending_refresh.as_ref().map(|refresh| refresh.allocations.sum_of(asset)).unwrap_or_default();
        let allocated = saturating_sum(self.allocations.sum_of(asset), before);
        let Some(asset_funds) = self.funds_by_asset.get(asset) else { return Stock { allocated, ..Stock::default() } };
        Stock {
            free: asset_funds.free_sum.to_quantity_saturating(),
            claimed: asset_funds.claimed_sum.to_quantity_saturating(),
            free_positions: asset_funds.free_positions.len(),
            claimed_positions: asset_funds.claimed_positions.len(),
            allocated,
        }
    }

    pub(super) fn totals_by_asset(&self) -> BTreeMap<AssetType, Stock> {
        let with_parked = |asset: &AssetType| {
            let mut stock = self.asset_totals(asset);
            stock.free =
                self.positions_left_for_other_processes(asset).map(quantity_of).fold(stock.free, saturating_sum);
            stock.free_positions += self.positions_left_for_other_processes(asset).len();
            (*asset, stock)
        };
        self.funds_by_asset.keys().map(with_parked).filter(|(_, stock)| stock.positions() > 0).collect()
    }

    /// Returns the asset's free positions, in ascending order of quantity.
    pub(super) fn free_positions(&self, asset: &AssetType) -> impl DoubleEndedIterator<Item = &LiveOutput> {
        self.funds_by_asset.get(asset).into_iter().flat_map(|asset_funds| asset_funds.free_positions.values())
    }

    /// Returns the asset's positions that are reserved for in-flight transactions.
    pub(super) fn claimed_positions(&self, asset: &AssetType) -> impl Iterator<Item = &LiveOutput> {
        self.funds_by_asset.get(asset).into_iter().flat_map(|asset_funds| asset_funds.claimed_positions.values())
    }

    /// Reserves the given positions for a transaction. Panics if any of them is not free.
    pub(super) fn claim(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            assert!(self.free_positions_by_id.remove(&output.id).is_some(), "only free positions can be claimed");
            let quantity = quantity_of(output);
            if let Some(asset_funds) = self.funds_by_asset.get_mut(&output.contract.asset()) {
                asset_funds.free_positions.remove(&(quantity, output.id));
                asset_funds.free_sum.subtract(quantity);
                asset_funds.claimed_sum.add(quantity);
                asset_funds.claimed_positions.insert(output.id, *output);
            }
            self.claimed_positions_by_id.insert(output.id, output.contract.asset());
        }
    }

    /// Releases positions that were reserved for a transaction, making them free again.
    pub(super) fn release(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            if self.remove_claim(&output.id) {
                self.insert(output);
            }
        }
    }

    /// Removes outputs that have been spent, whether they were free or reserved for a transaction.
    pub(super) fn remove_spent(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            match &output.contract {
                Contract::Position(held) => {
                    if !self.remove_claim(&output.id) {
                        self.funds_by_asset.entry(held.asset).and_modify(|funds| {
                            _ = funds.positions_left_for_other_processes.remove(&position_sort_key(output))
                        });
                        self.remove_free_position(&output.id);
                    }
                }
                Contract::Allocation(_) => self.remove_allocation(&output.id),
                Contract::Grant(_) => {}
            }
            if let Some(refresh) = &mut self.pending_refresh {
                refresh.consumed_output_ids.insert(output.id);
            }
        }
    }

    fn remove_claim(&mut self, id: &OutputId) -> bool {
        let Some(asset) = self.claimed_positions_by_id.remove(id) else { return false };
        if let Some(asset_funds) = self.funds_by_asset.get_mut(&asset)
            && let Some(output) = asset_funds.claimed_positions.remove(id)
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
        holdings::select_inputs(self.free_positions(asset).rev().copied(), required, inputs_max)
            .ok_or_else(|| self.classify_shortage(asset, required, inputs_max))
    }

    /// The largest free positions that one transaction can spend together.
    pub(super) fn largest_free_positions(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        holdings::skip_overflowing(self.free_positions(asset).rev().copied()).take(inputs_max).collect()
    }

    /// The smallest free positions that one transaction can spend together.
    pub(super) fn smallest_free_positions(&self, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        holdings::skip_overflowing(self.free_positions(asset).take(inputs_max).copied()).collect()
    }

    /// Picks a random free position among those that are more than half the size of the largest.
    pub(super) fn random_large_position(&self, asset: &AssetType, entropy: &dyn Entropy) -> Option<LiveOutput> {
        let largest = quantity_of(self.free_positions(asset).next_back()?).minor_units();
        let class = |output: &&LiveOutput| quantity_of(output).minor_units() > largest / 2;
        let candidates: Vec<&LiveOutput> =
            self.free_positions(asset).rev().take_while(class).take(RANDOM_INPUT_CANDIDATES_MAX).collect();
        let index = next_u64(entropy) % u64::try_from(candidates.len().max(1)).unwrap_or(1);
        candidates.get(usize::try_from(index).unwrap_or_default()).copied().copied()
    }

    /// Returns the smallest free position that holds at least `required`.
    pub(super) fn smallest_position_covering(&self, asset: &AssetType, required: Quantity) -> Option<LiveOutput> {
        let from = (required, OutputId::from_bytes([0; 32]));
        self.funds_by_asset.get(asset)?.free_positions.range(from..).next().map(|(_, output)| *output)
    }

    /// Returns the most severe shortage among the required amounts, or `None` if one transaction can cover them all.
    pub(super) fn worst_shortage(&self, needs: &[(AssetType, Quantity)], inputs_max: usize) -> Option<Shortage> {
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
    pub(super) fn classify_shortage(&self, asset: &AssetType, required: Quantity, inputs_max: usize) -> Shortage {
        let Stock { free, claimed, allocated, .. } = self.asset_totals(asset);
        if free >= required {
            Shortage::Fragmented { wanted: required, inputs_max }
        } else if saturating_sum(saturating_sum(free, claimed), allocated) >= required {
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
pub(super) fn saturating_sum(a: Quantity, b: Quantity) -> Quantity {
    Quantity::new(a.minor_units().saturating_add(b.minor_units()))
}

pub(super) fn saturating_difference(a: Quantity, b: Quantity) -> Quantity {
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

    fn allocated_units(funds: &Funds) -> i128 {
        funds.asset_totals(&cash()).allocated.minor_units()
    }

    /// Returns test funds whose holdings are being reread. Allocations 1 and 2 exist before the read starts. During the
    /// read, allocation 1 is consumed, allocation 4 is created, and allocation 2 is inserted again.
    fn funds_during_refresh() -> Funds {
        let mut funds = Funds::default();
        [1, 2].map(allocation).iter().for_each(|output| funds.insert(output));
        funds.begin_refresh();
        funds.remove_spent(&[allocation(1)]);
        [2, 4].map(allocation).iter().for_each(|output| funds.insert(output));
        assert_eq!(allocated_units(&funds), 2 + 4);
        funds
    }

    #[test]
    fn a_failed_refresh_keeps_all_allocations() {
        let mut funds = funds_during_refresh();
        funds.abandon_refresh();
        assert_eq!(allocated_units(&funds), 2 + 4);
        funds.remove_spent(&[allocation(2), allocation(4)]);
        assert_eq!(allocated_units(&funds), 0);
    }

    #[test]
    fn a_refresh_drops_settled_allocations_and_does_not_restore_consumed_ones() {
        let mut funds = funds_during_refresh();
        // Finish the refresh with allocation 1, which was read before it was consumed, and allocation 8, which another
        // process created. Allocation 2 is missing, because another party has settled it.
        funds.end_refresh(&[1, 8].map(allocation));
        assert_eq!(allocated_units(&funds), 4 + 8);
    }
}
