//! The administrators' screen for the settings of queued instructions. Lists are entered with one item per line.

use axum::response::{IntoResponse, Redirect, Response};
use desk_engine::{CashTolerance, DaySettings, NettingRate};
use maud::html;
use proto::Problem;
use rest::{HttpFailure, QueryParameters};

use super::components::written;
use super::form::{FilledForm, FormValues};
use super::layout::Screen;
use super::request::{UiRequest, with_screen_timeout};
use super::review::Review;
use crate::tokens::TokenRight;

pub(super) const FIELDS: &[&str] = &[
    "time_zone",
    "approval_above",
    "tolerances",
    "netting_groups",
    "netting_rates",
    "daily_approval_above",
    "closed_weekdays",
    "holidays",
];
/// The label and hint of each field in [`FIELDS`].
const FIELD_LABELS: [(&str, &str); FIELDS.len()] = [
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
/// Separates a name from its value. Names can contain neither this character nor the group separator.
const VALUE_SEPARATOR: char = '=';
const GROUP_SEPARATOR: char = ';';

/// Shows the settings form. Query parameters override the current values, so that going back from the review preserves
/// edits.
pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(asked): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    let present = with_screen_timeout(present(&visit)).await?;
    let present = FIELDS.iter().zip(present).filter(|(name, _)| !asked.has(name));
    let values = present.fold(asked.clone(), |values, (name, lines)| values.with(name, &lines.join("\n")));
    Ok(answer(&visit, &FilledForm { values, failure: None }))
}

pub(super) async fn review(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    let asked = with_screen_timeout(ask(&visit, &values)).await;
    Ok(asked.unwrap_or_else(|failure| answer(&visit, &FilledForm::failed(values, failure))))
}

pub(super) async fn send(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    let changed = async {
        let change = change(&values)?;
        visit.by.log_change("settings", &change)?;
        Box::pin(visit.desk.engine.day().change_settings(&change, false)).await
    };
    Ok(match changed.await {
        Ok(_) => Redirect::to("/settings").into_response(),
        Err(problem) => answer(&visit, &FilledForm::failed(values, problem.into())),
    })
}

async fn present(visit: &UiRequest) -> Result<[Vec<String>; FIELDS.len()], HttpFailure> {
    Ok(lines(visit.desk.engine.day().settings(&visit.sight()).await?))
}

async fn ask(visit: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let after = lines(Box::pin(visit.desk.engine.day().change_settings(&change(values)?, true)).await?);
    let before = present(visit).await?;
    let list = |lines: &[String]| html! { @for line in lines { p { (written(line)) } } @if lines.is_empty() { span .hint { "none" } } };
    let words = html! {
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
    let back = &format!("/settings?{}", values.whole_query());
    let review =
        Review { words, consequence, button: "Save the settings", action: "/settings", back, section: "/settings" };
    Ok(review.answer(visit, values))
}

/// Formats each setting as lines of text, in the order of [`FIELDS`].
fn lines(settings: DaySettings) -> [Vec<String>; FIELDS.len()] {
    let tolerance = |CashTolerance { party, amount }| format!("{party} {VALUE_SEPARATOR} {amount}");
    [
        settings.time_zone.into_iter().collect(),
        settings.approval_above.unwrap_or_default(),
        settings.tolerances.into_iter().flatten().map(tolerance).collect(),
        settings.netting_groups.into_iter().flatten().map(|group| group.join(&format!("{GROUP_SEPARATOR} "))).collect(),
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
fn change(values: &FormValues) -> Result<DaySettings, Problem> {
    let items = |text: &str, sign: char| -> Vec<String> {
        text.split(sign).map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    };
    let lines = |name| values.has(name).then(|| items(values.get(name).unwrap_or_default(), '\n'));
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
        time_zone: values.has("time_zone").then(|| values.required("time_zone").map(str::to_owned)).transpose()?,
        approval_above: lines("approval_above"),
        tolerances: lines("tolerances").map(|lines| lines.iter().map(tolerance).collect()).transpose()?,
        netting_groups: lines("netting_groups")
            .map(|lines| lines.iter().map(|line| items(line, GROUP_SEPARATOR)).collect()),
    })
}

fn answer(visit: &UiRequest, form: &FilledForm) -> Response {
    let body = html! {
        form .card.narrow method="post" action="/settings/review" {
            h1 { "Settings" }
            (form.failure_besides(FIELDS))
            @for (name, (title, hint)) in FIELDS.iter().zip(FIELD_LABELS) {
                @if *name == "time_zone" { (form.field(name, title, hint, None)) } @else { (form.lines(name, title, hint)) }
            }
            .actions { button .primary { "Save…" } span .hint { "You can review the changes before confirming." } }
        }
    };
    visit.answer(form.status(), &Screen::new("Settings", body).under("/settings"))
}
