//! The screen for approving a whole file, which summarises the deliveries that approval would allow.

use axum::response::{Redirect, Response};
use futures::FutureExt;
use maud::{Markup, html};
use rest::{HttpFailure, PathParameter};

use super::components::{pluralise, untrusted_text_markup};
use super::file_results::render_amount_text;
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;
use crate::http::results::parse_id;
use crate::tokens::TokenRight;

/// The maximum number of files awaiting approval that the Today screen lists.
const LISTED_FILES_MAX: usize = 5;

pub(super) async fn show(ui_request: UiRequest, PathParameter(id): PathParameter) -> Result<Response, HttpFailure> {
    let id = parse_id("file", &id)?;
    ui_request.show(move |ui_request| render(ui_request, id).boxed()).await
}

pub(super) async fn approve(
    ui_request: UiRequest,
    PathParameter(id): PathParameter,
    values: FormValues,
) -> Result<Redirect, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Settle)?;
    let id = parse_id("file", &id)?;
    ui_request
        .desk
        .engine
        .instruction_service()
        .approve_file(&*ui_request.principal, id, Some(values.get_required("digest")?))
        .await?;
    Ok(Redirect::to(&approval_path(id)))
}

pub(super) fn approval_path(id: impl std::fmt::Display) -> String {
    format!("/files/{id}/approve")
}

/// Renders the files awaiting approval, oldest first, or returns `None` if there are none.
pub(super) async fn render_files_awaiting_approval(ui_request: &UiRequest) -> Option<Markup> {
    let (files, mut rows) = (
        ui_request.desk.engine.instruction_service().pending_approval_counts_by_file(&ui_request.visibility()),
        Vec::new(),
    );
    for (id, count) in files.iter().take(LISTED_FILES_MAX) {
        rows.push((id, file_name(ui_request, *id).await, count));
    }
    (!files.is_empty()).then(|| {
        html! {
            h2 { "Files awaiting approval" }
            table { tbody { @for (id, name, count) in rows {
                tr { td { a href=(approval_path(id)) { (untrusted_text_markup(&name)) } } td .right { (pluralise(count, "instruction", "instructions")) } }
            } } }
            @if files.len() > LISTED_FILES_MAX { p .hint { "And " (pluralise(files.len() - LISTED_FILES_MAX, "later file", "later files")) "." } }
        }
    })
}

/// Returns the file's name, or a label with its id if its results were deleted or are not visible to the caller.
async fn file_name(ui_request: &UiRequest, id: u64) -> String {
    let file = ui_request.desk.result_store.file_summary(&ui_request.visibility(), id).await;
    file.ok().and_then(|file| file.name).unwrap_or_else(|| format!("File {id}"))
}

async fn render(ui_request: UiRequest, id: u64) -> Result<Screen, HttpFailure> {
    let (queued, name) = (
        ui_request.desk.engine.instruction_service().file_instructions(&ui_request.visibility(), id).await?,
        file_name(&ui_request, id).await,
    );
    let has_results = ui_request.desk.result_store.file_summary(&ui_request.visibility(), id).await.is_ok();
    let body = html! {
        form #approval .card.narrow method="post" action=(approval_path(id)) {
            h1 { (untrusted_text_markup(&name)) }
            @if let Some(approval) = &queued.approval {
                p { "With your approval, " (pluralise(approval.instructions, "instruction settles", "instructions settle")) " as soon as possible. Totals:" }
                ul { @for sum in &approval.delivers { li { span .party { (untrusted_text_markup(&sum.party)) } " delivers " strong { (render_amount_text(&sum.amount)) } } } }
                p .consequence { "Settlements cannot be undone." }
                input type="hidden" name="digest" value=(approval.digest);
                @if approval.authors.contains(&ui_request.principal.token.name) {
                    p .wrong { "You submitted or amended this file, so someone else must approve it. Send them the \
                        link to this page." }
                } @else if ui_request.has_right(TokenRight::Settle) {
                    p .hint { "Submitted by " (untrusted_text_markup(&approval.authors.join(" and "))) "." }
                    .actions { button #confirm .primary { "Approve the whole file" } }
                }
            } @else {
                p { "No instruction in this file is awaiting approval." }
                (super::file_results::render_instruction_states(&queued))
            }
            @if has_results { p { a href={ "/files/" (id) "?after=0" } { "View lines" } } }
        }
    };
    Ok(Screen::new(name, body).in_section("/files"))
}
