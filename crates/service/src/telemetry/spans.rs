//! Exports trace spans over OTLP/gRPC if an endpoint is set in the environment. Exporting never blocks the node.
//!
//! Finished spans are queued, and a separate thread sends them in batches. Spans are dropped if the queue is full. The
//! standard OpenTelemetry environment variables configure the export (docs/operating/observability.md). The `tls` crate
//! makes the TLS connections, because the exporter's TLS feature would affect every other gRPC connection in the
//! binary. Other protocols are deliberately unsupported, as are OTLP metrics and logs, which are exported in other
//! ways.

use std::env;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use opentelemetry::{Context, KeyValue, global};
use opentelemetry_otlp::{
    ExporterBuildError, OTEL_EXPORTER_OTLP_ENDPOINT, OTEL_EXPORTER_OTLP_PROTOCOL, OTEL_EXPORTER_OTLP_TIMEOUT,
    OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, OTEL_EXPORTER_OTLP_TRACES_PROTOCOL,
    OTEL_EXPORTER_OTLP_TRACES_TIMEOUT, WithTonicConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider, Span, SpanData, SpanExporter, SpanProcessor,
};
use seams::meters::Counter;
use seams::saturating;
use tls::{Connector, Dialler, Files, Identity, OwnFiles, TlsFault};
use tonic::transport::Endpoint;

/// How long a stopping process may take to send the remaining spans.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The default capacity of the span queue, including the spans being sent. It equals OpenTelemetry's default.
const QUEUE_CAPACITY_DEFAULT: usize = 2_048;
/// The environment variable that sets the capacity of the span queue.
const QUEUE_CAPACITY_VARIABLE: &str = "OTEL_BSP_MAX_QUEUE_SIZE";

static SPAN_EXPORT_PIPELINE: OnceLock<SpanExportPipeline> = OnceLock::new();

#[derive(Debug)]
struct SpanExportPipeline {
    provider: SdkTracerProvider,
    counters: Arc<SpanCounters>,
}

/// The shared counters of queued, sent, failed and dropped trace spans.
#[derive(Debug, Default)]
struct SpanCounters {
    /// The number of spans that are queued or being sent.
    queued_count: AtomicUsize,
    sent_count: Counter,
    failed_count: Counter,
    dropped_count: Counter,
}

/// A snapshot of this process's span export counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpanMetrics {
    /// The number of spans that are queued or being sent.
    pub queued_count: usize,
    /// The number of spans that the collector accepted.
    pub sent_count: u64,
    /// The number of spans that were lost because sending them failed.
    pub failed_count: u64,
    /// The number of spans that were dropped because the queue was full.
    pub dropped_count: u64,
}

/// Returns a snapshot of the span export counters, which are all zero if tracing is disabled.
#[must_use]
pub fn span_metrics() -> SpanMetrics {
    let Some(SpanExportPipeline { counters, .. }) = SPAN_EXPORT_PIPELINE.get() else { return SpanMetrics::default() };
    SpanMetrics {
        queued_count: counters.queued_count.load(Ordering::Relaxed),
        sent_count: counters.sent_count.get(),
        failed_count: counters.failed_count.get(),
        dropped_count: counters.dropped_count.get(),
    }
}

