//! The screen for one settlement: its terms, available actions, timeline and proof.

use axum::response::Response;
use desk_engine::{JournalCursor, SettlementRecord, SettlementStatus};
use futures::FutureExt;
use ledger::Party;
use maud::{Markup, html};
use rest::{HttpFailure, PathParameter, parse_field};

use super::components::{
    legs_markup, party_markup, settlement_path, short_id, status_badge, time_markup, unavailable_notice,
    untrusted_text_markup,
};
use super::form::{FilledForm, FormValues};
use super::instruct::{execute, show_review};
use super::layout::Screen;
use super::proof::CheckedProofs;
use super::request::{UiRequest, with_screen_part_timeout, with_screen_timeout};
use super::timeline::render_timeline;
use crate::desk::Desk;
use crate::tokens::TokenRight;

const LEGS_MAX: usize = 256;

pub(super) async fn show(
    ui_request: UiRequest,
    PathParameter(position): PathParameter,
) -> Result<Response, HttpFailure> {
    let position = parse_field("position", &position)?;
    ui_request.show(move |ui_request| render(ui_request, position, FilledForm::default()).boxed()).await
}

pub(super) async fn review(
    ui_request: UiRequest,
    PathParameter(position): PathParameter,
    values: FormValues,
) -> Result<Response, HttpFailure> {
    let path = format!("/settlements/{}", parse_field::<JournalCursor>("position", &position)?);
    match show_review(&ui_request, &clear_reference_unless_accepting(&values), &path, &path).await {
        Ok(review) => Ok(review),
        Err(failure) => show_failure(ui_request, &position, values, failure).await,
    }
}

/// Accepts, rejects or withdraws a proposal, as the form specifies.
pub(super) async fn respond_to_proposal(
    ui_request: UiRequest,
    PathParameter(position): PathParameter,
    values: FormValues,
) -> Result<Response, HttpFailure> {
    match execute(&ui_request, &clear_reference_unless_accepting(&values)).await {
        Ok(done) => Ok(done),
        Err(failure) => show_failure(ui_request, &position, values, failure).await,
    }
}

/// Converts the form that accepts, rejects or withdraws a proposal to an instruction's fields. The reference is cleared
/// unless the action is `accept`, because only an acceptance uses it.
fn clear_reference_unless_accepting(values: &FormValues) -> FormValues {
    if values.get("action") == Some("accept") { values.clone() } else { values.with_field("reference", "") }
}

async fn show_failure(
    ui_request: UiRequest,
    position: &str,
    values: FormValues,
    failure: HttpFailure,
) -> Result<Response, HttpFailure> {
    let form = FilledForm::with_failure(values, failure.clone());
    // If rendering also fails, report the original failure, because the user must learn the instruction's outcome.
    let screen = with_screen_timeout(render(ui_request.clone(), parse_field("position", position)?, form.clone()))
        .await
        .map_err(|_other| failure)?;
    Ok(ui_request.respond(form.status(), &screen.with_auto_updates(false)))
}

