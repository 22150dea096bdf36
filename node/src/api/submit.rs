//! Passes submissions to the gateway and returns their results.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesOrdered, FuturesUnordered, Stream};
use futures::{FutureExt, StreamExt};
use ledger::bundle::BundleBuilder;
use ledger::controls::ControlledIssuer;
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{Sequence, TransactionId};
use proto::convert::{self, Decision, SubmissionResult};
use proto::{Problem, ProblemKind, wire};
use seams::saturating;
use seams::traces::{Arrival, Span, SpanKind};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use validator::PolicyValidationCost;

use super::fair_queue::{AdmissionPermits, ClientActivity, SubmitRequestPart, split_request};
use super::{Api, RateLimitKey, faults, privacy, stopping_problem};
use crate::gateway::{self, Lane};

/// The maximum number of in-flight submissions per streaming submit call. This is half of the gateway's capacity, so
/// one client leaves room for others. A client that sends more is slowed down, not refused.
const SUBMISSIONS_PER_STREAM_MAX: usize = 8_192;
/// The maximum number of results in one response message of a streaming submit call.
const RESULTS_PER_MESSAGE_MAX: usize = 512;
/// The number of unsent results at which a streaming submit call stops reading requests.
const UNSENT_RESULTS_MAX: usize = 2 * RESULTS_PER_MESSAGE_MAX;
/// How long a client may stop reading results before its streaming submit call is closed.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

impl Api {
    /// Submits a request and waits for its outcomes. Submissions beyond the client's rate limit are refused.
    ///
    /// # Errors
    /// Fails if nothing in the request is admitted.
    #[expect(clippy::missing_panics_doc, reason = "the assertion does not depend on the request")]
    pub async fn submit(
        &self,
        client: Option<&RateLimitKey>,
        request: wire::SubmitRequest,
        arrival: &Arrival,
    ) -> Result<Vec<SubmissionResult>, Problem> {
        if request.submissions.is_empty() {
            return Err(Problem::bad_request("submissions", "missing"));
        }
        self.check_ready_to_submit()?;
        let submissions = request.submissions.len();
        let mut in_flight = FuturesOrdered::new();
        let mut results = Vec::new();
        for slot in split_request(request, arrival) {
            let permits = {
                let mut permits = std::pin::pin!(self.acquire_request_permits(client, &slot));
                loop {
                    tokio::select! {
                        permits = &mut permits => break permits,
                        // Keep collecting results while waiting for more permits, so that completed submissions release
                        // their permits.
                        Some(result) = in_flight.next(), if !in_flight.is_empty() => results.push(result),
                    }
                }
            };
            in_flight.extend(self.submit_request_part(client, slot, permits));
        }
        results.extend(in_flight.collect::<Vec<_>>().await);
        assert_eq!(results.len(), submissions, "every submission of a request has one result");
        Ok(results)
    }

    /// Builds the response for `results`, including the current head. That head includes the results' batches, because
    /// a replica publishes each head before the batch's outcomes.
    #[must_use]
    pub fn submit_response(&self, results: &[SubmissionResult]) -> wire::SubmitResponse {
        let head = self.replica().map(|replica| *replica.watch_heads().borrow());
        let seen_head = head.map(|head| canonical_bytes(&SeenHead { size: head.size, log_root: head.log_root }));
        wire::SubmitResponse {
            results: results.iter().map(wire::SubmissionResult::from).collect(),
            seen_head: seen_head.unwrap_or_default().into(),
        }
    }

    /// Charges the client's rate limit and acquires admission permits for one part of a unary request.
    async fn acquire_request_permits(
        &self,
        client: Option<&RateLimitKey>,
        slot: &SubmitRequestPart,
    ) -> Result<AdmissionPermits, Problem> {
        self.record_member_load(client, slot.permits_needed());
        self.rate_limiter().try_consume(client, slot.permits_needed())?;
        self.fair_queue().acquire_for_unary_request(client, slot).await
    }

