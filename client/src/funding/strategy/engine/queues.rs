//! Dispatches the request queues: chooses the next requests and their funds, and fails requests that time out.

use std::collections::{BTreeMap, BTreeSet};

use ledger::{AssetType, Quantity, Rejection};
use tokio::time::Instant;

use super::super::funds::Stock;
use super::super::request::{PendingRequest, QueueKind, Unsettled};
use super::super::selection::{
    FundsDemand, InputSelector, Selection, SelectionFailure, TransactionLimits, positions_to_merge,
    select_without_change,
};
use super::{Engine, QueueId, REMAINDER_QUEUE_BATCH_LIMIT_MIN, RequestQueue, TransactionPurpose, to_u64};
use crate::transaction::faults::Shortage;

/// The maximum number of queued requests that the engine scans to find requests with the same parties. With 100
/// counterparties, a scan finds about 40 requests for each.
pub(super) const LOOKAHEAD_REQUESTS_MAX: usize = 4_096;

impl Engine {
    /// Returns a request's queue, and marks the queue for dispatch.
    pub(super) fn mark_queue_dirty(&mut self, item: &PendingRequest) -> &mut RequestQueue {
        let id = self.queue_id(item);
        self.dirty_queues.insert(id);
        self.queues.entry(id).or_default()
    }

    pub(super) fn queue_id(&self, item: &PendingRequest) -> QueueId {
        (
            if self.options.has_queue_per_asset || item.queue_kind == QueueKind::Reservations {
                item.first_required_asset()
            } else {
                None
            },
            item.queue_kind,
        )
    }

    /// Marks for dispatch every queue that may be waiting for `asset`, after positions of it were created, spent or
    /// released.
    pub(super) fn mark_asset_queues_dirty(&mut self, asset: AssetType) {
        let key = self.options.has_queue_per_asset.then_some(asset);
        let ids = [
            (key, QueueKind::PaidFromRemainderPosition),
            (key, QueueKind::Main),
            (Some(asset), QueueKind::Reservations),
        ];
        self.dirty_queues.extend(ids.into_iter().filter(|id| self.queues.contains_key(id)));
        let first_request = |id: &QueueId| self.queues.get(id).and_then(|queue| queue.waiting_requests.front());
        let needs_it =
            |first_request: &PendingRequest| first_request.required_funds.iter().any(|(needed, _)| *needed == asset);
        let (woken, others) =
            self.blocked_multi_asset_queues.iter().partition(|id| first_request(id).is_none_or(needs_it));
        self.blocked_multi_asset_queues = others;
        let mut woken: BTreeSet<QueueId> = woken;
        self.dirty_queues.append(&mut woken);
    }

    pub(super) fn mark_all_queues_dirty(&mut self) {
        self.dirty_queues.extend(self.queues.keys().copied());
    }

