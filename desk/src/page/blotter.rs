//! The blotter: settlements as they come, newest first, and the positions beside them.

use axum::response::Response;
use desk_engine::{ReadPage, ReadRequest, ReaderPosition, SettlementFilter, SettlementRecord, SettlementStatus};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parsed};

use super::form::FormValues;
use super::frame::Screen;
use super::parts::{legs_markup, path_of, status, time, written};
use super::positions::positions;
use super::visit::Visit;
use crate::desk::Desk;
use crate::tokens::TokenRight;

const ROWS: usize = 30;
/// Open proposals that stand above all else.
const OPEN_ROWS: usize = 5;
/// Gaps of the journal that are named below the list: the newest ones.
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
    visit: Visit,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.show(move |visit| render(visit, asked.clone()).boxed()).await
}

async fn render(visit: Visit, asked: FormValues) -> Result<Screen, HttpFailure> {
    let desk = &visit.desk;
    let owned = |name| asked.get(name).map(str::to_owned);
    let status = |name| {
        let unknown = || Problem::bad_request("status", "is open, settled, rejected, withdrawn or expired");
        STATUSES.into_iter().find(|status| status.name() == name).ok_or_else(unknown)
    };
    let filter = SettlementFilter {
        status: asked.get("status").map(status).transpose()?,
        ..desk.engine.lookup().filter(&visit.sight(), owned("party"), None, owned("reference"))?
    };
    let after = asked.get("after").map(|after| parsed("after", after)).transpose()?;
    let is_whole = filter.status.is_none() && filter.reference.is_none() && after.is_none();
    let open = SettlementFilter { status: Some(SettlementStatus::Open), ..filter.clone() };
    let open = if is_whole { newest(desk, open, None, OPEN_ROWS).await? } else { ReadPage::default() };
    let (party, page) = (filter.party, newest(desk, filter, after, ROWS).await?);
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
                            .heading { h2 { "Waiting for an answer" } @if open.next.is_some() { a href="/blotter?status=open" { "All open proposals" } } }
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
    Ok(Screen::new("Blotter", body).under("/blotter").live(true))
}

async fn newest(
    desk: &Desk,
    filter: SettlementFilter,
    after: Option<ReaderPosition>,
    limit: usize,
) -> Result<ReadPage, Problem> {
    desk.engine.reader().page(ReadRequest { filter, after, skip_gaps: true }, true, limit).await
}

fn filters(visit: &Visit, asked: &FormValues) -> Markup {
    let (book, sight) = (visit.desk.engine.names().book(), visit.sight());
    html! {
        form .filters role="search" action="/blotter" {
            input type="search" name="reference" value=[asked.get("reference")] placeholder="Reference" aria-label="Reference";
            select name="party" aria-label="Party" {
                option value="" { "All parties" }
                @for (name, _) in book.parties().filter(|(_, party)| sight.includes(party)) { option selected[asked.get("party") == Some(name)] { (name) } }
            }
            select name="status" aria-label="Status" {
                option value="" { "Any status" }
                @for name in STATUSES.map(SettlementStatus::name) { option selected[asked.get("status") == Some(name)] { (name) } }
            }
            button { "Find" }
        }
    }
}

async fn rows(visit: &Visit, page: &ReadPage, asked: &FormValues) -> Result<Markup, Problem> {
    let desk = &visit.desk;
    let older = page.next.map(|end| asked.with("after", &end.to_string()).query());
    Ok(html! {
        @match (page.records.is_empty(), &older) {
            (false, _) => (table(desk, &page.records).await?),
            (true, None) if !page.gaps.is_empty() && asked.get("reference").is_some() && asked.get("status").is_none() => {
                (remembered(visit, asked).await?)
            },
            (true, Some(_)) => p .empty { "None in this part of the journal. There may be older ones." },
            (true, None) => p .empty { "No settlement matches. A reference has to be whole, and letter case matters." },
        }
        @for gap in page.gaps.iter().rev().take(GAPS_MAX) {
            p .hint.gap {
                "Settlements from batch " (gap.from_batch) " until batch " (gap.until_batch) " (" (gap.until) ") may be missing: "
                (gap.cause.words()) "."
            }
        }
        .pages {
            @if asked.get("after").is_some() { a #newest href={ "/blotter?" (asked.with("after", "").query()) } { "← Newest" } }
            @if let Some(older) = older { a #older href={ "/blotter?" (older) } { "Older →" } }
        }
    })
}

/// What the ledger remembers of a reference that the journal lacks.
async fn remembered(visit: &Visit, asked: &FormValues) -> Result<Markup, Problem> {
    let (desk, party) = (&visit.desk, asked.get("party").map(str::to_owned));
    let record = match desk.engine.lookup().by_reference(&visit.sight(), asked.required("reference")?, party).await {
        Ok(found) => found.record,
        Err(absent) => return Ok(html! { p .empty { bdi { (absent.message) } } }),
    };
    Ok(html! {
        section #remembered .summary {
            p { (status(record.status())) " " (time(record.time, desk.engine.client().now())) " UTC, in transaction " (super::parts::short(record.transaction)) }
            (legs_markup(desk, &record.legs, 3).await?)
            p .hint { "The ledger remembers this reference, and does not settle it again. This desk's journal does not have it." }
            (super::parts::warnings(&desk.engine.presenter().warnings().of_settlement(&record, None).await))
        }
    })
}

async fn table(desk: &Desk, records: &[SettlementRecord]) -> Result<Markup, Problem> {
    let now = desk.engine.client().now();
    Ok(html! {
        table .blotter {
            thead { tr { th { "Reference" } th { "Legs" } th { "Status" } th { "UTC" } } }
            tbody {
                @for record in records {
                    tr {
                        td { a href=(path_of(record)) { (written(desk.engine.presenter().nearest_reference(record, None).unwrap_or("No reference"))) } }
                        td { (legs_markup(desk, &record.legs, 3).await?) }
                        td { (status(record.status())) }
                        td { @if record.is_from_state() { "before " } (time(record.time, now)) }
                    }
                }
            }
        }
    })
}

async fn first_steps(visit: &Visit) -> Markup {
    html! {
        .welcome {
            h2 { "Nothing has settled yet" }
            ol hidden[visit.sight().is_confined()] {
                li { a href="/parties" { "Add two parties" } ", and describe an asset for each." }
                li { a href="/new?action=issue" { "Issue" } " some of each asset." }
                li { a href="/new" { "Swap" } " them at once, or propose it and accept as the other party." }
            }
            @if super::parties::offers_example(visit).await {
                form method="post" action="/example" {
                    button #example .primary { "Start with Alice and Bob" }
                    p .hint { "This takes the first two steps: Alice issues 100,000,000.00 USD, and Bob 1,000,000 BOND." }
                }
            }
        }
    }
}
