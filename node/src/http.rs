//! The HTTP interface: a JSON API, health probes and Prometheus metrics. This module only converts requests and
//! responses; [`crate::api`] implements the operations.
//!
//! Every error is returned as `application/problem+json` (RFC 9457), with the number that `seriatim explain` describes.

mod body;
mod document;
mod governance;
mod health;
mod policies;
mod proofs;
mod query;
mod reader;
mod reads;
mod submit;
mod updates;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use rest::{DeclaredRoutes, HttpFailure, refuse_undeclared_inputs};
use service::health::HealthMonitor;
use service::http::index_router;
use service::http::{log_level_router, metrics_response, with_probes_and_metrics};
use utoipa::OpenApi;
use validator::ValidatorService;

use crate::api::Api;
use crate::metrics;

use document::NodeOpenApi;

type JsonResult = Result<axum::Json<serde_json::Value>, HttpFailure>;

fn json_response(view: impl serde::Serialize) -> JsonResult {
    Ok(axum::Json(json::to_value(view)))
}

/// The HTTP routes of a node.
pub fn node_router(api: &Api) -> Router {
    const INDEX_PAGE_LINKS: [(&str, &str); 4] = [
        ("docs/", "API documentation"),
        ("v1/status", "this node"),
        ("v1/cluster", "members and validators"),
        ("v1/proofs", "provers"),
    ];
    let v1 = Router::new()
        .route("/submissions", post(submit::submit))
        .route("/status", get(reads::status))
        .route("/cluster", get(reads::cluster))
        .route("/governance", get(governance::governance))
        .route("/governance/changes", get(governance::signed_changes).post(governance::submit_change))
        .route("/transactions/{id}", get(reads::transaction))
        .route("/receipts/{id}", get(reads::receipt))
        .route("/holdings/{party}", get(reads::holdings))
        .route("/proposals/{party}", get(reads::proposals))
        .route("/terms/{id}", get(reads::terms))
        .route("/references/{party}", get(reads::reference))
        .route("/assets/{asset}", get(reads::asset))
        .route("/policies/{party}", get(policies::policy))
        .route("/policies/{party}/changes", get(policies::policy_changes))
        .route("/heads/latest", get(reads::latest_head))
        .route("/consistency", get(reads::consistency_proof))
        .route("/updates", get(updates::updates))
        .route("/evidence/{batch}", get(proofs::evidence))
        .route("/proofs", get(proofs::proof_status))
        .route("/attestations", get(proofs::attestations))
        .route("/attestations/watch", get(proofs::watch_attestations))
        .route("/attestations/{batch}", get(proofs::attestations_of));
    refuse_undeclared_inputs(Router::new().nest("/v1", v1), || DeclaredRoutes::from_openapi(&NodeOpenApi::openapi()))
        .merge(rest::documentation_routes(NodeOpenApi::openapi))
        .merge(health::node_router(api))
        .merge(log_level_router())
        .merge(index_router("node", &INDEX_PAGE_LINKS))
        .route("/metrics", get(node_metrics))
        .fallback(rest::handle_unknown_path)
        .method_not_allowed_fallback(rest::handle_unsupported_method)
        .with_state(api.clone())
}

/// The HTTP routes of a validator.
pub fn validator_router(service: &ValidatorService, health: HealthMonitor) -> Router {
    let service = service.clone();
    with_probes_and_metrics(log_level_router().merge(index_router("validator", &[])), "validator", health, move || {
        metrics::validator_metrics(&service)
    })
}

async fn node_metrics(State(api): State<Api>) -> Response {
    metrics_response(metrics::render_node_metrics(&api).await)
}
