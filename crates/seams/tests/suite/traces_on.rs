//! Tests that spans are recorded and propagated once tracing is enabled.

use std::sync::Arc;

use futures::FutureExt;
use http::{HeaderMap, HeaderValue};
use opentelemetry::global;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use seams::sync::Mutex;
use seams::traces::{Parent, Span, SpanKind};
use tokio::time::Instant;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const CALLER_SPAN_ID: &str = "b7ad6b7169203331";

/// An exporter that collects the spans that ended.
#[derive(Debug, Clone, Default)]
struct CollectingExporter(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for CollectingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().extend(batch);
        Ok(())
    }
}

impl CollectingExporter {
    fn find_span(&self, name: &str) -> SpanData {
        self.0.lock().iter().find(|span| span.name == name).unwrap().clone()
    }
}

/// Returns a caller's trace context. `sampled` is the flags field of `traceparent`: `01` for a sampled trace, and `00`
/// otherwise.
fn caller_context(sampled: &str) -> Parent {
    let context = format!("00-{TRACE_ID}-{CALLER_SPAN_ID}-{sampled}");
    let headers = HeaderMap::from_iter([("traceparent".parse().unwrap(), HeaderValue::try_from(context).unwrap())]);
    Parent::of_headers(&headers)
}

pub(crate) fn spans_join_the_callers_trace_if_it_is_sampled() {
    let exporter = CollectingExporter::default();
    global::set_text_map_propagator(TraceContextPropagator::new());
    global::set_tracer_provider(SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build());
    seams::traces::turn_on();
    let started_at = Instant::now();

    // If the caller's trace is not sampled, no span is recorded, and that decision is propagated to the next process.
    let submission = Span::entry("submission", SpanKind::Server, &caller_context("00"), started_at);
    let bundle = Span::child("bundle", SpanKind::Internal, &submission.parent());
    submission.past_until_now("admission", started_at);
    let mut outgoing = HeaderMap::new();
    submission.parent().name_in(&mut outgoing);
    assert!(!submission.is_sampled() && outgoing["traceparent"].to_str().unwrap().ends_with("-00"));
    drop((bundle, submission));
    assert!(exporter.0.lock().is_empty());

    let submission = Span::entry("submission", SpanKind::Server, &caller_context("01"), started_at);
    let bundle = Span::child("bundle", SpanKind::Internal, &submission.parent());
    bundle.link(&submission.parent());
    submission.past("admission", started_at, started_at);
    let mut outgoing = HeaderMap::new();
    let calling = async { Parent::current().name_in(&mut outgoing) };
    bundle.parent().carry(calling).now_or_never().unwrap();
    assert!(!Parent::current().is_sampled(), "the context went with the future");
    bundle.fail("timeout");
    drop(bundle);
    drop(submission);

    let (submission, bundle, admission) =
        (exporter.find_span("submission"), exporter.find_span("bundle"), exporter.find_span("admission"));
    assert_eq!(submission.span_context.trace_id().to_string(), TRACE_ID);
    assert_eq!(submission.parent_span_id.to_string(), CALLER_SPAN_ID);
    assert_eq!(admission.parent_span_id, submission.span_context.span_id());
    assert_eq!(bundle.parent_span_id, submission.span_context.span_id());
    assert_eq!(bundle.links.links[0].span_context, submission.span_context);
    assert_eq!(outgoing["traceparent"], format!("00-{TRACE_ID}-{}-01", bundle.span_context.span_id()));
    assert!(bundle.attributes.iter().any(|it| it.key.as_str() == "error.type" && it.value.as_str() == "timeout"));
}
