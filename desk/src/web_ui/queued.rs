//! The screen for one queued instruction: its state, the reason for that state, its history and the available actions.
//!
//! The reference is passed as a query parameter, because a browser would treat `..` in a path as the parent directory.

use axum::response::Response;
use desk_engine::{QueuedChange, QueuedName, QueuedState, QueuedStep, QueuedView};
use futures::FutureExt;
use maud::{Markup, html};
use proto::Problem;
use rest::{HttpFailure, QueryParameters, parsed};

use super::components::{sentence, written};
use super::file_results::{amount, stamp};
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use super::review::with_amounts;
use crate::tokens::TokenRight;

const NEAR_MATCHES_MAX: usize = 10;

/// A button beside an instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueuedButton {
    Approve,
    Release,
    Amend,
    Hold,
    Cancel,
    Requeue,
}

use QueuedButton::{Amend, Approve, Cancel, Hold, Release, Requeue};

pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let name = name(&asked)?;
    visit.show(move |visit| render(visit, name.clone()).boxed()).await
}

pub(super) fn name(values: &FormValues) -> Result<QueuedName, Problem> {
    Ok(QueuedName {
        reference: values.required("reference")?.to_owned(),
        party: values.get("party").map(str::to_owned),
        version: values.get("version").map(|version| parsed("version", version)).transpose()?,
    })
}

/// Returns the form fields that identify an instruction: its party and reference.
pub(super) fn naming(view: &QueuedView) -> FormValues {
    FormValues::default().with("party", &view.party).with("reference", &view.reference)
}

pub(super) fn path_of(view: &QueuedView) -> String {
    format!("/instruction?{}", naming(view).query())
}

async fn render(visit: UiRequest, name: QueuedName) -> Result<Screen, HttpFailure> {
    let view = visit.desk.engine.day().get(&visit.sight(), &name).await?;
    let body = html! {
        #summary data-live {
            .heading {
                h1 { (written(&view.reference)) " " (badge(view.state)) }
                (actions(&visit, &view, &[Approve, Release, Amend, Hold, Cancel, Requeue]).await)
            }
            section .card {
                p .lead { (with_amounts(&view.understood)) "." }
                p #reason class={ "reason " (view.state.name()) } {
                    (reason(&view))
                    @if let Some(settlement) = &view.settlement {
                        " " (written(&view.party)) " has delivered " (amount(&settlement.delivered)) ". "
                        a #settlement href={ "/settlements/" (settlement.position) } { "View the settlement and its proof" }
                    }
                }
                (near_matches(&view, NEAR_MATCHES_MAX))
                (facts(&view))
            }
        }
        section #history .card data-live {
            h2 { "History" }
            table .stacked.history {
                thead { tr { th { "UTC" } th { "By" } th { "Action" } } }
                tbody { @for step in &view.history { tr { td .hint { (stamp(&step.time)) } td { (written(&step.by)) } td { (deed(step)) } } } }
            }
        }
    };
    Ok(Screen::new(&view.reference, body).under("/instructions").live(!view.state.is_final()))
}

fn facts(view: &QueuedView) -> Markup {
    let (action, priority) = (view.action.name().to_owned(), view.priority.to_string());
    let theirs = format!("Reference of {}", view.counterparty);
    let facts = [
        ("Type", Some(&action)),
        ("Party", Some(&view.party)),
        (&theirs, view.counterparty_reference.as_ref()),
        ("Common reference", view.common_reference.as_ref()),
        ("Settlement date", view.settlement_date.as_ref()),
        ("Last day", Some(&view.last_day)),
        ("Priority", Some(&priority)),
        ("Cash tolerance", view.tolerance.as_ref()),
    ];
    html! {
        dl .facts {
            @for (name, value) in facts { @if let Some(value) = value { div { dt { (written(name)) } dd { (written(value)) } } } }
            @if let Some(file) = view.file { div { dt { "From" } dd { a href={ "/files/" (file) } { "a file" } } } }
        }
    }
}

/// Describes one step of an instruction's history, expanding the JSON fields of an amendment.
fn deed(step: &QueuedStep) -> Markup {
    let fields = |json| serde_json::from_str::<serde_json::Map<_, _>>(json).ok();
    let Some((deed, fields)) = step.what.split_once(": ").and_then(|(deed, json)| Some((deed, fields(json)?))) else {
        return written(&action_label(&step.what));
    };
    let field = |(name, value): (&String, &serde_json::Value)| match value.as_str() {
        Some("") => format!("no {}", field_words(name)),
        Some(text) => format!("{} {text}", field_words(name)),
        None => format!("{} {value}", field_words(name)),
    };
    written(&format!("{deed}: {}", fields.iter().map(field).collect::<Vec<_>>().join(", ")))
}

