//! Signing in and out. The cookie holds a session secret instead of the token, and is not accepted by `/v1`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use maud::html;
use proto::{Problem, ProblemKind};
use rest::HttpFailure;

use super::form::FormValues;
use super::layout::{self, Screen};
use crate::desk::Desk;
use crate::http::guard::{BrowserSession, identify_requester};
use crate::sessions::SESSION_LIFETIME;

/// Returns the session identified by the request's cookie, or `None` if there is no valid session.
pub(super) fn current_session(desk: &Desk, headers: &HeaderMap) -> Option<BrowserSession> {
    let now = desk.engine.client().now();
    session_secrets(headers).into_iter().find_map(|session_secret| {
        Some(BrowserSession { token: desk.sessions.token(&session_secret, now)?, session_secret })
    })
}

fn session_secrets(headers: &HeaderMap) -> Vec<String> {
    let cookies =
        headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(';'));
    let name = cookie_name(headers);
    let session_cookies =
        cookies.filter_map(|cookie| cookie.trim().split_once('=')).filter(|(named, _)| *named == name);
    session_cookies.map(|(_, session_secret)| session_secret.to_owned()).collect()
}

/// Returns the session cookie's name. It includes the port, because browsers share cookies across all ports of a host.
fn cookie_name(headers: &HeaderMap) -> String {
    let port = headers.get(header::HOST).and_then(|host| host.to_str().ok()?.rsplit_once(':')?.1.parse::<u16>().ok());
    port.map_or_else(|| "seriatim".to_owned(), |port| format!("seriatim-{port}"))
}

/// Refuses a cross-origin browser request, including a request that originates from another port of this host.
pub(super) fn require_same_origin(headers: &HeaderMap) -> Result<(), Problem> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_same_origin = match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, host)| Some(host) == text("host")),
        // Allow a request without `Sec-Fetch-Site` and `Origin` headers, because it does not come from a browser.
        (None, None) => true,
    };
    is_same_origin
        .then_some(())
        .ok_or_else(|| Problem::new(ProblemKind::Forbidden, "this form was submitted from another site"))
}

pub(super) async fn redirect_to_home() -> Redirect {
    Redirect::to("/")
}

/// Renders the sign-in screen. `next` is the path to redirect to after signing in.
pub(super) fn sign_in_screen(next: &str, refusal: Option<&str>) -> Screen {
    let body = html! {
        form #sign-in .card.narrow method="post" action="/sign-in" {
            h1 { "Sign in" }
            input type="hidden" name="next" value=(next);
            .field {
                label for="token" { "Token" }
                input #token type="password" name="token" required autofocus autocomplete="current-password"
                    aria-describedby="token-hint" aria-invalid=[refusal.map(|_| "true")];
                @match refusal {
                    Some(refusal) => p #token-hint .wrong role="alert" { (refusal) },
                    None => p #token-hint .hint { "Ask your administrator for a token. The initial token is in the desk's file " code { "admin.token" } "." },
                }
            }
            button .primary { "Sign in" }
        }
    };
    Screen::new("Sign in", body)
}

pub(super) async fn sign_in(State(desk): State<Arc<Desk>>, request: Request) -> Result<Response, HttpFailure> {
    let (headers, mut caller) = (request.headers().clone(), identify_requester(&desk, &request, None));
    let form = FormValues::read(request).await?;
    // Redirect only to local paths. Browsers treat two slashes, or a slash and a backslash, as the start of another
    // host.
    let is_local_path = |path: &&str| {
        path.starts_with('/')
            && !path.starts_with("//")
            && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
    };
    let next = form.get("next").filter(is_local_path).unwrap_or("/");
    let secret = form.get("token").unwrap_or_default().to_owned();
    let response = match desk.tokens.find_by_secret(&secret) {
        Some(token) => {
            caller.token = Some(token.name.clone());
            let (replaced, now) = (session_secrets(&headers), desk.engine.client().now());
            let session_secret =
                desk.run_blocking(move |desk| Ok(desk.sessions.begin(&secret, &replaced, now)?)).await?;
            (set_cookie_header(&headers, &session_secret, SESSION_LIFETIME), Redirect::to(next)).into_response()
        }
        None => {
            let page = layout::render_document(
                &desk,
                None,
                &sign_in_screen(next, Some("This desk does not recognise the token.")),
            );
            (StatusCode::FORBIDDEN, Html(page.into_string())).into_response()
        }
    };
    desk.access_log.write_request(&caller, "POST", "/sign-in", response.status().as_u16())?;
    Ok(response)
}

pub(super) async fn sign_out(State(desk): State<Arc<Desk>>, request: Request) -> Result<Response, HttpFailure> {
    let headers = request.headers().clone();
    let response = (set_cookie_header(&headers, "", Duration::ZERO), Redirect::to("/")).into_response();
    let Some(BrowserSession { token, .. }) = current_session(&desk, &headers) else { return Ok(response) };
    let (caller, now) = (identify_requester(&desk, &request, Some(&token)), desk.engine.client().now());
    desk.run_blocking(move |desk| Ok(desk.sessions.end(&session_secrets(&headers), now)?)).await?;
    // Do not fail the sign-out if the access log cannot be written, because the session has already ended.
    drop(desk.access_log.write_request(&caller, "POST", "/sign-out", response.status().as_u16()));
    Ok(response)
}

fn set_cookie_header(
    headers: &HeaderMap,
    session_secret: &str,
    lifetime: Duration,
) -> [(header::HeaderName, String); 1] {
    let is_secure = headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
    let (name, secure) = (cookie_name(headers), if is_secure { "; Secure" } else { "" });
    [(
        header::SET_COOKIE,
        format!("{name}={session_secret}; Path=/; Max-Age={}; HttpOnly; SameSite=Lax{secure}", lifetime.as_secs()),
    )]
}
