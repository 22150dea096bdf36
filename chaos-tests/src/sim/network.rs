//! A simulated in-memory network. Messages can be delayed, reordered, lost or duplicated. Streams preserve message
//! order, but can break. Links can be cut in one or both directions, and the connections that one side opens can be
//! blocked.
//!
//! The [`Service`] at an address handles a call inside the task group of the process that listens there, so a crash of
//! that process ends the call. Messages in flight are independent of their sender: they arrive even if it has crashed.

mod identity;
mod shaping;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use node::network::{LinkActivity, TrafficClass, TransferProgress};
use relay::{SiteLinks, Topology};
use seams::sync::Mutex;
use seams::{Address, BoxFuture, CallError, Duplex, Method, Service, TaskGroup, Transport};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

pub(super) use self::identity::{DetectingMembers, NodeIdentity};
use crate::check::Property;
use crate::impairments::FlowDirection;
use crate::sim::world::{Simulation, TraceEvent};

/// How long a connection attempt waits for a response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The latency and the fault rates that apply to all messages on the simulated network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConditions {
    /// Travel time of a message. Messages may overtake each other, except in the same direction of one stream.
    pub latency: RangeInclusive<Duration>,
    /// The share of messages that are lost, in thousandths. On a stream, a lost message is retransmitted and arrives
    /// late.
    pub loss_per_mille: u32,
    /// Share of calls that arrive twice, in thousandths.
    pub duplication_per_mille: u32,
    /// Probability that a message breaks its stream, in thousandths.
    pub stream_break_per_mille: u32,
}

impl NetworkConditions {
    /// Normal conditions within one data centre.
    #[must_use]
    pub fn healthy() -> Self {
        let latency = Duration::from_millis(1)..=Duration::from_millis(3);
        Self { latency, loss_per_mille: 0, duplication_per_mille: 0, stream_break_per_mille: 0 }
    }
}

/// A handle to the simulated network. Clones share the same network.
#[derive(Debug, Clone)]
pub struct SimNetwork(Arc<SimNetworkInner>);

#[derive(Debug)]
struct SimNetworkInner {
    world: Simulation,
    state: Mutex<SimNetworkState>,
    /// Incremented whenever the links are restored, to wake the tasks that are waiting for a link.
    heal_count: watch::Sender<u64>,
}

#[derive(Debug)]
struct SimNetworkState {
    listeners: BTreeMap<Address, SimListener>,
    cut_links: BTreeSet<(Address, Address)>,
    /// Pairs in which the first address cannot open or use connections to the second.
    blocked_connections: BTreeSet<(Address, Address)>,
    /// For each restricted address, the only cluster members with which it can exchange messages. Healing the network
    /// does not lift these restrictions.
    allowed_peers_by_address: BTreeMap<Address, DetectingMembers>,
    conditions: NetworkConditions,
    /// Whether fault injection has ended. Cutting a link after that point is a bug in the simulator.
    is_repaired: bool,
    streams: BTreeMap<u64, stream::SimStream>,
    opened_stream_count: u64,
    /// The fixed latency and bandwidth between sites, which apply in addition to `conditions`.
    site_links: SiteLinks,
    /// The addresses that are assigned to the sites in round-robin order. All other addresses are at the first site.
    site_addresses: Vec<Address>,
    shaping: shaping::TrafficShaping,
    link_activities: BTreeMap<u64, LinkActivity>,
}

/// The process that listens at an address.
#[derive(Clone)]
struct SimListener {
    group: TaskGroup,
    service: Arc<dyn Service>,
    node: Option<NodeIdentity>,
}

impl fmt::Debug for SimListener {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Place")
    }
}

