//! Prevents open swap offers from blocking other requests. An offer's positions stay reserved until the counterparty
//! responds or the offer expires.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use tokio::time::Instant;

use super::super::funds::{Funds, difference, quantity_of, sum};
use super::super::request::{PendingRequest, Unsettled};
use super::super::selection::{NotSelected, Selection};
use super::{Engine, QueueId, to_u64};
use crate::transaction::total::Total;

/// The maximum age of the cached holdings from which a swap may select a position. A stale position may already be
/// spent, and a swap cannot be retried with another position.
const HOLDINGS_AGE_MAX: Duration = Duration::from_secs(60);

/// A swap may reserve a larger position than it needs only if the remaining free funds cover at least this number of
/// further swaps of the same size. The rule applies only while other swaps are active, because the reserved surplus
/// could block them.
const FURTHER_SWAPS_MIN: i128 = 16;

/// The amount of one asset that open swap offers have reserved, and the requests that are waiting for those funds.
#[derive(Debug, Default)]
pub(super) struct OfferedFunds {
    claimed: Total,
    /// The requests that cannot be paid until a swap offer releases its reserved funds.
    deferred: Vec<PendingRequest>,
}

impl Engine {
    /// Selects the smallest existing position that covers a swap, which avoids a split transaction. Returns `None` if a
    /// split is preferable, for example because the position would tie up more than half of the funds that the swap
    /// does not need.
    pub(super) fn shard_for_swap(
        &self,
        id: QueueId,
        funds: &Funds,
        asset: &AssetType,
        amount: Quantity,
    ) -> Option<Result<Selection, NotSelected>> {
        // Use a split if another process or a waiting request may compete for the existing positions, or if the balance
        // must be concealed. A split creates a new position just for this swap.
        let is_shared = self.used_assets.get(asset).is_some_and(|used| used.was_shared);
        if is_shared
            || self.conceals_balance()
            || self.offered_funds.get(asset).is_some_and(|it| !it.deferred.is_empty())
        {
            return None;
        }
        if self.holdings_as_of.elapsed() > HOLDINGS_AGE_MAX {
            return self.refresh.is_some().then_some(Err(NotSelected::Wait));
        }
        let shard = funds.smallest_at_least(asset, amount)?;
        let rest = difference(funds.stock(asset).free, quantity_of(&shard));
        let waiting = self.queues.get(&id).map_or(0, |queue| queue.waiting.len());
        let is_alone = waiting <= 1 && self.offered_funds.get(asset).is_none_or(|it| it.claimed == Total::default());
        let further = FURTHER_SWAPS_MIN + i128::from(to_u64(waiting));
        let leaves_enough = difference(quantity_of(&shard), amount) <= rest
            && (is_alone || amount.minor_units() <= rest.minor_units() / further);
        leaves_enough.then(|| Ok(Selection { request_count: 1, claim: vec![shard], ..Selection::default() }))
    }

    pub(super) fn begin_offer(&mut self, claim: &[LiveOutput]) {
        for position in claim {
            self.offered_funds.entry(position.contract.asset()).or_default().claimed.add(quantity_of(position));
            self.mark_dirty(position.contract.asset());
        }
    }

    pub(super) fn end_offer(&mut self, claim: &[LiveOutput]) {
        for position in claim {
            let offered = self.offered_funds.entry(position.contract.asset()).or_default();
            offered.claimed.subtract(quantity_of(position));
            let deferred = std::mem::take(&mut offered.deferred);
            self.requeue(deferred);
        }
    }

    /// Requeues all requests that were waiting for funds reserved by swap offers, because the party may have received
    /// other funds.
    pub(super) fn resume_deferred(&mut self) {
        let deferred = self.offered_funds.values_mut().flat_map(|offered| offered.deferred.drain(..)).collect();
        self.offered_funds.retain(|_, offered| offered.claimed != Total::default());
        self.requeue(deferred);
    }

    /// Sets a queue's first request aside if it needs funds that swap offers have reserved, or fails the request if it
    /// has timed out. Returns whether the request was removed from the queue.
    pub(super) fn defer_first_request(&mut self, id: QueueId, now: Instant) -> bool {
        let funds = self.funds.lock();
        let shortfall = self.first_request_needs(id).iter().copied().find(|(asset, required)| {
            let held = funds.parked(asset).map(quantity_of).fold(funds.stock(asset).total(), sum);
            self.offered_funds
                .get(asset)
                .is_some_and(|it| *required <= held && difference(held, it.claimed.saturated()) < *required)
        });
        let Some((asset, required)) = shortfall else { return false };
        let shortage = funds.shortage(&asset, required, self.limits.inputs_max);
        drop(funds);
        self.release_asset_priority(id);
        let Some(item) = self.queues.get_mut(&id).and_then(|queue| queue.waiting.pop_front()) else { return false };
        if now >= item.arrived_at + self.options.funds_timeout {
            self.fail(item, Unsettled::Shortage(shortage));
            return true;
        }
        // Reread the holdings, because funds received since the last read may cover the request.
        if self.refresh_started_at < item.arrived_at {
            self.begin_refresh();
        }
        self.offered_funds.entry(asset).or_default().deferred.push(item);
        true
    }
}
