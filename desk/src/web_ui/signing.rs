//! Screens for signing with a key that the desk does not hold, either in the browser or with an external tool.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use client::Prepared;
use desk_engine::{PolicySignature, PreparedInstruction};
use ledger::policy::{KEYS_MAX, PolicyState};
use maud::{Markup, html};
use rest::HttpFailure;

use super::components::{party_markup, problem_markup, settlement_path};
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::signing::submit_signed;
use crate::tokens::TokenRight;

pub(super) async fn request_signature(ui_request: &UiRequest, prepared: &Prepared) -> Result<Response, HttpFailure> {
    signing_form(
        ui_request,
        prepared,
        super::components::duplicate_warnings_markup(
            &ui_request.desk.engine.presenter().transaction_warnings(prepared.body()).await,
        ),
    )
    .await
}

/// Shows the form for signing an instruction's transaction. If the party's positions must be merged first, shows the
/// form for the first merge transaction instead.
pub(super) async fn request_instruction_signature(
    ui_request: &UiRequest,
    prepared: &PreparedInstruction,
) -> Result<Response, HttpFailure> {
    let Some(merge) = prepared.merge_transactions.first() else {
        return request_signature(ui_request, &prepared.transaction).await;
    };
    let warning = format!(
        "This transaction does not settle your instruction. The party's positions must be merged first (merges \
         remaining: {}). Sign this merge, then enter the instruction again",
        prepared.merge_transactions.len()
    );
    let warning = html! { div .problem.warning role="alert" { strong { "Merge required" } span { (warning) } } };
    signing_form(ui_request, merge, warning).await
}

async fn signing_form(ui_request: &UiRequest, prepared: &Prepared, warnings: Markup) -> Result<Response, HttpFailure> {
    let (desk, body) = (&ui_request.desk, prepared.body());
    let (message, policy) = desk.engine.external_signing().message_to_sign(prepared).await?;
    let message = hex::encode(message);
    let markup = html! {
        form #signing .card.narrow method="post" action="/submit" {
            h1 { "Sign this transaction" }
            (warnings)
            ul .words { @for words in desk.engine.presenter().describe_transaction(body).await? { li { bdi { (words) } } } }
            input type="hidden" name="body" value=(hex::encode(prepared.canonical_bytes()));
            @if let Some(state) = &policy { (render_policy_signature_fields(state, &message)) } @else {
                details #by-hand {
                    summary { "Sign elsewhere" }
                    p .hint { "Sign these bytes with Ed25519, and paste the signature in hexadecimal." }
                    pre { (message) }
                    @for (index, signer) in body.signers.iter().enumerate() {
                        .field {
                            label for={ "signature-" (index) } { "Signature of " (party_markup(desk, signer)) }
                            input id={ "signature-" (index) } name={ "signature-" (index) } data-signer=(signer) data-message=(message) autocomplete="off";
                        }
                    }
                }
            }
            p .wrong role="alert" data-failure {}
            .actions { button .primary { "Sign and send" } a href="/" { "Cancel" } }
        }
    };
    Ok(ui_request.respond(StatusCode::OK, &Screen::new("Sign", markup).in_section("/blotter")))
}

fn render_policy_signature_fields(PolicyState { id, policy, .. }: &PolicyState, message: &str) -> Markup {
    html! {
        p .hint { "Sign these bytes with at least " (policy.spend.threshold) " of the party's keys, and paste the signatures in hexadecimal." }
        pre { (message) }
        input type="hidden" name="policy" value=(id);
        @for (index, key) in policy.spend.keys.iter().enumerate() {
            input type="hidden" name={ "key-" (index) } value=(key);
            .field {
                label for={ "key-signature-" (index) } { "Signature of " code .address { (key) } }
                input id={ "key-signature-" (index) } name={ "key-signature-" (index) } autocomplete="off";
            }
        }
    }
}

fn policy_signatures(values: &FormValues) -> Vec<PolicySignature> {
    let signature = |index| {
        Some(PolicySignature {
            party: None,
            policy: values.get("policy")?.to_owned(),
            key: values.get(&format!("key-{index}"))?.to_owned(),
            signature: values.get(&format!("key-signature-{index}"))?.to_owned(),
        })
    };
    (0..KEYS_MAX).filter_map(signature).collect()
}

pub(super) async fn submit(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let signatures: Vec<&str> = (0..).map_while(|index| values.get(&format!("signature-{index}"))).collect();
    let (body, by_policy) = (values.get_required("body")?, policy_signatures(&values));
    let failure = match submit_signed(&ui_request.desk, &ui_request.principal, body, &signatures, &by_policy).await {
        Ok((_, _, records)) => {
            return Ok(
                Redirect::to(&records.first().map_or_else(|| "/parties".to_owned(), settlement_path)).into_response()
            );
        }
        Err(failure) if failure.0.is_transient() => failure,
        Err(failure) => return Err(failure),
    };
    // Offer to resubmit the same transaction, because a new form would have a new reference and might settle twice.
    let markup = html! {
        form .card.narrow method="post" action="/submit" {
            h1 { @if failure.0.has_unknown_effect() { "The outcome is unknown" } @else { "The transaction was not sent" } }
            (problem_markup(&failure.0))
            input type="hidden" name="body" value=(body);
            @for (index, signature) in signatures.iter().enumerate() { input type="hidden" name={ "signature-" (index) } value=(signature); }
            @for (index, signed) in by_policy.iter().enumerate() {
                @if index == 0 { input type="hidden" name="policy" value=(signed.policy); }
                input type="hidden" name={ "key-" (index) } value=(signed.key);
                input type="hidden" name={ "key-signature-" (index) } value=(signed.signature);
            }
            .actions { button .primary { "Resubmit" } span .hint { "The transaction takes effect at most once." } }
        }
    };
    Ok(ui_request.respond(
        FilledForm::with_failure(values, failure).status(),
        &Screen::new("Sign", markup).in_section("/blotter"),
    ))
}
