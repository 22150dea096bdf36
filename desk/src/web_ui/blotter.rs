//! The blotter screen, which lists settlements newest first, next to the parties' positions.

use std::cmp::Reverse;

use axum::http::StatusCode;
use axum::response::Response;
use client::look_alike;
use desk_engine::{
    AmountFilter, GapView, JournalCursor, ReadPage, ReadRequest, ReferenceSubstring, SettlementFilter,
    SettlementRecord, SettlementStatus,
};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::{
    legs_markup, problem_markup, settlement_path, status_badge, time_markup, untrusted_text_markup,
};
use super::form::FormValues;
use super::layout::Screen;
use super::positions::render_positions;
use super::request::UiRequest;
use crate::desk::Desk;
use crate::period::restrict_to_period;
use crate::tokens::TokenRight;

pub(super) const QUERY_PARAMETERS: &[&str] =
    &["reference", "amount", "asset", "party", "status", "from", "to", "after"];
pub(super) const EXPORT_PARAMETERS: &[&str] = &["reference", "amount", "asset", "party", "status", "from", "to"];

const ROWS_PER_PAGE: usize = 30;
/// The maximum number of journal reads for one screen. Each read scans at most 10,000 settlements.
const JOURNAL_READS_MAX: usize = 10;
/// The number of open proposals shown at the top of the blotter.
const SHOWN_OPEN_PROPOSALS_MAX: usize = 5;
/// The maximum number of notices about missing journal batches that the blotter shows below its list. The most recent
/// notices are shown.
const GAP_NOTICES_MAX: usize = 3;
const STATUSES: [SettlementStatus; 6] = [
    SettlementStatus::Open,
    SettlementStatus::Settled,
    SettlementStatus::Rejected,
    SettlementStatus::Withdrawn,
    SettlementStatus::Expired,
    SettlementStatus::Unknown,
];

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    // On invalid input, show the form again with the user's values.
    if let Err(failure) = parse_filter(&ui_request, &query).map_err(HttpFailure::from) {
        let body = html! { h1 { "Blotter" } section .card { (search_form(&ui_request, &query)) (problem_markup(&failure.0)) } };
        return Ok(ui_request.respond(StatusCode::BAD_REQUEST, &Screen::new("Blotter", body).in_section("/blotter")));
    }
    ui_request.show(move |ui_request| render(ui_request, query.clone()).boxed()).await
}

/// Parses the blotter's search form into a settlement filter.
pub(super) fn parse_filter(ui_request: &UiRequest, query: &FormValues) -> Result<SettlementFilter, Problem> {
    let (desk, owned) = (&ui_request.desk, |name| query.get(name).map(str::to_owned));
    let status = |name| {
        let unknown_status_error =
            || Problem::bad_request("status", "must be open, settled, rejected, withdrawn or expired");
        STATUSES.into_iter().find(|status| status.name() == name).ok_or_else(unknown_status_error)
    };
    let base_filter =
        desk.engine.settlement_lookup().parse_filter(&ui_request.visibility(), owned("party"), owned("asset"), None)?;
    let amount = |text| AmountFilter::parse(desk.engine.names(), "amount", text, base_filter.asset);
    let filter = SettlementFilter {
        status: query.get("status").map(status).transpose()?,
        reference_substring: query
            .get("reference")
            .map(|text| ReferenceSubstring::parse("reference", text))
            .transpose()?,
        amount: query.get("amount").map(amount).transpose()?,
        ..base_filter
    };
    restrict_to_period(desk, filter, query.get("from"), query.get("to"))
}

pub(super) fn missing_batches_notice(gap: &GapView) -> String {
    let GapView { from_batch, until_batch, until, cause, .. } = gap;
    format!(
        "Settlements from batch {from_batch} until batch {until_batch} ({until}) may be missing: {}.",
        cause.description()
    )
}

