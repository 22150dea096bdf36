//! Waits for the outcome of a co-signed transaction, which this party has signed and the counterparty submits.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::view::{LiveOutput, Place};
use ledger::{
    Allocation, AssetType, Contract, LogTime, Origin, Party, Quantity, Rejection, Sequence, TermsId, TransactionId,
};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::{Instant, sleep_until};

use super::Client;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::context::Context;
use crate::transaction::outcome::{Outcome, SignedSubmission, Unresolved};
use crate::transaction::prepared::SignedTransaction;

/// The initial polling interval, roughly the time that the other party needs on an idle ledger. The interval grows by
/// 50% after each lookup.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

impl Client {
    /// Brings log time up to date on an idle ledger by forcing a new batch. The batch holds one rejected transaction
    /// without signers.
    ///
    /// # Errors
    /// If no node confirms the batch before the client's deadline.
    #[compiled_once]
    pub async fn advance_log_time(&self) -> Result<(), Problem> {
        let build_error =
            || Problem::new(ProblemKind::DoubtfulAnswer, "the node reports limits that allow no transaction");
        let outcome = self.submit(&time_advancing_transaction(self.context().await?).ok_or_else(build_error)?).await;
        self.observe_log_time(&outcome);
        match outcome {
            Outcome::Committed { .. } | Outcome::Rejected { .. } => Ok(()),
            Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => Err(problem),
        }
    }

    /// Polls for the outcome of a transaction that the counterparty submits, until the deadline. The local copy is not
    /// submitted, because it is not fully signed, so its rejection would not determine the outcome.
    pub(super) async fn await_counterparty_submission(&self, token: &Unresolved, deadline: Instant) -> Outcome {
        let mut pause = POLL_INTERVAL_MIN;
        loop {
            if let Some(outcome) = self.look_up_outcome(token, deadline).await {
                return outcome;
            }
            if is_injected(InjectedBug::SignedSwapAbandonedEarly) {
                return Outcome::Rejected { rejection: Rejection::Expired { log_time: self.now() }, record: None };
            }
            if self.now() >= token.valid_until()
                && self.try_advance_log_time_to(token.valid_until(), deadline).await
                && let Some(outcome) = self.look_up_outcome(token, deadline).await
            {
                return outcome;
            }
            if Instant::now() + 2 * pause >= deadline {
                let message = format!("the other party can still submit it until {}", token.valid_until());
                sleep_until(deadline).await;
                let problem = Problem::new(ProblemKind::OutcomeUnknown, message);
                return Outcome::unknown(token.clone(), problem);
            }
            sleep_until(Instant::now() + pause).await;
            pause = (pause * 3 / 2).min(POLL_INTERVAL_MAX);
        }
    }

    /// Advances log time on an idle ledger by submitting a probe transaction that is always rejected. Returns whether
    /// log time has reached `time`.
    pub(crate) async fn try_advance_log_time_to(&self, time: LogTime, deadline: Instant) -> bool {
        let Ok(context) = self.context().await else { return false };
        let Some(probe) = time_advancing_transaction(Context { valid_until: time, ..context }) else { return false };
        let outcomes = self.submit_until(&SignedSubmission::from_transactions(&[probe]), deadline).await;
        matches!(outcomes.first().and_then(Outcome::rejection), Some(Rejection::Expired { .. }))
    }
}

/// Builds a transaction that refunds a nonexistent allocation. It needs no signature and is always rejected.
fn time_advancing_transaction(context: Context) -> Option<SignedTransaction> {
    let zero_party = Party::from_bytes([0; 32]);
    let contract = Contract::Allocation(Allocation {
        terms: TermsId::from_bytes([0; 32]),
        leg: 0,
        asset: AssetType { issuer: zero_party, symbol: "TIME".parse().ok()? },
        quantity: Quantity::new(1),
        payer: zero_party,
        return_to: zero_party,
        expires_at: context.valid_until,
    });
    let origin = Origin { transaction: TransactionId::from_bytes([0; 32]), index: 0 };
    let place = Place { sequence: Sequence::default(), index: 0 };
    let mut transaction = TransactionBuilder::new(context);
    transaction.expire(&LiveOutput { id: origin.output_id(&contract), origin, place, contract });
    transaction.into_prepared().ok()?.finish().ok()
}
