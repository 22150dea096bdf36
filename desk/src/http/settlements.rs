//! Handlers that get and list settlements, and return their receipts and proofs.

use axum::Json;
use axum::extract::State;
use desk_engine::{
    AmountFilter, GapView, JournalCursor, ReadPage, ReadRequest, ReferenceSubstring, SettlementFilter,
    SettlementProofs, SettlementRecord, SettlementStatus, SettlementView, Visibility,
};
use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind};
use rest::{PathParameter, QueryParameters, parse_field, parse_time};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::guard::MaySee;
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::period::restrict_to_period;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct SettlementsQuery {
    /// Filter by a party that pays or receives.
    party: Option<String>,
    /// Filter by asset.
    asset: Option<String>,
    /// Filter by the reference of any party.
    reference: Option<String>,
    /// Filter by a case-insensitive substring of a reference.
    reference_contains: Option<String>,
    /// Filter by the amount of a leg, such as `1000.50 USD`. A bare number applies to `asset` if that is given, and
    /// otherwise to any asset.
    amount: Option<String>,
    #[param(inline)]
    status: Option<SettlementStatus>,
    /// Only settlements whose last event was at this time or later, such as `2026-12-24` or
    /// `2026-12-24T21:00:00+04:00`. The default time zone is UTC.
    since: Option<String>,
    /// Only settlements whose last event was before this time.
    until: Option<String>,
    /// Only settlements whose last event was at or after this time or date. The default time zone is the desk's.
    from: Option<String>,
    /// Only settlements whose last event was before this time, or on or before this date. The default time zone is the
    /// desk's.
    to: Option<String>,
    /// Sort newest first. In this order, a settlement that changes during pagination may be missed.
    #[serde(default)]
    newest_first: bool,
    /// The `next` value from the previous page, or a cursor (`position`).
    after: Option<String>,
    /// Continue after the cursor even if the desk is missing later events, instead of returning error 308.
    #[serde(default)]
    skip_gaps: bool,
    /// The page size. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// A page of settlements.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Settlements)]
pub(super) struct SettlementPage {
    settlements: Vec<SettlementView>,
    /// The `after` value for the next page, or null on the last page. A short or empty page is not necessarily the
    /// last.
    next: Option<String>,
    /// The ranges of batches that are missing from the desk's journal, and whose settlements may therefore be missing
    /// from this page or later pages. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gaps: Vec<GapView>,
    /// Contains a warning if the ledger is not responding, in which case the page may be out of date.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// List the settlements of the desk's parties
///
/// Settlements are sorted by their last event. The list includes settlements initiated by other parties.
#[utoipa::path(get, path = "/v1/settlements", tag = "settlements", params(SettlementsQuery),
    responses((status = 200, description = "A page of settlements", body = SettlementPage)))]
pub(super) async fn list_settlements(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(query): QueryParameters<SettlementsQuery>,
) -> JsonResult<SettlementPage> {
    let base_filter = desk.engine.settlement_lookup().parse_filter(
        &principal.token.visibility(),
        query.party,
        query.asset,
        query.reference,
    )?;
    let amount = |text: String| AmountFilter::parse(desk.engine.names(), "amount", &text, base_filter.asset);
    let part = |text: String| ReferenceSubstring::parse("reference_contains", &text);
    let filter = SettlementFilter {
        status: query.status,
        start_time: query.since.map(|text| parse_time("since", &text)).transpose()?,
        end_time: query.until.map(|text| parse_time("until", &text)).transpose()?,
        reference_substring: query.reference_contains.map(part).transpose()?,
        amount: query.amount.map(amount).transpose()?,
        ..base_filter
    };
    let filter = restrict_to_period(&desk, filter, query.from.as_deref(), query.to.as_deref())?;
    let (party, limit) = (filter.party, query.limit.unwrap_or(PAGE_SIZE_DEFAULT));
    if !(1..=PAGE_SIZE_MAX).contains(&limit) {
        return Err(Problem::bad_request("limit", format!("must be a number from 1 to {PAGE_SIZE_MAX}")).into());
    }
    let after = query.after.filter(|after| !after.is_empty()).map(|after| parse_field("after", &after)).transpose()?;
    let request = ReadRequest { filter, after_cursor: after, skip_gaps: query.skip_gaps };
    let ReadPage { records, next_cursor: next, gaps, warning } =
        desk.engine.event_reader().read_page(request, query.newest_first, limit).await?;
    let next = next.map(|next| next.to_string());
    Ok(Json(SettlementPage {
        settlements: desk.engine.presenter().views(&records, party).await?,
        next,
        gaps,
        warnings: warning.into_iter().collect(),
    }))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ReferenceOwnerQuery {
    /// The party that owns the reference. By default, all parties whose keys the desk holds are searched.
    party: Option<String>,
}

/// Get a settlement by reference
#[utoipa::path(get, path = "/v1/settlements/{reference}", tag = "settlements", params(("reference" = String, Path), ReferenceOwnerQuery),
    responses((status = 200, description = "The settlement's current state", body = SettlementView)))]
