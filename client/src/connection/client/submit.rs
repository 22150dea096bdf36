//! Submits transactions and resolves unknown outcomes, by resending the same bytes until the outcome is definite or the
//! deadline passes.

use seams::compiled_once;
use seams::saturating;
use std::sync::Arc;
use std::time::Duration;

use ledger::{RecordedOutcome, Rejection, TransactionId};
use proto::convert::{Answer, Consistency, Decision, SubmissionResult};
use proto::privacy::CredentialRefusal;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use seams::traces::{Call, Parent, Span, SpanKind};
use tokio::time::Instant;

use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;
use crate::connection::policy::is_retired_keys_error;
use crate::transaction::outcome::{Outcome, SignedSubmission, Unresolved, VALID_UNTIL_FIELD};
use crate::transaction::prepared::SignedTransaction;

impl Client {
    /// Submits a transaction and waits for its outcome until the client's deadline.
    ///
    /// If the future is dropped, the transaction may still commit. Pass [`SignedTransaction::unresolved`] to
    /// [`Self::resolve`] to learn its outcome.
    pub async fn submit(&self, transaction: &SignedTransaction) -> Outcome {
        single_outcome(self.submit_group(std::slice::from_ref(transaction)).await)
    }

    /// Submits the members of an atomic group, made by [`crate::group`], in order. Returns one outcome per member.
    #[compiled_once]
    pub async fn submit_group(&self, members: &[SignedTransaction]) -> Vec<Outcome> {
        self.submit_until(&SignedSubmission::from_transactions(members), self.new_call_deadline()).await
    }

