//! Creates OpenTelemetry spans, and propagates their context between tasks and processes.
//!
//! Tracing is disabled until [`turn_on`] is called. While it is disabled, each call in this module only reads an atomic
//! flag or an empty `Option`. Calls under an unsampled span are equally cheap. Spans go to the process's global tracer
//! provider, so this crate has no exporter and never waits for an export.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures::future::Either;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::{FutureExt, SpanBuilder, SpanContext, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, ContextGuard, KeyValue, Value, global};
use tokio::time::Instant;

pub use opentelemetry::trace::SpanKind;

/// The instrumentation scope that all spans carry.
const INSTRUMENTATION_SCOPE: &str = "seriatim";

static IS_TRACING_ENABLED: AtomicBool = AtomicBool::new(false);

/// Enables tracing for this process. Call this after setting the global tracer provider and propagator.
pub fn turn_on() {
    IS_TRACING_ENABLED.store(true, Ordering::Relaxed);
}

/// Returns whether tracing is enabled.
#[must_use]
pub fn are_on() -> bool {
    IS_TRACING_ENABLED.load(Ordering::Relaxed)
}

/// The trace context of a parent span, under which child spans can be started. It is empty if tracing is disabled or
/// the caller sent no context.
#[derive(Debug, Clone, Default)]
pub struct Parent(Option<Context>);

impl Parent {
    /// Returns the trace context of the running task's active span.
    #[must_use]
    pub fn current() -> Self {
        Self(are_on().then(Context::current).filter(Context::has_active_span))
    }

    /// Extracts the parent span from a request's headers, using the process's propagator (W3C trace context).
    #[must_use]
    pub fn of_headers(headers: &HeaderMap) -> Self {
        if !are_on() {
            return Self::default();
        }
        let extracted_context =
            global::get_text_map_propagator(|it| it.extract_with_context(&Context::new(), &HeaderExtractor(headers)));
        Self(Some(extracted_context).filter(Context::has_active_span))
    }

    /// Writes the context of this span into a request's headers.
    pub fn name_in(&self, headers: &mut HeaderMap) {
        if let Some(context) = &self.0 {
            global::get_text_map_propagator(|it| it.inject_context(context, &mut HeaderInjector(headers)));
        }
    }

    /// Returns whether this span is sampled, so that its children are recorded.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        is_sampled(self.0.as_ref())
    }

    /// Runs the future in the context of this span.
    pub fn carry<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        match &self.0 {
            Some(context) => Either::Left(future.with_context(context.clone())),
            None => Either::Right(future),
        }
    }

    /// Makes this span the thread's active span until the returned guard is dropped.
    #[must_use]
    pub fn enter(&self) -> Option<ContextGuard> {
        self.0.clone().map(Context::attach)
    }

    fn span_context(&self) -> Option<SpanContext> {
        self.0.as_ref().map(|context| context.span().span_context().clone())
    }
}

/// The gRPC method or HTTP route of a traced request. The fields follow OpenTelemetry's semantic conventions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// A gRPC method: `package.Service/Method`.
    Grpc(&'static str),
    /// An HTTP request.
    Http {
        /// The HTTP method, such as `GET` or `POST`.
        method: &'static str,
        /// The route that matched the request's path.
        route: &'static str,
        /// The URL scheme: `https` over TLS, and otherwise `http`.
        scheme: &'static str,
    },
}

/// The tracing information of an incoming request: the caller's trace context, and the gRPC method or HTTP route. Both
/// are empty by default.
#[derive(Debug, Clone, Default)]
pub struct Arrival {
    /// The caller's span.
    pub parent: Parent,
    /// The request's gRPC method or HTTP route, if known.
    pub call: Option<Call>,
}

impl Arrival {
    /// Creates the tracing information of an incoming request, reading the trace context from its headers.
    #[must_use]
    pub fn with_headers(headers: &HeaderMap, call: Call) -> Self {
        Self { parent: Parent::of_headers(headers), call: Some(call) }
    }
}

/// An OpenTelemetry span that ends when dropped. It records nothing if tracing is disabled.
#[derive(Debug, Default)]
pub struct Span(Option<Context>);

impl Span {
    /// Starts the first span of a request in this process, at the time `started_at`. Without a parent, the span starts
    /// a new trace, and the sampler's decision applies to the whole trace.
    #[must_use]
    pub fn entry(name: &'static str, kind: SpanKind, parent: &Parent, started_at: Instant) -> Self {
        if !are_on() {
            return Self::default();
        }
        Self::begin(name, kind, parent, instant_to_system_time(started_at))
    }

