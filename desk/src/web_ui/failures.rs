//! The search screen for failed instructions, and their summary on the Today screen.

use axum::response::{Redirect, Response};
use desk_engine::{FailureFilter, FailureState, FailureView, FileFilter, WrittenTerms};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters};

use super::components::{sentence, untrusted_text};
use super::file_results::{self, amount, error_link, timestamp};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results::{self, parse_failure_state, parse_optional_number};
use crate::period::{period_end, period_start};
use crate::tokens::TokenRight;

const ROWS_PER_PAGE: usize = 30;
/// The maximum number of rows in each of the Today screen's lists of failed instructions and files with problems.
const ATTENTION_ROWS: usize = 5;

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.show(move |ui_request| render(ui_request, query.clone()).boxed()).await
}

pub(super) async fn dismiss(ui_request: UiRequest, PathParameter(id): PathParameter) -> Result<Redirect, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    results::dismiss(&ui_request.desk, &ui_request.principal, &id).await?;
    Ok(Redirect::to("/failures"))
}

/// Renders a card that lists the newest unresolved failures and the files that have problems or await approval. Returns
/// `None` if there is nothing to list.
pub(super) async fn attention_card(ui_request: &UiRequest) -> Result<Option<Markup>, Problem> {
    let store = &ui_request.desk.results;
    let open = FailureFilter {
        visibility: ui_request.visibility(),
        state: Some(FailureState::Open),
        ..FailureFilter::default()
    };
    let page = store.failures(&open, None, ATTENTION_ROWS).await?;
    let unfinished = FileFilter { visibility: ui_request.visibility(), needs_attention: true, ..FileFilter::default() };
    let files = store.files(&unfinished, None, ATTENTION_ROWS).await?.files;
    let waiting = super::file_approval::files_awaiting_approval(ui_request).await;
    Ok((!page.failures.is_empty() || !files.is_empty() || waiting.is_some()).then(|| {
        html! {
            section #failures .card {
                @if let Some(waiting) = waiting { (waiting) }
                @if !page.failures.is_empty() {
                    .heading { h2 { "Failed" } a href="/failures" { @if page.next.is_some() { "More failures" } @else { "Search failures" } } }
                    (table(ui_request, &page.failures))
                }
                @if !files.is_empty() {
                    .heading { h2 { "Files with problems" } a href="/files" { "All files" } }
                    (file_results::table(&files))
                }
            }
        }
    }))
}

