//! Funds reservations. A strategy reserves a party's positions for a transaction that has several payers and is
//! therefore built by another task.

use ledger::{AssetType, Body, Quantity, Sequence};
use tokio::sync::oneshot;

use super::Swapper;
use super::attempt::{AttemptResult, TransactionDraft, TransactionSender};
use super::request::Unsettled;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::Outcome;

/// The amount of each asset that one party pays in one swap.
pub(super) type RequiredFunds = Vec<(AssetType, Quantity)>;

/// A request to reserve funds for one or more swaps. The request waits or fails only if the first swap cannot be
/// funded. The remaining swaps are included if their funds are free at that time.
#[derive(Debug)]
pub(super) struct ReservationRequest {
    pub(super) funds_per_swap: Vec<RequiredFunds>,
    pub(super) sizing: ReservationSizing,
    pub(super) reply: oneshot::Sender<Result<FundsReservation, Unsettled>>,
}

/// Limits how much of a party's funds the `shards` strategy may lock for one reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReservationSizing {
    /// Reserves the same positions that the strategy would select for an ordinary payment, however large they are.
    Unrestricted,
    /// Reserves one whole position if enough of the party's other funds remain available. Otherwise reserves only the
    /// exact amount to pay.
    WholePosition,
    /// Reserves only the exact amount, after splitting that amount into its own position.
    ExactAmount,
}

/// The message that ends a funds reservation: the transaction's result, and an acknowledgement channel that the
/// strategy closes after applying the result.
pub(super) type ReservationCompletion = (AttemptResult, oneshot::Sender<()>);

/// Funds that are reserved for one transaction. Dropping the reservation releases the funds, so hold it for as long as
/// a signed transaction can spend them. Only [`super::Swapper::abandon_reservation`] releases them earlier.
#[derive(Debug)]
pub(crate) struct FundsReservation {
    /// A draft transaction with the reserved positions and grants, and the new positions into which the change is
    /// split.
    pub(super) funding_draft: TransactionDraft,
    /// The indices of the swaps that the reservation pays for, in ascending order. Always starts with 0.
    pub(super) funded_swap_indices: Vec<usize>,
    pub(super) result_sender: oneshot::Sender<ReservationCompletion>,
}

impl FundsReservation {
    /// The result to report if the reservation's transaction was never sent.
    pub(super) const UNSENT_RESULT: AttemptResult = AttemptResult::Failed(Unsettled::Stopped);

    /// Adds the reserved positions to `transaction` as inputs, and references the reserved grants.
    pub(crate) fn add_to(&self, transaction: &mut TransactionBuilder) {
        self.funding_draft.add_funds_to(transaction);
    }

    /// Ends the reservation and applies the outcome of a two-transaction atomic group to the strategy's funds. In the
    /// group, `first` spends the reserved funds, and the second transaction spends output 0 of `first`.
    pub(crate) async fn finish_with_atomic_group_outcome(self, owner: &Swapper, first: &Body, mut outcome: Outcome) {
        if let Outcome::Committed { record, .. } = &mut outcome {
            (record.transaction, record.sequence) =
                (first.id(), Sequence::new(record.sequence.get().saturating_sub(1)));
        }
        let mut result = owner.sender.interpret_outcome(&self.funding_draft, first, outcome);
        if let AttemptResult::Committed { own_positions, .. } = &mut result {
            own_positions.retain(|output| output.origin.index > 0);
        }
        self.report_result(result).await;
    }

    /// Cancels the reservation, and waits until its funds are free.
    pub(super) async fn release(self) {
        self.report_result(Self::UNSENT_RESULT).await;
    }

    /// Ends the reservation with its transaction's outcome, and waits until the strategy's funds reflect that outcome.
    pub(super) async fn finish_with_outcome(self, owner: &TransactionSender, body: &Body, outcome: Outcome) {
        let result = owner.interpret_outcome(&self.funding_draft, body, outcome);
        self.report_result(result).await;
    }

    async fn report_result(self, result: AttemptResult) {
        let (applied_signal, applied) = oneshot::channel();
        drop(self.result_sender.send((result, applied_signal)));
        let _dropped = applied.await;
    }
}
