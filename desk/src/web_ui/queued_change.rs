//! The forms, review screens and handlers that hold, release, approve, amend and cancel queued instructions.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{Amendment, Caller, InstructionSelector, QueuedAction, QueuedChange, QueuedView};
use maud::html;
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::{problem_markup, untrusted_text_markup};
use super::file_results::render_amount_text;
use super::form::{FilledForm, FormValues, autocomplete_lists};
use super::layout::Screen;
use super::queue_form::{priority_options, timing_fields};
use super::queued::{self, field_label, instruction_path, render_near_matches};
use super::request::{UiRequest, with_screen_timeout};
use super::review::{ReviewScreen, render_with_digit_grouping};
use crate::problems::http_failure;
use crate::tokens::TokenRight;

pub(super) const FORM_FIELDS: &[&str] = &[
    "party",
    "reference",
    "version",
    "change",
    "counterparty",
    "deliver",
    "receive",
    "common_reference",
    "tolerance",
    "settlement_date",
    "last_day",
    "priority",
];

/// Shows the amendment form. Query parameters override the current values, so that edits are preserved when the user
/// returns from the confirmation screen.
pub(super) async fn show_amendment(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let view = find_instruction(&ui_request, &query).await?;
    let present = amendable_fields(&view).into_iter().filter(|(name, _)| !query.has_field(name));
    let values = present.fold(query.clone(), |values, (name, value)| values.with_field(name, &value));
    Ok(amendment_form(&ui_request, &view, &FilledForm { values, failure: None }))
}

pub(super) async fn review(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    let view = find_instruction(&ui_request, &values).await?;
    // Pin the version, so that the confirmation applies only to the instruction as shown.
    let values =
        if values.has_field("version") { values } else { values.with_field("version", &view.version.to_string()) };
    let response = with_screen_timeout(show_review(&ui_request, &view, &values)).await;
    Ok(response.unwrap_or_else(|failure| show_failure(&ui_request, &view, FilledForm::with_failure(values, failure))))
}

pub(super) async fn submit(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    let view = find_instruction(&ui_request, &values).await?;
    let change_future = async {
        let (caller, (name, change)): (Arc<dyn Caller>, _) =
            (ui_request.principal.clone(), parse_change(&view, &values)?);
        Box::pin(ui_request.desk.engine.instruction_service().change_instruction(&caller, name, change))
            .await
            .map_err(http_failure)
    };
    Ok(match change_future.await {
        Ok(view) => Redirect::to(&instruction_path(&view)).into_response(),
        Err(failure) => show_failure(&ui_request, &view, FilledForm::with_failure(values, failure)),
    })
}

async fn find_instruction(ui_request: &UiRequest, values: &FormValues) -> Result<QueuedView, Problem> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    ui_request
        .desk
        .engine
        .instruction_service()
        .get(&ui_request.visibility(), &queued::parse_instruction_identifier(values)?)
        .await
}

/// Returns the name and current value of each field that an amendment may change.
fn amendable_fields(view: &QueuedView) -> [(&'static str, String); 8] {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    [
        ("counterparty", view.counterparty.clone()),
        ("deliver", view.deliver.clone()),
        ("receive", text(&view.receive)),
        ("common_reference", text(&view.common_reference)),
        ("tolerance", text(&view.tolerance)),
        ("settlement_date", text(&view.settlement_date)),
        ("last_day", view.last_day.clone()),
        ("priority", view.priority.to_string()),
    ]
}

/// Returns the changed fields, each with its old and new value. An empty new value removes the field.
fn changed_fields(view: &QueuedView, values: &FormValues) -> Vec<(&'static str, String, String)> {
    let submitted_fields = amendable_fields(view).into_iter().filter(|(name, _)| values.has_field(name));
    let old_and_new_values =
        submitted_fields.map(|(name, before)| (name, before, values.get(name).unwrap_or_default().to_owned()));
    old_and_new_values.filter(|(_, before, after)| before != after).collect()
}

fn parse_change(view: &QueuedView, values: &FormValues) -> Result<(InstructionSelector, QueuedChange), Problem> {
    let differences = changed_fields(view, values);
    let new = |name| differences.iter().find(|(field, ..)| *field == name).map(|(.., after)| after.clone());
    let change = match values.get_required("change")? {
        "amend" => QueuedChange::Amend(Box::new(Amendment {
            counterparty: new("counterparty"),
            deliver: new("deliver"),
            receive: new("receive"),
            common_reference: new("common_reference"),
            tolerance: new("tolerance"),
            settlement_date: new("settlement_date"),
            last_day: new("last_day"),
            priority: new("priority").map(|text| parse_field("priority", &text)).transpose()?,
        })),
        _ if !differences.is_empty() => {
            return Err(Problem::bad_request("change", "must be amend when new values are given"));
        }
        "hold" => QueuedChange::Hold,
        "release" => QueuedChange::Release,
        "approve" => QueuedChange::Approve,
        "cancel" => QueuedChange::Cancel,
        _ => return Err(Problem::bad_request("change", "must be hold, release, approve, amend or cancel")),
    };
    Ok((queued::parse_instruction_identifier(values)?, change))
}

