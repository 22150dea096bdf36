//! Lists of queued instructions: search results, and exceptions that need attention.

use axum::response::Response;
use desk_engine::{QueuedInstructionSearch, QueuedPage, QueuedState, QueuedView};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::{problem_markup, untrusted_text_markup};
use super::file_results::render_amount_text;
use super::form::FormValues;
use super::layout::Screen;
use super::queued::{self, render_near_matches, render_state_reason, state_badge};
use super::request::UiRequest;
use crate::tokens::TokenRight;

pub(super) const QUERY_PARAMETERS: &[&str] =
    &["search", "amount", "asset", "party", "state", "from", "to", "exception", "before"];
const ROWS_PER_PAGE: usize = 30;

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.show(move |ui_request| render(ui_request, query.clone()).boxed()).await
}

async fn render(ui_request: UiRequest, query: FormValues) -> Result<Screen, HttpFailure> {
    let found = match search_instructions(&ui_request, &query).await {
        // On invalid input, show the form again with the user's values.
        Err(failure) if failure.kind == proto::ProblemKind::BadRequest => Err(HttpFailure::from(failure)),
        found => Ok(found?),
    };
    // Update the results automatically only if the search is cheap. A partly filled page that has a next page means
    // that the search reached its scan limit.
    let is_cheap = found.as_ref().is_ok_and(|page| page.next.is_none() || page.instructions.len() == ROWS_PER_PAGE);
    let body = html! {
        .heading {
            h1 { "Instructions" }
            @if ui_request.has_right(TokenRight::Settle) { a .button.primary #new href="/instructions/new" { "Queue an instruction" } }
        }
        section .card {
            (search_form(&ui_request, &query))
            #found .stack data-live {
                @match &found { Ok(page) => (render_results(page, &query)), Err(failure) => (problem_markup(&failure.0)) }
            }
        }
    };
    Ok(Screen::new("Instructions", body).in_section("/instructions").with_auto_updates(is_cheap))
}

async fn search_instructions(ui_request: &UiRequest, query: &FormValues) -> Result<QueuedPage, Problem> {
    let get_owned = |name| query.get(name).map(str::to_owned);
    let state = |name| {
        let unknown_state_error = || Problem::bad_request("state", "must be one of the listed states");
        QueuedState::ALL.into_iter().find(|state| state.name() == name).ok_or_else(unknown_state_error)
    };
    let search = QueuedInstructionSearch {
        state: query.get("state").map(state).transpose()?,
        party: get_owned("party"),
        search: get_owned("search"),
        amount: query.amount_text("amount", "asset"),
        asset: get_owned("asset"),
        from: get_owned("from"),
        to: get_owned("to"),
        before: query.get("before").map(|before| parse_field("before", before)).transpose()?,
        exception: query.get("exception").map(|text| parse_field("exception", text)).transpose()?,
        limit: Some(ROWS_PER_PAGE),
        ..QueuedInstructionSearch::default()
    };
    ui_request.desk.engine.instruction_service().list(&ui_request.visibility(), &search).await
}

fn search_form(ui_request: &UiRequest, query: &FormValues) -> Markup {
    let (parties, visibility) = (ui_request.desk.engine.names().followed_parties_by_name(), ui_request.visibility());
    let texts = [("search", "Reference contains"), ("amount", "Amount"), ("asset", "Asset")];
    html! {
        form .filters.search role="search" action="/instructions" {
            @for (name, label) in texts { input type="search" name=(name) value=[query.get(name)] placeholder=(label) aria-label=(label); }
            select name="party" aria-label="Party" {
                option value="" { "All parties" }
                @for (name, _) in parties.iter().filter(|(_, party)| visibility.includes_party(party)) { option selected[query.get("party") == Some(name)] { (name) } }
            }
            select name="state" aria-label="State" {
                option value="" { "Any state" }
                @for state in QueuedState::ALL { option value=(state.name()) selected[query.get("state") == Some(state.name())] { (state.display_name()) } }
            }
            @for (name, label) in [("from", "From"), ("to", "To")] {
                label .day { (label) input type="date" name=(name) value=[query.get(name)]; }
            }
            button { "Search" }
        }
    }
}

fn render_results(page: &QueuedPage, query: &FormValues) -> Markup {
    let link = |before: &str| format!("/instructions?{}", query.with_field("before", before).query_string());
    html! {
        @match (page.instructions.is_empty(), page.next) {
            (true, Some(_)) => p .empty { "No matches on this page. Older instructions may match." },
            (true, None) if query.non_empty_fields().next().is_none() => p .empty { "No instructions have been queued yet." },
            (true, None) => p .empty { "No instruction matches." },
            (false, _) => table .stacked.kept {
                thead { tr { th { "Reference" } th { "Instruction" } th { "Date" } th .right { "State" } } }
                tbody {
                    @for view in &page.instructions {
                        tr {
                            td { a href=(queued::instruction_path(view)) { (untrusted_text_markup(&view.reference)) } }
                            td { p { (render_terms(view)) } @if !has_settled_gross_without_exception(view) { p .hint { (render_state_reason(view)) } } }
                            td .hint { (view.settlement_date.as_deref().unwrap_or_default()) }
                            td .right { (state_badge(view.state)) }
                        }
                    }
                }
            },
        }
        @if page.next.is_some() || query.get("before").is_some() {
            .pages {
                @if query.get("before").is_some() { a #newest href=(link("")) { "← Newest" } }
                @if let Some(next) = page.next { a #older href=(link(&next.to_string())) { "Older →" } }
            }
        }
    }
}

fn has_settled_gross_without_exception(view: &QueuedView) -> bool {
    view.exception.is_none() && view.settlement.as_ref().is_some_and(|settlement| !settlement.netted)
}

/// Renders the instructions that need attention, each with its reason and available actions.
pub(super) async fn render_instructions_needing_attention(ui_request: &UiRequest, views: &[QueuedView]) -> Markup {
    html! {
        ul .exceptions {
            @for view in views {
                li {
                    div {
                        p { a .reference href=(queued::instruction_path(view)) { (untrusted_text_markup(&view.reference)) } " " (render_terms(view)) }
                        p .hint { (render_state_reason(view)) }
                        (render_near_matches(view, 1))
                    }
                    (queued::action_buttons(ui_request, view, queued::suggested_actions(view.state)).await)
                }
            }
        }
    }
}

fn render_terms(view: &QueuedView) -> Markup {
    html! {
        span .party { (untrusted_text_markup(&view.party)) }
        @if view.action == desk_engine::QueuedAction::Issue { " issues " } @else { " delivers " } (render_amount_text(&view.deliver))
        @if view.counterparty != view.party { " to " span .party { (untrusted_text_markup(&view.counterparty)) } }
        @if let Some(receive) = &view.receive { " for " (render_amount_text(receive)) }
    }
}
