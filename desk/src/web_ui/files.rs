//! The screens for trade files: upload, questions about ambiguities, preview and per-line results.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{FileFilter, FileOptions, FileSumView, LineResult, SavedMapping};
use futures::FutureExt;
use futures::future::ready;
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, PathParameter, QueryParameters, parse_field};
use trades::{FileMapping, LineStatus};

use super::columns::{MappingChoices, manual_mapping_fields, render_column_report, render_question};
use super::components::{
    format_sentence, number_markup, pluralise, problem_markup, safe_file_stem, untrusted_text_markup,
};
use super::file_results::{self, render_amount_text, render_line_table};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::tokens::TokenRight;
use crate::uploads::{FILE_NAME_CHARACTERS_MAX, RunOutcome, SHOWN_LINES_MAX, UPLOADS_MAX, Upload, UploadRun};

const FILES_PER_PAGE: usize = 30;
/// The maximum number of per-party, per-asset totals shown in a trade file's preview. Totals with a shortfall come
/// first.
const SHOWN_TOTALS_MAX: usize = 100;
const EXAMPLE_FILE: &str =
    "reference,buyer,seller,quantity,security,amount,currency\nT-1001,alice,bob,5,BOND,502.50,USD";

pub(super) async fn show_file_list(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let after = query.get("after").map(|after| parse_field("after", after)).transpose()?;
    ui_request.show(move |ui_request| render_file_list(ui_request, after).boxed()).await
}

async fn render_file_list(ui_request: UiRequest, after: Option<u64>) -> Result<Screen, HttpFailure> {
    let filter = FileFilter { visibility: ui_request.visibility(), ..FileFilter::default() };
    let past = ui_request.desk.result_store.list_files(&filter, after, FILES_PER_PAGE).await?;
    let approval_list = super::file_approval::render_files_awaiting_approval(&ui_request).await;
    let mut uploads = ui_request.desk.uploads.owned_by(&ui_request.principal);
    uploads.retain(|upload| after.is_none() && past.files.iter().all(|file| file.id != upload.id.to_string()));
    let body = html! {
        .heading { h1 { "Files" } a href="/failures" { "Failures" } }
        @if ui_request.has_right(TokenRight::Settle) {
        form #upload .card {
            label .drop {
                h2 { "Drop a trade file here" }
                span .hint { "CSV, a workbook (xlsx, xls, ods), or ISO 20022 (sese.023). You see a preview before \
                    anything settles." }
                input #file type="file";
            }
            progress hidden aria-label="Upload" {}
            p .wrong role="alert" data-failure {}
            noscript { p .wrong { "File uploads require JavaScript." } }
            details { summary { "Example file" } pre { (EXAMPLE_FILE) } }
        }
        }
        @if !uploads.is_empty() {
            section .card {
                h2 { "Your recent uploads" }
                table { tbody {
                    @for upload in uploads {
                        tr { td { a href=(upload_path(&upload)) { (untrusted_text_markup(&upload.name)) } } td .right { (state_badge(&upload.latest_run())) } }
                    }
                } }
            }
        }
        @if let Some(approval_list) = approval_list { section #waiting .card { (approval_list) } }
        @if !past.files.is_empty() || !ui_request.has_right(TokenRight::Settle) {
            section #past .card {
                h2 { "File results" }
                @if past.files.is_empty() { p .empty { "No file was sent in the last 30 days." } } @else { (file_results::render_file_table(&past.files)) }
                .pages {
                    @if after.is_some() { a href="/files" { "← Newest" } }
                    @if let Some(next) = &past.next { a #older href={ "/files?after=" (next) } { "Older →" } }
                }
            }
        }
    };
    Ok(Screen::new("Files", body).in_section("/files"))
}

pub(super) async fn receive_upload(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
    request: Request,
) -> Result<Redirect, HttpFailure> {
    let (desk, principal) = (&ui_request.desk, &ui_request.principal);
    principal.token.require_right(TokenRight::Settle)?;
    let name = query.get("name").unwrap_or("trades").chars().take(FILE_NAME_CHARACTERS_MAX).collect();
    let file = desk.engine.spool().receive(request.into_body().into_data_stream()).await?;
    let upload = desk.uploads.add(principal, desk.result_store.next_id(), name, file)?;
    upload.start_run(
        desk,
        principal,
        FileOptions { dry_run: true, should_queue: true, ..FileOptions::default() },
        None,
    );
    Ok(Redirect::to(&upload_path(&upload)))
}

