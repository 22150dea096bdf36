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

use super::funds::{Funds, difference, quantity_of, sum};
use super::request::{PendingRequest, QueueKind};
use super::sizes::SizeEstimate;
use crate::connection::holdings::{Merge, skip_overflowing};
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
pub(super) enum Selector {
    /// Selects all positions of the asset, so that every payment also merges them.
    AllPositions,
    /// Selects the largest positions, even if another transaction is using them.
    IgnoreClaims,
    /// Divides the funds into about `target_count` positions of similar size, and selects one of them for each
    /// transaction.
    Shards {
        /// The number of positions that the pool should contain.
        target: usize,
    },
    /// Selects the smallest sufficient position from a pool in which each position holds one to two times the p99
    /// request size. Larger requests are paid from a single position that holds the remaining funds.
    Sized(SizedPool),
    /// Selects no positions, and instead creates a negative position under a grant.
    Bookkeeping,
}

/// The state of [`Selector::Sized`], which maintains a pool of positions whose sizes match recent requests.
#[derive(Debug)]
pub(super) struct SizedPool {
    pub(super) target: usize,
    pub(super) sizes: SizeEstimate,
}

/// The amount of each asset that one request or swap needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand<'a> {
    pub(super) needs: &'a [(AssetType, Quantity)],
}

impl Demand<'_> {
    fn size(&self) -> Quantity {
        self.needs.first().map(|(_, quantity)| *quantity).unwrap_or_default()
    }

    fn asset(&self) -> Option<AssetType> {
        self.needs.first().map(|(asset, _)| *asset)
    }
}

/// The size limits for the next transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransactionLimits {
    /// The maximum number of requests in the transaction.
    pub(super) items_max: usize,
    /// The maximum number of input positions in the transaction.
    pub(super) inputs_max: usize,
}

/// The requests, inputs and split outputs selected for the next transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// The number of requests that the transaction takes from the head of the queue.
    pub(super) request_count: usize,
    pub(super) claim: Vec<LiveOutput>,
    pub(super) grants: Vec<LiveOutput>,
    pub(super) split_outputs: Vec<(AssetType, Quantity)>,
}

/// The reason why funds cannot be selected for a queue's first request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NotSelected {
    /// The funds are reserved for transactions in flight, so the request must wait until they are released.
    Wait,
    /// The funds are too fragmented for one transaction, so this merge must be sent first.
    Merge(Selection),
    /// A position of exactly `amount` must first be split off, to pay for the first `items` requests.
    Split { asset: AssetType, amount: Quantity, items: usize },
    /// The first request cannot be paid.
    InsufficientFunds(Shortage),
    /// No pooled position can pay the first request. The request must move to the remainder queue, which is paid from
    /// the one large position that holds the party's remaining funds.
    MoveToRemainderQueue,
    /// The party has no grant (an issuer's permission to hold negative positions) for a required asset.
    NoGrant,
}

impl Selector {
    /// Chooses the queue for a request. [`Self::Sized`] also adds the request's amount to its estimate of request
    /// sizes.
    pub(super) fn queue_for(&mut self, item: &PendingRequest) -> QueueKind {
        if let Some((reservation, _)) = item.reservation_request() {
            if let Self::Sized(pool) = self {
                reservation
                    .swaps
                    .iter()
                    .filter_map(|needs| needs.first())
                    .for_each(|(_, size)| pool.sizes.observe(*size));
            }
            return QueueKind::Reservations;
        }
        match self {
            Self::Sized(pool) => {
                let size = item.size();
                pool.sizes.observe(size);
                if size <= pool.sizes.position_size_max() { QueueKind::Main } else { QueueKind::Remainder }
            }
            Self::AllPositions | Self::IgnoreClaims | Self::Shards { .. } | Self::Bookkeeping => QueueKind::Main,
        }
    }

