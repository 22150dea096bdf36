//! Loans: a strategy's claims for a transaction that another task builds, because other parties pay in it, too.

use ledger::{AssetType, Body, Quantity, Sequence};
use tokio::sync::oneshot;

use super::Swapper;
use super::attempt::{AttemptResult, Draft, TransactionSender};
use super::request::Unsettled;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::Outcome;

/// What one swap needs of one party, by asset.
pub(super) type Needs = Vec<(AssetType, Quantity)>;

/// A request for a loan. It waits, or fails, for its first swap. The others are covered if their funds are free then.
#[derive(Debug)]
pub(super) struct LoanRequest {
    pub(super) swaps: Vec<Needs>,
    pub(super) claim: LoanClaim,
    pub(super) reply: oneshot::Sender<Result<Loan, Unsettled>>,
}

/// How much `shards` may claim for a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoanClaim {
    /// As much as for a payment.
    Any,
    /// One position, if enough other funds stay free. Otherwise the exact amount.
    Shard,
    /// The exact amount, which is split off first.
    Exact,
}

/// The result of a loan's transaction. The sender is dropped once the strategy has taken it in.
pub(super) type LoanEnd = (AttemptResult, oneshot::Sender<()>);

/// Claimed funds. Dropping the loan releases them, so it has to be kept while a signed transaction can spend them. The
/// exception is [`super::Swapper::abandon`].
#[derive(Debug)]
pub(crate) struct Loan {
    /// The positions, grants and pieces.
    pub(super) funds: Draft,
    /// The places of the swaps that it pays for, ascending. The first is 0.
    pub(super) covered: Vec<usize>,
    pub(super) end: oneshot::Sender<LoanEnd>,
}

impl Loan {
    /// The result of a transaction that nobody has sent.
    pub(super) const UNUSED: AttemptResult = AttemptResult::Failed(Unsettled::Stopped);

    /// Puts the funds into a transaction.
    pub(crate) fn add_to(&self, transaction: &mut TransactionBuilder) {
        transaction.spend_all(&self.funds.claim);
        self.funds.grants.iter().for_each(|grant| _ = transaction.under_grant(grant));
    }

    /// As [`Self::conclude`], for an atomic group of two in which the second member spends the first output of `first`.
    pub(crate) async fn conclude_chain(self, lender: &Swapper, first: &Body, mut outcome: Outcome) {
        if let Outcome::Committed { record, .. } = &mut outcome {
            (record.transaction, record.sequence) =
                (first.id(), Sequence::new(record.sequence.get().saturating_sub(1)));
        }
        let mut result = lender.sender.interpret(&self.funds, first, outcome);
        if let AttemptResult::Committed { own, .. } = &mut result {
            own.retain(|output| output.origin.index > 0);
        }
        self.end_with(result).await;
    }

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
