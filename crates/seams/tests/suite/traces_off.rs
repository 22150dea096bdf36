//! Tests that spans allocate no memory while tracing is disabled.

use allocation_counter::measure;
use futures::FutureExt;
use http::{HeaderMap, HeaderValue};
use seams::traces::{Parent, Span, SpanKind, are_on};
use tokio::time::Instant;

/// Makes every tracing call that a transaction causes on its way through a cluster.
fn trace_transaction(incoming: &HeaderMap, outgoing: &mut HeaderMap, started_at: Instant) {
    let submission = Span::entry("submission", SpanKind::Server, &Parent::of_headers(incoming), started_at);
    submission.set("seriatim.node", || -> String { unreachable!("attributes are not evaluated while tracing is off") });
    submission.past_until_now("admission", started_at);
    let bundle = Span::child("bundle", SpanKind::Internal, &submission.parent());
    bundle.link(&submission.parent());
    bundle.past("queueing", started_at, started_at);
    bundle.parent().name_in(outgoing);
    let _guard = bundle.parent().enter();
    assert!(!bundle.is_sampled() && !Parent::current().is_sampled());
    assert_eq!(bundle.parent().carry(async { 7 }).now_or_never(), Some(7));
    bundle.fail("timeout");
    bundle.end_at(started_at);
}

pub(crate) fn spans_allocate_nothing_while_traces_are_off() {
    let (mut incoming, mut outgoing, started_at) = (HeaderMap::new(), HeaderMap::new(), Instant::now());
    let sampled = HeaderValue::from_static("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    incoming.insert("traceparent", sampled);
    let spans = measure(|| trace_transaction(&incoming, &mut outgoing, started_at));
    assert_eq!((spans.count_total, spans.bytes_total), (0, 0));
    assert!(outgoing.is_empty() && !are_on());
    let control = measure(|| drop(std::hint::black_box("a string".to_owned())));
    assert_eq!(control.count_total, 1, "allocations are counted");
}