async fn render(ui_request: UiRequest, query: FormValues) -> Result<Screen, HttpFailure> {
    let owned = |name| query.get(name).map(str::to_owned);
    let filter = FailureFilter {
        visibility: ui_request.visibility(),
        state: parse_failure_state(query.get("state"))?,
        reference: owned("reference"),
        party: owned("party"),
        amount: owned("amount"),
        asset: owned("asset"),
        file: parse_optional_number("file", query.get("file"))?,
        since: query.get("since").map(|text| period_start(&ui_request.desk, "since", text)).transpose()?,
        until: query.get("until").map(|text| period_end(&ui_request.desk, "until", text)).transpose()?,
    };
    let page = ui_request
        .desk
        .results
        .failures(&filter, parse_optional_number("after", query.get("after"))?, ROWS_PER_PAGE)
        .await?;
    let body = html! {
        .heading { h1 { "Failures" } a href="/files" { "File results" } }
        section .card {
            (search_form(&query))
            #found .stack data-live {
                @match (page.failures.is_empty(), &page.next) {
                    (false, _) => (table(&ui_request, &page.failures)),
                    (true, Some(_)) => p .empty { "No matches on this page. Older failures may match." },
                    (true, None) if query.non_empty().next().is_none() => p .empty { "No failures need attention." },
                    (true, None) => p .empty { "No failures in the last 30 days match." },
                }
                @if page.next.is_some() || query.get("after").is_some() {
                    .pages {
                        @if query.get("after").is_some() { a #newest href={ "/failures?" (query.with("after", "").query()) } { "← Newest" } }
                        @if let Some(next) = &page.next { a #older href={ "/failures?" (query.with("after", next).query()) } { "Older →" } }
                    }
                }
            }
        }
    };
    Ok(Screen::new("Failures", body).in_section("/").with_auto_updates(true))
}

fn search_form(query: &FormValues) -> Markup {
    let texts = [("reference", "Reference contains"), ("amount", "Amount"), ("asset", "Asset"), ("party", "Party")];
    html! {
        form .filters.search role="search" action="/failures" {
            @for (name, label) in texts { input type="search" name=(name) value=[query.get(name)] placeholder=(label) aria-label=(label) size="10"; }
            select name="state" aria-label="State" {
                @for (name, label) in [("open", "Open"), ("resolved", "Resolved"), ("dismissed", "Dismissed"), ("any", "Any state")] {
                    option value=(name) selected[query.get("state") == Some(name)] { (label) }
                }
            }
            @for (name, label) in [("since", "From"), ("until", "To")] {
                label .day { (label) input type="date" name=(name) value=[query.get(name)]; }
            }
            @if let Some(file) = query.get("file") { input type="hidden" name="file" value=(file); }
            button { "Search" }
        }
    }
}

fn table(ui_request: &UiRequest, failures: &[FailureView]) -> Markup {
    html! {
        table .stacked.results {
            thead { tr { th { "Reference" } th { "Instruction and error" } th { "Sent (UTC)" } th .right { "State" } } }
            tbody { @for failure in failures { (row(ui_request, failure)) } }
        }
    }
}

fn row(ui_request: &UiRequest, failure: &FailureView) -> Markup {
    let reference = failure.reference.as_deref().unwrap_or("No reference");
    html! {
        tr {
            td { (untrusted_text(reference)) }
            td {
                p { (describe_terms(&failure.instruction)) }
                p .wrong { bdi { (sentence(&failure.problem.detail)) } " " (error_link(&failure.problem)) }
                @if failure.state == FailureState::Open { p .hint { (advice(failure)) } }
            }
            td .hint {
                (timestamp(&failure.time)) " by " (untrusted_text(&failure.sender))
                @if let (Some(file), Some(line)) = (&failure.file, failure.line) {
                    p { a href={ "/files/" (file) "?after=" (line.saturating_sub(1)) } { "Line " (line) " of a file" } }
                }
                @if failure.attempts > 1 { p { (failure.attempts) " attempts" } }
            }
            td .right { @match failure.state {
                FailureState::Open if ui_request.has_right(TokenRight::Settle) => form method="post" action={ "/failures/" (failure.id) "/dismiss" } {
                    button aria-label={ "Dismiss " (client::visible_text(reference)) } { "Dismiss" }
                },
                FailureState::Open => span .badge.failed { "open" },
                FailureState::Resolved => span .badge.settled { "resolved" },
                FailureState::Dismissed => span .badge { "dismissed by " (untrusted_text(failure.dismissed_by.as_deref().unwrap_or_default())) },
            } }
        }
    }
}

fn describe_terms(terms: &WrittenTerms) -> Markup {
    let party = |name: &str| html! { span .party { (untrusted_text(name)) } };
    html! {
        @if let Some(action) = &terms.action { (sentence(action).trim_end_matches('.')) ": " }
        @if let Some(name) = &terms.party { (party(name)) }
        @if let Some(delivered) = &terms.deliver { " delivers " (amount(delivered)) }
        @if let Some(name) = &terms.counterparty { @if terms.deliver.is_some() { " to " } @else { " with " } (party(name)) }
        @if let Some(received) = &terms.receive { @if terms.deliver.is_some() { " against " } @else { " receives " } (amount(received)) }
    }
}

fn advice(failure: &FailureView) -> &'static str {
    match (failure.problem.is_unknown, failure.problem.code, failure.file.is_some()) {
        (true, ..) => "The outcome is unknown. Resubmit the same instruction, which settles at most once.",
        (false, proto::problem::codes::REFERENCE_TAKEN, _) => {
            "If this is a new trade, submit it under a new reference. Then dismiss this failure."
        }
        (false, _, true) => "Fix the problem and resubmit the whole file.",
        (false, _, false) => "Fix the problem and resubmit the instruction under the same reference.",
    }
}
