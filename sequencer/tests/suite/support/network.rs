//! A network in memory, with a latency of one millisecond each way and links that can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use seams::sync::Mutex;
use seams::{Address, CallError, Duplex, Method, Service, TaskGroup, Transport, Wire, duplex};
use sequencer::Sequencer;
use tokio::time::{sleep, timeout};

const LATENCY: Duration = Duration::from_millis(1);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

/// The simulated network, which tracks the nodes by address and the links that are cut.
#[derive(Debug, Default)]
pub struct ToyNetwork {
    state: Mutex<NetworkState>,
}

#[derive(Debug, Default)]
struct NetworkState {
    nodes: BTreeMap<Address, (TaskGroup, Sequencer)>,
    cut_links: BTreeSet<(Address, Address)>,
    call_count_by_method: BTreeMap<Method, u64>,
    /// The extra delay of stream messages, by sender address.
    delays: BTreeMap<Address, Duration>,
    stream_message_count: u64,
}

impl ToyNetwork {
    pub fn join(&self, address: Address, group: TaskGroup, node: Sequencer) {
        self.state.lock().nodes.insert(address, (group, node));
    }

    pub fn leave(&self, address: &Address) {
        self.state.lock().nodes.remove(address);
    }

    pub fn cut_link(&self, from: &Address, to: &Address) {
        let mut state = self.state.lock();
        state.cut_links.insert((from.clone(), to.clone()));
        state.cut_links.insert((to.clone(), from.clone()));
    }

    /// Delays the stream messages that node `from` sends. A delayed message arrives even if the link is cut meanwhile.
    pub fn delay(&self, from: Address, by: Duration) {
        self.state.lock().delays.insert(from, by);
    }

    /// Returns the total number of messages that the network has carried on streams.
    pub fn stream_message_count(&self) -> u64 {
        self.state.lock().stream_message_count
    }

    pub fn heal(&self) {
        self.state.lock().cut_links.clear();
    }

    /// Returns how many calls of `method` have been made over the network.
    pub fn call_count(&self, method: Method) -> u64 {
        self.state.lock().call_count_by_method.get(&method).copied().unwrap_or(0)
    }

    fn is_connected(&self, from: &Address, to: &Address) -> bool {
        let state = self.state.lock();
        state.nodes.contains_key(to) && !state.cut_links.contains(&(from.clone(), to.clone()))
    }

    fn node(&self, to: &Address) -> Option<(TaskGroup, Sequencer)> {
        self.state.lock().nodes.get(to).cloned()
    }
}

/// One node's transport over the simulated network.
#[derive(Debug, Clone)]
pub struct ToyTransport {
    pub network: Arc<ToyNetwork>,
    pub local_address: Address,
}

impl ToyTransport {
    /// Waits for the one-way network latency from `from` to `to`. Never returns if the link is cut.
    async fn traverse_link(&self, from: &Address, to: &Address) {
        sleep(LATENCY).await;
        if !self.network.is_connected(from, to) {
            std::future::pending::<()>().await;
        }
    }

    async fn deliver(&self, to: &Address, method: Method, body: Bytes) -> Result<Bytes, CallError> {
        *self.network.state.lock().call_count_by_method.entry(method).or_default() += 1;
        let Some((group, node)) = self.network.node(to) else {
            return Err(CallError::Unreachable("nobody listens".to_owned()));
        };
        self.traverse_link(&self.local_address, to).await;
        let response = group.spawn(node.handle(method, body)).await;
        let response = response.map_err(|_aborted| CallError::Lost("the node crashed".to_owned()))?;
        self.traverse_link(to, &self.local_address).await;
        response
    }

    /// Forwards the messages of one direction of a stream until the link breaks.
    async fn forward_stream(
        self,
        from: Address,
        to: Address,
        mut messages: tokio::sync::mpsc::Receiver<Bytes>,
        out: tokio::sync::mpsc::Sender<Result<Bytes, CallError>>,
    ) {
        while let Some(message) = messages.recv().await {
            sleep(LATENCY).await;
            if !self.network.is_connected(&from, &to) {
                return;
            }
            let delay = {
                let mut state = self.network.state.lock();
                state.stream_message_count += 1;
                state.delays.get(&from).copied()
            };
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            if out.send(Ok(message)).await.is_err() {
                return;
            }
        }
    }
}

impl Transport for ToyTransport {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (this, to) = (self.clone(), to.clone());
        let call = async move { timeout(limit, this.deliver(&to, method, body)).await };
        call.map(|response| response.unwrap_or(Err(CallError::Timeout))).boxed()
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        let (this, to) = (self.clone(), to.clone());
        let unreachable = || CallError::Unreachable("nobody listens".to_owned());
        async move {
            let (group, node) = this.network.node(&to).ok_or_else(unreachable)?;
            timeout(CONNECT_TIMEOUT, this.traverse_link(&this.local_address, &to))
                .await
                .map_err(|_elapsed| unreachable())?;
            let (near, near_wire) = duplex(64);
            let (far, far_wire) = duplex(64);
            let Wire { outgoing: near_out, incoming: near_in } = near_wire;
            let Wire { outgoing: far_out, incoming: far_in } = far_wire;
            drop(group.spawn(async move { node.accept(method, far) }));
            drop(tokio::spawn(this.clone().forward_stream(this.local_address.clone(), to.clone(), near_out, far_in)));
            drop(tokio::spawn(this.clone().forward_stream(to, this.local_address.clone(), far_out, near_in)));
            Ok(near)
        }
        .boxed()
    }
}