pub(super) async fn show(
    ui_request: UiRequest,
    PathParameter(id): PathParameter,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let Some(upload) = find_upload(&ui_request, &id).ok().filter(|_| query.non_empty_fields().next().is_none()) else {
        let file =
            ui_request.desk.result_store.file_summary(&ui_request.visibility(), id.parse().unwrap_or_default()).await;
        let id =
            file.map_err(|absent| if absent.kind == ProblemKind::NotFound { upload_not_found() } else { absent })?.id;
        return ui_request
            .show(move |ui_request| file_results::render_results_screen(ui_request, id.clone(), query.clone()).boxed())
            .await;
    };
    let may_save = ui_request.principal.token.require_right(TokenRight::Administer).is_ok();
    // Ignore an unreadable mappings file here, because the dry run fails and reports it.
    let saved_mappings = ui_request
        .desk
        .run_blocking(|desk| Ok(desk.engine.trade_file_service().mappings().list().unwrap_or_default()))
        .await?;
    let choices =
        MappingChoices { saved_names: saved_mappings.into_iter().map(|mapping| mapping.name).collect(), may_save };
    ui_request.show(move |_ui_request| ready(Ok(render_upload_screen(&upload, &choices))).boxed()).await
}

/// Handles an upload's form, which applies the chosen options, repeats the dry run, settles the file or stops
/// processing.
pub(super) async fn handle_action(
    ui_request: UiRequest,
    PathParameter(id): PathParameter,
    values: FormValues,
) -> Result<Redirect, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let upload = find_upload(&ui_request, &id)?;
    let before = upload.latest_run().options;
    let before = if values.get("action") == Some("forget") {
        FileOptions { should_queue: before.should_queue, ..FileOptions::default() }
    } else {
        before
    };
    let mut options = FileOptions { dry_run: values.get("action") != Some("settle"), ..before };
    for (field, value) in values.non_empty_fields().filter(|_| values.get("action") != Some("forget")) {
        // Strip the suffix from field names such as `columns-2`. Each question about a column has its own form field,
        // but they all set the same option.
        let option = field.split('-').next().unwrap_or_default();
        if !matches!(option, "action" | "save_mapping") {
            options.set_option(option, value)?;
        }
    }
    let save_as = values.get("save_mapping").filter(|_| values.get("action") == Some("check"));
    let save_as = save_as.map(|name| SavedMapping::validate_name("save_mapping", name)).transpose()?;
    if save_as.is_some() {
        ui_request.principal.token.require_right(TokenRight::Administer)?;
    }
    match values.get("action") {
        Some("stop") => upload.stop(),
        _ => upload.start_run(&ui_request.desk, &ui_request.principal, options, save_as),
    }
    Ok(Redirect::to(&upload_path(&upload)))
}

pub(super) async fn download_response_file(
    ui_request: UiRequest,
    PathParameter(id): PathParameter,
) -> Result<Response, HttpFailure> {
    let Ok(upload) = find_upload(&ui_request, &id) else {
        return crate::http::results::serve_response_file(&ui_request.desk, &ui_request.visibility(), &id).await;
    };
    let Some(RunOutcome::Completed { response, media_type, extension }) = upload.latest_run().outcome else {
        return Err(Problem::new(ProblemKind::NotFound, "this file has no response file yet").into());
    };
    let stem = safe_file_stem(upload.name.rsplit_once('.').map_or(&upload.name, |(stem, _)| stem));
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_LENGTH, response.size_bytes().to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{stem}-answer.{extension}\"")),
    ];
    Ok((headers, Body::from_stream(response.chunks())).into_response())
}

fn find_upload(ui_request: &UiRequest, id: &str) -> Result<Arc<Upload>, Problem> {
    ui_request
        .desk
        .uploads
        .owned_by(&ui_request.principal)
        .into_iter()
        .find(|upload| upload.id.to_string() == id)
        .ok_or_else(upload_not_found)
}

fn upload_not_found() -> Problem {
    let reason = format!(
        "the desk retains file results for 30 days, but keeps only the last {UPLOADS_MAX} uploads, and only until it \
         stops. Upload the file again: no line settles twice"
    );
    Problem::new(ProblemKind::NotFound, reason)
}

fn upload_path(upload: &Upload) -> String {
    format!("/files/{}", upload.id)
}

