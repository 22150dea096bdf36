//! The gRPC implementation of the node API. It connects on first use.

mod connection;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use proto::addressee::Addressee;
use proto::wire::ledger_client::LedgerClient;
use proto::wire::proofs_client::ProofsClient;
use proto::{Problem, ProblemKind, wire};
use seams::traces::Parent;
use tls::Identity;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::uri::Authority;
use tonic::transport::Channel;
use tonic::{ConnectError, Request, Response, Status};

use self::connection::{InFlightCall, MonitoredConnection};
use crate::connection::api::{
    AttestationStream, BatchStream, ChangeStream, EventStream, EvidenceStream, LedgerApi, UpdateStream,
};
use crate::connection::route::{ConfigurationFault, Route, connection_error};

/// The maximum size of a gRPC message. A bundle of submissions (4 MiB) fits, with room for larger limits later.
const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How long to wait for a connection before trying the next endpoint. Nodes in the same region accept a connection
/// within milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The default interval at which a silent connection with open calls is pinged. The connection is closed if a ping
/// times out. Connections without calls are not pinged, because strict proxies respond with `too_many_pings`.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The HTTP/2 flow-control window of a stream. It allows several messages of submissions in flight, even on a
/// high-latency link.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// The number of messages that a submission stream buffers before the sender must wait. A few are enough, because each
/// message can contain many submissions.
const BUFFERED_MESSAGES_MAX: usize = 4;

/// A gRPC client for one node.
#[derive(Debug, Clone)]
pub(crate) struct GrpcNode {
    /// The node's address, as `host:port`.
    address: Arc<str>,
    uses_tls: bool,
    connection: Arc<MonitoredConnection>,
    /// The expected ledger, which is sent in the metadata of each call.
    expected_ledger: Option<Addressee>,
}

impl GrpcNode {
    /// Creates a client for the node at `address` (`host:port` or a URI), which connects on first use. Must be called
    /// on a tokio runtime.
    pub(crate) fn new(
        address: &str,
        tls: Option<&Identity>,
        ping_interval: Duration,
        silence_timeout: Duration,
    ) -> Result<Self, ConfigurationFault> {
        let mut route = Route::parse(address, tls)?;
        let authority = route.endpoint.uri().authority().map_or(address, Authority::as_str).into();
        route.endpoint = route
            .endpoint
            .http2_keep_alive_interval(ping_interval)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let is_secured = route.connector.is_some();
        let connection = MonitoredConnection::new(route, silence_timeout);
        Ok(Self { address: authority, uses_tls: is_secured, connection, expected_ledger: None })
    }

    fn build_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(addressee) = &self.expected_ledger {
            addressee.name_in(request.metadata_mut());
        }
        request
    }
}

fn proofs_client(call: &InFlightCall) -> ProofsClient<Channel> {
    ProofsClient::new(call.channel())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn ledger_client(call: &InFlightCall) -> LedgerClient<Channel> {
    LedgerClient::new(call.channel())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Converts a gRPC status to a `Problem`. A failure to connect means that the request was never sent.
fn status_to_problem(address: &str, status: &Status) -> Problem {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return connection_error(address, error);
        }
        source = error.source();
    }
    // An invalid HTTP/2 frame size means that the server speaks another protocol, so it is not a Seriatim node.
    if status.message().contains("frame with invalid size") {
        return Problem::new(ProblemKind::Unreachable, format!("{address}: the server there is not a node"));
    }
    Problem::from(status)
}

fn into_message<T>(address: &str, result: Result<Response<T>, Status>) -> Result<T, Problem> {
    result.map(Response::into_inner).map_err(|status| status_to_problem(address, &status))
}

/// Converts the status of a failed read. A read changes nothing, so a broken connection is reported as unreachable
/// rather than as an unknown outcome.
fn read_status_to_problem(address: &str, is_secured: bool, status: &Status) -> Problem {
    match status_to_problem(address, status) {
        // Report a transport failure as unreachable. A status that has a source error comes from the transport, not
        // from the node.
        broken if broken.kind == ProblemKind::OutcomeUnknown && status.source().is_some() => {
            let hint = if is_secured { "" } else { " (if it uses TLS, set --tls-ca or `ClientBuilder::tls`)" };
            Problem::new(ProblemKind::Unreachable, format!("{address}: the connection broke{hint}"))
        }
        problem => problem,
    }
}

fn write_status_to_problem(address: &str, _is_secured: bool, status: &Status) -> Problem {
    status_to_problem(address, status)
}

macro_rules! unary {
    ($name:ident, $request:ident, $response:ident) => {
        unary!(ledger_client: $name, $request, $response);
    };
    ($service:ident: $name:ident, $request:ident, $response:ident) => {
        unary!($service: $name, $request, $response, read_status_to_problem);
    };
    ($service:ident: $name:ident, $request:ident, $response:ident, $failed:ident) => {
        fn $name(&self, request: wire::$request) -> BoxFuture<'static, Result<wire::$response, Problem>> {
            let mut call = self.connection.begin_call();
            let mut request = self.build_request(request);
            Parent::current().name_in(request.metadata_mut().as_mut());
            let (address, is_secured) = (Arc::clone(&self.address), self.uses_tls);
            async move {
                let response = call.await_response($service(&call).$name(request)).await;
                response.map(Response::into_inner).map_err(|status| $failed(&address, is_secured, &status))
            }
            .boxed()
        }
    };
}

