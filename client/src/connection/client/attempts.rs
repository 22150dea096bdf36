//! Retries and failover for calls and streams. Each attempt goes only to a node of the client's ledger, and ends if
//! that node becomes unresponsive.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use ledger::Party;
use proto::addressee::LedgerMismatch;
use proto::privacy::{CredentialRefusal, blocked_party_from_problem};
use proto::problem::{Effect, Retry};
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Client;
use crate::connection::api::{BatchStream, LedgerApi};
use crate::connection::endpoint_table::{AttemptFailure, find_ledger_mismatch};

/// The minimum time that must remain before the deadline to retry a call that is known not to have executed. With less
/// time, the deadline could interrupt the retry and turn a definite failure into an unknown outcome.
const RETRY_TIME_LEFT_MIN: Duration = Duration::from_millis(100);
/// How long a call waits for unreachable nodes if all reachable nodes serve another ledger. This is long enough for a
/// node to restart.
const LEDGER_MISMATCH_TIMEOUT: Duration = Duration::from_secs(3);

type MessageStream<T> = BoxStream<'static, Result<T, Problem>>;

/// The attempts of a call that have failed.
struct FailedAttempts {
    started_at: Instant,
    deadline: Instant,
    count: u32,
    may_have_executed: bool,
    /// The number of attempts that were refused because of their read credentials.
    credential_refusal_count: u32,
    consecutive_certificate_refusals: u32,
    /// The parties whose read credentials were refused, because the ledger has blocked those parties after being
    /// restored from a backup.
    blocked_parties: BTreeSet<Party>,
    /// The latest error for each endpoint that was unreachable or serves another ledger, by endpoint index.
    unreachable_errors_by_endpoint: BTreeMap<usize, Problem>,
}

impl Client {
    /// Makes a call with the client's deadline.
    pub(crate) async fn call<T, F>(&self, attempt: impl Fn(Arc<dyn LedgerApi>) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let result = self.call_with_failover(self.new_call_deadline(), attempt).await;
        result.map(|(_, response)| response).map_err(|(problem, _)| problem)
    }

    /// Makes a state-changing call, with the same retries as [`Self::call`]. The error reports an unknown outcome if an
    /// attempt may have executed and no node has since given a final response.
    pub(super) async fn call_mutating<T, F>(&self, attempt: impl Fn(Arc<dyn LedgerApi>) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        match self.call_with_failover(self.new_call_deadline(), attempt).await {
            Ok((_, response)) => Ok(response),
            Err((problem, true)) if problem.retry() != Retry::Never => Err(problem.with_unknown_outcome()),
            Err((problem, _)) => Err(problem),
        }
    }

