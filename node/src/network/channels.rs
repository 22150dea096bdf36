//! A connection pool with one connection per address, expected node and traffic class. A connection is opened on first
//! use and dropped when it fails.
//!
//! [`Dialler`] resolves host names and chooses the IP address. Connections are retried without back-off, and concurrent
//! callers share one attempt, so a recovered peer is reached by the next attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use proto::ProblemKind;
use seams::sync::Mutex;
use seams::{Address, CallError, Method};
use tls::{Connector, Dialler, ExpectedServerRole, Identity, Role, with_lookup_problem};
use tonic::transport::{Channel, Endpoint};

use super::{CONNECTION_WINDOW_BYTES, LinkActivity, STREAM_WINDOW_BYTES, TransferProgress};
use crate::access::ExpectedRole;
use crate::peer_request::PeerRequest;
use crate::peers::is_from_other_node;

/// The timeout for opening a connection. A node in the same region accepts within milliseconds, and an unreachable node
/// is retried after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between HTTP/2 pings. An unresponsive connection is dropped after this interval plus
/// [`KEEP_ALIVE_TIMEOUT`], which is about as long as an election takes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The maximum size of a call that carries log entries over the control connection, which heartbeats also use. A call
/// of this size fits into one packet on any network path.
const CONTROL_CALL_BYTES_MAX: usize = 1_024;
/// The ping timeout on replication connections, where a ping can wait for seconds behind data on a slow link. Progress
/// reports normally make pings unnecessary.
const REPLICATION_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);
const BULK_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// A category of traffic between nodes. Each class has its own TCP connection, so that a heartbeat never waits behind
/// megabytes of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficClass {
    /// Heartbeats, votes and other small calls. Unlike in the other traffic classes, transfer progress does not extend
    /// their timeouts.
    Control,
    /// The stream of log entries, and larger calls that carry entries or bundles.
    Replication,
    /// Snapshots and repairs.
    Bulk,
}

impl TrafficClass {
    /// All traffic classes.
    pub const ALL: [Self; 3] = [Self::Control, Self::Replication, Self::Bulk];

    /// Returns the traffic class of a unary call.
    #[must_use]
    pub fn for_call(method: Method, body: &Bytes) -> Self {
        let request = PeerRequest::decode(method, body);
        if request.may_carry_log_entries() && body.len() > CONTROL_CALL_BYTES_MAX {
            Self::Replication
        } else {
            request.traffic_class()
        }
    }
}

type OpenConnection = (Channel, Dialler, TransferProgress);
/// The key of a pooled connection: the address, the node id expected in the server's certificate, and the traffic
/// class.
type ConnectionKey = (Address, Option<u64>, TrafficClass);
type ConnectAttempt = Shared<BoxFuture<'static, Result<OpenConnection, String>>>;

/// A pool of gRPC connections to other processes. Clones share the pool.
#[derive(Debug, Clone, Default)]
pub struct Channels {
    identity: Option<Identity>,
    connect_attempts: Arc<Mutex<ConnectAttempts>>,
    pub(crate) link_activity: LinkActivity,
    pub(crate) validator_lists: super::validator_lists::ValidatorLists,
}

#[derive(Debug, Default)]
struct ConnectAttempts {
    started_count: u64,
    by_target: BTreeMap<ConnectionKey, (u64, ConnectAttempt)>,
}

/// A connection, with a serial number that distinguishes it from other connections to the same target.
#[derive(Debug, Clone)]
pub(crate) struct PooledChannel {
    pub(crate) channel: Channel,
    /// The time of the connection's last transfer progress. All calls on the connection share it, because one call can
    /// be queued behind another's data.
    pub(crate) progress: TransferProgress,
    dialler: Dialler,
    target: ConnectionKey,
    attempt_number: u64,
}

impl Channels {
    /// Creates a connection pool, which uses TLS if `identity` is given.
    #[must_use]
    pub fn with_identity(identity: Option<Identity>) -> Self {
        Self { identity, ..Self::default() }
    }

    /// Returns the TLS identity that the connections use, if any.
    pub(crate) const fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the connection to an address, opening it if necessary. The server must have the expected role.
    ///
    /// # Errors
    /// If no connection can be established, in which case nothing was sent.
    pub(crate) async fn get_or_connect(
        &self,
        address: &Address,
        expected: ExpectedRole,
        class: TrafficClass,
    ) -> Result<PooledChannel, CallError> {
        let target = (address.clone(), expected.node_id(), class);
        let (number, attempt) = self.get_or_start_attempt(&target);
        let (channel, dialler, progress) = match attempt.await {
            Ok(connected) => connected,
            Err(reason) => {
                self.remove_attempt(&target, number);
                return Err(CallError::Unreachable(reason));
            }
        };
        let connection = PooledChannel { channel, progress, dialler, target, attempt_number: number };
        match connection.dialler.tls().map(Connector::last_server_role) {
            Some(found) if !expected.accepts(found) => {
                self.discard(&connection);
                Err(wrong_role_error(address, expected, found))
            }
            None | Some(_) => Ok(connection),
        }
    }

