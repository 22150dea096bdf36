//! Renders stored file results: the list of files, and the result of each line in a file.

use desk_engine::{FileInstructions, FileState, FileSummary, LineResult, PastProblem, QueuedKey};
use maud::{Markup, html};
use rest::HttpFailure;

use super::components::{format_sentence, number_markup, pluralise, untrusted_text_markup};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results;

const ROWS_PER_PAGE: usize = 100;

pub(super) async fn render_results_screen(
    ui_request: UiRequest,
    id: String,
    query: FormValues,
) -> Result<Screen, HttpFailure> {
    let (store, path) = (&ui_request.desk.result_store, format!("/files/{id}"));
    let file = store.file_summary(&ui_request.visibility(), results::parse_id("file", &id)?).await?;
    let (status, after) = (
        results::parse_line_status(query.get("status"))?,
        results::parse_optional_number("after", query.get("after"))?,
    );
    let page = store.line_results(&file, status, after.unwrap_or_default(), ROWS_PER_PAGE).await?;
    let file_instructions = results::load_queued_file_instructions(
        &ui_request.desk,
        &ui_request.visibility(),
        &file,
        after.unwrap_or_default(),
    )
    .await?;
    let link = |status: &str, after: u64| {
        format!(
            "{path}?{}",
            query.with_field("status", status).with_field("after", &after.to_string()).query_string()
        )
    };
    let body = html! {
        #state .heading data-live { h1 { (render_file_name(&file)) " " (state_badge(&file)) } }
        section #summary .card data-live {
            p .hint { "Sent by " (untrusted_text_markup(&file.sender)) ", " (render_timestamp(&file.time)) " UTC" }
            @if let Some(problem) = &file.problem { .problem { p { (format_sentence(&problem.detail)) } p .hint { "No lines were executed. " (error_link(problem)) } } } @else {
                dl .facts {
                    div { dt { "Lines" } dd .figure { a href=(link("", 0)) { (number_markup(file.lines)) } } }
                    @for (status, count) in file.results.iter().rev() {
                        div { dt { (format_sentence(status).trim_end_matches('.')) } dd .figure data-count=(status) { a href=(link(status, 0)) { (number_markup(count)) } } }
                    }
                }
            }
            @if let Some(file_instructions) = &file_instructions { (render_instruction_states(file_instructions)) }
            @if file.state == FileState::Interrupted { p .wrong { "Processing was interrupted, and later lines may \
                also have settled. Resubmit the file. No line settles twice." } }
            @if file.is_cut { p .hint { "This file is too long to store in full, so its later lines are only \
                counted. All of its failures are searchable." } }
            .actions {
                @if file_instructions.as_ref().is_some_and(|file_instructions| file_instructions.approval.is_some()) {
                    a #approve .button.primary href=(super::file_approval::approval_path(&id)) { "Review for approval" }
                }
                @if file.has_response() { a #answer .button href={ (path) "/answer" } download { "Download the response file" } }
                @if file.results.contains_key("failed") { a href={ "/failures?state=any&file=" (id) } { "View failures" } }
            }
        }
        #lines data-live {
            @if !page.lines.is_empty() {
                section .card {
                    h2 { @match status { Some(status) => { "Lines with status “" (status) "”" }, None => "Results by line" } }
                    (render_line_table(&page.lines))
                    .pages {
                        @if after.is_some_and(|after| after > 0) { a href=(link(status.unwrap_or_default(), 0)) { "← First" } }
                        @if let Some(next) = page.next_page_cursor { a #older href=(link(status.unwrap_or_default(), next)) { "Next →" } }
                    }
                }
            }
        }
    };
    let title = file.name.clone().unwrap_or_else(|| "File".to_owned());
    Ok(Screen::new(title, body).in_section("/files").with_auto_updates(file.state == FileState::Running))
}

pub(super) fn render_file_table(files: &[FileSummary]) -> Markup {
    html! {
        table .stacked.results {
            thead { tr { th { "File" } th { "Results" } th { "Sent (UTC)" } th .right { "State" } } }
            tbody { @for file in files {
                tr {
                    td { a href={ "/files/" (file.id) "?after=0" } { (render_file_name(file)) } }
                    td {
                        @if let Some(problem) = &file.problem { (untrusted_text_markup(&problem.detail)) }
                        @for (index, (status, count)) in file.results.iter().rev().enumerate() { @if index > 0 { ", " } (pluralise(count, status, status)) }
                    }
                    td .hint { (render_timestamp(&file.time)) " by " (untrusted_text_markup(&file.sender)) }
                    td .right { (state_badge(file)) }
                }
            } }
        }
    }
}

