//! What has failed, and what became of files.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use desk_engine::{
    FailureFilter, FailurePage, FailureState, FailureView, FileFilter, FileInstructions, FileSummary, FileSummaryPage,
    LineResult, Sight,
};
use ledger::LogTime;
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters, parsed, parsed_time};
use serde::{Deserialize, Serialize};
use trades::KeptStatus;
use utoipa::{IntoParams, ToSchema};

use super::guard::{MaySee, MaySettle};
use super::{Answered, DeskState};
use crate::access_log::AccessEntry;
use crate::desk::Desk;
use crate::page::file_stem;
use crate::principal::Principal;

const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1_000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct FailuresQuery {
    /// `open`, which is the default, `resolved`, `dismissed` or `any`.
    state: Option<String>,
    /// Only those whose reference has this text, in any letter case.
    reference: Option<String>,
    /// Only those that name this party or counterparty, even an unknown one.
    party: Option<String>,
    /// Only those that give or get this amount, such as `1000.50` or `1000.50 USD`.
    amount: Option<String>,
    /// Only those that give or get this asset.
    asset: Option<String>,
    /// Only lines of the file with this id.
    file: Option<String>,
    /// Only those that failed at this time or later, such as `2026-12-24` or `2026-12-24T21:00:00+04:00`. Without a zone, it is in UTC.
    since: Option<String>,
    /// Only those that failed before this time.
    until: Option<String>,
    /// `next` of the page before.
    after: Option<String>,
    /// The size of the page. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// List what has failed
///
/// Instructions and lines of files of the last 30 days, newest first. One that has settled since under its reference is `resolved`.
#[utoipa::path(get, path = "/v1/failures", tag = "settlements", params(FailuresQuery),
    responses((status = 200, description = "A page", body = FailurePage)))]
pub(super) async fn list_failures(
    State(desk): DeskState,
    MaySee(by): MaySee,
    QueryParameters(asked): QueryParameters<FailuresQuery>,
) -> Answered<FailurePage> {
    let filter = FailureFilter {
        sight: by.token.sight(),
        state: failure_state(asked.state.as_deref())?,
        reference: asked.reference,
        party: asked.party,
        amount: asked.amount,
        asset: asked.asset,
        file: number("file", asked.file.as_deref())?,
        since: moment("since", asked.since.as_deref())?,
        until: moment("until", asked.until.as_deref())?,
    };
    Ok(Json(
        desk.results.failures(&filter, number("after", asked.after.as_deref())?, limit(asked.limit)?).await?,
    ))
}

/// Dismiss a failure
///
/// It no longer needs a person, and can still be found. Nothing else changes.
#[utoipa::path(post, path = "/v1/failures/{id}/dismiss", tag = "settlements", params(("id" = String, Path)),
    responses((status = 200, description = "The failure as it is now", body = FailureView)))]
pub(super) async fn dismiss_failure(
    State(desk): DeskState,
    MaySettle(by): MaySettle,
    PathParameter(id): PathParameter,
) -> Answered<FailureView> {
    Ok(Json(dismiss(&desk, &by, &id).await?))
}

/// Its sender may, and whoever may act for its party.
pub(crate) async fn dismiss(desk: &Desk, by: &Principal, id: &str) -> Result<FailureView, Problem> {
    let permit = |failure: &FailureView| {
        let party = failure.instruction.party.as_deref().and_then(|name| desk.engine.names().party("party", name).ok());
        party.iter().filter(|_| failure.sender != by.token.name).try_for_each(|party| by.token.may_act_for(party))?;
        by.log(&AccessEntry::Change { what: "dismissal of a failure", to: id.into() })
    };
    desk.results.dismiss(&by.owner(), known_id("failure", id)?, permit).await
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct FilesQuery {
    /// Only those whose name has this text, in any letter case.
    name: Option<String>,
    /// Only those that need attention.
    #[serde(default)]
    needs_attention: bool,
    /// Only those that came at this time or later.
    since: Option<String>,
    /// Only those that came before this time.
    until: Option<String>,
    /// `next` of the page before.
    after: Option<String>,
    /// The size of the page. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// List the files that were sent
///
/// Those of the last 30 days, newest first, without dry runs.
#[utoipa::path(get, path = "/v1/files", tag = "settlements", params(FilesQuery),
    responses((status = 200, description = "A page", body = FileSummaryPage)))]
pub(super) async fn list_files(
    State(desk): DeskState,
    MaySee(by): MaySee,
    QueryParameters(asked): QueryParameters<FilesQuery>,
) -> Answered<FileSummaryPage> {
    let filter = FileFilter {
        sight: by.token.sight(),
        name: asked.name,
        needs_attention: asked.needs_attention,
        since: moment("since", asked.since.as_deref())?,
        until: moment("until", asked.until.as_deref())?,
    };
    Ok(Json(
        desk.results.files(&filter, number("after", asked.after.as_deref())?, limit(asked.limit)?).await?,
    ))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct LinesQuery {
    /// Only the lines with this status, such as `failed`.
    status: Option<String>,
    /// `next` of the page before.
    after: Option<String>,
    /// The size of the page. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// A file with a page of its lines, as they were answered.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct FileResults {
    file: FileSummary,
    /// If it was kept: what has become of the instructions that it brought or amended. Only the first page has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    instructions: Option<FileInstructions>,
    lines: Vec<LineResult>,
    /// `after` of the next page, or null after the last.
    next: Option<String>,
}

/// The results of a file
#[utoipa::path(get, path = "/v1/files/{id}", tag = "settlements", params(("id" = String, Path), LinesQuery),
    responses((status = 200, description = "Its summary and a page of its lines", body = FileResults)))]
