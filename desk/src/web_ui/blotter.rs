//! The blotter screen, which lists settlements newest first, next to the parties' positions.

use std::cmp::Reverse;

use axum::http::StatusCode;
use axum::response::Response;
use client::look_alike;
use desk_engine::{
    AmountFilter, GapView, ReadPage, ReadRequest, ReaderPosition, ReferencePart, SettlementFilter, SettlementRecord,
    SettlementStatus,
};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parsed};

use super::components::{legs_markup, path_of, problem, status, time, written};
use super::form::FormValues;
use super::layout::Screen;
use super::positions::positions;
use super::request::UiRequest;
use crate::desk::Desk;
use crate::period::within;
use crate::tokens::TokenRight;

pub(super) const PARAMETERS: &[&str] = &["reference", "amount", "asset", "party", "status", "from", "to", "after"];
pub(super) const EXPORT_PARAMETERS: &[&str] = &["reference", "amount", "asset", "party", "status", "from", "to"];

const ROWS_PER_PAGE: usize = 30;
/// The maximum number of journal reads for one screen. Each read scans at most 10,000 settlements.
const JOURNAL_READS_MAX: usize = 10;
/// The number of open proposals shown at the top of the blotter.
const OPEN_PROPOSAL_ROWS: usize = 5;
/// The number of most recent journal gaps reported below the list.
const GAPS_MAX: usize = 3;
const STATUSES: [SettlementStatus; 6] = [
    SettlementStatus::Open,
    SettlementStatus::Settled,
    SettlementStatus::Rejected,
    SettlementStatus::Withdrawn,
    SettlementStatus::Expired,
    SettlementStatus::Unknown,
];

pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    // On invalid input, show the form again with the user's values.
    if let Err(wrong) = filter(&visit, &asked).map_err(HttpFailure::from) {
        let body = html! { h1 { "Blotter" } section .card { (filters(&visit, &asked)) (problem(&wrong.0)) } };
        return Ok(visit.answer(StatusCode::BAD_REQUEST, &Screen::new("Blotter", body).under("/blotter")));
    }
    visit.show(move |visit| render(visit, asked.clone()).boxed()).await
}

/// Parses the blotter's search form into a settlement filter.
pub(super) fn filter(visit: &UiRequest, asked: &FormValues) -> Result<SettlementFilter, Problem> {
    let (desk, owned) = (&visit.desk, |name| asked.get(name).map(str::to_owned));
    let status = |name| {
        let unknown = || Problem::bad_request("status", "must be open, settled, rejected, withdrawn or expired");
        STATUSES.into_iter().find(|status| status.name() == name).ok_or_else(unknown)
    };
    let named = desk.engine.lookup().filter(&visit.sight(), owned("party"), owned("asset"), None)?;
    let amount = |text| AmountFilter::read(desk.engine.names(), "amount", text, named.asset);
    let filter = SettlementFilter {
        status: asked.get("status").map(status).transpose()?,
        reference_part: asked.get("reference").map(|text| ReferencePart::read("reference", text)).transpose()?,
        amount: asked.get("amount").map(amount).transpose()?,
        ..named
    };
    within(desk, filter, asked.get("from"), asked.get("to"))
}

pub(super) fn gap_text(gap: &GapView) -> String {
    let GapView { from_batch, until_batch, until, cause, .. } = gap;
    format!(
        "Settlements from batch {from_batch} until batch {until_batch} ({until}) may be missing: {}.",
        cause.words()
    )
}

