//! The search screen for failed instructions, and their summary on the Today screen.

use axum::response::{Redirect, Response};
use desk_engine::{FailureFilter, FailureState, FailureView, FileFilter, WrittenTerms};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters};

use super::components::{sentence, written};
use super::file_results::{self, amount, code, stamp};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results::{self, failure_state, number};
use crate::period::{period_end, period_start};
use crate::tokens::TokenRight;

const ROWS_PER_PAGE: usize = 30;
/// The number of failures, and separately of files, listed on the Today screen.
const ATTENTION_ROWS: usize = 5;

pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.show(move |visit| render(visit, asked.clone()).boxed()).await
}

pub(super) async fn dismiss(visit: UiRequest, PathParameter(id): PathParameter) -> Result<Redirect, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    results::dismiss(&visit.desk, &visit.by, &id).await?;
    Ok(Redirect::to("/failures"))
}

/// The newest open failures and the files that need attention or an approval, as one card. `None` if there are none.
pub(super) async fn attention(visit: &UiRequest) -> Result<Option<Markup>, Problem> {
    let store = &visit.desk.results;
    let open = FailureFilter { sight: visit.sight(), state: Some(FailureState::Open), ..FailureFilter::default() };
    let page = store.failures(&open, None, ATTENTION_ROWS).await?;
    let unfinished = FileFilter { sight: visit.sight(), needs_attention: true, ..FileFilter::default() };
    let files = store.files(&unfinished, None, ATTENTION_ROWS).await?.files;
    let waiting = super::file_approval::waiting(visit).await;
    Ok((!page.failures.is_empty() || !files.is_empty() || waiting.is_some()).then(|| {
        html! {
            section #failures .card {
                @if let Some(waiting) = waiting { (waiting) }
                @if !page.failures.is_empty() {
                    .heading { h2 { "Failed" } a href="/failures" { @if page.next.is_some() { "More failures" } @else { "Search failures" } } }
                    (table(visit, &page.failures))
                }
                @if !files.is_empty() {
                    .heading { h2 { "Files with problems" } a href="/files" { "All files" } }
                    (file_results::table(&files))
                }
            }
        }
    }))
}

async fn render(visit: UiRequest, asked: FormValues) -> Result<Screen, HttpFailure> {
    let owned = |name| asked.get(name).map(str::to_owned);
    let filter = FailureFilter {
        sight: visit.sight(),
        state: failure_state(asked.get("state"))?,
        reference: owned("reference"),
        party: owned("party"),
        amount: owned("amount"),
        asset: owned("asset"),
        file: number("file", asked.get("file"))?,
        since: asked.get("since").map(|text| period_start(&visit.desk, "since", text)).transpose()?,
        until: asked.get("until").map(|text| period_end(&visit.desk, "until", text)).transpose()?,
    };
    let page = visit.desk.results.failures(&filter, number("after", asked.get("after"))?, ROWS_PER_PAGE).await?;
    let body = html! {
        .heading { h1 { "Failures" } a href="/files" { "File results" } }
        section .card {
            (filters(&asked))
            #found .stack data-live {
                @match (page.failures.is_empty(), &page.next) {
                    (false, _) => (table(&visit, &page.failures)),
                    (true, Some(_)) => p .empty { "No matches on this page. Older failures may match." },
                    (true, None) if asked.given().next().is_none() => p .empty { "No failures need attention." },
                    (true, None) => p .empty { "No failures in the last 30 days match." },
                }
                @if page.next.is_some() || asked.get("after").is_some() {
                    .pages {
                        @if asked.get("after").is_some() { a #newest href={ "/failures?" (asked.with("after", "").query()) } { "← Newest" } }
                        @if let Some(next) = &page.next { a #older href={ "/failures?" (asked.with("after", next).query()) } { "Older →" } }
                    }
                }
            }
        }
    };
    Ok(Screen::new("Failures", body).under("/").live(true))
}

fn filters(asked: &FormValues) -> Markup {
    let texts = [("reference", "Reference contains"), ("amount", "Amount"), ("asset", "Asset"), ("party", "Party")];
    html! {
        form .filters.search role="search" action="/failures" {
            @for (name, label) in texts { input type="search" name=(name) value=[asked.get(name)] placeholder=(label) aria-label=(label) size="10"; }
            select name="state" aria-label="State" {
                @for (name, label) in [("open", "Open"), ("resolved", "Resolved"), ("dismissed", "Dismissed"), ("any", "Any state")] {
                    option value=(name) selected[asked.get("state") == Some(name)] { (label) }
                }
            }
            @for (name, label) in [("since", "From"), ("until", "To")] {
                label .day { (label) input type="date" name=(name) value=[asked.get(name)]; }
            }
            @if let Some(file) = asked.get("file") { input type="hidden" name="file" value=(file); }
            button { "Search" }
        }
    }
}

fn table(visit: &UiRequest, failures: &[FailureView]) -> Markup {
    html! {
        table .stacked.results {
            thead { tr { th { "Reference" } th { "Instruction and error" } th { "Sent (UTC)" } th .right { "State" } } }
            tbody { @for failure in failures { (row(visit, failure)) } }
        }
    }
}

fn row(visit: &UiRequest, failure: &FailureView) -> Markup {
    let reference = failure.reference.as_deref().unwrap_or("No reference");
    html! {
        tr {
            td { (written(reference)) }
            td {
                p { (words(&failure.instruction)) }
                p .wrong { bdi { (sentence(&failure.problem.detail)) } " " (code(&failure.problem)) }
                @if failure.state == FailureState::Open { p .hint { (advice(failure)) } }
            }
            td .hint {
                (stamp(&failure.time)) " by " (written(&failure.sender))
                @if let (Some(file), Some(line)) = (&failure.file, failure.line) {
                    p { a href={ "/files/" (file) "?after=" (line.saturating_sub(1)) } { "Line " (line) " of a file" } }
                }
                @if failure.attempts > 1 { p { (failure.attempts) " attempts" } }
            }
            td .right { @match failure.state {
                FailureState::Open if visit.may(TokenRight::Settle) => form method="post" action={ "/failures/" (failure.id) "/dismiss" } {
                    button aria-label={ "Dismiss " (client::visible_text(reference)) } { "Dismiss" }
                },
                FailureState::Open => span .badge.failed { "open" },
                FailureState::Resolved => span .badge.settled { "resolved" },
                FailureState::Dismissed => span .badge { "dismissed by " (written(failure.dismissed_by.as_deref().unwrap_or_default())) },
            } }
        }
    }
}

fn words(terms: &WrittenTerms) -> Markup {
    let party = |name: &str| html! { span .party { (written(name)) } };
    html! {
        @if let Some(action) = &terms.action { (sentence(action).trim_end_matches('.')) ": " }
        @if let Some(name) = &terms.party { (party(name)) }
        @if let Some(given) = &terms.deliver { " delivers " (amount(given)) }
        @if let Some(name) = &terms.counterparty { @if terms.deliver.is_some() { " to " } @else { " with " } (party(name)) }
        @if let Some(got) = &terms.receive { @if terms.deliver.is_some() { " against " } @else { " receives " } (amount(got)) }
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