    /// Opens a stream within the client's deadline. Also returns the serving endpoint's position in the endpoint
    /// rotation.
    pub(crate) async fn open_stream<T: Send + 'static, F>(
        &self,
        attempt: impl Fn(Arc<dyn LedgerApi>) -> F,
    ) -> Result<(usize, MessageStream<T>), Problem>
    where
        F: Future<Output = Result<MessageStream<T>, Problem>>,
    {
        let (position, stream) =
            self.call_with_failover(self.new_call_deadline(), attempt).await.map_err(|(problem, _)| problem)?;
        Ok((position, self.fail_stream_if_unresponsive(position, stream)))
    }

    /// Makes one attempt to open a submission stream to an endpoint.
    pub(crate) async fn open_submission_stream(&self, position: usize) -> Result<BatchStream, Problem> {
        let end = Instant::now() + self.node_response_timeout();
        let open_attempt = async {
            let node = self.verified_node(position, end).await?;
            tokio::select! {
                biased;
                opened = node.submit_batches() => Ok(opened?),
                // Report the timeout as `Unreachable` instead of an unknown outcome, because no submission has been
                // sent yet.
                AttemptFailure { problem, responsive_endpoint } = self.wait_for_attempt_timeout(position, end) => {
                    let problem = Problem::new(ProblemKind::Unreachable, format!("cannot open a stream: {}", problem.message));
                    Err(AttemptFailure { problem, responsive_endpoint })
                }
            }
        };
        let BatchStream { outgoing, incoming } =
            open_attempt.await.map_err(|failure| self.record_failure(position, failure))?;
        Ok(BatchStream { outgoing, incoming: self.fail_stream_if_unresponsive(position, incoming) })
    }

    /// Retries a call until it succeeds, fails permanently or reaches the deadline. On success, returns the responding
    /// endpoint's position and the response. On failure, returns the error and whether any attempt may have executed.
    pub(super) async fn call_with_failover<T, F>(
        &self,
        deadline: Instant,
        attempt: impl Fn(Arc<dyn LedgerApi>) -> F,
    ) -> Result<(usize, T), (Problem, bool)>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let (started, unreachable) = (Instant::now(), BTreeMap::new());
        let mut failed_attempts = FailedAttempts {
            started_at: started,
            deadline,
            count: 0,
            may_have_executed: false,
            credential_refusal_count: 0,
            consecutive_certificate_refusals: 0,
            blocked_parties: BTreeSet::new(),
            unreachable_errors_by_endpoint: unreachable,
        };
        // Continue to poll earlier attempts on unresponsive nodes, so that a late response is still accepted.
        let mut overdue_attempts = FuturesUnordered::new();
        loop {
            let position = self.select_endpoint_for_attempt(&failed_attempts);
            let end = Instant::now() + self.attempt_time_limit(deadline);
            let result = match self.verified_node(position, end).await {
                Ok(node) => {
                    let mut current_attempt =
                        Box::pin(attempt(node).map(move |response| response.map(|it| (position, it))));
                    let result = loop {
                        // All branches are cancel safe, because the attempt futures are owned outside the `select!`.
                        tokio::select! {
                            biased;
                            response = &mut current_attempt => break response.map_err(AttemptFailure::from),
                            Some(late) = overdue_attempts.next() => if let Ok(response) = late { break Ok(response) },
                            failure = self.wait_for_attempt_timeout(position, end) => break Err(failure),
                        }
                    };
                    if result.as_ref().is_err_and(|failure| failure.responsive_endpoint.is_some()) {
                        overdue_attempts.push(current_attempt);
                    }
                    result
                }
                Err(failure) => Err(failure),
            };
            let failure = match result {
                Ok((position, response)) => {
                    self.inner.has_received_response.store(true, Ordering::Relaxed);
                    self.inner.endpoint_table.record_response(self.endpoint_table_index(position));
                    return Ok((position, response));
                }
                Err(failure) => failure,
            };
            let pause = self.next_retry_delay(&mut failed_attempts, position, failure);
            sleep(pause.map_err(|problem| (problem, failed_attempts.may_have_executed))?).await;
        }
    }

    /// Chooses the endpoint for the next attempt: the endpoint in use, unless this call has already found it
    /// unreachable and an alternative remains.
    fn select_endpoint_for_attempt(&self, failed_attempts: &FailedAttempts) -> usize {
        let current = self.endpoint_cursor();
        let mut positions = (0..self.inner.endpoint_indices.len()).map(|step| current.wrapping_add(step));
        let next = positions
            .find(|it| !failed_attempts.unreachable_errors_by_endpoint.contains_key(&self.endpoint_table_index(*it)))
            .unwrap_or(current);
        if next != current {
            self.switch_endpoint(current, next);
        }
        next
    }

    /// Returns the node at an endpoint position, after verifying that it serves the client's ledger.
    pub(super) async fn verified_node(
        &self,
        position: usize,
        end: Instant,
    ) -> Result<Arc<dyn LedgerApi>, AttemptFailure> {
        let (endpoint_table, endpoint) = (&self.inner.endpoint_table, self.endpoint_table_index(position));
        if let Some(node) = endpoint_table.verified_node(endpoint) {
            return Ok(node);
        }
        let verify_result = timeout_at(end, endpoint_table.verify_endpoint(endpoint).boxed()).await;
        verify_result.unwrap_or_else(|_elapsed| Err(endpoint_table.no_response_error(endpoint).into()))
    }

    /// Completes when the attempt reaches its deadline or its node is found unresponsive.
    fn wait_for_attempt_timeout(&self, position: usize, end: Instant) -> BoxFuture<'_, AttemptFailure> {
        Box::pin(async move {
            tokio::select! {
                biased;
                // Wait for the attempt's deadline, or for the node to become unresponsive. Both branches are cancel
                // safe.
                () = sleep_until(end) => Problem::new(ProblemKind::Timeout, "the node did not respond in time").into(),
                failure = self.inner.endpoint_table.detect_failure_during_call(self.endpoint_table_index(position)) => failure,
            }
        })
    }

    /// Records a failed attempt. Returns the delay before the next attempt, or the error with which the call fails.
    fn next_retry_delay(
        &self,
        failed: &mut FailedAttempts,
        position: usize,
        failure: AttemptFailure,
    ) -> Result<Duration, Problem> {
        let is_silent = failure.responsive_endpoint.is_some();
        let problem = self.record_failure(position, failure);
        failed.count = failed.count.saturating_add(1);
        tracing::debug!(%problem, attempt = failed.count, "a call to a node failed");
        if LedgerMismatch::of(&problem) == Some(LedgerMismatch::SeveralLedgers) {
            return Err(problem);
        }
        failed.may_have_executed |= problem.effect() == Effect::Unknown;
        match problem.kind == ProblemKind::Unreachable && !is_silent {
            true => failed.unreachable_errors_by_endpoint.insert(self.endpoint_table_index(position), problem.clone()),
            false => failed.unreachable_errors_by_endpoint.remove(&self.endpoint_table_index(position)),
        };
        if blocked_party_from_problem(&problem)
            .is_some_and(|it| self.inner.credentials.mark_blocked(&it) && failed.blocked_parties.insert(it))
        {
            // Retry immediately. The next attempt omits the blocked party's read credential, unless the call requires
            // it.
            return Ok(Duration::ZERO);
        }
        let refusal =
            CredentialRefusal::from_problem(&problem).filter(|refusal| self.inner.credentials.record_refusal(*refusal));
        failed.credential_refusal_count += u32::from(refusal.is_some());
        failed.consecutive_certificate_refusals = if problem.kind == ProblemKind::CertificateRefused {
            failed.consecutive_certificate_refusals + 1
        } else {
            0
        };
        // Allow two extra credential refusals if signing policies are in use, because a policy can change again while a
        // read credential is being renewed.
        let refusals_max = self.endpoint_count() + if self.inner.policies.is_empty() { 0 } else { 2 };
        match problem.retry() {
            // Retry immediately with read credentials, because the refusal has just revealed that the ledger is
            // private.
            _ if refusal == Some(CredentialRefusal::Missing) && failed.credential_refusal_count == 1 => {
                return Ok(Duration::ZERO);
            }
            // Refresh the ledger time and try another node, because a wrong clock on either side can make a read
            // credential appear invalid.
            _ if refusal == Some(CredentialRefusal::Invalid) && failed.credential_refusal_count <= refusals_max => {
                self.invalidate_cluster_cache();
                self.fail_over_from(position);
            }
            Retry::Never => return Err(problem),
            // Fail immediately if every endpoint has been tried and the call is unsupported, because retrying would not
            // help.
            _ if problem.kind == ProblemKind::Unsupported && failed.count >= self.endpoint_count() => {
                return Err(problem);
            }
            // A client that has worked before keeps trying, because its certificate may be being replaced.
            _ if failed.consecutive_certificate_refusals >= self.endpoint_count()
                && !self.inner.has_received_response.load(Ordering::Relaxed) =>
            {
                return Err(problem);
            }
            // Fail at once if the only endpoint is unresponsive. This single-endpoint client comes from `Client::each`,
            // so its caller has other nodes to try.
            _ if is_silent && self.endpoint_count() == 1 => return Err(problem),
            // Fail over from an uninitialised node, because it may take hours to join the cluster while other nodes can
            // serve the call.
            Retry::Later if problem.kind == ProblemKind::NotInitialized => self.fail_over_from(position),
            Retry::Later => {}
            Retry::Elsewhere => self.fail_over_from(position),
        }
        let all_unreachable = (failed.unreachable_errors_by_endpoint.len() == self.inner.endpoint_indices.len())
            .then(|| all_unreachable_error(&failed.unreachable_errors_by_endpoint));
        if let Some(all_unreachable) =
            all_unreachable.as_ref().filter(|all_unreachable| self.should_fail_early(failed, all_unreachable))
        {
            return Err(all_unreachable.clone());
        }
        let pause = self.budgeted_backoff(failed.count, &problem);
        let time_left_min = if failed.may_have_executed { Duration::ZERO } else { RETRY_TIME_LEFT_MIN };
        if Instant::now() + pause + time_left_min >= failed.deadline {
            return Err(all_unreachable.unwrap_or(problem));
        }
        Ok(pause)
    }

    /// Returns whether to fail a call before its deadline because none of the ledger's nodes could be reached.
    fn should_fail_early(&self, failed_attempts: &FailedAttempts, all_unreachable: &Problem) -> bool {
        let (waited, mismatch) = (failed_attempts.started_at.elapsed(), LedgerMismatch::of(all_unreachable));
        let nodes = &self.inner.endpoint_table.nodes()[self.inner.endpoint_indices.clone()];
        let lookup =
            nodes.iter().filter_map(|node| Some(tls::time_spent_in_first_lookup(node.address()?, waited))).max();
        let contact = self.inner.first_contact_timeout.saturating_add(lookup.unwrap_or_default());
        failed_attempts.unreachable_errors_by_endpoint.values().all(|problem| LedgerMismatch::of(problem).is_some())
            || (mismatch == Some(LedgerMismatch::OtherIncarnation) && waited >= LEDGER_MISMATCH_TIMEOUT)
            || (!self.inner.has_received_response.load(Ordering::Relaxed) && waited >= contact)
    }

    /// Records a failure, and switches from an unresponsive node to a responsive one.
    fn record_failure(&self, position: usize, failure: AttemptFailure) -> Problem {
        self.inner.endpoint_table.record_failure(self.endpoint_table_index(position), &failure.problem);
        self.observe_failure(&failure.problem);
        match failure.responsive_endpoint {
            // Continue the rotation, or the client could alternate between two faulty nodes and never try the others.
            Some(endpoint) if self.inner.endpoint_table.is_avoided(endpoint) => self.fail_over_from(position),
            Some(endpoint) => self.switch_endpoint(position, endpoint),
            None => {}
        }
        failure.problem
    }

    /// Wraps a stream so that it ends with an error if its node becomes unresponsive.
    fn fail_stream_if_unresponsive<T: Send + 'static>(
        &self,
        position: usize,
        messages: MessageStream<T>,
    ) -> MessageStream<T> {
        let (client, endpoint_table, endpoint) =
            (self.clone(), Arc::clone(&self.inner.endpoint_table), self.endpoint_table_index(position));
        let mut open =
            Some((messages, async move { endpoint_table.detect_failure_during_stream(endpoint).await }.boxed()));
        let monitored_stream = stream::poll_fn(move |context| {
            let Some((messages, failure)) = &mut open else { return Poll::Ready(None) };
            let failure = match messages.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(message))) => {
                    client.inner.endpoint_table.record_response(endpoint);
                    return Poll::Ready(Some(Ok(message)));
                }
                Poll::Ready(Some(Err(problem))) => Some(problem.into()),
                Poll::Ready(None) => None,
                Poll::Pending => Some(ready!(failure.poll_unpin(context))),
            };
            open = None;
            if failure.is_none() {
                client.record_failure(
                    position,
                    Problem::new(ProblemKind::ShuttingDown, "the node ended the stream").into(),
                );
            }
            Poll::Ready(failure.map(|failure| Err(client.record_failure(position, failure))))
        });
        monitored_stream.boxed()
    }
}

/// Builds the error for a call that reached no node of the ledger, with the reason for each endpoint.
fn all_unreachable_error(unreachable: &BTreeMap<usize, Problem>) -> Problem {
    find_ledger_mismatch(unreachable.values()).unwrap_or_else(|| {
        let reasons: Vec<&str> = unreachable.values().map(|problem| problem.message.as_str()).collect();
        Problem::new(ProblemKind::Unreachable, reasons.join("; "))
    })
}
