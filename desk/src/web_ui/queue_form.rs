//! The form for queueing an instruction.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{Caller, QueuedAction, QueuedRequest, QueuedView};
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parsed};

use super::components::written;
use super::form::{FilledForm, FormValues, suggestions};
use super::instruct::{new_reference, when_choice};
use super::layout::Screen;
use super::queued::path_of;
use super::request::{UiRequest, with_screen_timeout};
use super::review::{Review, with_amounts};
use crate::problems::http_failure;
use crate::tokens::TokenRight;

pub(super) const FIELDS: &[&str] = &[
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
const ACTIONS: [(QueuedAction, &str, &str); 4] = [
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
    visit: UiRequest,
    QueryParameters(values): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    let values = values.with("reference", values.get("reference").unwrap_or(&new_reference(&visit)));
    let values = values.with("priority", values.get("priority").unwrap_or(DEFAULT_PRIORITY));
    Ok(answer(&visit, &FilledForm { values, failure: None }))
}

pub(super) async fn review(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    let asked = with_screen_timeout(ask(&visit, &values)).await;
    Ok(asked.unwrap_or_else(|failure| answer(&visit, &FilledForm::failed(values, failure))))
}

pub(super) async fn send(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    let kept = async {
        let caller: Arc<dyn Caller> = visit.by.clone();
        Box::pin(visit.desk.engine.day().keep(&caller, request(&values)?)).await.map_err(http_failure)
    };
    Ok(match kept.await {
        Ok(view) => Redirect::to(&path_of(&view)).into_response(),
        Err(failure) => answer(&visit, &FilledForm::failed(values, failure)),
    })
}

async fn ask(visit: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let request = request(values)?;
    let would = Box::pin(visit.desk.engine.day().preview(&*visit.by, &request)).await.map_err(http_failure)?;
    let words = html! {
        p { "The desk will queue this instruction for " (written(&request.party)) ":" }
        p .lead { (with_amounts(&would.understood)) "." }
        dl .facts {
            div { dt { "Reference" } dd { (written(&would.reference)) } }
            @if let Some(common) = &request.common_reference { div { dt { "Common reference" } dd { (written(common)) } } }
            @if let Some(priority) = request.priority { div { dt { "Priority" } dd { (priority) } } }
        }
    };
    let (button, consequence) = match would.repeats {
        true => (
            "View the instruction",
            &format!("This instruction was already submitted, so nothing will change. {}", would.when),
        ),
        false => (
            "Queue the instruction",
            &format!("{} This may happen immediately, and settlement is final.", would.when),
        ),
    };
    let back = &format!("/instructions/new?{}", values.query());
    Ok(Review { words, consequence, button, action: "/instructions", back, section: "/instructions" }
        .answer(visit, values))
}

fn request(values: &FormValues) -> Result<QueuedRequest, Problem> {
    let owned = |name| values.get(name).map(str::to_owned);
    let action = ACTIONS.into_iter().find(|(action, ..)| values.get("action") == Some(action.name()));
    let (action, ..) = action.ok_or_else(|| Problem::bad_request("action", "must be trade, swap, pay or issue"))?;
    let (party, reference) = (values.required("party")?.to_owned(), values.required("reference")?.to_owned());
    let deliver = values.amount_text("deliver", "deliver_asset");
    let deliver = deliver.ok_or_else(|| Problem::bad_request("deliver", "is missing"))?;
    Ok(QueuedRequest {
        counterparty: owned("counterparty"),
        receive: values.amount_text("receive", "receive_asset"),
        common_reference: owned("common_reference"),
        tolerance: owned("tolerance"),
        settlement_date: owned("settlement_date"),
        last_day: owned("last_day"),
        priority: values.get("priority").map(|text| parsed("priority", text)).transpose()?,
        hold: values.get("hold").map(|text| parsed("hold", text)).transpose()?.unwrap_or_default(),
        ..QueuedRequest::new(action, party, reference, deliver)
    })
}

/// Returns form values that copy an instruction's terms, without its reference and dates.
pub(super) fn values_like(view: &QueuedView) -> FormValues {
    let mut values = FormValues::default().with("action", view.action.name()).with("party", &view.party);
    for (name, text) in [("deliver", Some(&view.deliver)), ("receive", view.receive.as_ref())] {
        if let Some((number, asset)) = text.and_then(|text| text.split_once(' ')) {
            values = values.with(name, number).with(&format!("{name}_asset"), asset);
        }
    }
    let values = values.with("common_reference", view.common_reference.as_deref().unwrap_or_default());
    values.with("counterparty", &view.counterparty).with("priority", &view.priority.to_string())
}

/// Returns the parties that the user may act for and whose keys the desk holds.
pub(super) fn actors(visit: &UiRequest) -> Vec<(String, String)> {
    let names = visit.desk.engine.names();
    let parties = names.followed_by_name().into_iter();
    let own = parties.filter(|(_, party)| names.is_own(party) && visit.by.token.may_act_for(party).is_ok());
    own.map(|(name, _)| (name.clone(), name)).collect()
}

pub(super) fn priorities() -> Vec<(String, String)> {
    let text = |priority| match priority {
        1 => "1: funded first".to_owned(),
        9 => "9: funded last".to_owned(),
        _ => format!("{priority}"),
    };
    (1..=9).map(|priority| (format!("{priority}"), text(priority))).collect()
}

/// Renders the optional fields for an instruction's settlement dates and trade matching.
pub(super) fn timing_fields(visit: &UiRequest, form: &FilledForm, is_trade: bool) -> Markup {
    html! {
        (form.date("settlement_date", "Settlement date", &format!("Time zone: {}. If empty, the instruction is due now.", visit.desk.engine.day().time_zone())))
        (form.date("last_day", "Last day", "If empty, the instruction expires after 30 days."))
        @if is_trade {
            (form.field("common_reference", "Common reference", "A trade id shared by both firms, if there is one.", None))
            (form.field("tolerance", "Cash tolerance", "Buyer only. For example, 25.00 USD.", None))
        }
    }
}

fn answer(visit: &UiRequest, form: &FilledForm) -> Response {
    let known = ACTIONS.into_iter().find(|(action, ..)| form.values.get("action") == Some(action.name()));
    let ((action, _, explained), actors) = (known.unwrap_or(ACTIONS[0]), actors(visit));
    let (is_issue, has_two_legs) =
        (action == QueuedAction::Issue, matches!(action, QueuedAction::Trade | QueuedAction::Swap));
    let beside_fields: Vec<&str> = FIELDS.iter().copied().filter(|name| !["action", "hold"].contains(name)).collect();
    let body = html! {
        form .card.narrow method="post" action="/instructions/review" {
            .heading { h1 { "New settlement" } (when_choice(true)) }
            nav .tabs aria-label="Settlement type" {
                @for (other, name, _) in ACTIONS {
                    a href={ "/instructions/new?action=" (other.name()) } aria-current=[(other == action).then_some("page")] { (name) }
                }
            }
            p .hint { (explained) }
            @if actors.is_empty() {
                p .empty { "The desk holds no key for any party that you can act for. " a href="/parties" { "Add a party" } " first." }
            } @else {
                (form.failure_besides(&beside_fields))
                input type="hidden" name="action" value=(action.name());
                .two {
                    (form.choice("party", if is_issue { "Issuer" } else { "Party" }, &actors))
                    (form.amount("deliver", if is_issue { "Issues" } else { "Delivers" }))
                    (form.field("counterparty", if has_two_legs { "Counterparty" } else { "To" },
                        if is_issue { "Leave empty to credit the issuer." } else { "A name or an address." }, Some("parties")))
                    @if has_two_legs { (form.amount("receive", "Delivers in return")) }
                    (form.field("reference", "Reference", "Your id for this instruction. A reference settles only once.", None))
                    (form.choice("priority", "Priority", &priorities()))
                    (timing_fields(visit, form, action == QueuedAction::Trade))
                }
                label .check { input #hold type="checkbox" name="hold" value="true" checked[form.values.get("hold") == Some("true")]; "Start on hold" }
                .actions { button .primary { "Queue…" } span .hint { "You can review the details before confirming." } }
                (suggestions(&visit.desk, &visit.sight()))
            }
        }
    };
    visit.answer(form.status(), &Screen::new("New settlement", body).under("/instructions"))
}
