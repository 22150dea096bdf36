//! The statement screen and its downloads, with a party's opening balance, movements and closing balance for each
//! asset.

use axum::response::Response;
use desk_engine::{MinorUnits, Movement, MovementKind, Posting, StatementRequest, format_rfc3339};
use futures::FutureExt;
use ledger::{AssetType, LogTime};
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::{asset_markup, number_markup, party_markup, pluralise, short_id, untrusted_text_markup};
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::UiRequest;
use crate::desk::Desk;
use crate::period::{date_text, parse_period_end, parse_period_start};
use crate::statements::{StatementFormat, StatementReport};

pub(super) const QUERY_PARAMETERS: &[&str] = &["party", "from", "to"];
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
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.show(move |ui_request| render(ui_request, query.clone()).boxed()).await
}

pub(super) async fn download(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let format = FORMATS.into_iter().find(|(name, ..)| query.get("format") == Some(name));
    let (.., format) =
        format.ok_or_else(|| Problem::bad_request("format", "must be xlsx, csv, semt.002 or semt.017"))?;
    let request = match parse_request(&ui_request, &query)? {
        StatementRequest { party, to, .. } if format == StatementFormat::Holdings => {
            StatementRequest::balances_at(party, to)
        }
        request => request,
    };
    StatementReport::load(&ui_request.desk, &ui_request.visibility(), request)
        .await?
        .respond(&ui_request.desk, format, None)
        .await
}

fn parse_request(ui_request: &UiRequest, query: &FormValues) -> Result<StatementRequest, Problem> {
    let desk = &ui_request.desk;
    let party = desk.engine.names().resolve_party("party", query.get_required("party")?)?;
    // Replace the space between the date and the time with `T`. Forms percent-encode `+`, so the space cannot be the
    // decoded sign of a UTC offset.
    let time_parameter =
        |name| query.get(name).map(|text| text.replacen(' ', "T", usize::from(!text.contains(['T', 't']))));
    let from = time_parameter("from").map(|text| parse_period_start(desk, "from", &text)).transpose()?;
    let to = time_parameter("to").map(|text| parse_period_end(desk, "to", &text)).transpose()?;
    Ok(StatementRequest { skip_gaps: true, ..StatementRequest::for_period(party, from, to) })
}

async fn render(ui_request: UiRequest, mut query: FormValues) -> Result<Screen, HttpFailure> {
    let (desk, visibility) = (&ui_request.desk, ui_request.visibility());
    let visible_parties = desk
        .engine
        .names()
        .followed_parties_by_name()
        .into_iter()
        .filter(|(_, party)| visibility.includes_party(party));
    let parties: Vec<(String, String)> = visible_parties.map(|(name, _)| (name.clone(), name)).collect();
    let Some((first, _)) = parties.first() else {
        let body = html! { h1 { "Statement" } section .card { p .empty { "The desk has no parties yet." } } };
        return Ok(Screen::new("Statement", body).in_section("/statements"));
    };
    if query.get("party").is_none() {
        query = query.with_field("party", first);
    }
    if query.get("from").is_none() {
        let end_date = query.get("to").and_then(|to| to.get(.."2027-03-31".len())).map(str::to_owned);
        query = query
            .with_field("from", &end_date.unwrap_or_else(|| date_text(desk, desk.engine.instruction_service().now())));
    }
    if let Ok(party) = desk.engine.names().resolve_party("party", query.get_required("party")?) {
        ui_request.principal.token.check_may_see(&party)?;
    }
    let report = async {
        StatementReport::load(
            desk,
            &visibility,
            StatementRequest { limit: Some(ROWS_PER_PAGE), ..parse_request(&ui_request, &query)? },
        )
        .await
    };
    let (report, form) = match report.await {
        Ok(report) => (Some(report), FilledForm { values: query.clone(), failure: None }),
        Err(problem) => (None, FilledForm::with_failure(query.clone(), problem.into())),
    };
    let body = html! {
        .heading {
            h1 { "Statement" @if let Some(report) = &report { " " span .name { (party_markup(desk, &report.statement.party)) } } }
            @if report.is_some() {
                .actions {
                    @for (format, label, _) in FORMATS {
                        a .button href={ "/statements/download?" (query.with_field("format", format).query_string()) } { (label) }
                    }
                }
            }
        }
        form .card.period action="/statements" {
            (form.dropdown("party", "Party", &parties))
            (form.text_field("from", "From", "2027-03-31, or 2027-03-31 09:00", None))
            (form.text_field("to", "To", "Dates are inclusive. Defaults to now", None))
            button { "Show" }
        }
        (form.render_non_field_error(QUERY_PARAMETERS))
        @if let Some(report) = &report { (render_statement(desk, report, &query)) }
    };
    Ok(Screen::new("Statement", body).in_section("/statements"))
}

