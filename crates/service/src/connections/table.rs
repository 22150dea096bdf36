//! Tracks the open connections of one server, enforces its connection and subscription limits, and evicts idle
//! connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::task::Context;
use std::time::Duration;

use futures::task::AtomicWaker;
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::health::IncidentCounter;

/// The server's connection limit is divided by this value to get the limit per IP address, so that one address cannot
/// lock out other clients.
const TOTAL_TO_PER_ADDRESS_LIMIT_RATIO: usize = 2;
/// One in four connection slots is reserved for connections without subscriptions. This applies to both the server's
/// limit and the per-address limit.
const TOTAL_TO_RESERVED_CONNECTIONS_RATIO: usize = 4;
/// The maximum number of subscriptions on one HTTP/2 connection, such as a proxy's. The connection's other streams
/// remain available for calls.
pub const SUBSCRIPTIONS_PER_CONNECTION_MAX: u32 = 1_000;
/// How long a new connection is safe from eviction: enough for a TLS handshake between continents.
const EVICTION_GRACE_AFTER_ACCEPT: Duration = Duration::from_secs(1);
/// How long a connection is safe from eviction after a response, whose last bytes may still be buffered.
const EVICTION_GRACE_AFTER_RESPONSE: Duration = Duration::from_millis(100);

pub(crate) static REFUSED_CONNECTIONS: IncidentCounter = IncidentCounter::new();
pub(crate) static EVICTED_CONNECTIONS: IncidentCounter = IncidentCounter::new();
pub(crate) static REFUSED_SUBSCRIPTIONS: IncidentCounter = IncidentCounter::new();

#[derive(Debug)]
pub(crate) struct ConnectionTable {
    connections_max: usize,
    connections_per_address_max: usize,
    open_connections: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    next_id: u64,
    usage_by_id: BTreeMap<u64, ConnectionUsage>,
}

#[derive(Debug)]
struct ConnectionUsage {
    address: IpAddr,
    /// The number of requests in flight on the connection, including subscriptions.
    in_flight_request_count: u32,
    subscription_count: u32,
    earliest_eviction_at: Instant,
    close_signal: Arc<CloseSignal>,
}

/// Closes the connection when its entry is removed from the connection table.
impl Drop for ConnectionUsage {
    fn drop(&mut self) {
        self.close_signal.is_closed.store(true, Ordering::Release);
        self.close_signal.waker.wake();
    }
}

#[derive(Debug, Default)]
struct CloseSignal {
    is_closed: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionTable {
    pub(super) fn new(connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            connections_max,
            connections_per_address_max: connections_max.div_ceil(TOTAL_TO_PER_ADDRESS_LIMIT_RATIO),
            open_connections: Mutex::default(),
        })
    }

    /// Registers a new connection. If a limit is reached, evicts the connection that has been idle longest, or returns
    /// `None` if no connection can be evicted.
    pub(super) fn admit(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionPermit> {
        let (mut open, now) = (self.lock_connections(), Instant::now());
        let is_address_full = open.usage_by_id.values().filter(|usage| usage.address == address).count()
            >= self.connections_per_address_max;
        if is_address_full || open.usage_by_id.len() >= self.connections_max {
            let idle = open.usage_by_id.iter().filter(|(_, usage)| {
                usage.in_flight_request_count == 0
                    && usage.earliest_eviction_at <= now
                    && (usage.address == address || !is_address_full)
            });
            let Some((&id, _)) = idle.min_by_key(|(_, usage)| usage.earliest_eviction_at) else {
                REFUSED_CONNECTIONS.record();
                return None;
            };
            open.usage_by_id.remove(&id);
            EVICTED_CONNECTIONS.record();
        }
        let (id, close_signal) = (open.next_id, Arc::default());
        open.next_id += 1;
        let usage = ConnectionUsage {
            address,
            in_flight_request_count: 0,
            subscription_count: 0,
            earliest_eviction_at: now + EVICTION_GRACE_AFTER_ACCEPT,
            close_signal: Arc::clone(&close_signal),
        };
        open.usage_by_id.insert(id, usage);
        Some(ConnectionPermit { address, handle: ConnectionHandle { table: Arc::clone(self), id }, close_signal })
    }

    /// Closes every connection, whether or not its peer is reading.
    pub(crate) fn close_all(&self) {
        self.lock_connections().usage_by_id.clear();
    }

    fn has_room_for_subscriber(&self, open: &OpenConnections, address: IpAddr) -> bool {
        let unreserved_slots = |limit: usize| limit - limit.div_ceil(TOTAL_TO_RESERVED_CONNECTIONS_RATIO);
        let subscribers = || open.usage_by_id.values().filter(|usage| usage.subscription_count > 0);
        subscribers().count() < unreserved_slots(self.connections_max)
            && subscribers().filter(|usage| usage.address == address).count()
                < unreserved_slots(self.connections_per_address_max)
    }

    fn lock_connections(&self) -> MutexGuard<'_, OpenConnections> {
        self.open_connections.lock()
    }
}

