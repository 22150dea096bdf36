//! Combines the routes of the API, the web UI, the health probes and the metrics.

use std::sync::Arc;

use axum::Router;
use service::health::{HealthMonitor, ProcessHealth};
use service::http::with_probes_and_metrics;

use crate::desk::Desk;
use crate::metrics::DeskMetrics;

impl Desk {
    /// Builds the router for all of the desk's routes. Every route requires a token, except health, metrics, the API
    /// documentation and the error catalogue.
    pub fn router(self: &Arc<Self>) -> Router {
        self.router_with_health(self.health_monitor(ProcessHealth::default()))
    }

    /// Builds the desk's router with the given health monitor, which lets the process also report on its TLS
    /// certificate and disk.
    pub fn router_with_health(self: &Arc<Self>, health: HealthMonitor) -> Router {
        let routes = crate::http::router(self).merge(crate::web_ui::router(self)).with_state(Arc::clone(self));
        let desk = Arc::clone(self);
        with_probes_and_metrics(routes, "desk", health, move || DeskMetrics(Arc::clone(&desk)))
    }
}
