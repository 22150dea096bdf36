//! Middleware for authentication and access logging, and extractors for request bodies and token rights.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use proto::{Problem, ProblemKind};
use rest::{ClientAddress, HttpFailure, parse_json_body};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use super::DeskState;
use crate::access_log::Requester;
use crate::desk::Desk;
use crate::principal::Principal;
use crate::tokens::{AccessToken, TokenRight};

/// The maximum size of a request body that is buffered in memory, in bytes. This fits about 100,000 instructions.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long a buffered request body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A browser's session, present only on web UI routes.
#[derive(Debug, Clone)]
pub(crate) struct BrowserSession {
    pub(crate) token: Arc<AccessToken>,
    pub(crate) session_secret: String,
}

pub(crate) async fn authenticate_and_log(State(desk): DeskState, request: Request, next: Next) -> Response {
    let token = match request.extensions().get() {
        Some(BrowserSession { token, .. }) => Ok(Arc::clone(token)),
        None => authenticate(&desk, request.headers()),
    };
    let requester = identify_requester(&desk, &request, token.as_deref().ok());
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response_future = async {
        let principal = Principal::new(token?, requester.clone(), &desk);
        serve_authenticated(&desk, principal, request, next).await
    };
    let started = Instant::now();
    let mut response = response_future.await.into_response();
    desk.counters.record_request(response.status(), started.elapsed());
    // Omit the query for unauthenticated requests, because it may contain a misplaced secret.
    let path = uri.path_and_query().filter(|_| requester.token.is_some()).map_or(uri.path(), |path| path.as_str());
    // Ignore a failed write to the access log. The failure is already reported, and must not change the response.
    drop(desk.access_log.write_request(&requester, method.as_str(), path, response.status().as_u16()));
    response.headers_mut().extend(
        HeaderValue::try_from(requester.request).map(|id| (header::HeaderName::from_static("x-request-id"), id)),
    );
    response
}

pub(crate) fn identify_requester(desk: &Desk, request: &Request, token: Option<&AccessToken>) -> Requester {
    Requester {
        request: format!("{:016x}", desk.engine.client().nonce()),
        from: request.extensions().get().map(|ClientAddress(address)| *address),
        token: token.map(|token| token.name.clone()),
    }
}

fn authenticate(desk: &Desk, headers: &HeaderMap) -> Result<Arc<AccessToken>, Problem> {
    let unauthenticated_error = |reason: &str| Problem::new(ProblemKind::Unauthenticated, reason);
    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, secret)) = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        return Err(unauthenticated_error(
            "send the header `Authorization: Bearer TOKEN`. The initial token is in the desk's file admin.token",
        ));
    };
    desk.tokens
        .find_by_secret(secret.trim())
        .ok_or_else(|| unauthenticated_error("this desk does not recognise the token"))
}

async fn serve_authenticated(
    desk: &Desk,
    principal: Principal,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpFailure> {
    if !desk.engine.has_started() {
        let reason = desk.engine.not_ready_reason().unwrap_or_default();
        return Err(Problem::new(ProblemKind::Starting, reason).after(Duration::from_millis(500)).into());
    }
    desk.engine.names().rescan_keys_if_changed().await;
    // Discard cached "asset has no description" results, so that the response uses current decimals. Skip this for
    // `POST /v1/settlements`, whose instructions already refresh the descriptions that they need.
    if request.method().is_safe() || request.uri().path() != "/v1/settlements" {
        desk.engine.assets().invalidate_missing_descriptions();
    }
    request.extensions_mut().insert(Arc::new(principal));
    Ok(next.run(request).await)
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, Problem> {
    let read = timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await;
    read.map_err(|_elapsed| Problem::bad_request("body", "did not arrive within a minute"))?.map_err(|fault| {
        if !std::error::Error::source(&fault).is_some_and(|cause| cause.is::<http_body_util::LengthLimitError>()) {
            return Problem::bad_request("body", fault.to_string());
        }
        let message =
            "the body is larger than 16 MiB: send JSON lines (application/x-ndjson), without an Idempotency-Key";
        Problem::new(ProblemKind::MessageTooLarge, message)
    })
}

/// An extractor that parses the request body as JSON, regardless of its `Content-Type`.
#[derive(Debug)]
pub(super) struct JsonBody<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = HttpFailure;

    async fn from_request(request: Request, _state: &S) -> Result<Self, HttpFailure> {
        Ok(Self(parse_json_body(&read_body(request.into_body()).await?)?))
    }
}

macro_rules! rights {
    ($($(#[$meta:meta])* $name:ident => $right:ident;)+) => {$(
        $(#[$meta])*
        #[derive(Debug)]
        pub(crate) struct $name(pub(crate) Arc<Principal>);

        impl<S: Send + Sync> FromRequestParts<S> for $name {
            type Rejection = HttpFailure;

            async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, HttpFailure> {
                let principal: Option<&Arc<Principal>> = parts.extensions.get();
                let principal = principal.ok_or_else(|| Problem::new(ProblemKind::Unauthenticated, "the route is missing its authentication layer"))?;
                principal.token.require_right(TokenRight::$right)?;
                Ok(Self(Arc::clone(principal)))
            }
        }
    )+};
}

rights! {
    /// Extracts the caller, and refuses the request unless its token has the `see` (read) right.
    MaySee => See;
    /// Extracts the caller, and refuses the request unless its token has the `settle` right.
    MaySettle => Settle;
    /// Extracts the caller, and refuses the request unless its token has the `administer` right.
    MayAdminister => Administer;
}
