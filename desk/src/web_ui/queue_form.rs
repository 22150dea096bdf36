//! The form for queueing an instruction.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{Caller, QueuedAction, QueuedRequest, QueuedView};
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::untrusted_text_markup;
use super::form::{FilledForm, FormValues, autocomplete_lists};
use super::instruct::{new_reference, render_settlement_mode_switch};
use super::layout::Screen;
use super::queued::instruction_path;
use super::request::{UiRequest, with_screen_timeout};
use super::review::{ReviewScreen, render_with_digit_grouping};
use crate::problems::http_failure;
use crate::tokens::TokenRight;

pub(super) const FORM_FIELDS: &[&str] = &[
    "action",
    "party",
    "counterparty",
    "deliver",
    "deliver_asset",
    "receive",
    "receive_asset",
    "reference",
    "common_reference",
    "tolerance",
    "settlement_date",
    "last_day",
    "priority",
    "hold",
];
/// The actions that can be queued, each with its tab label and description.
const ACTION_TABS: [(QueuedAction, &str, &str); 4] = [
    (
        QueuedAction::Trade,
        "Trade",
        "One firm's side of a trade. It waits until the counterparty sends the other side.",
    ),
    (QueuedAction::Swap, "Swap", "Both sides of a trade. The desk must hold both parties' keys."),
    (QueuedAction::Pay, "Payment", "A payment, or a delivery free of payment."),
    (QueuedAction::Issue, "Issue", "New supply of the party's own asset."),
];
const DEFAULT_PRIORITY: &str = "5";

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(values): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let values = values.with_field("reference", values.get("reference").unwrap_or(&new_reference(&ui_request)));
    let values = values.with_field("priority", values.get("priority").unwrap_or(DEFAULT_PRIORITY));
    Ok(render_form(&ui_request, &FilledForm { values, failure: None }))
}

pub(super) async fn review(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let response = with_screen_timeout(show_review(&ui_request, &values)).await;
    Ok(response.unwrap_or_else(|failure| render_form(&ui_request, &FilledForm::with_failure(values, failure))))
}

pub(super) async fn submit(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let enqueue_future = async {
        let caller: Arc<dyn Caller> = ui_request.principal.clone();
        Box::pin(ui_request.desk.engine.instruction_service().enqueue(&caller, parse_request(&values)?))
            .await
            .map_err(http_failure)
    };
    Ok(match enqueue_future.await {
        Ok(view) => Redirect::to(&instruction_path(&view)).into_response(),
        Err(failure) => render_form(&ui_request, &FilledForm::with_failure(values, failure)),
    })
}

async fn show_review(ui_request: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let request = parse_request(values)?;
    let preview = Box::pin(ui_request.desk.engine.instruction_service().preview(&*ui_request.principal, &request))
        .await
        .map_err(http_failure)?;
    let summary = html! {
        p { "The desk will queue this instruction for " (untrusted_text_markup(&request.party)) ":" }
        p .lead { (render_with_digit_grouping(&preview.understood)) "." }
        dl .facts {
            div { dt { "Reference" } dd { (untrusted_text_markup(&preview.reference)) } }
            @if let Some(common) = &request.common_reference { div { dt { "Common reference" } dd { (untrusted_text_markup(common)) } } }
            @if let Some(priority) = request.priority { div { dt { "Priority" } dd { (priority) } } }
        }
    };
    let (button, consequence) = match preview.repeats {
        true => (
            "View the instruction",
            &format!("This instruction was already submitted, so nothing will change. {}", preview.when),
        ),
        false => (
            "Queue the instruction",
            &format!("{} This may happen immediately, and settlement is final.", preview.when),
        ),
    };
    let back_path = &format!("/instructions/new?{}", values.query_string());
    Ok(ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: button,
        action_path: "/instructions",
        back_path,
        navigation_section: "/instructions",
    }
    .respond(ui_request, values))
}

fn parse_request(values: &FormValues) -> Result<QueuedRequest, Problem> {
    let get_owned = |name| values.get(name).map(str::to_owned);
    let action = ACTION_TABS.into_iter().find(|(action, ..)| values.get("action") == Some(action.name()));
    let (action, ..) = action.ok_or_else(|| Problem::bad_request("action", "must be trade, swap, pay or issue"))?;
    let (party, reference) = (values.get_required("party")?.to_owned(), values.get_required("reference")?.to_owned());
    let deliver = values.amount_text("deliver", "deliver_asset");
    let deliver = deliver.ok_or_else(|| Problem::bad_request("deliver", "is missing"))?;
    Ok(QueuedRequest {
        counterparty: get_owned("counterparty"),
        receive: values.amount_text("receive", "receive_asset"),
        common_reference: get_owned("common_reference"),
        tolerance: get_owned("tolerance"),
        settlement_date: get_owned("settlement_date"),
        last_day: get_owned("last_day"),
        priority: values.get("priority").map(|text| parse_field("priority", text)).transpose()?,
        hold: values.get("hold").map(|text| parse_field("hold", text)).transpose()?.unwrap_or_default(),
        ..QueuedRequest::new(action, party, reference, deliver)
    })
}