/// Holds a connection's slot in the table until dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    pub(super) address: IpAddr,
    pub(super) handle: ConnectionHandle,
    close_signal: Arc<CloseSignal>,
}

impl ConnectionPermit {
    /// Returns whether the server has closed the connection, and registers the current task to be woken on close.
    pub(super) fn poll_closed(&self, context: &Context<'_>) -> bool {
        self.close_signal.waker.register(context.waker());
        self.close_signal.is_closed.load(Ordering::Acquire)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.handle.table.lock_connections().usage_by_id.remove(&self.handle.id);
    }
}

/// A handle to a connection's entry in the connection table. The handle may outlive the connection.
#[derive(Debug, Clone)]
pub(super) struct ConnectionHandle {
    table: Arc<ConnectionTable>,
    id: u64,
}

impl ConnectionHandle {
    pub(super) fn begin_request(&self) -> RequestPermit {
        self.table.lock_connections().usage_by_id.entry(self.id).and_modify(|usage| usage.in_flight_request_count += 1);
        RequestPermit { connection: self.clone(), is_subscription: false }
    }
}

/// A guard for an in-flight request, which protects the request's connection from eviction until dropped.
#[derive(Debug)]
pub(super) struct RequestPermit {
    connection: ConnectionHandle,
    is_subscription: bool,
}

impl RequestPermit {
    /// Marks the request as a subscription. Returns `None` if that would exceed a subscription limit.
    pub(super) fn into_subscription(mut self) -> Option<Self> {
        let ConnectionHandle { table, id } = &self.connection;
        let mut open = table.lock_connections();
        self.is_subscription = open.usage_by_id.get(id).is_some_and(|usage| match usage.subscription_count {
            0 => table.has_room_for_subscriber(&open, usage.address),
            count => count < SUBSCRIPTIONS_PER_CONNECTION_MAX,
        });
        if self.is_subscription {
            open.usage_by_id.entry(*id).and_modify(|usage| usage.subscription_count += 1);
        } else {
            REFUSED_SUBSCRIPTIONS.record();
        }
        drop(open);
        self.is_subscription.then_some(self)
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if let Some(usage) = self.connection.table.lock_connections().usage_by_id.get_mut(&self.connection.id) {
            usage.in_flight_request_count -= 1;
            usage.subscription_count -= u32::from(self.is_subscription);
            usage.earliest_eviction_at = Instant::now() + EVICTION_GRACE_AFTER_RESPONSE;
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn test_address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    #[tokio::test(start_paused = true)]
    async fn subscriptions_cannot_use_the_connection_slots_reserved_for_calls() {
        let table = ConnectionTable::new(16);
        let subscribe = |host| {
            let connection = table.admit(test_address(host)).unwrap();
            Some((connection.handle.begin_request().into_subscription()?, connection))
        };
        let mut subscribers = [1, 2, 3].map(|host| (0..20).filter_map(|_| subscribe(host)).collect::<Vec<_>>());
        assert_eq!(subscribers.each_ref().map(Vec::len), [6, 6, 0]);
        subscribers[0].pop();
        assert!(subscribe(3).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn subscriptions_on_one_connection_are_limited() {
        let connection = ConnectionTable::new(16).admit(test_address(1)).unwrap();
        let permits: Vec<_> =
            (0..2_000).filter_map(|_| connection.handle.begin_request().into_subscription()).collect();
        assert_eq!(u32::try_from(permits.len()).unwrap(), SUBSCRIPTIONS_PER_CONNECTION_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_replaces_an_idle_one_but_never_a_busy_one() {
        let table = ConnectionTable::new(4);
        let connections = [2, 1, 1].map(|host| table.admit(test_address(host)).unwrap());
        let _busy = connections[1].handle.begin_request();
        assert!(table.admit(test_address(1)).is_none());
        tokio::time::advance(EVICTION_GRACE_AFTER_ACCEPT).await;
        assert!(table.admit(test_address(1)).is_some());
        let context = Context::from_waker(std::task::Waker::noop());
        assert_eq!(connections.each_ref().map(|it| it.poll_closed(&context)), [false, false, true]);
    }
}
