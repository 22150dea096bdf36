//! HTTP handlers that read the ledger and the node's status.

use axum::extract::State;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use json::members::{ClusterView, NodeStatusView};
use json::outcomes::{ConsistencyView, LogSizeView, SignedHeadView, TransactionView};
use json::outputs::{AssetDescriptionView, EventView, HoldingsView, ProposalsView, TermsStatusView};
use json::receipts::ReceiptView;
use ledger::description::assets_of;
use ledger::policy::{Authorization, SignedPolicyStatement};
use ledger::transaction::ReceivedTransaction;
use ledger::{AssetType, Party, Sequence};
use proto::Problem;
use proto::convert::{Consistency, Proposal, TermsStatus};
use rest::{PathParameter, QueryParameters, parse_field};
use serde::Deserialize;
use utoipa::IntoParams;

use super::query::{ConsistencyLevelQuery, ConsistencyText, parse_consistency};
use super::{JsonResult, json_response};
use crate::api::{Api, ReaderIdentity};

/// The maximum number of asset descriptions in a receipt. Each description may need a call to every peer.
const RECEIPT_ASSET_DESCRIPTIONS_MAX: usize = 64;
/// The maximum number of signing policies for which node signatures are collected concurrently for one receipt.
const CONCURRENT_POLICY_STATEMENTS_MAX: usize = 16;

/// Get this node's role, progress and disk usage
#[utoipa::path(get, path = "/v1/status", tag = "cluster",
    responses((status = 200, description = "The status", body = NodeStatusView)))]
pub(super) async fn status(State(api): State<Api>) -> JsonResult {
    json_response(NodeStatusView::from(&api.node_status().await?))
}

/// Get the ledger's name, limits, members and log time
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster",
    responses((status = 200, description = "The cluster", body = ClusterView)))]
pub(super) async fn cluster(State(api): State<Api>) -> JsonResult {
    json_response(ClusterView::from(&api.cluster_info()?))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct TransactionQuery {
    consistency: Option<ConsistencyText>,
    /// Whether to include the transaction's canonical bytes.
    #[serde(default)]
    body: bool,
}

/// Get a transaction's log position and outcome
///
/// Returns 404 if the transaction is not in the log.
#[utoipa::path(get, path = "/v1/transactions/{id}", tag = "ledger",
    params(("id" = String, Path, pattern = "^[0-9a-fA-F]{64}$"), TransactionQuery),
    responses((status = 200, description = "The transaction's outcome", body = TransactionView)))]
pub(super) async fn transaction(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(id): PathParameter,
    QueryParameters(query): QueryParameters<TransactionQuery>,
) -> JsonResult {
    let transaction = parse_field("id", &id)?;
    let status = api.transaction(&reader, transaction, parse_consistency(query.consistency)?, query.body).await?;
    if status.sequenced.is_none() {
        return Err(api.transaction_not_found(&transaction).into());
    }
    json_response(TransactionView::from(&status))
}

/// Get a receipt that proves a transaction's outcome
#[utoipa::path(get, path = "/v1/receipts/{id}", tag = "ledger", params(("id" = String, Path, pattern = "^[0-9a-fA-F]{64}$")),
    responses((status = 200, description = "The receipt", body = ReceiptView)))]
pub(super) async fn receipt(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(id): PathParameter,
) -> JsonResult {
    let id = parse_field("id", &id)?;
    let receipt = api.receipt(&reader, id).await?;
    let status = api.transaction(&reader, id, Consistency::Local, true).await?;
    let received = status.body.as_deref().and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
    let policies = policy_statements(&api, received.as_ref(), receipt.record.sequence).await?;
    let assets = received.map(|received| assets_of(&received.transaction().body)).unwrap_or_default();
    let requests = assets
        .into_iter()
        .take(RECEIPT_ASSET_DESCRIPTIONS_MAX)
        .map(|it| api.signed_asset_description(it, Consistency::Local));
    let descriptions: Vec<_> = try_join_all(requests).await?.into_iter().flatten().collect();
    let view = ReceiptView::from(&receipt).with_transaction(&receipt, status.body.as_deref());
    json_response(view.with_asset_descriptions(&descriptions).with_policies(&policies))
}

/// Collects a signed policy statement for each party that signed the transaction under a signing policy.
async fn policy_statements(
    api: &Api,
    received: Option<&ReceivedTransaction>,
    sequence: Sequence,
) -> Result<Vec<SignedPolicyStatement>, Problem> {
    let Some(received) = received else { return Ok(Vec::new()) };
    let parties: Vec<Party> = std::iter::zip(&received.transaction().body.signers, received.authorizations())
        .filter(|(_, authorization)| matches!(**authorization, Authorization::Policy { .. }))
        .map(|(party, _)| *party)
        .collect();
    let requests = stream::iter(parties).map(|party| api.policy_statement(party, sequence));
    let statements: Vec<_> = requests.buffered(CONCURRENT_POLICY_STATEMENTS_MAX).try_collect().await?;
    Ok(statements.into_iter().flatten().collect())
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct HoldingsQuery {
    /// The `next` cursor from the previous page.
    after: Option<String>,
    /// The page size; 0 for the maximum.
    #[serde(default)]
    limit: u32,
    consistency: Option<ConsistencyText>,
}

/// List a party's holdings
#[utoipa::path(get, path = "/v1/holdings/{party}", tag = "ledger", params(("party" = String, Path), HoldingsQuery),
    responses((status = 200, description = "A page of holdings", body = HoldingsView)))]
