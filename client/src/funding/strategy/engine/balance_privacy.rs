//! Hides the payer's balance by paying from positions of exactly the amount due. Counterparties can read the inputs and
//! the change of every transaction that involves them.
//!
//! ```text
//! shard ─► a split that only the payer can read ─► one position for each coming transaction ─► payments without change
//! ```
//! The exact-amount positions are not assigned to particular requests. A request takes any position of the right size,
//! and unused positions can be spent normally. A swap's funds reservation can request an exact-amount position on any
//! ledger.

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};

use super::super::attempt::{AttemptResult, may_succeed_later};
use super::super::funds::{Funds, quantity_of, saturating_difference, saturating_sum};
use super::super::request::{PendingRequest, QueueKind};
use super::super::reservation::ReservationSizing;
use super::super::selection::{InputSelector, Selection, split_evenly, total_quantity};
use super::queues::LOOKAHEAD_REQUESTS_MAX;
use super::{Engine, QueueId, TransactionPurpose};
use crate::connection::holdings::skip_overflowing;

/// The maximum number of exact-amount positions that one split transaction creates for upcoming payments. The same
/// limit applies to the number of positions into which it divides the change.
const SPLIT_OUTPUTS_MAX: usize = 128;
/// The number of free positions above which a split transaction also merges the smallest positions. It is high enough
/// that the exact-amount positions prepared for upcoming payments do not trigger a merge by themselves.
const FREE_POSITIONS_MERGE_THRESHOLD: usize = 3 * SPLIT_OUTPUTS_MAX;

impl Engine {
    pub(super) fn conceals_balance(&self) -> bool {
        matches!(self.selector, InputSelector::EqualShards { .. }) && self.sender.client.conceals_balances()
    }

    /// Returns whether a queue's first request must be paid from a position of the exact amount, with no change output.
    pub(super) fn pays_without_change(&self, id: QueueId) -> bool {
        let reservation = self.queues.get(&id).and_then(|queue| queue.waiting_requests.front()?.reservation_request());
        self.conceals_balance()
            || (matches!(self.selector, InputSelector::EqualShards { .. })
                && reservation.is_some_and(|(reservation, _)| reservation.sizing != ReservationSizing::Unrestricted))
    }

    /// Returns whether a queued request may be waiting for an exact-amount position of this asset. If so, the asset's
    /// small positions must not be merged.
    pub(super) fn awaits_split_outputs(&self, asset: &AssetType) -> bool {
        self.queues.keys().any(|id| {
            self.pays_without_change(*id)
                && self.first_request_required_funds(*id).iter().any(|(needed, _)| needed == asset)
        })
    }

    /// Sends split transactions that create an exact-amount position for the queue's next batch of requests, and for as
    /// many later batches as the funds cover.
    pub(super) fn launch_splits(
        &mut self,
        id: QueueId,
        asset: AssetType,
        next_batch_amount: Quantity,
        next_batch_size: usize,
    ) {
        if !self.assets_under_maintenance.contains_key(&asset) {
            let Some((split, covered)) = self.plan_first_split(id, asset, next_batch_amount, next_batch_size) else {
                return;
            };
            self.launch_maintenance(split, None);
            if id.1 == QueueKind::Reservations && self.assets_under_maintenance.contains_key(&asset) {
                self.reservation_splits_by_asset.insert(asset, [covered].into());
            }
        }
        while let Some((split, covered)) = self.plan_further_split(id, asset) {
            self.reservation_splits_by_asset.entry(asset).or_default().push_back(covered);
            self.launch_transaction(TransactionPurpose::Maintenance(asset), Vec::new(), split);
        }
    }

    /// Plans a split for the reservations that the splits in flight do not cover. Each swap needs a position of its
    /// own, so one split at a time would limit an account to [`SPLIT_OUTPUTS_MAX`] swaps per commit.
    fn plan_further_split(&self, id: QueueId, asset: AssetType) -> Option<(Selection, usize)> {
        let covered: usize = self.reservation_splits_by_asset.get(&asset)?.iter().sum();
        let uncovered =
            self.queues.get(&id)?.waiting_requests.len().min(LOOKAHEAD_REQUESTS_MAX).saturating_sub(covered);
        // Let the splits grow with the demand, so that a stream of swaps does not get one split each.
        if id.1 != QueueKind::Reservations
            || uncovered < (covered / 2).clamp(1, SPLIT_OUTPUTS_MAX / 4)
            || self.maintenance_suspended_assets.contains(&asset)
        {
            return None;
        }
        let amounts = self.predict_later_batch_amounts(id, asset, covered);
        let total = amounts.iter().copied().reduce(saturating_sum)?;
        let funds = self.funds.lock();
        let shard =
            funds.random_large_position(&asset, self.sender.client.entropy()).filter(|it| quantity_of(it) > total)?;
        self.plan_split(&funds, asset, vec![shard], amounts)
    }

