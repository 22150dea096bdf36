//! The statement screen and its downloads, with a party's opening balance, movements and closing balance for each
//! asset.

use axum::response::Response;
use desk_engine::{MinorUnits, Movement, MovementKind, Posting, StatementRequest, time_text};
use futures::FutureExt;
use ledger::{AssetType, LogTime};
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::{asset_markup, counted, number, party_markup, short, written};
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::UiRequest;
use crate::desk::Desk;
use crate::period::{date_text, period_end, period_start};
use crate::statements::{StatementFormat, StatementReport};

pub(super) const PARAMETERS: &[&str] = &["party", "from", "to"];
pub(super) const DOWNLOAD_PARAMETERS: &[&str] = &["party", "from", "to", "format"];

/// The approximate number of movements per screen. Movements in the same millisecond are never split across screens.
const ROWS_PER_PAGE: usize = 500;
/// The maximum number of assets per screen, since anyone can send a party new assets.
const ASSETS_MAX: usize = 50;
const FORMATS: [(&str, &str, StatementFormat); 4] = [
    ("xlsx", "Excel", StatementFormat::Xlsx),
    ("csv", "CSV", StatementFormat::Csv),
    ("semt.002", "Holdings (semt.002)", StatementFormat::Holdings),
    ("semt.017", "Transactions (semt.017)", StatementFormat::Postings),
];

pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.show(move |visit| render(visit, asked.clone()).boxed()).await
}

pub(super) async fn download(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let format = FORMATS.into_iter().find(|(name, ..)| asked.get("format") == Some(name));
    let (.., format) =
        format.ok_or_else(|| Problem::bad_request("format", "must be xlsx, csv, semt.002 or semt.017"))?;
    let request = match request(&visit, &asked)? {
        StatementRequest { party, to, .. } if format == StatementFormat::Holdings => StatementRequest::at(party, to),
        request => request,
    };
    StatementReport::make(&visit.desk, &visit.sight(), request).await?.answer(&visit.desk, format, None).await
}

fn request(visit: &UiRequest, asked: &FormValues) -> Result<StatementRequest, Problem> {
    let desk = &visit.desk;
    let party = desk.engine.names().party("party", asked.required("party")?)?;
    // Forms percent-encode `+`, so a space here separates the date from the time and is not an offset's sign.
    let typed = |name| asked.get(name).map(|text| text.replacen(' ', "T", usize::from(!text.contains(['T', 't']))));
    let from = typed("from").map(|text| period_start(desk, "from", &text)).transpose()?;
    let to = typed("to").map(|text| period_end(desk, "to", &text)).transpose()?;
    Ok(StatementRequest { skip_gaps: true, ..StatementRequest::between(party, from, to) })
}

async fn render(visit: UiRequest, mut asked: FormValues) -> Result<Screen, HttpFailure> {
    let (desk, sight) = (&visit.desk, visit.sight());
    let followed = desk.engine.names().followed_by_name().into_iter().filter(|(_, party)| sight.includes(party));
    let parties: Vec<(String, String)> = followed.map(|(name, _)| (name.clone(), name)).collect();
    let Some((first, _)) = parties.first() else {
        let body = html! { h1 { "Statement" } section .card { p .empty { "The desk has no parties yet." } } };
        return Ok(Screen::new("Statement", body).under("/statements"));
    };
    if asked.get("party").is_none() {
        asked = asked.with("party", first);
    }
    if asked.get("from").is_none() {
        let last = asked.get("to").and_then(|to| to.get(.."2027-03-31".len())).map(str::to_owned);
        asked = asked.with("from", &last.unwrap_or_else(|| date_text(desk, desk.engine.day().now())));
    }
    if let Ok(party) = desk.engine.names().party("party", asked.required("party")?) {
        visit.by.token.may_see(&party)?;
    }
    let made = async {
        StatementReport::make(desk, &sight, StatementRequest { limit: Some(ROWS_PER_PAGE), ..request(&visit, &asked)? })
            .await
    };
    let (made, form) = match made.await {
        Ok(made) => (Some(made), FilledForm { values: asked.clone(), failure: None }),
        Err(problem) => (None, FilledForm::failed(asked.clone(), problem.into())),
    };
    let body = html! {
        .heading {
            h1 { "Statement" @if let Some(made) = &made { " " span .name { (party_markup(desk, &made.statement.party)) } } }
            @if made.is_some() {
                .actions {
                    @for (format, label, _) in FORMATS {
                        a .button href={ "/statements/download?" (asked.with("format", format).query()) } { (label) }
                    }
                }
            }
        }
        form .card.period action="/statements" {
            (form.choice("party", "Party", &parties))
            (form.field("from", "From", "2027-03-31, or 2027-03-31 09:00", None))
            (form.field("to", "To", "Dates are inclusive. Defaults to now", None))
            button { "Show" }
        }
        (form.failure_besides(PARAMETERS))
        @if let Some(made) = &made { (statement(desk, made, &asked)) }
    };
    Ok(Screen::new("Statement", body).under("/statements"))
}

