//! Checks that commits resume while a fault is still present.
//!
//! The fault injector (nemesis) injects a fault and calls [`has_connected_majority`] to find out whether the cluster
//! must survive it. If so, the fault stays active until [`AvailabilityMonitor::observe`] returns. The fault therefore
//! lasts until there is a verdict, and its repair can never be mistaken for a recovery.

use std::sync::Arc;
use std::time::Duration;

use seams::sync::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{CheckResults, Property};

/// The round-trip time that the default Raft timers assume. On a slower network, the timers and the clients' stall
/// limits grow in proportion.
const DEFAULT_RTT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time counted for one poll. A longer poll means that the test harness itself stalled, so the excess does
/// not count against the cluster.
const POLL_TIME_MAX: Duration = Duration::from_millis(150);

/// How a client reaches the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRoute {
    /// The client has the address of every node.
    Direct,
    /// The client has only the address of a TCP load balancer.
    LoadBalanced,
}

impl ClientRoute {
    /// The longest time that a client may go without a commit.
    #[must_use]
    pub fn stall_limit(self, rtt: Duration) -> Duration {
        let bound = match self {
            // Allow time for several elections, plus one timed-out attempt at each node of the minority.
            Self::Direct => Duration::from_secs(10),
            // Allow extra time for the faulty node to fail its readiness probe and for the client to reconnect.
            Self::LoadBalanced => Duration::from_secs(20),
        };
        bound.mul_f64(rtt.div_duration_f64(DEFAULT_RTT).max(1.0))
    }
}

/// Returns whether the `healthy` nodes include a majority of the voters that can all reach each other.
pub fn has_connected_majority<N: Copy>(voters: usize, healthy: &[N], reaches: &impl Fn(N, N) -> bool) -> bool {
    connected_majority(voters, healthy, reaches).is_some()
}

/// Returns a majority of healthy voters that all reach each other, if one exists. Prefers a majority that includes the
/// first node in `healthy`.
pub(super) fn connected_majority<N: Copy>(
    voters: usize,
    healthy: &[N],
    reaches: &impl Fn(N, N) -> bool,
) -> Option<Vec<N>> {
    find_clique(voters / 2 + 1, healthy, reaches)
}

fn find_clique<N: Copy>(size: usize, nodes: &[N], reaches: &impl Fn(N, N) -> bool) -> Option<Vec<N>> {
    let Some((&first, rest)) = nodes.split_first().filter(|_| size > 0) else { return (size == 0).then(Vec::new) };
    let peers: Vec<N> = rest.iter().copied().filter(|&peer| reaches(first, peer) && reaches(peer, first)).collect();
    find_clique(size - 1, &peers, reaches)
        .map(|others| [vec![first], others].concat())
        .or_else(|| find_clique(size, rest, reaches))
}

/// A period during which a fault was active and the cluster was required to keep committing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AvailabilityWindow {
    /// A description of the faults that were active during the window.
    pub fault: String,
    /// When the window began, in seconds since the start of the run.
    pub begin: f64,
    /// When the window ended, in seconds since the start of the run.
    pub end: f64,
    /// The longest time without a commit for any client that has every node's address, in seconds.
    pub direct_stall: f64,
    /// The longest time without a commit for any client behind the load balancer, in seconds.
    pub balanced_stall: f64,
}

/// Tracks the commits of clients that submit continuously. Clones monitor the same set of clients.
#[derive(Debug, Clone)]
pub struct AvailabilityMonitor {
    run_started_at: Instant,
    rtt: Duration,
    stall_allowance: Duration,
    clients: Arc<Mutex<Vec<MonitoredClient>>>,
}

/// The handle through which one client reports its commits.
#[derive(Debug, Clone)]
pub struct MonitoredClient {
    route: ClientRoute,
    /// When the client submitted the newest transaction that it knows to be committed.
    last_committed_submission_at: Arc<Mutex<Option<Instant>>>,
}

impl MonitoredClient {
    /// Records the commit of a transaction that was first submitted at `submitted_at`.
    pub fn record_commit(&self, submitted_at: Instant) {
        let mut newest = self.last_committed_submission_at.lock();
        *newest = newest.max(Some(submitted_at));
    }
}

impl AvailabilityMonitor {
    /// Creates a monitor with no clients, for a network whose longest round-trip time is `rtt`.
    #[must_use]
    pub fn new(run_started_at: Instant, rtt: Duration) -> Self {
        Self { run_started_at, rtt, stall_allowance: Duration::ZERO, clients: Arc::default() }
    }

