//! Background maintenance: refreshes holdings from the ledger, merges and rebalances positions, and refunds expired
//! allocations.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use ledger::controls::RestrictionNotice;
use ledger::view::LiveOutput;
use ledger::{AssetType, Contract, Quantity};
use proto::Problem;
use tokio::time::Instant;

use super::super::attempt::{AttemptResult, TransactionDraft, may_succeed_later};
use super::super::funds::{Funds, Stock, is_paid_by, quantity_of, saturating_sum};
use super::super::request::{PendingRequest, QueueKind, Unsettled};
use super::super::selection::{InputSelector, Selection};
use super::{Engine, HoldingsTask, MergePolicy, QueueId, RefreshMode, TransactionPurpose};
use crate::connection::holdings::skip_overflowing;

/// The maximum number of other processes that are assumed to share the party's key. For each of them, the strategy
/// leaves as many positions unmerged as it does for itself.
const OTHER_PROCESSES_SHARING_KEY_MAX: usize = 8;
/// The number of surplus positions, left for other processes with the same key, that triggers a merge. It exceeds the
/// number of exact-amount positions that a process creates to conceal its balance.
const SURPLUS_POSITIONS_MERGE_THRESHOLD: usize = 512;
/// The pause after an issuer's controls have rejected a merge or split. The ledger records every such attempt.
const RESTRICTED_MAINTENANCE_PAUSE: Duration = Duration::from_secs(600);

impl Engine {
    /// Sends a merge or split transaction that carries no requests. `needed_by` is the queue whose first request is
    /// waiting for it, if any.
    pub(super) fn launch_maintenance(&mut self, selection: Selection, needed_by: Option<QueueId>) {
        let Some(asset) = selection.inputs.first().map(|output| output.contract.asset()) else { return };
        // Skip the transaction if it has nothing to merge or split, or if the asset's last maintenance failed. A retry
        // would fail again until the holdings are reread.
        if (selection.inputs.len() > 1 || !selection.split_outputs.is_empty())
            && !self.maintenance_suspended_assets.contains(&asset)
            && let Entry::Vacant(entry) = self.assets_under_maintenance.entry(asset)
        {
            entry.insert(needed_by);
            self.launch_transaction(TransactionPurpose::Maintenance(asset), Vec::new(), selection);
        }
    }

    /// Handles the result of a merge or split transaction. If a request was waiting for it, restarts the request's
    /// timeout, schedules a retry, or fails the request with the cause.
    pub(super) fn finish_maintenance(&mut self, asset: AssetType, result: &AttemptResult) {
        let needs_asset =
            |id: &QueueId| self.first_request_required_funds(*id).iter().any(|(needed, _)| *needed == asset);
        let needed_by = self.assets_under_maintenance.get(&asset).copied().flatten().filter(needs_asset);
        if self
            .reservation_splits_by_asset
            .get_mut(&asset)
            .is_none_or(|splits| splits.pop_front().is_none() || splits.is_empty())
        {
            self.reservation_splits_by_asset.remove(&asset);
            self.assets_under_maintenance.remove(&asset);
        }
        if matches!(result, AttemptResult::Committed { .. }) {
            if let Some(queue) = needed_by.and_then(|id| self.queues.get_mut(&id)) {
                queue.last_progress_at = Some(Instant::now());
            }
            return;
        }
        self.maintenance_suspended_assets.insert(asset);
        if matches!(result, AttemptResult::Failed(Unsettled::Rejected(rejection)) if RestrictionNotice::of(rejection).is_some())
        {
            self.restricted_until_by_asset.insert(asset, Instant::now() + RESTRICTED_MAINTENANCE_PAUSE);
        }
        if self.awaits_split_outputs(&asset) {
            self.handle_split_failure(asset, result);
        } else if let Some(id) = needed_by {
            self.schedule_early_refresh();
            if let AttemptResult::Failed(fault) = result
                && !may_succeed_later(fault)
            {
                self.fail_first_request(id, fault.clone());
            }
        }
    }

    pub(super) fn schedule_early_refresh(&mut self) {
        self.next_refresh_at = self.next_refresh_at.min(Instant::now() + self.sender.client.jittered_backoff(1));
    }

