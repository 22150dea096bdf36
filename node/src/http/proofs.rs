//! HTTP handlers for proof status, batch evidence and attestations.

use std::convert::Infallible;

use axum::extract::State;
use axum::response::sse::{Event, KeepAlive, Sse};
use borsh::BorshDeserialize;
use bytes::Bytes;
use checker::Attestation;
use futures::{Stream, StreamExt};
use json::proofs::{AttestationView, AttestationsView, BatchAttestationsView, EvidenceView, ProofStatusView};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, PathParameter, QueryParameters};
use serde::Deserialize;
use tokio_stream::wrappers::ReceiverStream;
use utoipa::IntoParams;

use super::query::{ConsistencyLevelQuery, ConsistencyText, parse_consistency};
use super::{JsonResult, json_response};
use crate::api::{Api, ReaderIdentity};

/// Get the ledger's proof progress
#[utoipa::path(get, path = "/v1/proofs", tag = "proofs", params(ConsistencyLevelQuery),
    responses((status = 200, description = "The status", body = ProofStatusView)))]
pub(super) async fn proof_status(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let status = api.proof_status(parse_consistency(query.consistency)?).await?;
    json_response(ProofStatusView::new(&status, &api.replica()?.state().coverage()))
}

fn parse_number(field: &'static str, text: &str) -> Result<u64, Problem> {
    text.parse().map_err(|_invalid| Problem::bad_request(field, "is not a number"))
}

/// Get a batch record as canonical bytes
#[utoipa::path(get, path = "/v1/evidence/{batch}", tag = "proofs", params(("batch" = u64, Path)),
    responses((status = 200, description = "The evidence", body = EvidenceView)))]
pub(super) async fn evidence(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(batch): PathParameter,
) -> JsonResult {
    let batch = parse_number("batch", &batch)?;
    json_response(EvidenceView { batch, canonical: hex::encode(api.batch_evidence(&reader, batch).await?) })
}

/// Get the attestations for a batch
#[utoipa::path(get, path = "/v1/attestations/{batch}", tag = "proofs", params(("batch" = u64, Path), ConsistencyLevelQuery),
    responses((status = 200, description = "The attestations", body = BatchAttestationsView)))]
pub(super) async fn attestations_of(
    State(api): State<Api>,
    PathParameter(batch): PathParameter,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let found = api.batch_attestations(parse_number("batch", &batch)?, parse_consistency(query.consistency)?).await?;
    let views = found.iter().map(|(number, attestation)| AttestationView::new(*number, attestation));
    json_response(BatchAttestationsView { attestations: views.collect() })
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct AttestationsQuery {
    #[serde(default)]
    from: u64,
    #[serde(default)]
    limit: u32,
    consistency: Option<ConsistencyText>,
}

/// List attestations in log order
#[utoipa::path(get, path = "/v1/attestations", tag = "proofs", params(AttestationsQuery),
    responses((status = 200, description = "A page of attestations", body = AttestationsView)))]
pub(super) async fn attestations(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<AttestationsQuery>,
) -> JsonResult {
    let level = parse_consistency(query.consistency)?;
    let (found, next) = api.attestations(query.from, query.limit, level).await?;
    json_response(AttestationsView {
        attestations: found.into_iter().map(attestation_view).collect::<Result<_, _>>()?,
        next,
    })
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchAttestationsQuery {
    /// The number of the first attestation to return; 0 for the next new attestation.
    #[serde(default)]
    from: u64,
}

/// Stream new attestations as server-sent events
#[utoipa::path(get, path = "/v1/attestations/watch", tag = "streams", params(WatchAttestationsQuery),
    responses((status = 200, description = "A stream of `attestation` events", content_type = "text/event-stream", body = AttestationView)))]
pub(super) async fn watch_attestations(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<WatchAttestationsQuery>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, HttpFailure> {
    let attestations = ReceiverStream::new(api.watch_attestations(query.from)?);
    Ok(Sse::new(attestations.map(|found| Ok(attestation_event(found)))).keep_alive(KeepAlive::default()))
}

fn attestation_event(found: Result<(u64, Bytes), Problem>) -> Event {
    let encoded = found.and_then(|numbered| Ok((numbered.0, json::to_value(attestation_view(numbered)?))));
    match encoded {
        Ok((number, view)) => Event::default().id(number.to_string()).event("attestation").data(view.to_string()),
        Err(problem) => Event::default().event("problem").data(json::problem(&problem).to_string()),
    }
}

fn attestation_view((number, bytes): (u64, Bytes)) -> Result<AttestationView, Problem> {
    let attestation = Attestation::try_from_slice(&bytes)
        .map_err(|fault| Problem::new(ProblemKind::StorageFailed, format!("attestation {number}: {fault}")))?;
    Ok(AttestationView::new(number, &attestation))
}