    /// Waits for the client's rate limit and acquires admission permits for one part of a streamed request.
    fn acquire_stream_permits(
        &self,
        client: Option<&RateLimitKey>,
        slot: &SubmitRequestPart,
        kind: ClientActivity,
    ) -> BoxFuture<'static, Result<AdmissionPermits, Problem>> {
        self.record_member_load(client, slot.permits_needed());
        let rate_limit_wait = self.rate_limiter().consume_or_wait(client, slot.permits_needed(), slot.deadline);
        let permits = self.fair_queue().acquire(client, slot, kind);
        async move {
            rate_limit_wait.await?;
            permits.await
        }
        .boxed()
    }

    /// Serves a streaming submit call: accepts submissions as they arrive, and sends each result when it is known.
    /// Returns once the request stream has ended and every submission has a result, or when the client stops reading
    /// results.
    ///
    /// Reading is throttled by the client's rate limit, and pauses while too many outcomes or unread results are
    /// pending. A completed submission releases its admission permits even if its result is unread.
    pub async fn serve_submit_stream<E>(
        &self,
        client: Option<&RateLimitKey>,
        requests: impl Stream<Item = Result<wire::SubmitRequest, E>>,
        results: mpsc::Sender<Vec<SubmissionResult>>,
        arrival: Arrival,
    ) {
        let mut requests = std::pin::pin!(requests);
        let mut slots = VecDeque::new();
        let mut next_slot = None;
        let mut in_flight = FuturesUnordered::new();
        let mut ready = VecDeque::new();
        let mut last_read = Instant::now();
        let mut is_open = true;
        while is_open || !slots.is_empty() || next_slot.is_some() || !in_flight.is_empty() || !ready.is_empty() {
            let has_capacity = in_flight.len() < SUBMISSIONS_PER_STREAM_MAX && ready.len() < UNSENT_RESULTS_MAX;
            if has_capacity && next_slot.is_none() {
                let kind = if in_flight.is_empty() { ClientActivity::Idle } else { ClientActivity::Busy };
                next_slot = slots.pop_front().map(|slot| (self.acquire_stream_permits(client, &slot, kind), slot));
            }
            let all_granted = next_slot.is_none();
            // Every branch is cancellation safe. Always poll a pending request for admission permits, because permits
            // that are granted to an unpolled future are unavailable to other clients.
            tokio::select! {
                Some(permits) = OptionFuture::from(next_slot.as_mut().map(|(permits, _)| permits)), if !all_granted => {
                    if let Some((_, slot)) = next_slot.take() {
                        in_flight.extend(self.submit_request_part(client, slot, permits));
                    }
                }
                send_permit = timeout_at(last_read + SLOW_CLIENT_TIMEOUT, results.reserve()), if !ready.is_empty() => {
                    let Ok(Ok(send_permit)) = send_permit else { return };
                    let count = ready.len().min(RESULTS_PER_MESSAGE_MAX);
                    send_permit.send(ready.drain(..count).collect());
                    last_read = Instant::now();
                }
                Some(first) = in_flight.next(), if !in_flight.is_empty() => {
                    if ready.is_empty() {
                        last_read = Instant::now();
                    }
                    ready.push_back(first);
                    ready.extend(std::iter::from_fn(|| in_flight.next().now_or_never().flatten()));
                }
                request = requests.next(), if is_open && has_capacity && all_granted => match request {
                    Some(Ok(request)) => slots = split_request(request, &arrival),
                    Some(Err(_)) | None => is_open = false,
                },
                () = results.closed() => return,
            }
        }
    }

    /// Passes each submission in one part of a request to the gateway, in order, and returns futures for their
    /// outcomes. If `permits` is an error, every submission is refused with that error.
    fn submit_request_part(
        &self,
        client: Option<&RateLimitKey>,
        mut slot: SubmitRequestPart,
        permits: Result<AdmissionPermits, Problem>,
    ) -> Vec<impl Future<Output = SubmissionResult> + use<>> {
        let (mut permits, ready) = match permits {
            Ok(permits) => (Some(permits), self.check_ready_to_submit()),
            Err(problem) => {
                let count = saturating::to_u64(slot.submissions.len());
                if problem.kind == ProblemKind::RateLimited {
                    self.rate_limiter().record_refused_submissions(client, count);
                } else {
                    self.fair_queue().refused_submissions().add(count);
                }
                (None, Err(problem))
            }
        };
        if permits.is_some()
            && let Ok(replica) = self.replica()
        {
            replica.gateway().transaction_metrics().stage_durations.admission.record(slot.arrived_at.elapsed());
        }
        let lane = permits.as_ref().map_or(Lane::Bulk, AdmissionPermits::lane);
        let submissions = std::mem::take(&mut slot.submissions);
        let admit = |submission: wire::Submission| {
            let submission_permits = permits.as_mut().map(|permits| permits.split_for_submission(&submission));
            let decisions =
                ready.clone().and_then(|()| self.admit_submission(lane, &submission, &slot, submission_permits));
            // Drop the transactions of a refused submission now, instead of holding them until the client reads the
            // refusal.
            let transactions = if decisions.is_ok() { submission.transactions } else { Vec::new() };
            await_outcomes(submission.tag, transactions, decisions)
        };
        submissions.into_iter().map(admit).collect()
    }

    fn admit_submission(
        &self,
        lane: Lane,
        submission: &wire::Submission,
        slot: &SubmitRequestPart,
        permits: Option<AdmissionPermits>,
    ) -> Result<oneshot::Receiver<Vec<Decision>>, Problem> {
        let replica = self.replica()?;
        let limits = replica.state().limits();
        let members = convert::submission_transactions(submission, limits.group_members_max)?;
        if members.len() > 1 && !BundleBuilder::new().fits(members, limits) {
            let message = format!("the group is larger than a bundle of {} bytes", limits.bundle_bytes_max);
            return Err(Problem::new(ProblemKind::MessageTooLarge, message));
        }
        self.refuse_inactive_features(members)?;
        if replica.state().is_private() {
            privacy::refuse_multi_signer_commands(members)?;
        }
        self.refuse_blocked_submission(members)?;
        let span = Span::entry("submission", SpanKind::Server, &slot.request_context.parent, slot.arrived_at);
        slot.request_context.call.into_iter().for_each(|call| span.name_call(call));
        span.set("seriatim.node", || saturating::to_i64(replica.id()));
        span.past_until_now("admission", slot.arrived_at);
        let permits = permits.map(|permits| -> gateway::GatewayPermits { Box::new(permits) });
        replica
            .gateway()
            .submit(lane, members.to_vec(), slot.deadline, span, permits)
            .map_err(faults::from_admission_refusal)
    }

    /// Refuses transactions that replicas would skip under the active protocol version.
    fn refuse_inactive_features(&self, members: &[Bytes]) -> Result<(), Problem> {
        let state = self.replica()?.state();
        let has_notes = |bytes: &Bytes| {
            ReceivedTransaction::decode(bytes).is_ok_and(|received| !received.transaction().body.notes.is_empty())
        };
        let active = state.protocol();
        let creates_issuer = |bytes: &Bytes| {
            let received = ReceivedTransaction::decode(bytes).ok();
            received.and_then(|it| ControlledIssuer::of_either_role(&it.policy_change()?.change.party)).is_some()
        };
        let uses_policies = || PolicyValidationCost::estimate(members).uses_policies();
        let (feature, needed) = if active < Protocol::CONTROLS && uses_policies() && members.iter().any(creates_issuer)
        {
            ("issuer controls", Protocol::CONTROLS)
        } else if active < Protocol::POLICIES && uses_policies() {
            ("signing policies", Protocol::POLICIES)
        } else if active < Protocol::NOTES && members.iter().any(has_notes) {
            ("references and descriptions", Protocol::NOTES)
        } else {
            return Ok(());
        };
        let message = format!(
            "{feature} need protocol version {needed}, which is not active yet: ask an operator to run `seriatim admin \
             raise-protocol`"
        );
        // On a new ledger, ask the client to retry, because the required protocol version will soon be activated
        // automatically.
        let is_new = self.is_forming() || state.head().size == Sequence::default();
        Err(Problem::new(if is_new { ProblemKind::Starting } else { ProblemKind::Unsupported }, message))
    }

    pub(super) fn check_ready_to_submit(&self) -> Result<(), Problem> {
        if self.is_stopping() {
            return Err(stopping_problem());
        }
        self.refuse_if_clock_jumped()?;
        if let Some(obstacle) = self.replica()?.restore_block_reason() {
            return Err(faults::no_leader_problem(obstacle.to_string()));
        }
        self.refuse_unapproved_restore()?;
        self.replica()?.disk_reserve().check_room_for_submissions()?;
        self.refuse_if_head_disputed()?;
        self.require_reachable_leader()?;
        self.require_available_validators()?;
        self.require_initialized()
    }

    /// # Errors
    /// Fails if a voter's ledger differs from this node's, and neither version has a majority.
    pub(super) fn refuse_if_head_disputed(&self) -> Result<(), Problem> {
        let dispute = self.replica()?.head_divergence().filter(|difference| difference.is_local_head_disputed);
        dispute.map_or(Ok(()), |difference| Err(Problem::new(ProblemKind::NoLeader, difference.message)))
    }

    /// # Errors
    /// Fails if this node is the only voter, and has stopped sequencing because its clock jumped ahead.
    pub(super) fn refuse_if_clock_jumped(&self) -> Result<(), Problem> {
        let leap = self.replica()?.clock_jump();
        leap.map_or(Ok(()), |leap| Err(Problem::new(ProblemKind::NoLeader, leap.to_string())))
    }
}

