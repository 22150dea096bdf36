//! Distinguishes an unresponsive node from a slow one. A silent node is probed, and the client fails over only if the
//! probe gets no response while another endpoint does respond. A slow cluster therefore receives no duplicate requests,
//! and a client whose own network fails does not switch endpoints.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::addressee::LedgerMismatch;
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, sleep_until};

use super::{EndpointTable, REPROBE_INTERVAL};
use crate::connection::api::LedgerApi;

/// The default time that a node may be silent before it is probed. A call detects an unresponsive node after twice this
/// time, which is about as long as an election takes.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long calls skip an unresponsive node without probing it again.
const UNRESPONSIVE_SKIP_DURATION: Duration = Duration::from_secs(1);
/// The maximum number of times that the silence timeout doubles. It doubles with each failover until a node responds to
/// a call. Otherwise a client on a slow link, whose probes queue behind its uploads, would fail over endlessly.
const SILENCE_TIMEOUT_DOUBLINGS_MAX: u32 = 4;

/// How long the client prefers other endpoints after failing over from one, even if that endpoint responds to probes.
/// This is several times the default timeout of an attempt.
const AVOIDANCE_DURATION: Duration = Duration::from_secs(30);

/// The reason why one attempt to call an endpoint failed.
#[derive(Debug)]
pub(crate) struct AttemptFailure {
    pub(crate) problem: Problem,
    /// Another endpoint that is responding, to which the client can fail over. Set only if the attempt failed because
    /// its own node is unresponsive.
    pub(crate) responsive_endpoint: Option<usize>,
}

impl From<Problem> for AttemptFailure {
    fn from(problem: Problem) -> Self {
        Self { problem, responsive_endpoint: None }
    }
}

impl EndpointTable {
    /// Monitors a node while a response is outstanding. Returns only if the client should fail over.
    pub(crate) async fn detect_failure_during_call(&self, endpoint: usize) -> AttemptFailure {
        self.detect_endpoint_failure(endpoint, self.silence_timeout).await
    }

    /// Monitors a node while a stream is open, and returns only if the client should fail over. It probes less often
    /// than [`Self::detect_failure_during_call`], because a healthy stream can be idle indefinitely.
    pub(crate) async fn detect_failure_during_stream(&self, endpoint: usize) -> AttemptFailure {
        self.detect_endpoint_failure(endpoint, self.silence_timeout * 5 / 2).await
    }

    async fn detect_endpoint_failure(&self, endpoint: usize, silence_timeout: Duration) -> AttemptFailure {
        let mut last_probe_at = Instant::now();
        loop {
            let Some(due) = self.next_probe_at(endpoint, last_probe_at, silence_timeout) else {
                return pending().await;
            };
            if due > Instant::now() {
                sleep_until(due).await;
                continue;
            }
            match self.verify_unless_unresponsive(endpoint).await {
                Err(AttemptFailure { responsive_endpoint, .. }) => {
                    let message = format!("{} has stopped responding", self.endpoint_name(endpoint));
                    return AttemptFailure {
                        problem: Problem::new(ProblemKind::Timeout, message),
                        responsive_endpoint,
                    };
                }
                // The endpoint now serves another ledger. Report an unknown outcome, because the call may have reached
                // the node that previously had this address.
                Ok(Err(problem)) if LedgerMismatch::of(&problem).is_some() => {
                    return Problem::new(ProblemKind::OutcomeUnknown, problem.message).into();
                }
                // Continue monitoring even after a probe error, because a broken connection also fails the call itself.
                Ok(Ok(_) | Err(_)) => last_probe_at = Instant::now(),
            }
        }
    }

    /// Returns when to probe the endpoint next, or `None` if it needs no probing. `since` is the time of the last
    /// probe, or the time at which monitoring started.
    fn next_probe_at(&self, endpoint: usize, since: Instant, silence: Duration) -> Option<Instant> {
        let state = self.state.lock();
        let endpoint_state = &state.endpoints[endpoint];
        let after = |time: Option<Instant>| time.map_or(since, |time| time.max(since));
        let silent = (self.nodes.len() > 1).then(|| after(endpoint_state.last_response_at) + silence);
        let has_no_incarnation = state.ledger_in_use.is_some_and(|ledger| ledger.incarnation().is_none());
        let reprobe_at = has_no_incarnation
            .then(|| after(endpoint_state.verified_node.as_ref().map(|it| it.verified_at)) + REPROBE_INTERVAL);
        silent.into_iter().chain(reprobe_at).min()
    }

