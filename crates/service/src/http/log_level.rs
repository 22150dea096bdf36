//! Serves `GET` and `PUT /log-level`, which let operators read and change the log level of any server process.

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::Method;
use axum::routing::get;
use axum::{Json, Router};
use proto::{Problem, ProblemKind};
use rest::{AcceptedRequestBody, DeclaredRoutes, HttpFailure, refuse_undeclared_inputs};
use serde_json::{Value, json};

use crate::access::{request_peer, require_admin};
use crate::telemetry;

/// The size limit of a request body, in bytes. It far exceeds any realistic list of log directives.
const BODY_BYTES_MAX: usize = 4_096;

/// The route with which operators read and change the log level.
pub fn log_level_router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let declare =
        || DeclaredRoutes::default().with_route("PUT", "/log-level", &[], AcceptedRequestBody::CheckedByHandler);
    refuse_undeclared_inputs(Router::new().route("/log-level", get(handle_log_level).put(handle_log_level)), declare)
}

async fn handle_log_level(request: Request) -> Result<Json<Value>, HttpFailure> {
    require_admin(request_peer(request.extensions()))?;
    // Refuse proxied requests, so that a proxy in front of a cluster without TLS certificates does not expose this
    // route.
    if ["forwarded", "x-forwarded-for"].iter().any(|name| request.headers().contains_key(*name)) {
        return Err(Problem::new(ProblemKind::Forbidden, "the log level cannot be accessed through a proxy").into());
    }
    let is_update = request.method() == Method::PUT;
    let body = to_bytes(request.into_body(), BODY_BYTES_MAX).await;
    let body = body.map_err(|fault| Problem::bad_request("level", fault.to_string()))?;
    Ok(Json(
        json!({ "level": telemetry::get_or_set_log_level(is_update.then_some(&String::from_utf8_lossy(&body)))? }),
    ))
}