    /// Marks an asset's cached positions as possibly out of date, so that no request fails with insufficient funds
    /// until the holdings have been reread.
    pub(super) fn mark_stale(&mut self, asset: AssetType) {
        self.required_refresh_count_by_stale_asset.insert(asset, self.refresh_count + 1);
    }

    pub(super) fn mark_needed_assets_stale(&mut self, item: &PendingRequest) {
        item.required_funds.iter().for_each(|(asset, _)| self.mark_stale(*asset));
    }

    /// Merges and rebalances these assets if necessary. Uses only free positions, so requests do not wait for it.
    pub(super) fn run_maintenance(&mut self, assets: &BTreeSet<AssetType>) {
        for asset in assets {
            self.mark_asset_queues_dirty(*asset);
            if !self.activity_by_asset.contains_key(asset)
                || self.assets_under_maintenance.contains_key(asset)
                || self.maintenance_suspended_assets.contains(asset)
                || self.restricted_until_by_asset.get(asset).is_some_and(|until| Instant::now() < *until)
            {
                continue;
            }
            let selection = {
                let mut funds = self.funds.lock();
                self.plan_maintenance(&funds, asset, &funds.asset_totals(asset))
                    .or_else(|| self.plan_surplus_merge(&mut funds, asset))
            };
            if let Some(selection) = selection {
                self.launch_maintenance(selection, None);
            }
        }
    }

    /// Plans a merge of the smallest positions that were left for other processes with the same key, if there are too
    /// many. They accumulate because incoming payments are also left unused while another process spends the asset.
    fn plan_surplus_merge(&self, funds: &mut Funds, asset: &AssetType) -> Option<Selection> {
        let surplus = funds.positions_left_for_other_processes(asset).len().saturating_sub(
            self.options.merge_policy?.positions_to_leave_unmerged.saturating_mul(OTHER_PROCESSES_SHARING_KEY_MAX),
        );
        (surplus >= SURPLUS_POSITIONS_MERGE_THRESHOLD).then(|| Selection {
            inputs: skip_overflowing(
                funds.reclaim_smallest_left_for_others(asset, surplus.min(self.limits.inputs_max)),
            )
            .collect(),
            ..Selection::default()
        })
    }

    /// Whether a queue's first request needs more than half of the party's balance of the asset. Such a request
    /// triggers its own merges, which do not count towards its timeout.
    fn has_large_waiting_request(&self, asset: &AssetType, stock: &Stock) -> bool {
        let mut needs = self.queues.keys().flat_map(|id| self.first_request_required_funds(*id));
        !matches!(self.selector, InputSelector::NegativePositionUnderGrant)
            && needs
                .any(|(needed, required)| needed == asset && required.minor_units() > stock.total().minor_units() / 2)
    }

    pub(super) fn plan_maintenance(&self, funds: &Funds, asset: &AssetType, stock: &Stock) -> Option<Selection> {
        if let Some(MergePolicy {
            free_position_count_threshold: threshold,
            positions_to_leave_unmerged: retain_largest,
        }) = self.options.merge_policy
            && stock.free_positions >= threshold
            && !self.awaits_split_outputs(asset)
            && !self.has_large_waiting_request(asset, stock)
        {
            let count = stock.free_positions.saturating_sub(retain_largest).min(self.limits.inputs_max);
            let claim = funds.smallest_free_positions(asset, count);
            if claim.len() <= count / 2 {
                // Skip the merge. Most positions are too large to add up without an overflow, so their number would
                // stay above the threshold.
                return None;
            }
            let total = claim.iter().map(quantity_of).fold(Quantity::ZERO, saturating_sum);
            let grants = if total.is_negative() { vec![funds.grant_for(asset)?] } else { Vec::new() };
            return Some(Selection { inputs: claim, grants, ..Selection::default() });
        }
        match &self.selector {
            InputSelector::BestFitFromPool(pool) => {
                let remainder = self.queues.get(&(Some(*asset), QueueKind::PaidFromRemainderPosition));
                let idle =
                    remainder.is_none_or(|queue| queue.in_flight_count == 0 && queue.waiting_requests.is_empty());
                if idle { pool.plan_rebalance(funds, asset, self.limits.inputs_max) } else { None }
            }
            InputSelector::AllPositions
            | InputSelector::LargestIgnoringClaims
            | InputSelector::EqualShards { .. }
            | InputSelector::NegativePositionUnderGrant => None,
        }
    }