    /// Sends transactions for all requests that are ready and funded. Returns the time of the next queue timer or
    /// holdings refresh.
    pub(super) fn dispatch(&mut self, is_channel_open: bool) -> Instant {
        let now = Instant::now();
        if now >= self.next_refresh_at {
            // Schedule the next holdings refresh even if one is in progress, because a refresh may take longer than the
            // interval.
            self.next_refresh_at = now + self.options.refresh_interval;
            self.refresh_unless_idle();
        }
        while let Some((_, id)) =
            self.scheduled_dispatches.first().copied().filter(|(next_dispatch_at, _)| *next_dispatch_at <= now)
        {
            self.scheduled_dispatches.pop_first();
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.next_dispatch_at = None;
            }
            self.dirty_queues.insert(id);
        }
        while !self.dirty_queues.is_empty() {
            let mut ids: Vec<QueueId> = std::mem::take(&mut self.dirty_queues).into_iter().collect();
            // Dispatch the queue with the oldest request first, so that it has the first choice of positions.
            ids.sort_by_cached_key(|id| self.arrival_sort_key(*id));
            for id in ids {
                let next_dispatch_at = self.dispatch_queue(id, now, is_channel_open);
                self.schedule_dispatch(id, next_dispatch_at);
            }
        }
        self.scheduled_dispatches
            .first()
            .map_or(self.next_refresh_at, |(next_dispatch_at, _)| self.next_refresh_at.min(*next_dispatch_at))
    }

    /// Schedules the next dispatch of a queue at `due`. An empty queue needs no timer, and is removed once it has no
    /// transactions in flight.
    pub(super) fn schedule_dispatch(&mut self, id: QueueId, due: Instant) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        if let Some(before) = queue.next_dispatch_at.take() {
            self.scheduled_dispatches.remove(&(before, id));
        }
        if !queue.waiting_requests.is_empty() {
            queue.next_dispatch_at = Some(due);
            self.scheduled_dispatches.insert((due, id));
        } else if queue.in_flight_count == 0 {
            self.queues.remove(&id);
        }
    }

    pub(super) fn dispatch_queue(&mut self, id: QueueId, now: Instant, is_channel_open: bool) -> Instant {
        loop {
            let next_refresh = self.next_refresh_at;
            let Some(queue) = self.queues.get_mut(&id) else { return next_refresh };
            let open_max =
                if id.1 == QueueKind::PaidFromRemainderPosition { 1 } else { self.congestion_window.in_flight_limit() };
            // Block the queue that pays from the pool's one large position during a rebalancing transaction, which also
            // spends that position.
            let is_rebalancing = id.1 == QueueKind::PaidFromRemainderPosition
                && id.0.is_some_and(|asset| self.assets_under_maintenance.contains_key(&asset));
            queue.is_blocked = queue.in_flight_count >= open_max || is_rebalancing;
            if queue.is_blocked {
                return next_refresh;
            }
            let Some(queue) = self.queues.get(&id) else { return next_refresh };
            let Some(first) = queue.waiting_requests.front() else { return next_refresh };
            let is_multi_asset = first.required_funds.len() > 1;
            if self.is_blocked_by_older_request(id, first) {
                if is_multi_asset {
                    self.blocked_multi_asset_queues.insert(id);
                }
                if let Some(queue) = self.queues.get_mut(&id) {
                    // Restart the request's timeout, because it is waiting for an older request rather than for funds.
                    queue.last_progress_at = Some(now);
                }
                // Release this queue's priority access to assets while it yields. Otherwise, two requests that each
                // have priority for a different asset could deadlock.
                self.release_asset_priority(id);
                return next_refresh;
            }
            let lingers_until = first.arrived_at
                + self.congestion_window.linger_time(
                    self.options.linger,
                    queue.in_flight_count,
                    queue.waiting_requests.len(),
                    now,
                );
            let full = queue.waiting_requests.len() >= self.batch_size_max(id).min(first.batch_size_max)
                || first.retry_count > 0;
            if !full && is_channel_open && now < lingers_until {
                return lingers_until;
            }
            if self.fail_expired_requests(id) {
                continue;
            }
            if id.1 != QueueKind::Reservations && self.sender.client.separates_counterparties() {
                self.group_by_parties(id);
            }
            let selection = if id.1 == QueueKind::Reservations {
                self.reserve_funds(id).map(|()| None)
            } else {
                self.select_next_batch(id).map(Some)
            };
            if selection == Err(SelectionFailure::WaitForReservedFunds) && self.defer_first_request(id, now) {
                continue;
            }
            // Only a request that could starve needs priority. A single-asset request in the `p99` strategy's main
            // queue cannot starve, because no other queue uses the same positions.
            let may_starve = is_multi_asset
                || id.1 != QueueKind::Main
                || !matches!(self.selector, InputSelector::BestFitFromPool(_));
            if selection == Err(SelectionFailure::WaitForReservedFunds) && may_starve {
                self.take_asset_priority(id);
            } else {
                self.release_asset_priority(id);
            }
            match selection {
                Ok(Some(selection)) => self.launch_requests(id, selection),
                Ok(None) => {}
                Err(
                    blocked @ (SelectionFailure::WaitForReservedFunds
                    | SelectionFailure::NeedsMerge(_)
                    | SelectionFailure::NeedsSplit { .. }),
                ) => {
                    if is_multi_asset {
                        self.blocked_multi_asset_queues.insert(id);
                    }
                    if let SelectionFailure::NeedsSplit { asset, amount, request_count: items } = blocked {
                        self.launch_splits(id, asset, amount, items);
                    } else if let SelectionFailure::NeedsMerge(merge) = blocked {
                        self.launch_maintenance(merge, Some(id));
                    } else {
                        self.first_request_required_funds(id)
                            .iter()
                            .for_each(|(asset, _)| self.funds.lock().request_spare_replacement(asset));
                    }
                    if let Some(due) = self.wait_or_time_out(id, now) {
                        if let Some(queue) = self.queues.get_mut(&id) {
                            queue.is_blocked = true;
                        }
                        return due;
                    }
                }
                Err(SelectionFailure::MoveToRemainderQueue) => self.move_first_request_to_remainder_queue(id),
                Err(SelectionFailure::NoGrant) => {
                    let fault = Unsettled::Unsupported("pay without a grant for the asset");
                    if let Some(due) = self.fail_first_request_after_refresh(id, now, fault) {
                        return due;
                    }
                }
                Err(SelectionFailure::InsufficientFunds(shortage)) => {
                    if let Some(due) = self.fail_first_request_after_refresh(id, now, Unsettled::Shortage(shortage)) {
                        return due;
                    }
                }
            }
        }
    }

    /// The funds that the first request of a queue needs.
    pub(super) fn first_request_required_funds(&self, id: QueueId) -> &[(AssetType, Quantity)] {
        self.queues.get(&id).and_then(|queue| queue.waiting_requests.front()).map_or(&[], |first| &first.required_funds)
    }

    /// Returns a sort key that orders queues by the arrival of their first request, oldest first.
    pub(super) fn arrival_sort_key(&self, id: QueueId) -> Option<(Instant, QueueId)> {
        self.queues.get(&id)?.waiting_requests.front().map(|first| (first.arrived_at, id))
    }

    /// Whether an older request in another queue has priority for an asset that this request needs.
    pub(super) fn is_blocked_by_older_request(&self, id: QueueId, item: &PendingRequest) -> bool {
        let is_older = |holder: QueueId| {
            holder != id && self.arrival_sort_key(holder).is_some_and(|age| age < (item.arrived_at, id))
        };
        item.required_funds
            .iter()
            .any(|(asset, _)| self.priority_queue_id_by_asset.get(asset).is_some_and(|holder| is_older(*holder)))
    }

    /// Gives a queue's first request priority for each asset of which it needs more than is free, so that newer
    /// requests cannot starve it. The queue retains any priority that it already has.
    pub(super) fn take_asset_priority(&mut self, id: QueueId) {
        let Some(first) = self.queues.get(&id).and_then(|queue| queue.waiting_requests.front()) else { return };
        let short: Vec<AssetType> = {
            let funds = self.funds.lock();
            let is_short = |(asset, required): &&(AssetType, Quantity)| funds.asset_totals(asset).free < *required;
            first.required_funds.iter().filter(is_short).map(|(asset, _)| *asset).collect()
        };
        for asset in short {
            // Take over the priority for this asset, and dispatch the queue that had it. That queue's first request is
            // newer, because otherwise this request would have yielded.
            if let Some(holder) = self.priority_queue_id_by_asset.insert(asset, id).filter(|holder| *holder != id) {
                self.dirty_queues.insert(holder);
            }
        }
    }

    /// Releases a queue's priority access to all assets, so that requests in other queues no longer wait for it.
    pub(super) fn release_asset_priority(&mut self, id: QueueId) {
        let priority_assets = self.priority_queue_id_by_asset.iter().filter(|(_, holder)| **holder == id);
        let priority_assets: Vec<AssetType> = priority_assets.map(|(asset, _)| *asset).collect();
        for asset in priority_assets {
            self.priority_queue_id_by_asset.remove(&asset);
            self.mark_asset_queues_dirty(asset);
        }
    }

    pub(super) fn batch_size_max(&self, id: QueueId) -> usize {
        match id.1 {
            QueueKind::Main | QueueKind::Reservations => self.options.batch_size_max,
            QueueKind::PaidFromRemainderPosition => self.options.batch_size_max.max(REMAINDER_QUEUE_BATCH_LIMIT_MIN),
        }
    }

    /// Fails a queue's first request, which cannot be paid from the cached funds. First waits for a fresh read of the
    /// holdings and for any in-flight refunds, because either may provide the funds. While waiting, returns the time at
    /// which to check again.
    pub(super) fn fail_first_request_after_refresh(
        &mut self,
        id: QueueId,
        now: Instant,
        fault: Unsettled,
    ) -> Option<Instant> {
        let arrived_at = self.queues.get(&id)?.waiting_requests.front()?.arrived_at;
        let needs = self.first_request_required_funds(id);
        let is_refreshed = self.holdings_as_of >= arrived_at
            && !needs.iter().any(|(asset, _)| self.required_refresh_count_by_stale_asset.contains_key(asset));
        let is_refunding =
            self.refunds_in_flight.values().any(|returned| needs.iter().any(|(asset, _)| asset == returned));
        if is_refreshed && self.reclaim_funds_for_first_request(id) {
            return None;
        }
        if is_refreshed && !is_refunding {
            self.fail_first_request(id, fault);
            return None;
        }
        let funds_deadline = self.funds_deadline(id)?;
        let is_error_recent = self.refresh_task.is_none() && self.refresh_started_at >= arrived_at;
        if let Some(problem) = self.refresh_error.clone()
            && (now >= funds_deadline
                || (is_error_recent && crate::connection::policy::is_retired_keys_error(&problem)))
        {
            self.fail_first_request(id, Unsettled::Refused(problem));
            return None;
        }
        if !is_refreshed {
            self.begin_refresh();
        }
        Some(if now < funds_deadline { funds_deadline.min(self.next_refresh_at) } else { self.next_refresh_at })
    }

    /// Returns when a queue's first request stops waiting for funds. Time spent behind earlier requests does not count.
    pub(super) fn funds_deadline(&self, id: QueueId) -> Option<Instant> {
        Some(self.waiting_since(id)? + self.options.funds_timeout)
    }

    pub(super) fn waiting_since(&self, id: QueueId) -> Option<Instant> {
        let queue = self.queues.get(&id)?;
        queue.last_progress_at.max(Some(queue.waiting_requests.front()?.arrived_at))
    }

    /// Reorders a queue so that requests with the same parties as its first request directly follow that request, in
    /// their original order. They overtake other requests only if the free funds cover all of them, so that no older
    /// request fails as a result.
    fn group_by_parties(&mut self, id: QueueId) {
        let batch_max = self.batch_size_max(id);
        let Some(RequestQueue { waiting_requests: waiting, .. }) = self.queues.get_mut(&id) else { return };
        let Some(first) = waiting.front() else { return };
        let (funds, mut left) = (self.funds.lock(), BTreeMap::new());
        let mut is_paid = |(asset, required): &(AssetType, Quantity)| {
            let left = left.entry(*asset).or_insert_with(|| funds.asset_totals(asset).free);
            *left = left.checked_sub(*required).unwrap_or(Quantity::new(i128::MIN));
            !left.is_negative() || matches!(self.selector, InputSelector::NegativePositionUnderGrant)
        };
        let paid =
            waiting.iter().take(LOOKAHEAD_REQUESTS_MAX).take_while(|item| item.required_funds.iter().all(&mut is_paid));
        let same_parties =
            paid.enumerate().filter(|(_, item)| item.request.terms().has_parties_of(first.request.terms()));
        let indices: Vec<usize> = same_parties.map(|(index, _)| index).take(batch_max).collect();
        let Some(end) = indices.last().map(|last| last + 1).filter(|end| *end > indices.len()) else { return };
        let (gathered, overtaken): (Vec<_>, Vec<_>) =
            waiting.drain(..end).enumerate().partition(|(index, _)| indices.binary_search(index).is_ok());
        gathered.into_iter().chain(overtaken).rev().for_each(|(_, item)| waiting.push_front(item));
    }

    pub(super) fn select_next_batch(&self, id: QueueId) -> Result<Selection, SelectionFailure> {
        let waiting_requests = self.queues.get(&id).map(|queue| &queue.waiting_requests);
        let (mut items, separates) = (Vec::<&PendingRequest>::new(), self.sender.client.separates_counterparties());
        let mut inputs = 0;
        let mut items_max = self.batch_size_max(id);
        for item in waiting_requests.into_iter().flatten() {
            if separates
                && items.first().is_some_and(|first| !first.request.terms().has_parties_of(item.request.terms()))
            {
                break;
            }
            items_max = items_max.min(item.batch_size_max);
            inputs += item.request.allocations().count();
            // Limit allocations to half of the transaction's inputs, leaving the other half for the party's positions.
            let is_full = items.len() >= items_max
                || inputs > self.limits.inputs_max / 2
                || self.is_blocked_by_older_request(id, item);
            if is_full && !items.is_empty() {
                break;
            }
            items.push(item);
        }
        let allocations: usize = items.iter().map(|item| item.request.allocations().count()).sum();
        let bounds = TransactionLimits {
            requests_max: items_max,
            inputs_max: self.limits.inputs_max.saturating_sub(allocations),
        };
        let funds = self.funds.lock();
        let demands: Vec<FundsDemand<'_>> =
            items.iter().map(|item| FundsDemand { required_funds: &item.required_funds }).collect();
        if self.conceals_balance() {
            return select_without_change(&funds, &demands, bounds);
        }
        let mut selection = self.selector.select(&funds, id.1, &demands, bounds, self.sender.client.entropy())?;
        let selected_items = items.iter().take(selection.request_count);
        // Merge extra positions into the transaction only on the first attempt, because more inputs risk another
        // conflict. Never merge positions that must be hidden from counterparties.
        let may_merge = |item: &&PendingRequest| {
            // Do not merge if a leg is very large, because adding the received amount to the merged positions could
            // overflow.
            item.retry_count == 0
                && item.request.terms().legs.iter().all(|leg| leg.quantity.checked_add(leg.quantity).is_some())
        };
        if matches!(self.selector, InputSelector::AllPositions) && !separates && selected_items.clone().all(may_merge) {
            let party = self.sender.party();
            let received_assets = selected_items.flat_map(|item| item.request.assets_received_by(&party));
            let received_assets =
                received_assets.filter(|asset| !self.priority_queue_id_by_asset.contains_key(asset)).collect();
            selection.inputs.extend(positions_to_merge(&funds, &received_assets, &selection, bounds));
        }
        Ok(selection)
    }

    pub(super) fn launch_requests(&mut self, id: QueueId, mut selection: Selection) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let items: Vec<PendingRequest> =
            queue.waiting_requests.drain(..selection.request_count.min(queue.waiting_requests.len())).collect();
        queue.in_flight_count += 1;
        queue.last_progress_at = Some(Instant::now());
        if id.1 == QueueKind::PaidFromRemainderPosition {
            self.sender.metrics.lock().on_remainder += to_u64(items.len());
        }
        self.split_change_for_spare_position(&items, &mut selection);
        self.launch_transaction(TransactionPurpose::Requests(id), items, selection);
    }

    /// Lets a queue's first request wait for other transactions to release positions, or fails the request if its
    /// deadline has passed. Returns the time at which to check again.
    pub(super) fn wait_or_time_out(&mut self, id: QueueId, now: Instant) -> Option<Instant> {
        if let Some(at) = self.funds_left_for_others_reclaimable_at(id) {
            return (now < at || !self.reclaim_funds_for_first_request(id)).then_some(at);
        }
        let funds_deadline = self.funds_deadline(id)?;
        let first_request = self.queues.get(&id)?.waiting_requests.front()?;
        if now < funds_deadline {
            return Some(funds_deadline.min(self.next_refresh_at));
        }
        let mut maintenance =
            first_request.required_funds.iter().filter_map(|(asset, _)| self.assets_under_maintenance.get(asset));
        if maintenance.any(|needed_by| needed_by.is_some() || self.pays_without_change(id)) {
            // Do not time out, because the request is waiting for a merge or split to finish rather than for funds.
            return Some(self.next_refresh_at);
        }
        let shortage = {
            let funds = self.funds.lock();
            let inputs_max = self.limits.inputs_max.saturating_sub(first_request.request.allocations().count());
            // If there is no other shortage, report the funds as locked: the total is sufficient, but other
            // transactions have reserved the positions that this queue may use.
            let locked_shortage = || {
                let stock =
                    first_request.first_required_asset().map(|asset| funds.asset_totals(&asset)).unwrap_or_default();
                let Stock { free, claimed, allocated, .. } = stock;
                Shortage::Locked { wanted: first_request.first_required_quantity(), free, claimed, allocated }
            };
            funds.worst_shortage(&first_request.required_funds, inputs_max).unwrap_or_else(locked_shortage)
        };
        self.fail_first_request(id, Unsettled::Shortage(shortage));
        None
    }

    /// Fails the requests in the next batch whose proposals have expired, and returns whether there were any. Otherwise
    /// the ledger would reject the whole transaction once for each expired proposal.
    pub(super) fn fail_expired_requests(&mut self, id: QueueId) -> bool {
        let (time_lower_bound, batch_max) = (self.sender.client.time_lower_bound(), self.batch_size_max(id));
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        let next = queue.waiting_requests.iter().take(batch_max).enumerate();
        let expiry_rejections =
            next.filter_map(|(position, item)| Some((position, item.request.expiry_rejection(time_lower_bound)?)));
        let expiry_rejections: Vec<(usize, Rejection)> = expiry_rejections.collect();
        if expiry_rejections.is_empty() {
            return false;
        }
        let remove = |(position, rejection)| Some((queue.waiting_requests.remove(position)?, rejection));
        let failed_requests: Vec<(PendingRequest, Rejection)> =
            expiry_rejections.into_iter().rev().filter_map(remove).collect();
        self.release_asset_priority(id);
        failed_requests
            .into_iter()
            .rev()
            .for_each(|(item, rejection)| self.fail_request(item, Unsettled::Rejected(rejection)));
        true
    }

    pub(super) fn fail_first_request(&mut self, id: QueueId, fault: Unsettled) {
        self.release_asset_priority(id);
        if let Some(item) = self.queues.get_mut(&id).and_then(|queue| queue.waiting_requests.pop_front()) {
            self.fail_request(item, fault);
        }
    }

    pub(super) fn fail_request(&self, item: PendingRequest, fault: Unsettled) {
        // Do not count a failed funds reservation, because the task that requested it updates the metrics for its
        // swaps.
        self.sender.metrics.lock().failed += u64::from(item.reservation_request().is_none());
        item.respond_with_failure(fault);
    }

    pub(super) fn move_first_request_to_remainder_queue(&mut self, id: QueueId) {
        if let Some(mut item) = self.queues.get_mut(&id).and_then(|queue| queue.waiting_requests.pop_front()) {
            item.queue_kind = QueueKind::PaidFromRemainderPosition;
            self.mark_queue_dirty(&item).waiting_requests.push_back(item);
        }
    }
}
