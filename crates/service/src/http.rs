//! The HTTP server of a process, and the routes that roles share: probes, metrics and the log level.

mod log_level;
mod server;

use std::fmt;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};

use crate::health::HealthMonitor;
use crate::metrics::{CONTENT_TYPE, Metrics, render_metrics};

pub use axum::Router;
pub use log_level::log_level_router;
pub use server::{HttpServer, IDLE_TIMEOUT, Servers, bind};

/// Adds the health probes and `/metrics` to `routes`. The liveness and startup probes succeed whenever the server
/// responds. Unknown paths and methods get an error response.
pub fn with_probes_and_metrics<M: Metrics>(
    routes: Router,
    role: &'static str,
    health: HealthMonitor,
    metrics: impl Fn() -> M + Clone + Send + Sync + 'static,
) -> Router {
    let liveness = || async { "live" };
    routes
        .route("/health/live", get(liveness))
        .route("/health/startup", get(liveness))
        .merge(readiness_router(health.clone()))
        .route("/metrics", get(move || async move { metrics_response(render_metrics(role, &health, metrics())) }))
        .fallback(rest::handle_unknown_path)
        .method_not_allowed_fallback(rest::handle_unsupported_method)
}

/// Returns a router that serves an index page at `/`, with links to the health probes, the metrics and each
/// `(path, description)` in `links`.
pub fn index_router<S: Clone + Send + Sync + 'static>(role: &str, links: &[(&str, &str)]) -> Router<S> {
    let common_links =
        [("health/ready", "readiness"), ("health/conditions", "health conditions"), ("metrics", "Prometheus metrics")];
    let items: String = links
        .iter()
        .chain(&common_links)
        .map(|(path, description)| format!("<li><a href=\"{path}\">/{path}</a>: {description}\n"))
        .collect();
    let page = format!(
        "<!doctype html><html lang=\"en\"><title>Seriatim {role}</title>\n<h1>Seriatim {role}</h1>\n<ul>\n{items}</ul>\n\
         <p>To watch the cluster, run <code>seriatim status --watch</code>, or open a desk's web UI.\n"
    );
    Router::new().route("/", get(axum::response::Html(page)))
}

/// Returns a router that serves `/health/ready` and `/health/conditions`.
pub fn readiness_router<S: Clone + Send + Sync + 'static>(health: HealthMonitor) -> Router<S> {
    Router::new()
        .route("/health/ready", get(handle_readiness_probe))
        .route("/health/conditions", get(list_health_conditions))
        .with_state(health)
}

async fn handle_readiness_probe(State(health): State<HealthMonitor>) -> (StatusCode, String) {
    let report = health.report();
    if report.is_ready() {
        return (StatusCode::OK, "ready".to_owned());
    }
    // Also list DNS lookup problems. They do not fail readiness themselves, but may explain why the process is not
    // ready.
    let blocking_messages = report.active_not_ready_conditions().map(|condition| condition.message.to_owned());
    let reasons: Vec<String> = blocking_messages.chain(tls::lookup_problems()).collect();
    (StatusCode::SERVICE_UNAVAILABLE, reasons.join("; "))
}

async fn list_health_conditions(State(health): State<HealthMonitor>) -> Json<Value> {
    let report = health.report();
    Json(json!({ "ready": report.is_ready(), "conditions": report.active_conditions().collect::<Vec<_>>() }))
}

/// The response to `GET /metrics`.
#[must_use]
pub fn metrics_response(exposition: Result<String, fmt::Error>) -> Response {
    let (status, content_type, body) = match exposition {
        Ok(text) => (StatusCode::OK, CONTENT_TYPE, text),
        Err(fault) => (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", fault.to_string()),
    };
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}