async fn render(ui_request: UiRequest, query: FormValues) -> Result<Screen, HttpFailure> {
    let desk = &ui_request.desk;
    let filter = parse_filter(&ui_request, &query)?;
    let after = query.get("after").map(|after| parse_field("after", after)).transpose()?;
    let is_unfiltered = query.non_empty_fields().all(|(name, _)| name == "party");
    let open = SettlementFilter { status: Some(SettlementStatus::Open), ..filter.clone() };
    let open = if is_unfiltered {
        newest_settlements(desk, open, None, SHOWN_OPEN_PROPOSALS_MAX).await?
    } else {
        ReadPage::default()
    };
    let (party, (page, is_costly)) = (filter.party, search(desk, filter, query.get("reference"), after).await?);
    let is_new = is_unfiltered && party.is_none() && page.records.is_empty() && page.gaps.is_empty();
    let body = html! {
        .heading {
            h1 { "Blotter" }
            @if ui_request.has_right(TokenRight::Settle) { a .button.primary #new href="/new" { "New settlement" } }
        }
        .columns {
            div {
                #open data-live {
                    @if !open.records.is_empty() {
                        section .card {
                            .heading { h2 { "Open proposals" } @if open.next_cursor.is_some() { a href="/blotter?status=open" { "All open proposals" } } }
                            (render_table(desk, &open.records).await?)
                        }
                    }
                }
                section .card {
                    (search_form(&ui_request, &query))
                    #settlements data-live {
                        @if is_new { (render_getting_started(&ui_request).await) } @else { (render_results(&ui_request, &page, &query).await?) }
                    }
                }
            }
            aside #positions .card data-live { (render_positions(desk, &ui_request.visibility(), party).await) }
        }
    };
    Ok(Screen::new("Blotter", body).in_section("/blotter").with_auto_updates(!is_costly))
}

/// Finds one screen of settlements. Also returns whether the search is too expensive to repeat for automatic updates.
async fn search(
    desk: &Desk,
    filter: SettlementFilter,
    reference: Option<&str>,
    after: Option<JournalCursor>,
) -> Result<(ReadPage, bool), Problem> {
    let (mut page, mut reads) = (newest_settlements(desk, filter.clone(), after, ROWS_PER_PAGE).await?, 1);
    while page.next_cursor.is_some() && page.records.len() < ROWS_PER_PAGE && reads < JOURNAL_READS_MAX {
        let older =
            newest_settlements(desk, filter.clone(), page.next_cursor, ROWS_PER_PAGE - page.records.len()).await?;
        page.records.extend(older.records);
        (page.next_cursor, reads) = (older.next_cursor, reads + 1);
    }
    // Also look up the exact reference in the journal's index, so that an exact match appears on the first page however
    // old it is.
    let exact =
        desk.engine.settlement_lookup().parse_filter(&filter.visibility, None, None, reference.map(str::to_owned));
    if let Some(exact) = exact.ok().and_then(|exact| exact.reference).filter(|_| after.is_none()) {
        let filter = SettlementFilter { reference: Some(exact), reference_substring: None, ..filter };
        page.records.extend(newest_settlements(desk, filter, None, ROWS_PER_PAGE).await?.records);
        page.records.sort_by_key(|record| Reverse(record.journal_position));
        page.records.dedup_by_key(|record| record.journal_position);
    }
    Ok((page, reads > 1))
}

pub(super) async fn newest_settlements(
    desk: &Desk,
    filter: SettlementFilter,
    after: Option<JournalCursor>,
    limit: usize,
) -> Result<ReadPage, Problem> {
    desk.engine
        .event_reader()
        .read_page(ReadRequest { filter, after_cursor: after, skip_gaps: true }, true, limit)
        .await
}

fn search_form(ui_request: &UiRequest, query: &FormValues) -> Markup {
    let (book, visibility) = (ui_request.desk.engine.names().address_book(), ui_request.visibility());
    html! {
        form .filters.search role="search" action="/blotter" {
            input type="search" name="reference" value=[query.get("reference")] placeholder="Reference contains" aria-label="Reference contains";
            input name="amount" value=[query.get("amount")] placeholder="Amount" aria-label="Amount" inputmode="decimal" autocomplete="off";
            input name="asset" value=[query.get("asset")] placeholder="Asset" aria-label="Asset" list="assets" autocomplete="off";
            datalist #assets { @for asset in book.assets() { option value=(book.asset_text(&asset)) {} } }
            select name="party" aria-label="Party" {
                option value="" { "All parties" }
                @for (name, _) in book.parties().filter(|(_, party)| visibility.includes_party(party)) { option selected[query.get("party") == Some(name)] { (name) } }
            }
            select name="status" aria-label="Status" {
                option value="" { "Any status" }
                @for name in STATUSES.map(SettlementStatus::name) { option selected[query.get("status") == Some(name)] { (name) } }
            }
            @for (name, label) in [("from", "From"), ("to", "To")] {
                label .day { (label) input type="date" name=(name) value=[query.get(name)]; }
            }
            button { "Search" }
        }
    }
}

