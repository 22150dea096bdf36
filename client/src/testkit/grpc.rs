//! Exposes an in-process test node over gRPC, so that other processes can connect to it.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use proto::addressee::Addressee;
use proto::wire::ledger_server::{Ledger, LedgerServer};
use proto::wire::proofs_server::{Proofs, ProofsServer};
use proto::{Problem, ProblemKind, wire};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::connection::api::{BatchStream, LedgerApi};

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Serves a node, usually a [`super::LocalNode`], over gRPC without TLS. Dropping the future stops the server from
/// accepting connections.
///
/// # Errors
/// If the server fails.
// This function is generic so that the server is compiled only into binaries that call it.
pub async fn serve_grpc<N: LedgerApi>(node: Arc<N>, listener: TcpListener) -> io::Result<()> {
    let service = Arc::new(NodeService(node));
    Server::builder()
        .add_service(LedgerServer::from_arc(Arc::clone(&service)))
        .add_service(ProofsServer::from_arc(service))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)))
        .await
        .map_err(io::Error::other)
}

struct NodeService<N>(Arc<N>);

impl<N: LedgerApi> NodeService<N> {
    /// Returns the node that serves `request`. That node refuses the request if its metadata names another ledger or
    /// incarnation.
    fn node_for_request<T>(&self, request: &Request<T>) -> Result<Arc<dyn LedgerApi>, Problem> {
        let bound_node = Addressee::named_in(request.metadata())?.and_then(|ledger| self.0.addressed(ledger));
        Ok(bound_node.unwrap_or_else(|| Arc::<N>::clone(&self.0)))
    }
}

fn to_response_stream<T: 'static>(stream: BoxStream<'static, Result<T, Problem>>) -> ResponseStream<T> {
    stream.map_err(Status::from).boxed()
}

/// Generates gRPC handlers that forward to the node. They are written in the form that `async_trait` generates, because
/// that attribute does not expand nested macros.
macro_rules! forward {
    ($($name:ident($request:ident) -> $response:ty $(, $convert:ident)?;)+) => {$(
        fn $name<'a, 'b>(&'a self, request: Request<wire::$request>) -> BoxFuture<'b, Result<Response<$response>, Status>>
        where
            'a: 'b,
            Self: 'b,
        {
            async move {
                let response = self.node_for_request(&request)?.$name(request.into_inner()).await;
                Ok(Response::new(response$(.map($convert))??))
            }
            .boxed()
        }
    )+};
}

#[tonic::async_trait]
impl<N: LedgerApi> Ledger for NodeService<N> {
    type SubmitStreamStream = ResponseStream<wire::SubmissionResult>;
    type SubmitBatchesStream = ResponseStream<wire::SubmitResponse>;
    type WatchChangesStream = ResponseStream<wire::BatchChanges>;
    type WatchEventsStream = ResponseStream<wire::BatchEvents>;
    type WatchUpdatesStream = ResponseStream<wire::Update>;

    forward! {
        submit(SubmitRequest) -> wire::SubmitResponse;
        get_transaction(GetTransactionRequest) -> wire::TransactionStatus;
        get_receipt(GetReceiptRequest) -> wire::GetReceiptResponse;
        get_head(GetHeadRequest) -> wire::GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> wire::GetConsistencyResponse;
        list_holdings(ListHoldingsRequest) -> wire::ListHoldingsResponse;
        list_proposals(ListProposalsRequest) -> wire::ListProposalsResponse;
        get_cluster(GetClusterRequest) -> wire::ClusterInfo;
        find_reference(FindReferenceRequest) -> wire::FindReferenceResponse;
        get_reference(FindReferenceRequest) -> wire::ReferenceStatus;
        get_governance(GetGovernanceRequest) -> wire::GetGovernanceResponse;
        submit_change(SubmitChangeRequest) -> wire::AdminResponse;
        get_asset(GetAssetRequest) -> wire::GetAssetResponse;
        get_asset_status(GetAssetRequest) -> wire::AssetStatus;
        get_balances(GetBalancesRequest) -> wire::Balances;
        list_holders(ListHoldersRequest) -> wire::ListHoldersResponse;
        get_holder(GetHolderRequest) -> wire::GetHolderResponse;
        get_overview(GetClusterRequest) -> wire::NodeOverview;
        find_position(FindPositionRequest) -> wire::LogPosition;
        get_references(GetReferencesRequest) -> wire::ReferenceStatuses;
        watch_changes(WatchEventsRequest) -> Self::WatchChangesStream, to_response_stream;
        get_signed_description(GetAssetRequest) -> wire::GetSignedDescriptionResponse;
        get_policies(GetPoliciesRequest) -> wire::GetPoliciesResponse;
        list_policy_changes(ListPolicyChangesRequest) -> wire::ListPolicyChangesResponse;
        get_policy_statement(GetPolicyStatementRequest) -> wire::GetPolicyStatementResponse;
        watch_events(WatchEventsRequest) -> Self::WatchEventsStream, to_response_stream;
        watch_updates(WatchUpdatesRequest) -> Self::WatchUpdatesStream, to_response_stream;
    }

    async fn submit_stream(
        &self,
        _request: Request<Streaming<wire::Submission>>,
    ) -> Result<Response<Self::SubmitStreamStream>, Status> {
        Err(Problem::new(ProblemKind::Unsupported, "a test node has no SubmitStream: use SubmitBatches").into())
    }

    async fn submit_batches(
        &self,
        request: Request<Streaming<wire::SubmitRequest>>,
    ) -> Result<Response<Self::SubmitBatchesStream>, Status> {
        let node = self.node_for_request(&request)?;
        let BatchStream { outgoing, incoming } = node.submit_batches().await?;
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(request)) = requests.next().await {
                if outgoing.send(request).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(to_response_stream(incoming)))
    }
}

impl<N: LedgerApi> Proofs for NodeService<N> {
    type WatchEvidenceStream = ResponseStream<wire::BatchEvidence>;
    type WatchAttestationsStream = ResponseStream<wire::NumberedAttestation>;

    forward! {
        submit_attestation(SubmitAttestationRequest) -> wire::SubmitAttestationResponse;
        get_attestation(GetAttestationRequest) -> wire::GetAttestationResponse;
        list_attestations(ListAttestationsRequest) -> wire::ListAttestationsResponse;
        get_proof_status(GetProofStatusRequest) -> wire::ProofStatus;
        get_coverage(GetProofStatusRequest) -> wire::Coverage;
        get_subtrees(GetSubtreesRequest) -> wire::GetSubtreesResponse;
        report_prover(ProverReport) -> wire::AdminResponse;
        watch_evidence(WatchEvidenceRequest) -> Self::WatchEvidenceStream, to_response_stream;
        watch_attestations(WatchAttestationsRequest) -> Self::WatchAttestationsStream, to_response_stream;
    }
}