pub(super) async fn holdings(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<HoldingsQuery>,
) -> JsonResult {
    let after = hex::decode(query.after.unwrap_or_default())
        .map_err(|fault| Problem::bad_request("after", fault.to_string()))?;
    let consistency = parse_consistency(query.consistency)?;
    let page =
        api.holdings(&reader, parse_field("party", &party)?, Bytes::from(after), query.limit, consistency).await?;
    json_response(HoldingsView::from(&page))
}

/// List the open proposals that involve a party
#[utoipa::path(get, path = "/v1/proposals/{party}", tag = "ledger", params(("party" = String, Path), HoldingsQuery),
    responses((status = 200, description = "A page of proposals", body = ProposalsView)))]
pub(super) async fn proposals(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<HoldingsQuery>,
) -> JsonResult {
    let after = query.after.as_deref().filter(|after| !after.is_empty());
    let after = after.map(|after| parse_field("after", after)).transpose()?;
    let consistency = parse_consistency(query.consistency)?;
    let page = api.proposals(&reader, parse_field("party", &party)?, after, query.limit, consistency).await?;
    json_response(ProposalsView::new(&page, api.log_time()?))
}

/// Get the status of terms, with their legs if they are open or settled
#[utoipa::path(get, path = "/v1/terms/{id}", tag = "ledger",
    params(("id" = String, Path, pattern = "^[0-9a-fA-F]{64}$"), ConsistencyLevelQuery),
    responses((status = 200, description = "The status", body = TermsStatusView)))]
pub(super) async fn terms(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(id): PathParameter,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let terms_id = parse_field("id", &id)?;
    let found = api.proposal(&reader, terms_id, parse_consistency(query.consistency)?).await?;
    let now = api.log_time()?;
    if found.terms_status(now) == TermsStatus::Unknown {
        return Err(Problem::not_found("terms", id).into());
    }
    let proposal = match found.proposals.first() {
        Some(open) => Some(open.clone()),
        None if found.settled_by.is_some() => {
            api.settled_terms(&reader, terms_id).await?.map(|terms| Proposal { terms, allocations: Vec::new() })
        }
        None => None,
    };
    json_response(TermsStatusView::new(&terms_id, &found, proposal.as_ref(), now))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ReferenceQuery {
    /// The party's reference.
    reference: String,
    consistency: Option<ConsistencyText>,
}

/// Look up an event by a party's reference
#[utoipa::path(get, path = "/v1/references/{party}", tag = "ledger", params(("party" = String, Path), ReferenceQuery),
    responses((status = 200, description = "The event", body = EventView)))]
pub(super) async fn reference(
    State(api): State<Api>,
    reader: ReaderIdentity,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<ReferenceQuery>,
) -> JsonResult {
    let (party, reference) = (parse_field("party", &party)?, parse_field("reference", &query.reference)?);
    let status = api.reference_status(&reader, Some((party, reference)), parse_consistency(query.consistency)?).await?;
    let (event, _) = status.found.as_ref().ok_or_else(|| Api::reference_not_found(query.reference, &status))?;
    json_response(EventView::from(event))
}

/// Get the issuer's description of an asset
#[utoipa::path(get, path = "/v1/assets/{asset}", tag = "ledger",
    params(("asset" = String, Path, description = "SYMBOL@ISSUER"), ConsistencyLevelQuery),
    responses((status = 200, description = "The description", body = AssetDescriptionView)))]
pub(super) async fn asset(
    State(api): State<Api>,
    PathParameter(text): PathParameter,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let (symbol, issuer) =
        text.split_once('@').ok_or_else(|| Problem::bad_request("asset", "must be SYMBOL@ISSUER"))?;
    let asset = AssetType { symbol: parse_field("asset", symbol)?, issuer: parse_field("asset", issuer)? };
    let found = api.asset_status(asset, parse_consistency(query.consistency)?).await?;
    json_response(AssetDescriptionView::from_status(&found).ok_or_else(|| Problem::not_found("description of", text))?)
}

/// Get the latest head with its signatures
///
/// Without a consistency level, returns the latest head whose signing round is complete.
#[utoipa::path(get, path = "/v1/heads/latest", tag = "ledger", params(ConsistencyLevelQuery),
    responses((status = 200, description = "The head", body = SignedHeadView)))]
pub(super) async fn latest_head(
    State(api): State<Api>,
    QueryParameters(query): QueryParameters<ConsistencyLevelQuery>,
) -> JsonResult {
    let level = if query.consistency.is_none() { Consistency::Local } else { parse_consistency(query.consistency)? };
    json_response(SignedHeadView::from(&api.head(level).await?))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ConsistencyProofQuery {
    old: u64,
    new: u64,
}

/// Get a proof that the log of size `new` extends the log of size `old`
#[utoipa::path(get, path = "/v1/consistency", tag = "ledger", params(ConsistencyProofQuery),
    responses((status = 200, description = "The proof", body = ConsistencyView)))]
pub(super) async fn consistency_proof(
    State(api): State<Api>,
    QueryParameters(ConsistencyProofQuery { old, new }): QueryParameters<ConsistencyProofQuery>,
) -> JsonResult {
    if old > new {
        return Err(Problem::bad_request("old", "is larger than new").into());
    }
    let found = api.consistency_proof(Sequence::new(old), Sequence::new(new)).await?;
    json_response(ConsistencyView {
        old: LogSizeView { size: old, log_root: found.old_root.to_string() },
        new: LogSizeView { size: new, log_root: found.new_root.to_string() },
        proof: found.proof.iter().map(ToString::to_string).collect(),
    })
}
