//! Submitting and resolving: the same bytes are sent until there is a definite outcome or the deadline comes.

use seams::compiled_once;
use std::sync::Arc;
use std::time::Duration;

use ledger::{RecordedOutcome, Rejection, TransactionId};
use proto::convert::{Answer, Consistency, Decision, SubmissionResult};
use proto::privacy::PassRefusal;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use seams::traces::{Call, Parent, Span, SpanKind};
use tokio::time::Instant;

use super::{Client, invalid_answer};
use crate::connection::api::LedgerApi;
use crate::connection::policy::has_retired_keys;
use crate::transaction::outcome::{Outcome, SignedSubmission, Unresolved, VALID_UNTIL};
use crate::transaction::prepared::SignedTransaction;

impl Client {
    /// Submits a transaction and waits for its outcome until the client's deadline.
    ///
    /// If the future is dropped, the transaction may still commit. Pass [`SignedTransaction::unresolved`] to [`Self::resolve`] to
    /// learn its outcome.
    pub async fn submit(&self, transaction: &SignedTransaction) -> Outcome {
        only(self.submit_group(std::slice::from_ref(transaction)).await)
    }

    /// Submits the members of an atomic group, made by [`crate::group`], in order. Returns one outcome per member.
    #[compiled_once]
    pub async fn submit_group(&self, members: &[SignedTransaction]) -> Vec<Outcome> {
        self.submit_until(&SignedSubmission::of(members), self.deadline()).await
    }

    pub(crate) async fn submit_until(&self, submission: &SignedSubmission, deadline: Instant) -> Vec<Outcome> {
        // a trace of its own, or a part of the caller's
        let span = Span::entry("submit", SpanKind::Client, &Parent::current(), Instant::now());
        span.name_call(Call::Grpc("seriatim.v1.Ledger/Submit"));
        let (span, trace) = (&span, &span.parent());
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::SubmitRequest {
                submissions: vec![wire::Submission { tag: 1, transactions: submission.members.clone() }],
                timeout_ms: millis(self.attempt_time(deadline)),
            };
            // after several attempts, the span names the server of the last one
            node.address().into_iter().for_each(|address| span.name_server(address));
            let submitted = {
                let _entered = trace.enter();
                node.submit(request)
            };
            let response = submitted.await?;
            let [result] = response.results.as_slice() else {
                let message = format!("{} results for one submission", response.results.len());
                return Err(Problem::new(ProblemKind::DoubtfulAnswer, message));
            };
            let result = SubmissionResult::try_from(result).map_err(|fault| invalid_answer(&fault))?;
            let decisions = definite(result.answers?, &submission.ids).inspect_err(|_| self.doubt_limits())?;
            Ok((decisions, response.seen_head))
        };
        self.move_to_faster();
        match self.call_with_endpoint(deadline, attempt).await {
            Ok((position, (decisions, head))) => {
                self.search_in_background();
                self.observe_response_head(position, &head);
                self.outcomes(submission, decisions)
            }
            Err((problem, may_have_happened)) => {
                span.fail(problem.kind.name());
                submission.unanswered(&problem, may_have_happened)
            }
        }
    }

    /// Converts a node's decisions to outcomes, and records them for the choice of the next head.
    pub(crate) fn outcomes(&self, submission: &SignedSubmission, decisions: Vec<Decision>) -> Vec<Outcome> {
        let outcome = |(member, decision)| Outcome::of_decision(decision, || Unresolved::of(submission, member));
        let outcomes: Vec<Outcome> = decisions.into_iter().enumerate().map(outcome).collect();
        submission.members.iter().zip(&outcomes).for_each(|(member, outcome)| self.observe_outcome(member, outcome));
        outcomes
    }

    /// Finds out the outcome of a transaction, until the client's deadline. Looks the transaction up, and submits the same
    /// bytes again if it has not been ordered yet. Once log time has passed its `valid_until`, any node's answer is definite,
    /// unless the history from then was pruned: then the outcome stays unknown. An accepted swap, which only the other party
    /// can submit, is waited for instead. So is a transaction whose signatures a policy change has retired, because it
    /// can be signed again until it expires.
    #[compiled_once]
    pub async fn resolve(&self, token: &Unresolved) -> Outcome {
        let deadline = self.deadline();
        if token.lacks_a_signature() {
            return self.await_other_signer(token, deadline).await;
        }
        let outcome = self.resolve_copy(token, deadline).await;
        if !outcome.is_unauthorised() || !token.has_valid_signatures() {
            return outcome;
        }
        if self.now() >= token.valid_until() && self.reach_log_time(token.valid_until(), deadline).await {
            // no copy can commit any more, so rejection 126 is final, even for a client that may not read the transaction
            return self.resolve_copy(token, deadline).await;
        }
        let waited = self.await_other_signer(token, deadline).await;
        if !matches!(&waited, Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::OutcomeUnknown) {
            return waited;
        }
        let message = format!(
            "a signer's keys do not satisfy its signing policy, but its current keys can sign the transaction until {}: \
             resolve the transaction again after that",
            token.valid_until()
        );
        Outcome::unauthorised(token.clone(), message)
    }

    /// The outcome of the token's own bytes. A copy with other signatures may still commit if these are not authorised.
    #[compiled_once]
    pub(super) async fn resolve_copy(&self, token: &Unresolved, deadline: Instant) -> Outcome {
        if let Some(outcome) = self.look_up(token, deadline).await {
            return outcome;
        }
        let unknown = |problem| Outcome::unknown(token.clone(), problem);
        let outcomes = self.submit_until(&token.submission(), deadline).await;
        match outcomes.into_iter().nth(token.position()) {
            // this attempt was refused, but an earlier one may still be ordered
            Some(Outcome::Refused { problem }) => unknown(problem),
            Some(outcome) => outcome,
            None => unknown(Problem::new(
                ProblemKind::DoubtfulAnswer,
                "the response has fewer outcomes than the submission has transactions",
            )),
        }
    }

    /// What a node says of the transaction; `None` if only submitting it can tell.
    pub(super) async fn look_up(&self, token: &Unresolved, deadline: Instant) -> Option<Outcome> {
        let unknown = |problem| Some(Outcome::unknown(token.clone(), problem));
        // with the passes of other parties, a transaction that has committed would look expired
        let client = self.reading_as(token.signers());
        let status = match client.status_until(&token.transaction(), Consistency::Linearizable, false, deadline).await {
            Ok(status) => status,
            // whoever has the signed bytes learns their outcome by submitting them
            Err((problem, _))
                if (PassRefusal::of(&problem).is_some() || has_retired_keys(&problem))
                    && !token.lacks_a_signature() =>
            {
                return None;
            }
            Err((problem, _)) => return unknown(problem),
        };
        if let Some((record, batch)) = status.sequenced {
            let outcome = Outcome::of_decision(Decision::Sequenced { record, batch }, || token.clone());
            if let Some(member) = token.members.get(token.position()) {
                self.observe_outcome(member, &outcome);
            }
            return Some(outcome);
        }
        if token.valid_until() <= status.forgotten_until {
            let message = "the transaction expired before the retained history begins, so any outcome has been pruned";
            return unknown(Problem::new(ProblemKind::PositionUnavailable, message));
        }
        let log_time = status.head.log_time;
        (log_time >= token.valid_until())
            .then_some(Outcome::Rejected { rejection: Rejection::Expired { log_time }, record: None })
    }
}

