//! The administrators' screen for the settings of queued instructions. Lists are entered with one item per line.

use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{CashTolerance, DaySettings, NettingRate};
use maud::html;
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::untrusted_text_markup;
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::{UiRequest, with_screen_timeout};
use super::review::ReviewScreen;
use crate::tokens::TokenRight;

pub(super) const FORM_FIELDS: &[&str] = &[
    "time_zone",
    "approval_above",
    "tolerances",
    "netting_groups",
    "netting_rates",
    "daily_approval_above",
    "closed_weekdays",
    "holidays",
];
/// The label and hint of each field in [`FORM_FIELDS`].
const FIELD_LABELS: [(&str, &str); FORM_FIELDS.len()] = [
    ("Time zone", "Determines the desk's business date. For example, Europe/Zurich."),
    (
        "Approval thresholds",
        "Deliveries above the threshold must be approved with a different token. One per line, such as 1000000.00 USD.",
    ),
    (
        "Cash tolerances",
        "The maximum difference between the seller's and the buyer's cash amounts. One per line, such as alice = \
         25.00 USD.",
    ),
    (
        "Netting groups",
        "On a private ledger, parties that agree to see each other's trades. One group per line, such as alice; bob; \
         carol.",
    ),
    (
        "Netting rates",
        "The value of one unit of an asset, used to compare assets during netting. One per line, such as JPY = \
         0.0067.",
    ),
    (
        "Daily approval thresholds",
        "Deliveries that take a party's daily total above the threshold need approval. One per line.",
    ),
    ("Closed weekdays", "No queued instruction settles on these days. One per line, such as Saturday."),
    ("Holidays", "No queued instruction settles on these days. One per line, such as 2027-12-25."),
];
/// Separates a party or asset name from its value, as in `alice = 25.00 USD`. Names cannot contain this character or
/// `NETTING_GROUP_MEMBER_SEPARATOR`.
const VALUE_SEPARATOR: char = '=';
const NETTING_GROUP_MEMBER_SEPARATOR: char = ';';

/// Shows the settings form. Query parameters override the current values, so that edits are preserved when the user
/// returns from the confirmation screen.
pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let current = with_screen_timeout(current_settings(&ui_request)).await?;
    let current = FORM_FIELDS.iter().zip(current).filter(|(name, _)| !query.has_field(name));
    let values = current.fold(query.clone(), |values, (name, lines)| values.with_field(name, &lines.join("\n")));
    Ok(render_form(&ui_request, &FilledForm { values, failure: None }))
}

pub(super) async fn review(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let response = with_screen_timeout(show_review(&ui_request, &values)).await;
    Ok(response.unwrap_or_else(|failure| render_form(&ui_request, &FilledForm::with_failure(values, failure))))
}

pub(super) async fn submit(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let change_future = async {
        let change = parse_change(&values)?;
        ui_request.principal.log_change("settings", &change)?;
        Box::pin(ui_request.desk.engine.instruction_service().change_settings(&change, false)).await
    };
    Ok(match change_future.await {
        Ok(_) => Redirect::to("/settings").into_response(),
        Err(problem) => render_form(&ui_request, &FilledForm::with_failure(values, problem.into())),
    })
}

async fn current_settings(ui_request: &UiRequest) -> Result<[Vec<String>; FORM_FIELDS.len()], HttpFailure> {
    Ok(format_settings_as_lines(
        ui_request.desk.engine.instruction_service().settings(&ui_request.visibility()).await?,
    ))
}

async fn show_review(ui_request: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let after = format_settings_as_lines(
        Box::pin(ui_request.desk.engine.instruction_service().change_settings(&parse_change(values)?, true)).await?,
    );
    let before = current_settings(ui_request).await?;
    let list = |lines: &[String]| html! { @for line in lines { p { (untrusted_text_markup(line)) } } @if lines.is_empty() { span .hint { "none" } } };
    let summary = html! {
        @if before != after {
            p .lead { "These settings will change, for all parties of the desk:" }
            table .near {
                thead { tr { th { "Setting" } th { "Current" } th { "New" } } }
                tbody {
                    @for ((title, _), (before, after)) in FIELD_LABELS.iter().zip(before.iter().zip(&after)) {
                        @if before != after { tr { th scope="row" { (title) } td { (list(before)) } td { (list(after)) } } }
                    }
                }
            }
        }
    };
    let consequence = match before == after {
        true => "Nothing will change.",
        false => {
            "Approval thresholds and tolerances apply to instructions submitted or amended from now on. Changing the \
             time zone may immediately make queued instructions due, or expire them."
        }
    };
    let back_path = &format!("/settings?{}", values.query_string_with_empty_fields());
    let review = ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: "Save the settings",
        action_path: "/settings",
        back_path,
        navigation_section: "/settings",
    };
    Ok(review.respond(ui_request, values))
}

