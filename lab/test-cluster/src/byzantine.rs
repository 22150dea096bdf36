//! Faulty test doubles: a validator that certifies invalid signatures, a node that falsifies evidence, and a validator
//! that predates signing policies.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA512, digest};
use bytes::Bytes;
use client::{Key, SignedTransaction};
use curve25519_dalek::EdwardsPoint;
use curve25519_dalek::scalar::{Scalar, clamp_integer};
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::bundle::{BundleLayout, unpack};
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::check::LedgerIdentity;
use ledger::signature::{SigningKey, transaction_message};
use ledger::transaction::ReceivedTransaction;
use ledger::{ClusterId, Limits, Signature, Transaction};
use node::network::{Channels, GrpcTransport, InternalServer};
use proto::wire;
use proto::wire::proofs_client::ProofsClient;
use proto::wire::proofs_server::{Proofs, ProofsServer};
use seams::{Address, BoxFuture, CallError, Duplex, Inline, Method, Service, SystemClock};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};
use tower::ServiceExt;
use validator::message::{ValidateReply, ValidateRequest};
use validator::{AnnounceStatus, Announcer, ServiceOptions, ValidatorService};

fn decode(signed: &SignedTransaction) -> Transaction {
    ReceivedTransaction::decode(signed.bytes()).unwrap().into_transaction()
}

pub fn signature_of(signed: &SignedTransaction) -> Signature {
    decode(signed).signatures[0]
}

/// Returns the transaction with its signature replaced by one from `forger`.
pub fn with_forged_signature(signed: &SignedTransaction, forger: &Key) -> SignedTransaction {
    let Transaction { body, .. } = decode(signed);
    let signatures = vec![forger.signing_key().sign_transaction(&body)];
    SignedTransaction::decode(Transaction { body, signatures }.encode().into()).unwrap()
}

/// Returns a second valid Ed25519 signature for the transaction, computed as in RFC 8032 but with a different nonce.
pub fn alternative_signature(signed: &SignedTransaction, signer: &Key) -> Signature {
    let hash = |bytes: &[u8]| <[u8; 64]>::try_from(digest(&SHA512, bytes).as_ref()).unwrap();
    let secret = *hash(&signer.signing_key().seed()).first_chunk().unwrap();
    let (secret, nonce) = (Scalar::from_bytes_mod_order(clamp_integer(secret)), Scalar::from(7_u8));
    let commitment = EdwardsPoint::mul_base(&nonce).compress().to_bytes();
    let challenge = [&commitment[..], signer.party().as_bytes(), &transaction_message(&signed.id(), None)].concat();
    let response = nonce + Scalar::from_bytes_mod_order_wide(&hash(&challenge)) * secret;
    Signature::from_bytes([commitment, response.to_bytes()].concat().try_into().unwrap())
}

async fn serve(routes: Routes) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(TcpIncoming::from(listener))));
    address
}

struct AlwaysApprovingValidator(SigningKey);

impl Service for AlwaysApprovingValidator {
    fn handle(&self, _: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let ValidateRequest { epoch, bundle, .. } = ValidateRequest::decode(&body).unwrap();
        let layout = BundleLayout::read(&unpack(&bundle, &Limits::V1).unwrap(), &Limits::V1).unwrap();
        let verdicts = VerdictBitmap::of(&vec![true; layout.members().len()]);
        let certificate = Attested { bundle: layout.digest(), verdicts, epoch }.certify(&self.0);
        Box::pin(std::future::ready(Ok(ValidateReply { certificate, rejections: Vec::new() }.encode())))
    }

    fn accept(&self, _: Method, _: Duplex) {}
}

/// Starts a validator for these nodes that certifies every transaction. It runs until the test ends.
pub async fn start_approving_validator(ledger: &str, key: &Key, nodes: &[String]) {
    start_validator(Arc::new(AlwaysApprovingValidator(key.signing_key().clone())), ledger, key, nodes).await;
}

struct OutdatedValidator(ValidatorService);

impl Service for OutdatedValidator {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let unknown_version = Bytes::from_static(&[u8::MAX]);
        self.0.handle(
            method,
            if ValidateRequest::decode(&body).unwrap().format > validator::BundleFormat::Plain {
                unknown_version
            } else {
                body
            },
        )
    }

    fn accept(&self, _: Method, _: Duplex) {}
}

/// Starts a validator that behaves like a release without signing policies, and refuses every request that uses them.
/// It runs until the test ends.
pub async fn start_outdated_validator(ledger: &str, key: &Key, nodes: &[String]) {
    let (identity, secret) =
        (LedgerIdentity { cluster: ClusterId::of_name(ledger), group: 0 }, key.signing_key().clone());
    let service = ValidatorService::new(ServiceOptions::default(), identity, Limits::V1, secret, Arc::new(Inline));
    start_validator(Arc::new(OutdatedValidator(service)), ledger, key, nodes).await;
}

