//! An OpenTelemetry collector in the test's process.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use seams::sync::Mutex;
use tls::{AcceptedStream, ApplicationProtocol, Identity};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A span, and the service that sent it.
#[derive(Debug, Clone)]
pub(crate) struct ReceivedSpan {
    pub(crate) service: String,
    pub(crate) span: Span,
}

impl ReceivedSpan {
    pub(crate) fn attribute(&self, key: &str) -> Option<String> {
        attribute(&self.span.attributes, key)
    }
}

fn attribute(attributes: &[KeyValue], key: &str) -> Option<String> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::BoolValue(value) => Some(value.to_string()),
        Value::IntValue(value) => Some(value.to_string()),
        other @ (Value::DoubleValue(_)
        | Value::ArrayValue(_)
        | Value::KvlistValue(_)
        | Value::BytesValue(_)
        | Value::StringValueStrindex(_)) => Some(format!("{other:?}")),
    }
}

/// An in-process OpenTelemetry collector that stores every span it receives. Clones share the stored spans.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpanCollector {
    received_spans: Arc<Mutex<Vec<ReceivedSpan>>>,
}

#[tonic::async_trait]
impl TraceService for SpanCollector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource in request.into_inner().resource_spans {
            let attributes = resource.resource.unwrap_or_default().attributes;
            let service = attribute(&attributes, "service.name").unwrap_or_default();
            let spans = resource.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let received = spans.map(|span| ReceivedSpan { service: service.clone(), span });
            self.received_spans.lock().extend(received);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl SpanCollector {
    /// Starts a collector on a free port.
    pub(crate) async fn start() -> (Self, SocketAddr) {
        let collector = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::builder().add_service(TraceServiceServer::new(collector.clone()));
        drop(tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener))));
        (collector, address)
    }

    /// Starts a collector behind a TLS proxy. Returns the proxy's address.
    pub(crate) async fn start_with_tls(identity: Identity) -> (Self, SocketAddr) {
        let (collector, backend) = Self::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        drop(tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let mut secured = AcceptedStream::secured(stream, &identity, ApplicationProtocol::Grpc).unwrap();
                let mut plain = TcpStream::connect(backend).await.unwrap();
                // Forward traffic until either side closes its connection.
                drop(tokio::spawn(async move { copy_bidirectional(&mut secured, &mut plain).await }));
            }
        }));
        (collector, address)
    }

    /// Whether any span was received.
    pub(crate) fn has_spans(&self) -> bool {
        !self.received_spans.lock().is_empty()
    }

    /// Returns the spans received so far for a trace id, sorted by start time.
    pub(crate) fn trace(&self, trace: &[u8]) -> Trace {
        let received = self.received_spans.lock();
        let mut spans: Vec<ReceivedSpan> = received.iter().filter(|it| it.span.trace_id == trace).cloned().collect();
        spans.sort_by_key(|received| received.span.start_time_unix_nano);
        Trace { spans }
    }
}

/// The spans of one trace.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) spans: Vec<ReceivedSpan>,
}

impl Trace {
    pub(crate) fn spans_named(&self, name: &str) -> Vec<&ReceivedSpan> {
        self.spans.iter().filter(|received| received.span.name == name).collect()
    }

    pub(crate) fn parent(&self, child: &ReceivedSpan) -> Option<&ReceivedSpan> {
        self.spans.iter().find(|received| received.span.span_id == child.span.parent_span_id)
    }

    /// The names of the spans whose parent was not received.
    pub(crate) fn root_span_names(&self) -> Vec<&str> {
        let roots = self.spans.iter().filter(|received| self.parent(received).is_none());
        roots.map(|received| received.span.name.as_str()).collect()
    }

    /// Renders the trace as a tree that shows each span's name, service, start time and duration.
    pub(crate) fn render_tree(&self) -> String {
        let mut children: BTreeMap<&[u8], Vec<&ReceivedSpan>> = BTreeMap::new();
        for received in &self.spans {
            let parent = self.parent(received).map_or(&[][..], |parent| &parent.span.span_id);
            children.entry(parent).or_default().push(received);
        }
        let started = self.spans.first().map_or(0, |first| first.span.start_time_unix_nano);
        let mut tree = String::new();
        write_subtree(&children, &[], 0, started, &mut tree);
        tree
    }
}

fn write_subtree(
    children: &BTreeMap<&[u8], Vec<&ReceivedSpan>>,
    parent: &[u8],
    depth: usize,
    started: u64,
    tree: &mut String,
) {
    for received in children.get(parent).into_iter().flatten() {
        let span = &received.span;
        let millis = |nanos: u64| format!("{}.{:03}", nanos / 1_000_000, nanos / 1_000 % 1_000);
        let kind = match span.kind() {
            SpanKind::Client => ", client",
            SpanKind::Server => ", server",
            SpanKind::Unspecified | SpanKind::Internal | SpanKind::Producer | SpanKind::Consumer => "",
        };
        let name = format!("{}{} ({}{kind})", "  ".repeat(depth), span.name, received.service);
        let (start, duration) =
            (span.start_time_unix_nano - started, span.end_time_unix_nano - span.start_time_unix_nano);
        let links = if span.links.is_empty() { String::new() } else { format!("  links: {}", span.links.len()) };
        writeln!(tree, "{name:<52} {:>10} {:>10}{links}", millis(start), millis(duration)).unwrap();
        write_subtree(children, &span.span_id, depth + 1, started, tree);
    }
}
