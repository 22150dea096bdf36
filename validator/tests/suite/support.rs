//! Fixtures for the validator tests: signed transactions, bundles and an in-memory network.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::ValidatorSet;
use ledger::check::LedgerIdentity;
use ledger::identifier::ClusterId;
use ledger::signature::SigningKey;
use ledger::{
    AssetType, AtomicGroupId, Body, Command, Intent, Limits, LogTime, Party, Quantity, Sequence, Signature, Transaction,
};
use seams::sync::Mutex;
use seams::{Address, BoxFuture, CallError, Compute, Duplex, Entropy, Inline, Method, Service, Transport};
use validator::{PoolOptions, ServiceOptions, ValidatorPool, ValidatorService};

pub(crate) fn identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("test"), group: 0 }
}

pub(crate) fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

/// Returns the signing key of the node that owns the validator pool under test.
pub(crate) fn local_key() -> SigningKey {
    key(200)
}

pub(crate) fn validator_set(epoch: u64, required: u16, keys: &[u8]) -> ValidatorSet {
    ValidatorSet { epoch, required, keys: keys.iter().map(|number| key(*number).party()).collect() }
}

pub(crate) fn body(nonce: u64) -> Body {
    let (from, to) = (key(100).party(), key(101).party());
    let asset = AssetType { issuer: key(102).party(), symbol: "USD".parse().unwrap() };
    Body {
        cluster: identity().cluster,
        group: 0,
        valid_until: LogTime::from_unix_millis(1),
        nonce,
        notes: Vec::new(),
        atomic: None,
        seen_head: None,
        signers: vec![from],
        intent: Intent::Command(Command::Transfer { asset, from, to, quantity: Quantity::new(1) }),
    }
}

fn signed_transaction(body: Body) -> Transaction {
    let signature = key(100).sign_transaction(&body);
    Transaction { body, signatures: vec![signature] }
}

/// Selects whether a test transaction is valid or has a particular defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestTransactionKind {
    Valid,
    InvalidSignature,
    Unsigned,
    OtherCluster,
    Garbage,
}

pub(crate) fn submission(first_nonce: u64, kinds: &[TestTransactionKind]) -> Vec<Vec<u8>> {
    let mut bodies: Vec<Body> = (first_nonce..).zip(kinds).map(|(nonce, _)| body(nonce)).collect();
    for (body, kind) in bodies.iter_mut().zip(kinds) {
        if *kind == TestTransactionKind::OtherCluster {
            body.cluster = ClusterId::of_name("elsewhere");
        }
    }
    if bodies.len() > 1 {
        let group = AtomicGroupId::of(&bodies.iter().map(Body::id).collect::<Vec<_>>());
        bodies.iter_mut().for_each(|body| body.atomic = Some(group));
    }
    bodies.into_iter().zip(kinds).map(|(body, kind)| encode(body, *kind)).collect()
}

fn encode(body: Body, kind: TestTransactionKind) -> Vec<u8> {
    let mut transaction = signed_transaction(body);
    match kind {
        TestTransactionKind::Valid | TestTransactionKind::OtherCluster => transaction.encode(),
        TestTransactionKind::InvalidSignature => {
            transaction.signatures = vec![Signature::from_bytes([7; 64])];
            transaction.encode()
        }
        TestTransactionKind::Unsigned => {
            transaction.signatures.clear();
            transaction.encode()
        }
        TestTransactionKind::Garbage => vec![0xff; 40],
    }
}

pub(crate) fn bundle(submissions: &[Vec<TestTransactionKind>]) -> (Bytes, Arc<BundleLayout>) {
    let mut builder = BundleBuilder::new();
    for (number, kinds) in (0_u64..).zip(submissions) {
        builder.push(Sequence::new(0), &submission(number * 100, kinds));
    }
    let bytes = Bytes::from(builder.finish());
    let layout = BundleLayout::read(&bytes, &Limits::V1).unwrap();
    (bytes, Arc::new(layout))
}

/// Returns a bundle of three transactions, of which the second has an invalid signature.
pub(crate) fn small_bundle() -> (Bytes, Arc<BundleLayout>) {
    bundle(&[
        vec![TestTransactionKind::Valid],
        vec![TestTransactionKind::InvalidSignature],
        vec![TestTransactionKind::Valid],
    ])
}

/// A deterministic pseudo-random entropy source.
#[derive(Debug, Default)]
pub(crate) struct SeededEntropy(AtomicU64);

impl Entropy for SeededEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        for chunk in buffer.chunks_mut(8) {
            let next = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            let mixed = (next ^ (next >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            chunk.copy_from_slice(&(mixed ^ (mixed >> 29)).to_le_bytes()[..chunk.len()]);
        }
    }
}

