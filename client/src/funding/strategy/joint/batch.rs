//! Executes a batch of swaps in one transaction, and reports the outcome to each swap.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use ledger::{Party, Rejection};
use seams::compiled_once;
use seams::saturating;
use tokio::time::{Instant, sleep};

use super::super::attempt::may_succeed_later;
use super::super::joint_transaction::{JointTransaction, SendResult};
use super::super::outbox::PendingResultDelivery;
use super::super::request::{Settled, Unsettled};
use super::super::reservation::FundsReservation;
use super::super::swapper::outcome_to_result;
use super::{JointFault, JointSwap, JointSwapParties};
use crate::transaction::outcome::{Unresolved, spent_input};

/// Swaps that share a transaction.
pub(super) struct SwapBatch {
    pub(super) parties: Arc<JointSwapParties>,
    pub(super) swaps: Vec<JointSwap>,
}

/// The result of a swap transaction, as reported to the queue.
pub(super) struct BatchResult {
    /// The number of swaps in the transaction.
    pub(super) swap_count: usize,
    pub(super) latency: Duration,
    /// The swaps to retry in another transaction.
    pub(super) swaps_to_retry: Vec<JointSwap>,
}

impl SwapBatch {
    /// Settles the batch's swaps in one transaction. `reservations` contains each party's reserved funds, sorted by
    /// party id.
    #[compiled_once]
    pub(super) async fn execute(self, reservations: Vec<FundsReservation>) -> BatchResult {
        let (started, swap_count) = (Instant::now(), self.swaps.len());
        let transaction = JointTransaction {
            submitter: &self.parties.submitting_swapper,
            swappers: &self.parties.swappers,
            add_trades: &|transaction| {
                self.swaps.iter().for_each(|swap| transaction.settle_with_references(&swap.terms, &swap.references));
            },
            check: &|_, _| Ok(()),
            not_after: None,
        };
        let result = transaction.send(reservations, swap_count).await;
        let latency = started.elapsed();
        let swaps_to_retry = match result {
            Ok(SendResult::InvalidatedByPolicyChange(token)) => self.retry_unauthorised_swaps(token),
            Ok(SendResult::Committed(settled, delivery)) => {
                self.respond_settled(&settled, delivery);
                Vec::new()
            }
            Err(fault) => self.handle_failure(fault).await,
        };
        BatchResult { swap_count, latency, swaps_to_retry }
    }

    pub(super) fn respond_settled(self, settled: &Settled, delivery: Option<PendingResultDelivery>) {
        self.parties.submitting_swapper.sender.metrics.lock().committed += 1;
        for swapper in &self.parties.swappers {
            swapper.sender.metrics.lock().settled += saturating::to_u64(self.swaps.len());
        }
        let delivery = delivery.map(Arc::new);
        for JointSwap { retry_count: retries, reply, permit, .. } in self.swaps {
            drop(permit);
            reply.respond(Ok(Settled { retries, ..settled.clone() }), delivery.clone());
        }
    }

    /// Handles a transaction with unauthorised signatures by returning its swaps for an immediate retry, so that
    /// unaffected parties' swaps can settle. Terms settle at most once, so the retry is safe even if the original
    /// transaction is signed again.
    fn retry_unauthorised_swaps(self, token: Unresolved) -> Vec<JointSwap> {
        let Self { parties, mut swaps } = self;
        let sender = Arc::clone(&parties.submitting_swapper.sender);
        let task =
            seams::tasks::spawn(
                async move { outcome_to_result(sender.await_counterparty_submission(&token, 1).await.0) },
            );
        let result = task.map(|result| result.unwrap_or(Err(Unsettled::Stopped))).boxed().shared();
        for swap in &mut swaps {
            swap.unresolved_earlier_attempts.push(result.clone());
            swap.retry_count += 1;
        }
        let reason = Unsettled::Rejected(Rejection::SignatureInvalid { signer: 0 });
        let is_out_of_retries = |swap: &mut JointSwap| swap.retry_count > parties.batching_limits.retries_max;
        swaps.extract_if(.., is_out_of_retries).for_each(|swap| parties.fail_swap(swap, None, reason.clone()));
        swaps
    }

    /// Fails the swaps that cannot succeed, and returns the swaps to retry.
    async fn handle_failure(mut self, JointFault { party, reason }: JointFault) -> Vec<JointSwap> {
        let rejection = if let Unsettled::Rejected(rejection) = &reason { Some(rejection) } else { None };
        let is_final = reason.is_node_failure() || matches!(reason, Unsettled::Unknown { .. });
        let parties = Arc::clone(&self.parties);
        if let Some((index, party)) = rejection.and_then(|rejection| self.swap_at_fault(rejection)) {
            parties.fail_swap(self.swaps.remove(index), party, reason);
        } else if rejection.and_then(spent_input).is_some() || may_succeed_later(&reason) {
            let is_out_of_retries = |swap: &mut JointSwap| swap.retry_count >= parties.batching_limits.retries_max;
            self.swaps
                .extract_if(.., is_out_of_retries)
                .for_each(|swap| parties.fail_swap(swap, party, reason.clone()));
            self.swaps.iter_mut().for_each(|swap| swap.retry_count += 1);
            if let Some(highest_retry_count) = self.swaps.iter().map(|swap| swap.retry_count).max() {
                sleep(parties.submitting_swapper.sender.client.jittered_backoff(highest_retry_count)).await;
            }
        } else if self.swaps.len() > 1 && !is_final {
            // Halve the batch size on each retry, until the swap that causes the failure is isolated in its own
            // transaction.
            let half = self.swaps.len() / 2;
            self.swaps.iter_mut().for_each(|swap| swap.batch_size_max = half);
        } else {
            self.swaps.drain(..).for_each(|swap| parties.fail_swap(swap, party, reason.clone()));
        }
        parties.submitting_swapper.sender.metrics.lock().retries += saturating::to_u64(self.swaps.len());
        self.swaps
    }

    /// Returns the index of the swap whose terms have already settled or whose reference is already used, and the party
    /// that owns that reference.
    fn swap_at_fault(&self, rejection: &Rejection) -> Option<(usize, Option<Party>)> {
        if let Rejection::TermsSettled { terms, .. } = rejection {
            return Some((self.swaps.iter().position(|swap| swap.terms.id() == *terms)?, None));
        }
        let Rejection::NoteRepeated { note, .. } = rejection else { return None };
        let swaps = self.swaps.iter().enumerate();
        let mut notes =
            swaps.flat_map(|(index, swap)| swap.references.iter().map(move |(party, _)| (index, Some(*party))));
        notes.nth(usize::from(*note))
    }
}