/// The decisions about a submission's members, in order, or an error if a retry may find out more.
pub(crate) fn definite(answers: Vec<Answer>, ids: &[TransactionId]) -> Result<Vec<Decision>, Problem> {
    if !answers.iter().map(|answer| &answer.transaction).eq(ids) {
        return Err(Problem::new(
            ProblemKind::DoubtfulAnswer,
            "the response has outcomes for transactions that were not submitted",
        ));
    }
    let unknown = answers.iter().find_map(|answer| match &answer.decision {
        // an outcome that was pruned stays unknown, however often one asks
        Decision::Unknown(problem) if problem.retry() != Retry::Never => Some(problem.clone()),
        Decision::Unknown(_) | Decision::Sequenced { .. } | Decision::Rejected(_) => None,
    });
    let too_early = answers.iter().find_map(|answer| match &answer.decision {
        Decision::Rejected(rejection @ Rejection::ValidityTooLong { .. }) => Some(rejection.to_string()),
        Decision::Rejected(_) | Decision::Sequenced { .. } | Decision::Unknown(_) => None,
    });
    if let Some(message) = too_early {
        // the same bytes may be ordered later, once the end of their validity is near enough
        return Err(Problem::bad_request(VALID_UNTIL, message));
    }
    match unknown {
        // whatever the node's problem is, the transaction may have happened
        Some(problem) => Err(Problem { kind: ProblemKind::OutcomeUnknown, message: problem.to_string(), ..problem }),
        None if is_torn(&answers) => {
            Err(Problem::new(ProblemKind::DoubtfulAnswer, "the response reports a partly committed atomic group"))
        }
        None => Ok(answers.into_iter().map(|answer| answer.decision).collect()),
    }
}

/// Whether a node claims that some members of a group happened and others did not. That cannot be, unless the answers say
/// that a member had been ordered outside the group before.
fn is_torn(answers: &[Answer]) -> bool {
    let was_sequenced_alone = |answer: &Answer| match &answer.decision {
        Decision::Sequenced { record, .. } => {
            matches!(record.outcome, RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { .. }))
        }
        Decision::Rejected(_) | Decision::Unknown(_) => false,
    };
    if answers.iter().any(was_sequenced_alone) {
        return false;
    }
    let committed = |answer: &&Answer| match &answer.decision {
        Decision::Sequenced { record, .. } => matches!(record.outcome, RecordedOutcome::Committed { .. }),
        Decision::Rejected(_) | Decision::Unknown(_) => false,
    };
    let happened = answers.iter().filter(committed).count();
    happened != 0 && happened != answers.len()
}

pub(crate) fn only(outcomes: Vec<Outcome>) -> Outcome {
    outcomes.into_iter().next().expect("a submission has as many outcomes as members")
}

/// Whole milliseconds, at least one: zero selects the node's own default.
pub(crate) fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1)
}
