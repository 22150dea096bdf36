//! `POST /v1/files`: a file of trades in, and its answer out.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use desk_engine::{FileOptions, FileOrigin, RecordedFile, SavedMapping};
use futures::TryStreamExt;
use proto::Problem;
use rest::{HttpFailure, IDEMPOTENCY_KEY, QueryParameters};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::DeskState;
use super::dry_run::is_dry_run;
use super::guard::MaySettle;
use crate::problems::{LineReportView, file_failure};
use crate::tokens::TokenRight;
use crate::uploads::NAME_CHARACTERS_MAX;

const JSON_LINES: &str = "application/x-ndjson";

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FileQuery {
    /// Only report what is understood: `true` or `false`.
    #[param(value_type = Option<bool>)]
    dry_run: Option<String>,
    /// Keep each line as an instruction, which settles when it is due, matched and funded: `true` or `false`.
    #[param(value_type = Option<bool>)]
    keep: Option<String>,
    /// A name by which people find the file's results.
    name: Option<String>,
    /// The party of lines that name only a counterparty.
    party: Option<String>,
    /// `point` or `comma`, if the file does not show which.
    decimal_mark: Option<String>,
    /// `dmy` or `mdy`, if the file does not show which.
    date_order: Option<String>,
    /// What columns mean, such as `Account:party,Fee:ignore`.
    columns: Option<String>,
    /// The sheet of a workbook, if several may have trades.
    sheet: Option<String>,
    /// `read` or `skip`, if a sheet has hidden rows.
    hidden_rows: Option<String>,
    /// `stored` or `shown`, if a sheet shows rounded numbers.
    number_cells: Option<String>,
    /// `ignore`, if a title speaks against the rows below it.
    titles: Option<String>,
    /// The name of a saved mapping, or `none`. Without it, the one counts that was saved for the file's header.
    mapping: Option<String>,
    /// Saves these answers and the file's header under this name, also in a dry run. Needs the right `administer`.
    save_mapping: Option<String>,
}

/// The bytes of a file.
#[derive(Debug, ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it describes the body, which is streamed")]
pub(super) struct FileBytes(Vec<u8>);

/// Settle a file of trades
///
/// The body is the file itself, up to 1 GiB: CSV as spreadsheets save it, a workbook (xlsx, xls, ods), or ISO 20022 settlement instructions (sese.023). It is
/// read to its end before anything happens. Sending it again settles nothing twice.
///
/// The answer is CSV or ISO 20022 with a result for each line, or with `Accept: application/x-ndjson` one report a line.
/// The first one also lists the columns that were read, and those that were not. The last one of a dry run has the sums by party and asset. The status is 200 even if lines fail.
/// The header `X-File-Id` names its results.
#[utoipa::path(post, path = "/v1/files", tag = "settlements", params(FileQuery),
    request_body(content = FileBytes, content_type = "application/octet-stream"),
    responses((status = 200, description = "What became of each line",
        content((String = "text/csv"), (String = "application/xml"), (LineReportView = "application/x-ndjson")))))]
pub(super) async fn settle_file(
    State(desk): DeskState,
    MaySettle(by): MaySettle,
    QueryParameters(query): QueryParameters<FileQuery>,
    request: Request,
) -> Result<Response, HttpFailure> {
    let (parts, body) = request.into_parts();
    let save_as =
        query.save_mapping.as_deref().map(|name| SavedMapping::valid_name("save_mapping", name)).transpose()?;
    if save_as.is_some() {
        by.token.may(TokenRight::Administer)?;
    }
    let name = query.name.as_deref().map(|name| name.chars().take(NAME_CHARACTERS_MAX).collect());
    let wants_reports = lowercase(&parts.headers, header::ACCEPT).contains("ndjson");
    let id = desk.results.next_id();
    let options = FileOptions { with_sums: wants_reports, id: Some(id), ..query.options()? };
    check_headers(&parts.headers)?;
    let file = desk.engine.spool().receive(body.into_data_stream()).await?;
    let (files, is_dry_run) = (desk.engine.files(), options.dry_run);
    let origin = FileOrigin { id, name, owner: by.owner() };
    let refused = |fault| {
        if !is_dry_run {
            desk.results.note_refusal(&origin, &fault);
        }
        file_failure(fault)
    };
    let reviewed = files.review(&*by, file, options, files.mappings()).await.map_err(refused)?;
    if let Some(name) = save_as {
        super::mappings::save(&desk, &by, reviewed.mapping(&name)?).await?;
    }
    let run = files.begin(by.of_file(), reviewed).await.map_err(refused)?;
    let id = (!is_dry_run).then(|| [("x-file-id", id.to_string())]);
    let RecordedFile { lines, media_type, extension, parts } = desk.results.record(origin, run);
    let count = [("x-lines", lines.to_string())];
    if wants_reports {
        let lines = parts.map_ok(|part| {
            let mut text = Vec::new();
            for report in part.reports {
                serde_json::to_writer(&mut text, &LineReportView::from(report))
                    .expect("a report has only strings as keys");
                text.push(b'\n');
            }
            text
        });
        return Ok((count, id, [(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response());
    }
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"answer.{extension}\"")),
    ];
    Ok((count, id, headers, Body::from_stream(parts.map_ok(|part| part.answer))).into_response())
}

impl FileQuery {
    fn options(self) -> Result<FileOptions, Problem> {
        let mut options = FileOptions { dry_run: is_dry_run(self.dry_run.as_deref())?, ..FileOptions::default() };
        // not with the others, so that an empty value is refused
        self.keep.iter().try_for_each(|keep| options.answer("keep", keep))?;
        for (option, value) in [
            ("party", self.party),
            ("decimal_mark", self.decimal_mark),
            ("date_order", self.date_order),
            ("columns", self.columns),
            ("sheet", self.sheet),
            ("hidden_rows", self.hidden_rows),
            ("number_cells", self.number_cells),
            ("titles", self.titles),
            ("mapping", self.mapping),
        ] {
            value
                .iter()
                .filter(|value| !value.trim().is_empty())
                .try_for_each(|value| options.answer(option, value))?;
        }
        Ok(options)
    }
}

fn check_headers(headers: &HeaderMap) -> Result<(), Problem> {
    if lowercase(headers, header::CONTENT_TYPE).starts_with("multipart/") {
        return Err(Problem::bad_request("body", "is a form: send the file itself, as with curl --data-binary @FILE"));
    }
    // a key does not cover the query, so the answer to a dry run would be repeated for the real one
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Problem::bad_request("Idempotency-Key", "is not taken here: a file's references settle once"));
    }
    Ok(())
}

fn lowercase(headers: &HeaderMap, name: header::HeaderName) -> String {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_ascii_lowercase()
}
