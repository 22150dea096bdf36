//! Loans: a strategy's claims for a transaction that another task builds, because other parties pay in it, too.

use ledger::{AssetType, Body, Quantity};
use tokio::sync::oneshot;

use super::attempt::{AttemptResult, Draft, TransactionSender};
use super::request::Unsettled;
use crate::transaction::outcome::Outcome;

/// What one swap needs of one party, by asset.
pub(super) type Needs = Vec<(AssetType, Quantity)>;

/// A request for a loan. It waits, or fails, for its first swap. The others are covered if their funds are free then.
#[derive(Debug)]
pub(super) struct LoanRequest {
    pub(super) swaps: Vec<Needs>,
    /// Whether `shards` first splits off the exact amount.
    pub(super) is_exact: bool,
    pub(super) reply: oneshot::Sender<Result<Loan, Unsettled>>,
}

/// The result of a loan's transaction. The sender is dropped once the strategy has taken it in.
pub(super) type LoanEnd = (AttemptResult, oneshot::Sender<()>);

/// Claimed funds. Dropping the loan releases them, so it has to be kept while a signed transaction can spend them. The
/// exception is [`super::Swapper::abandon`].
#[derive(Debug)]
pub(super) struct Loan {
    /// The positions, grants and pieces.
    pub(super) funds: Draft,
    /// The places of the swaps that it pays for, ascending. The first is 0.
    pub(super) covered: Vec<usize>,
    pub(super) end: oneshot::Sender<LoanEnd>,
}

impl Loan {
    /// The result of a transaction that nobody has sent.
    pub(super) const UNUSED: AttemptResult = AttemptResult::Failed(Unsettled::Stopped);

    /// Ends the loan, and returns once its funds are free.
    pub(super) async fn release(self) {
        self.end_with(Self::UNUSED).await;
    }

    /// Ends the loan with the outcome of its transaction, and returns once the lender's funds show it.
    pub(super) async fn conclude(self, lender: &TransactionSender, body: &Body, outcome: Outcome) {
        let result = lender.interpret(&self.funds, body, outcome);
        self.end_with(result).await;
    }

    async fn end_with(self, result: AttemptResult) {
        let (taken_in, until_taken_in) = oneshot::channel();
        drop(self.end.send((result, taken_in)));
        let _dropped = until_taken_in.await;
    }
}