/// Formats each setting as lines of text, in the order of [`FORM_FIELDS`].
fn format_settings_as_lines(settings: DaySettings) -> [Vec<String>; FORM_FIELDS.len()] {
    let tolerance = |CashTolerance { party, amount }| format!("{party} {VALUE_SEPARATOR} {amount}");
    [
        settings.time_zone.into_iter().collect(),
        settings.approval_above.unwrap_or_default(),
        settings.tolerances.into_iter().flatten().map(tolerance).collect(),
        settings
            .netting_groups
            .into_iter()
            .flatten()
            .map(|group| group.join(&format!("{NETTING_GROUP_MEMBER_SEPARATOR} ")))
            .collect(),
        settings
            .netting_rates
            .into_iter()
            .flatten()
            .map(|it| format!("{} {VALUE_SEPARATOR} {}", it.asset, it.rate))
            .collect(),
        settings.daily_approval_above.unwrap_or_default(),
        settings.closed_weekdays.unwrap_or_default(),
        settings.holidays.unwrap_or_default(),
    ]
}

/// Parses the form into a settings update. An omitted field is left unchanged, and an empty field is cleared.
fn parse_change(values: &FormValues) -> Result<DaySettings, Problem> {
    let items = |text: &str, separator: char| -> Vec<String> {
        text.split(separator).map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    };
    let lines = |name| values.has_field(name).then(|| items(values.get(name).unwrap_or_default(), '\n'));
    let tolerance = |line: &String| match <[String; 2]>::try_from(items(line, VALUE_SEPARATOR)) {
        Ok([party, amount]) => Ok(CashTolerance { party, amount }),
        Err(_) => Err(Problem::bad_request("tolerances", format!("{line:?} must have the form PARTY = AMOUNT"))),
    };
    let rate = |line: &String| match <[String; 2]>::try_from(items(line, VALUE_SEPARATOR)) {
        Ok([asset, rate]) => Ok(NettingRate { asset, rate }),
        Err(_) => Err(Problem::bad_request("netting_rates", format!("{line:?} must have the form ASSET = NUMBER"))),
    };
    Ok(DaySettings {
        netting_rates: lines("netting_rates").map(|lines| lines.iter().map(rate).collect()).transpose()?,
        daily_approval_above: lines("daily_approval_above"),
        closed_weekdays: lines("closed_weekdays"),
        holidays: lines("holidays"),
        time_zone: values
            .has_field("time_zone")
            .then(|| values.get_required("time_zone").map(str::to_owned))
            .transpose()?,
        approval_above: lines("approval_above"),
        tolerances: lines("tolerances").map(|lines| lines.iter().map(tolerance).collect()).transpose()?,
        netting_groups: lines("netting_groups")
            .map(|lines| lines.iter().map(|line| items(line, NETTING_GROUP_MEMBER_SEPARATOR)).collect()),
    })
}

fn render_form(ui_request: &UiRequest, form: &FilledForm) -> Response {
    let body = html! {
        form .card.narrow method="post" action="/settings/review" {
            h1 { "Settings" }
            (form.render_non_field_error(FORM_FIELDS))
            @for (name, (title, hint)) in FORM_FIELDS.iter().zip(FIELD_LABELS) {
                @if *name == "time_zone" { (form.text_field(name, title, hint, None)) } @else { (form.text_area(name, title, hint)) }
            }
            .actions { button .primary { "Save…" } span .hint { "You can review the changes before confirming." } }
        }
    };
    ui_request.respond(form.status(), &Screen::new("Settings", body).in_section("/settings"))
}
