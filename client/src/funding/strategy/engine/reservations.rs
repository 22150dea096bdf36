//! Selects and reserves funds for swaps. Reservations have a separate queue for each asset, so that they neither break
//! up the batches of other requests nor count towards their in-flight limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt;
use ledger::AssetType;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::super::attempt::TransactionDraft;
use super::super::request::PendingRequest;
use super::super::reservation::{FundsReservation, RequiredFunds, ReservationRequest, ReservationSizing};
use super::super::selection::{FundsDemand, Selection, SelectionFailure, TransactionLimits, select_without_change};
use super::{Engine, QueueId, TransactionPurpose};

/// The maximum number of positions that one party may split off in a multi-asset swap transaction. The limit ensures
/// that the outputs of all parties fit in one transaction.
const SPLIT_OUTPUTS_MAX: usize = 128;

impl Engine {
    /// Reserves funds for the first request in a reservation queue.
    pub(super) fn reserve_funds(&mut self, id: QueueId) -> Result<(), SelectionFailure> {
        let first_request = self.queues.get(&id).and_then(|queue| queue.waiting_requests.front());
        let Some((request, parties)) = first_request.and_then(PendingRequest::reservation_request) else {
            return Ok(());
        };
        let (Selection { inputs: claim, grants, split_outputs, .. }, covered) =
            self.select_reservation(id, request, parties)?;
        let is_offer = request.sizing != ReservationSizing::Unrestricted;
        let Some(queue) = self.queues.get_mut(&id) else { return Ok(()) };
        queue.last_progress_at = Some(Instant::now());
        let Some(first_request) = queue.waiting_requests.pop_front() else { return Ok(()) };
        self.funds.lock().claim(&claim);
        if is_offer {
            self.record_swap_offer_opened(&claim);
        }
        let mut draft = TransactionDraft {
            is_swap_offer: is_offer,
            claimed_positions: claim.clone(),
            grants: grants.clone(),
            ..TransactionDraft::default()
        };
        let (end, ended) = oneshot::channel();
        first_request.grant_reservation(FundsReservation {
            funding_draft: TransactionDraft {
                claimed_positions: claim,
                grants,
                split_outputs,
                ..TransactionDraft::default()
            },
            funded_swap_indices: covered,
            result_sender: end,
        });
        let open = async move {
            let (result, applied_signal) =
                ended.await.map_or((FundsReservation::UNSENT_RESULT, None), |(result, applied_signal)| {
                    (result, Some(applied_signal))
                });
            draft.result_applied_signal = applied_signal;
            (TransactionPurpose::Reservation, draft, result, Duration::ZERO)
        };
        self.in_flight_attempts.push(open.boxed());
        Ok(())
    }

    /// Selects funds for the first swap, and for as many other swaps as the free funds cover. Returns the selection and
    /// the indices of the covered swaps.
    fn select_reservation(
        &self,
        id: QueueId,
        ReservationRequest { funds_per_swap: swaps, sizing: claim, .. }: &ReservationRequest,
        parties: usize,
    ) -> Result<(Selection, Vec<usize>), SelectionFailure> {
        let inputs_max = self.limits.inputs_max / parties.max(1);
        let funds = self.funds.lock();
        let (mut reservation, mut covered, mut used) = (Selection::default(), Vec::new(), BTreeSet::new());
        for indices in group_swap_indices_by_asset(swaps) {
            let is_first = covered.is_empty();
            let demands: Vec<FundsDemand<'_>> = indices
                .iter()
                .filter_map(|index| swaps.get(*index))
                .map(|needs| FundsDemand { required_funds: needs })
                .collect();
            if demands.iter().all(|demand| demand.required_funds.is_empty()) {
                covered.extend(indices);
                continue;
            }
            let bounds = TransactionLimits {
                requests_max: demands.len(),
                inputs_max: inputs_max.saturating_sub(reservation.inputs.len()),
            };
            let selection_result = if self.pays_without_change(id) {
                match select_without_change(&funds, &demands, bounds) {
                    Err(split @ SelectionFailure::NeedsSplit { asset, amount, .. })
                        if *claim == ReservationSizing::WholePosition && demands[0].required_funds.len() == 1 =>
                    {
                        self.select_position_for_swap(id, &funds, &asset, amount).unwrap_or(Err(split))
                    }
                    selection_result => selection_result,
                }
            } else {
                self.selector.select_for_reservation(&funds, &demands, bounds, self.sender.client.entropy())
            };
            let selection = match selection_result {
                Ok(selection) => selection,
                Err(reason) if is_first => return Err(reason),
                Err(_later) => continue,
            };
            let assets: BTreeSet<AssetType> =
                selection.inputs.iter().chain(&selection.grants).map(|output| output.contract.asset()).collect();
            let is_reserved = |asset| self.priority_queue_id_by_asset.get(asset).is_some_and(|holder| *holder != id);
            let fits = selection.inputs.len() <= bounds.inputs_max
                && reservation.split_outputs.len() + selection.split_outputs.len() <= SPLIT_OUTPUTS_MAX
                && reservation.grants.len() + selection.grants.len() <= self.limits.references_max / parties.max(1);
            if is_first || fits && used.is_disjoint(&assets) && !assets.iter().any(is_reserved) {
                used.extend(assets);
                covered.extend(indices.into_iter().take(selection.request_count));
                reservation.inputs.extend(selection.inputs);
                reservation.grants.extend(selection.grants);
                reservation.split_outputs.extend(selection.split_outputs);
            }
        }
        covered.sort_unstable();
        Ok((reservation, covered))
    }
}

/// Groups the indices of the swaps by their first asset and by whether they need other assets. The first swap's group
/// comes first.
fn group_swap_indices_by_asset(swaps: &[RequiredFunds]) -> Vec<Vec<usize>> {
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (index, needs) in swaps.iter().enumerate() {
        groups.entry((needs.first().map(|(asset, _)| asset), needs.len() > 1)).or_default().push(index);
    }
    let mut groups: Vec<Vec<usize>> = groups.into_values().collect();
    groups.sort_unstable();
    groups
}