    pub(super) fn refresh_unless_idle(&mut self) {
        let has_expired_funds = self.next_allocation_expiry.is_some_and(|at| at <= self.sender.client.now());
        if self.options.refresh_mode == RefreshMode::Always
            || self.has_work()
            || self.refresh_error.is_some()
            || has_expired_funds
        {
            self.begin_refresh();
        } else {
            self.has_skipped_refresh = true;
        }
    }

    pub(super) fn update_next_expiry(&mut self, outputs: &[LiveOutput]) {
        for output in outputs {
            if let Contract::Allocation(locked) = output.contract
                && locked.payer == self.sender.party()
            {
                self.next_allocation_expiry =
                    Some(self.next_allocation_expiry.map_or(locked.expires_at, |at| at.min(locked.expires_at)));
            }
        }
    }

    pub(super) fn begin_refresh(&mut self) {
        if self.refresh_task.is_some() {
            return;
        }
        self.next_refresh_at = Instant::now() + self.options.refresh_interval;
        self.funds.lock().begin_refresh();
        let sender = Arc::clone(&self.sender);
        self.refresh_count += 1;
        // Clear the next expiry time, because it is recomputed from the allocations that this read returns.
        (self.has_skipped_refresh, self.next_allocation_expiry) = (false, None);
        self.refresh_started_at = Instant::now();
        self.refresh_task = Some(seams::tasks::spawn(async move { sender.read_unspent_outputs().await }));
    }

    pub(super) fn finish_refresh(&mut self, unspent: Result<Vec<LiveOutput>, Problem>) {
        self.refresh_task = None;
        self.requeue_deferred_requests();
        match unspent {
            Ok(unspent) => {
                self.holdings_as_of = self.refresh_started_at;
                self.required_refresh_count_by_stale_asset.retain(|_, refresh| *refresh > self.refresh_count);
                self.refresh_error = None;
                self.apply_holdings(&unspent);
            }
            Err(problem) => {
                tracing::debug!(%problem, "the party's outputs could not be read");
                self.funds.lock().abandon_refresh();
                if crate::connection::policy::is_retired_keys_error(&problem) {
                    // Dispatch all queues, so that the requests that need this read fail now. The signer's keys are
                    // retired, so a retry cannot succeed.
                    self.mark_all_queues_dirty();
                }
                self.refresh_error = Some(problem);
                self.next_refresh_at = Instant::now() + self.sender.client.jittered_backoff(3);
            }
        }
    }

    pub(super) fn refund_expired(&mut self, expired: Vec<LiveOutput>) {
        self.refunds_in_flight.extend(expired.iter().map(|output| (output.id, output.contract.asset())));
        self.spawn_attempt(
            TransactionPurpose::Refund,
            TransactionDraft { expired_allocations: expired, ..TransactionDraft::default() },
        );
    }

    /// Applies the holdings that were read from the ledger, and refunds expired allocations.
    pub(super) fn apply_holdings(&mut self, unspent: &[LiveOutput]) {
        self.funds.lock().end_refresh(unspent);
        self.reclaim_positions_of_idle_assets();
        self.update_next_expiry(unspent);
        self.maintenance_suspended_assets.clear();
        let mut expired_allocations = self.sender.expired_allocations(unspent);
        let party = self.sender.party();
        expired_allocations.retain(|output| {
            is_paid_by(output, &party) || self.activity_by_asset.contains_key(&output.contract.asset())
        });
        expired_allocations.retain(|output| !self.refunds_in_flight.contains_key(&output.id));
        for refund in self.sender.group_allocations_for_refund(expired_allocations) {
            self.refund_expired(refund);
        }
        self.mark_all_queues_dirty();
        let assets = self.activity_by_asset.keys().copied().collect();
        self.run_maintenance(&assets);
    }
}

/// Waits for the running read of the party's holdings, and returns its result. Never completes if no read is running.
pub(super) async fn wait_for_refresh(refresh: &mut Option<HoldingsTask>) -> Result<Vec<LiveOutput>, Problem> {
    match refresh {
        Some(refresh) => refresh
            .await
            .unwrap_or_else(|_aborted| Err(Problem::new(proto::ProblemKind::Cancelled, "the read was cancelled"))),
        None => std::future::pending().await,
    }
}
