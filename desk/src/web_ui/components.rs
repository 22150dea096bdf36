//! HTML components shared by several screens.

use std::fmt::Display;

use client::{visible_text, with_decimals};
use desk_engine::{AssetDecimals, SettlementRecord, SettlementStatus, format_rfc3339};
use ledger::{AssetType, LogTime, Party};
use maud::{Markup, html};
use proto::Problem;
use rest::ProblemDetails;

use crate::desk::Desk;

/// The number of leading characters shown for an abbreviated identifier.
const SHORT_ID_CHARACTERS: usize = 10;

/// Renders a number in groups of three digits. The spacing is done in CSS, so that the number can be pasted into a
/// form.
pub(super) fn number_markup(number: impl Display) -> Markup {
    let text = number.to_string();
    let (sign, text) = text.split_at(usize::from(text.starts_with('-')));
    let (thousands, rest) = text.split_at(text.find('.').unwrap_or(text.len()).saturating_sub(3));
    html! {
        span .number {
            (sign)
            @for group in thousands.as_bytes().rchunks(3).rev() { span { (String::from_utf8_lossy(group)) } }
            span { (rest) }
        }
    }
}

/// Renders a count with the singular or plural noun, such as `1 batch` or `2 batches`.
pub(super) fn pluralise(count: impl Display, singular: &str, plural: &str) -> Markup {
    let count = count.to_string();
    html! { (number_markup(&count)) " " (if count == "1" { singular } else { plural }) }
}

/// Renders an abbreviated identifier, with the full value as a tooltip.
pub(super) fn short_id(identifier: impl Display) -> Markup {
    let text = identifier.to_string();
    html! { code title=(text) { (text.get(..SHORT_ID_CHARACTERS).unwrap_or(&text)) "…" } }
}

/// Renders `time` as the time of day in UTC, preceded by the date unless the date is today.
pub(super) fn time_markup(time: LogTime, now: LogTime) -> Markup {
    let (text, now) = (format_rfc3339(time), format_rfc3339(now));
    let (date, clock) = text.split_once('T').unwrap_or_default();
    html! { time datetime=(text) title=(text) { @if !now.starts_with(date) { (date) " " } (clock.get(..8).unwrap_or(clock)) } }
}

/// Renders untrusted text with invisible characters revealed, isolated so that it cannot change the direction of
/// surrounding text.
pub(super) fn untrusted_text_markup(text: &str) -> Markup {
    html! { bdi { (visible_text(text)) } }
}

pub(super) fn status_badge(status: SettlementStatus) -> Markup {
    html! { span class={ "badge " (status.name()) } { (status.name()) } }
}

/// Formats text as a sentence, with an initial capital and a final full stop.
pub(super) fn format_sentence(text: &str) -> String {
    let text = text.lines().map(visible_text).collect::<Vec<_>>().join(" ");
    let mut characters = text.trim_end_matches('.').chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).chain(['.']).collect()
}

pub(super) fn problem_markup(problem: &ProblemDetails) -> Markup {
    // Omit sentences that quote an API call or option, because they are meant for programmers.
    let advice: String = problem.advice.split_inclusive(". ").filter(|sentence| !sentence.contains('`')).collect();
    html! {
        .problem role="alert" {
            p { (format_sentence(&problem.detail)) }
            p .hint { (advice) " " a href=(problem.kind) { (problem.code) " " (problem.name) } }
        }
    }
}

/// Renders a placeholder that explains why part of a screen is unavailable.
pub(super) fn unavailable_notice(cause: &Problem) -> Markup {
    html! { p .empty { (format_sentence(&cause.message)) } }
}

/// Converts `text` to the stem of a download's file name, replacing characters that are unsafe in an HTTP header or a
/// shell.
pub(crate) fn safe_file_stem(text: &str) -> String {
    let sanitised: String =
        text.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '-' }).collect();
    Some(sanitised.trim_matches('-')).filter(|stem| !stem.is_empty()).unwrap_or("settlement").to_owned()
}

pub(super) fn settlement_path(record: &SettlementRecord) -> String {
    format!("/settlements/{}", desk_engine::JournalCursor::from_record(record))
}

pub(super) fn party_markup(desk: &Desk, party: &Party) -> Markup {
    let address = party.address();
    match desk.engine.names().address_book().name_of(party) {
        Some(name) => html! { span .party title=(address) { (name) } },
        None => {
            html! { code .party title=(address) { (address.get(..SHORT_ID_CHARACTERS + 4).unwrap_or(&address)) "…" } }
        }
    }
}

/// Renders an asset's symbol. Adds the issuer unless the address book maps the symbol to this asset, because anyone can
/// issue a `USD`.
pub(super) fn asset_markup(desk: &Desk, asset: &AssetType) -> Markup {
    let is_named = !desk.engine.names().address_book().asset_text(asset).contains('@');
    html! { span .asset { (asset.symbol) @if !is_named { "@" (party_markup(desk, &asset.issuer)) } } }
}

pub(super) fn amount_markup(
    desk: &Desk,
    decimals: &AssetDecimals,
    asset: &AssetType,
    minor_units: impl Display,
) -> Markup {
    let amount = with_decimals(&minor_units, decimals.for_asset(asset));
    html! { span .amount { (number_markup(amount)) " " (asset_markup(desk, asset)) } }
}

/// Renders up to `legs_max` legs, one per line.
pub(super) fn legs_markup(desk: &Desk, decimals: &AssetDecimals, record: &SettlementRecord, legs_max: usize) -> Markup {
    let legs = record.visible_legs();
    let shown_legs =
        legs.iter().take(legs_max).map(|leg| (leg, amount_markup(desk, decimals, &leg.asset, leg.quantity)));
    html! {
        ul .legs {
            @for (leg, amount) in shown_legs {
                li {
                    span .between {
                        (party_markup(desk, &leg.payer))
                        @if leg.payer == leg.receiver { span .to { @if record.is_redemption() { " redeems" } @else { " issues" } } } @else {
                            span .to role="img" aria-label="pays" { " → " } (party_markup(desk, &leg.receiver))
                        }
                    }
                    " " (amount)
                    @if record.is_forced() { " " span .hint { "forced by the issuer" } }
                }
            }
            @if legs.len() > legs_max { li .hint { "and " (pluralise(legs.len() - legs_max, "more leg", "more legs")) } }
        }
    }
}

/// Renders each of `texts` as a "Possible duplicate" alert, which warns that a reference may already have settled.
pub(super) fn duplicate_warnings_markup(texts: &[String]) -> Markup {
    html! { @for text in texts { div .problem.warning role="alert" { strong { "Possible duplicate" } span { bdi { (text) } } } } }
}
