//! Lets processes that share a key make progress without communicating.
//!
//! A busy process spends its change before any other process can read it, so competing for the same positions would
//! starve the others. Instead, each process *parks* some positions, which hides them from its own selection:
//!
//! * After another process has spent one of its inputs first, a process parks all positions of that asset that it does
//!   not create itself.
//! * While it is busy, it parks one position of its own as a spare, so that another process can start.
//!
//! If the free positions cannot pay a request, the engine unparks positions. A request never fails with insufficient
//! funds while positions of its asset are parked.

use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use seams::next_u64;
use tokio::time::Instant;

use super::super::funds::{quantity_of, saturating_difference};
use super::super::request::PendingRequest;
use super::super::selection::{InputSelector, Selection, split_evenly, total_quantity};
use super::{Engine, QueueId};

/// How long an asset must be spent continuously before it is considered busy. The asset stops being busy after an
/// equally long pause.
const BUSY_ASSET_SPENDING_DURATION_MIN: Duration = Duration::from_secs(1);
/// How long the engine assumes that another process is using an asset, after that process spent one of the engine's
/// inputs first. After the timeout, detecting the other process again costs another rejected transaction.
const ASSET_CONTENTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for reserved positions to be released before it takes positions that were left for other
/// processes with the same key. The wait is limited, because a swap offer may reserve positions for much longer.
const FUNDS_LEFT_FOR_OTHERS_RECLAIM_DELAY: Duration = Duration::from_secs(1);
/// The largest pool size at which the `shards` strategy leaves a spare position for other processes with the same key.
/// A larger pool usually has idle positions anyway, and under full load a spare would reduce throughput.
const POOL_SIZE_FOR_SPARE_POSITION_MAX: usize = 16;
/// When the strategy reclaims a position that it left for other processes with the same key, it picks at random among
/// at most this number of the largest positions.
const RECLAIM_CANDIDATE_POSITIONS_MAX: usize = 16;

/// Tracks when the engine last spent an asset, and whether another process competed for its positions.
#[derive(Debug, Default)]
pub(super) struct AssetActivity {
    /// The start and end of the latest period in which transactions spent this asset continuously.
    last_continuous_spending_period: Option<(Instant, Instant)>,
    last_conflict_at: Option<Instant>,
    /// Whether another process has ever spent a position of this asset that the strategy was also trying to spend.
    pub(super) was_ever_contended: bool,
}

impl AssetActivity {
    fn is_busy(&self) -> bool {
        self.last_continuous_spending_period.is_some_and(|(since, until)| {
            until >= since + BUSY_ASSET_SPENDING_DURATION_MIN && until.elapsed() < BUSY_ASSET_SPENDING_DURATION_MIN
        })
    }
}

impl Engine {
    /// Records that another process spent a position of this asset first. `unspent` lists the other inputs of the
    /// rejected transaction.
    pub(super) fn record_spending_conflict(&mut self, asset: AssetType, unspent: &[LiveOutput]) {
        if !matches!(self.selector, InputSelector::NegativePositionUnderGrant) {
            let asset_activity = self.activity_by_asset.entry(asset).or_default();
            (asset_activity.last_conflict_at, asset_activity.was_ever_contended) = (Some(Instant::now()), true);
            self.funds.lock().mark_used_by_other_process(&asset, unspent);
        }
    }

    /// Records that a transaction has spent this asset. If the asset is in continuous use, leaves a spare position for
    /// other processes with the same key.
    pub(super) fn record_spending(&mut self, asset: AssetType, latency: Duration) {
        let (used, now) = (self.activity_by_asset.entry(asset).or_default(), Instant::now());
        let ongoing_period = used
            .last_continuous_spending_period
            .filter(|(_, until)| now < *until + latency + BUSY_ASSET_SPENDING_DURATION_MIN);
        used.last_continuous_spending_period = Some((ongoing_period.map_or(now, |(since, _)| since), now));
        if self.needs_spare_position(&asset) {
            self.funds.lock().set_aside_spare_position(&asset);
        }
    }

