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
        .route("/health/live", get(live))
        .route("/health/startup", get(startup))
        .merge(readiness_router(api.health_monitor()))
}

async fn live(State(api): State<Api>) -> (StatusCode, String) {
    let health = api.health();
    probe_response(!matches!(health, Health::Stopped(_)), &health)
}

async fn startup(State(api): State<Api>) -> (StatusCode, String) {
    let health = api.health();
    probe_response(!matches!(health, Health::Starting | Health::Stopped(_)), &health)
}

fn probe_response(passes: bool, health: &Health) -> (StatusCode, String) {
    (if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, health.to_string())
}
