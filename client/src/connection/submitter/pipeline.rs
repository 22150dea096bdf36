//! The task behind a [`super::Submitter`]. It owns the in-flight submissions and the stream.

use std::future::pending;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, OptionFuture};
use proto::convert::SubmissionResult;
use proto::problem::{Effect, Retry};
use proto::{Problem, ProblemKind, wire};
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::SubmitterOptions;
use super::in_flight::{InFlightSubmission, InFlightSubmissions};
use crate::connection::api::BatchStream;
use crate::connection::client::{
    Client, FasterEndpoint, SEARCH_INTERVAL, invalid_response, require_final_decisions, timeout_millis,
};

/// The maximum number of submissions taken from the queue at once.
const DEQUEUE_BATCH_SIZE_MAX: usize = 1_024;
/// The number of attempts after which a submission with an unknown outcome makes the pipeline fail over to another
/// node.
const ATTEMPTS_PER_NODE: u32 = 3;
/// The minimum value of the adaptive limit on in-flight submissions, which shrinks when a node is overloaded. It
/// corresponds to one small bundle.
const IN_FLIGHT_LIMIT_MIN: usize = 64;
/// The maximum number of in-flight submissions at which a pipeline is lightly loaded, and may switch to the leader for
/// lower latency. A busier pipeline fills bundles by itself, and stays on its node to spread the load.
const LIGHT_LOAD_SUBMISSIONS_MAX: usize = 64;
/// How long a pipeline that has switched to the leader waits for a response before failing over. The timeout is shorter
/// than an election, so the pipeline is already connected to a follower when the next leader is elected.
const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the pipeline until the queue is closed and every submission has an outcome.
pub(super) async fn run(
    client: Client,
    options: SubmitterOptions,
    mut queue: mpsc::UnboundedReceiver<InFlightSubmission>,
) {
    let mut pipeline = Pipeline {
        client,
        options,
        in_flight: InFlightSubmissions::default(),
        connection: ConnectionState::Idle,
        endpoint_cursor: 0,
        connection_failure_count: 0,
        paused_until: Instant::now(),
        response_wait_started_at: Instant::now(),
        in_flight_limit: options.open_max,
        faster_endpoint_search: None,
        next_search_at: Instant::now(),
        next_connection: None,
        is_connected_to_leader: false,
    };
    let mut arrivals = Vec::new();
    let mut is_queue_open = true;
    while is_queue_open || !pipeline.in_flight.is_empty() {
        pipeline.in_flight.process_timers(Instant::now());
        pipeline.switch_connection_if_drained();
        pipeline.connect_if_needed();
        let next_timer_at = pipeline.next_timer_at();
        let wants_to_send = pipeline.is_ready_to_send();
        tokio::select! {
            // This branch is cancel safe, because `recv_many` removes submissions from the queue only when it returns.
            count = queue.recv_many(&mut arrivals, DEQUEUE_BATCH_SIZE_MAX), if is_queue_open => {
                is_queue_open = count > 0;
                arrivals.drain(..).for_each(|entry| pipeline.in_flight.enqueue(entry));
            }
            // This branch is cancel safe, because a pending connection attempt is stored in the pipeline.
            event = pipeline.connection.next_event(wants_to_send) => {
                if matches!(event, ConnectionEvent::Writable) {
                    collect_new_submissions(&mut queue, &mut pipeline.in_flight).await;
                }
                pipeline.handle_event(event);
            }
            // This branch is cancel safe, because the future that searches for a faster endpoint is stored in the
            // pipeline.
            Some(found) = OptionFuture::from(pipeline.faster_endpoint_search.as_mut()) => {
                (pipeline.faster_endpoint_search, pipeline.next_connection) = (None, found);
            }
            // This branch is cancel safe, because the next loop iteration handles all expired timers.
            () = sleep_until_due(next_timer_at) => {}
        }
    }
}

