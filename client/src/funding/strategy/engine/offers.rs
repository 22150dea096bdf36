//! Prevents open swap offers from blocking other requests. An offer's positions stay reserved until the counterparty
//! responds or the offer expires.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use tokio::time::Instant;

use super::super::funds::{Funds, quantity_of, saturating_difference, saturating_sum};
use super::super::request::{PendingRequest, Unsettled};
use super::super::selection::{Selection, SelectionFailure};
use super::{Engine, QueueId, to_u64};
use crate::transaction::total::Total;

/// The maximum age of the cached holdings from which a swap may select a position. A stale position may already be
/// spent, and a swap cannot be retried with another position.
const HOLDINGS_AGE_MAX: Duration = Duration::from_secs(60);

/// A swap may reserve a larger position than it needs only if the remaining free funds cover at least this number of
/// further swaps of the same size. The rule applies only while other swaps are active, because the reserved surplus
/// could block them.
const REMAINING_FUNDABLE_SWAPS_MIN: i128 = 16;

/// The amount of one asset that open swap offers have reserved, and the requests that are waiting for those funds.
#[derive(Debug, Default)]
pub(super) struct SwapOfferFunds {
    claimed_total: Total,
    /// The requests that cannot be paid until a swap offer releases its reserved funds.
    deferred_requests: Vec<PendingRequest>,
}

impl Engine {
    /// Selects the smallest existing position that covers a swap, which avoids a split transaction. Returns `None` if a
    /// split is preferable, for example because the position would tie up more than half of the funds that the swap
    /// does not need.
    pub(super) fn select_position_for_swap(
        &self,
        id: QueueId,
        funds: &Funds,
        asset: &AssetType,
        amount: Quantity,
    ) -> Option<Result<Selection, SelectionFailure>> {
        // Use a split if another process or a waiting request may compete for the existing positions, or if the balance
        // must be concealed. A split creates a new position just for this swap.
        let is_shared = self.activity_by_asset.get(asset).is_some_and(|used| used.was_ever_contended);
        if is_shared
            || self.conceals_balance()
            || self.swap_offer_funds_by_asset.get(asset).is_some_and(|it| !it.deferred_requests.is_empty())
        {
            return None;
        }
        if self.holdings_as_of.elapsed() > HOLDINGS_AGE_MAX {
            return self.refresh_task.is_some().then_some(Err(SelectionFailure::WaitForReservedFunds));
        }
        let shard = funds.smallest_position_covering(asset, amount)?;
        let rest = saturating_difference(funds.asset_totals(asset).free, quantity_of(&shard));
        let waiting_count = self.queues.get(&id).map_or(0, |queue| queue.waiting_requests.len());
        let is_alone = waiting_count <= 1
            && self.swap_offer_funds_by_asset.get(asset).is_none_or(|it| it.claimed_total == Total::default());
        let further = REMAINING_FUNDABLE_SWAPS_MIN + i128::from(to_u64(waiting_count));
        let leaves_enough = saturating_difference(quantity_of(&shard), amount) <= rest
            && (is_alone || amount.minor_units() <= rest.minor_units() / further);
        leaves_enough.then(|| Ok(Selection { request_count: 1, inputs: vec![shard], ..Selection::default() }))
    }

    pub(super) fn record_swap_offer_opened(&mut self, claim: &[LiveOutput]) {
        for position in claim {
            self.swap_offer_funds_by_asset
                .entry(position.contract.asset())
                .or_default()
                .claimed_total
                .add(quantity_of(position));
            self.mark_asset_queues_dirty(position.contract.asset());
        }
    }

    pub(super) fn record_swap_offer_closed(&mut self, claim: &[LiveOutput]) {
        for position in claim {
            let offer_funds = self.swap_offer_funds_by_asset.entry(position.contract.asset()).or_default();
            offer_funds.claimed_total.subtract(quantity_of(position));
            let deferred_requests = std::mem::take(&mut offer_funds.deferred_requests);
            self.requeue(deferred_requests);
        }
    }

    /// Requeues all requests that were waiting for funds reserved by swap offers, because the party may have received
    /// other funds.
    pub(super) fn requeue_deferred_requests(&mut self) {
        let deferred_requests = self
            .swap_offer_funds_by_asset
            .values_mut()
            .flat_map(|offered| offered.deferred_requests.drain(..))
            .collect();
        self.swap_offer_funds_by_asset.retain(|_, offered| offered.claimed_total != Total::default());
        self.requeue(deferred_requests);
    }

    /// Sets a queue's first request aside if it needs funds that swap offers have reserved, or fails the request if it
    /// has timed out. Returns whether the request was removed from the queue.
    pub(super) fn defer_first_request(&mut self, id: QueueId, now: Instant) -> bool {
        let funds = self.funds.lock();
        let shortfall = self.first_request_required_funds(id).iter().copied().find(|(asset, required)| {
            let total_balance = funds
                .positions_left_for_other_processes(asset)
                .map(quantity_of)
                .fold(funds.asset_totals(asset).total(), saturating_sum);
            self.swap_offer_funds_by_asset.get(asset).is_some_and(|it| {
                *required <= total_balance
                    && saturating_difference(total_balance, it.claimed_total.to_quantity_saturating()) < *required
            })
        });
        let Some((asset, required)) = shortfall else { return false };
        let shortage = funds.classify_shortage(&asset, required, self.limits.inputs_max);
        drop(funds);
        self.release_asset_priority(id);
        let Some(item) = self.queues.get_mut(&id).and_then(|queue| queue.waiting_requests.pop_front()) else {
            return false;
        };
        if now >= item.arrived_at + self.options.funds_timeout {
            self.fail_request(item, Unsettled::Shortage(shortage));
            return true;
        }
        // Reread the holdings, because funds received since the last read may cover the request.
        if self.refresh_started_at < item.arrived_at {
            self.begin_refresh();
        }
        self.swap_offer_funds_by_asset.entry(asset).or_default().deferred_requests.push(item);
        true
    }
}
