//! Connects the client library to a simulated node: the production services, over the simulated network.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use client::{BatchStream, EventStream, EvidenceStream, LedgerApi, Problem, ProblemKind, UpdateStream};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use node::api::Api;
use node::grpc;
use prost::Message;
use proto::convert::SubmissionResult;
use proto::wire;
use proto::wire::ledger_server::Ledger;
use proto::wire::proofs_server::Proofs;
use seams::{Address, TaskGroup};
use sequencer::NodeId;
use tls::{Peer, Role};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;

/// The maximum number of stream messages buffered for a reader.
const STREAM_BUFFER_CAPACITY: usize = 64;

/// Falsifies a batch record on its way from a node.
pub type RecordTamper = fn(Bytes) -> Bytes;

/// A client's connection to one node's API over the simulated network.
#[derive(Clone)]
pub struct SimNodeApi {
    network: SimNetwork,
    cluster: SimCluster,
    client_address: Address,
    node: NodeId,
    /// Falsifies batch records, to simulate an attacker between the client and the node.
    tamper: Option<RecordTamper>,
    /// The client's identity, as established by its TLS certificate.
    peer: Peer,
}

impl fmt::Debug for SimNodeApi {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Access({} -> {})", self.client_address, self.node)
    }
}

impl SimNodeApi {
    /// Creates a connection from `client_address` to a node, with an auditor certificate that may read everything.
    #[must_use]
    pub fn new(network: &SimNetwork, cluster: &SimCluster, client_address: &Address, node: NodeId) -> Self {
        let (network, cluster) = (network.clone(), cluster.clone());
        Self {
            network,
            cluster,
            client_address: client_address.clone(),
            node,
            tamper: None,
            peer: Peer::WithRole(Role::Auditor),
        }
    }

    /// Removes the client's certificate, so that it needs read credentials on a private ledger.
    #[must_use]
    pub(super) fn without_certificate(self) -> Self {
        Self { peer: Peer::WithoutCertificate, ..self }
    }

    fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.peer);
        request
    }

    /// Adds an attacker that falsifies the batch records on this connection.
    #[must_use]
    pub fn with_tampering(self, tamper: RecordTamper) -> Self {
        Self { tamper: Some(tamper), ..self }
    }

    /// Carries a request over the simulated network, and returns the node's task group and API.
    async fn send_request(&self, request: &impl Message) -> Result<(TaskGroup, Api), Problem> {
        let node_address = &self.cluster.address(self.node);
        if !self.network.transmit(&self.client_address, node_address, None, &request.encode_to_vec()).await {
            // a lost request gets no response, so wait until the caller times out
            std::future::pending::<()>().await;
        }
        let refused = || Problem::new(ProblemKind::Unreachable, "nobody listens there");
        self.cluster.api(self.node).ok_or_else(refused)
    }

    /// Carries a response back over the simulated network. Never completes if the response is lost.
    async fn send_response(&self, response: &[u8]) {
        if !self.network.transmit(&self.cluster.address(self.node), &self.client_address, None, response).await {
            std::future::pending::<()>().await;
        }
    }

    pub(super) async fn call_unary<Q, A, F>(
        self,
        request: Q,
        serve: impl FnOnce(Api, Request<Q>) -> F,
    ) -> Result<A, Problem>
    where
        Q: Message,
        A: Message + Send + 'static,
        F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        let (group, api) = self.send_request(&request).await?;
        let served = group.spawn(serve(api, self.request(request))).await.map_err(|_ended| connection_broken())?;
        let response = served.map(Response::into_inner);
        self.send_response(&response.as_ref().map(Message::encode_to_vec).unwrap_or_default()).await;
        response.map_err(|status| Problem::from(&status))
    }

    /// Opens a stream of responses, which arrive in order until the connection breaks.
    pub(super) async fn open_stream<Q, A, S, F>(
        self,
        request: Q,
        serve: impl FnOnce(Api, Request<Q>) -> F,
    ) -> Result<BoxStream<'static, Result<A, Problem>>, Problem>
    where
        Q: Message,
        A: Message + Send + 'static,
        S: stream::Stream<Item = Result<A, Status>> + Send + 'static,
        F: Future<Output = Result<Response<S>, Status>> + Send + 'static,
    {
        let (group, api) = self.send_request(&request).await?;
        let served = group.spawn(serve(api, self.request(request))).await.map_err(|_ended| connection_broken())?;
        let responses = served.map_err(|status| Problem::from(&status))?.into_inner().boxed();
        self.send_response(&[]).await;
        let (sender, arrived) = mpsc::channel(STREAM_BUFFER_CAPACITY);
        drop(tokio::spawn(self.relay_responses(responses, sender)));
        Ok(ReceiverStream::new(arrived).boxed())
    }

    /// Carries a client's stream of requests to the node over the simulated network. Yields an error if the connection
    /// breaks.
    fn relay_requests(
        self,
        sent: mpsc::Receiver<wire::SubmitRequest>,
    ) -> impl stream::Stream<Item = Result<wire::SubmitRequest, Problem>> {
        let node_address = self.cluster.address(self.node);
        ReceiverStream::new(sent).then(move |request| {
            let (network, client_address, node_address) =
                (self.network.clone(), self.client_address.clone(), node_address.clone());
            async move {
                let arrived = network.transmit(&client_address, &node_address, None, &request.encode_to_vec()).await;
                arrived.then_some(request).ok_or_else(connection_broken)
            }
        })
    }

    /// Delivers a stream's responses to the client in order, even if the client is not reading them yet.
    async fn relay_responses<A: Message>(
        self,
        mut responses: impl stream::Stream<Item = Result<A, Status>> + Unpin,
        arrived: mpsc::Sender<Result<A, Problem>>,
    ) {
        let node_address = &self.cluster.address(self.node);
        while let Some(message) = responses.next().await {
            let relayed = match message {
                // TCP resends lost packets, so a lost message means that the connection broke
                Ok(message)
                    if self
                        .network
                        .transmit(node_address, &self.client_address, None, &message.encode_to_vec())
                        .await =>
                {
                    Ok(message)
                }
                Ok(_lost) => Err(connection_broken()),
                Err(status) => Err(Problem::from(&status)),
            };
            let has_failed = relayed.is_err();
            if arrived.send(relayed).await.is_err() || has_failed {
                return;
            }
        }
        drop(arrived.send(Err(connection_broken())).await);
    }
}

