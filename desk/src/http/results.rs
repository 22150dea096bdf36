//! Handlers for failed instructions and the results of submitted files.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use desk_engine::{
    FailureFilter, FailurePage, FailureState, FailureView, FileFilter, FileInstructions, FileSummary, FileSummaryPage,
    LineResult, Visibility,
};
use ledger::LogTime;
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters, parse_field, parse_time};
use serde::{Deserialize, Serialize};
use trades::QueuedStatus;
use utoipa::{IntoParams, ToSchema};

use super::guard::{MaySee, MaySettle};
use super::{DeskState, JsonResult};
use crate::access_log::AccessEntry;
use crate::desk::Desk;
use crate::principal::Principal;
use crate::web_ui::safe_file_stem;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct FailuresQuery {
    /// Filter by state: `open` (the default), `resolved`, `dismissed` or `any`.
    state: Option<String>,
    /// Filter by a case-insensitive substring of a reference.
    reference: Option<String>,
    /// Filter by party or counterparty, including names that the desk does not know.
    party: Option<String>,
    /// Filter by the amount delivered or received, such as `1000.50` or `1000.50 USD`.
    amount: Option<String>,
    /// Filter by the asset delivered or received.
    asset: Option<String>,
    /// Filter by file id.
    file: Option<String>,
    /// Only failures at or after this time, such as `2026-12-24` or `2026-12-24T21:00:00+04:00`. The default time zone
    /// is UTC.
    since: Option<String>,
    /// Return only the failures from before this time.
    until: Option<String>,
    /// The `next` value from the previous page.
    after: Option<String>,
    /// The page size. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// List failures
///
/// Returns the instructions and file lines that failed in the last 30 days, newest first. A failure is `resolved` if
/// its reference has since settled.
#[utoipa::path(get, path = "/v1/failures", tag = "settlements", params(FailuresQuery),
    responses((status = 200, description = "A page of failures", body = FailurePage)))]
pub(super) async fn list_failures(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(query): QueryParameters<FailuresQuery>,
) -> JsonResult<FailurePage> {
    let filter = FailureFilter {
        visibility: principal.token.visibility(),
        state: parse_failure_state(query.state.as_deref())?,
        reference: query.reference,
        party: query.party,
        amount: query.amount,
        asset: query.asset,
        file_id: parse_optional_number("file", query.file.as_deref())?,
        start_time: parse_optional_time("since", query.since.as_deref())?,
        end_time: parse_optional_time("until", query.until.as_deref())?,
    };
    Ok(Json(
        desk.result_store
            .list_failures(&filter, parse_optional_number("after", query.after.as_deref())?, page_size(query.limit)?)
            .await?,
    ))
}

/// Dismiss a failed instruction
///
/// Marks the failure as no longer needing attention. It remains searchable, and nothing else changes.
#[utoipa::path(post, path = "/v1/failures/{id}/dismiss", tag = "settlements", params(("id" = String, Path)),
    responses((status = 200, description = "The updated failure", body = FailureView)))]
pub(super) async fn dismiss_failure(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    PathParameter(id): PathParameter,
) -> JsonResult<FailureView> {
    Ok(Json(dismiss_if_permitted(&desk, &principal, &id).await?))
}

/// Marks a failed instruction as no longer needing attention. The caller must have sent the instruction or be allowed
/// to act for its party.
pub(crate) async fn dismiss_if_permitted(desk: &Desk, principal: &Principal, id: &str) -> Result<FailureView, Problem> {
    let permit = |failure: &FailureView| {
        let party =
            failure.instruction.party.as_deref().and_then(|name| desk.engine.names().resolve_party("party", name).ok());
        party
            .iter()
            .filter(|_| failure.sender != principal.token.name)
            .try_for_each(|party| principal.token.check_may_act_for(party))?;
        principal.log(&AccessEntry::Change { what: "dismissal of a failure", to: id.into() })
    };
    desk.result_store.dismiss_failure(&principal.to_request_sender(), parse_id("failure", id)?, permit).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct FilesQuery {
    /// Filter by a case-insensitive substring of the file name.
    name: Option<String>,
    /// Return only the files that need an operator's attention.
    #[serde(default)]
    needs_attention: bool,
    /// Return only the files received at or after this time.
    since: Option<String>,
    /// Return only the files received before this time.
    until: Option<String>,
    /// The `next` value from the previous page.
    after: Option<String>,
    /// The page size. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// List submitted files
///
/// Returns the files from the last 30 days, newest first. Dry runs are not included.
#[utoipa::path(get, path = "/v1/files", tag = "settlements", params(FilesQuery),
    responses((status = 200, description = "A page of files", body = FileSummaryPage)))]