/// The label for a history action. The API's values are fixed, because programs compare them.
fn action_label(what: &str) -> String {
    match what {
        "kept it" => "queued it".to_owned(),
        "kept it, on hold" => "queued it on hold".to_owned(),
        "let it expire" => "marked it expired".to_owned(),
        "saw its offer end" => "recorded that its offer ended".to_owned(),
        "saw its offer expire" => "recorded that its offer expired".to_owned(),
        _ => what.strip_prefix("found it ").map_or_else(|| what.to_owned(), |state| format!("marked it {state}")),
    }
}

pub(super) fn field_words(name: &str) -> String {
    name.replace('_', " ")
}

pub(super) fn badge(state: QueuedState) -> Markup {
    html! { span class={ "badge " (state.name()) } { (state.words()) } }
}

/// Renders the reason for an instruction's state as a sentence, without capitalising a leading name.
pub(super) fn reason(view: &QueuedView) -> Markup {
    let is_plain = ["it ", "its ", "a ", "the "].iter().any(|word| view.reason.starts_with(word));
    with_amounts(&if is_plain { sentence(&view.reason) } else { format!("{}.", view.reason.trim_end_matches('.')) })
}

/// The counterparty's trades that nearly match, each with both values of the fields that differ.
pub(super) fn near_matches(view: &QueuedView, most: usize) -> Markup {
    html! {
        @for near in view.near_matches.iter().take(most) {
            table .near {
                thead {
                    tr {
                        th { "Near match" }
                        th { (written(&view.party)) "’s " (written(&view.reference)) }
                        th { (written(&view.counterparty)) "’s " (written(&near.reference)) }
                    }
                }
                tbody {
                    @for difference in &near.differences {
                        @let theirs = if difference.field == "common_reference" { "different" } else { difference.theirs.as_str() };
                        tr { th scope="row" { (field_words(difference.field)) } td { (amount(&difference.ours)) } td { (amount(theirs)) } }
                    }
                }
            }
        }
    }
}

/// Returns the buttons that can move an instruction out of the given state.
pub(super) const fn remedies(state: QueuedState) -> &'static [QueuedButton] {
    match state {
        QueuedState::AwaitingApproval => &[Approve, Cancel],
        QueuedState::OnHold => &[Release, Cancel],
        QueuedState::Unmatched | QueuedState::LackingFunds => &[Amend, Cancel],
        QueuedState::Expired => &[Requeue],
        QueuedState::NotDue | QueuedState::Settling | QueuedState::Settled | QueuedState::Cancelled => &[],
    }
}

/// Renders only the buttons that would have an effect for this user. Each leads to a form or confirmation screen.
pub(super) async fn actions(visit: &UiRequest, view: &QueuedView, buttons: &[QueuedButton]) -> Markup {
    let named = |text: &str| format!("{text} {}", client::visible_text(&view.reference));
    let link = |path: &str, values: FormValues, text: &str| {
        html! { a .button href={ (path) "?" (values.query()) } aria-label=(named(text)) { (text) "…" } }
    };
    let mut shown = Vec::new();
    for button in buttons.iter().filter(|_| visit.may(TokenRight::Settle)) {
        let (change, value, text) = match button {
            Approve => (QueuedChange::Approve, "approve", "Approve"),
            Release => (QueuedChange::Release, "release", "Release"),
            Hold if view.hold => continue,
            Hold => (QueuedChange::Hold, "hold", "Hold"),
            Cancel => (QueuedChange::Cancel, "cancel", "Cancel"),
            Amend => {
                if would_change(visit, view, &QueuedChange::Amend(Box::default())).await.is_some() {
                    shown.push(link("/instruction/amend", naming(view), "Amend"));
                }
                continue;
            }
            Requeue => {
                let is_own = super::queue_form::actors(visit).iter().any(|(name, _)| *name == view.party);
                if is_own && matches!(view.state, QueuedState::Expired | QueuedState::Cancelled) {
                    shown.push(link("/instructions/new", super::queue_form::values_like(view), "Queue again"));
                }
                continue;
            }
        };
        if would_change(visit, view, &change).await == Some(true) {
            shown.push(html! {
                button .primary[matches!(button, Approve | Release)] name="change" value=(value) aria-label=(named(text)) { (text) "…" }
            });
        }
    }
    html! {
        @if !shown.is_empty() {
            form .actions method="post" action="/instruction/review" {
                @for (name, value) in naming(view).all() { input type="hidden" name=(name) value=(value); }
                @for button in shown { (button) }
            }
        }
    }
}

/// Returns whether a change would have any effect, or `None` if it would be refused.
async fn would_change(visit: &UiRequest, view: &QueuedView, change: &QueuedChange) -> Option<bool> {
    let name =
        QueuedName { reference: view.reference.clone(), party: Some(view.party.clone()), version: Some(view.version) };
    let preview = Box::pin(visit.desk.engine.day().preview_change(&*visit.by, &name, change)).await;
    preview.ok().map(|preview| !preview.repeats)
}
