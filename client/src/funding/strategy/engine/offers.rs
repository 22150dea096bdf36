//! Prevents open swap offers from blocking other requests. An offer holds its claim until the counterparty responds or
//! the offer expires.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use tokio::time::Instant;

use super::super::funds::{Funds, difference, quantity_of, sum};
use super::super::request::{PendingRequest, Unsettled};
use super::super::selection::{NotSelected, Selection};
use super::{Engine, QueueId, to_u64};
use crate::transaction::total::Total;

/// The maximum age of the holdings from which a swap selects a position, because a swap cannot be retried with other
/// positions.
const HOLDINGS_AGE_MAX: Duration = Duration::from_secs(60);

/// While other swaps are active, a swap claims a whole shard only if the remaining funds cover this many more swaps.
/// Otherwise, locking the shard's surplus could block them.
const FURTHER_SWAPS_MIN: i128 = 16;

/// The open offers of one asset.
#[derive(Debug, Default)]
pub(super) struct OfferedFunds {
    claimed: Total,
    /// The requests that cannot be paid until an offer ends.
    deferred: Vec<PendingRequest>,
}

impl Engine {
    /// A position that a swap can claim without a split: the smallest that suffices, if it leaves at least half of the other funds free.
    pub(super) fn shard_for_swap(
        &self,
        id: QueueId,
        funds: &Funds,
        asset: &AssetType,
        amount: Quantity,
    ) -> Option<Result<Selection, NotSelected>> {
        // prefer a split, which creates a position that no other process knows and no deferred request is waiting for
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

    /// Retries all deferred requests, because the party may have received funds.
    pub(super) fn resume_deferred(&mut self) {
        let deferred = self.offered_funds.values_mut().flat_map(|offered| offered.deferred.drain(..)).collect();
        self.offered_funds.retain(|_, offered| offered.claimed != Total::default());
        self.requeue(deferred);
    }

    /// Removes the first request of a queue if it needs funds that offers have claimed. Returns whether it did.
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
        // funds received since the last refresh may cover the request
        if self.refresh_started_at < item.arrived_at {
            self.begin_refresh();
        }
        self.offered_funds.entry(asset).or_default().deferred.push(item);
        true
    }
}