    /// Removes a failed connection from the pool. The next call reconnects, even if other calls are still using the old
    /// connection.
    pub(crate) fn discard(&self, connection: &PooledChannel) {
        connection.dialler.demote_last_dialled_address();
        self.remove_attempt(&connection.target, connection.attempt_number);
    }

    /// Drops the connection if `response` came from an unexpected node. Without TLS, this is the only way to detect
    /// that a member's IP address now belongs to another process.
    pub(crate) fn discard_if_wrong_responder(&self, connection: &PooledChannel, response: &Bytes) {
        let (_, expected, _) = connection.target;
        if expected.is_some_and(|node| is_from_other_node(node, response)) {
            self.discard(connection);
        }
    }

    fn get_or_start_attempt(&self, target: &ConnectionKey) -> (u64, ConnectAttempt) {
        let mut attempts = self.connect_attempts.lock();
        let is_outdated = |attempt: &ConnectAttempt| matches!(attempt.peek(), Some(Ok((_, dialler, _))) if dialler.is_address_outdated());
        if let Some(attempt) = attempts.by_target.get(target).filter(|(_, attempt)| !is_outdated(attempt)) {
            return attempt.clone();
        }
        attempts.started_count += 1;
        let attempt = (attempts.started_count, connect(self.identity.clone(), target.clone()).boxed().shared());
        attempts.by_target.insert(target.clone(), attempt.clone());
        attempt
    }

    fn remove_attempt(&self, target: &ConnectionKey, number: u64) {
        let mut attempts = self.connect_attempts.lock();
        if attempts.by_target.get(target).is_some_and(|(current, _)| *current == number) {
            attempts.by_target.remove(target);
        }
    }
}

fn wrong_role_error(address: &Address, expected: ExpectedRole, found: Option<Role>) -> CallError {
    let found = found.map_or_else(|| "a peer without a role".to_owned(), |found| found.to_string());
    CallError::Refused {
        code: ProblemKind::Forbidden.code(),
        message: format!("{address}: the certificate there belongs to {found}, not to {expected}"),
        retry_after: None,
    }
}

async fn connect(identity: Option<Identity>, (address, node, class): ConnectionKey) -> Result<OpenConnection, String> {
    let expectation = move || node.map_or(ExpectedServerRole::AnyClusterServer, ExpectedServerRole::Node);
    let connector = identity.map(|identity| Connector::for_intra_cluster_traffic(identity, expectation));
    let endpoint = endpoint(&address, connector.is_some(), class)?;
    let dialler = Dialler::new(address.as_str(), connector, CONNECT_TIMEOUT);
    // Apply an outer timeout, because the dialler would otherwise wait for the first DNS lookup of the host. The lookup
    // continues in the background.
    match tokio::time::timeout(CONNECT_TIMEOUT * 2, dialler.channel(&endpoint)).await {
        Ok(Ok(channel)) => Ok((channel, dialler, TransferProgress::default())),
        Ok(Err(fault)) => Err(format!("{address}: {}", root_cause(&fault))),
        Err(_) => Err(connect_timeout_message(&address, CONNECT_TIMEOUT * 2)),
    }
}

pub(super) fn connect_timeout_message(address: &Address, waited: Duration) -> String {
    with_lookup_problem(address.as_str(), &format!("{address}: no connection within {waited:?}"))
}

fn endpoint(address: &Address, uses_tls: bool, class: TrafficClass) -> Result<Endpoint, String> {
    let scheme = if uses_tls { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
        .map_err(|fault| format!("{address} is not an address (host:port): {fault}"))?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(match class {
            TrafficClass::Control => KEEP_ALIVE_TIMEOUT,
            TrafficClass::Replication => REPLICATION_KEEP_ALIVE_TIMEOUT,
            TrafficClass::Bulk => BULK_KEEP_ALIVE_TIMEOUT,
        })
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok(endpoint)
}

/// The innermost error of a source chain: "connection refused" rather than "transport error".
pub(crate) fn root_cause(fault: &dyn std::error::Error) -> String {
    let mut fault = fault;
    while let Some(source) = fault.source() {
        fault = source;
    }
    fault.to_string()
}
