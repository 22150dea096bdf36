//! A mock endpoint whose node can be frozen, slowed down or replaced.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use client::testkit::{LocalLedger, LocalNode};
use client::{
    Addressee, BatchStream, Client, ClientBuilder, EventStream, Key, LedgerApi, Problem, SignedTransaction,
    UpdateStream,
};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ledger::{AssetType, Quantity};
use proto::wire;
use seams::Entropy;
use tokio::sync::watch;
use tokio::time::sleep;

type ResponseFuture<T> = BoxFuture<'static, Result<T, Problem>>;

/// A mock endpoint that can be frozen. Like a node of an older version, it responds regardless of which ledger a call
/// is addressed to.
#[derive(Debug, Clone)]
pub(crate) struct FreezableNode(Arc<HostState>);

#[derive(Debug)]
struct HostState {
    behaviour: Mutex<Behaviour>,
    frozen: watch::Sender<bool>,
    inquiries: AtomicUsize,
    calls: AtomicUsize,
}

#[derive(Debug, Clone)]
pub(crate) struct Behaviour {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) incarnation: Option<u8>,
    /// Replaces the key of the ledger's only member.
    pub(crate) member_key: Option<u8>,
    /// Replaces the ids that the node reports.
    pub(crate) node_and_leader: Option<(u64, u64)>,
    pub(crate) inquiry_time: Duration,
    /// The latency of all responses other than `get_cluster` probes.
    pub(crate) answer_time: Duration,
    /// The ledger to which the client most recently addressed its calls.
    pub(crate) addressee: Option<Addressee>,
}

impl FreezableNode {
    pub(crate) fn of(ledger: &LocalLedger, incarnation: Option<u8>) -> Self {
        let behaviour = Behaviour {
            node: ledger.node(),
            incarnation,
            member_key: None,
            node_and_leader: None,
            inquiry_time: Duration::ZERO,
            answer_time: Duration::ZERO,
            addressee: None,
        };
        let (inquiries, calls) = Default::default();
        Self(Arc::new(HostState {
            behaviour: Mutex::new(behaviour),
            frozen: watch::Sender::new(false),
            inquiries,
            calls,
        }))
    }

    pub(crate) fn behaviour(&self) -> Behaviour {
        self.0.behaviour.lock().unwrap().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut Behaviour)) {
        change(&mut self.0.behaviour.lock().unwrap());
    }

    /// Stops the node, and starts another one at its address.
    pub(crate) fn replace(&self, ledger: &LocalLedger, incarnation: Option<u8>) {
        self.change(|behaviour| {
            behaviour.node.stop();
            (behaviour.node, behaviour.incarnation) = (ledger.node(), incarnation);
        });
    }

    pub(crate) fn set_frozen(&self, frozen: bool) {
        self.0.frozen.send_replace(frozen);
    }

    pub(crate) fn inquiries(&self) -> usize {
        self.0.inquiries.load(Ordering::SeqCst)
    }

    /// The number of calls and streams received, excluding `get_cluster` probes.
    pub(crate) fn calls(&self) -> usize {
        self.0.calls.load(Ordering::SeqCst)
    }

    async fn delay(self, time: Duration) {
        if !time.is_zero() {
            sleep(time).await;
        }
        drop(self.0.frozen.subscribe().wait_for(|frozen| !frozen).await);
    }

    fn answer<T: 'static>(
        &self,
        answer: impl FnOnce(&LocalNode) -> ResponseFuture<T> + Send + 'static,
    ) -> ResponseFuture<T> {
        self.0.calls.fetch_add(1, Ordering::SeqCst);
        let Behaviour { node, answer_time, .. } = self.behaviour();
        self.clone().delay(answer_time).then(move |()| answer(&node)).boxed()
    }

    fn delayed<T: Send + 'static>(self, messages: BoxStream<'static, T>) -> BoxStream<'static, T> {
        messages.then(move |message| self.clone().delay(self.behaviour().answer_time).map(|()| message)).boxed()
    }
}

macro_rules! forward {
    ($($name:ident($request:ident) -> $response:ident;)+) => {$(
        fn $name(&self, request: wire::$request) -> ResponseFuture<wire::$response> {
            self.answer(move |node| node.$name(request))
        }
    )+};
}

impl LedgerApi for FreezableNode {
    forward! {
        submit(SubmitRequest) -> SubmitResponse;
        get_transaction(GetTransactionRequest) -> TransactionStatus;
        get_receipt(GetReceiptRequest) -> GetReceiptResponse;
        get_head(GetHeadRequest) -> GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> GetConsistencyResponse;
        list_holdings(ListHoldingsRequest) -> ListHoldingsResponse;
        list_proposals(ListProposalsRequest) -> ListProposalsResponse;
        get_asset(GetAssetRequest) -> GetAssetResponse;
    }

    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        self.change(|behaviour| behaviour.addressee = Some(ledger));
        None
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        let (host, opened) = (self.clone(), self.answer(LocalNode::submit_batches));
        async move { opened.await.map(|stream| BatchStream { incoming: host.delayed(stream.incoming), ..stream }) }
            .boxed()
    }

    fn watch_updates(&self, request: wire::WatchUpdatesRequest) -> ResponseFuture<UpdateStream> {
        let (host, opened) = (self.clone(), self.answer(move |node| node.watch_updates(request)));
        async move { Ok(host.delayed(opened.await?)) }.boxed()
    }

    fn watch_events(&self, request: wire::WatchEventsRequest) -> ResponseFuture<EventStream> {
        let (host, opened) = (self.clone(), self.answer(move |node| node.watch_events(request)));
        async move { Ok(host.delayed(opened.await?)) }.boxed()
    }

    fn get_cluster(&self, request: wire::GetClusterRequest) -> ResponseFuture<wire::ClusterInfo> {
        self.0.inquiries.fetch_add(1, Ordering::SeqCst);
        let (host, behaviour) = (self.clone(), self.behaviour());
        async move {
            host.delay(behaviour.inquiry_time).await;
            let mut about = behaviour.node.get_cluster(request).await?;
            about.incarnation = behaviour.incarnation.map(|byte| vec![byte; 16].into()).unwrap_or_default();
            if let Some(seed) = behaviour.member_key {
                about.members[0].key = Key::from_seed([seed; 32]).party().as_bytes().to_vec().into();
            }
            (about.node, about.leader) = behaviour.node_and_leader.unwrap_or((about.node, about.leader));
            Ok(about)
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

/// A client that starts with the first of these hosts.
pub(crate) fn builder(ledger: &LocalLedger, hosts: &[FreezableNode]) -> ClientBuilder {
    let builder = ledger.client_builder().entropy(Arc::<CountingEntropy>::default());
    hosts.iter().fold(builder, |builder, host| builder.node(Arc::new(host.clone())))
}

pub(crate) fn bank() -> Key {
    Key::from_seed([1; 32])
}

pub(crate) async fn issue(client: &Client) -> SignedTransaction {
    let (issuer, mut transaction) = (bank().party(), client.begin().await.unwrap());
    transaction.issue(AssetType { issuer, symbol: "USD".parse().unwrap() }, issuer, Quantity::new(1));
    transaction.prepare().unwrap().sign(&bank()).unwrap().finish().unwrap()
}
