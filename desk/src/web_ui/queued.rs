//! The screen for one queued instruction: its state, the reason for that state, its history and the available actions.
//!
//! The reference is passed as a query parameter, because a browser would treat `..` in a path as the parent directory.

use axum::response::Response;
use desk_engine::{InstructionSelector, QueuedChange, QueuedState, QueuedStep, QueuedView};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::{format_sentence, untrusted_text_markup};
use super::file_results::{render_amount_text, render_timestamp};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use super::review::render_with_digit_grouping;
use crate::tokens::TokenRight;

const NEAR_MATCHES_MAX: usize = 10;

/// An action button that the web UI shows next to a queued instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InstructionButton {
    Approve,
    Release,
    Amend,
    Hold,
    Cancel,
    Requeue,
}

use InstructionButton::{Amend, Approve, Cancel, Hold, Release, Requeue};

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let name = parse_instruction_identifier(&query)?;
    ui_request.show(move |ui_request| render(ui_request, name.clone()).boxed()).await
}

pub(super) fn parse_instruction_identifier(values: &FormValues) -> Result<InstructionSelector, Problem> {
    Ok(InstructionSelector {
        reference: values.get_required("reference")?.to_owned(),
        party: values.get("party").map(str::to_owned),
        version: values.get("version").map(|version| parse_field("version", version)).transpose()?,
    })
}

/// Returns the form fields that identify an instruction: its party and reference.
pub(super) fn identifying_fields(view: &QueuedView) -> FormValues {
    FormValues::default().with_field("party", &view.party).with_field("reference", &view.reference)
}

pub(super) fn instruction_path(view: &QueuedView) -> String {
    format!("/instruction?{}", identifying_fields(view).query_string())
}

async fn render(ui_request: UiRequest, name: InstructionSelector) -> Result<Screen, HttpFailure> {
    let view = ui_request.desk.engine.instruction_service().get(&ui_request.visibility(), &name).await?;
    let body = html! {
        #summary data-live {
            .heading {
                h1 { (untrusted_text_markup(&view.reference)) " " (state_badge(view.state)) }
                (action_buttons(&ui_request, &view, &[Approve, Release, Amend, Hold, Cancel, Requeue]).await)
            }
            section .card {
                p .lead { (render_with_digit_grouping(&view.understood)) "." }
                p #reason class={ "reason " (view.state.name()) } {
                    (render_state_reason(&view))
                    @if let Some(settlement) = &view.settlement {
                        " " (untrusted_text_markup(&view.party)) " has delivered " (render_amount_text(&settlement.delivered)) ". "
                        a #settlement href={ "/settlements/" (settlement.position) } { "View the settlement and its proof" }
                    }
                }
                (render_near_matches(&view, NEAR_MATCHES_MAX))
                (render_details(&view))
            }
        }
        section #history .card data-live {
            h2 { "History" }
            table .stacked.history {
                thead { tr { th { "UTC" } th { "By" } th { "Action" } } }
                tbody { @for step in &view.history { tr { td .hint { (render_timestamp(&step.time)) } td { (untrusted_text_markup(&step.by)) } td { (describe_history_step(step)) } } } }
            }
        }
    };
    Ok(Screen::new(&view.reference, body).in_section("/instructions").with_auto_updates(!view.state.is_final()))
}

fn render_details(view: &QueuedView) -> Markup {
    let (action, priority) = (view.action.name().to_owned(), view.priority.to_string());
    let counterparty_label = format!("Reference of {}", view.counterparty);
    let facts = [
        ("Type", Some(&action)),
        ("Party", Some(&view.party)),
        (&counterparty_label, view.counterparty_reference.as_ref()),
        ("Common reference", view.common_reference.as_ref()),
        ("Settlement date", view.settlement_date.as_ref()),
        ("Last day", Some(&view.last_day)),
        ("Priority", Some(&priority)),
        ("Cash tolerance", view.tolerance.as_ref()),
    ];
    html! {
        dl .facts {
            @for (name, value) in facts { @if let Some(value) = value { div { dt { (untrusted_text_markup(name)) } dd { (untrusted_text_markup(value)) } } } }
            @if let Some(file) = view.file { div { dt { "From" } dd { a href={ "/files/" (file) } { "a file" } } } }
        }
    }
}

/// Describes one step of an instruction's history, expanding the JSON fields of an amendment.
fn describe_history_step(step: &QueuedStep) -> Markup {
    let fields = |json| serde_json::from_str::<serde_json::Map<_, _>>(json).ok();
    let Some((action, fields)) = step.what.split_once(": ").and_then(|(action, json)| Some((action, fields(json)?)))
    else {
        return untrusted_text_markup(&action_label(&step.what));
    };
    let field = |(name, value): (&String, &serde_json::Value)| match value.as_str() {
        Some("") => format!("no {}", field_label(name)),
        Some(text) => format!("{} {text}", field_label(name)),
        None => format!("{} {value}", field_label(name)),
    };
    untrusted_text_markup(&format!("{action}: {}", fields.iter().map(field).collect::<Vec<_>>().join(", ")))
}