    /// Probes an endpoint and verifies that it serves the client's ledger. Fails early if its node stays silent while
    /// another node responds.
    pub(super) async fn verify_unless_unresponsive(
        &self,
        endpoint: usize,
    ) -> Result<Result<Arc<dyn LedgerApi>, Problem>, AttemptFailure> {
        let silent = |responsive_endpoint| AttemptFailure {
            problem: self.no_response_error(endpoint),
            responsive_endpoint: Some(responsive_endpoint),
        };
        let unresponsive = self.state.lock().endpoints[endpoint].unresponsive_since;
        if let Some((_, responsive_endpoint)) = unresponsive.filter(|(at, _)| at.elapsed() < UNRESPONSIVE_SKIP_DURATION)
        {
            return Err(silent(responsive_endpoint));
        }
        tokio::select! {
            biased;
            // This branch is cancel safe, because it only sends a read-only probe.
            admission = self.probe_and_verify(endpoint) => Ok(admission),
            responsive_endpoint = self.wait_for_failover_target(endpoint) => {
                self.mark_unresponsive(endpoint, responsive_endpoint);
                Err(silent(responsive_endpoint))
            }
        }
    }

    /// Waits until the node has been silent for the timeout and another node has then responded. Returns the responding
    /// endpoint.
    async fn wait_for_failover_target(&self, endpoint: usize) -> usize {
        loop {
            let started = Instant::now();
            let silence_timeout = self.silence_timeout
                * (1 << self.state.lock().failovers_since_last_response.min(SILENCE_TIMEOUT_DOUBLINGS_MAX));
            sleep(silence_timeout).await;
            let is_silent = || self.state.lock().endpoints[endpoint].last_response_at.is_none_or(|at| at <= started);
            if !is_silent() {
                continue;
            }
            let (responsive_endpoint, round_trip) = self.find_responsive_endpoint(endpoint).await;
            // Extend this node's timeout by the responding node's round-trip time, in case the whole cluster is slow.
            sleep(round_trip).await;
            if is_silent() {
                return responsive_endpoint;
            }
        }
    }

    /// Waits until another node of the ledger responds to a probe. Returns its endpoint and round-trip time.
    async fn find_responsive_endpoint(&self, except: usize) -> (usize, Duration) {
        let probe_until_response = |other: usize| async move {
            loop {
                let sent_at = Instant::now();
                if self.probe_and_verify(other).await.is_ok() {
                    return (other, sent_at.elapsed());
                }
                sleep(self.silence_timeout).await;
            }
        };
        let mut endpoint_probes: FuturesUnordered<_> =
            (0..self.nodes.len()).filter(|it| *it != except).map(probe_until_response).collect();
        match endpoint_probes.next().await {
            Some(other) => other,
            None => pending().await,
        }
    }

    pub(crate) fn record_failover_from(&self, endpoint: usize) {
        self.state.lock().endpoints[endpoint].failed_over_at = Some(Instant::now());
    }

    /// Returns whether the client has recently failed over from an endpoint. Its node may respond to probes although it
    /// cannot serve calls, for example if its disk hangs.
    pub(crate) fn is_avoided(&self, endpoint: usize) -> bool {
        self.state.lock().endpoints[endpoint].failed_over_at.is_some_and(|at| at.elapsed() < AVOIDANCE_DURATION)
    }

    pub(super) fn mark_unresponsive(&self, endpoint: usize, responsive_endpoint: usize) {
        let mut state = self.state.lock();
        let endpoint_state = &mut state.endpoints[endpoint];
        endpoint_state.verified_node = None;
        // Count the failover only once, because concurrent calls can detect the same unresponsive node.
        if endpoint_state.unresponsive_since.replace((Instant::now(), responsive_endpoint)).is_none() {
            tracing::debug!(node = self.endpoint_name(endpoint), "a node is unresponsive while another node responds");
            state.failovers_since_last_response = state.failovers_since_last_response.saturating_add(1);
        }
    }
}