pub(super) async fn get_settlement(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(reference): PathParameter,
    QueryParameters(query): QueryParameters<ReferenceOwnerQuery>,
) -> JsonResult<SettlementView> {
    let found = desk
        .engine
        .settlement_lookup()
        .find_by_reference(&principal.token.visibility(), &reference, query.party)
        .await?;
    Ok(Json(desk.engine.presenter().view_of_lookup_result(&principal.token.visibility(), &found).await?))
}

/// The receipt for a settlement's last event. Pass it unchanged to `seriatim verify receipt` to verify it offline.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Receipt)]
pub(super) struct SettlementReceipt {
    settlement: SettlementView,
    /// The outcome, its log position and the signed head, in hexadecimal.
    canonical: String,
    /// The transaction, with its references, in hexadecimal.
    transaction_canonical: String,
    /// The settlement's earlier transactions, which contain its other references, in hexadecimal.
    earlier_transactions: Vec<String>,
    /// The descriptions (name and decimals) of the settlement's assets, signed by the nodes, in hexadecimal.
    descriptions: String,
    /// The signing policies that authorised the transactions, signed by the nodes, in hexadecimal. Absent if no signer
    /// had a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    policies: Option<String>,
}

/// Get a settlement's receipt
#[utoipa::path(get, path = "/v1/settlements/{reference}/receipt", tag = "settlements",
    params(("reference" = String, Path), ReferenceOwnerQuery),
    responses((status = 200, description = "The receipt", body = SettlementReceipt)))]
pub(super) async fn get_receipt(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(reference): PathParameter,
    QueryParameters(query): QueryParameters<ReferenceOwnerQuery>,
) -> JsonResult<SettlementReceipt> {
    let found = desk
        .engine
        .settlement_lookup()
        .find_and_prefetch_receipt(&principal.token.visibility(), &reference, query.party)
        .await?;
    let (proofs, events) = (desk.engine.proof_archiver(), settlement_events_up_to(&desk, &found.record).await?);
    let (receipts, descriptions) =
        tokio::join!(proofs.proofs_without_attestations(&events), proofs.asset_descriptions(&found.record));
    let SettlementProofs { transaction_proofs: mut earlier, policy_statements: statements, .. } = receipts?;
    let last_proof = earlier.pop().expect("the proof of the last event is there");
    // Refresh the cached asset descriptions, so that amounts are formatted with the same decimals that the receipt
    // proves.
    for signed in &descriptions {
        desk.engine.assets().refresh_description(&signed.first.description.asset).await?;
    }
    Ok(Json(SettlementReceipt {
        settlement: desk.engine.presenter().view_for_receipt(&found).await?,
        canonical: hex::encode(canonical_bytes(&last_proof.receipt)),
        transaction_canonical: hex::encode(last_proof.transaction),
        earlier_transactions: earlier.iter().map(|proof| hex::encode(&proof.transaction)).collect(),
        descriptions: hex::encode(canonical_bytes(&descriptions)),
        policies: (!statements.is_empty()).then(|| hex::encode(canonical_bytes(&statements))),
    }))
}

/// A settlement's proof, as defined in docs/reference/encoding.md. Pass it unchanged to `seriatim verify proof` to
/// verify it offline.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Proof)]
pub(super) struct ProofView {
    check_with: String,
    version: u8,
    /// Identifies the proved settlement: a trade's terms id, or the id of a payment's reference.
    subject: String,
    /// The settlement's transactions with their receipts and attestations, in hexadecimal.
    canonical: String,
    /// The descriptions (name and decimals) of the settlement's assets, signed by the nodes, in hexadecimal.
    descriptions: String,
    /// The signing policies that authorised the transactions, signed by the nodes, in hexadecimal. Present in version
    /// 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    policies: Option<String>,
}

/// Get a settlement's proof
#[utoipa::path(get, path = "/v1/settlements/{reference}/proof", tag = "settlements",
    params(("reference" = String, Path), ReferenceOwnerQuery),
    responses((status = 200, description = "The proof, with the attestations that exist so far", body = ProofView)))]
pub(super) async fn get_proof(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(reference): PathParameter,
    QueryParameters(query): QueryParameters<ReferenceOwnerQuery>,
) -> JsonResult<ProofView> {
    let found = desk
        .engine
        .settlement_lookup()
        .find_and_prefetch_receipt(&principal.token.visibility(), &reference, query.party)
        .await?;
    let file = desk.engine.proof_archiver().proof_file(&settlement_events_up_to(&desk, &found.record).await?).await?;
    Ok(Json(serde_json::from_str(&file.to_json()).expect("a file with a subject has these members")))
}

/// Returns a settlement's events up to and including `last`, oldest first. Returns only `last` if the settlement is not
/// in this desk's journal, for example because its parties belong to other desks.
async fn settlement_events_up_to(desk: &Desk, last: &SettlementRecord) -> Result<Vec<SettlementRecord>, Problem> {
    let mut events =
        match desk.engine.event_reader().settlement_history(&Visibility::ALL, JournalCursor::from_record(last)).await {
            Err(absent) if absent.kind == ProblemKind::NotFound => Vec::new(),
            events => events?,
        };
    events.retain(|event| event.journal_position < last.journal_position);
    events.push(last.clone());
    Ok(events)
}