pub(super) fn render_instruction_states(queued: &FileInstructions) -> Markup {
    html! {
        @if !queued.states.is_empty() {
            p #now {
                "Current state of its instructions: "
                @for (index, (state, count)) in queued.states.iter().enumerate() { @if index > 0 { ", " } (number_markup(count)) " " (state.replace('_', " ")) }
                "."
            }
        }
    }
}

fn render_file_name(file: &FileSummary) -> Markup {
    html! { @match &file.name { Some(name) => (untrusted_text_markup(name)), None => { "File " (file.id) } } }
}

fn state_badge(file: &FileSummary) -> Markup {
    let (class, text) = match file.state {
        FileState::Running => ("open", "settling"),
        FileState::Done if file.needs_attention => ("failed", "done, with failures"),
        FileState::Done if file.is_kept && file.results.keys().any(|status| status != "settled") => ("", "queued"),
        FileState::Done => ("settled", "done"),
        FileState::Interrupted => ("failed", "interrupted"),
        FileState::Refused => ("failed", "refused"),
    };
    html! { span class={ "badge " (class) } { (text) } }
}

pub(super) fn render_line_table(lines: &[LineResult]) -> Markup {
    html! {
        table .stacked.lines {
            thead { tr { th { "Line" } th { "Reference" } th { "Interpretation" } th .right { "Result" } } }
            tbody { @for line in lines { (render_line_row(line)) } }
        }
    }
}

fn render_line_row(line: &LineResult) -> Markup {
    let reference = untrusted_text_markup(line.reference.as_deref().unwrap_or_default());
    html! {
        tr {
            td .hint { (line.line) }
            td { @match (&line.position, &line.instruction) {
                (Some(position), _) => a href={ "/settlements/" (position) } { (reference) },
                (None, Some(queued)) => a href=(instruction_path(queued)) { (reference) },
                (None, None) => (reference),
            } }
            td {
                bdi { (line.understood.as_deref().unwrap_or_default()) }
                @for warning in &line.warnings { p .wrong { "Warning: " (untrusted_text_markup(warning)) } }
                @if let Some(problem) = &line.problem { p .wrong { (untrusted_text_markup(&problem.detail)) " (" (problem.code) " " (problem.name) ")" } }
            }
            td .right { span class={ "badge " (status_class(&line.status)) } { (line.status) } }
        }
    }
}

fn instruction_path(queued: &QueuedKey) -> String {
    let name = [("party", &queued.party), ("reference", &queued.reference)];
    format!("/instruction?{}", serde_urlencoded::to_string(name).unwrap_or_default())
}

/// Returns the CSS class of a line status. Statuses that wait for another party or user are styled like an open
/// proposal.
fn status_class(status: &str) -> &str {
    match status {
        "settled" | "failed" => status,
        "expired" => "failed",
        "open" | "unmatched" | "lacking funds" | "awaiting approval" => "open",
        _ => "",
    }
}

/// Renders an error's code and name as a link to its documentation.
pub(super) fn error_link(problem: &PastProblem) -> Markup {
    // The catalogue lists a restriction's code under another name.
    let is_listed = problem.name != ledger::controls::RestrictionNotice::NAME;
    html! { a href=[is_listed.then(|| format!("/v1/errors/{}", problem.code))] { (problem.code) " " (problem.name) } }
}

/// Renders an RFC 3339 timestamp to the second.
pub(super) fn render_timestamp(time: &str) -> Markup {
    html! { time datetime=(time) { (time.get(.."2026-01-01T00:00:00".len()).unwrap_or(time).replace('T', " ")) } }
}

/// Renders an amount such as `1000.50 USD`. Text in any other form is shown as the sender wrote it.
pub(super) fn render_amount_text(text: &str) -> Markup {
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.split_once(' ').filter(|(digits, _)| is_number(digits)) {
        Some((digits, asset)) => {
            html! { span .amount { (number_markup(digits)) " " span .asset { (untrusted_text_markup(asset)) } } }
        }
        None => untrusted_text_markup(text),
    }
}
