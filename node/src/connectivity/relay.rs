//! Sends calls for the leader through another member while the direct link is down.
//!
//! Invariants:
//! * The relay resends the call under its own identity, so both hops undergo the usual sender and TLS checks. Only
//!   calls whose content does not identify the sender can be relayed, which excludes Raft messages.
//! * The relay always calls the leader directly, so a call takes at most two hops and cannot loop.
//! * The relay neither caches nor retries. The leader therefore confirms a read index after the read began, and only the original
//!   caller repeats a write.

use std::sync::atomic::Ordering;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use seams::saturating;
use seams::{Address, BoxFuture, CallError, Duplex, Method, Transport};
use sequencer::NodeId;

use super::{CONNECTIVITY_PREFIX, Connectivity, ConnectivityRequest};
use crate::network::slowest_link_transfer_time;
use crate::peers::Peers;

const RELAYED_METHODS: [Method; 2] = [Method::Forward, Method::ReadIndex];
/// The longest time that a relay waits for the leader's response. The leader times out a forwarded request after the
/// same time.
const RELAY_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// A call that a relay forwards to another member.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct RelayRequest {
    destination: NodeId,
    rpc_method_code: u8,
    timeout_ms: u64,
    body: Vec<u8>,
}

/// The leader's response to a relayed call, or an error message. The error is not a [`CallError`], which would make the
/// caller drop its connection to the relay.
type RelayResponse = Result<Vec<u8>, String>;

impl RelayRequest {
    /// Runs on the relay, and forwards the call to its destination.
    pub(super) async fn deliver(self, peers: &Peers) -> RelayResponse {
        let Self { destination: to, rpc_method_code: method, timeout_ms, body } = self;
        let relayable_method = Method::from_number(method).filter(|method| RELAYED_METHODS.contains(method));
        let method = relayable_method.ok_or_else(|| format!("method {method} cannot be relayed"))?;
        let address = peers.address_of(to).filter(|_| to != peers.id());
        let address = address.ok_or_else(|| format!("node {to} is not a peer of the relay"))?;
        let timeout = Duration::from_millis(timeout_ms).min(RELAY_TIMEOUT_MAX);
        peers
            .call_node(to, &address, method, body.into(), timeout)
            .await
            .map(Vec::from)
            .map_err(|fault| fault.to_string())
    }
}

impl Connectivity {
    async fn call_via_relay(self, relay: NodeId, request: RelayRequest, timeout: Duration) -> Result<Bytes, CallError> {
        let peers = &self.0.peers;
        let relay_removed_error = || CallError::Unreachable(format!("the relay, node {relay}, is no longer a member"));
        let address = peers.address_of(relay).ok_or_else(relay_removed_error)?;
        self.0.relayed_call_count.fetch_add(1, Ordering::Relaxed);
        // Extend the timeout by the worst-case transfer time, because this node cannot observe progress between the
        // relay and the leader.
        let timeout = timeout + slowest_link_transfer_time(request.body.len());
        let request = CONNECTIVITY_PREFIX.encode(&ConnectivityRequest::Relay(request));
        let response: RelayResponse = match peers.call_node(relay, &address, Method::Status, request, timeout).await {
            Ok(response) => {
                CONNECTIVITY_PREFIX.decode(&response).unwrap_or_else(|| Err("it does not relay calls".to_owned()))
            }
            Err(fault) => Err(fault.to_string()),
        };
        response.map(Bytes::from).map_err(|reason| {
            self.0.links.send_modify(|links| links.record_relay_failure(relay));
            CallError::Lost(format!("relaying through node {relay} failed: {reason}"))
        })
    }
}

impl Transport for Connectivity {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.0.peers.call(to, method, body, timeout)
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.0.peers.open(to, method)
    }

    fn call_node(
        &self,
        node: NodeId,
        address: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if !RELAYED_METHODS.contains(&method) {
            return self.0.peers.call_node(node, address, method, body, timeout);
        }
        let mut links = self.0.links.subscribe();
        let hop = links.borrow().first_hop(node);
        let call = if hop == node {
            let connectivity = self.clone();
            let record = move |fault: &CallError| {
                if method == Method::Forward && fault.may_have_run() {
                    connectivity.0.links.send_modify(|links| links.record_lost_forward(node));
                }
            };
            self.0.peers.call_node(node, address, method, body, timeout).inspect_err(record).boxed()
        } else {
            let timeout_ms = saturating::millis(timeout);
            let request =
                RelayRequest { destination: node, rpc_method_code: method.number(), timeout_ms, body: body.into() };
            self.clone().call_via_relay(hop, request, timeout).boxed()
        };
        async move {
            let route_change = links.wait_for(|links| links.is_route_superseded(hop, node)).map(|it| it.is_ok());
            // Abandon the call if its route fails, so that the caller can retry on the new route. Only the response is
            // lost, as with a timeout.
            tokio::select! {
                biased;
                response = call => response,
                true = route_change => Err(CallError::Lost(format!("the route to node {node} has failed"))),
            }
        }
        .boxed()
    }

    fn open_node(
        &self,
        node: NodeId,
        address: &Address,
        method: Method,
    ) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.0.peers.open_node(node, address, method)
    }
}