/// Returns the display text for an action in an instruction's history. The API's own wording cannot change, because
/// clients depend on it.
fn action_label(action: &str) -> String {
    match action {
        "kept it" => "queued it".to_owned(),
        "kept it, on hold" => "queued it on hold".to_owned(),
        "let it expire" => "marked it expired".to_owned(),
        "saw its offer end" => "recorded that its offer ended".to_owned(),
        "saw its offer expire" => "recorded that its offer expired".to_owned(),
        _ => action.strip_prefix("found it ").map_or_else(|| action.to_owned(), |state| format!("marked it {state}")),
    }
}

pub(super) fn field_label(name: &str) -> String {
    name.replace('_', " ")
}

pub(super) fn state_badge(state: QueuedState) -> Markup {
    html! { span class={ "badge " (state.name()) } { (state.display_name()) } }
}

/// Renders the reason for an instruction's state as a sentence. If the reason starts with a name, the name is not
/// capitalised.
pub(super) fn render_state_reason(view: &QueuedView) -> Markup {
    let is_plain = ["it ", "its ", "a ", "the "].iter().any(|word| view.reason.starts_with(word));
    render_with_digit_grouping(&if is_plain {
        format_sentence(&view.reason)
    } else {
        format!("{}.", view.reason.trim_end_matches('.'))
    })
}

/// Renders the counterparty's trades that nearly match this instruction, showing both sides' values for each field that
/// differs.
pub(super) fn render_near_matches(view: &QueuedView, limit: usize) -> Markup {
    html! {
        @for near in view.near_matches.iter().take(limit) {
            table .near {
                thead {
                    tr {
                        th { "Near match" }
                        th { (untrusted_text_markup(&view.party)) "’s " (untrusted_text_markup(&view.reference)) }
                        th { (untrusted_text_markup(&view.counterparty)) "’s " (untrusted_text_markup(&near.reference)) }
                    }
                }
                tbody {
                    @for difference in &near.differences {
                        @let theirs = if difference.field == "common_reference" { "different" } else { difference.theirs.as_str() };
                        tr { th scope="row" { (field_label(difference.field)) } td { (render_amount_text(&difference.ours)) } td { (render_amount_text(theirs)) } }
                    }
                }
            }
        }
    }
}

/// Returns the buttons that can move an instruction out of the given state.
pub(super) const fn suggested_actions(state: QueuedState) -> &'static [InstructionButton] {
    match state {
        QueuedState::AwaitingApproval => &[Approve, Cancel],
        QueuedState::OnHold => &[Release, Cancel],
        QueuedState::Unmatched | QueuedState::LackingFunds => &[Amend, Cancel],
        QueuedState::Expired => &[Requeue],
        QueuedState::NotDue | QueuedState::Settling | QueuedState::Settled | QueuedState::Cancelled => &[],
    }
}

/// Renders only the buttons that would have an effect for this user. Each leads to a form or confirmation screen.
pub(super) async fn action_buttons(ui_request: &UiRequest, view: &QueuedView, buttons: &[InstructionButton]) -> Markup {
    let aria_label = |text: &str| format!("{text} {}", client::visible_text(&view.reference));
    let link = |path: &str, values: FormValues, text: &str| {
        html! { a .button href={ (path) "?" (values.query_string()) } aria-label=(aria_label(text)) { (text) "…" } }
    };
    let mut rendered_buttons = Vec::new();
    for button in buttons.iter().filter(|_| ui_request.has_right(TokenRight::Settle)) {
        let (change, value, text) = match button {
            Approve => (QueuedChange::Approve, "approve", "Approve"),
            Release => (QueuedChange::Release, "release", "Release"),
            Hold if view.hold => continue,
            Hold => (QueuedChange::Hold, "hold", "Hold"),
            Cancel => (QueuedChange::Cancel, "cancel", "Cancel"),
            Amend => {
                if would_change_instruction(ui_request, view, &QueuedChange::Amend(Box::default())).await.is_some() {
                    rendered_buttons.push(link("/instruction/amend", identifying_fields(view), "Amend"));
                }
                continue;
            }
            Requeue => {
                let is_own = super::queue_form::party_options(ui_request).iter().any(|(name, _)| *name == view.party);
                if is_own && matches!(view.state, QueuedState::Expired | QueuedState::Cancelled) {
                    rendered_buttons.push(link(
                        "/instructions/new",
                        super::queue_form::requeue_form_values(view),
                        "Queue again",
                    ));
                }
                continue;
            }
        };
        if would_change_instruction(ui_request, view, &change).await == Some(true) {
            rendered_buttons.push(html! {
                button .primary[matches!(button, Approve | Release)] name="change" value=(value) aria-label=(aria_label(text)) { (text) "…" }
            });
        }
    }
    html! {
        @if !rendered_buttons.is_empty() {
            form .actions method="post" action="/instruction/review" {
                @for (name, value) in identifying_fields(view).all_fields() { input type="hidden" name=(name) value=(value); }
                @for button in rendered_buttons { (button) }
            }
        }
    }
}

/// Returns whether a change would have any effect, or `None` if it would be refused.
async fn would_change_instruction(ui_request: &UiRequest, view: &QueuedView, change: &QueuedChange) -> Option<bool> {
    let name = InstructionSelector {
        reference: view.reference.clone(),
        party: Some(view.party.clone()),
        version: Some(view.version),
    };
    let preview =
        Box::pin(ui_request.desk.engine.instruction_service().preview_change(&*ui_request.principal, &name, change))
            .await;
    preview.ok().map(|preview| !preview.repeats)
}
