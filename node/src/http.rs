//! HTTP: JSON for people and scripts, health for orchestrators, metrics for Prometheus. This module only translates;
//! [`crate::api`] has the answers.
//!
//! Every error is returned as `application/problem+json` (RFC 9457), with the number that `seriatim explain` describes.

mod document;
mod health;
mod log_level;
mod proofs;
mod query;
mod reads;
mod submit;
mod updates;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use proto::{Problem, ProblemKind};
use rest::{ClientAddress, HttpFailure};
use tls::Identity;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::io::ReaderStream;
use tonic::transport::server::Connected;
use tower::util::MapRequest;
use utoipa::OpenApi;
use validator::{AnnounceStatus, ValidatorService};

use crate::api::Api;
use crate::connections::Connections;
use crate::metrics::{self, BackupMetrics, ProverMetrics};

use document::NodeDocument;

/// How long the headers of a connection's first request may take.
const FIRST_REQUEST_PATIENCE: Duration = Duration::from_secs(10);
/// How long a connection may wait for its next request. Load balancers keep idle connections for up to ten minutes. If the
/// node closed one earlier, it could do so just when the next request arrives, and the balancer would answer 502.
pub(crate) const NEXT_REQUEST_PATIENCE: Duration = Duration::from_secs(11 * 60);

/// Returns a prover's current metrics.
pub type ProverFigures = Arc<dyn Fn() -> ProverMetrics + Send + Sync>;
/// Opens the newest copy of a prover's replay, if there is one.
pub type ReplayCopies = Arc<dyn Fn() -> std::io::Result<Option<std::fs::File>> + Send + Sync>;

/// The data that a prover's server needs from the role.
#[derive(Clone)]
pub struct ProverSource {
    /// Returns its metrics.
    pub figures: ProverFigures,
    /// Opens its newest copy.
    pub copies: ReplayCopies,
}

impl std::fmt::Debug for ProverSource {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ProverSource")
    }
}

type Validator = (ValidatorService, AnnounceStatus, Option<Identity>);
type ProverRouterState = (ProverSource, Option<Identity>);

type JsonResult = Result<axum::Json<serde_json::Value>, HttpFailure>;

fn shown(view: impl serde::Serialize) -> JsonResult {
    Ok(axum::Json(crate::json::value(view)))
}

/// The HTTP routes of a node.
pub fn node_router(api: &Api) -> Router {
    let v1 = Router::new()
        .route("/submissions", post(submit::submit))
        .route("/status", get(reads::status))
        .route("/cluster", get(reads::cluster))
        .route("/transactions/{id}", get(reads::transaction))
        .route("/receipts/{id}", get(reads::receipt))
        .route("/holdings/{party}", get(reads::holdings))
        .route("/proposals/{party}", get(reads::proposals))
        .route("/terms/{id}", get(reads::terms))
        .route("/references/{party}", get(reads::reference))
        .route("/assets/{asset}", get(reads::asset))
        .route("/heads/latest", get(reads::latest_head))
        .route("/consistency", get(reads::consistency_proof))
        .route("/updates", get(updates::updates))
        .route("/evidence/{batch}", get(proofs::evidence))
        .route("/proofs", get(proofs::proof_status))
        .route("/attestations", get(proofs::attestations))
        .route("/attestations/watch", get(proofs::watch_attestations))
        .route("/attestations/{batch}", get(proofs::attestations_of));
    Router::new()
        .nest("/v1", v1)
        .merge(rest::described(NodeDocument::openapi))
        .merge(health::node_router())
        .merge(log_level::router())
        .route("/metrics", get(node_metrics))
        .fallback(rest::no_such_path)
        .method_not_allowed_fallback(rest::no_such_method)
        .with_state(api.clone())
}

/// The HTTP routes of a validator. `identity` secures its connections. The validator is ready if a node can use it.
pub fn validator_router(service: &ValidatorService, standing: &AnnounceStatus, identity: Option<&Identity>) -> Router {
    Router::new()
        .merge(health::beside_nodes(|(_, standing, _): &Validator| standing.counts()))
        .merge(log_level::router())
        .route("/metrics", get(validator_metrics))
        .fallback(rest::no_such_path)
        .method_not_allowed_fallback(rest::no_such_method)
        .with_state((service.clone(), standing.clone(), identity.cloned()))
}

/// The HTTP routes of a prover: health, metrics, and copies of its replay from which other provers can start. `identity` secures
/// its connections. The prover is ready if its attestations count and nothing stops it from working.
pub fn prover_router(source: ProverSource, identity: Option<&Identity>) -> Router {
    Router::new()
        .merge(health::beside_nodes(|(source, _): &ProverRouterState| (source.figures)().is_at_work()))
        .merge(log_level::router())
        .route("/metrics", get(prover_metrics))
        .route("/v1/replay-copy", get(replay_copy))
        .fallback(rest::no_such_path)
        .method_not_allowed_fallback(rest::no_such_method)
        .with_state((source, identity.cloned()))
}

