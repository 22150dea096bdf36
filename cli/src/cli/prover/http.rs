//! The HTTP routes of a prover: health, metrics, and the checkpoints from which other provers can start.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request as HttpRequest, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use client::Client as LedgerClient;
use ledger::Party;
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use service::access::{has_full_read_access, request_peer, require_full_read_access};
use service::health::HealthMonitor;
use service::http::{log_level_router, with_probes_and_metrics};
use tls::Peer;
use tokio_util::io::ReaderStream;

use super::metrics::ProverMetrics;
use super::peer::PeerStatus;

/// A function that opens the prover's newest checkpoint before a given batch, if there is one. The second argument
/// requests a signature.
type CheckpointOpener = Arc<dyn Fn(u64, bool) -> std::io::Result<Option<std::fs::File>> + Send + Sync>;

/// Builds the prover's HTTP routes. `ledger` is used to check whether the ledger is private, which restricts checkpoint
/// downloads.
pub(super) fn router(
    metrics: impl Fn() -> ProverMetrics + Clone + Send + Sync + 'static,
    checkpoints: CheckpointOpener,
    ledger: LedgerClient,
    health: HealthMonitor,
    status: Router,
) -> Router {
    let routes = log_level_router().route("/v1/replay-copy", get(serve_checkpoint)).with_state((checkpoints, ledger));
    with_probes_and_metrics(
        routes.merge(status).merge(service::http::index_router("prover", &[("v1/prover", "progress")])),
        "prover",
        health,
        metrics,
    )
}

/// Builds the `/v1/prover` route, which tells peers this prover's ledger, key and replay progress.
pub(super) fn status_router(
    cluster: String,
    key: Party,
    metrics: impl Fn() -> ProverMetrics + Clone + Send + Sync + 'static,
) -> Router {
    let status = move || async move {
        let ProverMetrics(metrics) = metrics();
        // Report the last attested batch if the prover has not checked a batch since it restarted, as happens on an
        // idle ledger.
        let batch =
            if metrics.last_checked_batch == 0 { metrics.last_attested_batch } else { metrics.last_checked_batch };
        let replayed_batch = (metrics.is_key_configured && metrics.stuck_reason.is_none()).then_some(batch);
        axum::Json(PeerStatus { cluster, key: key.to_string(), replayed_batch })
    };
    Router::new().route("/v1/prover", get(status))
}

/// Opens the newest checkpoint before the batch `before`. Also returns its length in bytes, unless the checkpoint is
/// streamed through a pipe.
fn open_newest_checkpoint(
    checkpoints: &CheckpointOpener,
    before: u64,
    is_signed: bool,
) -> std::io::Result<Option<(Option<u64>, std::fs::File)>> {
    let Some(checkpoint) = checkpoints(before, is_signed)? else { return Ok(None) };
    let metadata = checkpoint.metadata()?;
    Ok(Some((metadata.is_file().then_some(metadata.len()), checkpoint)))
}

