//! Input selection: chooses which positions pay for which requests. Most contention strategies differ mainly in this
//! choice.
//!
//! Given the free positions and the requests at the head of a queue, this module decides how many requests the next
//! transaction includes, and which positions it spends and creates. The module never reserves positions or waits.

use std::collections::BTreeSet;

use ledger::view::LiveOutput;
use ledger::{AssetType, OutputId, Quantity};
use seams::Entropy;
use seams::saturating;

use super::funds::{Funds, quantity_of, saturating_difference, saturating_sum};
use super::request::{PendingRequest, QueueKind};
use super::sizes::RequestSizeEstimate;
use crate::connection::holdings::{MergePlan, skip_overflowing};
use crate::transaction::faults::Shortage;

/// The maximum number of extra positions that a transaction merges beyond the inputs that it needs.
const EXTRA_MERGE_INPUTS_MAX: usize = 16;
/// The maximum number of positions into which a transaction splits its change.
const SPLIT_OUTPUTS_MAX: usize = 1_000;
/// The maximum number of inputs in a rebalancing transaction, which replaces a party's undersized and oversized
/// positions.
const REBALANCE_INPUTS_MAX: usize = 256;

/// The algorithm that selects a transaction's input positions.
#[derive(Debug)]
pub(super) enum InputSelector {
    /// Selects all positions of the asset, so that every payment also merges them.
    AllPositions,
    /// Selects the largest positions, even if another transaction is using them.
    LargestIgnoringClaims,
    /// Divides the funds into about `target_shard_count` positions of similar size, and selects one of them for each
    /// transaction.
    EqualShards {
        /// The number of positions that the pool should contain.
        target_shard_count: usize,
    },
    /// Selects the smallest sufficient position from a pool in which each position holds one to two times the p99
    /// request size. Larger requests are paid from a single position that holds the remaining funds.
    BestFitFromPool(SizedPositionPool),
    /// Selects no positions, and instead creates a negative position under a grant.
    NegativePositionUnderGrant,
}

/// The state of [`InputSelector::BestFitFromPool`], which maintains a pool of positions whose sizes match recent
/// requests.
#[derive(Debug)]
pub(super) struct SizedPositionPool {
    pub(super) target_position_count: usize,
    pub(super) request_size_estimate: RequestSizeEstimate,
}

/// The amount of each asset that one request or swap needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct FundsDemand<'a> {
    pub(super) required_funds: &'a [(AssetType, Quantity)],
}

impl FundsDemand<'_> {
    fn first_quantity(&self) -> Quantity {
        self.required_funds.first().map(|(_, quantity)| *quantity).unwrap_or_default()
    }

    fn first_asset(&self) -> Option<AssetType> {
        self.required_funds.first().map(|(asset, _)| *asset)
    }
}

/// The size limits for the next transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransactionLimits {
    /// The maximum number of requests in the transaction.
    pub(super) requests_max: usize,
    /// The maximum number of input positions in the transaction.
    pub(super) inputs_max: usize,
}

/// The requests, inputs and split outputs selected for the next transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// The number of requests that the transaction takes from the head of the queue.
    pub(super) request_count: usize,
    pub(super) inputs: Vec<LiveOutput>,
    pub(super) grants: Vec<LiveOutput>,
    pub(super) split_outputs: Vec<(AssetType, Quantity)>,
}

/// The reason why funds cannot be selected for a queue's first request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SelectionFailure {
    /// The funds are reserved for transactions in flight, so the request must wait until they are released.
    WaitForReservedFunds,
    /// The funds are too fragmented for one transaction, so this merge must be sent first.
    NeedsMerge(Selection),
    /// A position of exactly `amount` must first be split off, to pay for the first `request_count` requests.
    NeedsSplit { asset: AssetType, amount: Quantity, request_count: usize },
    /// The first request cannot be paid.
    InsufficientFunds(Shortage),
    /// No pooled position can pay the first request. The request must move to the remainder queue, which is paid from
    /// the one large position that holds the party's remaining funds.
    MoveToRemainderQueue,
    /// The party has no grant (an issuer's permission to hold negative positions) for a required asset.
    NoGrant,
}