/// The HTTP routes of the process that takes backups. It is ready once it has brought its repository up to date.
pub fn backups_router(figures: watch::Receiver<BackupMetrics>, identity: Option<Identity>) -> Router {
    let ready = |figures: &watch::Receiver<BackupMetrics>| {
        if figures.borrow().log_time.is_zero() { Err("no backup is complete yet".to_owned()) } else { Ok(()) }
    };
    let metrics = |State(figures): State<watch::Receiver<BackupMetrics>>| async move {
        exposition(metrics::of_backups(*figures.borrow(), identity.as_ref()))
    };
    Router::new()
        .merge(health::beside_nodes(ready))
        .route("/metrics", get(metrics))
        .fallback(rest::no_such_path)
        .method_not_allowed_fallback(rest::no_such_method)
        .with_state(figures)
}

async fn prover_metrics(State((source, identity)): State<ProverRouterState>) -> impl IntoResponse {
    exposition(metrics::of_prover((source.figures)(), identity.as_ref()))
}

/// The newest copy and its length in bytes, which is not known of a pipe.
fn newest_copy(copies: &ReplayCopies) -> std::io::Result<Option<(Option<u64>, std::fs::File)>> {
    let Some(copy) = copies()? else { return Ok(None) };
    let metadata = copy.metadata()?;
    Ok(Some((metadata.is_file().then_some(metadata.len()), copy)))
}

async fn replay_copy(State((source, _)): State<ProverRouterState>) -> Result<Response, HttpFailure> {
    let opened = tokio::task::spawn_blocking(move || newest_copy(&source.copies)).await;
    let found = opened.map_err(std::io::Error::from).flatten().map_err(|fault| {
        if fault.kind() == std::io::ErrorKind::ResourceBusy {
            return Problem::new(ProblemKind::Overloaded, "this prover is already sending copies to others");
        }
        tracing::error!(%fault, "the newest copy of the replay cannot be read");
        Problem::new(ProblemKind::StorageFailed, "this prover's copies cannot be read; its log says why")
    })?;
    let none = "this prover has not saved a copy yet: it saves one from time to time, and when it stops";
    let (length, copy) = found.ok_or_else(|| Problem::new(ProblemKind::NotFound, none))?;
    let length = length.map(|length| [(header::CONTENT_LENGTH, length.to_string())]);
    // copies may be of any size, so each reader holds only one piece in memory
    let pieces = ReaderStream::with_capacity(tokio::fs::File::from_std(copy), 64 << 10);
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], length, Body::from_stream(pieces)).into_response())
}

async fn node_metrics(State(api): State<Api>) -> impl IntoResponse {
    exposition(metrics::of_node(&api).await)
}

async fn validator_metrics(State((service, _, identity)): State<Validator>) -> impl IntoResponse {
    exposition(metrics::of_validator(&service, identity.as_ref()))
}

fn exposition(text: Result<String, std::fmt::Error>) -> impl IntoResponse {
    match text {
        Ok(text) => (StatusCode::OK, [(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text),
        Err(fault) => (StatusCode::INTERNAL_SERVER_ERROR, [(header::CONTENT_TYPE, "text/plain")], fault.to_string()),
    }
}

/// Serves connections until `stop` resolves, then finishes the running requests.
pub async fn serve(connections: Connections, router: Router, stop: impl Future<Output = ()>) {
    let mut server = Builder::new(TokioExecutor::new()).http1_only();
    server.http1().timer(TokioTimer::new()).header_read_timeout(NEXT_REQUEST_PATIENCE);
    let under_way = GracefulShutdown::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        // if `stop` wins, a connection that is just being accepted is lost, but no request on it has been read
        let connection = tokio::select! {
            connection = connections.accept() => connection,
            () = &mut stop => break,
        };
        let caller = connection.connect_info();
        let requested = Arc::new(Notify::new());
        let first_request = Arc::clone(&requested);
        let from = move |mut request: Request<_>| {
            requested.notify_one();
            request.extensions_mut().insert(caller.clone());
            request.extensions_mut().insert(ClientAddress(caller.address));
            request
        };
        let service = TowerToHyperService::new(MapRequest::new(router.clone(), from));
        let served = server.serve_connection(TokioIo::new(connection), service).into_owned();
        let served = under_way.watch(served);
        drop(tokio::spawn(async move {
            let mut served = std::pin::pin!(served);
            let ended = tokio::select! {
                ended = &mut served => ended,
                requested = timeout(FIRST_REQUEST_PATIENCE, first_request.notified()) => match requested {
                    Ok(()) => served.await,
                    Err(_elapsed) => return,
                },
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection ended");
            }
        }));
    }
    under_way.shutdown().await;
}
