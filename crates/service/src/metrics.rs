//! Metrics for Prometheus, read on each request: those that every process has, followed by those of its role. Dashboards and
//! alerts rely on their names: docs/reference/metrics.md lists all of them, and a test compares it with what processes serve.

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
use standard::StandardMetrics;

pub use calls::CountCalls;
pub use writer::{Labels, MetricsWriter, Series, count};

/// The media type of the exposition.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The prefix of the names of this program's own metrics.
const PREFIX: &str = "seriatim";

/// The values of some metrics at one moment.
pub trait Metrics: fmt::Debug + Send + Sync + 'static {
    /// Writes them, named without the program's prefix.
    ///
    /// # Errors
    /// Those of the writer.
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result;
}

/// The exposition of a process with this role.
///
/// # Errors
/// Never, because the text is written to memory.
pub fn exposition(role: &'static str, health: &HealthMonitor, metrics: impl Metrics) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Collected(StandardMetrics::read())));
    let own = registry.sub_registry_with_prefix(PREFIX);
    own.register_collector(Box::new(Collected(ProcessMetrics::read(role, health.process().identity()))));
    own.register_collector(Box::new(Collected(HealthMetrics::read(health))));
    own.register_collector(Box::new(Collected(metrics)));
    let mut exposition = String::new();
    text::encode(&mut exposition, &registry)?;
    Ok(exposition)
}

#[derive(Debug)]
struct Collected<M>(M);

impl<M: Metrics> Collector for Collected<M> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.write(&mut MetricsWriter::new(encoder))
    }
}
