//! An authenticated web UI request, and its response as either a single screen or a stream of updates.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use tokio::time::{Instant, sleep, timeout};

use super::layout::{self, Screen};
use crate::desk::Desk;
use crate::http::guard::{BrowserSession, MaySee};
use crate::principal::Principal;
use crate::tokens::TokenRight;

/// The time limit for rendering a screen. The ledger client would otherwise retry for far longer than a user waits.
const SCREEN_TIMEOUT: Duration = Duration::from_secs(6);
/// The time limit for loading the data for one part of a screen. On a timeout, that part reports that no node is
/// responding.
const SCREEN_PART_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum pause between two automatic updates of a screen.
const UPDATE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause between screen updates, as a multiple of the last update's rendering time. The pause keeps open screens
/// from slowing down the processing of instructions.
const UPDATE_PAUSE_TO_RENDER_TIME_RATIO: u32 = 4;
const UPDATE_PAUSE_MAX: Duration = Duration::from_secs(3);
/// How long an update stream stays open before the browser has to reconnect.
const UPDATE_STREAM_DURATION: Duration = Duration::from_secs(600);

pub(super) type RenderFuture = BoxFuture<'static, Result<Screen, HttpFailure>>;

#[derive(Debug, Clone)]
pub(super) struct UiRequest {
    pub(super) desk: Arc<Desk>,
    pub(super) principal: Arc<Principal>,
    /// The session's secret, or `None` if the request was authenticated with a bearer token.
    session_secret: Option<String>,
    wants_update_stream: bool,
}

impl FromRequestParts<Arc<Desk>> for UiRequest {
    type Rejection = HttpFailure;

    async fn from_request_parts(parts: &mut Parts, desk: &Arc<Desk>) -> Result<Self, HttpFailure> {
        let MaySee(principal) = MaySee::from_request_parts(parts, desk).await?;
        desk.node_monitor.refresh().await;
        let wants_updates = parts.headers.get(header::ACCEPT).is_some_and(|media| media == "text/event-stream");
        let session_secret = parts.extensions.get().map(|BrowserSession { session_secret, .. }| session_secret.clone());
        Ok(Self { desk: Arc::clone(desk), principal, session_secret, wants_update_stream: wants_updates })
    }
}

impl UiRequest {
    pub(super) fn has_right(&self, right: TokenRight) -> bool {
        self.principal.token.require_right(right).is_ok()
    }

    pub(super) fn visibility(&self) -> desk_engine::Visibility {
        self.principal.token.visibility()
    }

    pub(super) fn respond(&self, status: StatusCode, screen: &Screen) -> Response {
        (status, Html(layout::render_document(&self.desk, Some(&self.principal.token), screen).into_string()))
            .into_response()
    }

    /// Responds with the rendered screen, or with a stream of its updates if the browser requested one.
    pub(super) async fn show(
        self,
        render: impl Fn(Self) -> RenderFuture + Send + Sync + 'static,
    ) -> Result<Response, HttpFailure> {
        if self.wants_update_stream {
            return Ok(self.stream_updates(Arc::new(render)));
        }
        Ok(self.respond(StatusCode::OK, &with_screen_timeout(render(self.clone())).await?))
    }

    /// Streams updates until the screen can no longer change, the token is revoked or the session ends.
    fn stream_updates(self, render: Arc<dyn Fn(Self) -> RenderFuture + Send + Sync>) -> Response {
        let shutdown_signal = self.desk.engine.wait_until_stopped();
        let updates = stream::unfold(Some((String::new(), Duration::ZERO)), move |state| {
            let (ui_request, render) = (self.clone(), Arc::clone(&render));
            async move {
                let (last_markup, mut pause) = state?;
                loop {
                    sleep(pause).await;
                    ui_request.desk.tokens.check_not_revoked(&ui_request.principal.token).ok()?;
                    if let Some(session_secret) = &ui_request.session_secret {
                        ui_request.desk.sessions.token(session_secret, ui_request.desk.engine.client().now())?;
                    }
                    ui_request.desk.node_monitor.refresh().await;
                    let started_at = Instant::now();
                    let screen = with_screen_timeout(render(ui_request.clone())).await;
                    let screen = screen.unwrap_or_else(|failure| layout::error_screen(&failure));
                    pause = (started_at.elapsed() * UPDATE_PAUSE_TO_RENDER_TIME_RATIO)
                        .clamp(UPDATE_PAUSE_MIN, UPDATE_PAUSE_MAX);
                    let markup = layout::main_element(&ui_request.desk, &ui_request.principal.token, &screen)
                        .into_string()
                        .replace('\r', "");
                    if markup != last_markup {
                        let next = screen.has_auto_updates.then(|| (markup.clone(), pause));
                        return Some((Ok::<_, Infallible>(Event::default().data(markup)), next));
                    }
                }
            }
        });
        let updates = updates.take_until(sleep(UPDATE_STREAM_DURATION)).take_until(shutdown_signal);
        Sse::new(updates).keep_alive(KeepAlive::default()).into_response()
    }
}

pub(super) async fn with_screen_timeout<T>(
    screen: impl Future<Output = Result<T, HttpFailure>>,
) -> Result<T, HttpFailure> {
    with_timeout(SCREEN_TIMEOUT, screen).await
}

/// Awaits the data for one part of a screen, and fails with "no node is responding" after `SCREEN_PART_TIMEOUT`.
pub(super) async fn with_screen_part_timeout<T, E: From<Problem>>(
    part: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    with_timeout(SCREEN_PART_TIMEOUT, part).await
}

async fn with_timeout<T, E: From<Problem>>(time: Duration, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let timeout_error = |_elapsed| Err(Problem::new(ProblemKind::Unreachable, "no node is responding").into());
    timeout(time, work).await.unwrap_or_else(timeout_error)
}