pub(super) async fn list_files(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(query): QueryParameters<FilesQuery>,
) -> JsonResult<FileSummaryPage> {
    let filter = FileFilter {
        visibility: principal.token.visibility(),
        name: query.name,
        needs_attention: query.needs_attention,
        start_time: parse_optional_time("since", query.since.as_deref())?,
        end_time: parse_optional_time("until", query.until.as_deref())?,
    };
    Ok(Json(
        desk.result_store
            .list_files(&filter, parse_optional_number("after", query.after.as_deref())?, page_size(query.limit)?)
            .await?,
    ))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct FileLinesQuery {
    /// Return only the lines with this status, such as `failed`.
    status: Option<String>,
    /// The `next` value from the previous page.
    after: Option<String>,
    /// The page size. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// A submitted trade file's summary and one page of its per-line results, as they were reported at submission.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct FileResults {
    file: FileSummary,
    /// The current state of the queued instructions that the file created or amended. Present only for a queued file,
    /// on the first page.
    #[serde(skip_serializing_if = "Option::is_none")]
    instructions: Option<FileInstructions>,
    lines: Vec<LineResult>,
    /// The `after` value for the next page, or null on the last page.
    next: Option<String>,
}

/// Get a file's results
#[utoipa::path(get, path = "/v1/files/{id}", tag = "settlements", params(("id" = String, Path), FileLinesQuery),
    responses((status = 200, description = "The file's summary and a page of its lines", body = FileResults)))]
pub(super) async fn get_file(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(id): PathParameter,
    QueryParameters(query): QueryParameters<FileLinesQuery>,
) -> JsonResult<FileResults> {
    let (after, limit) =
        (parse_optional_number("after", query.after.as_deref())?.unwrap_or_default(), page_size(query.limit)?);
    let file = desk.result_store.file_summary(&principal.token.visibility(), parse_id("file", &id)?).await?;
    let page = desk.result_store.line_results(&file, parse_line_status(query.status.as_deref())?, after, limit).await?;
    let instructions = load_queued_file_instructions(&desk, &principal.token.visibility(), &file, after).await?;
    if let Some(approval) = instructions.as_ref().and_then(|it| it.approval.as_ref()) {
        desk.engine.instruction_service().record_file_seen_by_approver(&*principal, parse_id("file", &id)?, approval);
    }
    Ok(Json(FileResults {
        file,
        instructions,
        lines: page.lines,
        next: page.next_page_cursor.map(|next| next.to_string()),
    }))
}

/// Returns the current state of a queued file's instructions. This reads every instruction, so it is done only for the
/// first page.
pub(crate) async fn load_queued_file_instructions(
    desk: &Desk,
    visibility: &Visibility,
    file: &FileSummary,
    after: u64,
) -> Result<Option<FileInstructions>, Problem> {
    match file.is_kept && after == 0 {
        true => {
            desk.engine.instruction_service().file_instructions(visibility, parse_id("file", &file.id)?).await.map(Some)
        }
        false => Ok(None),
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ApprovalQuery {
    /// The `digest` returned when you reviewed the file. If its instructions have changed since, nothing is approved.
    digest: Option<String>,
}

/// The result of approving a file.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ApprovedFile {
    /// How many instructions this call has approved.
    approved: usize,
    instructions: FileInstructions,
}

/// Approve a file
///
/// Atomically approves all of the file's instructions that are awaiting approval. The token must be permitted to submit
/// each of them, and must not have submitted or amended any of them.
#[utoipa::path(post, path = "/v1/files/{id}/approve", tag = "settlements", params(("id" = String, Path), ApprovalQuery),
    responses((status = 200, description = "The current state of the file's instructions", body = ApprovedFile)))]
