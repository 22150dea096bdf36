//! Prometheus metrics, collected on each scrape. The metrics common to all processes come first, followed by the role's
//! metrics. Dashboards and alerts rely on the names, so docs/reference/metrics.md lists them all, and a test compares
//! that list with the served metrics.

mod calls;
mod health;
mod process;
mod stages;
mod standard;
mod writer;

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;

use crate::health::HealthMonitor;
use health::HealthMetrics;
use process::ProcessMetrics;
use standard::StandardProcessMetrics;

pub use calls::CallMetricsService;
pub use writer::{Labels, MetricsWriter, Series, to_metric_value};

/// The media type of the metrics response.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The name prefix of Seriatim's own metrics.
const METRIC_NAME_PREFIX: &str = "seriatim";

/// A snapshot of a set of metric values.
pub trait Metrics: fmt::Debug + Send + Sync + 'static {
    /// Writes the metrics to `writer`. Names omit the `seriatim` prefix.
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result;
}

/// Renders all metrics of a process in the OpenMetrics text format.
///
/// # Errors
/// Never fails in practice, because the text is written to memory.
pub fn render_metrics(role: &'static str, health: &HealthMonitor, metrics: impl Metrics) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(MetricsCollector(StandardProcessMetrics::read())));
    let prefixed_registry = registry.sub_registry_with_prefix(METRIC_NAME_PREFIX);
    prefixed_registry
        .register_collector(Box::new(MetricsCollector(ProcessMetrics::read(role, health.process_health().identity()))));
    prefixed_registry.register_collector(Box::new(MetricsCollector(HealthMetrics::read(health))));
    prefixed_registry.register_collector(Box::new(MetricsCollector(metrics)));
    let mut exposition = String::new();
    text::encode(&mut exposition, &registry)?;
    Ok(exposition)
}

#[derive(Debug)]
struct MetricsCollector<M>(M);

impl<M: Metrics> Collector for MetricsCollector<M> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.write(&mut MetricsWriter::new(encoder))
    }
}