    pub(crate) async fn submit_until(&self, submission: &SignedSubmission, deadline: Instant) -> Vec<Outcome> {
        // Start a span within the caller's trace, or in a new trace if the caller has none.
        let span = Span::entry("submit", SpanKind::Client, &Parent::current(), Instant::now());
        span.name_call(Call::Grpc("seriatim.v1.Ledger/Submit"));
        let (span, trace) = (&span, &span.parent());
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::SubmitRequest {
                submissions: vec![wire::Submission { tag: 1, transactions: submission.encoded_transactions.clone() }],
                timeout_ms: timeout_millis(self.attempt_time_limit(deadline)),
            };
            // Record the server's address on the span. Each retry overwrites the previous address.
            node.address().into_iter().for_each(|address| span.name_server(address));
            let pending_response = {
                let _entered = trace.enter();
                node.submit(request)
            };
            let response = pending_response.await?;
            let [result] = response.results.as_slice() else {
                let message = format!("{} results for one submission", response.results.len());
                return Err(Problem::new(ProblemKind::DoubtfulAnswer, message));
            };
            let result = SubmissionResult::try_from(result).map_err(|fault| invalid_response(&fault))?;
            let decisions = require_final_decisions(result.answers?, &submission.ids)
                .inspect_err(|_| self.invalidate_cluster_cache())?;
            Ok((decisions, response.seen_head))
        };
        self.switch_to_faster_endpoint();
        match self.call_with_failover(deadline, attempt).await {
            Ok((position, (decisions, head))) => {
                self.start_faster_endpoint_search();
                self.observe_response_head(position, &head);
                self.record_outcomes(submission, decisions)
            }
            Err((problem, may_have_executed)) => {
                span.fail(problem.kind.name());
                submission.outcomes_after_failure(&problem, may_have_executed)
            }
        }
    }

    /// Converts a node's results for a submission into outcomes. Also records them, so that the ledger head that the
    /// client includes in its next transaction covers these outcomes.
    pub(crate) fn record_outcomes(&self, submission: &SignedSubmission, decisions: Vec<Decision>) -> Vec<Outcome> {
        let outcome =
            |(member, decision)| Outcome::from_decision(decision, || Unresolved::from_submission(submission, member));
        let outcomes: Vec<Outcome> = decisions.into_iter().enumerate().map(outcome).collect();
        submission
            .encoded_transactions
            .iter()
            .zip(&outcomes)
            .for_each(|(member, outcome)| self.observe_outcome(member, outcome));
        outcomes
    }

    /// Determines a transaction's outcome, trying until the client's deadline. Looks the transaction up, and resubmits
    /// the same bytes if it has not been sequenced. Once log time has passed its `valid_until`, any node's response is
    /// definite, unless the history of that period was pruned, in which case the outcome stays unknown.
    ///
    /// The call waits for the outcome of an accepted swap, which only the other party can submit. It also waits if a
    /// policy change has retired the transaction's signatures, because the transaction can be signed again until it
    /// expires.
    #[compiled_once]
    pub async fn resolve(&self, token: &Unresolved) -> Outcome {
        let deadline = self.new_call_deadline();
        if token.is_missing_a_signature() {
            return self.await_counterparty_submission(token, deadline).await;
        }
        let outcome = self.resolve_without_reauthorizing(token, deadline).await;
        if !outcome.is_unauthorised() || !token.has_valid_signatures() {
            return outcome;
        }
        if self.now() >= token.valid_until() && self.try_advance_log_time_to(token.valid_until(), deadline).await {
            // Resolve once more. The transaction has expired, so no copy can commit, and a `SignatureInvalid` rejection
            // (126) is now final even if the client may not read the transaction.
            return self.resolve_without_reauthorizing(token, deadline).await;
        }
        let awaited_outcome = self.await_counterparty_submission(token, deadline).await;
        if !matches!(&awaited_outcome, Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::OutcomeUnknown)
        {
            return awaited_outcome;
        }
        let message = format!(
            "a signer's keys do not satisfy its signing policy, but its current keys can sign the transaction until {}: \
             resolve the transaction again after that",
            token.valid_until()
        );
        Outcome::unauthorised(token.clone(), message)
    }

    /// Determines the outcome of the transaction exactly as it is signed in `token`. If those signatures are
    /// unauthorised, the same transaction may still commit with other signatures.
    #[compiled_once]
    pub(super) async fn resolve_without_reauthorizing(&self, token: &Unresolved, deadline: Instant) -> Outcome {
        if let Some(outcome) = self.look_up_outcome(token, deadline).await {
            return outcome;
        }
        let unknown_outcome = |problem| Outcome::unknown(token.clone(), problem);
        let outcomes = self.submit_until(&token.submission(), deadline).await;
        match outcomes.into_iter().nth(token.transaction_index()) {
            // Report the outcome as unknown, because an earlier attempt may still be sequenced even though this attempt
            // was refused.
            Some(Outcome::Refused { problem }) => unknown_outcome(problem),
            Some(outcome) => outcome,
            None => unknown_outcome(Problem::new(
                ProblemKind::DoubtfulAnswer,
                "the response has fewer outcomes than the submission has transactions",
            )),
        }
    }

    /// Queries a node for the transaction's outcome. Returns `None` if only resubmitting the transaction can determine
    /// the outcome.
    pub(super) async fn look_up_outcome(&self, token: &Unresolved, deadline: Instant) -> Option<Outcome> {
        let unknown_outcome = |problem| Some(Outcome::unknown(token.clone(), problem));
        // Read with the credentials of the transaction's signers. With other credentials, a committed transaction would
        // be hidden and appear to have expired.
        let client = self.reading_as(token.signers());
        let status = match client
            .transaction_status_with_deadline(&token.transaction(), Consistency::Linearizable, false, deadline)
            .await
        {
            Ok(status) => status,
            // If the client has no read access, let the caller learn the outcome by resubmitting the signed
            // transaction.
            Err((problem, _))
                if (CredentialRefusal::from_problem(&problem).is_some() || is_retired_keys_error(&problem))
                    && !token.is_missing_a_signature() =>
            {
                return None;
            }
            Err((problem, _)) => return unknown_outcome(problem),
        };
        self.outcome_from_status(token, status)
    }

    /// Derives a transaction's outcome from its status. Returns `None` if the transaction can still be sequenced.
    pub(super) fn outcome_from_status(
        &self,
        token: &Unresolved,
        status: proto::convert::TransactionStatus,
    ) -> Option<Outcome> {
        if let Some((record, batch)) = status.sequenced {
            let outcome = Outcome::from_decision(Decision::Sequenced { record, batch }, || token.clone());
            if let Some(member) = token.encoded_transactions.get(token.transaction_index()) {
                self.observe_outcome(member, &outcome);
            }
            return Some(outcome);
        }
        if token.valid_until() <= status.forgotten_until {
            let message = "the transaction expired before the retained history begins, so any outcome has been pruned";
            return Some(Outcome::unknown(token.clone(), Problem::new(ProblemKind::PositionUnavailable, message)));
        }
        let log_time = status.head.log_time;
        (log_time >= token.valid_until())
            .then_some(Outcome::Rejected { rejection: Rejection::Expired { log_time }, record: None })
    }
}

