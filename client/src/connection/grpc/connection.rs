//! Maintains the connection to one endpoint, and replaces it if its node is unhealthy and a new connection reaches a
//! healthy node.
//!
//! A TCP load balancer, or a host name with several addresses, selects a node only when a connection is opened. The
//! client therefore checks each active connection with `grpc.health.v1`, and opens a second connection if the node is
//! silent or not ready. The second connection replaces the first only if it reaches a ready node of the same ledger
//! while the first node still fails the check. Overload, an election or an outage of the whole cluster therefore
//! interrupts no call. An idle connection is not checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures::stream::{self, Stream};
use futures::{FutureExt, StreamExt};
use proto::addressee::Addressee;
use proto::wire;
use proto::wire::ledger_client::LedgerClient;
use seams::sync::Mutex;
use seams::{OsEntropy, next_u64};
use tls::Dialler;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::CONNECT_TIMEOUT;
use crate::connection::route::Route;

/// The interval between health checks of a connection, which is also the minimum timeout of a check.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive health checks that must report "not ready" before the client tries to replace the
/// connection. Most elections finish sooner.
const NOT_READY_CHECKS_BEFORE_RECONNECT: u32 = 2;
/// The maximum number of times that the backoff doubles between attempts to replace an unhealthy connection.
const BACKOFF_DOUBLINGS_MAX: u32 = 2;
/// The maximum number of times that the health check timeout doubles during consecutive reconnections. On a slow link,
/// the checks queue behind the client's own uploads, which must be able to finish.
const HEALTH_CHECK_TIMEOUT_DOUBLINGS_MAX: u32 = 4;

/// An endpoint's connection and the task that monitors it.
#[derive(Debug)]
pub(super) struct MonitoredConnection {
    state: Arc<MonitorState>,
    monitor: JoinHandle<()>,
}

#[derive(Debug)]
struct MonitorState {
    route: Route,
    current_connection: Mutex<Arc<Connection>>,
    /// The ledger that the client uses.
    expected_ledger: Mutex<Option<Addressee>>,
    call_started: Notify,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    dialler: Dialler,
    /// The latest `GetCluster` response on this connection, which identifies the node and its ledger.
    cluster_info: Mutex<Option<wire::ClusterInfo>>,
    /// Whether a response has arrived on this connection since the latest health check began.
    has_responded: AtomicBool,
    /// Signals that the connection has been replaced. Each open call holds a receiver.
    is_replaced: watch::Sender<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeFault {
    Silent,
    NotReady,
    OtherLedger,
}

/// A call or a stream in progress. It fails when its connection is replaced.
pub(super) struct InFlightCall {
    connection: Arc<Connection>,
    is_replaced: watch::Receiver<bool>,
    _monitored_connection: Arc<MonitoredConnection>,
}

impl MonitoredConnection {
    /// Creates a lazy connection and spawns its monitor task. Must be called on a tokio runtime.
    pub(super) fn new(route: Route, silence_timeout: Duration) -> Arc<Self> {
        let current = Mutex::new(Connection::new(&route));
        let state = Arc::new(MonitorState {
            route,
            current_connection: current,
            expected_ledger: Mutex::default(),
            call_started: Notify::new(),
        });
        let monitor = tokio::spawn(Arc::clone(&state).monitor(HEALTH_CHECK_INTERVAL.max(silence_timeout)));
        Arc::new(Self { state, monitor })
    }

    pub(super) fn set_expected_ledger(&self, ledger: Addressee) {
        *self.state.expected_ledger.lock() = Some(ledger);
    }

    pub(super) fn begin_call(self: &Arc<Self>) -> InFlightCall {
        let connection = self.state.current_connection();
        let is_replaced = connection.is_replaced.subscribe();
        self.state.call_started.notify_waiters();
        InFlightCall { connection, is_replaced, _monitored_connection: Arc::clone(self) }
    }
}

impl Drop for MonitoredConnection {
    fn drop(&mut self) {
        self.monitor.abort();
    }
}

impl InFlightCall {
    pub(super) fn channel(&self) -> Channel {
        self.connection.channel.clone()
    }

    pub(super) fn is_replaced(&self) -> bool {
        *self.is_replaced.borrow()
    }

    pub(super) fn record_cluster_info(&self, node: &wire::ClusterInfo) {
        *self.connection.cluster_info.lock() = Some(node.clone());
    }

    pub(super) async fn await_response<T>(
        &mut self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            response = call => {
                self.connection.has_responded.store(true, Ordering::Relaxed);
                response
            }
            // Cancel the call if its connection is replaced. The returned status reports the call's outcome as unknown.
            status = self.wait_until_replaced() => Err(status),
        }
    }

    pub(super) fn into_message_stream<T>(mut self, messages: Streaming<T>) -> impl Stream<Item = Result<T, Status>> {
        let mut open =
            Some((messages, Arc::clone(&self.connection), async move { self.wait_until_replaced().await }.boxed()));
        stream::poll_fn(move |context| {
            let Some((messages, connection, replaced)) = &mut open else { return Poll::Ready(None) };
            let message = match messages.poll_next_unpin(context) {
                Poll::Ready(message) => message,
                Poll::Pending => Some(Err(ready!(replaced.poll_unpin(context)))),
            };
            match message {
                Some(Ok(_)) => connection.has_responded.store(true, Ordering::Relaxed),
                Some(Err(_)) | None => open = None,
            }
            Poll::Ready(message)
        })
    }

