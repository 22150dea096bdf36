//! The Today screen, which shows the items that need attention and the day's totals.

use axum::response::Response;
use desk_engine::{DaySums, QueuedInstructionSearch, QueuedState, SettlementFilter, SettlementStatus, StateSum};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::{number_markup, pluralise, unavailable_notice};
use super::file_results::render_amount_text;
use super::form::FormValues;
use super::layout::Screen;
use super::request::{UiRequest, with_screen_part_timeout};
use super::{blotter, failures, queued_list};
use crate::tokens::TokenRight;

/// The number of instructions or settlements shown in each list.
const ROWS_PER_LIST: usize = 3;
const ASSETS_MAX: usize = 8;
/// The width of the stacked bar of instruction states, in SVG user units.
const STATE_BAR_WIDTH_SVG_UNITS: u64 = 1_000;
/// The minimum width of a bar segment, so that one instruction among thousands is still visible.
const BAR_SEGMENT_WIDTH_SVG_UNITS_MIN: u64 = 12;
const STATES_NEEDING_ATTENTION: [(QueuedState, &str); 5] = [
    (QueuedState::AwaitingApproval, "Awaiting approval"),
    (QueuedState::OnHold, "On hold"),
    (QueuedState::Unmatched, "Unmatched"),
    (QueuedState::LackingFunds, "Lacking funds"),
    (QueuedState::Expired, "Expired today"),
];

/// Shows the Today screen. A request with query parameters shows the blotter, which used to be served at this path.
pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    match query.all_fields().count() {
        0 => ui_request.show(|ui_request| render(ui_request).boxed()).await,
        _ => blotter::show(ui_request, QueryParameters(query)).await,
    }
}

async fn render(ui_request: UiRequest) -> Result<Screen, HttpFailure> {
    let (desk, visibility) = (&ui_request.desk, ui_request.visibility());
    let day = with_screen_part_timeout(desk.engine.instruction_service().day_totals(&visibility)).await;
    let base_filter = desk.engine.settlement_lookup().parse_filter(&visibility, None, None, None)?;
    let open = SettlementFilter { status: Some(SettlementStatus::Open), ..base_filter.clone() };
    let (open, latest) = (
        blotter::newest_settlements(desk, open, None, ROWS_PER_LIST).await?,
        blotter::newest_settlements(desk, base_filter, None, ROWS_PER_LIST).await?,
    );
    let mut exceptions = Vec::from_iter(settled_despite_stop_card(&ui_request).await);
    for (state, title) in STATES_NEEDING_ATTENTION {
        if let Ok(count @ 1..) = day.as_ref().map(|day| instruction_count_in_state(day, state)) {
            exceptions.push(state_card(&ui_request, state, title, count).await?);
        }
    }
    exceptions.extend(failures::render_needs_attention_card(&ui_request).await?);
    if !open.records.is_empty() {
        exceptions.push(html! {
            section #proposals .card {
                .heading { h2 { "Open proposals" } a href="/blotter?status=open" { "All open proposals" } }
                (blotter::render_table(desk, &open.records).await?)
            }
        });
    }
    let is_new = latest.records.is_empty() && latest.gaps.is_empty() && latest.next_cursor.is_none();
    let body = html! {
        .heading {
            h1 #date data-live { "Today" @if let Ok(day) = &day { " " span .name { (day.date) ", " (day.time_zone) } } }
            .actions {
                a href="/failures" { "Failures" }
                @if ui_request.has_right(TokenRight::Settle) { a .button.primary #new href="/new" { "New settlement" } }
            }
        }
        .columns {
            div {
                #attention .stack data-live {
                    @for exception in &exceptions { (exception) }
                    @if exceptions.is_empty() && day.is_ok() && !is_new { section .card { p .empty { "Nothing needs attention." } } }
                }
                section #latest .card data-live {
                    @if is_new { (blotter::render_getting_started(&ui_request).await) } @else {
                        .heading { h2 { "Latest settlements" } a href="/blotter" { "All settlements" } }
                        (blotter::render_table(desk, &latest.records).await?)
                    }
                }
            }
            aside #sums .card data-live aria-label="Today's totals" {
                h2 { "Queued instructions" }
                @match &day { Ok(day) => (render_totals(&ui_request, day)), Err(problem) => (unavailable_notice(problem)) }
            }
        }
    };
    Ok(Screen::new("Today", body).in_section("/").with_auto_updates(true))
}

async fn settled_despite_stop_card(ui_request: &UiRequest) -> Option<Markup> {
    let search = QueuedInstructionSearch {
        exception: Some(true),
        limit: Some(ROWS_PER_LIST),
        ..QueuedInstructionSearch::default()
    };
    let page =
        with_screen_part_timeout(ui_request.desk.engine.instruction_service().list(&ui_request.visibility(), &search))
            .await
            .ok()
            .filter(|page| !page.instructions.is_empty())?;
    Some(html! {
        section #exceptions .card {
            .heading { h2 { "Settled despite a hold, cancellation, amendment or missing approval" } a href="/instructions?exception=true" { "Show all" } }
            (queued_list::render_instructions_needing_attention(ui_request, &page.instructions).await)
        }
    })
}

