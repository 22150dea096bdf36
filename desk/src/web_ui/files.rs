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
use rest::{HttpFailure, PathParameter, QueryParameters, parsed};
use trades::{FileMapping, LineStatus};

use super::columns::{MappingChoices, columns, own_answers, question};
use super::components::{counted, file_stem, number, problem, sentence, written};
use super::file_results::{self, amount, line_table};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::tokens::TokenRight;
use crate::uploads::{NAME_CHARACTERS_MAX, RunOutcome, SHOWN_LINES_MAX, UPLOADS_MAX, Upload, UploadRun};

const LISTED_FILES: usize = 30;
/// The maximum number of totals shown on a screen. Totals with a shortfall come first.
const SHOWN_SUMS_MAX: usize = 100;
const EXAMPLE_FILE: &str =
    "reference,buyer,seller,quantity,security,amount,currency\nT-1001,alice,bob,5,BOND,502.50,USD";

pub(super) async fn show_all(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let after = asked.get("after").map(|after| parsed("after", after)).transpose()?;
    visit.show(move |visit| drop_screen(visit, after).boxed()).await
}

async fn drop_screen(visit: UiRequest, after: Option<u64>) -> Result<Screen, HttpFailure> {
    let filter = FileFilter { sight: visit.sight(), ..FileFilter::default() };
    let past = visit.desk.results.files(&filter, after, LISTED_FILES).await?;
    let waiting = super::file_approval::waiting(&visit).await;
    let mut uploads = visit.desk.uploads.of(&visit.by);
    uploads.retain(|upload| after.is_none() && past.files.iter().all(|file| file.id != upload.id.to_string()));
    let body = html! {
        .heading { h1 { "Files" } a href="/failures" { "Failures" } }
        @if visit.may(TokenRight::Settle) {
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
                        tr { td { a href=(path_of(&upload)) { (written(&upload.name)) } } td .right { (state(&upload.pass())) } }
                    }
                } }
            }
        }
        @if let Some(waiting) = waiting { section #waiting .card { (waiting) } }
        @if !past.files.is_empty() || !visit.may(TokenRight::Settle) {
            section #past .card {
                h2 { "File results" }
                @if past.files.is_empty() { p .empty { "No file was sent in the last 30 days." } } @else { (file_results::table(&past.files)) }
                .pages {
                    @if after.is_some() { a href="/files" { "← Newest" } }
                    @if let Some(next) = &past.next { a #older href={ "/files?after=" (next) } { "Older →" } }
                }
            }
        }
    };
    Ok(Screen::new("Files", body).under("/files"))
}

pub(super) async fn receive(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
    request: Request,
) -> Result<Redirect, HttpFailure> {
    let (desk, by) = (&visit.desk, &visit.by);
    by.token.may(TokenRight::Settle)?;
    let name = asked.get("name").unwrap_or("trades").chars().take(NAME_CHARACTERS_MAX).collect();
    let file = desk.engine.spool().receive(request.into_body().into_data_stream()).await?;
    let upload = desk.uploads.add(by, desk.results.next_id(), name, file)?;
    upload.begin(desk, by, FileOptions { dry_run: true, keep: true, ..FileOptions::default() }, None);
    Ok(Redirect::to(&path_of(&upload)))
}

pub(super) async fn show(
    visit: UiRequest,
    PathParameter(id): PathParameter,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let Some(upload) = found(&visit, &id).ok().filter(|_| asked.given().next().is_none()) else {
        let file = visit.desk.results.file(&visit.sight(), id.parse().unwrap_or_default()).await;
        let id = file.map_err(|absent| if absent.kind == ProblemKind::NotFound { gone() } else { absent })?.id;
        return visit.show(move |visit| file_results::screen(visit, id.clone(), asked.clone()).boxed()).await;
    };
    let may_save = visit.by.token.may(TokenRight::Administer).is_ok();
    // Ignore an unreadable mappings file here, because the dry run fails and reports it.
    let saved = visit.desk.blocking(|desk| Ok(desk.engine.files().mappings().all().unwrap_or_default())).await?;
    let choices = MappingChoices { saved: saved.into_iter().map(|mapping| mapping.name).collect(), may_save };
    visit.show(move |_visit| ready(Ok(screen(&upload, &choices))).boxed()).await
}