/// Yields to the runtime and then drains the queue, so that concurrent callers' submissions share the next message. A
/// message with many submissions costs little more than a message with a single submission.
async fn collect_new_submissions(
    queue: &mut mpsc::UnboundedReceiver<InFlightSubmission>,
    in_flight: &mut InFlightSubmissions,
) {
    // Yield twice, so that other tasks have time to enqueue submissions. The first yield ends as soon as one submission
    // wakes this task. That consumes the waker, so the second yield is not cut short.
    for _ in 0..2 {
        yield_now().await;
        if queue.is_empty() {
            return;
        }
        while let Ok(entry) = queue.try_recv() {
            in_flight.enqueue(entry);
        }
    }
}

async fn sleep_until_due(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => pending().await,
    }
}

/// The state of the pipeline's connection to a node.
enum ConnectionState {
    /// No connection is needed.
    Idle,
    /// A connection attempt is in progress, possibly still in its backoff delay.
    Connecting(BoxFuture<'static, Result<BatchStream, Problem>>),
    Open(BatchStream),
}

/// An event on the pipeline's connection to a node.
enum ConnectionEvent {
    Connected(Result<BatchStream, Problem>),
    /// The outgoing channel has room for a message.
    Writable,
    Received(wire::SubmitResponse),
    Lost(Problem),
}

impl ConnectionState {
    /// Waits for the next event. Cancel safe, because unread messages stay in their streams and channels.
    async fn next_event(&mut self, wants_to_send: bool) -> ConnectionEvent {
        match self {
            Self::Idle => pending().await,
            Self::Connecting(attempt) => ConnectionEvent::Connected(attempt.await),
            Self::Open(stream) => {
                tokio::select! {
                    received = stream.incoming.next() => match received {
                        Some(Ok(response)) => ConnectionEvent::Received(response),
                        Some(Err(problem)) => ConnectionEvent::Lost(problem),
                        None => ConnectionEvent::Lost(Problem::new(ProblemKind::OutcomeUnknown, "the node ended the stream")),
                    },
                    permit = stream.outgoing.reserve(), if wants_to_send => match permit {
                        Ok(_) => ConnectionEvent::Writable,
                        Err(closed) => ConnectionEvent::Lost(Problem::new(ProblemKind::OutcomeUnknown, closed.to_string())),
                    },
                }
            }
        }
    }
}

struct Pipeline {
    client: Client,
    options: SubmitterOptions,
    in_flight: InFlightSubmissions,
    connection: ConnectionState,
    /// The position, in the client's endpoint rotation, of the endpoint that the pipeline is connected to.
    endpoint_cursor: usize,
    /// The number of connection failures since the pipeline last received a definite outcome. It determines the
    /// reconnection backoff.
    connection_failure_count: u32,
    /// The time until which sending is paused because the node is overloaded.
    paused_until: Instant,
    /// The current limit on in-flight submissions. It is halved when the node is overloaded, and grows by one with each
    /// outcome.
    in_flight_limit: usize,
    /// When the node last responded, or when the pipeline started waiting for a response.
    response_wait_started_at: Instant,
    /// The running search for a faster endpoint.
    faster_endpoint_search: Option<BoxFuture<'static, Option<(FasterEndpoint, BatchStream)>>>,
    next_search_at: Instant,
    /// A faster endpoint and an open stream to it. The pipeline switches to this stream once the current connection has
    /// no outstanding responses.
    next_connection: Option<(FasterEndpoint, BatchStream)>,
    /// Whether the pipeline switched to its current node because that node was the leader.
    is_connected_to_leader: bool,
}

impl Pipeline {
    fn is_ready_to_send(&self) -> bool {
        let is_paused = self.paused_until > Instant::now() || self.next_connection.is_some();
        self.in_flight.has_submissions_to_send() && !is_paused && self.in_flight.sent_count() < self.in_flight_limit
    }

