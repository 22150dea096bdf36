//! Records a bundle's spans in the traces of its submissions.
//!
//! ```text
//! submit (client) ─► submission ─┬─ admission, queueing
//!                                ├─ bundle ─┬─ validation ─► validate (each validator asked)
//!                                │          ├─ ordering ─► forward ─► commit (the leader)
//!                                │          ├─ apply
//!                                │          └─ attestation
//!                                └─ response
//! ```
//! A bundle carries many submissions, but a span has one parent. The bundle's span is therefore a child of the first
//! sampled submission, and is linked in both directions with every sampled submission, so that every trace leads to the
//! bundle. Log entries carry no trace context, because it would have to be replicated, stored and hashed permanently.
//! The gateway that admitted the submissions observes and records their bundle's certification, application and
//! attestation.

use std::sync::Arc;
use std::time::Duration;

use proto::convert::Decision;
use seams::saturating;
use seams::traces::{Span, SpanKind};
use tokio::time::{Instant, timeout};

use super::{Gateway, PendingSubmission};

/// How long a trace stays open for its batch's attestation.
const ATTESTATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the trace span for a newly built bundle, and links it to the spans of the bundle's sampled submissions.
pub(super) fn start_bundle_span(submissions: &[PendingSubmission]) -> Span {
    if !seams::traces::are_on() {
        return Span::default();
    }
    let mut sampled_submissions = submissions.iter().filter(|pending| pending.span.is_sampled()).peekable();
    let Some(first) = sampled_submissions.peek().map(|pending| pending.span.parent()) else { return Span::default() };
    let (bundle, closed) = (Span::child("bundle", SpanKind::Internal, &first), Instant::now());
    for pending in sampled_submissions {
        bundle.link(&pending.span.parent());
        pending.span.link(&bundle.parent());
        pending.span.past("queueing", pending.admitted_at, closed);
    }
    bundle.set("seriatim.submissions", || saturating::to_i64(submissions.len()));
    bundle
}

/// Records when enough provers have attested a batch, if its trace is sampled.
pub(super) fn trace_attestation(gateway: &Gateway, bundle: &Span, batch: u64) {
    if !bundle.is_sampled() || gateway.0.dependencies.state.proof_progress().required_prover_count == 0 {
        return;
    }
    let Ok(permit) = Arc::clone(&gateway.0.attestation_trace_permits).try_acquire_owned() else { return };
    let span = Span::child("attestation", SpanKind::Internal, &bundle.parent());
    let gateway = gateway.clone();
    drop(seams::tasks::spawn(async move {
        span.set("seriatim.batch", || saturating::to_i64(batch));
        let is_attested = timeout(ATTESTATION_TIMEOUT, wait_until_attested(&gateway, batch)).await == Ok(true);
        span.set("seriatim.attested", || is_attested);
        drop(permit);
    }));
}

/// Returns true once the batch is attested, false if the node stops.
async fn wait_until_attested(gateway: &Gateway, batch: u64) -> bool {
    let mut attestations = gateway.0.dependencies.attestation_count.clone();
    while gateway.0.dependencies.state.proof_progress().attested_through_batch < batch {
        if attestations.changed().await.is_err() {
            return false;
        }
    }
    true
}

/// Summarises a submission's outcome: `unknown` if any transaction is unknown, `committed` if all committed, and
/// otherwise `rejected`.
pub(super) fn outcome_label(decisions: &[Decision]) -> &'static str {
    let is_unknown = |decision: &Decision| matches!(decision, Decision::Unknown(_));
    let is_committed =
        |decision: &Decision| matches!(decision, Decision::Sequenced { record, .. } if record.outcome.is_committed());
    if decisions.iter().any(is_unknown) {
        "unknown"
    } else if decisions.iter().all(is_committed) {
        "committed"
    } else {
        "rejected"
    }
}
