//! Tracks which ledger each of a client's endpoints serves, and when each last responded.
//!
//! The client learns an endpoint's ledger and liveness with a *probe*: the ordinary `GetCluster` call, which a node
//! serves from memory regardless of load. Each endpoint has at most one probe in flight, shared by all calls and
//! streams.
//!
//! Invariants:
//! 1. The ledger that the client uses never changes, except that a ledger without an incarnation id may be assigned
//!    one.
//! 2. An endpoint that supports probes receives no other call until it has shown that it serves that ledger.

mod failure_detector;
mod survey;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use ledger::ClusterId;
use proto::addressee::{Addressee, LedgerMismatch};
use proto::problem::{Effect, Retry};
use proto::{Problem, ProblemKind, wire};
use seams::sync::Mutex;
use tls::{timeout_excluding_lookup, with_lookup_problem};
use tokio::time::Instant;

use crate::connection::api::LedgerApi;

pub(crate) use failure_detector::{AttemptFailure, SILENCE_TIMEOUT};
pub(crate) use survey::find_ledger_mismatch;

/// The time after which a probe is abandoned, so that a new probe can start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle time after which an endpoint is probed again, because another node may have taken over its address. Applies
/// only to nodes that do not check the ledger's incarnation on every call.
const IDLE_TIME_BEFORE_REPROBE: Duration = Duration::from_secs(1);
/// How often an endpoint in use is probed again, so that the client notices when the ledger is first assigned an
/// incarnation. Applies only to nodes that do not check the incarnation on every call.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);

type ProbeFuture = BoxFuture<'static, Result<Arc<wire::ClusterInfo>, Problem>>;

/// A client's endpoints, indexed from 0, with the ledger that each one serves and whether it is responsive.
#[derive(Debug)]
pub(crate) struct EndpointTable {
    nodes: Vec<Arc<dyn LedgerApi>>,
    /// The ledger that the client is configured to use.
    expected_ledger: Option<ClusterId>,
    /// How long a node may be silent before it is probed, and how long it then has to respond.
    silence_timeout: Duration,
    state: Mutex<EndpointTableState>,
}

#[derive(Debug)]
struct EndpointTableState {
    /// The ledger that the client uses, or `None` until the initial probes of the endpoints have identified it.
    ledger_in_use: Option<Addressee>,
    endpoints: Vec<EndpointState>,
    /// The number of failovers from unresponsive nodes since any node last responded to a call.
    failovers_since_last_response: u32,
}

#[derive(Debug, Default)]
struct EndpointState {
    probe: Option<WeakShared<ProbeFuture>>,
    verified_node: Option<VerifiedNode>,
    last_response_at: Option<Instant>,
    round_trip: ShortestRoundTrip,
    /// When the node was found unresponsive, and which endpoint responded instead. Cleared when the node responds.
    unresponsive_since: Option<(Instant, usize)>,
    /// When the client last failed over from this endpoint.
    failed_over_at: Option<Instant>,
    /// Whether a warning has been logged that this endpoint serves another ledger.
    is_mismatch_logged: bool,
}

/// The shortest round-trip time measured to an endpoint since it last failed. Using the minimum prevents a busy node
/// from appearing far away. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShortestRoundTrip(Arc<Mutex<Option<Duration>>>);

impl ShortestRoundTrip {
    pub(crate) fn record(&self, sample: Duration) {
        let mut shortest = self.0.lock();
        *shortest = Some(shortest.map_or(sample, |shortest| shortest.min(sample)));
    }

    pub(crate) fn get(&self) -> Option<Duration> {
        *self.0.lock()
    }
}

/// A node that has been verified to serve the client's ledger.
#[derive(Debug)]
struct VerifiedNode {
    node: Arc<dyn LedgerApi>,
    verified_at: Instant,
    /// Whether calls carry the expected incarnation, so that a node of another incarnation refuses them.
    checks_incarnation: bool,
}

impl EndpointTable {
    pub(crate) fn new(
        nodes: Vec<Arc<dyn LedgerApi>>,
        expected_ledger: Option<ClusterId>,
        silence_timeout: Duration,
    ) -> Self {
        let endpoints = nodes.iter().map(|_| EndpointState::default()).collect();
        Self {
            nodes,
            expected_ledger,
            silence_timeout,
            state: Mutex::new(EndpointTableState { ledger_in_use: None, endpoints, failovers_since_last_response: 0 }),
        }
    }

