//! Tests of spans with tracing disabled and enabled.
#![expect(clippy::unwrap_used, reason = "tests")]

mod traces_off;
mod traces_on;

/// Checks spans first with tracing disabled and then with tracing enabled. Both checks run in one test, because a
/// process cannot disable tracing after enabling it.
#[test]
fn spans_cost_nothing_until_traces_are_on_and_then_join_the_callers_trace() {
    traces_off::spans_allocate_nothing_while_traces_are_off();
    traces_on::spans_join_the_callers_trace_if_it_is_sampled();
}