    /// Chooses positions for the requests at the head of a queue, which must not be empty.
    pub(super) fn select(
        &self,
        funds: &Funds,
        queue: QueueKind,
        items: &[Demand<'_>],
        bounds: TransactionLimits,
        entropy: &dyn Entropy,
    ) -> Result<Selection, NotSelected> {
        let items = items.get(..bounds.items_max.min(items.len())).unwrap_or_default();
        match self {
            Self::AllPositions => select_all_positions(funds, items, bounds),
            Self::IgnoreClaims => select_for_first_request(funds, items, bounds),
            Self::Bookkeeping => select_grants(funds, items),
            Self::Shards { target } => match single_asset_prefix(items) {
                Some((asset, items)) => select_shard(funds, *target, asset, items, bounds, entropy),
                None => select_for_first_request(funds, items, bounds),
            },
            Self::Sized(pool) => match (single_asset_prefix(items), queue) {
                (Some((asset, items)), QueueKind::Main | QueueKind::Reservations) => {
                    pool.select_from_pool(funds, asset, items)
                }
                (Some((asset, items)), QueueKind::Remainder) => pool.select_from_remainder(funds, asset, items, bounds),
                (None, _) => select_for_first_request(funds, items, bounds),
            },
        }
    }

    /// Selects the input positions for a funds reservation. If no pooled position is large enough, this falls back
    /// immediately to the position that holds the remaining funds, because a reservation cannot be requeued.
    pub(super) fn select_for_reservation(
        &self,
        funds: &Funds,
        items: &[Demand<'_>],
        bounds: TransactionLimits,
        entropy: &dyn Entropy,
    ) -> Result<Selection, NotSelected> {
        match self.select(funds, QueueKind::Reservations, items, bounds, entropy) {
            Err(NotSelected::MoveToRemainderQueue) => self.select(funds, QueueKind::Remainder, items, bounds, entropy),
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
    let inputs_left = bounds.inputs_max.saturating_sub(selection.claim.len()).min(EXTRA_MERGE_INPUTS_MAX);
    // Skip an asset if twice its total would overflow 128 bits, because the received funds may double the total.
    let cannot_overflow = |asset: &&AssetType| {
        let total = funds.stock(asset).total();
        total.checked_add(total).is_some()
    };
    let is_spent_from = |asset: &&AssetType| selection.claim.iter().any(|output| output.contract.asset() == **asset);
    let all_but_largest = |asset| {
        let count = funds.stock(asset).free_positions.saturating_sub(1);
        funds.free(asset).take(count).filter(|output| quantity_of(output).is_positive())
    };
    let is_mergeable = |asset: &&AssetType| cannot_overflow(asset) && !is_spent_from(asset);
    received.iter().filter(is_mergeable).flat_map(all_but_largest).take(inputs_left).copied().collect()
}

/// Returns the first request's asset and the leading requests that need only that asset, or `None` if the first request
/// needs several assets or none.
fn single_asset_prefix<'a, 'b>(items: &'a [Demand<'b>]) -> Option<(AssetType, &'a [Demand<'b>])> {
    let asset = items.first()?.asset()?;
    let count = items.iter().take_while(|item| item.needs.len() == 1 && item.asset() == Some(asset)).count();
    (count > 0).then(|| (asset, items.split_at(count).0))
}

/// Returns the total amount of each asset that the requests need.
fn total_needs(items: &[Demand<'_>]) -> Vec<(AssetType, Quantity)> {
    let mut needs = std::collections::BTreeMap::new();
    for (asset, quantity) in items.iter().flat_map(|item| item.needs) {
        let total = needs.entry(*asset).or_insert(Quantity::ZERO);
        *total = sum(*total, *quantity);
    }
    needs.into_iter().collect()
}

/// Returns the number of leading requests that `funds` can pay, and their total amount. All requests must be for the
/// same asset.
fn payable_prefix(items: &[Demand<'_>], funds: Quantity) -> (usize, Quantity) {
    let mut total = Quantity::ZERO;
    for (count, item) in items.iter().enumerate() {
        match total.checked_add(item.size()).filter(|more| *more <= funds) {
            Some(more) => total = more,
            None => return (count, total),
        }
    }
    (items.len(), total)
}

pub(super) fn total_of(outputs: &[LiveOutput]) -> Quantity {
    outputs.iter().map(quantity_of).fold(Quantity::ZERO, sum)
}

/// Decides how to handle a shortage of funds: wait for transactions in flight, merge positions, or fail. A request
/// never waits for funds locked in proposals, because other parties decide when a proposal ends.
fn action_for_shortage(funds: &Funds, asset: &AssetType, shortage: Shortage, bounds: TransactionLimits) -> NotSelected {
    match shortage {
        Shortage::Locked { wanted, free, claimed, .. } if sum(free, claimed) >= wanted => NotSelected::Wait,
        Shortage::Fragmented { wanted, .. } => NotSelected::Merge(plan_merge(funds, asset, wanted, bounds.inputs_max)),
        Shortage::Locked { .. } | Shortage::Insufficient { .. } => NotSelected::InsufficientFunds(shortage),
    }
}

/// Plans the next transaction that merges small positions, so that `required` can eventually be paid with at most
/// `inputs_max` inputs.
pub(super) fn plan_merge(funds: &Funds, asset: &AssetType, required: Quantity, inputs_max: usize) -> Selection {
    let Merge { inputs, split_amount: piece } =
        Merge::plan(funds.free(asset).rev().copied(), required, inputs_max.max(2));
    Selection {
        claim: inputs,
        split_outputs: Vec::from_iter(piece.map(|piece| (*asset, piece))),
        ..Selection::default()
    }
}

/// Requests a merge of the asset that has the most selected positions. This is needed when a multi-asset request
/// reaches the input limit before all of its assets are funded.
fn merge_most_numerous(claim: &[LiveOutput]) -> NotSelected {
    let by_asset = claim.chunk_by(|one, next| one.contract.asset() == next.contract.asset());
    let claim = by_asset.max_by_key(|positions| positions.len()).unwrap_or_default().to_vec();
    NotSelected::Merge(Selection { claim, ..Selection::default() })
}

fn select_all_positions(
    funds: &Funds,
    items: &[Demand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, NotSelected> {
    let payable = |count: &usize| {
        let needs = total_needs(items.get(..*count).unwrap_or_default());
        needs.iter().all(|(asset, needed)| funds.stock(asset).free >= *needed)
    };
    // Try all requests first, because the funds usually cover them. Otherwise take the longest prefix that can be paid.
    let count =
        if payable(&items.len()) { items.len() } else { (1..items.len()).take_while(payable).last().unwrap_or(1) };
    let needs = total_needs(items.get(..count).unwrap_or_default());
    let mut selection = Selection { request_count: count, ..Selection::default() };
    for (asset, needed) in needs {
        let inputs_left = bounds.inputs_max.saturating_sub(selection.claim.len());
        if inputs_left == 0 {
            return Err(merge_most_numerous(&selection.claim));
        }
        let all = funds.largest(&asset, inputs_left);
        if total_of(&all) < needed {
            return Err(action_for_shortage(funds, &asset, funds.shortage(&asset, needed, inputs_left), bounds));
        }
        selection.claim.extend(all);
    }
    Ok(selection)
}

fn select_grants(funds: &Funds, items: &[Demand<'_>]) -> Result<Selection, NotSelected> {
    let granted = |needs: &[(AssetType, Quantity)]| needs.iter().all(|(asset, _)| funds.grant(asset).is_some());
    let count = items.iter().take_while(|item| granted(item.needs)).count();
    if count == 0 {
        return Err(NotSelected::NoGrant);
    }
    let needs = total_needs(items.get(..count).unwrap_or_default());
    let grants = needs.iter().filter_map(|(asset, _)| funds.grant(asset)).collect();
    Ok(Selection { request_count: count, grants, ..Selection::default() })
}

/// Selects inputs for the first request only, using the fewest positions of each asset that it needs.
fn select_for_first_request(
    funds: &Funds,
    items: &[Demand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, NotSelected> {
    let mut selection = Selection { request_count: 1, ..Selection::default() };
    for (asset, needed) in total_needs(items.get(..1).unwrap_or_default()) {
        let inputs_left = bounds.inputs_max.saturating_sub(selection.claim.len());
        match funds.select_inputs(&asset, needed, inputs_left) {
            Ok(claim) => selection.claim.extend(claim),
            Err(Shortage::Fragmented { .. }) if inputs_left == 0 => return Err(merge_most_numerous(&selection.claim)),
            Err(shortage) => return Err(action_for_shortage(funds, &asset, shortage, bounds)),
        }
    }
    Ok(selection)
}

fn select_shard(
    funds: &Funds,
    target: usize,
    asset: AssetType,
    items: &[Demand<'_>],
    bounds: TransactionLimits,
    entropy: &dyn Entropy,
) -> Result<Selection, NotSelected> {
    let shard = funds.random_largest(&asset, entropy);
    let (count, paid) = payable_prefix(items, shard.as_ref().map(quantity_of).unwrap_or_default());
    let (count, paid, mut claim) = match shard {
        Some(shard) if count > 0 => (count, paid, vec![shard]),
        // No single free position is large enough, so combine several for the first request. That request stays at the
        // head of the queue until enough positions are free.
        _ => {
            let needed = items.first().map(|item| item.size()).unwrap_or_default();
            let claim = funds.select_inputs(&asset, needed, bounds.inputs_max);
            (1, needed, claim.map_err(|shortage| action_for_shortage(funds, &asset, shortage, bounds))?)
        }
    };
    let pool_size = funds.pool_size(&asset);
    let inputs_left = bounds.inputs_max.saturating_sub(claim.len()).min(EXTRA_MERGE_INPUTS_MAX);
    let too_many = pool_size.saturating_sub(target).min(inputs_left);
    let others: Vec<LiveOutput> =
        funds.free(&asset).filter(|output| !claim.contains(output)).take(too_many).copied().collect();
    claim = skip_overflowing(claim.into_iter().chain(others)).collect();
    let change = difference(total_of(&claim), paid);
    let missing = target.saturating_sub(pool_size.saturating_sub(claim.len())).clamp(1, SPLIT_OUTPUTS_MAX);
    Ok(Selection {
        request_count: count,
        split_outputs: split_evenly(asset, change, missing),
        claim,
        grants: Vec::new(),
    })
}

/// Selects, for each asset, one position whose quantity equals the amount to pay, so that the transaction has no
/// change.
pub(super) fn select_exact(
    funds: &Funds,
    items: &[Demand<'_>],
    bounds: TransactionLimits,
) -> Result<Selection, NotSelected> {
    let items = items.get(..bounds.items_max.min(items.len())).unwrap_or_default();
    let holding =
        |asset: &AssetType, amount| funds.smallest_at_least(asset, amount).filter(|it| quantity_of(it) == amount);
    // Return early if the first request cannot be funded. The selection itself is not needed.
    select_for_first_request(funds, items, bounds)?;
    let Some((asset, items)) = single_asset_prefix(items) else {
        let needs =
            total_needs(items.get(..1).unwrap_or_default()).into_iter().filter(|(_, amount)| amount.is_positive());
        let claim =
            needs.map(|(asset, amount)| holding(&asset, amount).ok_or(NotSelected::Split { asset, amount, items: 1 }));
        return Ok(Selection { request_count: 1, claim: claim.collect::<Result<_, _>>()?, ..Selection::default() });
    };
    let largest = funds.largest(&asset, bounds.inputs_max);
    let reachable = largest.iter().map(quantity_of).filter(|it| it.is_positive()).fold(Quantity::ZERO, sum);
    let (count, amount) = payable_prefix(items, reachable);
    let mut paid = amount;
    for (index, last) in items.iter().enumerate().take(count).rev() {
        if let Some(position) = holding(&asset, paid) {
            return Ok(Selection { request_count: index + 1, claim: vec![position], ..Selection::default() });
        }
        paid = difference(paid, last.size());
    }
    Err(NotSelected::Split { asset, amount, items: count })
}

/// Divides change evenly into `count` positions. The last position is omitted, because it is the transaction's ordinary
/// change.
pub(super) fn split_evenly(asset: AssetType, change: Quantity, count: usize) -> Vec<(AssetType, Quantity)> {
    let count = i128::try_from(count).unwrap_or(i128::MAX).min(change.minor_units()).max(1);
    let piece = Quantity::new(change.minor_units() / count);
    (1..count).map(|_| (asset, piece)).collect()
}

impl SizedPool {
    /// Returns the position that holds the funds outside the pool. This is the asset's largest position, provided that
    /// it exceeds the pool's size range. Other oversized positions result from a changed size estimate, and still
    /// belong to the pool.
    fn remainder(&self, funds: &Funds, asset: &AssetType) -> Option<OutputId> {
        let claimed = funds.claimed(asset).map(|output| (quantity_of(output), output.id));
        let free = funds.free(asset).next_back().map(|output| (quantity_of(output), output.id));
        let largest = claimed.chain(free).max()?;
        (largest.0 > self.sizes.position_size_max()).then_some(largest.1)
    }

    fn select_from_pool(
        &self,
        funds: &Funds,
        asset: AssetType,
        items: &[Demand<'_>],
    ) -> Result<Selection, NotSelected> {
        let remainder = self.remainder(funds, &asset);
        let in_pool = |output: &LiveOutput| Some(output.id) != remainder;
        let needed = |count: usize| {
            let first = items.get(..count).unwrap_or_default();
            first.iter().map(|item| item.size()).fold(Quantity::ZERO, sum)
        };
        let mut count = items.len();
        while count > 0 {
            if let Some(shard) = funds.smallest_at_least(&asset, needed(count)).filter(in_pool) {
                return Ok(Selection { request_count: count, claim: vec![shard], ..Selection::default() });
            }
            count /= 2;
        }
        // Wait only if every position in the pool is reserved. Waiting for a larger position while others are free
        // would delay later requests.
        let some_free = funds.free(&asset).any(in_pool);
        let will_be_released = funds.claimed(&asset).any(|output| in_pool(output) && quantity_of(output) >= needed(1));
        if will_be_released && !some_free { Err(NotSelected::Wait) } else { Err(NotSelected::MoveToRemainderQueue) }
    }

    fn select_from_remainder(
        &self,
        funds: &Funds,
        asset: AssetType,
        items: &[Demand<'_>],
        bounds: TransactionLimits,
    ) -> Result<Selection, NotSelected> {
        let mut claim = self.positions_to_rebalance(funds, &asset, bounds.inputs_max);
        let (mut count, mut paid) = payable_prefix(items, total_of(&claim));
        if count == 0 {
            let needed = items.first().map(|item| item.size()).unwrap_or_default();
            let cover = funds.select_inputs(&asset, needed, bounds.inputs_max);
            claim = cover.map_err(|shortage| action_for_shortage(funds, &asset, shortage, bounds))?;
            (count, paid) = (1, needed);
        }
        let split_outputs = self.refill_outputs(funds, &asset, &claim, difference(total_of(&claim), paid));
        Ok(Selection { request_count: count, claim, split_outputs, grants: Vec::new() })
    }

    /// Returns the free positions to spend when rebalancing, largest first: the large position outside the pool, and
    /// any undersized or oversized positions. At most a quarter of the pool is taken, so the rest stays usable if the
    /// size estimate changes.
    fn positions_to_rebalance(&self, funds: &Funds, asset: &AssetType, inputs_max: usize) -> Vec<LiveOutput> {
        let remainder = self.remainder(funds, asset);
        let in_range = |output: &LiveOutput| {
            (self.sizes.position_size_min()..=self.sizes.position_size_max()).contains(&quantity_of(output))
                || Some(output.id) == remainder
        };
        let free_remainder = funds.free(asset).next_back().filter(|output| Some(output.id) == remainder);
        let outside = funds.free(asset).rev().filter(|output| !in_range(output)).take((self.target / 4).max(1));
        skip_overflowing(free_remainder.into_iter().chain(outside).copied())
            .take(inputs_max.min(REBALANCE_INPUTS_MAX))
            .collect()
    }

    /// Returns the new positions to split from `change` to bring the pool towards its target count. Any leftover change
    /// stays in one position.
    fn refill_outputs(
        &self,
        funds: &Funds,
        asset: &AssetType,
        claim: &[LiveOutput],
        change: Quantity,
    ) -> Vec<(AssetType, Quantity)> {
        let remainder = self.remainder(funds, asset);
        let is_usable = |output: &&LiveOutput| {
            quantity_of(output) >= self.sizes.position_size_min() && Some(output.id) != remainder
        };
        let usable = funds.free(asset).filter(is_usable).count() + funds.claimed(asset).filter(is_usable).count();
        let left = usable.saturating_sub(claim.iter().filter(is_usable).count());
        let missing = self.target.saturating_sub(1).saturating_sub(left);
        let piece = self.sizes.new_position_size().minor_units();
        if piece <= 0 {
            return Vec::new();
        }
        let affordable = saturating::to_usize(change.minor_units() / piece);
        // Create one position fewer than the change allows, so that the leftover change is at least as large as a pool
        // position.
        let count = missing.min(affordable.saturating_sub(1)).min(SPLIT_OUTPUTS_MAX);
        vec![(*asset, Quantity::new(piece)); count]
    }

    /// Plans a transaction that restores the number and sizes of the pooled positions without paying any request.
    /// Returns `None` if the pool is already close to its target.
    pub(super) fn rebalance(&self, funds: &Funds, asset: &AssetType, inputs_max: usize) -> Option<Selection> {
        if !self.sizes.new_position_size().is_positive() {
            return None;
        }
        let claim = self.positions_to_rebalance(funds, asset, inputs_max);
        let split_outputs = self.refill_outputs(funds, asset, &claim, total_of(&claim));
        let threshold = (self.target / 8).max(1);
        let surplus = claim.len() > 1 + threshold;
        (surplus || split_outputs.len() >= threshold).then_some(Selection {
            request_count: 0,
            claim,
            split_outputs,
            grants: Vec::new(),
        })
    }
}