fn state_badge(run: &UploadRun) -> Markup {
    let (class, text) = match (&run.outcome, run.options.dry_run) {
        (None, true) => ("", "being checked"),
        (None, false) => ("open", "settling"),
        (Some(RunOutcome::Ambiguous(_)), _) => ("open", "needs an answer"),
        (Some(RunOutcome::Completed { .. }), true)
            if run.already_settled_count > 0 && run.ready_to_settle_line_count() == 0 =>
        {
            ("settled", "already settled")
        }
        (Some(RunOutcome::Completed { .. }), true) => ("open", "checked, not settled"),
        (Some(RunOutcome::Completed { .. }), false) if run.file_id_to_approve.is_some() => {
            ("open", "awaiting approval")
        }
        (Some(RunOutcome::Completed { .. }), false) if run.count_with_status(LineStatus::Failed) > 0 => {
            ("failed", "done, with failures")
        }
        (Some(RunOutcome::Completed { .. }), false)
            if run.options.should_queue && run.line_count > Some(run.count_with_status(LineStatus::Settled)) =>
        {
            ("open", "queued")
        }
        (Some(RunOutcome::Completed { .. }), false) => ("settled", "done"),
        (Some(RunOutcome::Failed(_)), _) => ("failed", "failed"),
        (Some(RunOutcome::Stopped), _) => ("", "stopped"),
    };
    html! { span class={ "badge " (class) } { (text) } }
}

fn render_upload_screen(upload: &Upload, choices: &MappingChoices) -> Screen {
    let (run, path) = (upload.latest_run(), upload_path(upload));
    let body = html! {
        #state .heading data-live { h1 { (untrusted_text_markup(&upload.name)) " " (state_badge(&run)) } }
        section .card {
            #progress .stack data-live { @if let Some(lines) = run.line_count { (render_progress(&run, lines)) } }
            form #next .stack data-live method="post" action=(path) { (render_next_actions(&run, &path, choices)) }
        }
        #sums data-live { (render_totals(&run.totals)) }
        #columns data-live { @if let Some(reading) = &run.field_mapping_report { (render_column_report(reading)) } }
        #failed data-live { (render_lines("Failed lines", &run.failed_lines, run.count_with_status(LineStatus::Failed))) }
        #lines data-live {
            @let title = if run.options.dry_run { "Preview" } else { "Results by line" };
            (render_lines(title, &run.non_failed_lines, run.line_counts_by_status.values().sum::<u64>() - run.count_with_status(LineStatus::Failed)))
        }
    };
    Screen::new(&upload.name, body).in_section("/files").with_auto_updates(run.outcome.is_none())
}

fn render_progress(run: &UploadRun, lines: u64) -> Markup {
    html! {
        dl .facts {
            div { dt { "Lines" } dd .figure { (number_markup(lines)) } }
            @for (status, count) in run.line_counts_by_status.iter().rev() {
                div { dt { (format_sentence(status).trim_end_matches('.')) } dd .figure data-count=(status) { (number_markup(count)) } }
            }
            @if run.already_settled_count > 0 { div { dt { "Already settled" } dd .figure data-count="before" { (number_markup(run.already_settled_count)) } } }
        }
        @if run.outcome.is_none() { progress max=(lines.max(1)) value=(run.line_counts_by_status.values().sum::<u64>()) aria-label="Lines processed" {} }
    }
}