async fn render(visit: UiRequest, asked: FormValues) -> Result<Screen, HttpFailure> {
    let desk = &visit.desk;
    let filter = filter(&visit, &asked)?;
    let after = asked.get("after").map(|after| parsed("after", after)).transpose()?;
    let is_whole = asked.given().all(|(name, _)| name == "party");
    let open = SettlementFilter { status: Some(SettlementStatus::Open), ..filter.clone() };
    let open = if is_whole { newest(desk, open, None, OPEN_PROPOSAL_ROWS).await? } else { ReadPage::default() };
    let (party, (page, is_costly)) = (filter.party, search(desk, filter, asked.get("reference"), after).await?);
    let is_new = is_whole && party.is_none() && page.records.is_empty() && page.gaps.is_empty();
    let body = html! {
        .heading {
            h1 { "Blotter" }
            @if visit.may(TokenRight::Settle) { a .button.primary #new href="/new" { "New settlement" } }
        }
        .columns {
            div {
                #open data-live {
                    @if !open.records.is_empty() {
                        section .card {
                            .heading { h2 { "Open proposals" } @if open.next.is_some() { a href="/blotter?status=open" { "All open proposals" } } }
                            (table(desk, &open.records).await?)
                        }
                    }
                }
                section .card {
                    (filters(&visit, &asked))
                    #settlements data-live {
                        @if is_new { (first_steps(&visit).await) } @else { (rows(&visit, &page, &asked).await?) }
                    }
                }
            }
            aside #positions .card data-live { (positions(desk, &visit.sight(), party).await) }
        }
    };
    Ok(Screen::new("Blotter", body).under("/blotter").live(!is_costly))
}

/// Finds one screen of settlements. Also returns whether the search is too expensive to repeat for automatic updates.
async fn search(
    desk: &Desk,
    filter: SettlementFilter,
    reference: Option<&str>,
    after: Option<ReaderPosition>,
) -> Result<(ReadPage, bool), Problem> {
    let (mut page, mut reads) = (newest(desk, filter.clone(), after, ROWS_PER_PAGE).await?, 1);
    while page.next.is_some() && page.records.len() < ROWS_PER_PAGE && reads < JOURNAL_READS_MAX {
        let older = newest(desk, filter.clone(), page.next, ROWS_PER_PAGE - page.records.len()).await?;
        page.records.extend(older.records);
        (page.next, reads) = (older.next, reads + 1);
    }
    // Exact references are indexed, so an exact match appears on the first screen however old it is.
    let whole = desk.engine.lookup().filter(&filter.sight, None, None, reference.map(str::to_owned));
    if let Some(whole) = whole.ok().and_then(|whole| whole.reference).filter(|_| after.is_none()) {
        let filter = SettlementFilter { reference: Some(whole), reference_part: None, ..filter };
        page.records.extend(newest(desk, filter, None, ROWS_PER_PAGE).await?.records);
        page.records.sort_by_key(|record| Reverse(record.position));
        page.records.dedup_by_key(|record| record.position);
    }
    Ok((page, reads > 1))
}

pub(super) async fn newest(
    desk: &Desk,
    filter: SettlementFilter,
    after: Option<ReaderPosition>,
    limit: usize,
) -> Result<ReadPage, Problem> {
    desk.engine.reader().page(ReadRequest { filter, after, skip_gaps: true }, true, limit).await
}

fn filters(visit: &UiRequest, asked: &FormValues) -> Markup {
    let (book, sight) = (visit.desk.engine.names().book(), visit.sight());
    html! {
        form .filters.search role="search" action="/blotter" {
            input type="search" name="reference" value=[asked.get("reference")] placeholder="Reference contains" aria-label="Reference contains";
            input name="amount" value=[asked.get("amount")] placeholder="Amount" aria-label="Amount" inputmode="decimal" autocomplete="off";
            input name="asset" value=[asked.get("asset")] placeholder="Asset" aria-label="Asset" list="assets" autocomplete="off";
            datalist #assets { @for asset in book.assets() { option value=(book.asset_text(&asset)) {} } }
            select name="party" aria-label="Party" {
                option value="" { "All parties" }
                @for (name, _) in book.parties().filter(|(_, party)| sight.includes(party)) { option selected[asked.get("party") == Some(name)] { (name) } }
            }
            select name="status" aria-label="Status" {
                option value="" { "Any status" }
                @for name in STATUSES.map(SettlementStatus::name) { option selected[asked.get("status") == Some(name)] { (name) } }
            }
            @for (name, label) in [("from", "From"), ("to", "To")] {
                label .day { (label) input type="date" name=(name) value=[asked.get(name)]; }
            }
            button { "Search" }
        }
    }
}

