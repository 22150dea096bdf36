//! What a client knows about its endpoints: which ledger each serves, and when each was last heard.
//!
//! Both are learned by an *inquiry*: the ordinary call `GetCluster`, which a node answers from memory however much work waits
//! for it. An endpoint has one inquiry at a time, shared by all calls and streams.
//!
//! Invariants:
//! 1. The ledger in use never changes, except that it may gain its first incarnation.
//! 2. Nothing but an inquiry is sent to an endpoint before it has shown that it serves that ledger, if it takes inquiries.

mod silence;
mod survey;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use ledger::ClusterId;
use proto::addressee::{Addressee, LedgerMismatch};
use proto::problem::{Effect, Retry};
use proto::{Problem, ProblemKind, wire};
use tls::{timeout_excluding_lookup, with_lookup_problem};
use tokio::time::Instant;

use crate::connection::api::LedgerApi;

pub(crate) use silence::{AttemptFailure, SILENCE_TIMEOUT};
pub(crate) use survey::mismatch_among;

/// An inquiry that takes longer is dropped, so that the next one starts afresh.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that does not check whom calls are for is asked again after this much silence: another may have taken its address.
const UNCHECKED_IDLE_MAX: Duration = Duration::from_secs(1);
/// Such a node is also asked this often while it is in use. So a client learns of a ledger's first incarnation.
const UNCHECKED_AGE_MAX: Duration = Duration::from_secs(5);

type Inquiry = BoxFuture<'static, Result<Arc<wire::ClusterInfo>, Problem>>;

/// A client's endpoints, which are numbered from 0.
#[derive(Debug)]
pub(crate) struct EndpointTable {
    nodes: Vec<Arc<dyn LedgerApi>>,
    /// The ledger that the client was told to use.
    expected: Option<ClusterId>,
    /// How long a node may be silent before it gets an inquiry, and how long its answer may take.
    silence_timeout: Duration,
    state: Mutex<EndpointTableState>,
}

#[derive(Debug)]
struct EndpointTableState {
    /// The ledger in use, once a survey has found it.
    ledger: Option<Addressee>,
    endpoints: Vec<EndpointState>,
    /// How many nodes were left as silent since a node last answered a call.
    failovers: u32,
}

#[derive(Debug, Default)]
struct EndpointState {
    inquiry: Option<WeakShared<Inquiry>>,
    admitted: Option<AdmittedNode>,
    heard_at: Option<Instant>,
    round_trip: ShortestRoundTrip,
    /// When it was found silent and which endpoint answered instead, unless it was heard since.
    silent: Option<(Instant, usize)>,
    /// Whether the log has said that it serves another ledger.
    is_reported: bool,
}

/// The shortest inquiry since an endpoint last failed, so that load does not count as distance. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShortestRoundTrip(Arc<Mutex<Option<Duration>>>);

impl ShortestRoundTrip {
    pub(crate) fn record(&self, sample: Duration) {
        let mut shortest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *shortest = Some(shortest.map_or(sample, |shortest| shortest.min(sample)));
    }

    pub(crate) fn get(&self) -> Option<Duration> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A node that has shown that it serves the ledger in use.
#[derive(Debug)]
struct AdmittedNode {
    node: Arc<dyn LedgerApi>,
    at: Instant,
    /// Whether calls name an incarnation, so that a node of another one refuses them.
    is_checked: bool,
}

impl EndpointTable {
    pub(crate) fn new(nodes: Vec<Arc<dyn LedgerApi>>, expected: Option<ClusterId>, silence_timeout: Duration) -> Self {
        let endpoints = nodes.iter().map(|_| EndpointState::default()).collect();
        Self {
            nodes,
            expected,
            silence_timeout,
            state: Mutex::new(EndpointTableState { ledger: None, endpoints, failovers: 0 }),
        }
    }

    /// The nodes, whichever ledger they serve.
    pub(crate) fn nodes(&self) -> &[Arc<dyn LedgerApi>] {
        &self.nodes
    }

    /// The node for calls, if it needs no inquiry first.
    pub(crate) fn admitted(&self, endpoint: usize) -> Option<Arc<dyn LedgerApi>> {
        let state = self.state();
        let EndpointState { admitted, heard_at, .. } = &state.endpoints[endpoint];
        let is_recent = |admitted: &AdmittedNode| {
            admitted.at.elapsed() < UNCHECKED_AGE_MAX && heard_at.is_some_and(|at| at.elapsed() < UNCHECKED_IDLE_MAX)
        };
        admitted.as_ref().filter(|it| it.is_checked || is_recent(it)).map(|it| Arc::clone(&it.node))
    }

    /// The node for calls, once it has shown that it serves the ledger in use. The first call finds that ledger. No problem has
    /// an effect, because only inquiries are sent.
    pub(crate) async fn admit(&self, endpoint: usize) -> Result<Arc<dyn LedgerApi>, AttemptFailure> {
        let has_ledger = self.state().ledger.is_some();
        let found = match has_ledger {
            true => self.examine_unless_silent(endpoint).await?,
            false => self.survey().await?.swap_remove(endpoint).map(|(_, node)| node),
        };
        match found {
            // a stand-in, or a proxy for one service, need not describe a ledger; a node behind it still checks each call
            Err(problem) if problem.kind == ProblemKind::Unsupported => {
                let node = &self.nodes[endpoint];
                Ok(self.wanted().and_then(|wanted| node.addressed(wanted)).unwrap_or_else(|| Arc::clone(node)))
            }
            found => Ok(found?),
        }
    }