fn instruction_count_in_state(day: &DaySums, state: QueuedState) -> u64 {
    day.states.iter().find(|sum| sum.state == state).map_or(0, |sum| sum.instructions)
}

async fn state_card(ui_request: &UiRequest, state: QueuedState, title: &str, count: u64) -> Result<Markup, Problem> {
    let limit = Some(usize::try_from(count).map_or(ROWS_PER_LIST, |count| count.min(ROWS_PER_LIST)));
    let search =
        QueuedInstructionSearch { state: Some(state), limit, is_of_today: true, ..QueuedInstructionSearch::default() };
    let page = ui_request.desk.engine.instruction_service().list(&ui_request.visibility(), &search).await?;
    Ok(html! {
        section .card id=(state.name()) {
            .heading {
                h2 { (title) " " span class={ "badge " (state.name()) } { (number_markup(count)) } }
                @if page.next.is_some() { a href={ "/instructions?state=" (state.name()) } aria-label={ "Show all: " (title) } { "Show all" } }
            }
            (queued_list::render_instructions_needing_attention(ui_request, &page.instructions).await)
        }
    })
}

fn render_totals(ui_request: &UiRequest, day: &DaySums) -> Markup {
    let total: u64 = day.states.iter().map(|sum| sum.instructions).sum();
    let matched_count: u64 = day.states.iter().map(|sum| sum.matched).sum();
    let mut states: Vec<&StateSum> = day.states.iter().filter(|sum| sum.instructions > 0).collect();
    states.sort_by_key(|sum| sum.state != QueuedState::Settled);
    let settled_totals = states.first().filter(|sum| sum.state == QueuedState::Settled);
    html! {
        @if total == 0 {
            p .hint { "There are no open instructions, and none closed today. A queued instruction settles once it is due, \
                matched and funded." }
            @if ui_request.has_right(TokenRight::Settle) { a href="/instructions/new" { "Queue an instruction" } }
        } @else {
            p .figure { (number_markup(instruction_count_in_state(day, QueuedState::Settled))) span { " of " (number_markup(total)) " settled today" } }
            (state_bar(&states, day.netted.instructions, total))
            ul .states {
                @for sum in &states {
                    li data-state=(sum.state.name()) {
                        a href={ "/instructions?state=" (sum.state.name()) } { span class={ "dot " (sum.state.name()) } {} (sum.state.display_name()) }
                        (number_markup(sum.instructions))
                    }
                    @if sum.state == QueuedState::Settled && day.netted.instructions > 0 {
                        li .part { span { span .dot.netted {} "of which netted" } (number_markup(day.netted.instructions)) }
                    }
                }
            }
            p #matched .hint { (pluralise(matched_count, "trade side has", "trade sides have")) " matched." }
            @if let Some(settled_totals) = settled_totals { (render_amounts("delivered", "Delivered", settled_totals)) }
            @if day.netted.instructions > 0 { (render_amounts("netted", "Settled by netting", &day.netted)) }
            @if let Some(unfunded) = states.iter().find(|sum| sum.state == QueuedState::LackingFunds) {
                (render_amounts("stuck", "Waiting for funds", unfunded))
            }
        }
    }
}

fn render_amounts(id: &str, title: &str, sum: &StateSum) -> Markup {
    html! {
        .holder id=(id) {
            h3 { (title) }
            ul .held {
                @for text in sum.amounts.iter().take(ASSETS_MAX) { li { (render_amount_text(text)) } }
                @if sum.amounts.len() > ASSETS_MAX { li .hint { "and " (pluralise(sum.amounts.len() - ASSETS_MAX, "more asset", "more assets")) } }
            }
        }
    }
}

/// Draws a stacked bar with one segment per instruction state. The list below the bar gives the same figures as text.
fn state_bar(states: &[&StateSum], netted_count: u64, total: u64) -> Markup {
    let parts = states.iter().flat_map(|sum| {
        let netted_count = if sum.state == QueuedState::Settled { netted_count } else { 0 };
        [(sum.state.name(), sum.instructions.saturating_sub(netted_count)), ("netted", netted_count)]
    });
    let (mut end, mut segments) = (0, Vec::new());
    for (class, count) in parts.filter(|(_, count)| *count > 0) {
        let width = (count * STATE_BAR_WIDTH_SVG_UNITS / total).max(BAR_SEGMENT_WIDTH_SVG_UNITS_MIN);
        segments.push((class, end, width));
        end += width;
    }
    html! {
        svg .bar viewBox={ "0 0 " (end) " 1" } preserveAspectRatio="none" aria-hidden="true" {
            @for (class, start, width) in segments { rect class=(class) x=(start) width=(width) height="1" {} }
        }
    }
}
