//! The metrics of nodes and validators, which are read from their components on each scrape.
//!
//! Every label has low cardinality. Label values identify only stages, reasons, tables, and the cluster's nodes,
//! validators and provers, and the heaviest clients with a certificate.

mod node;
mod validator;

use std::fmt;

use ::validator::ValidatorService;
use service::metrics::{Metrics, render_metrics};

use self::node::NodeMetrics;
use self::validator::ValidatorMetrics;
use crate::api::Api;

/// Renders a node's metrics. While the node is starting, the metrics that need a running replica are omitted.
///
/// # Errors
/// Never fails in practice, because the text is written to memory.
pub async fn render_node_metrics(api: &Api) -> Result<String, fmt::Error> {
    render_metrics("node", &api.health_monitor(), NodeMetrics::read(api).await)
}

/// The metrics of a validator.
pub(crate) fn validator_metrics(service: &ValidatorService) -> impl Metrics + use<> {
    ValidatorMetrics { counters: service.metrics(), validation_durations: service.validation_durations() }
}
