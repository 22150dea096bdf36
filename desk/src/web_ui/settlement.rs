//! The screen for one settlement: its terms, available actions, timeline and proof.

use axum::response::Response;
use desk_engine::{ReaderPosition, SettlementRecord, SettlementStatus};
use futures::FutureExt;
use ledger::Party;
use maud::{Markup, html};
use rest::{HttpFailure, PathParameter, parsed};

use super::components::{legs_markup, missing, party_markup, path_of, short, status, time, written};
use super::form::{FilledForm, FormValues};
use super::instruct::{ask, carry_out};
use super::layout::Screen;
use super::proof::CheckedProofs;
use super::request::{UiRequest, with_part_timeout, with_screen_timeout};
use super::timeline::life;
use crate::desk::Desk;
use crate::tokens::TokenRight;

const LEGS_MAX: usize = 256;

pub(super) async fn show(visit: UiRequest, PathParameter(position): PathParameter) -> Result<Response, HttpFailure> {
    let position = parsed("position", &position)?;
    visit.show(move |visit| render(visit, position, FilledForm::default()).boxed()).await
}

pub(super) async fn review(
    visit: UiRequest,
    PathParameter(position): PathParameter,
    values: FormValues,
) -> Result<Response, HttpFailure> {
    let path = format!("/settlements/{}", parsed::<ReaderPosition>("position", &position)?);
    match ask(&visit, &sent(&values), &path, &path).await {
        Ok(review) => Ok(review),
        Err(failure) => refuse(visit, &position, values, failure).await,
    }
}

/// Accepts, rejects or withdraws a proposal, as the form specifies.
pub(super) async fn answer(
    visit: UiRequest,
    PathParameter(position): PathParameter,
    values: FormValues,
) -> Result<Response, HttpFailure> {
    match carry_out(&visit, &sent(&values)).await {
        Ok(done) => Ok(done),
        Err(failure) => refuse(visit, &position, values, failure).await,
    }
}

/// Returns the values to submit, clearing the reference unless the action is an acceptance.
fn sent(values: &FormValues) -> FormValues {
    if values.get("action") == Some("accept") { values.clone() } else { values.with("reference", "") }
}

async fn refuse(
    visit: UiRequest,
    position: &str,
    values: FormValues,
    failure: HttpFailure,
) -> Result<Response, HttpFailure> {
    let form = FilledForm::failed(values, failure.clone());
    // If rendering also fails, report the original failure, because the user must learn the instruction's outcome.
    let screen = with_screen_timeout(render(visit.clone(), parsed("position", position)?, form.clone()))
        .await
        .map_err(|_other| failure)?;
    Ok(visit.answer(form.status(), &screen.live(false)))
}

async fn render(visit: UiRequest, position: ReaderPosition, form: FilledForm) -> Result<Screen, HttpFailure> {
    let (desk, events) = (&visit.desk, visit.desk.engine.reader().life_of(&visit.sight(), position).await?);
    let record = events.last().expect("there is an event");
    let proofs = with_part_timeout(CheckedProofs::of(desk, &events)).await;
    let title = desk.engine.presenter().nearest_reference(record, None).unwrap_or("No reference");
    let decimals = desk.engine.assets().decimals_in(std::slice::from_ref(record)).await?;
    let body = html! {
        #summary data-live {
            .heading { h1 { (written(title)) " " (status(record.status())) } }
            section .card.summary { (legs_markup(desk, &decimals, &record.legs, LEGS_MAX)) (facts(desk, record)) }
        }
        @if let Err(unknown) = record.expect_known() { (missing(&unknown)) }
        (super::components::warnings(&desk.engine.presenter().warnings().of_settlement(record, None).await))
        (form.failure_besides(&[]))
        #answers data-live {
            @if record.status() == SettlementStatus::Open && visit.may(TokenRight::Settle) { (answers(&visit, record, &form.values)) }
        }
        section #life .card data-live { h2 { "Lifecycle" } (life(desk, &events, proofs.as_ref().ok()).await?) }
        section #proof .card data-live { h2 { "Proof" } (super::proof::section(record, &proofs)) }
    };
    let is_proved = proofs.as_ref().map_or_else(|why| !super::proof::is_temporary(why), CheckedProofs::are_complete);
    Ok(Screen::new(title, body).under("/blotter").live(record.status() == SettlementStatus::Open || !is_proved))
}

fn facts(desk: &Desk, record: &SettlementRecord) -> Markup {
    html! {
        dl .facts {
            @for (party, reference, _) in &record.references {
                div { dt { "Reference of " (party_markup(desk, party)) } dd { (written(reference.as_str())) } }
            }
            @if let Some(expiry) = record.allocations.iter().map(|(_, locked)| locked.expires_at).min() {
                div { dt { "Open until" } dd { (time(expiry, desk.engine.client().now())) " UTC" } }
            }
            @if let Some(terms) = record.terms { div { dt { "Terms" } dd { (short(terms)) } } }
        }
    }
}

/// Renders a form to accept, reject or withdraw the proposal for each party that the user may act for.
fn answers(visit: &UiRequest, record: &SettlementRecord, sent: &FormValues) -> Markup {
    let desk = &visit.desk;
    let has_locked = |party: &Party| record.allocations.iter().any(|(_, locked)| locked.payer == *party);
    let mut parties: Vec<_> = desk.engine.names().followed_by_name().into_iter().collect();
    parties.retain(|(_, party)| record.involves(party) && visit.by.token.may_act_for(party).is_ok());
    parties.sort_by_key(|(_, party)| has_locked(party));
    let proposed_as = record.references.first().map(|(_, reference, _)| client::plain_text(reference.as_str()));
    html! {
        @for (name, party) in parties {
            form .card.answer method="post" action={ (path_of(record)) "/review" } {
                input type="hidden" name="party" value=(name);
                input type="hidden" name="terms" value=[record.terms];
                @if has_locked(&party) {
                    p { (party_markup(desk, &party)) " has locked its funds and can withdraw the proposal." }
                    .actions { button name="action" value="withdraw" { "Withdraw as " (name) "…" } }
                } @else {
                    .field {
                        label for={ "reference-" (name.replace(' ', "+")) } { "Reference of " (name) }
                        input id={ "reference-" (name.replace(' ', "+")) } name="reference" value=[sent.get("reference").or(proposed_as.as_deref())] autocomplete="off";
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