fn render_next_actions(run: &UploadRun, path: &str, choices: &MappingChoices) -> Markup {
    let recheck_button = html! { button name="action" value="check" { "Check again" } };
    let has_choices =
        run.options.mapping_overrides != FileMapping::default() || run.options.saved_mapping_name.is_some();
    let reset_button =
        html! { @if has_choices { button name="action" value="forget" formnovalidate { "Reset my answers" } } };
    html! {
        @if run.is_downgraded_to_dry_run { p .wrong role="alert" { "The date or the address book has changed, so the file was checked again. Nothing has settled." } }
        @if matches!(run.outcome, Some(RunOutcome::Completed { .. })) && run.options.dry_run { (render_settle_explanation(run)) }
        @match &run.outcome {
            None => .actions {
                // Hide the Stop button during a dry run, because the Settle button could replace it just as the user
                // clicks.
                @if !run.options.dry_run { button name="action" value="stop" { "Stop" } }
                span .hint { @if run.line_count.is_none() { "Reading the file…" } @else { "Processing continues if you leave this page." } }
            },
            Some(RunOutcome::Ambiguous(questions)) => {
                p { "This file can be read in more than one way. Nothing has settled." }
                @for (number, file_question) in questions.iter().enumerate() { (render_question(number, file_question)) }
                (manual_mapping_fields(choices, run.save_mapping_as.as_deref()))
                .actions { button .primary name="action" value="check" { "Apply answers" } (reset_button) }
            },
            Some(RunOutcome::Completed { .. }) => .actions {
                @let new = run.ready_to_settle_line_count();
                @if run.options.dry_run && run.count_with_status(LineStatus::DryRunPassed) > 0 {
                    button .primary[new > 0] name="action" value="settle" {
                        @if new == 0 { "Report on each line" } @else { "Settle\u{a0}" (number_markup(new)) "\u{a0}" @if new == 1 { "line" } @else { "lines" } }
                    }
                }
                @if let Some(file) = run.file_id_to_approve { a #approve .button href=(super::file_approval::approval_path(file)) { "Review for approval" } }
                a #answer .button.primary[!run.options.dry_run] href={ (path) "/answer" } download { "Download all results" }
                (recheck_button)
                @if run.options.dry_run { (render_queueing_toggle(run)) (reset_button) } @else { a href={ (path) "?after=0" } { "Browse all lines" } }
                @if run.options.dry_run && new > 0 { span .hint { "The check did not settle or reserve anything." } }
            },
            Some(RunOutcome::Failed(reason)) => { (problem_markup(reason)) (manual_mapping_fields(choices, run.save_mapping_as.as_deref())) .actions { (recheck_button) @if run.options.dry_run { (render_queueing_toggle(run)) } (reset_button) a href="/files" { "Upload another file" } } },
            Some(RunOutcome::Stopped) => .actions {
                (recheck_button)
                @if !run.options.dry_run { span .hint { "Lines that were in flight may still have settled. Check the file again to see which." } }
            },
        }
    }
}

/// Explains what the Settle button will do.
fn render_settle_explanation(run: &UploadRun) -> Markup {
    html! {
        p #consequence {
            @if run.options.should_queue {
                "Each line is queued, and settles automatically as soon as it is due, matched and funded. "
                "A trade that names a counterparty instead of buyer and seller waits for that firm's side. "
            } @else if !run.needs_approval {
                "Each line settles now or not at all. Lines that are future-dated or have insufficient funds must be \
                 resubmitted. "
            }
            @if run.needs_approval { strong { "The file's totals exceed an approval threshold, so its new lines \
                wait until someone else approves the file. " } }
            "Settlements cannot be undone."
        }
    }
}

/// Renders the button that switches the file between queued and immediate settlement, and then repeats the dry run.
fn render_queueing_toggle(run: &UploadRun) -> Markup {
    html! {
        button #keep name="keep" value=(!run.options.should_queue) formnovalidate {
            @if run.options.should_queue { "Check without queueing" } @else { "Check with queueing" }
        }
    }
}

fn render_totals(sums: &[FileSumView]) -> Markup {
    let mut sorted_totals: Vec<&FileSumView> = sums.iter().collect();
    sorted_totals.sort_by_key(|sum| sum.lacks.is_none());
    html! {
        @if !sums.is_empty() {
            section .card {
                h2 { "Totals" }
                .scrolls tabindex="0" role="region" aria-label="Totals by party and asset" { table .sums {
                    thead { tr { th { "Party" } th .right { "Delivers" } th .right { "Receives" } th .right { "Available" } th .right { "Funds" } } }
                    tbody { @for sum in sorted_totals.iter().take(SHOWN_TOTALS_MAX) {
                        tr {
                            td { span .party { (untrusted_text_markup(&sum.party)) } }
                            td .right { (render_amount_text(&sum.delivers)) }
                            td .right { (render_amount_text(&sum.receives)) }
                            td .right { @if let Some(free) = &sum.free { (render_amount_text(free)) } }
                            td .right { @match (&sum.lacks, &sum.free) {
                                (Some(shortfall), _) => span .badge.failed { "short by " (render_amount_text(shortfall)) },
                                (None, None) => span .badge { "unknown" },
                                (None, Some(_)) if sum.depends_on_receipts => span .badge.open { "depends on incoming funds" },
                                (None, Some(_)) => span .badge.settled { "enough" },
                            } }
                        }
                    } }
                } }
                @if sums.len() > SHOWN_TOTALS_MAX { p .hint { "Showing " (SHOWN_TOTALS_MAX) " of " (pluralise(sums.len(), "total", "totals")) "." } }
            }
        }
    }
}

fn render_lines(title: &str, shown: &[LineResult], line_count: u64) -> Markup {
    html! {
        @if !shown.is_empty() {
            section .card {
                h2 { (title) }
                (render_line_table(shown))
                @if shown.len() == SHOWN_LINES_MAX {
                    p .hint { "Showing the first " (SHOWN_LINES_MAX) " of " (pluralise(line_count, "line", "lines")) ". The download contains all lines." }
                }
            }
        }
    }
}