pub(super) async fn get_file(
    State(desk): DeskState,
    MaySee(by): MaySee,
    PathParameter(id): PathParameter,
    QueryParameters(asked): QueryParameters<LinesQuery>,
) -> Answered<FileResults> {
    let (after, limit) = (number("after", asked.after.as_deref())?.unwrap_or_default(), limit(asked.limit)?);
    let file = desk.results.file(&by.token.sight(), known_id("file", &id)?).await?;
    let page = desk.results.lines(&file, line_status(asked.status.as_deref())?, after, limit).await?;
    let instructions = kept_of(&desk, &by.token.sight(), &file, after).await?;
    if let Some(approval) = instructions.as_ref().and_then(|it| it.approval.as_ref()) {
        desk.engine.day().note_file_seen(&*by, known_id("file", &id)?, approval);
    }
    Ok(Json(FileResults {
        file,
        instructions,
        lines: page.lines,
        next: page.next.map(|next| next.to_string()),
    }))
}

/// They take a read of each, so they are not on every page.
pub(crate) async fn kept_of(
    desk: &Desk,
    sight: &Sight,
    file: &FileSummary,
    after: u64,
) -> Result<Option<FileInstructions>, Problem> {
    match file.is_kept && after == 0 {
        true => desk.engine.day().of_file(sight, known_id("file", &file.id)?).await.map(Some),
        false => Ok(None),
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ApprovalQuery {
    /// The `digest` that you have seen with the file. If its instructions have changed since, nothing is approved.
    digest: Option<String>,
}

/// What an approval of a file has done.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ApprovedFile {
    /// How many instructions this call has approved.
    approved: usize,
    instructions: FileInstructions,
}

/// Approve a file
///
/// Approves all its instructions that wait for it, or none. The token must not have written or amended any of them, and has to be
/// permitted to send each.
#[utoipa::path(post, path = "/v1/files/{id}/approve", tag = "settlements", params(("id" = String, Path), ApprovalQuery),
    responses((status = 200, description = "Its instructions as they are now", body = ApprovedFile)))]
pub(super) async fn approve_file(
    State(desk): DeskState,
    MaySettle(by): MaySettle,
    PathParameter(id): PathParameter,
    QueryParameters(asked): QueryParameters<ApprovalQuery>,
) -> Answered<ApprovedFile> {
    let (day, sight, file) = (desk.engine.day(), by.token.sight(), known_id("file", &id)?);
    let approved = day.approve_file(&*by, file, asked.digest.as_deref()).await?;
    let instructions = day.of_file(&sight, file).await?;
    if instructions.states.is_empty() {
        // a file that has brought none is no error, but an unknown one is
        desk.results.file(&sight, file).await?;
    }
    Ok(Json(ApprovedFile { approved, instructions }))
}

/// The answer to a file
///
/// It is the CSV or ISO 20022 that was written when the file was sent.
#[utoipa::path(get, path = "/v1/files/{id}/answer", tag = "settlements", params(("id" = String, Path)),
    responses((status = 200, description = "The answer", content((String = "text/csv"), (String = "application/xml")))))]
pub(super) async fn get_file_answer(
    State(desk): DeskState,
    MaySee(by): MaySee,
    PathParameter(id): PathParameter,
) -> Result<Response, HttpFailure> {
    answer_file(&desk, &by.token.sight(), &id).await
}

pub(crate) async fn answer_file(desk: &Arc<Desk>, sight: &Sight, id: &str) -> Result<Response, HttpFailure> {
    let file = desk.results.file(sight, known_id("file", id)?).await?;
    let (answer, media_type) = (desk.results.answer(&file)?, file.answer_type.unwrap_or_default());
    let name = file.name.as_deref().unwrap_or(id);
    let stem = file_stem(name.rsplit_once('.').map_or(name, |(stem, _)| stem));
    let extension = if media_type.starts_with("text/csv") { "csv" } else { "xml" };
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{stem}-answer.{extension}\"")),
    ];
    Ok((headers, Body::from_stream(answer)).into_response())
}

/// `None` stands for any.
pub(crate) fn failure_state(name: Option<&str>) -> Result<Option<FailureState>, Problem> {
    let states = [FailureState::Open, FailureState::Resolved, FailureState::Dismissed];
    let name = name.unwrap_or(FailureState::Open.name());
    match states.into_iter().find(|state| state.name() == name) {
        None if name != "any" => Err(Problem::bad_request("state", "is open, resolved, dismissed or any")),
        state => Ok(state),
    }
}

pub(crate) fn line_status(name: Option<&str>) -> Result<Option<&str>, Problem> {
    let statuses = [["settled", "open", "failed"].as_slice(), &KeptStatus::ALL.map(KeptStatus::name)].concat();
    match name.is_none_or(|name| statuses.contains(&name)) {
        true => Ok(name),
        false => Err(Problem::bad_request("status", format!("is one of {}", statuses.join(", ")))),
    }
}

pub(crate) fn number(field: &str, text: Option<&str>) -> Result<Option<u64>, Problem> {
    text.filter(|text| !text.is_empty()).map(|text| parsed(field, text)).transpose()
}

fn moment(field: &str, text: Option<&str>) -> Result<Option<LogTime>, Problem> {
    text.map(|text| parsed_time(field, text)).transpose()
}

/// A text that is no id names nothing.
pub(crate) fn known_id(kind: &'static str, id: &str) -> Result<u64, Problem> {
    id.parse().map_err(|_no_number| Problem::not_found(kind, id))
}

fn limit(asked: Option<usize>) -> Result<usize, Problem> {
    Some(asked.unwrap_or(PAGE_DEFAULT))
        .filter(|limit| (1..=PAGE_MAX).contains(limit))
        .ok_or_else(|| Problem::bad_request("limit", format!("is a number from 1 to {PAGE_MAX}")))
}