    /// Starts a child span now. The span is empty if the parent is not sampled.
    #[must_use]
    pub fn child(name: &'static str, kind: SpanKind, parent: &Parent) -> Self {
        if !parent.is_sampled() {
            return Self::default();
        }
        Self::begin(name, kind, parent, SystemTime::now())
    }

    /// Records a child span that has already finished.
    pub fn past(&self, name: &'static str, started_at: Instant, ended_at: Instant) {
        if self.is_sampled() {
            Self::begin(name, SpanKind::Internal, &self.parent(), instant_to_system_time(started_at)).end_at(ended_at);
        }
    }

    /// Records a child span that finishes now. Reads the clock only if this span is sampled.
    pub fn past_until_now(&self, name: &'static str, started_at: Instant) {
        if self.is_sampled() {
            drop(Self::begin(name, SpanKind::Internal, &self.parent(), instant_to_system_time(started_at)));
        }
    }

    fn begin(name: &'static str, kind: SpanKind, parent: &Parent, started_at: SystemTime) -> Self {
        let parent = parent.0.clone().unwrap_or_default();
        let builder = SpanBuilder::from_name(name).with_kind(kind).with_start_time(started_at);
        let span = global::tracer(INSTRUMENTATION_SCOPE).build_with_context(builder, &parent);
        Self(Some(parent.with_span(span)))
    }

    /// Whether the span is recorded.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        is_sampled(self.0.as_ref())
    }

    /// The context in which to start children of this span.
    #[must_use]
    pub fn parent(&self) -> Parent {
        Parent(self.0.clone())
    }

    /// Sets a span attribute. The `value` closure is not called for a no-op span, such as when tracing is disabled.
    pub fn set<V: Into<Value>>(&self, key: &'static str, value: impl FnOnce() -> V) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(key, value()));
        }
    }

    /// Sets the span attributes that describe the request's gRPC method or HTTP route.
    pub fn name_call(&self, call: Call) {
        match call {
            Call::Grpc(method) => {
                self.set("rpc.system.name", || "grpc");
                self.set("rpc.method", || method);
            }
            Call::Http { method, route, scheme } => {
                self.set("http.request.method", || method);
                self.set("http.route", || route);
                self.set("url.path", || route);
                self.set("url.scheme", || scheme);
            }
        }
    }

    /// Sets the span attributes `server.address` and `server.port` from an address of the form `host:port`.
    pub fn name_server(&self, address: &str) {
        let host_and_port = || address.rsplit_once(':').unwrap_or((address, ""));
        self.set("server.address", || host_and_port().0.to_owned());
        self.set("server.port", || host_and_port().1.parse::<i64>().unwrap_or_default());
    }

    /// Marks the span as failed. `error_type` becomes the attribute `error.type`, so it must be one of a few fixed
    /// names.
    pub fn fail(&self, error_type: &'static str) {
        if let Some(context) = &self.0 {
            let span = context.span();
            span.set_attribute(KeyValue::new("error.type", error_type));
            span.set_status(Status::error(error_type));
        }
    }

    /// Adds a link from this span to `other`, which may belong to a different trace.
    pub fn link(&self, other: &Parent) {
        if let (Some(context), Some(other)) = (&self.0, other.span_context()) {
            context.span().add_link(other, Vec::new());
        }
    }

    /// Ends the span at a time in the past.
    pub fn end_at(self, ended_at: Instant) {
        if let Some(context) = &self.0 {
            context.span().end_with_timestamp(instant_to_system_time(ended_at));
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(context) = &self.0 {
            context.span().end();
        }
    }
}

fn is_sampled(context: Option<&Context>) -> bool {
    context.is_some_and(|context| context.span().span_context().is_sampled())
}

/// Converts a past `Instant` to wall-clock time.
fn instant_to_system_time(instant: Instant) -> SystemTime {
    let ago: Duration = instant.elapsed();
    let now = SystemTime::now();
    now.checked_sub(ago).unwrap_or(now)
}

struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

struct HeaderInjector<'a>(&'a mut HeaderMap);

impl Injector for HeaderInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        // Ignore conversion errors, because a propagator produces only valid header names and values.
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(key), HeaderValue::try_from(value)) {
            self.0.insert(name, value);
        }
    }
}