/// Waits for the outcomes of an admitted submission. Retains the transactions until then, because a result may need
/// their ids.
async fn await_outcomes(
    tag: u64,
    transactions: Vec<Bytes>,
    decisions: Result<oneshot::Receiver<Vec<Decision>>, Problem>,
) -> SubmissionResult {
    let decisions = match decisions {
        Ok(decisions) => {
            decisions.await.map_err(|_dropped| Problem::new(ProblemKind::OutcomeUnknown, "the node is stopping"))
        }
        Err(problem) => Err(problem),
    };
    let with_ids = |decisions: Vec<Decision>| {
        assert_eq!(decisions.len(), transactions.len(), "every member of a submission has one decision");
        transactions.iter().zip(decisions).map(|(bytes, decision)| decision_to_response(bytes, decision)).collect()
    };
    SubmissionResult { tag, answers: decisions.map(with_ids) }
}

fn decision_to_response(bytes: &Bytes, decision: Decision) -> convert::Answer {
    let transaction = match &decision {
        Decision::Sequenced { record, .. } => record.transaction,
        Decision::Rejected(_) | Decision::Unknown(_) => transaction_id(bytes),
    };
    convert::Answer { transaction, decision }
}

/// The transaction's id, or zeros if the bytes are not a transaction.
fn transaction_id(bytes: &Bytes) -> TransactionId {
    ReceivedTransaction::decode(bytes).map_or(TransactionId::from_bytes([0; 32]), |received| received.id())
}
