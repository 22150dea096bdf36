//! Funds reservations: positions that a strategy claims for a transaction that another task builds, because the
//! transaction has other payers too.

use ledger::{AssetType, Body, Quantity, Sequence};
use tokio::sync::oneshot;

use super::Swapper;
use super::attempt::{AttemptResult, TransactionDraft, TransactionSender};
use super::request::Unsettled;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::Outcome;

/// The amount of each asset that one party pays in one swap.
pub(super) type RequiredFunds = Vec<(AssetType, Quantity)>;

/// A request to reserve funds for swaps. Only the first swap can make the request wait or fail; the others are covered
/// if their funds are free at that time.
#[derive(Debug)]
pub(super) struct ReservationRequest {
    pub(super) swaps: Vec<RequiredFunds>,
    pub(super) claim: ClaimMode,
    pub(super) reply: oneshot::Sender<Result<FundsReservation, Unsettled>>,
}

/// How much the `shards` strategy may claim for a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimMode {
    /// Any positions, selected as for an ordinary payment.
    Any,
    /// One position, if enough other funds stay free. Otherwise the exact amount.
    Shard,
    /// The exact amount, which is split off first.
    Exact,
}

/// The result of a reservation's transaction, and a sender that the strategy drops once it has applied the result.
pub(super) type ReservationEnd = (AttemptResult, oneshot::Sender<()>);

/// Funds claimed for a transaction. Dropping the reservation releases them, so hold it for as long as a signed
/// transaction can spend them. The exception is [`super::Swapper::abandon`].
#[derive(Debug)]
pub(crate) struct FundsReservation {
    /// The reserved positions and grants, and the outputs to split from the change.
    pub(super) funds: TransactionDraft,
    /// The indices of the swaps that the reservation pays for, in ascending order. Always starts with 0.
    pub(super) covered_swaps: Vec<usize>,
    pub(super) result_sender: oneshot::Sender<ReservationEnd>,
}

impl FundsReservation {
    /// The result to report if the reservation's transaction was never sent.
    pub(super) const UNUSED: AttemptResult = AttemptResult::Failed(Unsettled::Stopped);

    /// Puts the funds into a transaction.
    pub(crate) fn add_to(&self, transaction: &mut TransactionBuilder) {
        transaction.spend_all(&self.funds.claim);
        self.funds.grants.iter().for_each(|grant| _ = transaction.under_grant(grant));
    }

    /// As [`Self::conclude`], for an atomic group of two in which the second member spends the first output of `first`.
    pub(crate) async fn conclude_chain(self, owner: &Swapper, first: &Body, mut outcome: Outcome) {
        if let Outcome::Committed { record, .. } = &mut outcome {
            (record.transaction, record.sequence) =
                (first.id(), Sequence::new(record.sequence.get().saturating_sub(1)));
        }
        let mut result = owner.sender.interpret_outcome(&self.funds, first, outcome);
        if let AttemptResult::Committed { own_positions, .. } = &mut result {
            own_positions.retain(|output| output.origin.index > 0);
        }
        self.end_with(result).await;
    }

    /// Cancels the reservation, and waits until its funds are free.
    pub(super) async fn release(self) {
        self.end_with(Self::UNUSED).await;
    }

    /// Ends the reservation with its transaction's outcome, and waits until the strategy's funds reflect that outcome.
    pub(super) async fn conclude(self, owner: &TransactionSender, body: &Body, outcome: Outcome) {
        let result = owner.interpret_outcome(&self.funds, body, outcome);
        self.end_with(result).await;
    }

    async fn end_with(self, result: AttemptResult) {
        let (applied_signal, applied) = oneshot::channel();
        drop(self.result_sender.send((result, applied_signal)));
        let _dropped = applied.await;
    }
}