impl InputSelector {
    /// Chooses the queue for a request. [`Self::BestFitFromPool`] also adds the request's amount to its estimate of
    /// request sizes.
    pub(super) fn choose_queue(&mut self, request: &PendingRequest) -> QueueKind {
        if let Some((reservation, _)) = request.reservation_request() {
            if let Self::BestFitFromPool(pool) = self {
                reservation
                    .funds_per_swap
                    .iter()
                    .filter_map(|needs| needs.first())
                    .for_each(|(_, size)| pool.request_size_estimate.observe(*size));
            }
            return QueueKind::Reservations;
        }
        match self {
            Self::BestFitFromPool(pool) => {
                let size = request.first_required_quantity();
                pool.request_size_estimate.observe(size);
                if size <= pool.request_size_estimate.position_size_max() {
                    QueueKind::Main
                } else {
                    QueueKind::PaidFromRemainderPosition
                }
            }
            Self::AllPositions
            | Self::LargestIgnoringClaims
            | Self::EqualShards { .. }
            | Self::NegativePositionUnderGrant => QueueKind::Main,
        }
    }

    /// Chooses positions for the requests at the head of a queue, which must not be empty.
    pub(super) fn select(
        &self,
        funds: &Funds,
        queue: QueueKind,
        items: &[FundsDemand<'_>],
        bounds: TransactionLimits,
        entropy: &dyn Entropy,
    ) -> Result<Selection, SelectionFailure> {
        let items = items.get(..bounds.requests_max.min(items.len())).unwrap_or_default();
        match self {
            Self::AllPositions => select_all_positions(funds, items, bounds),
            Self::LargestIgnoringClaims => select_for_first_request(funds, items, bounds),
            Self::NegativePositionUnderGrant => select_grants(funds, items),
            Self::EqualShards { target_shard_count: target } => match leading_single_asset_demands(items) {
                Some((asset, items)) => select_shard(funds, *target, asset, items, bounds, entropy),
                None => select_for_first_request(funds, items, bounds),
            },
            Self::BestFitFromPool(pool) => match (leading_single_asset_demands(items), queue) {
                (Some((asset, items)), QueueKind::Main | QueueKind::Reservations) => {
                    pool.select_from_pool(funds, asset, items)
                }
                (Some((asset, items)), QueueKind::PaidFromRemainderPosition) => {
                    pool.select_from_remainder(funds, asset, items, bounds)
                }
                (None, _) => select_for_first_request(funds, items, bounds),
            },
        }
    }

    /// Selects the input positions for a funds reservation. If no pooled position is large enough, this falls back
    /// immediately to the position that holds the remaining funds, because a reservation cannot be requeued.
    pub(super) fn select_for_reservation(
        &self,
        funds: &Funds,
        items: &[FundsDemand<'_>],
        bounds: TransactionLimits,
        entropy: &dyn Entropy,
    ) -> Result<Selection, SelectionFailure> {
        match self.select(funds, QueueKind::Reservations, items, bounds, entropy) {
            Err(SelectionFailure::MoveToRemainderQueue) => {
                self.select(funds, QueueKind::PaidFromRemainderPosition, items, bounds, entropy)
            }
            selected => selected,
        }
    }
}

/// Returns extra inputs to merge with the funds that a transaction receives, which saves a separate merge transaction.
/// The largest free position of each asset is excluded, so that it stays available for payments.
pub(super) fn positions_to_merge(
    funds: &Funds,
    received: &BTreeSet<AssetType>,
    selection: &Selection,
    bounds: TransactionLimits,
) -> Vec<LiveOutput> {
    let inputs_left = bounds.inputs_max.saturating_sub(selection.inputs.len()).min(EXTRA_MERGE_INPUTS_MAX);
    // Skip an asset if twice its total would overflow 128 bits, because the received funds may double the total.
    let cannot_overflow = |asset: &&AssetType| {
        let total = funds.asset_totals(asset).total();
        total.checked_add(total).is_some()
    };
    let is_spent_from = |asset: &&AssetType| selection.inputs.iter().any(|output| output.contract.asset() == **asset);
    let all_but_largest = |asset| {
        let count = funds.asset_totals(asset).free_positions.saturating_sub(1);
        funds.free_positions(asset).take(count).filter(|output| quantity_of(output).is_positive())
    };
    let is_mergeable = |asset: &&AssetType| cannot_overflow(asset) && !is_spent_from(asset);
    received.iter().filter(is_mergeable).flat_map(all_but_largest).take(inputs_left).copied().collect()
}

/// Returns the first request's asset and the leading requests that need only that asset, or `None` if the first request
/// needs several assets or none.
fn leading_single_asset_demands<'a, 'b>(demands: &'a [FundsDemand<'b>]) -> Option<(AssetType, &'a [FundsDemand<'b>])> {
    let asset = demands.first()?.first_asset()?;
    let count =
        demands.iter().take_while(|item| item.required_funds.len() == 1 && item.first_asset() == Some(asset)).count();
    (count > 0).then(|| (asset, demands.split_at(count).0))
}

