//! The search screen for failed instructions, and their summary on the Today screen.

use axum::response::{Redirect, Response};
use desk_engine::{FailureFilter, FailureState, FailureView, FileFilter, WrittenTerms};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters};

use super::components::{format_sentence, untrusted_text_markup};
use super::file_results::{self, error_link, render_amount_text, render_timestamp};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results::{self, parse_failure_state, parse_optional_number};
use crate::period::{parse_period_end, parse_period_start};
use crate::tokens::TokenRight;

const ROWS_PER_PAGE: usize = 30;
/// The maximum number of rows in each of the Today screen's lists of failed instructions and files with problems.
const TODAY_SCREEN_ROWS_MAX: usize = 5;

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.show(move |ui_request| render(ui_request, query.clone()).boxed()).await
}

pub(super) async fn dismiss(ui_request: UiRequest, PathParameter(id): PathParameter) -> Result<Redirect, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    results::dismiss_if_permitted(&ui_request.desk, &ui_request.principal, &id).await?;
    Ok(Redirect::to("/failures"))
}

/// Renders a card that lists the newest unresolved failures and the files that have problems or await approval. Returns
/// `None` if there is nothing to list.
pub(super) async fn render_needs_attention_card(ui_request: &UiRequest) -> Result<Option<Markup>, Problem> {
    let store = &ui_request.desk.result_store;
    let open = FailureFilter {
        visibility: ui_request.visibility(),
        state: Some(FailureState::Open),
        ..FailureFilter::default()
    };
    let page = store.list_failures(&open, None, TODAY_SCREEN_ROWS_MAX).await?;
    let file_filter =
        FileFilter { visibility: ui_request.visibility(), needs_attention: true, ..FileFilter::default() };
    let files = store.list_files(&file_filter, None, TODAY_SCREEN_ROWS_MAX).await?.files;
    let approval_list = super::file_approval::render_files_awaiting_approval(ui_request).await;
    Ok((!page.failures.is_empty() || !files.is_empty() || approval_list.is_some()).then(|| {
        html! {
            section #failures .card {
                @if let Some(approval_list) = approval_list { (approval_list) }
                @if !page.failures.is_empty() {
                    .heading { h2 { "Failed" } a href="/failures" { @if page.next.is_some() { "More failures" } @else { "Search failures" } } }
                    (render_failure_table(ui_request, &page.failures))
                }
                @if !files.is_empty() {
                    .heading { h2 { "Files with problems" } a href="/files" { "All files" } }
                    (file_results::render_file_table(&files))
                }
            }
        }
    }))
}

async fn render(ui_request: UiRequest, query: FormValues) -> Result<Screen, HttpFailure> {
    let get_owned = |name| query.get(name).map(str::to_owned);
    let filter = FailureFilter {
        visibility: ui_request.visibility(),
        state: parse_failure_state(query.get("state"))?,
        reference: get_owned("reference"),
        party: get_owned("party"),
        amount: get_owned("amount"),
        asset: get_owned("asset"),
        file_id: parse_optional_number("file", query.get("file"))?,
        start_time: query.get("since").map(|text| parse_period_start(&ui_request.desk, "since", text)).transpose()?,
        end_time: query.get("until").map(|text| parse_period_end(&ui_request.desk, "until", text)).transpose()?,
    };
    let page = ui_request
        .desk
        .result_store
        .list_failures(&filter, parse_optional_number("after", query.get("after"))?, ROWS_PER_PAGE)
        .await?;
    let body = html! {
        .heading { h1 { "Failures" } a href="/files" { "File results" } }
        section .card {
            (search_form(&query))
            #found .stack data-live {
                @match (page.failures.is_empty(), &page.next) {
                    (false, _) => (render_failure_table(&ui_request, &page.failures)),
                    (true, Some(_)) => p .empty { "No matches on this page. Older failures may match." },
                    (true, None) if query.non_empty_fields().next().is_none() => p .empty { "No failures need attention." },
                    (true, None) => p .empty { "No failures in the last 30 days match." },
                }
                @if page.next.is_some() || query.get("after").is_some() {
                    .pages {
                        @if query.get("after").is_some() { a #newest href={ "/failures?" (query.with_field("after", "").query_string()) } { "← Newest" } }
                        @if let Some(next) = &page.next { a #older href={ "/failures?" (query.with_field("after", next).query_string()) } { "Older →" } }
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

fn render_failure_table(ui_request: &UiRequest, failures: &[FailureView]) -> Markup {
    html! {
        table .stacked.results {
            thead { tr { th { "Reference" } th { "Instruction and error" } th { "Sent (UTC)" } th .right { "State" } } }
            tbody { @for failure in failures { (render_failure_row(ui_request, failure)) } }
        }
    }
}

fn render_failure_row(ui_request: &UiRequest, failure: &FailureView) -> Markup {
    let reference = failure.reference.as_deref().unwrap_or("No reference");
    html! {
        tr {
            td { (untrusted_text_markup(reference)) }
            td {
                p { (describe_terms(&failure.instruction)) }
                p .wrong { bdi { (format_sentence(&failure.problem.detail)) } " " (error_link(&failure.problem)) }
                @if failure.state == FailureState::Open { p .hint { (remedy_text(failure)) } }
            }
            td .hint {
                (render_timestamp(&failure.time)) " by " (untrusted_text_markup(&failure.sender))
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
                FailureState::Dismissed => span .badge { "dismissed by " (untrusted_text_markup(failure.dismissed_by.as_deref().unwrap_or_default())) },
            } }
        }
    }
}

fn describe_terms(terms: &WrittenTerms) -> Markup {
    let party = |name: &str| html! { span .party { (untrusted_text_markup(name)) } };
    html! {
        @if let Some(action) = &terms.action { (format_sentence(action).trim_end_matches('.')) ": " }
        @if let Some(name) = &terms.party { (party(name)) }
        @if let Some(delivered) = &terms.deliver { " delivers " (render_amount_text(delivered)) }
        @if let Some(name) = &terms.counterparty { @if terms.deliver.is_some() { " to " } @else { " with " } (party(name)) }
        @if let Some(received) = &terms.receive { @if terms.deliver.is_some() { " against " } @else { " receives " } (render_amount_text(received)) }
    }
}

fn remedy_text(failure: &FailureView) -> &'static str {
    match (failure.problem.is_unknown, failure.problem.code, failure.file.is_some()) {
        (true, ..) => "The outcome is unknown. Resubmit the same instruction, which settles at most once.",
        (false, proto::problem::codes::REFERENCE_ALREADY_USED, _) => {
            "If this is a new trade, submit it under a new reference. Then dismiss this failure."
        }
        (false, _, true) => "Fix the problem and resubmit the whole file.",
        (false, _, false) => "Fix the problem and resubmit the instruction under the same reference.",
    }
}