    /// Returns all nodes, including any that serve another ledger.
    pub(crate) fn nodes(&self) -> &[Arc<dyn LedgerApi>] {
        &self.nodes
    }

    /// Returns the endpoint's node if it can be called without being probed first.
    pub(crate) fn verified_node(&self, endpoint: usize) -> Option<Arc<dyn LedgerApi>> {
        let state = self.state.lock();
        let EndpointState { verified_node: admitted, last_response_at, .. } = &state.endpoints[endpoint];
        let is_recent = |admitted: &VerifiedNode| {
            admitted.verified_at.elapsed() < REPROBE_INTERVAL
                && last_response_at.is_some_and(|at| at.elapsed() < IDLE_TIME_BEFORE_REPROBE)
        };
        admitted.as_ref().filter(|it| it.checks_incarnation || is_recent(it)).map(|it| Arc::clone(&it.node))
    }

    /// Verifies that the endpoint serves the client's ledger, and returns its node. The first call also selects that
    /// ledger. A failed call is safe to retry, because it sends only read-only probes.
    pub(crate) async fn verify_endpoint(&self, endpoint: usize) -> Result<Arc<dyn LedgerApi>, AttemptFailure> {
        let has_ledger = self.state.lock().ledger_in_use.is_some();
        let found = match has_ledger {
            true => self.verify_unless_unresponsive(endpoint).await?,
            false => self.verify_all_endpoints().await?.swap_remove(endpoint).map(|(_, node)| node),
        };
        match found {
            // Use the node without verifying it, because a mock or a single-service proxy may not support `GetCluster`.
            // A node behind a proxy still checks the expected ledger on each call.
            Err(problem) if problem.kind == ProblemKind::Unsupported => {
                let node = &self.nodes[endpoint];
                Ok(self
                    .required_ledger()
                    .and_then(|required_ledger| node.addressed(required_ledger))
                    .unwrap_or_else(|| Arc::clone(node)))
            }
            found => Ok(found?),
        }
    }

    /// Checks that a node's cluster information matches the required ledger, if that ledger is known.
    pub(crate) fn check_ledger(&self, info: &wire::ClusterInfo) -> Result<(), Problem> {
        self.required_ledger()
            .map_or(Ok(()), |required_ledger| Addressee::served_by(info)?.admit(&info.cluster_name, &required_ledger))
    }

    /// Returns the ledger that the client uses, or `None` if no endpoint has been verified yet.
    pub(crate) fn ledger_in_use(&self) -> Option<Addressee> {
        self.state.lock().ledger_in_use
    }

    /// Returns the ledger in use, or the configured ledger if none is in use yet.
    fn required_ledger(&self) -> Option<Addressee> {
        self.state.lock().ledger_in_use.or(self.expected_ledger.map(|ledger| Addressee::new(ledger, None)))
    }

    /// Records that a node has responded to a call or sent a stream message.
    pub(crate) fn record_response(&self, endpoint: usize) {
        let mut state = self.state.lock();
        state.failovers_since_last_response = 0;
        state.endpoints[endpoint].mark_responsive();
    }

    /// Records that a call or a stream has failed. If the error requires a failover, the endpoint must be verified
    /// again, because its next connection may reach another node.
    pub(crate) fn record_failure(&self, endpoint: usize, problem: &Problem) {
        if problem.retry() == Retry::Elsewhere {
            let endpoint_state = &mut self.state.lock().endpoints[endpoint];
            (endpoint_state.verified_node, endpoint_state.round_trip) = Default::default();
        }
    }

    pub(crate) fn round_trip(&self, endpoint: usize) -> ShortestRoundTrip {
        self.state.lock().endpoints[endpoint].round_trip.clone()
    }

    /// Probes an endpoint, and marks its node as verified if it serves the client's ledger.
    async fn probe_and_verify(&self, endpoint: usize) -> Result<Arc<dyn LedgerApi>, Problem> {
        let info = self.shared_probe(endpoint).await?;
        self.verify_ledger(endpoint, &info).map(|(_, node)| node)
    }