    /// Whether a node that describes itself like this serves the ledger in use, as far as that is known.
    pub(crate) fn check(&self, about: &wire::ClusterInfo) -> Result<(), Problem> {
        self.wanted().map_or(Ok(()), |wanted| Addressee::served_by(about)?.admit(&about.cluster_name, &wanted))
    }

    /// The ledger in use, once a node has been admitted.
    pub(crate) fn ledger(&self) -> Option<Addressee> {
        self.state().ledger
    }

    /// The ledger in use, or else the one that the client was told to use.
    fn wanted(&self) -> Option<Addressee> {
        self.state().ledger.or(self.expected.map(|ledger| Addressee::new(ledger, None)))
    }

    /// Records that a node has answered a call, or sent a message of a stream.
    pub(crate) fn record_answer(&self, endpoint: usize) {
        let mut state = self.state();
        state.failovers = 0;
        state.endpoints[endpoint].mark_heard();
    }

    /// Records that a call or a stream has failed. The next connection may lead to another node.
    pub(crate) fn record_failure(&self, endpoint: usize, problem: &Problem) {
        if problem.retry() == Retry::Elsewhere {
            let known = &mut self.state().endpoints[endpoint];
            (known.admitted, known.round_trip) = Default::default();
        }
    }

    pub(crate) fn round_trip(&self, endpoint: usize) -> ShortestRoundTrip {
        self.state().endpoints[endpoint].round_trip.clone()
    }

    /// Asks a node what it is, and admits it if it serves the ledger in use.
    async fn examine(&self, endpoint: usize) -> Result<Arc<dyn LedgerApi>, Problem> {
        let about = self.inquire(endpoint).await?;
        self.verify_ledger(endpoint, &about).map(|(_, node)| node)
    }

    fn inquire(&self, endpoint: usize) -> Shared<Inquiry> {
        let mut state = self.state();
        let EndpointState { inquiry: running, round_trip, .. } = &mut state.endpoints[endpoint];
        if let Some(inquiry) = running.as_ref().and_then(WeakShared::upgrade).filter(|it| it.peek().is_none()) {
            return inquiry;
        }
        let inquiry =
            inquiry(Arc::clone(&self.nodes[endpoint]), self.name(endpoint), round_trip.clone()).boxed().shared();
        *running = inquiry.downgrade();
        inquiry
    }

    /// Admits a node that describes itself like this, or says why not.
    fn verify_ledger(
        &self,
        endpoint: usize,
        about: &wire::ClusterInfo,
    ) -> Result<(Addressee, Arc<dyn LedgerApi>), Problem> {
        let name = self.name(endpoint);
        let named = |problem: Problem| Problem { message: format!("{name}: {}", problem.message), ..problem };
        let served = Addressee::served_by(about).map_err(|problem| named(without_effect(problem)))?;
        let mut state = self.state();
        let wanted = state.ledger.unwrap_or(Addressee::new(self.expected.unwrap_or(served.ledger()), None));
        let known = &mut state.endpoints[endpoint];
        known.mark_heard();
        if let Err(problem) = served.admit(&about.cluster_name, &wanted).map_err(named) {
            known.admitted = None;
            if LedgerMismatch::of(&problem).is_some() && !std::mem::replace(&mut known.is_reported, true) {
                tracing::warn!(why = problem.message, "ignoring an endpoint");
            }
            return Err(problem);
        }
        if state.ledger != Some(served) {
            // the ledger has gained its first incarnation, which the others have yet to show
            state.ledger = Some(served);
            state.endpoints.iter_mut().for_each(|known| known.admitted = None);
        }
        let addressed = self.nodes[endpoint].addressed(served);
        let is_checked = addressed.is_some() && served.incarnation().is_some();
        let node = addressed.unwrap_or_else(|| Arc::clone(&self.nodes[endpoint]));
        let known = &mut state.endpoints[endpoint];
        known.admitted = Some(AdmittedNode { node: Arc::clone(&node), at: Instant::now(), is_checked });
        known.is_reported = false;
        Ok((served, node))
    }

    /// The name of an endpoint in messages.
    pub(crate) fn name(&self, endpoint: usize) -> String {
        self.nodes[endpoint].address().map_or_else(|| format!("endpoint {endpoint}"), str::to_owned)
    }

    /// The problem of an endpoint that has not answered an inquiry, so that no call was sent to it.
    pub(crate) fn unanswered(&self, endpoint: usize) -> Problem {
        unanswered(&self.name(endpoint))
    }

    fn state(&self) -> MutexGuard<'_, EndpointTableState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndpointState {
    fn mark_heard(&mut self) {
        (self.heard_at, self.silent) = (Some(Instant::now()), None);
    }
}

async fn inquiry(
    node: Arc<dyn LedgerApi>,
    name: String,
    round_trip: ShortestRoundTrip,
) -> Result<Arc<wire::ClusterInfo>, Problem> {
    let began = Instant::now();
    match timeout_excluding_lookup(&name, INQUIRY_TIMEOUT, node.get_cluster(wire::GetClusterRequest {})).await {
        Ok(answer) => answer.inspect(|_| round_trip.record(began.elapsed())).map(Arc::new).map_err(without_effect),
        Err(_elapsed) => Err(unanswered(&name)),
    }
}

fn unanswered(name: &str) -> Problem {
    Problem::new(ProblemKind::Unreachable, with_lookup_problem(name, &format!("{name}: the node does not respond")))
}

/// Whatever became of an inquiry, the call that waited for it was not sent.
fn without_effect(problem: Problem) -> Problem {
    match problem.effect() {
        Effect::None => problem,
        Effect::Unknown => Problem::new(ProblemKind::Unreachable, problem.message),
    }
}
