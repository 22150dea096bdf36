//! HTTP handlers for the ledger's settings and for the changes that its governors sign.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use json::governance::{GovernanceView, SignedChangesView, SubmittedChangeView};
use proto::{Problem, convert};
use rest::{QueryParameters, parse_json_body};
use seams::saturating;
use serde::Deserialize;
use service::connections::Caller;
use utoipa::{IntoParams, ToSchema};

use super::body::receive_and_parse;
use super::query::{ConsistencyLevelQuery, ConsistencyText, parse_consistency};
use super::{JsonResult, json_response};
use crate::api::governance::Submitter;
use crate::api::{Api, RateLimitKey};

/// Get the ledger's settings: governors, voters, validators, provers and retention
#[utoipa::path(get, path = "/v1/governance", tag = "governance", params(ConsistencyLevelQuery),
    responses((status = 200, description = "The settings", body = GovernanceView)))]
pub(super) async fn governance(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    json_response(GovernanceView::from(
        &api.governance_status_and_changes(None, parse_consistency(query.consistency)?).await?.0,
    ))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct GovernanceChangesQuery {
    /// The first change to return, numbered from 1.
    #[serde(default)]
    from: u64,
    consistency: Option<ConsistencyText>,
}

/// List the signed changes that have taken effect, in order
#[utoipa::path(get, path = "/v1/governance/changes", tag = "governance", params(GovernanceChangesQuery),
    responses((status = 200, description = "A page of changes", body = SignedChangesView)))]
pub(super) async fn signed_changes(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<GovernanceChangesQuery>,
) -> JsonResult {
    let first = query.from.max(1);
    let (status, changes) =
        api.governance_status_and_changes(Some(first), parse_consistency(query.consistency)?).await?;
    let next = first.saturating_add(saturating::to_u64(changes.len()));
    let changes = changes.iter().map(Into::into).collect();
    json_response(SignedChangesView { first, changes, next: (next <= status.changes).then_some(next) })
}

/// A configuration change that the required number of governors have signed.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ChangeSubmission)]
#[serde(deny_unknown_fields)]
struct ChangeBody {
    /// The change's canonical bytes in hexadecimal, from `change.canonical` in `seriatim admin show-change --json`.
    change: String,
}

/// Submit a change that the governors have signed
///
/// Resubmitting a change is always safe. The first governors are appointed with `seriatim admin submit` instead.
#[utoipa::path(post, path = "/v1/governance/changes", tag = "governance", request_body = ChangeBody,
    responses((status = 200, description = "The change has taken effect", body = SubmittedChangeView)))]
pub(super) async fn submit_change(State(api): State<Api>, caller: Option<Extension<Caller>>, body: Body) -> JsonResult {
    let client = caller.as_deref().map(RateLimitKey::from_caller);
    let parse = |body: bytes::Bytes| {
        let ChangeBody { change } = parse_json_body(&body)?;
        let bytes = hex::decode(change.split_whitespace().collect::<String>())
            .map_err(|_no_digits| Problem::bad_request("change", "is not hexadecimal"))?;
        Ok(convert::decode_canonical("change", &bytes)?)
    };
    let signed = receive_and_parse(&api, client.as_ref(), body, parse).await?;
    json_response(SubmittedChangeView { done: api.submit_signed_change(&signed, Submitter::AnyClient).await? })
}
