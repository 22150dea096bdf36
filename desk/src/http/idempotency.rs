//! `Idempotency-Key` handling: a retried request receives the original response.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use desk_engine::outcome_unknown_error;
use rest::{HttpFailure, IDEMPOTENCY_KEY_HEADER, IdempotentRequest};

use super::DeskState;
use super::dry_run::asks_for_dry_run;
use super::guard::read_body;
use crate::principal::Principal;

pub(super) async fn handle_idempotency_key(
    State(desk): DeskState,
    Extension(principal): Extension<Arc<Principal>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpFailure> {
    // Bypass the response cache for reads, requests without an idempotency key, and dry runs. A dry run must leave its
    // key unused for the real request.
    if request.method().is_safe()
        || !request.headers().contains_key(IDEMPOTENCY_KEY_HEADER)
        || asks_for_dry_run(request.uri())?
    {
        return Ok(next.run(request).await);
    }
    // Include the token's rights in the cache key, so that a later token with the same name never receives responses
    // that it may not see.
    let client = format!("{:?}", principal.token);
    let (parts, body) = request.into_parts();
    let body = read_body(body).await?;
    let [method, path, query] = [parts.method.as_str(), parts.uri.path(), parts.uri.query().unwrap_or_default()];
    let payload = [method.as_bytes(), path.as_bytes(), query.as_bytes(), &body];
    let key_use = desk.idempotency_keys.bind_key_to_payload(&client, &parts.headers, &payload)?;
    if let Some(earlier) = key_use.as_ref().and_then(IdempotentRequest::cached_response) {
        // Catch up with the ledger before replaying the cached response, because a restore from backup may have
        // invalidated it.
        desk.engine.follower().wait_until_caught_up().await.map_err(outcome_unknown_error)?;
        return Ok(earlier);
    }
    let response = next.run(Request::from_parts(parts, body.into())).await;
    Ok(match key_use {
        Some(key_use) => desk.idempotency_keys.cache_response(key_use, response).await,
        None => response,
    })
}