async fn rows(visit: &UiRequest, page: &ReadPage, asked: &FormValues) -> Result<Markup, Problem> {
    let desk = &visit.desk;
    let older = page.next.map(|end| asked.with("after", &end.to_string()).query());
    let is_whole = |record: &SettlementRecord| {
        record
            .references
            .iter()
            .any(|(_, given, _)| asked.get("reference").is_some_and(|it| look_alike(given.as_str(), it)))
    };
    let may_be_in_gap = !page.gaps.is_empty()
        && asked.get("reference").is_some()
        && asked.given().all(|(name, _)| matches!(name, "reference" | "party"))
        && !page.records.iter().any(is_whole);
    Ok(html! {
        @if may_be_in_gap { (remembered(visit, asked, page.records.is_empty()).await?) }
        @match (page.records.is_empty(), &older) {
            (false, _) => (table(desk, &page.records).await?),
            (true, Some(_)) => p .empty { "No matches in this part of the journal. Older settlements may match." },
            (true, None) if may_be_in_gap => {},
            (true, None) => p .empty { "No settlement matches." },
        }
        @for gap in page.gaps.iter().rev().take(GAPS_MAX) { p .hint.gap { (gap_text(gap)) } }
        .pages {
            @if asked.get("after").is_some() { a #newest href={ "/blotter?" (asked.with("after", "").query()) } { "← Newest" } }
            @if !page.records.is_empty() { a #export href={ "/blotter/export?" (asked.with("after", "").query()) } { "Export results as CSV" } }
            @if let Some(older) = older { a #older href={ "/blotter?" (older) } { "Older →" } }
        }
    })
}

/// Renders the ledger's retained record of a reference that is missing from the journal.
async fn remembered(visit: &UiRequest, asked: &FormValues, says_absence: bool) -> Result<Markup, Problem> {
    let (desk, party) = (&visit.desk, asked.get("party").map(str::to_owned));
    let record = match desk.engine.lookup().by_reference(&visit.sight(), asked.required("reference")?, party).await {
        Ok(found) => found.record,
        Err(absent) => return Ok(html! { @if says_absence { p .empty { bdi { (absent.message) } } } }),
    };
    let decimals = desk.engine.assets().decimals_in(std::slice::from_ref(&record)).await?;
    Ok(html! {
        section #remembered .summary {
            p { (status(record.status())) " " (time(record.time, desk.engine.client().now())) " UTC, in transaction " (super::components::short(record.transaction)) }
            (legs_markup(desk, &decimals, &record.legs, 3))
            p .hint { "This settlement is not in the desk's journal, but the ledger retains its reference and will \
                not settle it again." }
            (super::components::warnings(&desk.engine.presenter().warnings().of_settlement(&record, None).await))
        }
    })
}

pub(super) async fn table(desk: &Desk, records: &[SettlementRecord]) -> Result<Markup, Problem> {
    let now = desk.engine.client().now();
    let decimals = desk.engine.assets().decimals_in(records).await?;
    Ok(html! {
        table .blotter {
            thead { tr { th { "Reference" } th { "Legs" } th { "Status" } th { "UTC" } } }
            tbody {
                @for record in records {
                    tr {
                        td { a href=(path_of(record)) { (written(desk.engine.presenter().nearest_reference(record, None).unwrap_or("No reference"))) } }
                        td { (legs_markup(desk, &decimals, &record.legs, 3)) }
                        td { (status(record.status())) }
                        td { @if record.is_from_state() { "before " } (time(record.time, now)) }
                    }
                }
            }
        }
    })
}

pub(super) async fn first_steps(visit: &UiRequest) -> Markup {
    html! {
        .welcome {
            h2 { "Nothing has settled yet" }
            ol hidden[visit.sight().is_confined()] {
                li { a href="/parties" { "Add two parties" } ", and describe an asset for each." }
                li { a href="/new?action=issue" { "Issue" } " some of each asset." }
                li { a href="/new" { "Swap" } " the assets immediately, or propose a swap and accept it as the other party." }
            }
            @if super::parties::offers_example(visit).await {
                form method="post" action="/example" {
                    button #example .primary { "Start with Alice and Bob" }
                    p .hint { "This completes the first two steps: Alice issues 100,000,000.00 USD, and Bob 1,000,000 BOND." }
                }
            }
        }
    }
}