pub(super) async fn approve_file(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    PathParameter(id): PathParameter,
    QueryParameters(query): QueryParameters<ApprovalQuery>,
) -> JsonResult<ApprovedFile> {
    let (service, visibility, file) =
        (desk.engine.instruction_service(), principal.token.visibility(), parse_id("file", &id)?);
    let approved_count = service.approve_file(&*principal, file, query.digest.as_deref()).await?;
    let instructions = service.file_instructions(&visibility, file).await?;
    if instructions.states.is_empty() {
        // The file has no queued instructions, so check that it exists at all. An unknown file id must return an error.
        desk.result_store.file_summary(&visibility, file).await?;
    }
    Ok(Json(ApprovedFile { approved: approved_count, instructions }))
}

/// Download a response file
///
/// Returns the CSV or ISO 20022 response that was generated when the trade file was submitted.
#[utoipa::path(get, path = "/v1/files/{id}/answer", operation_id = "get_file_answer", tag = "settlements", params(("id" = String, Path)),
    responses((status = 200, description = "The response file", content((String = "text/csv"), (String = "application/xml")))))]
pub(super) async fn get_response_file(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(id): PathParameter,
) -> Result<Response, HttpFailure> {
    serve_response_file(&desk, &principal.token.visibility(), &id).await
}

pub(crate) async fn serve_response_file(
    desk: &Arc<Desk>,
    visibility: &Visibility,
    id: &str,
) -> Result<Response, HttpFailure> {
    let file = desk.result_store.file_summary(visibility, parse_id("file", id)?).await?;
    let (content, media_type) = (desk.result_store.stream_response(&file)?, file.answer_type.unwrap_or_default());
    let name = file.name.as_deref().unwrap_or(id);
    let stem = safe_file_stem(name.rsplit_once('.').map_or(name, |(stem, _)| stem));
    let extension = if media_type.starts_with("text/csv") { "csv" } else { "xml" };
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{stem}-answer.{extension}\"")),
    ];
    Ok((headers, Body::from_stream(content)).into_response())
}

/// Parses a failure state filter. Returns `None` for `any`.
pub(crate) fn parse_failure_state(name: Option<&str>) -> Result<Option<FailureState>, Problem> {
    let states = [FailureState::Open, FailureState::Resolved, FailureState::Dismissed];
    let name = name.unwrap_or(FailureState::Open.name());
    match states.into_iter().find(|state| state.name() == name) {
        None if name != "any" => Err(Problem::bad_request("state", "must be open, resolved, dismissed or any")),
        state => Ok(state),
    }
}

pub(crate) fn parse_line_status(name: Option<&str>) -> Result<Option<&str>, Problem> {
    let statuses = [["settled", "open", "failed"].as_slice(), &QueuedStatus::ALL.map(QueuedStatus::name)].concat();
    match name.is_none_or(|name| statuses.contains(&name)) {
        true => Ok(name),
        false => Err(Problem::bad_request("status", format!("must be one of {}", statuses.join(", ")))),
    }
}

pub(crate) fn parse_optional_number(field: &str, text: Option<&str>) -> Result<Option<u64>, Problem> {
    text.filter(|text| !text.is_empty()).map(|text| parse_field(field, text)).transpose()
}

fn parse_optional_time(field: &str, text: Option<&str>) -> Result<Option<LogTime>, Problem> {
    text.map(|text| parse_time(field, text)).transpose()
}

/// Parses a numeric id, reporting a malformed id as not found.
pub(crate) fn parse_id(kind: &'static str, id: &str) -> Result<u64, Problem> {
    id.parse().map_err(|_no_number| Problem::not_found(kind, id))
}

fn page_size(requested: Option<usize>) -> Result<usize, Problem> {
    Some(requested.unwrap_or(PAGE_SIZE_DEFAULT))
        .filter(|limit| (1..=PAGE_SIZE_MAX).contains(limit))
        .ok_or_else(|| Problem::bad_request("limit", format!("must be a number from 1 to {PAGE_SIZE_MAX}")))
}
