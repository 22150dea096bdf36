//! HTTP handlers for signing policies and their change history.

use axum::extract::State;
use json::policies::{PolicyChangesView, PolicyStatusView};
use rest::{PathParameter, QueryParameters, parse_field};
use serde::Deserialize;
use utoipa::IntoParams;

use super::query::{ConsistencyLevelQuery, ConsistencyText, parse_consistency};
use super::{JsonResult, json_response};
use crate::api::Api;

/// Get a party's signing policy and any pending recovery
///
/// `policy` is absent if the party still signs with its founding key. Policies are public, also on a private ledger.
#[utoipa::path(get, path = "/v1/policies/{party}", tag = "ledger", params(("party" = String, Path), ConsistencyLevelQuery),
    responses((status = 200, description = "The party's policy status", body = PolicyStatusView)))]
pub(super) async fn policy(
    State(api): State<Api>,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let party = parse_field("party", &party)?;
    let (mut states, head, clock) = api.policies(vec![party], parse_consistency(query.consistency)?).await?;
    json_response(PolicyStatusView::new(&party, states.pop().flatten().as_deref(), &head, clock.elapsed_ms))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct PolicyChangesQuery {
    /// The `next` revision from the previous page.
    #[serde(default)]
    after: u64,
    consistency: Option<ConsistencyText>,
}

/// List a party's policy changes, oldest first
#[utoipa::path(get, path = "/v1/policies/{party}/changes", tag = "ledger",
    params(("party" = String, Path), PolicyChangesQuery),
    responses((status = 200, description = "A page of changes", body = PolicyChangesView)))]
pub(super) async fn policy_changes(
    State(api): State<Api>,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<PolicyChangesQuery>,
) -> JsonResult {
    let (party, consistency) = (parse_field("party", &party)?, parse_consistency(query.consistency)?);
    let (records, has_more) = api.policy_changes(party, query.after, consistency).await?;
    json_response(PolicyChangesView::new(&records, has_more))
}