/// Handles an upload's form, which applies the chosen options, repeats the dry run, settles the file or stops
/// processing.
pub(super) async fn decide(
    visit: UiRequest,
    PathParameter(id): PathParameter,
    values: FormValues,
) -> Result<Redirect, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    let upload = found(&visit, &id)?;
    let before = upload.pass().options;
    let before = if values.get("action") == Some("forget") {
        FileOptions { keep: before.keep, ..FileOptions::default() }
    } else {
        before
    };
    let mut options = FileOptions { dry_run: values.get("action") != Some("settle"), ..before };
    for (field, value) in values.given().filter(|_| values.get("action") != Some("forget")) {
        // several questions may be about columns, and each has a field of its own
        let option = field.split('-').next().unwrap_or_default();
        if !matches!(option, "action" | "save_mapping") {
            options.answer(option, value)?;
        }
    }
    let save_as = values.get("save_mapping").filter(|_| values.get("action") == Some("check"));
    let save_as = save_as.map(|name| SavedMapping::valid_name("save_mapping", name)).transpose()?;
    if save_as.is_some() {
        visit.by.token.may(TokenRight::Administer)?;
    }
    match values.get("action") {
        Some("stop") => upload.stop(),
        _ => upload.begin(&visit.desk, &visit.by, options, save_as),
    }
    Ok(Redirect::to(&path_of(&upload)))
}

pub(super) async fn download(visit: UiRequest, PathParameter(id): PathParameter) -> Result<Response, HttpFailure> {
    let Ok(upload) = found(&visit, &id) else {
        return crate::http::results::answer_file(&visit.desk, &visit.sight(), &id).await;
    };
    let Some(RunOutcome::Completed { answer, media_type, extension }) = upload.pass().end else {
        return Err(Problem::new(ProblemKind::NotFound, "this file has no response file yet").into());
    };
    let stem = file_stem(upload.name.rsplit_once('.').map_or(&upload.name, |(stem, _)| stem));
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_LENGTH, answer.bytes().to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{stem}-answer.{extension}\"")),
    ];
    Ok((headers, Body::from_stream(answer.chunks())).into_response())
}

fn found(visit: &UiRequest, id: &str) -> Result<Arc<Upload>, Problem> {
    visit.desk.uploads.of(&visit.by).into_iter().find(|upload| upload.id.to_string() == id).ok_or_else(gone)
}

fn gone() -> Problem {
    let why = format!(
        "the desk retains file results for 30 days, but keeps only the last {UPLOADS_MAX} uploads, and only until it \
         stops. Upload the file again: no line settles twice"
    );
    Problem::new(ProblemKind::NotFound, why)
}

fn path_of(upload: &Upload) -> String {
    format!("/files/{}", upload.id)
}

fn state(pass: &UploadRun) -> Markup {
    let (class, text) = match (&pass.end, pass.options.dry_run) {
        (None, true) => ("", "being checked"),
        (None, false) => ("open", "settling"),
        (Some(RunOutcome::Ambiguous(_)), _) => ("open", "needs an answer"),
        (Some(RunOutcome::Completed { .. }), true) if pass.settled_before > 0 && pass.new_lines() == 0 => {
            ("settled", "already settled")
        }
        (Some(RunOutcome::Completed { .. }), true) => ("open", "checked, not settled"),
        (Some(RunOutcome::Completed { .. }), false) if pass.awaited.is_some() => ("open", "awaiting approval"),
        (Some(RunOutcome::Completed { .. }), false) if pass.count(LineStatus::Failed) > 0 => {
            ("failed", "done, with failures")
        }
        (Some(RunOutcome::Completed { .. }), false)
            if pass.options.keep && pass.lines > Some(pass.count(LineStatus::Settled)) =>
        {
            ("open", "queued")
        }
        (Some(RunOutcome::Completed { .. }), false) => ("settled", "done"),
        (Some(RunOutcome::Failed(_)), _) => ("failed", "failed"),
        (Some(RunOutcome::Stopped), _) => ("", "stopped"),
    };
    html! { span class={ "badge " (class) } { (text) } }
}

