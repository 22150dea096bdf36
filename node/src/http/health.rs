//! Health probes. Liveness never depends on other nodes, so a node without a leader is not restarted.

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use service::http::readiness_router;

use crate::api::Api;
use crate::api::status::Health;

/// The routes under `/health` of a node.
pub(super) fn node_router(api: &Api) -> Router<Api> {
    Router::new()
        .route("/health/live", get(liveness_probe))
        .route("/health/startup", get(startup_probe))
        .merge(readiness_router(api.health_monitor()))
}

async fn liveness_probe(State(api): State<Api>) -> (StatusCode, String) {
    let health = api.health();
    probe_response(!matches!(health, Health::Stopped(_)), &health)
}

async fn startup_probe(State(api): State<Api>) -> (StatusCode, String) {
    let health = api.health();
    probe_response(!matches!(health, Health::Starting | Health::Stopped(_)), &health)
}

fn probe_response(is_healthy: bool, health: &Health) -> (StatusCode, String) {
    (if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, health.to_string())
}
