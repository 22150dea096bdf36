//! Lists of queued instructions: search results, and exceptions that need attention.

use axum::response::Response;
use desk_engine::{QueuedPage, QueuedSearch, QueuedState, QueuedView};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parsed};

use super::components::{problem, written};
use super::file_results::amount;
use super::form::FormValues;
use super::layout::Screen;
use super::queued::{self, badge, near_matches, reason};
use super::request::UiRequest;
use crate::tokens::TokenRight;

pub(super) const PARAMETERS: &[&str] =
    &["search", "amount", "asset", "party", "state", "from", "to", "exception", "before"];
const ROWS_PER_PAGE: usize = 30;

pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.show(move |visit| render(visit, asked.clone()).boxed()).await
}

async fn render(visit: UiRequest, asked: FormValues) -> Result<Screen, HttpFailure> {
    let found = match find(&visit, &asked).await {
        // On invalid input, show the form again with the user's values.
        Err(wrong) if wrong.kind == proto::ProblemKind::BadRequest => Err(HttpFailure::from(wrong)),
        found => Ok(found?),
    };
    // A partial screen with more results to come means that the search reached its scan limit.
    let is_cheap = found.as_ref().is_ok_and(|page| page.next.is_none() || page.instructions.len() == ROWS_PER_PAGE);
    let body = html! {
        .heading {
            h1 { "Instructions" }
            @if visit.may(TokenRight::Settle) { a .button.primary #new href="/instructions/new" { "Queue an instruction" } }
        }
        section .card {
            (filters(&visit, &asked))
            #found .stack data-live {
                @match &found { Ok(page) => (rows(page, &asked)), Err(wrong) => (problem(&wrong.0)) }
            }
        }
    };
    Ok(Screen::new("Instructions", body).under("/instructions").live(is_cheap))
}

async fn find(visit: &UiRequest, asked: &FormValues) -> Result<QueuedPage, Problem> {
    let owned = |name| asked.get(name).map(str::to_owned);
    let state = |name| {
        let unknown = || Problem::bad_request("state", "must be one of the listed states");
        QueuedState::ALL.into_iter().find(|state| state.name() == name).ok_or_else(unknown)
    };
    let search = QueuedSearch {
        state: asked.get("state").map(state).transpose()?,
        party: owned("party"),
        search: owned("search"),
        amount: asked.amount_text("amount", "asset"),
        asset: owned("asset"),
        from: owned("from"),
        to: owned("to"),
        before: asked.get("before").map(|before| parsed("before", before)).transpose()?,
        exception: asked.get("exception").map(|text| parsed("exception", text)).transpose()?,
        limit: Some(ROWS_PER_PAGE),
        ..QueuedSearch::default()
    };
    visit.desk.engine.day().list(&visit.sight(), &search).await
}

fn filters(visit: &UiRequest, asked: &FormValues) -> Markup {
    let (parties, sight) = (visit.desk.engine.names().followed_by_name(), visit.sight());
    let texts = [("search", "Reference contains"), ("amount", "Amount"), ("asset", "Asset")];
    html! {
        form .filters.search role="search" action="/instructions" {
            @for (name, label) in texts { input type="search" name=(name) value=[asked.get(name)] placeholder=(label) aria-label=(label); }
            select name="party" aria-label="Party" {
                option value="" { "All parties" }
                @for (name, _) in parties.iter().filter(|(_, party)| sight.includes(party)) { option selected[asked.get("party") == Some(name)] { (name) } }
            }
            select name="state" aria-label="State" {
                option value="" { "Any state" }
                @for state in QueuedState::ALL { option value=(state.name()) selected[asked.get("state") == Some(state.name())] { (state.words()) } }
            }
            @for (name, label) in [("from", "From"), ("to", "To")] {
                label .day { (label) input type="date" name=(name) value=[asked.get(name)]; }
            }
            button { "Search" }
        }
    }
}

fn rows(page: &QueuedPage, asked: &FormValues) -> Markup {
    let link = |before: &str| format!("/instructions?{}", asked.with("before", before).query());
    html! {
        @match (page.instructions.is_empty(), page.next) {
            (true, Some(_)) => p .empty { "No matches on this page. Older instructions may match." },
            (true, None) if asked.given().next().is_none() => p .empty { "No instructions have been queued yet." },
            (true, None) => p .empty { "No instruction matches." },
            (false, _) => table .stacked.kept {
                thead { tr { th { "Reference" } th { "Instruction" } th { "Date" } th .right { "State" } } }
                tbody {
                    @for view in &page.instructions {
                        tr {
                            td { a href=(queued::path_of(view)) { (written(&view.reference)) } }
                            td { p { (terms(view)) } @if !is_plainly_settled(view) { p .hint { (reason(view)) } } }
                            td .hint { (view.settlement_date.as_deref().unwrap_or_default()) }
                            td .right { (badge(view.state)) }
                        }
                    }
                }
            },
        }
        @if page.next.is_some() || asked.get("before").is_some() {
            .pages {
                @if asked.get("before").is_some() { a #newest href=(link("")) { "← Newest" } }
                @if let Some(next) = page.next { a #older href=(link(&next.to_string())) { "Older →" } }
            }
        }
    }
}

fn is_plainly_settled(view: &QueuedView) -> bool {
    view.exception.is_none() && view.settlement.as_ref().is_some_and(|settlement| !settlement.netted)
}

/// Renders the instructions that need attention, each with its reason and available actions.
pub(super) async fn exceptions(visit: &UiRequest, views: &[QueuedView]) -> Markup {
    html! {
        ul .exceptions {
            @for view in views {
                li {
                    div {
                        p { a .reference href=(queued::path_of(view)) { (written(&view.reference)) } " " (terms(view)) }
                        p .hint { (reason(view)) }
                        (near_matches(view, 1))
                    }
                    (queued::actions(visit, view, queued::remedies(view.state)).await)
                }
            }
        }
    }
}

fn terms(view: &QueuedView) -> Markup {
    html! {
        span .party { (written(&view.party)) }
        @if view.action == desk_engine::QueuedAction::Issue { " issues " } @else { " delivers " } (amount(&view.deliver))
        @if view.counterparty != view.party { " to " span .party { (written(&view.counterparty)) } }
        @if let Some(receive) = &view.receive { " for " (amount(receive)) }
    }
}