fn screen(upload: &Upload, choices: &MappingChoices) -> Screen {
    let (pass, path) = (upload.pass(), path_of(upload));
    let body = html! {
        #state .heading data-live { h1 { (written(&upload.name)) " " (state(&pass)) } }
        section .card {
            #progress .stack data-live { @if let Some(lines) = pass.lines { (progress(&pass, lines)) } }
            form #next .stack data-live method="post" action=(path) { (next_step(&pass, &path, choices)) }
        }
        #sums data-live { (sums(&pass.sums)) }
        #columns data-live { @if let Some(reading) = &pass.reading { (columns(reading)) } }
        #failed data-live { (lines("Failed lines", &pass.failed, pass.count(LineStatus::Failed))) }
        #lines data-live {
            @let title = if pass.options.dry_run { "Preview" } else { "Results by line" };
            (lines(title, &pass.first, pass.counts.values().sum::<u64>() - pass.count(LineStatus::Failed)))
        }
    };
    Screen::new(&upload.name, body).under("/files").live(pass.end.is_none())
}

fn progress(pass: &UploadRun, lines: u64) -> Markup {
    html! {
        dl .facts {
            div { dt { "Lines" } dd .figure { (number(lines)) } }
            @for (status, count) in pass.counts.iter().rev() {
                div { dt { (sentence(status).trim_end_matches('.')) } dd .figure data-count=(status) { (number(count)) } }
            }
            @if pass.settled_before > 0 { div { dt { "Already settled" } dd .figure data-count="before" { (number(pass.settled_before)) } } }
        }
        @if pass.end.is_none() { progress max=(lines.max(1)) value=(pass.counts.values().sum::<u64>()) aria-label="Lines processed" {} }
    }
}

fn next_step(pass: &UploadRun, path: &str, choices: &MappingChoices) -> Markup {
    let again = html! { button name="action" value="check" { "Check again" } };
    let has_answers = pass.options.answers != FileMapping::default() || pass.options.mapping.is_some();
    let forget =
        html! { @if has_answers { button name="action" value="forget" formnovalidate { "Reset my answers" } } };
    html! {
        @if pass.is_repeated { p .wrong role="alert" { "The date or the address book has changed, so the file was checked again. Nothing has settled." } }
        @if matches!(pass.end, Some(RunOutcome::Completed { .. })) && pass.options.dry_run { (consequence(pass)) }
        @match &pass.end {
            None => .actions {
                // Hide Stop during a dry run, because the Settle button could replace it just as the user clicks.
                @if !pass.options.dry_run { button name="action" value="stop" { "Stop" } }
                span .hint { @if pass.lines.is_none() { "Reading the file…" } @else { "Processing continues if you leave this page." } }
            },
            Some(RunOutcome::Ambiguous(questions)) => {
                p { "This file can be read in more than one way. Nothing has settled." }
                @for (number, asked) in questions.iter().enumerate() { (question(number, asked)) }
                (own_answers(choices, pass.save_as.as_deref()))
                .actions { button .primary name="action" value="check" { "Apply answers" } (forget) }
            },
            Some(RunOutcome::Completed { .. }) => .actions {
                @let new = pass.new_lines();
                @if pass.options.dry_run && pass.count(LineStatus::Understood) > 0 {
                    button .primary[new > 0] name="action" value="settle" {
                        @if new == 0 { "Report on each line" } @else { "Settle\u{a0}" (number(new)) "\u{a0}" @if new == 1 { "line" } @else { "lines" } }
                    }
                }
                @if let Some(file) = pass.awaited { a #approve .button href=(super::file_approval::path_of(file)) { "Review for approval" } }
                a #answer .button.primary[!pass.options.dry_run] href={ (path) "/answer" } download { "Download all results" }
                (again)
                @if pass.options.dry_run { (other_way(pass)) (forget) } @else { a href={ (path) "?after=0" } { "Browse all lines" } }
                @if pass.options.dry_run && new > 0 { span .hint { "The check did not settle or reserve anything." } }
            },
            Some(RunOutcome::Failed(why)) => { (problem(why)) (own_answers(choices, pass.save_as.as_deref())) .actions { (again) @if pass.options.dry_run { (other_way(pass)) } (forget) a href="/files" { "Upload another file" } } },
            Some(RunOutcome::Stopped) => .actions {
                (again)
                @if !pass.options.dry_run { span .hint { "Lines that were in flight may still have settled. Check the file again to see which." } }
            },
        }
    }
}

/// Explains what the Settle button will do.
fn consequence(pass: &UploadRun) -> Markup {
    html! {
        p #consequence {
            @if pass.options.keep {
                "Each line is queued, and settles automatically as soon as it is due, matched and funded. "
                "A trade that names a counterparty instead of buyer and seller waits for that firm's side. "
            } @else if !pass.needs_approval {
                "Each line settles now or not at all. Lines that are future-dated or have insufficient funds must be \
                 resubmitted. "
            }
            @if pass.needs_approval { strong { "The file's totals exceed an approval threshold, so its new lines \
                wait until someone else approves the file. " } }
            "Settlements cannot be undone."
        }
    }
}

