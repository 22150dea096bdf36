//! `POST /v1/files`, which accepts a trade file and returns its response file.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use desk_engine::{FileOptions, FileOrigin, RecordedFile, SavedMapping};
use futures::TryStreamExt;
use proto::Problem;
use rest::{HttpFailure, IDEMPOTENCY_KEY_HEADER, QueryParameters};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::DeskState;
use super::dry_run::is_dry_run;
use super::guard::MaySettle;
use crate::problems::{LineReportView, file_failure};
use crate::tokens::TokenRight;
use crate::uploads::FILE_NAME_CHARACTERS_MAX;

const JSON_LINES_MEDIA_TYPE: &str = "application/x-ndjson";

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FileQuery {
    /// Report how the file is interpreted, without settling anything: `true` or `false`.
    #[param(value_type = Option<bool>)]
    dry_run: Option<String>,
    /// Queue each line as an instruction, which settles when it is due, matched and funded: `true` or `false`.
    #[param(value_type = Option<bool>)]
    keep: Option<String>,
    /// A name under which the file's results are listed.
    name: Option<String>,
    /// The acting party for lines that specify only a counterparty.
    party: Option<String>,
    /// The decimal mark, if the file is ambiguous: `point` or `comma`.
    decimal_mark: Option<String>,
    /// The date order, if the file is ambiguous: `dmy` or `mdy`.
    date_order: Option<String>,
    /// The meanings of the file's columns, as `heading:meaning` pairs such as `Account:party,Fee:ignore`.
    columns: Option<String>,
    /// The workbook sheet to read, if several may contain trades.
    sheet: Option<String>,
    /// How to treat hidden rows: `read` or `skip`.
    hidden_rows: Option<String>,
    /// Which value to use if a sheet displays rounded numbers: `stored` or `shown`.
    number_cells: Option<String>,
    /// Set to `ignore` to read all rows, even below a title row whose text suggests that they are not meant to settle.
    titles: Option<String>,
    /// The name of a saved mapping (stored options for reading a file), or `none`. Defaults to the mapping saved for
    /// the file's header.
    mapping: Option<String>,
    /// Save these options and the file's header as a mapping with this name, even in a dry run. Requires the
    /// `administer` right.
    save_mapping: Option<String>,
}

/// The bytes of a file.
#[derive(Debug, ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it describes the body, which is streamed")]
pub(super) struct FileBytes(Vec<u8>);

/// Settle a trade file
///
/// The request body is the raw file, up to 1 GiB: CSV, a workbook (xlsx, xls, ods), or ISO 20022 settlement
/// instructions (sese.023). The whole file is read before any line is executed. Resubmitting a file never settles a
/// line twice.
///
/// The response is a CSV or ISO 20022 file with a result for each line. With `Accept: application/x-ndjson`, it is one
/// JSON report per line instead. The first report also lists which columns were read and which were not. In a dry run,
/// the last report contains the totals by party and asset.
///
/// The status is 200 even if lines fail. Use the `X-File-Id` response header to retrieve the results later.
#[utoipa::path(post, path = "/v1/files", tag = "settlements", params(FileQuery),
    request_body(content = FileBytes, content_type = "application/octet-stream"),
    responses((status = 200, description = "The result of each line",
        content((String = "text/csv"), (String = "application/xml"), (LineReportView = "application/x-ndjson")))))]
pub(super) async fn settle_file(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    QueryParameters(query): QueryParameters<FileQuery>,
    request: Request,
) -> Result<Response, HttpFailure> {
    let (parts, body) = request.into_parts();
    let save_as =
        query.save_mapping.as_deref().map(|name| SavedMapping::validate_name("save_mapping", name)).transpose()?;
    if save_as.is_some() {
        principal.token.require_right(TokenRight::Administer)?;
    }
    let name = query.name.as_deref().map(|name| name.chars().take(FILE_NAME_CHARACTERS_MAX).collect());
    let wants_reports = lowercase_header(&parts.headers, header::ACCEPT).contains("ndjson");
    let id = desk.result_store.next_id();
    let options = FileOptions { include_totals: wants_reports, file_id: Some(id), ..query.into_options()? };
    check_headers(&parts.headers)?;
    let file = desk.engine.spool().receive(body.into_data_stream()).await?;
    let (files, is_dry_run) = (desk.engine.trade_file_service(), options.dry_run);
    let origin = FileOrigin { id, name, sender: principal.to_request_sender() };
    let record_refusal = |fault| {
        if !is_dry_run {
            desk.result_store.record_refusal(&origin, &fault);
        }
        file_failure(fault)
    };
    let reviewed_file = files.review(&*principal, file, options, files.mappings()).await.map_err(record_refusal)?;
    if let Some(name) = save_as {
        super::mappings::store_mapping(&desk, &principal, reviewed_file.to_saved_mapping(&name)?).await?;
    }
    let run = files.start_execution(principal.clone_for_trade_file(), reviewed_file).await.map_err(record_refusal)?;
    let id = (!is_dry_run).then(|| [("x-file-id", id.to_string())]);
    let RecordedFile { line_count: lines, media_type, extension, result_parts: parts } =
        desk.result_store.record_file(origin, run);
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
        return Ok(
            (count, id, [(header::CONTENT_TYPE, JSON_LINES_MEDIA_TYPE)], Body::from_stream(lines)).into_response()
        );
    }
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"answer.{extension}\"")),
    ];
    Ok((count, id, headers, Body::from_stream(parts.map_ok(|part| part.response))).into_response())
}

impl FileQuery {
    fn into_options(self) -> Result<FileOptions, Problem> {
        let mut options = FileOptions { dry_run: is_dry_run(self.dry_run.as_deref())?, ..FileOptions::default() };
        // Parse the `keep` option (queue the file's lines) separately, because an empty value must be refused. For the
        // other options, an empty value is ignored.
        self.keep.iter().try_for_each(|keep| options.set_option("keep", keep))?;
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
                .try_for_each(|value| options.set_option(option, value))?;
        }
        Ok(options)
    }
}

fn check_headers(headers: &HeaderMap) -> Result<(), Problem> {
    if lowercase_header(headers, header::CONTENT_TYPE).starts_with("multipart/") {
        return Err(Problem::bad_request(
            "body",
            "must not be a multipart form: send the raw file, for example with curl --data-binary @FILE",
        ));
    }
    if headers.contains_key(IDEMPOTENCY_KEY_HEADER) {
        return Err(Problem::bad_request(
            "Idempotency-Key",
            "is not supported for files: omit it, because each reference in a file settles only once",
        ));
    }
    Ok(())
}

fn lowercase_header(headers: &HeaderMap, name: header::HeaderName) -> String {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_ascii_lowercase()
}