/// Returns the total amount of each asset that the requests need.
fn total_required_funds(demands: &[FundsDemand<'_>]) -> Vec<(AssetType, Quantity)> {
    let mut needs = std::collections::BTreeMap::new();
    for (asset, quantity) in demands.iter().flat_map(|item| item.required_funds) {
        let total = needs.entry(*asset).or_insert(Quantity::ZERO);
        *total = saturating_sum(*total, *quantity);
    }
    needs.into_iter().collect()
}

/// Returns the number of leading requests that `funds` can pay, and their total amount. All requests must be for the
/// same asset.
fn payable_count_and_total(demands: &[FundsDemand<'_>], funds: Quantity) -> (usize, Quantity) {
    let mut total = Quantity::ZERO;
    for (count, item) in demands.iter().enumerate() {
        match total.checked_add(item.first_quantity()).filter(|more| *more <= funds) {
            Some(more) => total = more,
            None => return (count, total),
        }
    }
    (demands.len(), total)
}

pub(super) fn total_quantity(outputs: &[LiveOutput]) -> Quantity {
    outputs.iter().map(quantity_of).fold(Quantity::ZERO, saturating_sum)
}

/// Decides how to handle a shortage of funds: wait for transactions in flight, merge positions, or fail. A request
/// never waits for funds locked in proposals, because other parties decide when a proposal ends.
fn action_for_shortage(
    funds: &Funds,
    asset: &AssetType,
    shortage: Shortage,
    bounds: TransactionLimits,
) -> SelectionFailure {
    match shortage {
        Shortage::Locked { wanted, free, claimed, .. } if saturating_sum(free, claimed) >= wanted => {
            SelectionFailure::WaitForReservedFunds
        }
        Shortage::Fragmented { wanted, .. } => {
            SelectionFailure::NeedsMerge(plan_merge(funds, asset, wanted, bounds.inputs_max))
        }
        Shortage::Locked { .. } | Shortage::Insufficient { .. } => SelectionFailure::InsufficientFunds(shortage),
    }
}

/// Plans the next transaction that merges small positions, so that `required` can eventually be paid with at most
/// `inputs_max` inputs.
pub(super) fn plan_merge(funds: &Funds, asset: &AssetType, required: Quantity, inputs_max: usize) -> Selection {
    let MergePlan { inputs, split_amount: piece } =
        MergePlan::plan(funds.free_positions(asset).rev().copied(), required, inputs_max.max(2));
    Selection { inputs, split_outputs: Vec::from_iter(piece.map(|piece| (*asset, piece))), ..Selection::default() }
}

/// Requests a merge of the asset that has the most selected positions. This is needed when a multi-asset request
/// reaches the input limit before all of its assets are funded.
fn merge_most_fragmented_asset(claim: &[LiveOutput]) -> SelectionFailure {
    let by_asset = claim.chunk_by(|one, next| one.contract.asset() == next.contract.asset());
    let claim = by_asset.max_by_key(|positions| positions.len()).unwrap_or_default().to_vec();
    SelectionFailure::NeedsMerge(Selection { inputs: claim, ..Selection::default() })
}

fn select_all_positions(
    funds: &Funds,
    items: &[FundsDemand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, SelectionFailure> {
    let can_pay_prefix = |count: &usize| {
        let needs = total_required_funds(items.get(..*count).unwrap_or_default());
        needs.iter().all(|(asset, needed)| funds.asset_totals(asset).free >= *needed)
    };
    // Try all requests first, because the funds usually cover them. Otherwise take the longest prefix that can be paid.
    let count = if can_pay_prefix(&items.len()) {
        items.len()
    } else {
        (1..items.len()).take_while(can_pay_prefix).last().unwrap_or(1)
    };
    let needs = total_required_funds(items.get(..count).unwrap_or_default());
    let mut selection = Selection { request_count: count, ..Selection::default() };
    for (asset, needed) in needs {
        let inputs_left = bounds.inputs_max.saturating_sub(selection.inputs.len());
        if inputs_left == 0 {
            return Err(merge_most_fragmented_asset(&selection.inputs));
        }
        let free_positions = funds.largest_free_positions(&asset, inputs_left);
        if total_quantity(&free_positions) < needed {
            return Err(action_for_shortage(
                funds,
                &asset,
                funds.classify_shortage(&asset, needed, inputs_left),
                bounds,
            ));
        }
        selection.inputs.extend(free_positions);
    }
    Ok(selection)
}

fn select_grants(funds: &Funds, demands: &[FundsDemand<'_>]) -> Result<Selection, SelectionFailure> {
    let has_grants = |needs: &[(AssetType, Quantity)]| needs.iter().all(|(asset, _)| funds.grant_for(asset).is_some());
    let count = demands.iter().take_while(|item| has_grants(item.required_funds)).count();
    if count == 0 {
        return Err(SelectionFailure::NoGrant);
    }
    let needs = total_required_funds(demands.get(..count).unwrap_or_default());
    let grants = needs.iter().filter_map(|(asset, _)| funds.grant_for(asset)).collect();
    Ok(Selection { request_count: count, grants, ..Selection::default() })
}

/// Selects inputs for the first request only, using the fewest positions of each asset that it needs.
fn select_for_first_request(
    funds: &Funds,
    items: &[FundsDemand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, SelectionFailure> {
    let mut selection = Selection { request_count: 1, ..Selection::default() };
    for (asset, needed) in total_required_funds(items.get(..1).unwrap_or_default()) {
        let inputs_left = bounds.inputs_max.saturating_sub(selection.inputs.len());
        match funds.select_inputs(&asset, needed, inputs_left) {
            Ok(claim) => selection.inputs.extend(claim),
            Err(Shortage::Fragmented { .. }) if inputs_left == 0 => {
                return Err(merge_most_fragmented_asset(&selection.inputs));
            }
            Err(shortage) => return Err(action_for_shortage(funds, &asset, shortage, bounds)),
        }
    }
    Ok(selection)
}

fn select_shard(
    funds: &Funds,
    target: usize,
    asset: AssetType,
    items: &[FundsDemand<'_>],
    bounds: TransactionLimits,
    entropy: &dyn Entropy,
) -> Result<Selection, SelectionFailure> {
    let shard = funds.random_large_position(&asset, entropy);
    let (count, paid) = payable_count_and_total(items, shard.as_ref().map(quantity_of).unwrap_or_default());
    let (count, paid, mut claim) = match shard {
        Some(shard) if count > 0 => (count, paid, vec![shard]),
        // No single free position is large enough, so combine several for the first request. That request stays at the
        // head of the queue until enough positions are free.
        _ => {
            let required_amount = items.first().map(|item| item.first_quantity()).unwrap_or_default();
            let claim = funds.select_inputs(&asset, required_amount, bounds.inputs_max);
            (1, required_amount, claim.map_err(|shortage| action_for_shortage(funds, &asset, shortage, bounds))?)
        }
    };
    let pool_size = funds.pool_size(&asset);
    let inputs_left = bounds.inputs_max.saturating_sub(claim.len()).min(EXTRA_MERGE_INPUTS_MAX);
    let too_many = pool_size.saturating_sub(target).min(inputs_left);
    let surplus_positions: Vec<LiveOutput> =
        funds.free_positions(&asset).filter(|output| !claim.contains(output)).take(too_many).copied().collect();
    claim = skip_overflowing(claim.into_iter().chain(surplus_positions)).collect();
    let change = saturating_difference(total_quantity(&claim), paid);
    let missing = target.saturating_sub(pool_size.saturating_sub(claim.len())).clamp(1, SPLIT_OUTPUTS_MAX);
    Ok(Selection {
        request_count: count,
        split_outputs: split_evenly(asset, change, missing),
        inputs: claim,
        grants: Vec::new(),
    })
}

/// Selects, for each asset, one position whose quantity equals the amount to pay, so that the transaction has no
/// change.
pub(super) fn select_without_change(
    funds: &Funds,
    items: &[FundsDemand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, SelectionFailure> {
    let items = items.get(..bounds.requests_max.min(items.len())).unwrap_or_default();
    let holding = |asset: &AssetType, amount| {
        funds.smallest_position_covering(asset, amount).filter(|it| quantity_of(it) == amount)
    };
    // Return early if the first request cannot be funded. The selection itself is not needed.
    select_for_first_request(funds, items, bounds)?;
    let Some((asset, items)) = leading_single_asset_demands(items) else {
        let needs = total_required_funds(items.get(..1).unwrap_or_default())
            .into_iter()
            .filter(|(_, amount)| amount.is_positive());
        let claim = needs.map(|(asset, amount)| {
            holding(&asset, amount).ok_or(SelectionFailure::NeedsSplit { asset, amount, request_count: 1 })
        });
        return Ok(Selection { request_count: 1, inputs: claim.collect::<Result<_, _>>()?, ..Selection::default() });
    };
    let largest = funds.largest_free_positions(&asset, bounds.inputs_max);
    let spendable_amount =
        largest.iter().map(quantity_of).filter(|it| it.is_positive()).fold(Quantity::ZERO, saturating_sum);
    let (count, amount) = payable_count_and_total(items, spendable_amount);
    let mut paid = amount;
    for (index, last) in items.iter().enumerate().take(count).rev() {
        if let Some(position) = holding(&asset, paid) {
            return Ok(Selection { request_count: index + 1, inputs: vec![position], ..Selection::default() });
        }
        paid = saturating_difference(paid, last.first_quantity());
    }
    Err(SelectionFailure::NeedsSplit { asset, amount, request_count: count })
}

/// Divides change evenly into `count` positions. The last position is omitted, because it is the transaction's ordinary
/// change.
pub(super) fn split_evenly(asset: AssetType, change: Quantity, count: usize) -> Vec<(AssetType, Quantity)> {
    let count = i128::try_from(count).unwrap_or(i128::MAX).min(change.minor_units()).max(1);
    let piece = Quantity::new(change.minor_units() / count);
    (1..count).map(|_| (asset, piece)).collect()
}

impl SizedPositionPool {
    /// Returns the position that holds the funds outside the pool. This is the asset's largest position, provided that
    /// it exceeds the pool's size range. Other oversized positions result from a changed size estimate, and still
    /// belong to the pool.
    fn remainder_position(&self, funds: &Funds, asset: &AssetType) -> Option<OutputId> {
        let reserved_positions = funds.claimed_positions(asset).map(|output| (quantity_of(output), output.id));
        let free = funds.free_positions(asset).next_back().map(|output| (quantity_of(output), output.id));
        let largest = reserved_positions.chain(free).max()?;
        (largest.0 > self.request_size_estimate.position_size_max()).then_some(largest.1)
    }

    fn select_from_pool(
        &self,
        funds: &Funds,
        asset: AssetType,
        items: &[FundsDemand<'_>],
    ) -> Result<Selection, SelectionFailure> {
        let remainder = self.remainder_position(funds, &asset);
        let in_pool = |output: &LiveOutput| Some(output.id) != remainder;
        let amount_for_prefix = |count: usize| {
            let prefix = items.get(..count).unwrap_or_default();
            prefix.iter().map(|item| item.first_quantity()).fold(Quantity::ZERO, saturating_sum)
        };
        let mut count = items.len();
        while count > 0 {
            if let Some(shard) = funds.smallest_position_covering(&asset, amount_for_prefix(count)).filter(in_pool) {
                return Ok(Selection { request_count: count, inputs: vec![shard], ..Selection::default() });
            }
            count /= 2;
        }
        // Wait only if every position in the pool is reserved. Waiting for a larger position while others are free
        // would delay later requests.
        let has_free_position = funds.free_positions(&asset).any(in_pool);
        let will_be_released = funds
            .claimed_positions(&asset)
            .any(|output| in_pool(output) && quantity_of(output) >= amount_for_prefix(1));
        if will_be_released && !has_free_position {
            Err(SelectionFailure::WaitForReservedFunds)
        } else {
            Err(SelectionFailure::MoveToRemainderQueue)
        }
    }

    fn select_from_remainder(
        &self,
        funds: &Funds,
        asset: AssetType,
        items: &[FundsDemand<'_>],
        bounds: TransactionLimits,
    ) -> Result<Selection, SelectionFailure> {
        let mut claim = self.positions_to_rebalance(funds, &asset, bounds.inputs_max);
        let (mut count, mut paid) = payable_count_and_total(items, total_quantity(&claim));
        if count == 0 {
            let required_amount = items.first().map(|item| item.first_quantity()).unwrap_or_default();
            let cover = funds.select_inputs(&asset, required_amount, bounds.inputs_max);
            claim = cover.map_err(|shortage| action_for_shortage(funds, &asset, shortage, bounds))?;
            (count, paid) = (1, required_amount);
        }
        let split_outputs =
            self.plan_pool_refill_outputs(funds, &asset, &claim, saturating_difference(total_quantity(&claim), paid));
        Ok(Selection { request_count: count, inputs: claim, split_outputs, grants: Vec::new() })
    }

    /// Returns the free positions to spend when rebalancing, largest first: the large position outside the pool, and
    /// any undersized or oversized positions. At most a quarter of the pool is taken, so the rest stays usable if the
    /// size estimate changes.
    fn positions_to_rebalance(&self, funds: &Funds, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        let remainder = self.remainder_position(funds, asset);
        let in_range = |output: &LiveOutput| {
            (self.request_size_estimate.position_size_min()..=self.request_size_estimate.position_size_max())
                .contains(&quantity_of(output))
                || Some(output.id) == remainder
        };
        let free_remainder = funds.free_positions(asset).next_back().filter(|output| Some(output.id) == remainder);
        let outside = funds
            .free_positions(asset)
            .rev()
            .filter(|output| !in_range(output))
            .take((self.target_position_count / 4).max(1));
        skip_overflowing(free_remainder.into_iter().chain(outside).copied())
            .take(inputs_max.min(REBALANCE_INPUTS_MAX))
            .collect()
    }

    /// Returns the new positions to split from `change` to bring the pool towards its target count. Any leftover change
    /// stays in one position.
    fn plan_pool_refill_outputs(
        &self,
        funds: &Funds,
        asset: &AssetType,
        claim: &[LiveOutput],
        change: Quantity,
    ) -> Vec<(AssetType, Quantity)> {
        let remainder = self.remainder_position(funds, asset);
        let is_usable = |output: &&LiveOutput| {
            quantity_of(output) >= self.request_size_estimate.position_size_min() && Some(output.id) != remainder
        };
        let usable_count = funds.free_positions(asset).filter(is_usable).count()
            + funds.claimed_positions(asset).filter(is_usable).count();
        let left = usable_count.saturating_sub(claim.iter().filter(is_usable).count());
        let missing = self.target_position_count.saturating_sub(1).saturating_sub(left);
        let piece = self.request_size_estimate.new_position_size().minor_units();
        if piece <= 0 {
            return Vec::new();
        }
        let affordable_count = saturating::to_usize(change.minor_units() / piece);
        // Create one position fewer than the change allows, so that the leftover change is at least as large as a pool
        // position.
        let count = missing.min(affordable_count.saturating_sub(1)).min(SPLIT_OUTPUTS_MAX);
        vec![(*asset, Quantity::new(piece)); count]
    }

    /// Plans a transaction that restores the number and sizes of the pooled positions without paying any request.
    /// Returns `None` if the pool is already close to its target.
    pub(super) fn plan_rebalance(&self, funds: &Funds, asset: &AssetType, inputs_max: usize) -> Option<Selection> {
        if !self.request_size_estimate.new_position_size().is_positive() {
            return None;
        }
        let claim = self.positions_to_rebalance(funds, asset, inputs_max);
        let split_outputs = self.plan_pool_refill_outputs(funds, asset, &claim, total_quantity(&claim));
        let threshold = (self.target_position_count / 8).max(1);
        let surplus = claim.len() > 1 + threshold;
        (surplus || split_outputs.len() >= threshold).then_some(Selection {
            request_count: 0,
            inputs: claim,
            split_outputs,
            grants: Vec::new(),
        })
    }
}