impl SimNetwork {
    /// Creates a network with no listeners and no faults.
    #[must_use]
    pub fn new(world: &Simulation) -> Self {
        let state = SimNetworkState {
            listeners: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            blocked_connections: BTreeSet::new(),
            allowed_peers_by_address: BTreeMap::new(),
            conditions: NetworkConditions::healthy(),
            is_repaired: false,
            streams: BTreeMap::new(),
            opened_stream_count: 0,
            site_links: SiteLinks::default(),
            site_addresses: Vec::new(),
            shaping: shaping::TrafficShaping::default(),
            link_activities: BTreeMap::new(),
        };
        Self(Arc::new(SimNetworkInner {
            world: world.clone(),
            state: Mutex::new(state),
            heal_count: watch::Sender::new(0),
        }))
    }

    fn state(&self) -> MutexGuard<'_, SimNetworkState> {
        self.0.state.lock()
    }

    /// Registers `service` as the listener at `address`. Its calls run in the task group `group`.
    pub fn join(&self, address: Address, group: TaskGroup, service: Arc<dyn Service>) {
        self.state().listeners.insert(address, SimListener { group, service, node: None });
    }

    /// Registers a node's `service` as the listener at `address`, and records the node's true identity for the identity
    /// checks.
    pub(super) fn join_as_node(
        &self,
        node: NodeIdentity,
        address: Address,
        group: TaskGroup,
        service: Arc<dyn Service>,
    ) {
        self.state().listeners.insert(address, SimListener { group, service, node: Some(node) });
    }

    /// Returns the transport through which `node` sends messages from the address `from`.
    pub(super) fn node_endpoint(&self, node: NodeIdentity, from: Address) -> Arc<dyn Transport> {
        Arc::new(Endpoint { network: self.clone(), from, node: Some(node) })
    }

    /// Restricts `address` to exchanging messages with the given cluster members, until its process leaves the network.
    pub(super) fn restrict(&self, address: Address, detecting_members: DetectingMembers) {
        self.state().allowed_peers_by_address.insert(address, detecting_members);
    }

    /// Whether the network has normal conditions and no cut or blocked links.
    pub(super) fn is_healthy(&self) -> bool {
        let state = self.state();
        state.cut_links.is_empty()
            && state.blocked_connections.is_empty()
            && state.conditions == NetworkConditions::healthy()
    }

    /// Removes the listener at `address` from the network, and breaks its open streams.
    pub fn leave(&self, address: &Address) {
        let mut state = self.state();
        state.listeners.remove(address);
        state.allowed_peers_by_address.remove(address);
        state.streams.values().filter(|stream| stream.has_endpoint(address)).for_each(stream::SimStream::sever);
    }

    /// Returns the transport through which a process sends messages from the address `from`.
    #[must_use]
    pub fn endpoint(&self, from: Address) -> Arc<dyn Transport> {
        Arc::new(Endpoint { network: self.clone(), from, node: None })
    }

    /// Assigns `addresses` to the sites of `topology` in round-robin order.
    pub fn place_at_sites(&self, topology: Topology, addresses: Vec<Address>) {
        let mut state = self.state();
        (state.site_links, state.site_addresses) = (SiteLinks::new(topology), addresses);
    }

    /// Queues a message of `bytes` bytes on the link between the sites of `from` and `to`, and returns its arrival
    /// time.
    fn enqueue_on_site_link(&self, from: &Address, to: &Address, bytes: usize) -> Instant {
        let state = self.state();
        let site = |address| {
            state
                .site_links
                .topology()
                .site_for_process(state.site_addresses.iter().position(|it| it == address).unwrap_or(0))
        };
        state.site_links.schedule_arrival(site(from), site(to), bytes)
    }

    /// Sets the network's latency and fault rates. Returns false if they are unchanged.
    pub fn set_conditions(&self, conditions: NetworkConditions) -> bool {
        let before = std::mem::replace(&mut self.state().conditions, conditions.clone());
        before != conditions
    }

    /// Cuts the link from one address to the other, and leaves the opposite direction as it is. Returns false if it was
    /// cut already.
    pub fn cut(&self, from: &Address, to: &Address) -> bool {
        self.check_faults_allowed(from, to);
        self.state().cut_links.insert((from.clone(), to.clone()))
    }

    /// Drops all traffic on the connections that `from` opens to `to`, including established ones, as a one-way
    /// firewall rule does. The connections that `to` opens keep working in both directions. Returns false if they were
    /// already blocked.
    pub fn block_connections(&self, from: &Address, to: &Address) -> bool {
        self.check_faults_allowed(from, to);
        self.state().blocked_connections.insert((from.clone(), to.clone()))
    }

    /// Whether the connections that `from` opens to `to` are blocked.
    pub(super) fn is_blocked(&self, from: &Address, to: &Address) -> bool {
        self.state().blocked_connections.contains(&(from.clone(), to.clone()))
    }

    fn check_faults_allowed(&self, from: &Address, to: &Address) {
        if self.state().is_repaired {
            let message = format!("the simulation itself cuts {from} -> {to} when faults are over");
            self.0.world.record_violation(Property::NoUnexpectedExits, message);
        }
    }

    /// Restores every link and normal conditions. A later cut is an error, unless faults are allowed again.
    pub fn repair(&self) {
        self.heal();
        self.set_conditions(NetworkConditions::healthy());
        self.state().is_repaired = true;
    }

    /// Allows faults again after [`Self::repair`].
    pub(super) fn allow_faults(&self) {
        self.state().is_repaired = false;
    }

    /// Whether `from` can call `to` and receive the response.
    pub(super) fn can_reach(&self, from: &Address, to: &Address) -> bool {
        !self.is_blocked(from, to) && !self.is_cut(from, to) && !self.is_cut(to, from)
    }

    /// Restores every link.
    pub fn heal(&self) {
        self.state().cut_links.clear();
        self.state().blocked_connections.clear();
        self.state().shaping = shaping::TrafficShaping::default();
        self.0.heal_count.send_modify(|heal_count| *heal_count += 1);
    }

    fn is_cut(&self, from: &Address, to: &Address) -> bool {
        let state = self.state();
        let is_cut = state.cut_links.contains(&(from.clone(), to.clone()));
        let restricted =
            [(from, to), (to, from)].map(|(one, other)| (state.allowed_peers_by_address.get(one).cloned(), other));
        drop(state);
        is_cut
            || restricted
                .iter()
                .any(|(detecting_members, other)| detecting_members.as_ref().is_some_and(|it| !it.contains(other)))
    }

    fn conditions(&self) -> NetworkConditions {
        self.state().conditions.clone()
    }

    fn listener(&self, address: &Address) -> Option<SimListener> {
        self.state().listeners.get(address).cloned()
    }

    /// Sends one message; returns true if it arrives.
    pub async fn transmit(&self, from: &Address, to: &Address, method: Option<Method>, body: &[u8]) -> bool {
        let world = &self.0.world;
        world.record(&TraceEvent::Sent { from, to, method, body });
        let conditions = self.conditions();
        let lost = world.chance(conditions.loss_per_mille);
        sleep_until(self.enqueue_on_site_link(from, to, body.len()) + world.duration_between(&conditions.latency))
            .await;
        if lost || self.is_cut(from, to) {
            world.record(&TraceEvent::Dropped { from, to, method });
            return false;
        }
        world.record(&TraceEvent::Delivered { from, to, method });
        true
    }

    /// Delivers a request and returns the response, or `None` if the request is lost.
    async fn deliver(&self, call: &SimCall) -> Option<Result<Bytes, CallError>> {
        if self.is_blocked(&call.from, &call.to)
            || !self.transmit(&call.from, &call.to, Some(call.method), &call.body).await
        {
            return None;
        }
        let Some(listener) = self.listener(&call.to) else {
            return Some(Err(CallError::Unreachable("nobody listens there".to_owned())));
        };
        let violation = identity::describe_if_forbidden(call, listener.node.as_ref());
        let handled = listener.group.spawn(listener.service.handle(call.method, call.body.clone())).await;
        if let Some(message) = violation {
            self.0.world.count_checks(Property::Identity, 1);
            if handled
                .as_ref()
                .is_ok_and(|response| response.clone().is_ok_and(|it| !node::peers::strip_envelope(it).is_empty()))
            {
                self.0.world.record_violation(Property::Identity, message);
            }
        }
        Some(handled.unwrap_or_else(|_ended| Err(CallError::Lost("the process ended".to_owned()))))
    }

    async fn relay(self, call: SimCall, response_sender: oneshot::Sender<Result<Bytes, CallError>>) {
        let shaped = |direction| self.shaped_flow([&call.from, &call.to], call.class, direction);
        let on_progress = || {
            if call.class != TrafficClass::Control {
                call.progress.record_progress();
            }
            !response_sender.is_closed()
        };
        if !shaped(FlowDirection::Requests).send_message(call.body.len(), on_progress).await {
            return;
        }
        if self.0.world.chance(self.conditions().duplication_per_mille) {
            let (network, copy) = (self.clone(), call.clone());
            drop(tokio::spawn(async move { network.deliver(&copy).await }));
        }
        let Some(result) = self.deliver(&call).await else { return };
        let body = result.as_ref().map(Bytes::as_ref).unwrap_or_default();
        if !self.is_blocked(&call.from, &call.to)
            && shaped(FlowDirection::Responses).send_message(body.len(), on_progress).await
            && self.transmit(&call.to, &call.from, Some(call.method), body).await
        {
            // Ignore a send error, because the caller may already have timed out.
            drop(response_sender.send(result));
        }
    }
}

