//! A mock endpoint whose node can be frozen, slowed down or replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use client::testkit::{Interceptor, LocalLedger, LocalNode, NodeCall, ResponseFuture};
use client::{
    Addressee, BatchStream, Client, ClientBuilder, EventStream, Key, LedgerApi, SignedTransaction, UpdateStream,
};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ledger::{AssetType, Quantity};
use proto::wire;
use seams::Entropy;
use seams::sync::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

/// A mock endpoint that can be frozen. Like a node of an older version, it responds regardless of which ledger a call
/// is addressed to.
#[derive(Debug, Clone)]
pub(crate) struct FreezableNode(Arc<FreezableNodeState>);

#[derive(Debug)]
struct FreezableNodeState {
    behaviour: Mutex<NodeBehaviour>,
    frozen: watch::Sender<bool>,
    probe_count: AtomicUsize,
    call_count: AtomicUsize,
}

#[derive(Debug, Clone)]
pub(crate) struct NodeBehaviour {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) incarnation: Option<u8>,
    /// If set, `get_cluster` responses report the key with this seed as the key of the ledger's only member.
    pub(crate) member_key_seed: Option<u8>,
    /// If set, overrides the node id and the leader id in `get_cluster` responses.
    pub(crate) node_and_leader_ids: Option<(u64, u64)>,
    pub(crate) probe_latency: Duration,
    /// The latency of all responses other than `get_cluster` probes.
    pub(crate) response_latency: Duration,
    /// The ledger to which the client most recently addressed its calls.
    pub(crate) addressee: Option<Addressee>,
}

impl FreezableNode {
    pub(crate) fn new(ledger: &LocalLedger, incarnation: Option<u8>) -> Self {
        let behaviour = NodeBehaviour {
            node: ledger.node(),
            incarnation,
            member_key_seed: None,
            node_and_leader_ids: None,
            probe_latency: Duration::ZERO,
            response_latency: Duration::ZERO,
            addressee: None,
        };
        let (probe_count, call_count) = Default::default();
        Self(Arc::new(FreezableNodeState {
            behaviour: Mutex::new(behaviour),
            frozen: watch::Sender::new(false),
            probe_count,
            call_count,
        }))
    }

    pub(crate) fn behaviour(&self) -> NodeBehaviour {
        self.0.behaviour.lock().clone()
    }

    pub(crate) fn configure(&self, change: impl FnOnce(&mut NodeBehaviour)) {
        change(&mut self.0.behaviour.lock());
    }

    /// Stops the node, and starts another one at its address.
    pub(crate) fn replace_node(&self, ledger: &LocalLedger, incarnation: Option<u8>) {
        self.configure(|behaviour| {
            behaviour.node.stop();
            (behaviour.node, behaviour.incarnation) = (ledger.node(), incarnation);
        });
    }

    pub(crate) fn set_frozen(&self, frozen: bool) {
        self.0.frozen.send_replace(frozen);
    }

    pub(crate) fn probe_count(&self) -> usize {
        self.0.probe_count.load(Ordering::SeqCst)
    }

    /// The number of calls and streams received, excluding `get_cluster` probes.
    pub(crate) fn call_count(&self) -> usize {
        self.0.call_count.load(Ordering::SeqCst)
    }

    async fn delay(self, time: Duration) {
        if !time.is_zero() {
            sleep(time).await;
        }
        drop(self.0.frozen.subscribe().wait_for(|frozen| !frozen).await);
    }

    fn respond<T: 'static>(
        &self,
        handler: impl FnOnce(&LocalNode) -> ResponseFuture<T> + Send + 'static,
    ) -> ResponseFuture<T> {
        self.0.call_count.fetch_add(1, Ordering::SeqCst);
        let NodeBehaviour { node, response_latency, .. } = self.behaviour();
        self.clone().delay(response_latency).then(move |()| handler(&node)).boxed()
    }

    fn delay_stream<T: Send + 'static>(self, messages: BoxStream<'static, T>) -> BoxStream<'static, T> {
        messages.then(move |message| self.clone().delay(self.behaviour().response_latency).map(|()| message)).boxed()
    }
}

impl Interceptor for FreezableNode {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        self.respond(move |node| call(node))
    }

    fn supports(method: &str) -> bool {
        matches!(method, "list_proposals" | "get_asset")
    }

    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        self.configure(|behaviour| behaviour.addressee = Some(ledger));
        None
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        let (host, opened) = (self.clone(), self.respond(LocalNode::submit_batches));
        async move { opened.await.map(|stream| BatchStream { incoming: host.delay_stream(stream.incoming), ..stream }) }
            .boxed()
    }

    fn watch_updates(&self, request: wire::WatchUpdatesRequest) -> ResponseFuture<UpdateStream> {
        let (host, opened) = (self.clone(), self.respond(move |node| node.watch_updates(request)));
        async move { Ok(host.delay_stream(opened.await?)) }.boxed()
    }

    fn watch_events(&self, request: wire::WatchEventsRequest) -> ResponseFuture<EventStream> {
        let (host, opened) = (self.clone(), self.respond(move |node| node.watch_events(request)));
        async move { Ok(host.delay_stream(opened.await?)) }.boxed()
    }

    fn get_cluster(&self, request: wire::GetClusterRequest) -> ResponseFuture<wire::ClusterInfo> {
        self.0.probe_count.fetch_add(1, Ordering::SeqCst);
        let (host, behaviour) = (self.clone(), self.behaviour());
        async move {
            host.delay(behaviour.probe_latency).await;
            let mut info = behaviour.node.get_cluster(request).await?;
            info.incarnation = behaviour.incarnation.map(|byte| vec![byte; 16].into()).unwrap_or_default();
            if let Some(seed) = behaviour.member_key_seed {
                info.members[0].key = Key::from_seed([seed; 32]).party().as_bytes().to_vec().into();
            }
            (info.node, info.leader) = behaviour.node_and_leader_ids.unwrap_or((info.node, info.leader));
            Ok(info)
        }
        .boxed()
    }
}

/// A counter used as an entropy source, so that a client starts with its first endpoint and its nonces differ.
#[derive(Debug, Default)]
struct CountingEntropy(AtomicUsize);

impl Entropy for CountingEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        let count = self.0.fetch_add(1, Ordering::SeqCst).to_le_bytes();
        buffer.iter_mut().zip(count.iter().cycle()).for_each(|(byte, digit)| *byte = *digit);
    }
}

/// Returns a builder for a client that uses `hosts` as its endpoints, starting with the first.
pub(crate) fn client_builder(ledger: &LocalLedger, hosts: &[FreezableNode]) -> ClientBuilder {
    let builder = ledger.client_builder().entropy(Arc::<CountingEntropy>::default());
    hosts.iter().fold(builder, |builder, host| builder.node(host.clone().into_node()))
}

pub(crate) fn bank_key() -> Key {
    Key::from_seed([1; 32])
}

pub(crate) async fn signed_issue(client: &Client) -> SignedTransaction {
    let (issuer, mut transaction) = (bank_key().party(), client.begin().await.unwrap());
    transaction.issue(AssetType { issuer, symbol: "USD".parse().unwrap() }, issuer, Quantity::new(1));
    transaction.prepare().unwrap().sign(&bank_key()).unwrap().finish().unwrap()
}