fn statement(desk: &Desk, made: &StatementReport, asked: &FormValues) -> Markup {
    let (statement, mut lines) = (&made.statement, made.by_asset());
    let (head, signatures) = (&statement.head.head, statement.head.signatures.len());
    html! {
        @for remark in made.remarks() { p .banner { (remark) } }
        @if made.assets.is_empty() { section .card { p .empty { "The party had no balances or movements in this period." } } }
        @for asset in made.assets.iter().take(ASSETS_MAX) { (account(desk, made, asset, &lines.remove(asset).unwrap_or_default())) }
        @if made.assets.len() > ASSETS_MAX {
            p .banner { "The downloads contain " (counted(made.assets.len() - ASSETS_MAX, "more asset", "more assets")) "." }
        }
        @if statement.has_more {
            .pages { a #later href={ "/statements?" (asked.with("from", &time_text(statement.to)).query()) } { "Later movements →" } }
        }
        p #head .hint {
            "Times are in " (desk.engine.day().time_zone()) ". This statement covers the ledger up to head " (short(head.hash())) " of batch " (number(head.batch))
            ", signed by " (counted(signatures, "node", "nodes")) "."
            @if !statement.is_final() { " Later batches may add movements to this period." }
        }
    }
}

fn account(
    desk: &Desk,
    made: &StatementReport,
    asset: &AssetType,
    lines: &[(&Posting, &Movement, MinorUnits)],
) -> Markup {
    let ([opening, closing], figure) = (made.ends(asset), |units| number(made.number(asset, units)));
    let changes = || lines.iter().map(|(_, moved, _)| moved.change.total());
    let sum = |leaves| {
        changes().filter(|units| (*units < MinorUnits::ZERO) == leaves).fold(MinorUnits::ZERO, |sum, units| sum + units)
    };
    let moment = |at: LogTime| html! { time datetime=(time_text(at)) title=(time_text(at)) { (desk.engine.day().time_zone().clock_text(at)) } };
    html! {
        section .card {
            .heading {
                h2 { (asset_markup(desk, asset)) }
                dl .facts {
                    div { dt { "Opening" } dd { (figure(opening.total())) } }
                    div { dt { "Received" } dd { (figure(sum(false))) } }
                    div { dt { "Delivered" } dd { (figure(-sum(true))) } }
                    div { dt { "Closing" } dd { strong { (figure(closing.total())) } } }
                    @if closing.locked != MinorUnits::ZERO { div { dt { "Of which locked" } dd { (figure(closing.locked)) } } }
                }
            }
            table .statement.stacked {
                thead { tr { th { "Time" } th { "Movement" } th { "Reference" } th .right { "Amount" } th .right { "Balance" } } }
                tbody {
                    tr .end { td { (moment(made.statement.from)) } td colspan="3" { "Opening balance" } td .right { (figure(opening.total())) } }
                    @for (posting, moved, total) in lines {
                        tr {
                            td { (moment(posting.time)) }
                            @let is_lock = moved.change.total() == MinorUnits::ZERO;
                            td {
                                (cause(desk, moved)) @if made.is_netted(posting) { " (netted)" }
                                @if is_lock { ": " (figure(moved.change.locked.max(moved.change.free))) }
                            }
                            td { (reference(posting, moved)) }
                            td .right { @if !is_lock { (figure(moved.change.total())) } }
                            td .right { (figure(*total)) }
                        }
                    }
                    tr .end { td { (moment(made.statement.to)) } td colspan="3" { "Closing balance" } td .right { (figure(closing.total())) } }
                }
            }
        }
    }
}

fn cause(desk: &Desk, moved: &Movement) -> Markup {
    let direction = if moved.change.total() < MinorUnits::ZERO { " to " } else { " from " };
    let (words, link) = match moved.kind {
        MovementKind::Payment => ("Payment", direction),
        MovementKind::Issue => ("Issue", direction),
        MovementKind::Swap => ("Swap", " with "),
        MovementKind::Lock => ("Locked", " for "),
        MovementKind::Unlock => ("Unlocked", " for "),
        MovementKind::Transfer => ("Transfer without a reference", direction),
        MovementKind::Unknown => ("Transaction missing from the journal", direction),
        MovementKind::Gap => ("Sum of pruned movements", direction),
    };
    html! { (words) @if let Some(other) = &moved.counterparty { (link) (party_markup(desk, other)) } }
}

fn reference(posting: &Posting, moved: &Movement) -> Markup {
    let text = moved
        .reference
        .as_ref()
        .or(moved.counterparty_reference.as_ref())
        .map_or("No reference", |given| given.as_str());
    html! {
        @match (moved.event, posting.transaction) {
            (Some(position), _) => a href={ "/settlements/" (position) } { (written(text)) },
            (None, Some(id)) => span .hint { (short(id)) },
            (None, None) => {},
        }
    }
}
