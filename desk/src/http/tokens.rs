//! Handlers that list, create and revoke access tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use proto::Problem;
use rest::{HttpFailure, PathParameter};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MayAdminister};
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::tokens::{AccessToken, TokenRight, new_secret, parse_token_name};

/// A token and its permissions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Token, examples(json!({ "name": "trading", "rights": ["see", "settle"], "parties": ["alice"], "confined": true, "limits": ["1000.00 USD"] })))]
pub(crate) struct TokenView {
    /// The token's name, as shown in the access log.
    pub(crate) name: String,
    pub(crate) rights: Vec<TokenRight>,
    /// The parties that the token may act for. If omitted, it may act for all parties.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parties: Option<Vec<String>>,
    /// Whether the token is party-scoped, so that it sees only the activity of `parties`. Set this on each
    /// participant's token when several firms share the desk, because a token otherwise sees all parties.
    #[serde(default, deserialize_with = "rest::null_as_default", skip_serializing_if = "std::ops::Not::not")]
    #[schema(nullable)]
    pub(crate) confined: bool,
    /// The maximum amount of each asset that one instruction may deliver. Unlisted assets cannot be delivered. If
    /// omitted, there are no limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limits: Option<Vec<String>>,
    /// The bearer secret, which is shown only once. To use the same token at several desks, supply your own secret of
    /// at least 32 random characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
}

async fn token_view(desk: &Desk, token: &AccessToken) -> Result<TokenView, Problem> {
    let mut limits = Vec::new();
    for (asset, quantity_max) in token.delivery_limits_by_asset.iter().flatten() {
        limits.push(desk.engine.assets().amount_text(asset, quantity_max).await?);
    }
    Ok(TokenView {
        name: token.name.clone(),
        rights: token.rights.iter().copied().collect(),
        parties: token
            .permitted_parties
            .as_ref()
            .map(|parties| parties.iter().map(|party| desk.engine.names().address_book().party_text(party)).collect()),
        confined: token.is_party_scoped,
        limits: token.delivery_limits_by_asset.as_ref().map(|_| limits),
        secret: None,
    })
}

/// List the tokens
#[utoipa::path(get, path = "/v1/tokens", tag = "tokens",
    responses((status = 200, description = "The tokens, without their secrets", body = Vec<TokenView>)))]
pub(super) async fn list_tokens(State(desk): DeskState, _: MayAdminister) -> JsonResult<Vec<TokenView>> {
    let mut views = Vec::new();
    for token in desk.tokens.all() {
        views.push(token_view(&desk, &token).await?);
    }
    Ok(Json(views))
}

/// Create a token
#[utoipa::path(post, path = "/v1/tokens", tag = "tokens", request_body = TokenView,
    responses((status = 200, description = "The token, including its secret", body = TokenView)))]
pub(super) async fn add_token(
    State(desk): DeskState,
    principal: MayAdminister,
    JsonBody(new_token): JsonBody<TokenView>,
) -> JsonResult<TokenView> {
    Ok(Json(register_token(&desk, &principal.0, new_token).await?))
}

/// Validates and stores a new token, and returns the token with its secret.
pub(crate) async fn register_token(
    desk: &Arc<Desk>,
    principal: &Principal,
    mut new_token: TokenView,
) -> Result<TokenView, HttpFailure> {
    let secret = new_token.secret.take().unwrap_or_else(new_secret);
    principal.log_change("token", &new_token)?;
    if new_token.confined && new_token.parties.as_ref().is_none_or(Vec::is_empty) {
        return Err(Problem::bad_request("parties", "is required for a party-scoped (`confined`) token").into());
    }
    if new_token.confined && new_token.rights.contains(&TokenRight::Administer) {
        return Err(Problem::bad_request(
            "confined",
            "cannot be combined with the `administer` right, which can create unrestricted tokens",
        )
        .into());
    }
    let name = parse_token_name(&new_token.name)?;
    let parties = |parties: &Vec<String>| {
        parties
            .iter()
            .map(|party| desk.engine.names().resolve_party("parties", party))
            .collect::<Result<BTreeSet<_>, _>>()
    };
    let parties = new_token.parties.as_ref().map(parties).transpose()?;
    let mut limits = BTreeMap::new();
    for limit in new_token.limits.iter().flatten() {
        let (asset, quantity_max) = desk.engine.assets().resolve_amount("limits", limit).await?;
        if limits.insert(asset, quantity_max).is_some() {
            return Err(Problem::bad_request("limits", format!("lists {} twice", asset.symbol)).into());
        }
    }
    let token = AccessToken {
        name,
        rights: new_token.rights.into_iter().collect(),
        permitted_parties: parties,
        is_party_scoped: new_token.confined,
        delivery_limits_by_asset: new_token.limits.map(|_| limits),
    };
    let response = TokenView { secret: Some(secret.clone()), ..token_view(desk, &token).await? };
    if token.is_party_scoped {
        desk.engine.client().separate_counterparties();
    }
    desk.run_blocking(move |desk| desk.tokens.add(token, &secret)).await?;
    Ok(response)
}

/// Revoke a token
///
/// The token's open streams stop executing instructions, and its web UI sessions end.
#[utoipa::path(delete, path = "/v1/tokens/{name}", tag = "tokens", params(("name" = String, Path)),
    responses((status = 204, description = "The token was revoked")))]
pub(super) async fn revoke_token(
    State(desk): DeskState,
    principal: MayAdminister,
    PathParameter(name): PathParameter,
) -> Result<StatusCode, HttpFailure> {
    principal.0.log_change("revocation", &name)?;
    let revoke = move |desk: &Desk| {
        desk.tokens.revoke(&name.to_ascii_lowercase())?;
        // End the revoked token's web UI sessions. A failure is only logged, because the token is already unusable.
        drop(desk.sessions.end(&[], desk.engine.client().now()));
        Ok(())
    };
    desk.run_blocking(revoke).await?;
    Ok(StatusCode::NO_CONTENT)
}
