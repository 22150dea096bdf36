//! Waits for the outcome of a co-signed transaction, which this party has signed and the counterparty submits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::transaction::time_probe;
use ledger::{LogTime, Party, Rejection, TransactionId};
use proto::convert::TransactionStatus;
use proto::{Problem, ProblemKind};
use seams::{compiled_once, saturating};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Client;
use crate::connection::lookups::CoalescedLookups;
use crate::transaction::context::Context;
use crate::transaction::outcome::{Outcome, SignedSubmission, Unresolved};
use crate::transaction::prepared::{Prepared, SignedTransaction};

/// The initial polling interval, roughly the time that the other party needs on an idle ledger. The interval grows by
/// 50% after each lookup.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How long a shared poll waits for others to join it, for each co-signed transaction that the client is waiting for.
const GATHERING_TIME_PER_TRANSACTION: Duration = Duration::from_micros(200);
const GATHERING_TIME_MAX: Duration = Duration::from_millis(50);

/// The polls that a client's co-signed transactions share.
#[derive(Debug, Default)]
pub(super) struct CosignedPolls {
    /// Keyed by the transaction and its signers, whose read credentials the poll sends.
    lookups: CoalescedLookups<(TransactionId, Vec<Party>), TransactionStatus, Problem>,
    /// Every waiting transaction holds a clone, so the reference count is their number plus one.
    waiter_count: Arc<()>,
}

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
        let _waiter = Arc::clone(&self.inner.cosigned_polls.waiter_count);
        loop {
            if let Some(outcome) = self.poll_outcome(token, deadline).await {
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

    /// Looks up an outcome like [`Self::look_up_outcome`], in a read that concurrent swaps share.
    async fn poll_outcome(&self, token: &Unresolved, deadline: Instant) -> Option<Outcome> {
        let polls = &self.inner.cosigned_polls;
        let other_count = Arc::strong_count(&polls.waiter_count).saturating_sub(2);
        if other_count > 0 {
            let gathering_time = GATHERING_TIME_PER_TRANSACTION.saturating_mul(saturating::to_u32(other_count));
            let key = (token.transaction(), token.signers().into_iter().collect());
            let client = self.clone();
            let read = async move |keys: Vec<(TransactionId, Vec<Party>)>| {
                let transactions: Vec<_> = keys.iter().map(|(transaction, _)| *transaction).collect();
                let signers: BTreeSet<Party> = keys.into_iter().flat_map(|(_, signers)| signers).collect();
                client.reading_as(signers).transaction_statuses(&transactions).await
            };
            let statuses = polls.lookups.get_all([key.clone()], gathering_time.min(GATHERING_TIME_MAX), read);
            if let Ok(Ok(statuses)) = timeout_at(deadline, statuses).await {
                let status = &statuses[&key];
                // Only a read with this transaction's own credentials proves that it has expired, because another
                // party's credential would merely hide it.
                if status.sequenced.is_some() || status.head.log_time < token.valid_until() {
                    return self.outcome_from_status(token, status.clone());
                }
            }
        }
        self.look_up_outcome(token, deadline).await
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

fn time_advancing_transaction(context: Context) -> Option<SignedTransaction> {
    let body = time_probe(context.identity, context.valid_until, context.nonce);
    Prepared::validate_body(body, &context.identity, &context.limits).ok()?.finish().ok()
}
