//! Hides the balance from counterparties, who can read the inputs and the change of every transaction that they are in.
//!
//! ```text
//! shard ─► a split that only the payer can read ─► one position for each coming transaction ─► payments without change
//! ```
//! The prepared positions are not assigned to particular requests. A request takes any position of the right size, and
//! an unused position is an ordinary position. A funds reservation can ask for an exact position on any ledger.

use ledger::{AssetType, Quantity};

use super::super::attempt::{AttemptResult, may_succeed_later};
use super::super::funds::{difference, quantity_of, sum};
use super::super::request::{PendingRequest, QueueKind};
use super::super::reservation::ClaimMode;
use super::super::selection::{Selection, Selector, split_evenly, total_of};
use super::queues::LOOKAHEAD_REQUESTS_MAX;
use super::{Engine, QueueId};
use crate::connection::holdings::skip_overflowing;

/// The limit on the payments that one split prepares positions for, and on the shards that it creates from the change.
const SPLIT_OUTPUTS_MAX: usize = 128;
/// The number of free positions above which a split also merges the smallest positions. It exceeds the number that two
/// queues can have prepared.
const MERGE_THRESHOLD: usize = 3 * SPLIT_OUTPUTS_MAX;

impl Engine {
    pub(super) fn conceals_balance(&self) -> bool {
        matches!(self.selector, Selector::Shards { .. }) && self.sender.client.conceals_balances()
    }

    /// Whether the first request of a queue must be paid without change.
    pub(super) fn pays_without_change(&self, id: QueueId) -> bool {
        let reservation = self.queues.get(&id).and_then(|queue| queue.waiting.front()?.reservation_request());
        self.conceals_balance()
            || (matches!(self.selector, Selector::Shards { .. })
                && reservation.is_some_and(|(reservation, _)| reservation.claim != ClaimMode::Any))
    }

    /// Whether requests may be waiting for small positions of this asset, which must then not be merged.
    pub(super) fn awaits_split_outputs(&self, asset: &AssetType) -> bool {
        self.queues.keys().any(|id| {
            self.pays_without_change(*id) && self.first_request_needs(*id).iter().any(|(needed, _)| needed == asset)
        })
    }

    /// Splits off a position of amount `first` for the first `items` requests of a queue, and positions for as many
    /// later requests as the funds cover.
    pub(super) fn launch_split(&mut self, id: QueueId, asset: AssetType, first: Quantity, items: usize) {
        let Selector::Shards { target } = self.selector else { return };
        if self.maintenance.contains_key(&asset) {
            return;
        }
        let funds = self.funds.lock();
        let shard = funds.random_largest(&asset, self.sender.client.entropy()).filter(|it| quantity_of(it) >= first);
        let Some(mut claim) =
            shard.map(|it| vec![it]).or_else(|| funds.select_inputs(&asset, first, self.limits.inputs_max).ok())
        else {
            return;
        };
        let surplus = funds
            .stock(&asset)
            .free_positions
            .saturating_sub(MERGE_THRESHOLD)
            .min(self.limits.inputs_max.saturating_sub(claim.len()));
        let merged: Vec<_> = funds
            .free(&asset)
            .filter(|it| quantity_of(it).is_positive() && !claim.contains(it))
            .take(surplus)
            .copied()
            .collect();
        claim = skip_overflowing(claim.into_iter().chain(merged)).collect();

        let (mut rest, mut split_outputs) = (total_of(&claim), Vec::new());
        for amount in std::iter::once(first).chain(self.predict_later_payments(id, asset, items)) {
            if amount > rest {
                break;
            }
            rest = difference(rest, amount);
            split_outputs.push((asset, amount));
        }
        // create several large positions, so that processes that share the key rarely select the same one
        let others = funds.free(&asset).rev().filter(|it| !claim.contains(it)).take(target);
        let large = others.filter(|it| quantity_of(it).minor_units() > rest.minor_units() / 8).count();
        split_outputs.extend(split_evenly(asset, rest, (target - large).min(SPLIT_OUTPUTS_MAX)));
        drop(funds);
        self.launch_maintenance(Selection { claim, split_outputs, ..Selection::default() }, None);
    }

    /// Retries a failed split soon. If it cannot succeed, the requests that wait for it fail with its cause.
    pub(super) fn handle_split_failure(&mut self, asset: AssetType, result: &AttemptResult) {
        self.refresh_soon();
        if let AttemptResult::Failed(fault) = result
            && !may_succeed_later(fault)
        {
            for kind in [QueueKind::Main, QueueKind::Reservations] {
                if self.pays_without_change((Some(asset), kind)) {
                    (0..self.options.batch_max)
                        .for_each(|_| self.fail_first_request((Some(asset), kind), fault.clone()));
                }
            }
        }
    }

    /// Predicts what each transaction after the next one will pay. A wrong prediction only costs another split.
    fn predict_later_payments(&self, id: QueueId, asset: AssetType, items: usize) -> Vec<Quantity> {
        let waiting = self.queues.get(&id).into_iter().flat_map(|queue| &queue.waiting).take(LOOKAHEAD_REQUESTS_MAX);
        let amount_of = |needs: &[(AssetType, Quantity)]| match needs {
            [(only, amount)] if *only == asset => Some(*amount),
            _ => None,
        };
        if id.1 == QueueKind::Reservations {
            let reservations = waiting.skip(1).filter_map(PendingRequest::reservation_request).take(SPLIT_OUTPUTS_MAX);
            return reservations
                .filter_map(|(reservation, _)| {
                    reservation.swaps.iter().filter_map(|needs| amount_of(needs)).reduce(sum)
                })
                .collect();
        }
        let mut batches = Vec::<(&PendingRequest, usize, Quantity)>::new();
        for (item, amount) in waiting.skip(items).map_while(|item| Some((item, amount_of(&item.required_funds)?))) {
            let by_inputs = (self.limits.inputs_max / 2).checked_div(item.request.allocations().count());
            let (batch_max, is_full) = (
                self.batch_max(id).min(item.batch_max).min(by_inputs.unwrap_or(usize::MAX)),
                batches.len() == SPLIT_OUTPUTS_MAX,
            );
            match batches.iter_mut().rfind(|(first, count, _)| {
                *count < batch_max && first.request.terms().has_parties_of(item.request.terms())
            }) {
                Some((_, count, total)) => (*count, *total) = (*count + 1, sum(*total, amount)),
                None if is_full => break,
                None => batches.push((item, 1, amount)),
            }
        }
        batches.into_iter().map(|(.., total)| total).collect()
    }
}