async fn start_validator(service: Arc<dyn Service>, ledger: &str, key: &Key, nodes: &[String]) {
    let key = key.signing_key().clone();
    let address = serve(Routes::new(InternalServer::grpc_service(service))).await;
    let nodes: Vec<Address> = nodes.iter().map(Address::new).collect();
    let announcer = Announcer {
        identity: LedgerIdentity { cluster: ClusterId::of_name(ledger), group: 0 },
        key,
        address: Address::new(address),
        announce_status: AnnounceStatus::for_nodes(&nodes),
        nodes,
        transport: Arc::new(GrpcTransport::new(Channels::with_identity(None))),
        clock: Arc::new(SystemClock),
    };
    drop(tokio::spawn(announcer.run()));
}

/// Starts a proxy for `node` that applies `falsify` to each batch record in the evidence stream and forwards all other
/// calls. Returns the proxy's address.
pub async fn start_byzantine_node(node: &str, falsify: impl Fn(&mut BatchRecord) + Send + Sync + 'static) -> String {
    let channel = Channel::from_shared(format!("http://{node}")).unwrap().connect_lazy();
    let falsifying_server = ProofsServer::new(FalsifyingProofsService {
        node: ProofsClient::new(channel.clone()),
        falsify: Arc::new(falsify),
    });
    let forward = move |request: axum::extract::Request| {
        let channel = channel.clone();
        async move { channel.oneshot(request.map(tonic::body::Body::new)).await.map_err(|fault| fault.to_string()) }
    };
    let router =
        axum::Router::new().route_service("/seriatim.v1.Proofs/WatchEvidence", falsifying_server).fallback(forward);
    serve(router.into()).await
}

/// Returns a function that replaces the signature `real` with `served` in a batch record.
pub fn replace_signature(real: Signature, served: Signature) -> impl Fn(&mut BatchRecord) + Send + Sync {
    move |record| {
        let mut bundle = unpack(&record.bundle, &Limits::V1).unwrap().into_owned();
        if let Some(at) = bundle.windows(64).position(|bytes| bytes == real.as_bytes()) {
            bundle[at..at + 64].copy_from_slice(served.as_bytes());
            record.bundle = bundle;
        }
    }
}

struct FalsifyingProofsService {
    node: ProofsClient<Channel>,
    falsify: Arc<dyn Fn(&mut BatchRecord) + Send + Sync>,
}

type GrpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Proofs for FalsifyingProofsService {
    type WatchEvidenceStream = BoxStream<'static, Result<wire::BatchEvidence, Status>>;
    type WatchAttestationsStream = BoxStream<'static, Result<wire::NumberedAttestation, Status>>;

    async fn watch_evidence(
        &self,
        request: Request<wire::WatchEvidenceRequest>,
    ) -> GrpcResult<Self::WatchEvidenceStream> {
        let falsify = Arc::clone(&self.falsify);
        let evidence = self.node.clone().watch_evidence(request.into_inner()).await?.into_inner().map(move |message| {
            let message = message?;
            let mut record: BatchRecord = borsh::from_slice(&message.record).unwrap();
            falsify(&mut record);
            Ok(wire::BatchEvidence { record: record.encode().into(), ..message })
        });
        Ok(Response::new(evidence.boxed()))
    }

    async fn submit_attestation(
        &self,
        _: Request<wire::SubmitAttestationRequest>,
    ) -> GrpcResult<wire::SubmitAttestationResponse> {
        unreachable!("this call is forwarded to the node")
    }

    async fn get_attestation(
        &self,
        _: Request<wire::GetAttestationRequest>,
    ) -> GrpcResult<wire::GetAttestationResponse> {
        unreachable!("this call is forwarded to the node")
    }

    async fn list_attestations(
        &self,
        _: Request<wire::ListAttestationsRequest>,
    ) -> GrpcResult<wire::ListAttestationsResponse> {
        unreachable!("this call is forwarded to the node")
    }

    async fn watch_attestations(
        &self,
        _: Request<wire::WatchAttestationsRequest>,
    ) -> GrpcResult<Self::WatchAttestationsStream> {
        unreachable!("this call is forwarded to the node")
    }

    async fn get_coverage(&self, _: Request<wire::GetProofStatusRequest>) -> GrpcResult<wire::Coverage> {
        unreachable!("this call is forwarded to the node")
    }

    async fn get_subtrees(&self, _: Request<wire::GetSubtreesRequest>) -> GrpcResult<wire::GetSubtreesResponse> {
        unreachable!("this call is forwarded to the node")
    }

    async fn report_prover(&self, _: Request<wire::ProverReport>) -> GrpcResult<wire::AdminResponse> {
        unreachable!("this call is forwarded to the node")
    }

    async fn get_proof_status(&self, _: Request<wire::GetProofStatusRequest>) -> GrpcResult<wire::ProofStatus> {
        unreachable!("this call is forwarded to the node")
    }
}