/// Returns the error for a broken connection. The request may still have reached the node.
fn connection_broken() -> Problem {
    Problem::from(&Status::unavailable("the connection broke"))
}

macro_rules! unary {
    ($service:ident: $name:ident, $request:ident, $response:ident) => {
        fn $name(&self, request: wire::$request) -> BoxFuture<'static, Result<wire::$response, Problem>> {
            let serve = |api: Api, request| async move { grpc::$service(&api).$name(request).await };
            self.clone().call_unary(request, serve).boxed()
        }
    };
}

impl LedgerApi for SimNodeApi {
    unary!(ledger_service: submit, SubmitRequest, SubmitResponse);
    unary!(ledger_service: get_transaction, GetTransactionRequest, TransactionStatus);
    unary!(ledger_service: get_receipt, GetReceiptRequest, GetReceiptResponse);
    unary!(ledger_service: get_head, GetHeadRequest, GetHeadResponse);
    unary!(ledger_service: get_consistency, GetConsistencyRequest, GetConsistencyResponse);
    unary!(ledger_service: list_holdings, ListHoldingsRequest, ListHoldingsResponse);
    unary!(ledger_service: list_proposals, ListProposalsRequest, ListProposalsResponse);
    unary!(ledger_service: find_reference, FindReferenceRequest, FindReferenceResponse);
    unary!(ledger_service: get_reference, FindReferenceRequest, ReferenceStatus);
    unary!(ledger_service: get_governance, GetGovernanceRequest, GetGovernanceResponse);
    unary!(ledger_service: submit_change, SubmitChangeRequest, AdminResponse);
    unary!(ledger_service: get_asset, GetAssetRequest, GetAssetResponse);
    unary!(ledger_service: get_asset_status, GetAssetRequest, AssetStatus);
    unary!(ledger_service: get_balances, GetBalancesRequest, Balances);
    unary!(ledger_service: list_holders, ListHoldersRequest, ListHoldersResponse);
    unary!(ledger_service: get_holder, GetHolderRequest, GetHolderResponse);
    unary!(ledger_service: find_position, FindPositionRequest, LogPosition);
    unary!(ledger_service: get_references, GetReferencesRequest, ReferenceStatuses);
    unary!(ledger_service: get_signed_description, GetAssetRequest, GetSignedDescriptionResponse);
    unary!(ledger_service: get_policies, GetPoliciesRequest, GetPoliciesResponse);
    unary!(ledger_service: list_policy_changes, ListPolicyChangesRequest, ListPolicyChangesResponse);
    unary!(ledger_service: get_policy_statement, GetPolicyStatementRequest, GetPolicyStatementResponse);
    unary!(ledger_service: get_cluster, GetClusterRequest, ClusterInfo);
    unary!(proofs_service: submit_attestation, SubmitAttestationRequest, SubmitAttestationResponse);
    unary!(proofs_service: get_attestation, GetAttestationRequest, GetAttestationResponse);
    unary!(proofs_service: list_attestations, ListAttestationsRequest, ListAttestationsResponse);
    unary!(proofs_service: get_proof_status, GetProofStatusRequest, ProofStatus);
    unary!(proofs_service: get_coverage, GetProofStatusRequest, Coverage);
    unary!(proofs_service: get_subtrees, GetSubtreesRequest, GetSubtreesResponse);

