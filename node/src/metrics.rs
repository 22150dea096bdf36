//! Metrics for Prometheus, read from the node's parts on each request. Dashboards and alerts rely on their names: docs/metrics.md
//! lists all of them, and a test compares it with what processes serve.
//!
//! Every label has few values: names of stages, reasons and tables, and the cluster's members, validators and provers.

mod backups;
mod calls;
mod node;
mod process;
mod standard;
mod workers;
mod writer;

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;
use tls::Identity;
use validator::ValidatorService;

use crate::api::Api;
use node::NodeMetrics;
use process::ProcessMetrics;
use standard::StandardMetrics;
use workers::ValidatorMetrics;

pub use backups::BackupMetrics;
pub(crate) use calls::CountCalls;
pub use workers::ProverMetrics;

/// The media type of the exposition.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The prefix of the names of this program's own metrics.
const PREFIX: &str = "seriatim";

/// The metrics of a node. While it is starting, only those that need no replica.
///
/// # Errors
/// Never, because the text is written to memory.
pub async fn of_node(api: &Api) -> Result<String, fmt::Error> {
    let process = ProcessMetrics::read("node", api.channels().identity());
    encode(process, Box::new(NodeMetrics::read(api).await))
}

/// The metrics of a validator, and of the certificate that secures its connections.
///
/// # Errors
/// Never, because the text is written to memory.
pub fn of_validator(service: &ValidatorService, identity: Option<&Identity>) -> Result<String, fmt::Error> {
    let validator = ValidatorMetrics { counters: service.counters(), check_times: service.check_times() };
    encode(ProcessMetrics::read("validator", identity), Box::new(validator))
}

/// The metrics of a prover, and of the certificate that secures its connections.
///
/// # Errors
/// Never, because the text is written to memory.
pub fn of_prover(figures: ProverMetrics, identity: Option<&Identity>) -> Result<String, fmt::Error> {
    encode(ProcessMetrics::read("prover", identity), Box::new(figures))
}

/// The metrics of the process that takes backups.
pub(crate) fn of_backups(figures: BackupMetrics, identity: Option<&Identity>) -> Result<String, fmt::Error> {
    encode(ProcessMetrics::read("backups", identity), Box::new(figures))
}

fn encode(process: ProcessMetrics, role: Box<dyn Collector>) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(StandardMetrics::read()));
    let own = registry.sub_registry_with_prefix(PREFIX);
    own.register_collector(Box::new(process));
    own.register_collector(role);
    let mut exposition = String::new();
    text::encode(&mut exposition, &registry)?;
    Ok(exposition)
}