/// Returns the form values for queueing a copy of an existing instruction. The reference and dates are not copied.
pub(super) fn requeue_form_values(view: &QueuedView) -> FormValues {
    let mut values = FormValues::default().with_field("action", view.action.name()).with_field("party", &view.party);
    for (name, text) in [("deliver", Some(&view.deliver)), ("receive", view.receive.as_ref())] {
        if let Some((number, asset)) = text.and_then(|text| text.split_once(' ')) {
            values = values.with_field(name, number).with_field(&format!("{name}_asset"), asset);
        }
    }
    let values = values.with_field("common_reference", view.common_reference.as_deref().unwrap_or_default());
    values.with_field("counterparty", &view.counterparty).with_field("priority", &view.priority.to_string())
}

/// Returns the options of the party dropdown. A party is listed if the user may act for it and the desk holds its key.
pub(super) fn party_options(ui_request: &UiRequest) -> Vec<(String, String)> {
    let names = ui_request.desk.engine.names();
    let parties = names.followed_parties_by_name().into_iter();
    let own_parties = parties
        .filter(|(_, party)| names.is_own_party(party) && ui_request.principal.token.check_may_act_for(party).is_ok());
    own_parties.map(|(name, _)| (name.clone(), name)).collect()
}

pub(super) fn priority_options() -> Vec<(String, String)> {
    let text = |priority| match priority {
        1 => "1: funded first".to_owned(),
        9 => "9: funded last".to_owned(),
        _ => format!("{priority}"),
    };
    (1..=9).map(|priority| (format!("{priority}"), text(priority))).collect()
}

/// Renders the optional fields for an instruction's settlement dates and trade matching.
pub(super) fn timing_fields(ui_request: &UiRequest, form: &FilledForm, is_trade: bool) -> Markup {
    html! {
        (form.date_field("settlement_date", "Settlement date", &format!("Time zone: {}. If empty, the instruction is due now.", ui_request.desk.engine.instruction_service().time_zone())))
        (form.date_field("last_day", "Last day", "If empty, the instruction expires after 30 days."))
        @if is_trade {
            (form.text_field("common_reference", "Common reference", "A trade id shared by both firms, if there is one.", None))
            (form.text_field("tolerance", "Cash tolerance", "Buyer only. For example, 25.00 USD.", None))
        }
    }
}

fn render_form(ui_request: &UiRequest, form: &FilledForm) -> Response {
    let selected = ACTION_TABS.into_iter().find(|(action, ..)| form.values.get("action") == Some(action.name()));
    let ((action, _, description), party_options) = (selected.unwrap_or(ACTION_TABS[0]), party_options(ui_request));
    let (is_issue, has_two_legs) =
        (action == QueuedAction::Issue, matches!(action, QueuedAction::Trade | QueuedAction::Swap));
    let inline_error_fields: Vec<&str> =
        FORM_FIELDS.iter().copied().filter(|name| !["action", "hold"].contains(name)).collect();
    let body = html! {
        form .card.narrow method="post" action="/instructions/review" {
            .heading { h1 { "New settlement" } (render_settlement_mode_switch(true)) }
            nav .tabs aria-label="Settlement type" {
                @for (other, name, _) in ACTION_TABS {
                    a href={ "/instructions/new?action=" (other.name()) } aria-current=[(other == action).then_some("page")] { (name) }
                }
            }
            p .hint { (description) }
            @if party_options.is_empty() {
                p .empty { "The desk holds no key for any party that you can act for. " a href="/parties" { "Add a party" } " first." }
            } @else {
                (form.render_non_field_error(&inline_error_fields))
                input type="hidden" name="action" value=(action.name());
                .two {
                    (form.dropdown("party", if is_issue { "Issuer" } else { "Party" }, &party_options))
                    (form.amount_field("deliver", if is_issue { "Issues" } else { "Delivers" }))
                    (form.text_field("counterparty", if has_two_legs { "Counterparty" } else { "To" },
                        if is_issue { "Leave empty to credit the issuer." } else { "A name or an address." }, Some("parties")))
                    @if has_two_legs { (form.amount_field("receive", "Delivers in return")) }
                    (form.text_field("reference", "Reference", "Your id for this instruction. A reference settles only once.", None))
                    (form.dropdown("priority", "Priority", &priority_options()))
                    (timing_fields(ui_request, form, action == QueuedAction::Trade))
                }
                label .check { input #hold type="checkbox" name="hold" value="true" checked[form.values.get("hold") == Some("true")]; "Start on hold" }
                .actions { button .primary { "Queue…" } span .hint { "You can review the details before confirming." } }
                (autocomplete_lists(&ui_request.desk, &ui_request.visibility()))
            }
        }
    };
    ui_request.respond(form.status(), &Screen::new("New settlement", body).in_section("/instructions"))
}