async fn serve_checkpoint(
    State((checkpoints, ledger)): State<(CheckpointOpener, LedgerClient)>,
    request: HttpRequest,
) -> Result<Response, HttpFailure> {
    let peer = request_peer(request.extensions());
    // A plaintext request needs no access check, because a prover without a certificate cannot read a private ledger.
    if peer != Peer::WithoutTls && !has_full_read_access(peer) && ledger.is_private().await? {
        require_full_read_access(peer, "downloading a prover checkpoint")?;
    }
    let query = request.uri().query().unwrap_or_default();
    let parameters = || query.split('&');
    let (before, is_signed) =
        (parameters().find_map(|it| it.strip_prefix("before=")), parameters().any(|it| it == "signed"));
    let before = before.map(str::parse::<u64>).transpose();
    let before = before.map_err(|fault| Problem::bad_request("before", format!("expected a batch number: {fault}")))?;
    let open_result = tokio::task::spawn_blocking(move || {
        open_newest_checkpoint(&checkpoints, before.unwrap_or(u64::MAX), is_signed)
    })
    .await;
    let found = open_result.map_err(std::io::Error::from).flatten().map_err(|fault| {
        if fault.kind() == std::io::ErrorKind::ResourceBusy {
            return Problem::new(
                ProblemKind::Overloaded,
                "this prover is already sending checkpoints to other clients",
            );
        }
        tracing::error!(%fault, "cannot read the latest checkpoint");
        Problem::new(ProblemKind::StorageFailed, "this prover cannot read its checkpoints: see its log for the cause")
    })?;
    let not_found_message = match before {
        Some(_) => {
            "this prover has no checkpoint before that batch. Try another prover, or replay from the first batch"
        }
        None => "this prover has not saved a checkpoint yet. It saves one periodically and at shutdown",
    };
    let (length, checkpoint) = found.ok_or_else(|| Problem::new(ProblemKind::NotFound, not_found_message))?;
    let length = length.map(|length| [(header::CONTENT_LENGTH, length.to_string())]);
    // Stream the checkpoint, because it may be too large to hold in memory.
    let pieces = ReaderStream::with_capacity(tokio::fs::File::from_std(checkpoint), 64 << 10);
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], length, Body::from_stream(pieces)).into_response())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use axum::http::Request;
    use client::testkit::LocalLedger;
    use http_body_util::BodyExt;
    use hyper_util::client::legacy::Client;
    use hyper_util::rt::TokioExecutor;
    use serde_json::{Value, json};
    use service::http::HttpServer;
    use tokio::time::timeout;

    use super::*;

    fn healthy_monitor() -> HealthMonitor {
        HealthMonitor::new(service::health::ProcessHealth::default(), |_| {})
    }

    async fn send(request: Request<Body>) -> Response<hyper::body::Incoming> {
        let client = Client::builder(TokioExecutor::new()).build_http();
        timeout(Duration::from_secs(120), client.request(request)).await.expect("this test hangs").unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_checkpoint_is_served_in_full_or_an_error_is_returned() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("copy");
        let content: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let (found, missing) = (path.clone(), directory.path().to_owned());
        let checkpoints: [(CheckpointOpener, u16); 3] = [
            (Arc::new(move |_, _| std::fs::File::open(&found).map(Some)), 200),
            (Arc::new(|_, _| Ok(None)), 404),
            (Arc::new(move |_, _| std::fs::File::open(missing.join("gone")).map(Some)), 500),
        ];
        std::fs::write(path, &content).unwrap();
        for (checkpoints, expected) in checkpoints {
            let router = router(
                ProverMetrics::default,
                checkpoints,
                LocalLedger::new("copies").client(),
                healthy_monitor(),
                Router::new(),
            );
            let server = HttpServer::serve("127.0.0.1:0".parse().unwrap(), router, None).await.unwrap();
            let url = format!("http://{}/v1/replay-copy", server.address());
            let response = send(Request::get(url).body(Body::empty()).unwrap()).await;
            assert_eq!(response.status(), expected);
            let length: usize = response.headers()["content-length"].to_str().unwrap().parse().unwrap();
            let kind = response.headers()["content-type"].to_str().unwrap().to_owned();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(length, body.len());
            if expected == 200 {
                assert!(body == content && kind == "application/octet-stream");
            } else {
                assert_eq!(kind, "application/problem+json", "{}", String::from_utf8_lossy(&body));
            }
            server.stop().await;
        }
    }

    #[tokio::test]
    async fn an_unsupported_method_is_refused_with_an_allow_header() {
        let router = router(
            ProverMetrics::default,
            Arc::new(|_, _| Ok(None)),
            LocalLedger::new("copies").client(),
            healthy_monitor(),
            Router::new(),
        );
        let server = HttpServer::serve("127.0.0.1:0".parse().unwrap(), router, None).await.unwrap();
        let request =
            Request::delete(format!("http://{}/v1/replay-copy", server.address())).body(Body::empty()).unwrap();
        let response = send(request).await;
        assert_eq!((response.status().as_u16(), &response.headers()["allow"]), (405, &"GET,HEAD".parse().unwrap()));
        let problem = response.into_body().collect().await.unwrap().to_bytes();
        let problem: Value = serde_json::from_slice(&problem).unwrap();
        assert_eq!((&problem["code"], &problem["retry"]), (&json!(318), &json!("never")), "{problem}");
        assert!(problem["detail"].as_str().unwrap().ends_with("does not support DELETE"), "{problem}");
        assert!(problem["advice"].as_str().unwrap().contains("`Allow`"), "{problem}");
        server.stop().await;
    }
}