#[derive(Debug, Clone)]
struct SimCall {
    from: Address,
    to: Address,
    method: Method,
    body: Bytes,
    class: TrafficClass,
    progress: TransferProgress,
    /// The identity of the calling node, and the id of the node that it intends to call.
    caller_and_target: Option<(NodeIdentity, u64)>,
}

#[derive(Debug)]
struct Endpoint {
    network: SimNetwork,
    from: Address,
    node: Option<NodeIdentity>,
}

impl Endpoint {
    fn send(
        &self,
        target_node: Option<u64>,
        to: &Address,
        method: Method,
        body: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let network = self.network.clone();
        let (class, progress) = (TrafficClass::for_call(method, &body), TransferProgress::default());
        let call = SimCall {
            from: self.from.clone(),
            to: to.clone(),
            method,
            body,
            class,
            progress: progress.clone(),
            caller_and_target: self.node.clone().zip(target_node),
        };
        Box::pin(async move {
            let (response, received) = oneshot::channel();
            drop(tokio::spawn(network.relay(call, response)));
            let received = async {
                match received.await {
                    Ok(response) => response,
                    // The caller cannot detect a lost message, so it waits for the timeout.
                    Err(_) => std::future::pending().await,
                }
            };
            progress.wait_with_idle_timeout(Instant::now(), time_limit, received).await?
        })
    }
}

impl Transport for Endpoint {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.send(None, to, method, body, time_limit)
    }

    fn call_node(
        &self,
        node: u64,
        at: &Address,
        method: Method,
        body: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.send(Some(node), at, method, body, time_limit)
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        let (network, from, to) = (self.network.clone(), self.from.clone(), to.clone());
        Box::pin(async move {
            let reached = !network.is_blocked(&from, &to)
                && network.transmit(&from, &to, Some(method), &[]).await
                && !network.is_cut(&to, &from);
            if !reached {
                sleep(CONNECT_TIMEOUT).await;
                return Err(CallError::Unreachable("no response to the connection attempt".to_owned()));
            }
            let listener =
                network.listener(&to).ok_or_else(|| CallError::Unreachable("nobody listens there".to_owned()))?;
            Ok(network.connect(from, to, method, listener))
        })
    }
}