async fn show_review(ui_request: &UiRequest, view: &QueuedView, values: &FormValues) -> Result<Response, HttpFailure> {
    let (name, change) = parse_change(view, values)?;
    let preview =
        Box::pin(ui_request.desk.engine.instruction_service().preview_change(&*ui_request.principal, &name, &change))
            .await;
    let preview = preview.map_err(http_failure)?;
    let (introduction, button) = match change {
        QueuedChange::Hold => ("You are about to hold ", "Put on hold"),
        QueuedChange::Release => ("You are about to release ", "Release"),
        QueuedChange::Approve => ("You are about to approve ", "Approve"),
        QueuedChange::Amend(_) => ("You are about to amend ", "Amend"),
        QueuedChange::Cancel => ("You are about to cancel ", "Cancel the instruction"),
    };
    let consequence = match change {
        QueuedChange::Hold if preview.repeats => {
            "The instruction is already on hold. This renews the hold at all desks.".to_owned()
        }
        _ if preview.repeats => "Nothing will change.".to_owned(),
        QueuedChange::Cancel => {
            "This is final: the instruction will never settle, unless a settlement attempt is already in flight."
                .to_owned()
        }
        QueuedChange::Hold => {
            "The instruction will not settle until it is released, unless a settlement attempt is already in flight."
                .to_owned()
        }
        QueuedChange::Release | QueuedChange::Approve | QueuedChange::Amend(_) => {
            format!("{} Settlement is final.", preview.when)
        }
    };
    let differences = changed_fields(view, values);
    let value = |text: &str| {
        if text.is_empty() {
            html! { span .hint { "none" } }
        } else {
            render_amount_text(text)
        }
    };
    let summary = html! {
        p { (introduction) (untrusted_text_markup(&view.party)) "’s instruction " strong { (untrusted_text_markup(&view.reference)) } ":" }
        p .lead { (render_with_digit_grouping(&preview.understood)) "." }
        @if !differences.is_empty() {
            table .near {
                thead { tr { th { "Field" } th { "Current" } th { "New" } } }
                tbody { @for (name, before, after) in &differences { tr { th scope="row" { (field_label(name)) } td { (value(before)) } td { (value(after)) } } } }
            }
        }
    };
    let is_amendment = matches!(change, QueuedChange::Amend(_));
    let back_path = if is_amendment {
        format!("/instruction/amend?{}", values.query_string_with_empty_fields())
    } else {
        instruction_path(view)
    };
    let (consequence, back_path) = (&consequence, &back_path);
    Ok(ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: button,
        action_path: "/instruction",
        back_path,
        navigation_section: "/instructions",
    }
    .respond(ui_request, values))
}

fn show_failure(ui_request: &UiRequest, view: &QueuedView, form: FilledForm) -> Response {
    let is_outdated = form.values.get("version").is_some_and(|version| version != view.version.to_string());
    if form.values.get("change") == Some("amend") && form.status() == StatusCode::BAD_REQUEST && !is_outdated {
        return amendment_form(ui_request, view, &form);
    }
    let is_unknown = form.failure.as_ref().is_some_and(|failure| failure.0.has_unknown_effect());
    let body = html! {
        section .card.narrow {
            h1 { @if is_unknown { "The instruction may have been changed" } @else { "The instruction was not changed" } }
            @if let Some(failure) = &form.failure { (problem_markup(&failure.0)) }
            p { a href=(instruction_path(view)) { "View " (untrusted_text_markup(&view.reference)) " in its current state" } }
        }
    };
    ui_request.respond(form.status(), &Screen::new(&view.reference, body).in_section("/instructions"))
}

fn amendment_form(ui_request: &UiRequest, view: &QueuedView, form: &FilledForm) -> Response {
    let is_trade = view.action == QueuedAction::Trade;
    let version = form.values.get("version").map_or_else(|| view.version.to_string(), str::to_owned);
    let body = html! {
        form .card.narrow method="post" action="/instruction/review" {
            h1 { "Amend " (untrusted_text_markup(&view.reference)) }
            (form.render_non_field_error(&amendable_fields(view).map(|(name, _)| name)))
            (render_near_matches(view, 1))
            @for (name, value) in queued::identifying_fields(view).with_field("change", "amend").with_field("version", &version).all_fields() {
                input type="hidden" name=(name) value=(value);
            }
            .two {
                (form.text_field("deliver", &format!("{} delivers", view.party), "A number and an asset.", None))
                @if view.action != QueuedAction::Swap { (form.text_field("counterparty", "Counterparty", "", Some("parties"))) }
                @if view.receive.is_some() { (form.text_field("receive", "Receives in return", "", None)) }
                (form.dropdown("priority", "Priority", &priority_options()))
                (timing_fields(ui_request, form, is_trade))
            }
            .actions { button .primary { "Amend…" } a href=(instruction_path(view)) { "Go back" } }
            (autocomplete_lists(&ui_request.desk, &ui_request.visibility()))
        }
    };
    ui_request.respond(form.status(), &Screen::new("Amend", body).in_section("/instructions"))
}
