//! Executes one transaction of joint swaps: builds it from the parties' reserved funds, collects all signatures, sends
//! it, and reports the outcome to each swap.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use ledger::{Body, Party, Rejection};
use seams::compiled_once;
use tokio::time::{Instant, sleep};

use super::super::attempt::may_succeed_later;
use super::super::outbox::PendingDelivery;
use super::super::request::{Settled, Unsettled};
use super::super::reservation::FundsReservation;
use super::super::swapper::result_of;
use super::{JointFault, JointParties, JointSwap};
use crate::connection::rebuild::Rebuilds;
use crate::transaction::outcome::{Unresolved, lost_input};
use crate::transaction::prepared::SignedTransaction;

/// Swaps that share a transaction.
pub(super) struct SwapBatch {
    pub(super) parties: Arc<JointParties>,
    pub(super) swaps: Vec<JointSwap>,
}

/// The result of a swap transaction, as reported to the queue.
pub(super) struct BatchResult {
    /// The number of swaps in the transaction.
    pub(super) swaps: usize,
    pub(super) latency: Duration,
    /// The swaps to retry in another transaction.
    pub(super) again: Vec<JointSwap>,
}

enum SendResult {
    Committed(Settled, Option<PendingDelivery>),
    /// A party's keys are retired, so the outcome is unknown until the transaction expires.
    Unauthorised(Unresolved),
}

impl SwapBatch {
    /// Sends the swaps, funded by one reservation per party in ascending order of party.
    #[compiled_once]
    pub(super) async fn execute(self, loans: Vec<FundsReservation>) -> BatchResult {
        let (started, swaps) = (Instant::now(), self.swaps.len());
        let result = self.send(loans).await;
        let latency = started.elapsed();
        let again = match result {
            Ok(SendResult::Unauthorised(token)) => self.retry_without_waiting(token),
            Ok(SendResult::Committed(settled, delivery)) => {
                self.respond_settled(&settled, delivery);
                Vec::new()
            }
            Err(fault) => self.handle_failure(fault).await,
        };
        BatchResult { swaps, latency, again }
    }

    /// Sends the transaction, rebuilding it if its validity or head is outdated. Returns after all reservations have
    /// ended.
    async fn send(&self, loans: Vec<FundsReservation>) -> Result<SendResult, JointFault> {
        let signers: Vec<_> = self.parties.swappers.iter().map(|it| Arc::clone(&it.sender.owner.signer)).collect();
        let mut rebuilds = Rebuilds::default();
        loop {
            let (signed, body) = match self.build_and_sign(&loans).await {
                Ok(built) => built,
                Err(fault) => {
                    for loan in loans {
                        loan.release().await;
                    }
                    return Err(fault);
                }
            };
            let (outcome, delivery) = self.parties.sending.sender.send_as(&signers, signed, self.swaps.len()).await;
            if let Some(token) = outcome.awaited_signature() {
                for (loan, swapper) in loans.into_iter().zip(&self.parties.swappers) {
                    swapper.abandon(loan).await;
                }
                return Ok(SendResult::Unauthorised(token.clone()));
            }
            if rebuilds.should_rebuild(&self.parties.sending.sender.client, &outcome) {
                continue;
            }
            let party = outcome.rejection().and_then(|rejection| owner_of_cause(rejection, &loans));
            for (loan, swapper) in loans.into_iter().zip(&self.parties.swappers) {
                loan.conclude(&swapper.sender, &body, outcome.clone()).await;
            }
            return result_of(outcome)
                .map(|settled| SendResult::Committed(settled, delivery))
                .map_err(|reason| JointFault { party, reason });
        }
    }

    async fn build_and_sign(&self, loans: &[FundsReservation]) -> Result<(SignedTransaction, Body), JointFault> {
        let of_nobody = |reason| JointFault { party: None, reason };
        let transaction = self.parties.sending.sender.client.begin().await;
        let mut transaction = transaction.map_err(Unsettled::Refused).map_err(of_nobody)?;
        for swap in &self.swaps {
            transaction.settle(&swap.terms, &[]);
            for (party, reference) in &swap.references {
                transaction.reference(*party, reference.clone());
            }
        }
        for (FundsReservation { funds, .. }, swapper) in loans.iter().zip(&self.parties.swappers) {
            transaction.spend_all(&funds.claim);
            for grant in &funds.grants {
                transaction.under_grant(grant);
            }
            for (asset, quantity) in &funds.pieces {
                transaction.transfer(swapper.party(), swapper.party(), *asset, *quantity);
            }
        }
        let mut prepared = transaction.into_prepared().map_err(|fault| of_nobody(fault.into()))?;
        for swapper in &self.parties.swappers {
            let signed = swapper.sender.sign(prepared).await;
            prepared = signed.map_err(|reason| JointFault { party: Some(swapper.party()), reason })?;
        }
        prepared.into_signed().map_err(|fault| of_nobody(fault.into()))
    }