    fn next_timer_at(&self) -> Option<Instant> {
        let resume =
            self.in_flight.has_submissions_to_send().then_some(self.paused_until).filter(|time| *time > Instant::now());
        let silence =
            (self.in_flight.sent_count() > 0).then(|| self.response_wait_started_at + self.response_timeout());
        [self.in_flight.next_timer_at(), resume, silence].into_iter().flatten().min()
    }

    fn response_timeout(&self) -> Duration {
        let longest = self.client.node_response_timeout();
        if self.is_connected_to_leader { longest.min(LEADER_RESPONSE_TIMEOUT) } else { longest }
    }

    /// Starts a search for a faster endpoint if the search interval has elapsed. Called when a response arrives. While
    /// responses are slow, the pipeline does not switch to a leader in the same region, because that leader would be
    /// equally slow and trigger a failover.
    fn start_endpoint_search_if_due(&mut self) {
        let is_light_load = self.in_flight.len() <= LIGHT_LOAD_SUBMISSIONS_MAX
            && self.response_wait_started_at.elapsed() < LEADER_RESPONSE_TIMEOUT / 4;
        if self.faster_endpoint_search.is_none()
            && self.next_search_at <= Instant::now()
            && self.client.should_seek_faster_endpoint(self.endpoint_cursor, is_light_load)
        {
            self.next_search_at = Instant::now() + SEARCH_INTERVAL;
            let (client, from) = (self.client.clone(), self.endpoint_cursor);
            self.faster_endpoint_search = Some(Box::pin(async move {
                let faster = client.find_faster_endpoint(from, is_light_load).await?;
                Some((faster, client.open_submission_stream(faster.endpoint_cursor).await.ok()?))
            }));
        }
    }

    fn switch_connection_if_drained(&mut self) {
        // Delay a switch to a possible follower until there is another submission to send. The client's local reads
        // also move to the new node, which may not have applied the previous submission yet.
        let in_flight = &self.in_flight;
        let next = self.next_connection.take_if(|(to, _)| {
            in_flight.sent_count() == 0 && (to.is_switch_to_nearby_leader || in_flight.has_submissions_to_send())
        });
        if let Some((FasterEndpoint { endpoint_cursor: position, is_switch_to_nearby_leader: is_local_hop }, stream)) =
            next
        {
            self.client.use_endpoint(position);
            (self.endpoint_cursor, self.connection, self.is_connected_to_leader) =
                (position, ConnectionState::Open(stream), is_local_hop);
        }
    }

    fn connect_if_needed(&mut self) {
        if self.in_flight.sent_count() > 0 && self.response_wait_started_at + self.response_timeout() <= Instant::now()
        {
            self.reconnect(Problem::new(ProblemKind::Timeout, "the node stopped responding"));
        }
        if matches!(self.connection, ConnectionState::Idle) && self.in_flight.has_submissions_to_send() {
            self.connect(Duration::ZERO);
        }
    }

    fn connect(&mut self, pause: Duration) {
        let (client, endpoint) = (self.client.clone(), self.client.endpoint_cursor());
        self.endpoint_cursor = endpoint;
        self.connection = ConnectionState::Connecting(Box::pin(async move {
            sleep(pause).await;
            client.open_submission_stream(endpoint).await
        }));
    }