/// Renders the button that repeats the dry run with queueing toggled.
fn other_way(pass: &UploadRun) -> Markup {
    html! {
        button #keep name="keep" value=(!pass.options.keep) formnovalidate {
            @if pass.options.keep { "Check without queueing" } @else { "Check with queueing" }
        }
    }
}

fn sums(sums: &[FileSumView]) -> Markup {
    let mut shown: Vec<&FileSumView> = sums.iter().collect();
    shown.sort_by_key(|sum| sum.lacks.is_none());
    html! {
        @if !sums.is_empty() {
            section .card {
                h2 { "Totals" }
                .scrolls tabindex="0" role="region" aria-label="Totals by party and asset" { table .sums {
                    thead { tr { th { "Party" } th .right { "Delivers" } th .right { "Receives" } th .right { "Available" } th .right { "Funds" } } }
                    tbody { @for sum in shown.iter().take(SHOWN_SUMS_MAX) {
                        tr {
                            td { span .party { (written(&sum.party)) } }
                            td .right { (amount(&sum.delivers)) }
                            td .right { (amount(&sum.receives)) }
                            td .right { @if let Some(free) = &sum.free { (amount(free)) } }
                            td .right { @match (&sum.lacks, &sum.free) {
                                (Some(lacks), _) => span .badge.failed { "short by " (amount(lacks)) },
                                (None, None) => span .badge { "unknown" },
                                (None, Some(_)) if sum.depends_on_receipts => span .badge.open { "depends on incoming funds" },
                                (None, Some(_)) => span .badge.settled { "enough" },
                            } }
                        }
                    } }
                } }
                @if sums.len() > SHOWN_SUMS_MAX { p .hint { "Showing " (SHOWN_SUMS_MAX) " of " (counted(sums.len(), "total", "totals")) "." } }
            }
        }
    }
}

fn lines(title: &str, shown: &[LineResult], all: u64) -> Markup {
    html! {
        @if !shown.is_empty() {
            section .card {
                h2 { (title) }
                (line_table(shown))
                @if shown.len() == SHOWN_LINES_MAX {
                    p .hint { "Showing the first " (SHOWN_LINES_MAX) " of " (counted(all, "line", "lines")) ". The download contains all lines." }
                }
            }
        }
    }
}