    /// Returns whether the engine should leave a spare position of this asset for other processes with the same key.
    /// The `p99` strategy needs no spare, because its one large position is rarely in use.
    fn needs_spare_position(&self, asset: &AssetType) -> bool {
        matches!(
            self.selector,
            InputSelector::AllPositions
                | InputSelector::EqualShards { target_shard_count: ..=POOL_SIZE_FOR_SPARE_POSITION_MAX }
        ) && self.activity_by_asset.get(asset).is_some_and(AssetActivity::is_busy)
            && !self.funds.lock().has_spare_position(asset)
    }

    /// Splits a transaction's change in two if it would otherwise be the asset's only position, so that one half can be
    /// left for other processes with the same key.
    pub(super) fn split_change_for_spare_position(&self, items: &[PendingRequest], selection: &mut Selection) {
        let Some(asset) = items
            .first()
            .and_then(PendingRequest::first_required_asset)
            .filter(|asset| self.needs_spare_position(asset))
        else {
            return;
        };
        let claim: Vec<LiveOutput> =
            selection.inputs.iter().filter(|it| it.contract.asset() == asset).copied().collect();
        if selection.split_outputs.is_empty() && claim.len() == self.funds.lock().asset_totals(&asset).positions() {
            let paid = items.iter().flat_map(|item| &item.required_funds).filter(|(needed, _)| *needed == asset);
            selection.split_outputs =
                split_evenly(asset, paid.map(|(_, paid)| *paid).fold(total_quantity(&claim), saturating_difference), 2);
        }
    }

    /// Returns the time at which a queue's first request may use parked positions (positions left for other processes
    /// with the same key), or `None` if no parked position would help.
    pub(super) fn funds_left_for_others_reclaimable_at(&self, id: QueueId) -> Option<Instant> {
        self.find_asset_to_reclaim_from_others(id)?;
        Some(self.waiting_since(id)? + FUNDS_LEFT_FOR_OTHERS_RECLAIM_DELAY.min(self.options.funds_timeout))
    }

    fn find_asset_to_reclaim_from_others(&self, id: QueueId) -> Option<(AssetType, Quantity)> {
        let (first, funds) = (self.queues.get(&id)?.waiting_requests.front()?, self.funds.lock());
        let mut needs = first.required_funds.iter().copied();
        needs.find(|(asset, required)| {
            funds.positions_left_for_other_processes(asset).len() > 0 && funds.asset_totals(asset).free < *required
        })
    }

    /// Takes back parked positions (positions left for other processes with the same key) for a queue's first request:
    /// one position if it covers the request, otherwise all of them. Returns whether any position was taken back.
    pub(super) fn reclaim_funds_for_first_request(&mut self, id: QueueId) -> bool {
        let Some((asset, required)) = self.find_asset_to_reclaim_from_others(id) else { return false };
        let mut funds = self.funds.lock();
        let sufficient: Vec<_> = funds
            .positions_left_for_other_processes(&asset)
            .rev()
            .take_while(|it| quantity_of(it) >= required)
            .copied()
            .collect();
        // Choose either the oldest position, which is the least likely to be in use, or a random position, so that
        // waiting processes do not all make the same choice.
        let random = usize::from(next_u64(self.sender.client.entropy()).to_le_bytes()[0]);
        let chosen_position = match random % 2 {
            0 => sufficient.iter().min_by_key(|position| position.place.sequence),
            _ => sufficient.get(random / 2 % sufficient.len().clamp(1, RECLAIM_CANDIDATE_POSITIONS_MAX)),
        };
        match chosen_position {
            Some(position) => funds.insert(position),
            None => _ = funds.reclaim_smallest_left_for_others(&asset, usize::MAX),
        }
        drop(funds);
        self.activity_by_asset.entry(asset).or_default().last_continuous_spending_period = None;
        self.mark_asset_queues_dirty(asset);
        true
    }

    /// Takes back the positions that were left for other processes, for each asset that is no longer contended or in
    /// continuous use.
    pub(super) fn reclaim_positions_of_idle_assets(&mut self) {
        let mut funds = self.funds.lock();
        for (asset, used) in &mut self.activity_by_asset {
            let was_shared = used.last_conflict_at.take_if(|at| at.elapsed() >= ASSET_CONTENTION_TIMEOUT).is_some();
            if was_shared || (used.last_conflict_at.is_none() && !used.is_busy()) {
                funds.mark_unused_by_other_processes(asset);
            }
        }
    }
}
