//! Screens that grant access: creating a token for a participant, and adding a read credential for a party that signs
//! externally.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use ledger::identifier::canonical_bytes;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::{party_markup, time_markup};
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::UiRequest;
use super::review::ReviewScreen;
use crate::http::read_credentials;
use crate::http::tokens::{TokenView, register_token};
use crate::tokens::{TokenRight, parse_token_name};

pub(super) fn token_form(form: &FilledForm) -> Markup {
    let choices = |pairs: [(&str, &str); 2]| pairs.map(|(value, text)| (value.to_owned(), text.to_owned()));
    html! {
        form #add-token .card method="post" action="/tokens/review" {
            h2 { "Add a token" }
            (form.render_non_field_error(&["token", "party"]))
            .two { (form.text_field("token", "Token name", "", None)) (form.text_field("party", "Party", "", Some("parties"))) }
            (form.dropdown("rights", "Rights", &choices([("settle", "View and settle"), ("see", "View only")])))
            (form.dropdown("sight", "Visibility", &choices([("own", "Only this party's activity"), ("all", "All parties of the desk")])))
            button .primary { "Add the token…" }
        }
    }
}

pub(super) async fn review_token(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let summary = match describe_token(&ui_request, &values) {
        Ok(summary) => summary,
        Err(problem) => {
            return super::parties::show_token_error(ui_request, FilledForm::with_failure(values, problem.into()))
                .await;
        }
    };
    let consequence = "Anyone who has the token has this access until an administrator revokes it.";
    let back = &format!("/parties?{}#add-token", values.query_string());
    let review = ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: "Add the token",
        action_path: "/tokens",
        back_path: back,
        navigation_section: "/parties",
    };
    Ok(review.respond(&ui_request, &values))
}

fn describe_token(ui_request: &UiRequest, values: &FormValues) -> Result<Markup, Problem> {
    let name = parse_token_name(values.get_required("token")?)?;
    let party = party_markup(
        &ui_request.desk,
        &ui_request.desk.engine.names().resolve_party("party", values.get_required("party")?)?,
    );
    Ok(html! {
        p .lead {
            "The token " strong { (name) } " will see "
            @if values.get("sight") == Some("all") { strong { "all parties" } " of the desk" } @else { "only the activity of " (party) }
            @if values.get("rights") == Some("settle") { ", and may " strong { "settle any amount" } " for " (party) "." } @else { ", and may not settle." }
        }
    })
}

pub(super) async fn add_token(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    let registration = async {
        let may_settle = values.get("rights") == Some("settle");
        let new = TokenView {
            name: values.get_required("token")?.to_owned(),
            rights: [TokenRight::See].into_iter().chain(may_settle.then_some(TokenRight::Settle)).collect(),
            parties: Some(vec![values.get_required("party")?.to_owned()]),
            confined: values.get("sight") != Some("all"),
            limits: None,
            secret: None,
        };
        register_token(&ui_request.desk, &ui_request.principal, new).await
    };
    let token = match registration.await {
        Ok(token) => token,
        Err(failure) => {
            return super::parties::show_token_error(ui_request, FilledForm::with_failure(values, failure)).await;
        }
    };
    let markup = html! {
        section .card.narrow {
            h1 { "Token " (token.name) }
            p { "This token is shown only once. Send it to its owner over a secure channel." }
            pre #secret { (token.secret.unwrap_or_default()) }
            p .hint { @if token.confined { "The token can see only its own party's activity." } @else { "The token can see all of the desk's parties." } }
            p { a href="/parties" { "Back to Parties" } }
        }
    };
    Ok(ui_request.respond(StatusCode::OK, &Screen::new("Token", markup).in_section("/parties")))
}

pub(super) async fn show_credential_form(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let desk = &ui_request.desk;
    let (unsigned, message, policy) =
        read_credentials::prepare_credential(desk, &ui_request.principal, query.get_required("party")?).await?;
    let message = hex::encode(message);
    let markup = html! {
        form #signing .card.narrow method="post" action="/passes" {
            h1 { "Sign this read credential" }
            p {
                "The desk will be able to read the activity of " (party_markup(desk, &unsigned.party)) " until "
                (time_markup(unsigned.valid_until, desk.engine.client().now())) " UTC. A read credential cannot move funds."
            }
            input type="hidden" name="content" value=(hex::encode(canonical_bytes(&unsigned)));
            details #by-hand open[policy.is_some()] {
                summary { "Sign elsewhere" }
                p .hint { "Sign these bytes with the party's key, and paste the signature in hexadecimal." }
                pre { (message) }
                @if let Some(policy) = &policy {
                    .field { label for="key" { "Key" } select #key name="key" { @for key in &policy.keys { option { (key) } } } }
                }
                .field {
                    label for="signature" { "Signature" }
                    input #signature name="signature" data-signer=[policy.is_none().then_some(unsigned.party)] data-message=(message) autocomplete="off";
                }
            }
            p .wrong role="alert" data-failure {}
            .actions { button .primary { "Sign and submit" } a href="/parties" { "Cancel" } }
        }
    };
    Ok(ui_request.respond(StatusCode::OK, &Screen::new("Sign", markup).in_section("/parties")))
}

pub(super) async fn add_read_credential(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let text = [values.get_required("content")?, values.get_required("signature")?].concat();
    read_credentials::store_credential(&ui_request.desk, &ui_request.principal, &text, values.get("key")).await?;
    Ok(Redirect::to("/parties").into_response())
}