type TamperFn = Arc<dyn Fn(Bytes) -> Bytes + Send + Sync>;

/// The service at one address of the test network, and the faults injected into its calls.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub service: Arc<dyn Service>,
    /// Delay of each response.
    pub delay: Duration,
    /// Modifies responses on their way back to the pool.
    pub tamper_response: Option<TamperFn>,
    /// Changes requests before the validator sees them.
    pub tamper_request: Option<TamperFn>,
    /// Whether the endpoint accepts requests but never responds.
    pub is_unresponsive: bool,
}

/// An in-memory transport that delivers calls to registered endpoints. Any other address is unreachable.
#[derive(Default)]
pub(crate) struct MemoryNetwork {
    endpoints: Mutex<BTreeMap<Address, Endpoint>>,
    call_count_by_address: Mutex<BTreeMap<Address, u64>>,
}

impl Debug for MemoryNetwork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Network")
    }
}

impl MemoryNetwork {
    pub(crate) fn register(&self, address: &Address, service: Arc<dyn Service>) {
        let delay = Duration::from_millis(10);
        let endpoint = Endpoint { service, delay, tamper_response: None, tamper_request: None, is_unresponsive: false };
        self.endpoints.lock().insert(address.clone(), endpoint);
    }

    pub(crate) fn update_endpoint(&self, address: &Address, change: impl FnOnce(&mut Endpoint)) {
        change(self.endpoints.lock().get_mut(address).unwrap());
    }

    pub(crate) fn remove(&self, address: &Address) -> Endpoint {
        self.endpoints.lock().remove(address).unwrap()
    }

    pub(crate) fn restore(&self, address: &Address, endpoint: Endpoint) {
        self.endpoints.lock().insert(address.clone(), endpoint);
    }

    pub(crate) fn call_count(&self, address: &Address) -> u64 {
        self.call_count_by_address.lock().get(address).copied().unwrap_or(0)
    }
}

impl Transport for MemoryNetwork {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        *self.call_count_by_address.lock().entry(to.clone()).or_default() += 1;
        let Some(endpoint) = self.endpoints.lock().get(to).cloned() else {
            return async { Err(CallError::Unreachable("nobody is there".to_owned())) }.boxed();
        };
        let response = async move {
            let body = endpoint.tamper_request.map_or(body.clone(), |tamper_request| tamper_request(body));
            tokio::time::sleep(endpoint.delay).await;
            if endpoint.is_unresponsive {
                std::future::pending::<()>().await;
            }
            let response = endpoint.service.handle(method, body).await?;
            Ok(endpoint.tamper_response.map_or(response.clone(), |tamper| tamper(response)))
        };
        async move { tokio::time::timeout(timeout, response).await.unwrap_or(Err(CallError::Timeout)) }.boxed()
    }

    fn open(&self, _to: &Address, _method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        async { Err(CallError::Unreachable("no streams here".to_owned())) }.boxed()
    }
}

pub(crate) fn address(number: u8) -> Address {
    Address::new(format!("validator-{number}:7000"))
}

pub(crate) fn service(number: u8) -> ValidatorService {
    ValidatorService::new(ServiceOptions::default(), identity(), Limits::V1, key(number), Arc::new(Inline))
}

/// Creates an in-memory network that runs a validator service for each test key in `validators`.
pub(crate) fn network(validators: &[u8]) -> Arc<MemoryNetwork> {
    let network = Arc::new(MemoryNetwork::default());
    for number in validators {
        network.register(&address(*number), Arc::new(service(*number)));
    }
    network
}

pub(crate) fn options() -> PoolOptions {
    PoolOptions { announcement_lease: Duration::from_secs(3_600), ..PoolOptions::default() }
}

pub(crate) fn pool_with(options: PoolOptions, network: &Arc<MemoryNetwork>) -> ValidatorPool {
    let (transport, compute): (Arc<dyn Transport>, Arc<dyn Compute>) = (network.clone(), Arc::new(Inline));
    ValidatorPool::new(options, transport, compute, identity(), local_key(), Arc::new(SeededEntropy::default()))
}

/// Creates a validator pool, and announces each of `validators` to it.
pub(crate) fn pool(network: &Arc<MemoryNetwork>, validators: &[u8]) -> ValidatorPool {
    let pool = pool_with(options(), network);
    validators.iter().for_each(|number| announce(&pool, *number, 1));
    pool
}

pub(crate) fn announce(pool: &ValidatorPool, number: u8, unix_ms: u64) {
    let announcement = validator::message::Announcement::new(&identity(), &address(number), unix_ms, &key(number));
    pool.handle_announcement(&announcement.encode()).unwrap();
}

pub(crate) fn party(number: u8) -> Party {
    key(number).party()
}