    pub(super) fn respond_settled(self, settled: &Settled, delivery: Option<PendingDelivery>) {
        self.parties.sending.sender.metrics.lock().committed += 1;
        for swapper in &self.parties.swappers {
            swapper.sender.metrics.lock().settled += u64::try_from(self.swaps.len()).unwrap_or(u64::MAX);
        }
        let delivery = delivery.map(Arc::new);
        for JointSwap { retries, reply, permit, .. } in self.swaps {
            drop(permit);
            reply.respond(Ok(Settled { retries, ..settled.clone() }), delivery.clone());
        }
    }

    /// Returns the swaps for an immediate retry, so that the swaps of unaffected parties can settle. Terms settle at
    /// most once, so this is safe even if the unauthorised transaction is signed again.
    fn retry_without_waiting(self, token: Unresolved) -> Vec<JointSwap> {
        let Self { parties, mut swaps } = self;
        let sender = Arc::clone(&parties.sending.sender);
        let task = seams::tasks::spawn(async move { result_of(sender.await_other_signer(&token, 1).await.0) });
        let result = task.map(|result| result.unwrap_or(Err(Unsettled::Stopped))).boxed().shared();
        for swap in &mut swaps {
            swap.abandoned.push(result.clone());
            swap.retries += 1;
        }
        let reason = Unsettled::Rejected(Rejection::SignatureInvalid { signer: 0 });
        let is_spent = |swap: &mut JointSwap| swap.retries > parties.pacing.retries_max;
        swaps.extract_if(.., is_spent).for_each(|swap| parties.fail(swap, None, reason.clone()));
        swaps
    }

    /// Fails the swaps that cannot succeed, and returns the swaps to retry.
    async fn handle_failure(mut self, JointFault { party, reason }: JointFault) -> Vec<JointSwap> {
        let rejection = if let Unsettled::Rejected(rejection) = &reason { Some(rejection) } else { None };
        let is_final = reason.is_node_failure() || matches!(reason, Unsettled::Unknown { .. });
        let parties = Arc::clone(&self.parties);
        if let Some((place, party)) = rejection.and_then(|rejection| self.swap_at_fault(rejection)) {
            parties.fail(self.swaps.remove(place), party, reason);
        } else if rejection.and_then(lost_input).is_some() || may_succeed_later(&reason) {
            let is_spent = |swap: &mut JointSwap| swap.retries >= parties.pacing.retries_max;
            self.swaps.extract_if(.., is_spent).for_each(|swap| parties.fail(swap, party, reason.clone()));
            self.swaps.iter_mut().for_each(|swap| swap.retries += 1);
            if let Some(most) = self.swaps.iter().map(|swap| swap.retries).max() {
                sleep(parties.sending.sender.client.jittered_pause(most)).await;
            }
        } else if self.swaps.len() > 1 && !is_final {
            // halve the batch until the swap at fault is alone
            let half = self.swaps.len() / 2;
            self.swaps.iter_mut().for_each(|swap| swap.batch_max = half);
        } else {
            self.swaps.drain(..).for_each(|swap| parties.fail(swap, party, reason.clone()));
        }
        parties.sending.sender.metrics.lock().retries += u64::try_from(self.swaps.len()).unwrap_or(u64::MAX);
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
            swaps.flat_map(|(place, swap)| swap.references.iter().map(move |(party, _)| (place, Some(*party))));
        notes.nth(usize::from(*note))
    }
}

/// The party whose position was spent, or whose grant was revoked.
pub(in crate::funding::strategy) fn owner_of_cause(rejection: &Rejection, loans: &[FundsReservation]) -> Option<Party> {
    let gone = if let Rejection::ReferenceSpent { output, .. } | Rejection::ReferenceUnknown { output, .. } = rejection
    {
        *output
    } else {
        lost_input(rejection)?
    };
    let mut funds = loans.iter().flat_map(|loan| loan.funds.claim.iter().chain(&loan.funds.grants));
    funds.find(|output| output.id == gone).map(|output| output.contract.holder())
}