    fn handle_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Connected(Ok(stream)) => {
                self.connection = ConnectionState::Open(stream);
                self.response_wait_started_at = Instant::now();
            }
            ConnectionEvent::Connected(Err(problem)) | ConnectionEvent::Lost(problem) => self.reconnect(problem),
            ConnectionEvent::Writable => self.send(),
            ConnectionEvent::Received(response) => {
                self.start_endpoint_search_if_due();
                self.response_wait_started_at = Instant::now();
                self.client.observe_response_head(self.endpoint_cursor, &response.seen_head);
                response.results.iter().for_each(|result| self.handle_result(result));
            }
        }
    }

    fn send(&mut self) {
        let ConnectionState::Open(stream) = &self.connection else { return };
        // Reserve a slot in the outgoing channel. The channel still has capacity, because only this task sends on it.
        let Ok(permit) = stream.outgoing.try_reserve() else { return };
        if self.in_flight.sent_count() == 0 {
            self.response_wait_started_at = Instant::now();
        }
        let SubmitterOptions { message_submissions_max, message_bytes_max, .. } = self.options;
        let submissions_max =
            message_submissions_max.min(self.in_flight_limit.saturating_sub(self.in_flight.sent_count()));
        let submissions = self.in_flight.take_submissions_to_send(submissions_max, message_bytes_max);
        if !submissions.is_empty() {
            permit.send(wire::SubmitRequest {
                submissions,
                timeout_ms: timeout_millis(self.client.node_response_timeout()),
            });
        }
    }

    fn handle_result(&mut self, result: &wire::SubmissionResult) {
        let tag = result.tag;
        let result = SubmissionResult::try_from(result).map_err(|fault| invalid_response(&fault));
        let Some(entry) = self.in_flight.get(tag) else { return };
        let decision_result = result.and_then(|result| result.answers).and_then(|results| {
            require_final_decisions(results, &entry.submission.ids)
                .inspect_err(|_| self.client.invalidate_cluster_cache())
        });
        match decision_result {
            Ok(decisions) => {
                self.connection_failure_count = 0;
                self.in_flight_limit = self.in_flight_limit.saturating_add(1).min(self.options.open_max);
                self.in_flight.complete(tag, |submission| self.client.record_outcomes(submission, decisions));
            }
            Err(problem) => {
                let attempts = entry.attempt_count;
                self.handle_problem(tag, attempts, problem);
            }
        }
    }

    fn handle_problem(&mut self, tag: u64, attempts: u32, problem: Problem) {
        let may_have_executed = problem.effect() == Effect::Unknown;
        if problem.retry() == Retry::Never {
            self.in_flight.fail_submission(tag, &problem, may_have_executed);
            return;
        }
        let retry_at = Instant::now() + self.client.backoff(attempts, &problem);
        if problem.retry() == Retry::Later {
            self.back_off_until(retry_at);
        }
        // Fail over after an unknown outcome only if it happens repeatedly, because a single unknown outcome does not
        // show that the node is faulty.
        let should_fail_over =
            problem.retry() == Retry::Elsewhere && (!may_have_executed || attempts >= ATTEMPTS_PER_NODE);
        self.in_flight.schedule_retry(tag, retry_at, problem.clone(), may_have_executed);
        if should_fail_over && matches!(self.connection, ConnectionState::Open(_)) {
            self.reconnect(problem);
        }
    }

    /// Backs off from an overloaded node: pauses sending until `due`, and halves the limit on in-flight submissions.
    fn back_off_until(&mut self, due: Instant) {
        if self.paused_until <= Instant::now() {
            self.in_flight_limit = self.in_flight.sent_count().div_euclid(2).max(IN_FLIGHT_LIMIT_MIN);
        }
        self.paused_until = self.paused_until.max(due);
    }

    /// Drops the connection, and reconnects after a backoff. Fails over to the next endpoint unless the node only asked
    /// the client to retry later.
    fn reconnect(&mut self, problem: Problem) {
        tracing::debug!(%problem, open = self.in_flight.sent_count(), "the pipeline switches to another node");
        (self.faster_endpoint_search, self.next_connection, self.is_connected_to_leader) = (None, None, false);
        self.next_search_at = Instant::now() + SEARCH_INTERVAL;
        self.in_flight.requeue_sent(&problem);
        self.in_flight.set_last_problem(&problem);
        self.connection_failure_count = self.connection_failure_count.saturating_add(1);
        if problem.retry() != Retry::Later {
            self.client.fail_over_from(self.endpoint_cursor);
        }
        let pause = self.client.budgeted_backoff(self.connection_failure_count, &problem);
        self.connect(pause);
    }
}