fn render_statement(desk: &Desk, report: &StatementReport, query: &FormValues) -> Markup {
    let (statement, mut lines) = (&report.statement, report.movements_by_asset());
    let (head, signatures) = (&statement.head.head, statement.head.signatures.len());
    html! {
        @for remark in report.explanatory_remarks() { p .banner { (remark) } }
        @if report.assets.is_empty() { section .card { p .empty { "The party had no balances or movements in this period." } } }
        @for asset in report.assets.iter().take(ASSETS_MAX) { (render_asset_account(desk, report, asset, &lines.remove(asset).unwrap_or_default())) }
        @if report.assets.len() > ASSETS_MAX {
            p .banner { "The downloads contain " (pluralise(report.assets.len() - ASSETS_MAX, "more asset", "more assets")) "." }
        }
        @if statement.has_more {
            .pages { a #later href={ "/statements?" (query.with_field("from", &format_rfc3339(statement.to)).query_string()) } { "Later movements →" } }
        }
        p #head .hint {
            "Times are in " (desk.engine.instruction_service().time_zone()) ". This statement covers the ledger up to head " (short_id(head.hash())) " of batch " (number_markup(head.batch))
            ", signed by " (pluralise(signatures, "node", "nodes")) "."
            @if !statement.is_final() { " Later batches may add movements to this period." }
        }
    }
}

fn render_asset_account(
    desk: &Desk,
    report: &StatementReport,
    asset: &AssetType,
    lines: &[(&Posting, &Movement, MinorUnits)],
) -> Markup {
    let ([opening, closing], figure) = (report.opening_and_closing_balances(asset), |units| {
        number_markup(report.format_amount(asset, units))
    });
    let changes = || lines.iter().map(|(_, movement, _)| movement.change.total());
    let sum = |is_outflow| {
        changes()
            .filter(|units| (*units < MinorUnits::ZERO) == is_outflow)
            .fold(MinorUnits::ZERO, |sum, units| sum + units)
    };
    let timestamp = |at: LogTime| html! { time datetime=(format_rfc3339(at)) title=(format_rfc3339(at)) { (desk.engine.instruction_service().time_zone().local_time_text(at)) } };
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
                    tr .end { td { (timestamp(report.statement.from)) } td colspan="3" { "Opening balance" } td .right { (figure(opening.total())) } }
                    @for (posting, movement, total) in lines {
                        tr {
                            td { (timestamp(posting.time)) }
                            @let is_lock = movement.change.total() == MinorUnits::ZERO;
                            td {
                                (describe_movement(desk, movement)) @if report.is_netted(posting) { " (netted)" }
                                @if is_lock { ": " (figure(movement.change.locked.max(movement.change.free))) }
                            }
                            td { (render_reference(posting, movement)) }
                            td .right { @if !is_lock { (figure(movement.change.total())) } }
                            td .right { (figure(*total)) }
                        }
                    }
                    tr .end { td { (timestamp(report.statement.to)) } td colspan="3" { "Closing balance" } td .right { (figure(closing.total())) } }
                }
            }
        }
    }
}

fn describe_movement(desk: &Desk, movement: &Movement) -> Markup {
    let direction = if movement.change.total() < MinorUnits::ZERO { " to " } else { " from " };
    let (label, link) = match movement.kind {
        MovementKind::Payment => ("Payment", direction),
        MovementKind::Forced => ("Transfer forced by the issuer", direction),
        MovementKind::Issue => ("Issue", direction),
        MovementKind::Swap => ("Swap", " with "),
        MovementKind::Lock => ("Locked", " for "),
        MovementKind::Unlock => ("Unlocked", " for "),
        MovementKind::Transfer if movement.reference.is_some() => ("Redemption", direction),
        MovementKind::Transfer => ("Transfer without a reference", direction),
        MovementKind::Unknown => ("Transaction missing from the journal", direction),
        MovementKind::Gap => ("Sum of pruned movements", direction),
    };
    html! { (label) @if let Some(other) = &movement.counterparty { (link) (party_markup(desk, other)) } }
}

fn render_reference(posting: &Posting, movement: &Movement) -> Markup {
    let text = movement
        .reference
        .as_ref()
        .or(movement.counterparty_reference.as_ref())
        .map_or("No reference", |given| given.as_str());
    html! {
        @match (movement.event_position, posting.transaction) {
            (Some(position), _) => a href={ "/settlements/" (position) } { (untrusted_text_markup(text)) },
            (None, Some(id)) => span .hint { (short_id(id)) },
            (None, None) => {},
        }
    }
}
