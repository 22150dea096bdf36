//! The form for a new swap, payment or issuance, and the conversion of submitted forms to instructions.

use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{Instruction, InstructionAction};
use ledger::Party;
use maud::{Markup, html};
use proto::Problem;
use proto::problem::codes;
use rest::{HttpFailure, QueryParameters};
use serde_json::{Map, Value};

use super::components::{duplicate_warnings_markup, untrusted_text_markup};
use super::form::{FilledForm, FormValues, autocomplete_lists};
use super::layout::Screen;
use super::request::{UiRequest, with_screen_timeout};
use super::review::{ReviewScreen, render_with_digit_grouping};
use super::signing;
use crate::problems::http_failure;
use crate::tokens::TokenRight;

const ACTION_TABS: [(&str, &str); 3] = [("propose", "Swap"), ("pay", "Payment"), ("issue", "Issue")];
const FORM_FIELDS: [&str; 6] = ["party", "counterparty", "deliver", "receive", "reference", "expires_in"];

pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(values): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let values = values.with_field("reference", values.get("reference").unwrap_or(&new_reference(&ui_request)));
    let values = values.with_field("expires_in", values.get("expires_in").unwrap_or("1h"));
    Ok(render_form(&ui_request, &FilledForm { values, failure: None }))
}

/// Generates a random reference. It is created with the form, so that submitting the form twice settles only once.
pub(super) fn new_reference(ui_request: &UiRequest) -> String {
    format!("T-{:010X}", ui_request.desk.engine.client().nonce() >> 24)
}

pub(super) async fn submit(ui_request: UiRequest, values: FormValues) -> Response {
    execute(&ui_request, &values)
        .await
        .unwrap_or_else(|failure| render_form(&ui_request, &FilledForm::with_failure(values, failure)))
}

pub(super) async fn review(ui_request: UiRequest, values: FormValues) -> Response {
    let review_result = show_review(&ui_request, &values, "/new", &format!("/new?{}", values.query_string())).await;
    review_result.unwrap_or_else(|failure| render_form(&ui_request, &FilledForm::with_failure(values, failure)))
}

/// Shows a preview of the instruction, with a confirmation button that posts to the route `action`.
pub(super) async fn show_review(
    ui_request: &UiRequest,
    values: &FormValues,
    action: &str,
    back_path: &str,
) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let instruction = parse_instruction(values)?;
    if is_signed_externally(ui_request, &instruction)? {
        // Go directly to the signing screen, which already lets the user review the instruction.
        return execute(ui_request, values).await;
    }
    let (button, consequence) = match instruction.action {
        InstructionAction::Pay => ("Pay", "This is final: a payment cannot be reversed."),
        InstructionAction::Issue => ("Issue", "This is final, and adds to the asset's supply."),
        InstructionAction::Swap => {
            ("Swap now", "This is final: the desk signs for both parties, and both legs settle atomically.")
        }
        InstructionAction::Accept => ("Accept", "This is final: all legs settle atomically."),
        InstructionAction::Propose => (
            "Propose",
            "This locks the funds that the party delivers. The proposal can be withdrawn until the \
                counterparty accepts.",
        ),
        InstructionAction::Hold
        | InstructionAction::Capture
        | InstructionAction::Transfer
        | InstructionAction::Redeem => {
            return Err(Problem::bad_request("action", "has no form: send it to POST /v1/settlements").into());
        }
        InstructionAction::Reject => ("Reject", "Nothing settles, and the locked funds return to the proposer."),
        InstructionAction::Withdraw => ("Withdraw", "Nothing settles, and the locked funds are released."),
    };
    let check = async {
        let mut dry_run = ui_request.desk.engine.dry_run_service().begin(ui_request.principal.clone());
        dry_run.check(0, instruction.clone()).await.result().await.map_err(http_failure)
    };
    let preview = with_screen_timeout(check).await?;
    let summary = html! {
        (duplicate_warnings_markup(&preview.warnings))
        p .lead { (render_with_digit_grouping(&preview.understood)) "." }
        dl .facts {
            @if let Some(reference) = &instruction.reference { div { dt { "Reference" } dd { (untrusted_text_markup(reference)) } } }
            @if let Some(time) = &instruction.expires_in { div { dt { "Expires in" } dd { (untrusted_text_markup(time)) } } }
        }
    };
    let (button, consequence) =
        if preview.repeats { ("View the settlement", "Nothing will change.") } else { (button, consequence) };
    Ok(ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: button,
        action_path: action,
        back_path,
        navigation_section: "/blotter",
    }
    .respond(ui_request, values))
}