    /// Returns a monitor of the same clients that tolerates longer stalls, to account for slow disks and links. The
    /// given duration is added to each stall limit.
    #[must_use]
    pub fn with_stall_allowance(&self, stall_allowance: Duration) -> Self {
        Self { stall_allowance, ..self.clone() }
    }

    /// Adds a client, which must submit new transactions continuously from now on.
    #[must_use]
    pub fn add_client(&self, route: ClientRoute) -> MonitoredClient {
        let client = MonitoredClient { route, last_committed_submission_at: Arc::default() };
        self.clients.lock().push(client.clone());
        client
    }

    /// Waits until every client has committed a transaction that it submitted at least `duration_min` from now. Records
    /// a violation and returns early if any client exceeds its [stall limit](ClientRoute::stall_limit).
    ///
    /// # Panics
    /// If there are no clients, because the check could not fail.
    pub async fn observe(
        &self,
        fault: &str,
        duration_min: Duration,
        findings: &mut CheckResults,
    ) -> AvailabilityWindow {
        let started_at = Instant::now();
        let mut clients: Vec<_> =
            self.clients.lock().iter().map(|client| ClientProgress::new(client, started_at)).collect();
        assert!(!clients.is_empty(), "the availability check needs clients");
        findings.count_checks(Property::Availability, 1);
        let begin = started_at.duration_since(self.run_started_at).as_secs_f64();
        while clients.iter().any(|progress| progress.last_committed_submission_at <= started_at + duration_min) {
            let polled = Instant::now();
            sleep(POLL_INTERVAL).await;
            let elapsed = polled.elapsed().min(POLL_TIME_MAX);
            clients.iter_mut().for_each(|progress| progress.advance(elapsed));
            if let Some(stall) = self.describe_stall(&clients) {
                let message =
                    format!("{stall} although a healthy majority was connected. Fault at {begin:.1} s: {fault}");
                findings.record_violation(Property::Availability, message);
                break;
            }
        }
        let longest = |route| {
            clients_on_route(&clients, route).map(|it| it.longest_stall).max().unwrap_or_default().as_secs_f64()
        };
        AvailabilityWindow {
            fault: fault.to_owned(),
            begin,
            end: self.run_started_at.elapsed().as_secs_f64(),
            direct_stall: longest(ClientRoute::Direct),
            balanced_stall: longest(ClientRoute::LoadBalanced),
        }
    }

    fn describe_stall(&self, clients: &[ClientProgress]) -> Option<String> {
        let routes =
            [(ClientRoute::Direct, "direct clients"), (ClientRoute::LoadBalanced, "clients of the load balancer")];
        routes.into_iter().find_map(|(route, name)| {
            let (bound, all) =
                (route.stall_limit(self.rtt) + self.stall_allowance, clients_on_route(clients, route).count());
            let stalled =
                clients_on_route(clients, route).filter(|progress| progress.time_since_commit > bound).count();
            (stalled > 0).then(|| format!("{stalled} of {all} {name} committed nothing for {} s", bound.as_secs()))
        })
    }
}

/// Tracks how long one client waits between commits during an [`AvailabilityWindow`].
struct ClientProgress {
    client: MonitoredClient,
    /// The submission time of the newest committed transaction. Initially the start of the window, because late
    /// responses to earlier submissions do not show availability.
    last_committed_submission_at: Instant,
    time_since_commit: Duration,
    longest_stall: Duration,
}

impl ClientProgress {
    fn new(client: &MonitoredClient, started_at: Instant) -> Self {
        Self {
            client: client.clone(),
            last_committed_submission_at: started_at,
            time_since_commit: Duration::ZERO,
            longest_stall: Duration::ZERO,
        }
    }

    fn advance(&mut self, elapsed: Duration) {
        self.time_since_commit += elapsed;
        self.longest_stall = self.longest_stall.max(self.time_since_commit);
        if let Some(newest) =
            self.client.last_committed_submission_at.lock().filter(|newest| *newest > self.last_committed_submission_at)
        {
            (self.last_committed_submission_at, self.time_since_commit) = (newest, Duration::ZERO);
        }
    }
}

fn clients_on_route(clients: &[ClientProgress], route: ClientRoute) -> impl Iterator<Item = &ClientProgress> {
    clients.iter().filter(move |progress| progress.client.route == route)
}