    async fn wait_until_replaced(&mut self) -> Status {
        // `wait_for` cannot fail, because `self.connection` owns the channel's sender.
        drop(self.is_replaced.wait_for(|is_replaced| *is_replaced).await);
        Status::deadline_exceeded("the node stopped serving, and the client has reconnected to another node")
    }
}

impl MonitorState {
    /// Checks the connection's health while it is in use, and replaces it when necessary. Never returns.
    async fn monitor(self: Arc<Self>, check_timeout: Duration) {
        // Count failed health checks, attempts to replace the connection, and successful replacements. A successful
        // health check resets all three counters.
        let (mut failures, mut replacement_attempts, mut replacements) = (0_u32, 0_u32, 0_u32);
        let mut trial_due = Instant::now();
        self.wait_until_used().await;
        loop {
            sleep(HEALTH_CHECK_INTERVAL).await;
            self.wait_until_used().await;
            let (current, limit) = (
                self.current_connection(),
                check_timeout * (1 << replacements.min(HEALTH_CHECK_TIMEOUT_DOUBLINGS_MAX)),
            );
            let Err(fault) = self.check_health(&current, limit).await else {
                (failures, replacement_attempts, replacements) = (0, 0, 0);
                continue;
            };
            failures = failures.saturating_add(1);
            if (fault == NodeFault::NotReady && failures < NOT_READY_CHECKS_BEFORE_RECONNECT)
                || Instant::now() < trial_due
            {
                continue;
            }
            if self.try_replace_connection(&current, limit).await {
                tracing::info!(endpoint = %self.route.endpoint.uri(), reason = ?fault, "reconnected to another node");
                replacements = replacements.saturating_add(1);
            }
            // Add jitter to the backoff, so that the clients of one node do not all reconnect at the same time.
            let percent = 50 + u32::try_from(next_u64(&OsEntropy) % 50).unwrap_or_default();
            trial_due = Instant::now()
                + HEALTH_CHECK_INTERVAL * (percent << replacement_attempts.min(BACKOFF_DOUBLINGS_MAX)) / 100;
            replacement_attempts = replacement_attempts.saturating_add(1);
        }
    }

    async fn wait_until_used(&self) {
        let call_started = self.call_started.notified();
        if self.current_connection().is_replaced.receiver_count() == 0 {
            call_started.await;
        }
    }

    /// Opens a new connection, and switches to it if it is healthy while `current` is still unhealthy. Returns whether
    /// the connection was replaced.
    async fn try_replace_connection(&self, current: &Connection, limit: Duration) -> bool {
        current.dialler.demote_last_dialled_address();
        let trial = Connection::new(&self.route);
        let mut stub = LedgerClient::new(trial.channel.clone());
        if let Ok(Ok(node)) = timeout(CONNECT_TIMEOUT.max(limit), stub.get_cluster(wire::GetClusterRequest {})).await {
            *trial.cluster_info.lock() = Some(node.into_inner());
        }
        if trial.node_id().is_none() || self.check_health(&trial, limit).await.is_err() {
            trial.dialler.demote_last_dialled_address();
            return false;
        }
        match self.check_health(current, limit).await {
            Ok(()) => false,
            // Do not switch, because the new connection reached the same healthy node. The current connection is either
            // congested, or dead and about to be closed by a ping timeout.
            Err(NodeFault::Silent) if trial.node_id() == current.node_id() => false,
            Err(_) => {
                *self.current_connection.lock() = trial;
                current.is_replaced.send_replace(true);
                true
            }
        }
    }

    async fn check_health(&self, connection: &Connection, limit: Duration) -> Result<(), NodeFault> {
        let ledger = *self.expected_ledger.lock();
        if ledger.is_some_and(|ledger| connection.serves_other_ledger(&ledger)) {
            return Err(NodeFault::OtherLedger);
        }
        connection.has_responded.store(false, Ordering::Relaxed);
        let mut health = HealthClient::new(connection.channel.clone());
        match timeout(limit, health.check(HealthCheckRequest::default())).await {
            Ok(Ok(response)) if response.get_ref().status() == ServingStatus::NotServing => Err(NodeFault::NotReady),
            Err(_) if !connection.has_responded.load(Ordering::Relaxed) => Err(NodeFault::Silent),
            // Treat any other result as healthy, because a broken connection reconnects by itself, and a proxy may not
            // forward health checks.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn current_connection(&self) -> Arc<Connection> {
        Arc::clone(&self.current_connection.lock())
    }
}

impl Connection {
    fn new(route: &Route) -> Arc<Self> {
        let dialler = route.dialler(CONNECT_TIMEOUT);
        Arc::new(Self {
            channel: dialler.lazy_channel(&route.endpoint),
            dialler,
            cluster_info: Mutex::default(),
            has_responded: AtomicBool::new(false),
            is_replaced: watch::Sender::new(false),
        })
    }

    fn node_id(&self) -> Option<u64> {
        self.cluster_info.lock().as_ref().map(|node| node.node)
    }

    fn serves_other_ledger(&self, ledger: &Addressee) -> bool {
        let admit = |node: &wire::ClusterInfo| Addressee::served_by(node)?.admit(&node.cluster_name, ledger);
        self.cluster_info.lock().as_ref().is_some_and(|node| admit(node).is_err())
    }
}