fn is_signed_externally(ui_request: &UiRequest, instruction: &Instruction) -> Result<bool, Problem> {
    let names = ui_request.desk.engine.names();
    let party = names.resolve_party("party", &instruction.party)?;
    Ok(!names.is_own_party(&party) && !names.is_key_missing(&party) && instruction.action != InstructionAction::Swap)
}

/// Executes the instruction and redirects to its settlement, or shows the signing screen if the desk does not hold the
/// key.
pub(super) async fn execute(ui_request: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let (desk, instruction) = (&ui_request.desk, parse_instruction(values)?);
    if is_signed_externally(ui_request, &instruction)? {
        let prepared = Box::pin(desk.engine.external_signing().prepare(&*ui_request.principal, &instruction))
            .await
            .map_err(http_failure)?;
        return signing::request_instruction_signature(ui_request, &prepared).await;
    }
    let settlement =
        desk.engine.settler().settle(ui_request.principal.clone(), 0, instruction).await.map_err(http_failure)?;
    let is_in_journal = match settlement.position.parse().ok().and_then(desk_engine::JournalCursor::journal_position) {
        Some(position) => {
            !desk.engine.journal().settlement_history_at(position).await.is_ok_and(|events| events.is_empty())
        }
        None => true,
    };
    // Prepare a blotter search as the fallback redirect. It is used if the instruction repeated a settlement that is
    // not in the journal, because that settlement has no screen of its own.
    let search = FormValues::default().with_field("party", values.get_required("party")?);
    let search = search.with_field("reference", values.get("reference").unwrap_or_default());
    let path = if is_in_journal {
        format!("/settlements/{}", settlement.position)
    } else {
        format!("/blotter?{}", search.query_string())
    };
    Ok(Redirect::to(&path).into_response())
}

pub(super) fn parse_instruction(values: &FormValues) -> Result<Instruction, Problem> {
    let mut fields = Map::new();
    values.get_required("party")?;
    for name in FORM_FIELDS.into_iter().chain(["action", "terms"]) {
        // Ignore `expires_in` for a swap. Proposals and swaps share a form, but only proposals expire.
        let is_unused = name == "expires_in" && values.get("action") == Some("swap");
        let Some(value) = values.get(name).filter(|_| !is_unused) else { continue };
        let value =
            values.get(&format!("{name}_asset")).map_or_else(|| value.to_owned(), |asset| format!("{value} {asset}"));
        fields.insert(name.to_owned(), value.into());
    }
    serde_json::from_value(Value::Object(fields)).map_err(|fault| Problem::bad_request("action", fault.to_string()))
}

/// Returns the name and label of each party that the user may act for.
pub(super) fn party_options(ui_request: &UiRequest) -> Vec<(String, String)> {
    let permitted_parties =
        ui_request.desk.engine.names().followed_parties_by_name().into_iter().filter(|(_, party)| {
            ui_request.principal.token.check_may_act_for(party).is_ok()
                && !ui_request.desk.engine.names().is_key_missing(party)
        });
    let options = permitted_parties.map(|(name, party)| match ui_request.desk.engine.names().is_own_party(&party) {
        true => (name.clone(), name),
        false => (name.clone(), format!("{name} (signs in a browser)")),
    });
    options.collect()
}

/// Renders the switch between the immediate and queued settlement forms.
pub(super) fn render_settlement_mode_switch(is_queued: bool) -> Markup {
    html! {
        nav .switch aria-label="Settlement mode" {
            a href="/new" aria-current=[(!is_queued).then_some("page")] { "Immediate" }
            a href="/instructions/new" aria-current=[is_queued.then_some("page")] { "Queued" }
        }
    }
}