async fn render(ui_request: UiRequest, position: JournalCursor, form: FilledForm) -> Result<Screen, HttpFailure> {
    let (desk, events) = (
        &ui_request.desk,
        ui_request.desk.engine.event_reader().settlement_history(&ui_request.visibility(), position).await?,
    );
    let record = events.last().expect("there is an event");
    let proofs = with_screen_part_timeout(CheckedProofs::fetch_and_verify(desk, &events)).await;
    let title = desk.engine.presenter().display_reference(record, None).unwrap_or("No reference");
    let decimals = desk.engine.assets().decimals_for_settlements(std::slice::from_ref(record)).await?;
    let net_legs = desk.engine.settlement_lookup().net_legs_of_capture(&ui_request.visibility(), record).await?;
    let captured = net_legs.map(|legs| {
        desk.engine.assets().amount_text_with_decimals(
            decimals.for_asset(&legs[0].asset),
            &legs[0].asset,
            legs[0].quantity,
        )
    });
    let body = html! {
        #summary data-live {
            .heading { h1 { (untrusted_text_markup(title)) " " (status_badge(record.status())) } }
            section .card.summary { (legs_markup(desk, &decimals, record, LEGS_MAX)) (render_details(desk, record)) }
            @if let Some(amount) = captured {
                p { "The receiver captured " (amount) " of this hold. Another settlement in the same transaction has the remainder and any further payments." }
            }
        }
        @if let Err(unknown) = record.check_outcome_known() { (unavailable_notice(&unknown)) }
        (super::components::duplicate_warnings_markup(&desk.engine.presenter().pruning_warnings().for_settlement(record, None).await))
        (form.render_non_field_error(&[]))
        #answers data-live {
            @if record.status() == SettlementStatus::Open && ui_request.has_right(TokenRight::Settle) { (proposal_response_forms(&ui_request, record, &form.values)) }
        }
        section #life .card data-live { h2 { "Lifecycle" } (render_timeline(desk, &events, proofs.as_ref().ok()).await?) }
        section #proof .card data-live { h2 { "Proof" } (super::proof::render_section(record, &proofs)) }
    };
    let is_proved =
        proofs.as_ref().map_or_else(|problem| !super::proof::is_temporary(problem), CheckedProofs::are_fully_attested);
    Ok(Screen::new(title, body)
        .in_section("/blotter")
        .with_auto_updates(record.status() == SettlementStatus::Open || !is_proved))
}

fn render_details(desk: &Desk, record: &SettlementRecord) -> Markup {
    html! {
        dl .facts {
            @for (party, reference, _) in &record.references {
                div { dt { "Reference of " (party_markup(desk, party)) } dd { (untrusted_text_markup(reference.as_str())) } }
            }
            @if let Some(expiry) = record.allocations.iter().map(|(_, locked)| locked.expires_at).min() {
                div { dt { "Open until" } dd { (time_markup(expiry, desk.engine.client().now())) " UTC" } }
            }
            @if let Some(terms) = record.terms_id { div { dt { "Terms" } dd { (short_id(terms)) } } }
        }
    }
}

/// Renders a form to accept, reject or withdraw the proposal for each party that the user may act for.
fn proposal_response_forms(ui_request: &UiRequest, record: &SettlementRecord, values: &FormValues) -> Markup {
    let desk = &ui_request.desk;
    let has_locked = |party: &Party| record.allocations.iter().any(|(_, locked)| locked.payer == *party);
    let mut parties: Vec<_> = desk.engine.names().followed_parties_by_name().into_iter().collect();
    parties.retain(|(_, party)| record.involves(party) && ui_request.principal.token.check_may_act_for(party).is_ok());
    parties.sort_by_key(|(_, party)| has_locked(party));
    let proposed_as = record.references.first().map(|(_, reference, _)| client::plain_text(reference.as_str()));
    html! {
        @for (name, party) in parties {
            form .card.answer method="post" action={ (settlement_path(record)) "/review" } {
                input type="hidden" name="party" value=(name);
                input type="hidden" name="terms" value=[record.terms_id];
                @if has_locked(&party) {
                    p { (party_markup(desk, &party)) " has locked its funds and can withdraw the proposal." }
                    .actions { button name="action" value="withdraw" { "Withdraw as " (name) "…" } }
                } @else {
                    .field {
                        label for={ "reference-" (name.replace(' ', "+")) } { "Reference of " (name) }
                        input id={ "reference-" (name.replace(' ', "+")) } name="reference" value=[values.get("reference").or(proposed_as.as_deref())] autocomplete="off";
                    }
                    .actions {
                        button .primary name="action" value="accept" { "Accept as " (name) "…" }
                        button name="action" value="reject" { "Reject…" }
                    }
                }
            }
        }
    }
}