    fn watch_evidence(
        &self,
        request: wire::WatchEvidenceRequest,
    ) -> BoxFuture<'static, Result<EvidenceStream, Problem>> {
        let (access, tamper) = (self.clone(), self.tamper);
        async move {
            let serve = |api: Api, request| async move { grpc::proofs_service(&api).watch_evidence(request).await };
            let responses = access.open_stream(request, serve).await?;
            let tampered = move |mut evidence: wire::BatchEvidence| {
                evidence.record =
                    tamper.map_or_else(|| evidence.record.clone(), |tamper| tamper(evidence.record.clone()));
                evidence
            };
            Ok(responses.map(move |evidence| evidence.map(tampered)).boxed())
        }
        .boxed()
    }

    fn watch_updates(&self, request: wire::WatchUpdatesRequest) -> BoxFuture<'static, Result<UpdateStream, Problem>> {
        let serve = |api: Api, request| async move { grpc::ledger_service(&api).watch_updates(request).await };
        self.clone().open_stream(request, serve).boxed()
    }

    fn watch_events(&self, request: wire::WatchEventsRequest) -> BoxFuture<'static, Result<EventStream, Problem>> {
        let serve = |api: Api, request| async move { grpc::ledger_service(&api).watch_events(request).await };
        self.clone().open_stream(request, serve).boxed()
    }

    fn watch_changes(
        &self,
        request: wire::WatchEventsRequest,
    ) -> BoxFuture<'static, Result<client::ChangeStream, Problem>> {
        let serve = |api: Api, request| async move { grpc::ledger_service(&api).watch_changes(request).await };
        self.clone().open_stream(request, serve).boxed()
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        let access = self.clone();
        async move {
            let (group, api) = access.send_request(&wire::SubmitRequest::default()).await?;
            access.send_response(&[]).await;
            let (outgoing, sent) = mpsc::channel(STREAM_BUFFER_CAPACITY);
            let (results, responses) = mpsc::channel(STREAM_BUFFER_CAPACITY);
            let requests = access.clone().relay_requests(sent);
            // Give the task that relays responses only a weak reference. That task outlives a crash, and must not keep
            // the node's replica alive.
            let api = Arc::new(api);
            let running = Arc::downgrade(&api);
            drop(
                group.spawn(async move { api.serve_submit_stream(None, requests, results, Default::default()).await }),
            );
            let response = move |group: Vec<SubmissionResult>| {
                let without_head = || wire::SubmitResponse {
                    results: group.iter().map(wire::SubmissionResult::from).collect(),
                    ..Default::default()
                };
                Ok(running.upgrade().map_or_else(without_head, |api| api.submit_response(&group)))
            };
            let (sender, arrived) = mpsc::channel(STREAM_BUFFER_CAPACITY);
            drop(tokio::spawn(access.relay_responses(ReceiverStream::new(responses).map(response), sender)));
            Ok(BatchStream { outgoing, incoming: ReceiverStream::new(arrived).boxed() })
        }
        .boxed()
    }
}