/// Implements a server-streaming call.
macro_rules! streaming {
    ($service:ident: $name:ident, $request:ident, $stream:ident) => {
        fn $name(&self, request: wire::$request) -> BoxFuture<'static, Result<$stream, Problem>> {
            let mut call = self.connection.begin_call();
            let (address, request) = (Arc::clone(&self.address), self.build_request(request));
            async move {
                let messages = into_message(&address, call.await_response($service(&call).$name(request)).await)?;
                Ok(call
                    .into_message_stream(messages)
                    .map(move |message| message.map_err(|status| status_to_problem(&address, &status)))
                    .boxed())
            }
            .boxed()
        }
    };
}

impl LedgerApi for GrpcNode {
    fn address(&self) -> Option<&str> {
        Some(&self.address)
    }

    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        self.connection.set_expected_ledger(ledger);
        Some(Arc::new(Self { expected_ledger: Some(ledger), ..self.clone() }))
    }

    unary!(ledger_client: submit, SubmitRequest, SubmitResponse, write_status_to_problem);
    unary!(get_transaction, GetTransactionRequest, TransactionStatus);
    unary!(get_receipt, GetReceiptRequest, GetReceiptResponse);
    unary!(get_head, GetHeadRequest, GetHeadResponse);
    unary!(get_consistency, GetConsistencyRequest, GetConsistencyResponse);
    unary!(list_holdings, ListHoldingsRequest, ListHoldingsResponse);
    unary!(list_proposals, ListProposalsRequest, ListProposalsResponse);
    unary!(proofs_client: submit_attestation, SubmitAttestationRequest, SubmitAttestationResponse, write_status_to_problem);
    unary!(proofs_client: get_attestation, GetAttestationRequest, GetAttestationResponse);
    unary!(proofs_client: list_attestations, ListAttestationsRequest, ListAttestationsResponse);
    unary!(proofs_client: get_proof_status, GetProofStatusRequest, ProofStatus);
    unary!(proofs_client: get_coverage, GetProofStatusRequest, Coverage);
    unary!(proofs_client: get_subtrees, GetSubtreesRequest, GetSubtreesResponse);
    unary!(proofs_client: report_prover, ProverReport, AdminResponse);
    unary!(find_reference, FindReferenceRequest, FindReferenceResponse);
    unary!(get_reference, FindReferenceRequest, ReferenceStatus);
    unary!(get_governance, GetGovernanceRequest, GetGovernanceResponse);
    unary!(ledger_client: submit_change, SubmitChangeRequest, AdminResponse, write_status_to_problem);
    unary!(get_asset, GetAssetRequest, GetAssetResponse);
    unary!(get_asset_status, GetAssetRequest, AssetStatus);
    unary!(get_balances, GetBalancesRequest, Balances);
    unary!(list_holders, ListHoldersRequest, ListHoldersResponse);
    unary!(get_holder, GetHolderRequest, GetHolderResponse);
    unary!(get_overview, GetClusterRequest, NodeOverview);
    unary!(find_position, FindPositionRequest, LogPosition);
    unary!(get_references, GetReferencesRequest, ReferenceStatuses);
    unary!(get_signed_description, GetAssetRequest, GetSignedDescriptionResponse);
    unary!(get_policies, GetPoliciesRequest, GetPoliciesResponse);
    unary!(list_policy_changes, ListPolicyChangesRequest, ListPolicyChangesResponse);
    unary!(get_policy_statement, GetPolicyStatementRequest, GetPolicyStatementResponse);
    streaming!(ledger_client: watch_updates, WatchUpdatesRequest, UpdateStream);
    streaming!(ledger_client: watch_events, WatchEventsRequest, EventStream);
    streaming!(ledger_client: watch_changes, WatchEventsRequest, ChangeStream);
    streaming!(proofs_client: watch_evidence, WatchEvidenceRequest, EvidenceStream);
    streaming!(proofs_client: watch_attestations, WatchAttestationsRequest, AttestationStream);

    fn get_cluster(&self, message: wire::GetClusterRequest) -> BoxFuture<'static, Result<wire::ClusterInfo, Problem>> {
        let (node, trace) = (self.clone(), Parent::current());
        async move {
            loop {
                let (mut call, mut request) = (node.connection.begin_call(), node.build_request(message));
                trace.name_in(request.metadata_mut().as_mut());
                match call.await_response(ledger_client(&call).get_cluster(request)).await {
                    Ok(response) => {
                        call.record_cluster_info(response.get_ref());
                        return Ok(response.into_inner());
                    }
                    // Retry on the replacement connection. An error from this probe would mark the endpoint as
                    // unreachable, although the client has just reconnected to it.
                    Err(_) if call.is_replaced() => {}
                    Err(status) => return Err(read_status_to_problem(&node.address, node.uses_tls, &status)),
                }
            }
        }
        .boxed()
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        let (mut call, address) = (self.connection.begin_call(), Arc::clone(&self.address));
        let (outgoing, requests) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let requests = self.build_request(ReceiverStream::new(requests));
        async move {
            let responses =
                into_message(&address, call.await_response(ledger_client(&call).submit_batches(requests)).await)?;
            let incoming = call
                .into_message_stream(responses)
                .map(move |message| message.map_err(|status| status_to_problem(&address, &status)))
                .boxed();
            Ok(BatchStream { outgoing, incoming })
        }
        .boxed()
    }
}