/// Returns a link that queues the same instruction, if it was refused for insufficient funds or a missing approval.
fn queue_form_link(form: &FilledForm) -> Option<String> {
    let failure = &form.failure.as_ref()?.0;
    let action = match form.values.get("action")? {
        "propose" => "trade",
        action @ ("pay" | "issue" | "swap") => action,
        _ => return None,
    };
    let values = form.values.with_field("action", action).with_field("expires_in", "").with_field("terms", "");
    let may_help =
        failure.code == codes::INSUFFICIENT_FUNDS || failure.has_resource_kind(desk_engine::APPROVAL_RESOURCE_KIND);
    may_help.then(|| format!("/instructions/new?{}", values.query_string()))
}

fn render_form(ui_request: &UiRequest, form: &FilledForm) -> Response {
    let selected_action = ACTION_TABS.into_iter().find(|(action, _)| form.values.get("action") == Some(action));
    let ((action, _), party_options) = (selected_action.unwrap_or(ACTION_TABS[0]), party_options(ui_request));
    let (is_swap, is_issue) = (action == "propose", action == "issue");
    let names = ui_request.desk.engine.names();
    let is_signed_here =
        |party: &Party| names.is_own_party(party) && ui_request.principal.token.check_may_act_for(party).is_ok();
    let has_two_keys = names.followed_parties_by_name().into_values().filter(is_signed_here).nth(1).is_some();
    let body = html! {
        form .card.narrow method="post" action="/new/review" {
            .heading { h1 { "New settlement" } (render_settlement_mode_switch(false)) }
            nav .tabs aria-label="Settlement type" {
                @for (other, name) in ACTION_TABS { a href={ "/new?action=" (other) } aria-current=[(other == action).then_some("page")] { (name) } }
            }
            @if party_options.is_empty() {
                p .empty { "You cannot act for any party yet. " a href="/parties" { "Add a party" } " first." }
            } @else {
                (form.render_non_field_error(&FORM_FIELDS))
                @if let Some(path) = queue_form_link(form) { p { a #keep href=(path) { "Queue it instead" } " to settle it as soon as possible." } }
                @if !is_swap { input type="hidden" name="action" value=(action); }
                .two {
                    (form.dropdown("party", if is_issue { "Issuer" } else { "Party" }, &party_options))
                    // Place the optional recipient before the amount, so that pressing Enter after the amount does not
                    // skip the recipient.
                    @if is_issue {
                        (form.text_field("counterparty", "To", "Leave empty to credit the issuer.", Some("parties")))
                        (form.amount_field("deliver", "Issues"))
                    } @else {
                        (form.amount_field("deliver", "Delivers"))
                        (form.text_field("counterparty", if is_swap { "Counterparty" } else { "To" }, "A name or an address.", Some("parties")))
                    }
                    @if is_swap { (form.amount_field("receive", "Delivers in return")) }
                    (form.text_field("reference", "Reference", "Your id for this settlement, visible to the counterparty. A reference settles only once.", None))
                    @if is_swap { (form.text_field("expires_in", "Expires in", "For example, 90s, 15min or 2h.", None)) }
                }
                .actions {
                    @if is_swap {
                        button .primary name="action" value="propose" { "Propose…" }
                        span .hint { "Locks the party's funds until the counterparty responds." }
                    } @else {
                        button .primary { @if is_issue { "Issue…" } @else { "Pay…" } }
                        span .hint { "You can review the details before confirming." }
                    }
                }
                @if is_swap && has_two_keys {
                    .actions {
                        button #swap name="action" value="swap" { "Swap now…" }
                        span .hint { "Requires both parties' keys at this desk." }
                    }
                }
                (autocomplete_lists(&ui_request.desk, &ui_request.visibility()))
            }
        }
    };
    ui_request.respond(form.status(), &Screen::new("New settlement", body).in_section("/blotter"))
}