    fn plan_first_split(
        &self,
        id: QueueId,
        asset: AssetType,
        next_batch_amount: Quantity,
        next_batch_size: usize,
    ) -> Option<(Selection, usize)> {
        let funds = self.funds.lock();
        let shard = funds
            .random_large_position(&asset, self.sender.client.entropy())
            .filter(|it| quantity_of(it) >= next_batch_amount);
        let claim = shard
            .map(|it| vec![it])
            .or_else(|| funds.select_inputs(&asset, next_batch_amount, self.limits.inputs_max).ok())?;
        let surplus = funds
            .asset_totals(&asset)
            .free_positions
            .saturating_sub(FREE_POSITIONS_MERGE_THRESHOLD)
            .min(self.limits.inputs_max.saturating_sub(claim.len()));
        let surplus_positions: Vec<_> = funds
            .free_positions(&asset)
            .filter(|it| quantity_of(it).is_positive() && !claim.contains(it))
            .take(surplus)
            .copied()
            .collect();
        let claim = skip_overflowing(claim.into_iter().chain(surplus_positions)).collect();
        let covered_requests = if id.1 == QueueKind::Reservations { 1 } else { next_batch_size };
        let later_amounts = self.predict_later_batch_amounts(id, asset, covered_requests);
        self.plan_split(&funds, asset, claim, std::iter::once(next_batch_amount).chain(later_amounts))
    }

    /// Splits `claim` into as many of `amounts` as it covers, and the change. Returns the transaction and the number of
    /// covered amounts.
    fn plan_split(
        &self,
        funds: &Funds,
        asset: AssetType,
        claim: Vec<LiveOutput>,
        amounts: impl IntoIterator<Item = Quantity>,
    ) -> Option<(Selection, usize)> {
        let InputSelector::EqualShards { target_shard_count: target } = self.selector else { return None };
        let mut rest = total_quantity(&claim);
        let mut split_outputs = Vec::new();
        for amount in amounts {
            if amount > rest {
                break;
            }
            rest = saturating_difference(rest, amount);
            split_outputs.push((asset, amount));
        }
        let covered = split_outputs.len();
        // Split the change into several large positions, so that processes that share the key rarely select the same
        // position.
        let other_positions = funds.free_positions(&asset).rev().filter(|it| !claim.contains(it)).take(target);
        let large = other_positions.filter(|it| quantity_of(it).minor_units() > rest.minor_units() / 8).count();
        split_outputs.extend(split_evenly(asset, rest, (target - large).min(SPLIT_OUTPUTS_MAX)));
        Some((Selection { inputs: claim, split_outputs, ..Selection::default() }, covered))
    }

    /// Handles a failed split transaction by scheduling a read of the holdings, after which the split is retried. If
    /// the error is permanent, fails the requests that are waiting for the split.
    pub(super) fn handle_split_failure(&mut self, asset: AssetType, result: &AttemptResult) {
        self.schedule_early_refresh();
        if let AttemptResult::Failed(fault) = result
            && !may_succeed_later(fault)
        {
            for kind in [QueueKind::Main, QueueKind::Reservations] {
                if self.pays_without_change((Some(asset), kind)) {
                    (0..self.options.batch_size_max)
                        .for_each(|_| self.fail_first_request((Some(asset), kind), fault.clone()));
                }
            }
        }
    }

    /// Predicts the amounts that the queue's later transactions will pay, after its first `covered_requests`. A wrong
    /// prediction only costs an extra split transaction.
    fn predict_later_batch_amounts(&self, id: QueueId, asset: AssetType, covered_requests: usize) -> Vec<Quantity> {
        let waiting_requests =
            self.queues.get(&id).into_iter().flat_map(|queue| &queue.waiting_requests).take(LOOKAHEAD_REQUESTS_MAX);
        let amount_of = |needs: &[(AssetType, Quantity)]| match needs {
            [(only, amount)] if *only == asset => Some(*amount),
            _ => None,
        };
        if id.1 == QueueKind::Reservations {
            let reservations = waiting_requests
                .skip(covered_requests)
                .filter_map(PendingRequest::reservation_request)
                .take(SPLIT_OUTPUTS_MAX);
            return reservations
                .filter_map(|(reservation, _)| {
                    reservation.funds_per_swap.iter().filter_map(|needs| amount_of(needs)).reduce(saturating_sum)
                })
                .collect();
        }
        let mut batches = Vec::<(&PendingRequest, usize, Quantity)>::new();
        for (item, amount) in
            waiting_requests.skip(covered_requests).map_while(|item| Some((item, amount_of(&item.required_funds)?)))
        {
            let by_inputs = (self.limits.inputs_max / 2).checked_div(item.request.allocations().count());
            let (batch_max, is_full) = (
                self.batch_size_max(id).min(item.batch_size_max).min(by_inputs.unwrap_or(usize::MAX)),
                batches.len() == SPLIT_OUTPUTS_MAX,
            );
            match batches.iter_mut().rfind(|(first, count, _)| {
                *count < batch_max && first.request.terms().has_parties_of(item.request.terms())
            }) {
                Some((_, count, total)) => (*count, *total) = (*count + 1, saturating_sum(*total, amount)),
                None if is_full => break,
                None => batches.push((item, 1, amount)),
            }
        }
        batches.into_iter().map(|(.., total)| total).collect()
    }
}