/// An error that prevents the span exporter from starting.
#[derive(Debug, thiserror::Error)]
enum ExporterFault {
    #[error("https:// needs the certificate of the collector's CA: set OTEL_EXPORTER_OTLP_CERTIFICATE to its file")]
    MissingCaCertificate,
    #[error(transparent)]
    InvalidCertificates(#[from] TlsFault),
    #[error(transparent)]
    InvalidAddress(#[from] tonic::transport::Error),
    #[error(transparent)]
    BuildFailed(#[from] ExporterBuildError),
}

/// The value of an environment variable; `None` if it is empty.
fn env_var(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the trace-specific environment variable `name`, or the general OTLP variable `fallback_name` if the first is
/// unset or empty.
fn env_var_with_fallback(name: &str, fallback_name: &str) -> Option<String> {
    env_var(name).or_else(|| env_var(fallback_name))
}

/// Starts exporting spans if an OTLP endpoint is set in the environment. Call this once per process, from the Tokio
/// runtime.
pub fn init_traces(role: &str) {
    let env_equals = |name: &str, value: &str| env_var(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
    let endpoint = env_var_with_fallback(OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, OTEL_EXPORTER_OTLP_ENDPOINT);
    let Some(endpoint) = endpoint.map(with_scheme) else { return };
    if env_equals("OTEL_SDK_DISABLED", "true") || env_equals("OTEL_TRACES_EXPORTER", "none") {
        return;
    }
    let protocol = env_var_with_fallback(OTEL_EXPORTER_OTLP_TRACES_PROTOCOL, OTEL_EXPORTER_OTLP_PROTOCOL);
    if let Some(protocol) = protocol.filter(|protocol| protocol != "grpc") {
        return tracing::warn!(protocol, endpoint, "traces are off: the only supported protocol is grpc");
    }
    let exporter = match build_exporter(&endpoint) {
        Ok(exporter) => exporter,
        Err(fault) => return tracing::warn!(%fault, endpoint, "traces are off: the exporter cannot start"),
    };
    let counters = Arc::new(SpanCounters::default());
    let provider = SdkTracerProvider::builder()
        .with_resource(build_resource(role))
        .with_span_processor(BoundedSpanProcessor::new(exporter, &counters))
        .build();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(provider.clone());
    if SPAN_EXPORT_PIPELINE.set(SpanExportPipeline { provider, counters }).is_ok() {
        seams::traces::turn_on();
        tracing::info!(endpoint, "traces are on");
    }
}

/// Adds a scheme to an endpoint that has none. The scheme is `https` unless the environment requests an insecure
/// connection.
fn with_scheme(endpoint: String) -> String {
    if endpoint.contains("://") {
        return endpoint;
    }
    let insecure = env_var_with_fallback("OTEL_EXPORTER_OTLP_TRACES_INSECURE", "OTEL_EXPORTER_OTLP_INSECURE");
    let is_insecure = insecure.is_some_and(|insecure| insecure.eq_ignore_ascii_case("true"));
    format!("{}://{endpoint}", if is_insecure { "http" } else { "https" })
}

fn build_exporter(address: &str) -> Result<opentelemetry_otlp::SpanExporter, ExporterFault> {
    let timeout = env_var_with_fallback(OTEL_EXPORTER_OTLP_TRACES_TIMEOUT, OTEL_EXPORTER_OTLP_TIMEOUT);
    let timeout = timeout.and_then(|millis| millis.parse().ok()).map(Duration::from_millis);
    let timeout = timeout.unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT);
    let endpoint = Endpoint::from_shared(address.to_owned())?.timeout(timeout);
    let is_secured = endpoint.uri().scheme_str() == Some("https");
    let channel = Dialler::new(address, is_secured.then(tls_connector).transpose()?, timeout).lazy_channel(&endpoint);
    Ok(opentelemetry_otlp::SpanExporter::builder().with_tonic().with_channel(channel).build()?)
}

fn tls_connector() -> Result<Connector, ExporterFault> {
    let file = |suffix: &str| {
        let variable_name = |signal: &str| format!("OTEL_EXPORTER_OTLP_{signal}{suffix}");
        env_var_with_fallback(&variable_name("TRACES_"), &variable_name("")).map(PathBuf::from)
    };
    let client_files =
        file("CLIENT_CERTIFICATE").zip(file("CLIENT_KEY")).map(|(certificate, key)| OwnFiles { certificate, key });
    let files = Files { authority: file("CERTIFICATE").ok_or(ExporterFault::MissingCaCertificate)?, own: client_files };
    Ok(Connector::for_external_service(Identity::calling(files)?))
}

/// Builds the OpenTelemetry resource, whose attributes apply to all spans of this process. Environment variables may
/// add attributes or override the service name.
fn build_resource(role: &str) -> Resource {
    let resource = Resource::builder()
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("process.pid", i64::from(std::process::id())));
    let is_named = env_var("OTEL_SERVICE_NAME").is_some()
        || env_var("OTEL_RESOURCE_ATTRIBUTES").is_some_and(|attributes| attributes.contains("service.name="));
    let resource = if is_named { resource } else { resource.with_service_name(format!("seriatim-{role}")) };
    resource.build()
}

/// Sends the remaining spans, waiting at most `SHUTDOWN_TIMEOUT`. Blocks while the runtime does the work, so call this
/// on a separate thread before the runtime shuts down.
pub fn shut_down_traces() {
    if let Some(SpanExportPipeline { provider, .. }) = SPAN_EXPORT_PIPELINE.get()
        && let Err(fault) = provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT)
    {
        tracing::warn!(%fault, "the last trace spans may be lost");
    }
}

/// Wraps OpenTelemetry's queue to count dropped spans. That queue does not report drops, so this wrapper enforces the
/// capacity itself.
#[derive(Debug)]
struct BoundedSpanProcessor {
    batch_processor: BatchSpanProcessor,
    queue_capacity: usize,
    is_shut_down: AtomicBool,
    counters: Arc<SpanCounters>,
}

impl BoundedSpanProcessor {
    fn new(exporter: opentelemetry_otlp::SpanExporter, counters: &Arc<SpanCounters>) -> Self {
        let queued_max = env_var(QUEUE_CAPACITY_VARIABLE)
            .and_then(|value| value.parse().ok())
            .filter(|max| *max > 0)
            .unwrap_or(QUEUE_CAPACITY_DEFAULT);
        let exporter = CountingSpanExporter { exporter, counters: Arc::clone(counters) };
        let config = BatchConfigBuilder::default().with_max_queue_size(queued_max).build();
        let queue = BatchSpanProcessor::builder(exporter).with_batch_config(config).build();
        Self {
            batch_processor: queue,
            queue_capacity: queued_max,
            is_shut_down: AtomicBool::new(false),
            counters: Arc::clone(counters),
        }
    }

    fn try_reserve_queue_slot(&self) -> bool {
        let increment_if_not_full = |queued: usize| (queued < self.queue_capacity).then_some(queued + 1);
        !self.is_shut_down.load(Ordering::Relaxed)
            && self
                .counters
                .queued_count
                .try_update(Ordering::Relaxed, Ordering::Relaxed, increment_if_not_full)
                .is_ok()
    }
}

impl SpanProcessor for BoundedSpanProcessor {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.batch_processor.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        if self.try_reserve_queue_slot() {
            self.batch_processor.on_end(span);
        } else {
            self.counters.dropped_count.add(1);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.batch_processor.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.is_shut_down.store(true, Ordering::Relaxed);
        self.batch_processor.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.batch_processor.set_resource(resource);
    }
}

/// Wraps the exporter to count sent and failed spans, and to release their queue capacity.
#[derive(Debug)]
struct CountingSpanExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    counters: Arc<SpanCounters>,
}

impl SpanExporter for CountingSpanExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len();
        let export_result = self.exporter.export(batch).await;
        self.counters.queued_count.fetch_sub(count, Ordering::Relaxed);
        let counter = if export_result.is_ok() { &self.counters.sent_count } else { &self.counters.failed_count };
        counter.add(saturating::to_u64(count));
        export_result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