/// Returns the decision for each transaction of a submission, in order, or an error if a retry may give a more definite
/// result.
pub(crate) fn require_final_decisions(results: Vec<Answer>, ids: &[TransactionId]) -> Result<Vec<Decision>, Problem> {
    if !results.iter().map(|result| &result.transaction).eq(ids) {
        return Err(Problem::new(
            ProblemKind::DoubtfulAnswer,
            "the response has outcomes for transactions that were not submitted",
        ));
    }
    let retryable_problem = results.iter().find_map(|result| match &result.decision {
        // Select only the unknown outcomes that a retry can resolve. A pruned outcome stays unknown.
        Decision::Unknown(problem) if problem.retry() != Retry::Never => Some(problem.clone()),
        Decision::Unknown(_) | Decision::Sequenced { .. } | Decision::Rejected(_) => None,
    });
    let too_early = results.iter().find_map(|result| match &result.decision {
        Decision::Rejected(rejection @ Rejection::ValidityTooLong { .. }) => Some(rejection.to_string()),
        Decision::Rejected(_) | Decision::Sequenced { .. } | Decision::Unknown(_) => None,
    });
    if let Some(message) = too_early {
        // Return an error rather than a final rejection, because the same bytes may be sequenced later, once their
        // expiry is within the validity limit.
        return Err(Problem::bad_request(VALID_UNTIL_FIELD, message));
    }
    match retryable_problem {
        // Report an unknown outcome regardless of the node's error, because the transaction may have committed.
        Some(problem) => Err(Problem { kind: ProblemKind::OutcomeUnknown, message: problem.to_string(), ..problem }),
        None if is_partly_committed(&results) => {
            Err(Problem::new(ProblemKind::DoubtfulAnswer, "the response reports a partly committed atomic group"))
        }
        None => Ok(results.into_iter().map(|result| result.decision).collect()),
    }
}

/// Returns whether a node's results wrongly claim that only part of an atomic group committed. Mixed results are valid
/// only if one of the group's transactions had already been sequenced on its own.
fn is_partly_committed(results: &[Answer]) -> bool {
    let was_sequenced_alone = |result: &Answer| match &result.decision {
        Decision::Sequenced { record, .. } => {
            matches!(record.outcome, RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { .. }))
        }
        Decision::Rejected(_) | Decision::Unknown(_) => false,
    };
    if results.iter().any(was_sequenced_alone) {
        return false;
    }
    let is_committed = |result: &&Answer| match &result.decision {
        Decision::Sequenced { record, .. } => matches!(record.outcome, RecordedOutcome::Committed { .. }),
        Decision::Rejected(_) | Decision::Unknown(_) => false,
    };
    let committed_count = results.iter().filter(is_committed).count();
    committed_count != 0 && committed_count != results.len()
}

pub(crate) fn single_outcome(outcomes: Vec<Outcome>) -> Outcome {
    outcomes.into_iter().next().expect("a submission has as many outcomes as members")
}

/// Converts a timeout to whole milliseconds. The result is at least 1, because 0 selects the node's default timeout.
pub(crate) fn timeout_millis(time: Duration) -> u32 {
    saturating::to_u32(time.as_millis()).max(1)
}
