//! Lets processes that share a key make progress without communicating.
//!
//! A busy process spends its change before any other process can read it, so competing for the same positions would starve
//! the others. Instead, each process *parks* some positions, which hides them from its own selection:
//!
//! * After a lost race, it parks all positions of the asset that it does not create itself.
//! * While it is busy, it parks one position of its own as a spare, so that another process can start.
//!
//! If the free positions cannot pay a request, the engine unparks positions. A request never fails with insufficient
//! funds while positions of its asset are parked.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use seams::next_u64;
use tokio::time::Instant;

use super::super::funds::{difference, quantity_of};
use super::super::request::PendingRequest;
use super::super::selection::{Selection, Selector, split_evenly, total_of};
use super::{Engine, QueueId};

/// An asset counts as busy after being spent continuously for this long. A pause of the same length resets it.
const BUSY_AFTER: Duration = Duration::from_secs(1);
/// How long an asset is assumed to be shared with another process after a lost race. Detecting the sharing again costs
/// another lost race.
const SHARING_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for claimed positions before parked positions are released for it. A swap offer may hold
/// its claim much longer.
const UNPARK_AFTER: Duration = Duration::from_secs(1);
/// The largest pool that sets aside a spare position for other processes. Larger pools have idle positions unless they
/// are saturated, when a spare would cost throughput.
const SPARE_POOL_MAX: usize = 16;
/// The number of largest parked positions among which one is chosen at random for unparking.
const CANDIDATES_MAX: usize = 16;

/// The recent use of an asset that a request has paid or received.
#[derive(Debug, Default)]
pub(super) struct AssetUse {
    /// When the latest uninterrupted series of transactions began and ended.
    spending_period: Option<(Instant, Instant)>,
    lost_race_at: Option<Instant>,
    /// Whether another process has ever won a race for a position of this asset.
    pub(super) was_shared: bool,
}

impl AssetUse {
    fn is_busy(&self) -> bool {
        self.spending_period.is_some_and(|(since, until)| until >= since + BUSY_AFTER && until.elapsed() < BUSY_AFTER)
    }
}

impl Engine {
    /// Records that another process has spent a position of this asset. `unspent` are the other inputs of the lost transaction.
    pub(super) fn record_lost_race(&mut self, asset: AssetType, unspent: &[LiveOutput]) {
        if !matches!(self.selector, Selector::Bookkeeping) {
            let used = self.used_assets.entry(asset).or_default();
            (used.lost_race_at, used.was_shared) = (Some(Instant::now()), true);
            self.funds.lock().mark_shared(&asset, unspent);
        }
    }

    /// Records a transaction that has spent this asset, and parks a spare if the asset is busy.
    pub(super) fn record_spending(&mut self, asset: AssetType, latency: Duration) {
        let (used, now) = (self.used_assets.entry(asset).or_default(), Instant::now());
        let continued = used.spending_period.filter(|(_, until)| now < *until + latency + BUSY_AFTER);
        used.spending_period = Some((continued.map_or(now, |(since, _)| since), now));
        if self.needs_spare(&asset) {
            self.funds.lock().park_spare(&asset);
        }
    }

    /// Whether the engine should set aside a spare position of this asset for other processes. A sized pool needs none,
    /// because its remainder is rarely in use.
    fn needs_spare(&self, asset: &AssetType) -> bool {
        matches!(self.selector, Selector::AllPositions | Selector::Shards { target: ..=SPARE_POOL_MAX })
            && self.used_assets.get(asset).is_some_and(AssetUse::is_busy)
            && !self.funds.lock().has_spare(asset)
    }

    /// Divides the change of a transaction that would leave only one position, so that one half can become the spare.
    pub(super) fn split_for_spare(&self, items: &[PendingRequest], selection: &mut Selection) {
        let Some(asset) = items.first().and_then(PendingRequest::asset).filter(|asset| self.needs_spare(asset)) else {
            return;
        };
        let claim: Vec<LiveOutput> =
            selection.claim.iter().filter(|it| it.contract.asset() == asset).copied().collect();
        if selection.split_outputs.is_empty() && claim.len() == self.funds.lock().stock(&asset).positions() {
            let paid = items.iter().flat_map(|item| &item.required_funds).filter(|(needed, _)| *needed == asset);
            selection.split_outputs =
                split_evenly(asset, paid.map(|(_, paid)| *paid).fold(total_of(&claim), difference), 2);
        }
    }

    /// Returns when a queue's first request should stop waiting for claimed positions and use parked positions, if
    /// there are any.
    pub(super) fn unpark_time(&self, id: QueueId) -> Option<Instant> {
        self.shortfall_with_parked_funds(id)?;
        Some(self.waiting_since(id)? + UNPARK_AFTER.min(self.options.funds_timeout))
    }

    fn shortfall_with_parked_funds(&self, id: QueueId) -> Option<(AssetType, Quantity)> {
        let (first, funds) = (self.queues.get(&id)?.waiting.front()?, self.funds.lock());
        let mut needs = first.required_funds.iter().copied();
        needs.find(|(asset, required)| funds.parked(asset).len() > 0 && funds.stock(asset).free < *required)
    }

    /// Unparks one position that covers a queue's first request, or all parked positions if none is large enough.
    /// Returns whether any were unparked.
    pub(super) fn unpark_for_first_request(&mut self, id: QueueId) -> bool {
        let Some((asset, required)) = self.shortfall_with_parked_funds(id) else { return false };
        let mut funds = self.funds.lock();
        let sufficient: Vec<_> =
            funds.parked(&asset).rev().take_while(|it| quantity_of(it) >= required).copied().collect();
        // The oldest position is the least likely to be in use. A random choice keeps waiting processes from selecting
        // the same position.
        let random = usize::from(next_u64(self.sender.client.entropy()).to_le_bytes()[0]);
        let chosen = match random % 2 {
            0 => sufficient.iter().min_by_key(|position| position.place.sequence),
            _ => sufficient.get(random / 2 % sufficient.len().clamp(1, CANDIDATES_MAX)),
        };
        match chosen {
            Some(position) => funds.insert(position),
            None => _ = funds.unpark_smallest(&asset, usize::MAX),
        }
        drop(funds);
        self.used_assets.entry(asset).or_default().spending_period = None;
        self.mark_dirty(asset);
        true
    }

    /// Frees the parked positions of assets that are no longer shared or busy.
    pub(super) fn unpark_idle_assets(&mut self) {
        let mut funds = self.funds.lock();
        for (asset, used) in &mut self.used_assets {
            let was_shared = used.lost_race_at.take_if(|at| at.elapsed() >= SHARING_TIMEOUT).is_some();
            if was_shared || (used.lost_race_at.is_none() && !used.is_busy()) {
                funds.mark_unshared(asset);
            }
        }
    }
}
