//! The screen for approving a whole file, which summarises the deliveries that approval would allow.

use axum::response::{Redirect, Response};
use futures::FutureExt;
use maud::{Markup, html};
use rest::{HttpFailure, PathParameter};

use super::components::{counted, written};
use super::file_results::amount;
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results::known_id;
use crate::tokens::TokenRight;

/// The maximum number of files awaiting approval that the Today screen lists.
const LISTED_FILES_MAX: usize = 5;

pub(super) async fn show(visit: UiRequest, PathParameter(id): PathParameter) -> Result<Response, HttpFailure> {
    let id = known_id("file", &id)?;
    visit.show(move |visit| render(visit, id).boxed()).await
}

pub(super) async fn approve(
    visit: UiRequest,
    PathParameter(id): PathParameter,
    values: FormValues,
) -> Result<Redirect, HttpFailure> {
    visit.by.token.may(TokenRight::Settle)?;
    let id = known_id("file", &id)?;
    visit.desk.engine.day().approve_file(&*visit.by, id, Some(values.required("digest")?)).await?;
    Ok(Redirect::to(&path_of(id)))
}

pub(super) fn path_of(id: impl std::fmt::Display) -> String {
    format!("/files/{id}/approve")
}

/// Renders the files awaiting approval, oldest first, or returns `None` if there are none.
pub(super) async fn waiting(visit: &UiRequest) -> Option<Markup> {
    let (files, mut rows) = (visit.desk.engine.day().files_awaiting_approval(&visit.sight()), Vec::new());
    for (id, count) in files.iter().take(LISTED_FILES_MAX) {
        rows.push((id, name_of(visit, *id).await, count));
    }
    (!files.is_empty()).then(|| {
        html! {
            h2 { "Files awaiting approval" }
            table { tbody { @for (id, name, count) in rows {
                tr { td { a href=(path_of(id)) { (written(&name)) } } td .right { (counted(count, "instruction", "instructions")) } }
            } } }
            @if files.len() > LISTED_FILES_MAX { p .hint { "And " (counted(files.len() - LISTED_FILES_MAX, "later file", "later files")) "." } }
        }
    })
}

/// Returns the file's name, or a label with its id if its results were deleted or are not visible to the caller.
async fn name_of(visit: &UiRequest, id: u64) -> String {
    let file = visit.desk.results.file(&visit.sight(), id).await;
    file.ok().and_then(|file| file.name).unwrap_or_else(|| format!("File {id}"))
}

async fn render(visit: UiRequest, id: u64) -> Result<Screen, HttpFailure> {
    let (kept, name) = (visit.desk.engine.day().of_file(&visit.sight(), id).await?, name_of(&visit, id).await);
    let has_results = visit.desk.results.file(&visit.sight(), id).await.is_ok();
    let body = html! {
        form #approval .card.narrow method="post" action=(path_of(id)) {
            h1 { (written(&name)) }
            @if let Some(approval) = &kept.approval {
                p { "With your approval, " (counted(approval.instructions, "instruction settles", "instructions settle")) " as soon as possible. Totals:" }
                ul { @for sum in &approval.delivers { li { span .party { (written(&sum.party)) } " delivers " strong { (amount(&sum.amount)) } } } }
                p .consequence { "Settlements cannot be undone." }
                input type="hidden" name="digest" value=(approval.digest);
                @if approval.authors.contains(&visit.by.token.name) {
                    p .wrong { "You submitted or amended this file, so someone else must approve it. Send them the \
                        link to this page." }
                } @else if visit.may(TokenRight::Settle) {
                    p .hint { "Submitted by " (written(&approval.authors.join(" and "))) "." }
                    .actions { button #confirm .primary { "Approve the whole file" } }
                }
            } @else {
                p { "No instruction in this file is awaiting approval." }
                (super::file_results::present_states(&kept))
            }
            @if has_results { p { a href={ "/files/" (id) "?after=0" } { "View lines" } } }
        }
    };
    Ok(Screen::new(name, body).under("/files"))
}
