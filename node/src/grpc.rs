//! The gRPC services of a node or a validator, all served on one address. This module only translates requests, and
//! [`crate::api`] handles them.

mod addressee;
mod admin;
mod ledger;
mod proofs;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use proto::wire::FILE_DESCRIPTOR_SET;
use proto::wire::admin_server::AdminServer;
use proto::wire::ledger_server::{Ledger, LedgerServer};
use proto::wire::proofs_server::{Proofs, ProofsServer};
use seams::Service;
use service::access::{request_peer, require_admin};
use service::connections::{CallTrackingService, LimitedListener, SUBSCRIPTIONS_PER_CONNECTION_MAX};
use service::metrics::CallMetricsService;
use tonic::codegen::http;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{LayerExt, Routes, RoutesBuilder};
use tonic::transport::Server;
use tonic::{Request, Status};
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};
use tower::util::MapRequestLayer;

use crate::api::Api;
use crate::api::status::Health;
use crate::message_limits::REQUEST_BYTES_MAX;
use crate::network::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, InternalServer, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use addressee::LedgerIdentityInterceptor;

pub(crate) use addressee::misaddressed_call_count;

/// The interval between keep-alive pings. A connection that is silent for this interval plus `KEEP_ALIVE_TIMEOUT` is
/// closed.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent calls and streams per connection. A client that needs more should open a stream and
/// send batches.
pub(crate) const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
const _: () = assert!(
    SUBSCRIPTIONS_PER_CONNECTION_MAX < STREAMS_PER_CONNECTION_MAX,
    "subscriptions leave streams for calls"
);
/// The maximum number of calls per connection that a client may cancel before the server accepts them. Exceeding it
/// closes the connection, to prevent rapid reset attacks (CVE-2023-44487).
///
/// The limit is high because cancelled heartbeats accumulate while a node is stalled, and closing the leader's
/// connection would fail the other calls on it.
const PENDING_ACCEPT_RESETS_MAX: usize = 2_048;
/// Length of the HTTP/2 preface, with which every connection begins, in bytes (RFC 9113, section 3.4).
pub(crate) const HTTP2_PREFACE_BYTES: usize = 24;
/// How often the node's health is reported to grpc.health.v1.
const HEALTH_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The name under which the `Ledger` service is reported in `grpc.health.v1`.
const LEDGER_SERVICE: &str = "seriatim.v1.Ledger";

/// The gRPC services of a node.
///
/// # Errors
/// Fails only if the service descriptors built into the binary are invalid.
pub fn node_routes(api: &Api) -> anyhow::Result<Routes> {
    let (reporter, health) = health_reporter();
    drop(seams::tasks::spawn(report_health(api.clone(), reporter)));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let ledger = LedgerServer::new(ledger_service(api))
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let proofs = ProofsServer::new(proofs_service(api))
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let message_limits = api.message_limits().clone();
    let metering_layer = MapRequestLayer::new(move |request: http::Request<_>| {
        request.map(|body| message_limits.meter_grpc_stream(body))
    });
    let validator_lists = api.channels().validator_lists.clone();
    let validator_list_layer = MapRequestLayer::new(move |request: http::Request<_>| {
        validator_lists.record(&request);
        request
    });
    let admin = AdminServer::with_interceptor(admin::AdminService::new(api.clone()), require_operator);
    let own_ledger = LedgerIdentityInterceptor(api.clone());
    let mut routes = RoutesBuilder::default();
    routes
        .add_service(InterceptedService::new(metering_layer.named_layer(ledger), own_ledger.clone()))
        .add_service(InterceptedService::new(metering_layer.named_layer(proofs), own_ledger.clone()))
        .add_service(InterceptedService::new(admin, own_ledger))
        .add_service(validator_list_layer.named_layer(InternalServer::grpc_service(Arc::new(api.clone()))))
        .add_service(health)
        .add_service(reflection().build_v1()?)
        // Also serve `v1alpha` reflection, which the official Python and Java clients use.
        .add_service(reflection().build_v1alpha()?);
    Ok(routes.routes())
}

/// Permits only callers that may administer the cluster.
fn require_operator(request: Request<()>) -> Result<Request<()>, Status> {
    require_admin(request_peer(request.extensions()))?;
    Ok(request)
}

/// Returns the `Ledger` gRPC service, which can also be called directly within the process.
#[must_use]
pub fn ledger_service(api: &Api) -> impl Ledger + use<> {
    ledger::LedgerService::new(api.clone())
}

/// Returns the `Proofs` gRPC service for provers and auditors, which can also be called directly within the process.
#[must_use]
pub fn proofs_service(api: &Api) -> impl Proofs + use<> {
    proofs::ProofsService::new(api.clone())
}

/// Returns the gRPC services of a validator. A validator counts as healthy as long as it responds.
#[must_use]
pub fn validator_routes(service: Arc<dyn Service>) -> Routes {
    let (_reporter, health) = health_reporter();
    let mut routes = RoutesBuilder::default();
    routes.add_service(InternalServer::grpc_service(service)).add_service(health);
    routes.routes()
}

/// Serves connections until `stop` resolves, then finishes the running calls.
///
/// # Errors
/// Fails if the server cannot be set up.
pub async fn serve(
    connections: LimitedListener,
    routes: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let incoming = Box::pin(connections.incoming());
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_ACCEPT_RESETS_MAX))
        .layer(tower::layer::layer_fn(CallMetricsService))
        .layer(tower::layer::layer_fn(CallTrackingService))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, stop)
        .await
}

/// Reports to grpc.health.v1 whether clients should use this node; never returns.
async fn report_health(api: Api, reporter: HealthReporter) {
    let mut last_reported_status = None;
    loop {
        let status = if api.health() == Health::Ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        if last_reported_status != Some(status) {
            reporter.set_service_status("", status).await;
            reporter.set_service_status(LEDGER_SERVICE, status).await;
            last_reported_status = Some(status);
        }
        tokio::time::sleep(HEALTH_REPORT_INTERVAL).await;
    }
}