async fn render_results(ui_request: &UiRequest, page: &ReadPage, query: &FormValues) -> Result<Markup, Problem> {
    let desk = &ui_request.desk;
    let older = page.next_cursor.map(|end| query.with_field("after", &end.to_string()).query_string());
    let is_exact_match = |record: &SettlementRecord| {
        record
            .references
            .iter()
            .any(|(_, given, _)| query.get("reference").is_some_and(|it| look_alike(given.as_str(), it)))
    };
    let may_be_in_gap = !page.gaps.is_empty()
        && query.get("reference").is_some()
        && query.non_empty_fields().all(|(name, _)| matches!(name, "reference" | "party"))
        && !page.records.iter().any(is_exact_match);
    Ok(html! {
        @if may_be_in_gap { (render_settlement_from_ledger(ui_request, query, page.records.is_empty()).await?) }
        @match (page.records.is_empty(), &older) {
            (false, _) => (render_table(desk, &page.records).await?),
            (true, Some(_)) => p .empty { "No matches in this part of the journal. Older settlements may match." },
            (true, None) if may_be_in_gap => {},
            (true, None) => p .empty { "No settlement matches." },
        }
        @for gap in page.gaps.iter().rev().take(GAP_NOTICES_MAX) { p .hint.gap { (missing_batches_notice(gap)) } }
        .pages {
            @if query.get("after").is_some() { a #newest href={ "/blotter?" (query.with_field("after", "").query_string()) } { "← Newest" } }
            @if !page.records.is_empty() { a #export href={ "/blotter/export?" (query.with_field("after", "").query_string()) } { "Export results as CSV" } }
            @if let Some(older) = older { a #older href={ "/blotter?" (older) } { "Older →" } }
        }
    })
}

/// Looks up the searched reference on the ledger and renders its settlement. This is used when the settlement may be in
/// batches that are missing from the desk's journal.
async fn render_settlement_from_ledger(
    ui_request: &UiRequest,
    query: &FormValues,
    report_if_absent: bool,
) -> Result<Markup, Problem> {
    let (desk, party) = (&ui_request.desk, query.get("party").map(str::to_owned));
    let record = match desk
        .engine
        .settlement_lookup()
        .find_by_reference(&ui_request.visibility(), query.get_required("reference")?, party)
        .await
    {
        Ok(found) => found.record,
        Err(absent) => return Ok(html! { @if report_if_absent { p .empty { bdi { (absent.message) } } } }),
    };
    let decimals = desk.engine.assets().decimals_for_settlements(std::slice::from_ref(&record)).await?;
    Ok(html! {
        section #remembered .summary {
            p { (status_badge(record.status())) " " (time_markup(record.time, desk.engine.client().now())) " UTC, in transaction " (super::components::short_id(record.transaction)) }
            (legs_markup(desk, &decimals, &record, 3))
            p .hint { "This settlement is not in the desk's journal, but the ledger retains its reference and will \
                not settle it again." }
            (super::components::duplicate_warnings_markup(&desk.engine.presenter().pruning_warnings().for_settlement(&record, None).await))
        }
    })
}

pub(super) async fn render_table(desk: &Desk, records: &[SettlementRecord]) -> Result<Markup, Problem> {
    let now = desk.engine.client().now();
    let decimals = desk.engine.assets().decimals_for_settlements(records).await?;
    Ok(html! {
        table .blotter {
            thead { tr { th { "Reference" } th { "Legs" } th { "Status" } th { "UTC" } } }
            tbody {
                @for record in records {
                    tr {
                        td { a href=(settlement_path(record)) { (untrusted_text_markup(desk.engine.presenter().display_reference(record, None).unwrap_or("No reference"))) } }
                        td { (legs_markup(desk, &decimals, record, 3)) }
                        td { (status_badge(record.status())) }
                        td { @if record.is_from_ledger_state() { "before " } (time_markup(record.time, now)) }
                    }
                }
            }
        }
    })
}

pub(super) async fn render_getting_started(ui_request: &UiRequest) -> Markup {
    html! {
        .welcome {
            h2 { "Nothing has settled yet" }
            ol hidden[ui_request.visibility().is_scoped()] {
                li { a href="/parties" { "Add two parties" } ", and describe an asset for each." }
                li { a href="/new?action=issue" { "Issue" } " some of each asset." }
                li { a href="/new" { "Swap" } " the assets immediately, or propose a swap and accept it as the other party." }
            }
            @if super::parties::should_offer_example_data(ui_request).await {
                form method="post" action="/example" {
                    button #example .primary { "Start with Alice and Bob" }
                    p .hint { "This completes the first two steps: Alice issues 100,000,000.00 USD, and Bob 1,000,000 BOND." }
                }
            }
        }
    }
}