    fn shared_probe(&self, endpoint: usize) -> Shared<ProbeFuture> {
        let mut state = self.state.lock();
        let EndpointState { probe: running, round_trip, .. } = &mut state.endpoints[endpoint];
        if let Some(probe) = running.as_ref().and_then(WeakShared::upgrade).filter(|it| it.peek().is_none()) {
            return probe;
        }
        let probe = send_probe(Arc::clone(&self.nodes[endpoint]), self.endpoint_name(endpoint), round_trip.clone())
            .boxed()
            .shared();
        *running = probe.downgrade();
        probe
    }

    /// Marks a node as verified if its cluster information matches the client's ledger. Otherwise, returns the mismatch
    /// as an error.
    fn verify_ledger(
        &self,
        endpoint: usize,
        info: &wire::ClusterInfo,
    ) -> Result<(Addressee, Arc<dyn LedgerApi>), Problem> {
        let name = self.endpoint_name(endpoint);
        let with_endpoint_name =
            |problem: Problem| Problem { message: format!("{name}: {}", problem.message), ..problem };
        let served_ledger =
            Addressee::served_by(info).map_err(|problem| with_endpoint_name(to_not_sent_error(problem)))?;
        let mut state = self.state.lock();
        let required_ledger =
            state.ledger_in_use.unwrap_or(Addressee::new(self.expected_ledger.unwrap_or(served_ledger.ledger()), None));
        let endpoint_state = &mut state.endpoints[endpoint];
        endpoint_state.mark_responsive();
        if let Err(problem) = served_ledger.admit(&info.cluster_name, &required_ledger).map_err(with_endpoint_name) {
            endpoint_state.verified_node = None;
            if LedgerMismatch::of(&problem).is_some()
                && !std::mem::replace(&mut endpoint_state.is_mismatch_logged, true)
            {
                tracing::warn!(why = problem.message, "ignoring an endpoint");
            }
            return Err(problem);
        }
        if state.ledger_in_use != Some(served_ledger) {
            // Record the ledger's newly assigned incarnation id. The other endpoints must be verified again against it.
            state.ledger_in_use = Some(served_ledger);
            state.endpoints.iter_mut().for_each(|endpoint_state| endpoint_state.verified_node = None);
        }
        let ledger_bound_node = self.nodes[endpoint].addressed(served_ledger);
        let checks_incarnation = ledger_bound_node.is_some() && served_ledger.incarnation().is_some();
        let node = ledger_bound_node.unwrap_or_else(|| Arc::clone(&self.nodes[endpoint]));
        let endpoint_state = &mut state.endpoints[endpoint];
        endpoint_state.verified_node =
            Some(VerifiedNode { node: Arc::clone(&node), verified_at: Instant::now(), checks_incarnation });
        endpoint_state.is_mismatch_logged = false;
        Ok((served_ledger, node))
    }

    /// Returns the name by which log and error messages refer to an endpoint.
    pub(crate) fn endpoint_name(&self, endpoint: usize) -> String {
        self.nodes[endpoint].address().map_or_else(|| format!("endpoint {endpoint}"), str::to_owned)
    }

    /// Returns the error for an endpoint that did not respond to a probe and was therefore sent no call.
    pub(crate) fn no_response_error(&self, endpoint: usize) -> Problem {
        no_response_error(&self.endpoint_name(endpoint))
    }
}

impl EndpointState {
    fn mark_responsive(&mut self) {
        (self.last_response_at, self.unresponsive_since) = (Some(Instant::now()), None);
    }
}

async fn send_probe(
    node: Arc<dyn LedgerApi>,
    name: String,
    round_trip: ShortestRoundTrip,
) -> Result<Arc<wire::ClusterInfo>, Problem> {
    let started_at = Instant::now();
    match timeout_excluding_lookup(&name, PROBE_TIMEOUT, node.get_cluster(wire::GetClusterRequest {})).await {
        Ok(response) => {
            response.inspect(|_| round_trip.record(started_at.elapsed())).map(Arc::new).map_err(to_not_sent_error)
        }
        Err(_elapsed) => Err(no_response_error(&name)),
    }
}

fn no_response_error(name: &str) -> Problem {
    Problem::new(ProblemKind::Unreachable, with_lookup_problem(name, &format!("{name}: the node does not respond")))
}

/// Replaces a probe error that implies an unknown outcome with `Unreachable`. The call that waited for the probe was
/// never sent, so it cannot have changed the ledger.
fn to_not_sent_error(problem: Problem) -> Problem {
    match problem.effect() {
        Effect::None => problem,
        Effect::Unknown => Problem::new(ProblemKind::Unreachable, problem.message),
    }
}
