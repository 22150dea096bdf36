//! Handlers for read credentials, which let the desk read a private ledger for parties that sign externally.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use desk_engine::format_rfc3339;
use ledger::identifier::canonical_bytes;
use ledger::policy::ReadCredential;
use ledger::read_credential::VALIDITY_MS_MAX;
use ledger::{LogTime, UnsignedPass};
use proto::Problem;
use rest::HttpFailure;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MaySettle};
use super::signing::SigningKeys;
use super::{DeskState, JsonResult};
use crate::access_log::AccessEntry;
use crate::desk::Desk;
use crate::principal::Principal;

/// The party for which to prepare a read credential.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "party": "carol" })))]
#[schema(as = PassRequest)]
pub(super) struct CredentialRequest {
    party: String,
}

/// An unsigned read credential.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreparedPass)]
pub(super) struct PreparedCredentialView {
    /// The unsigned credential in hexadecimal. Append the signature to form the read credential.
    content: String,
    /// The 48 bytes to sign, in hexadecimal. Use Ed25519, or ECDSA with SHA-256 for a P-256 key.
    message: String,
    /// The keys that may sign, if the party has a signing policy. Specify the key that signed when you add the
    /// credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<SigningKeys>,
    valid_until: String,
}

/// Prepare a read credential for external signing
///
/// The credential is valid for 24 hours.
#[utoipa::path(post, path = "/v1/prepare/pass", operation_id = "prepare_pass", tag = "signing", request_body = CredentialRequest,
    responses((status = 200, description = "The data to sign", body = PreparedCredentialView)))]
pub(super) async fn prepare_read_credential(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    JsonBody(request): JsonBody<CredentialRequest>,
) -> JsonResult<PreparedCredentialView> {
    let (unsigned, message, policy) = prepare_credential(&desk, &principal, &request.party).await?;
    Ok(Json(PreparedCredentialView {
        content: hex::encode(canonical_bytes(&unsigned)),
        message: hex::encode(message),
        policy,
        valid_until: format_rfc3339(unsigned.valid_until),
    }))
}

/// Prepares a read credential for `party`. Returns the unsigned credential, the message to sign and, if the party has a
/// signing policy, the keys that may sign.
pub(crate) async fn prepare_credential(
    desk: &Desk,
    principal: &Principal,
    party: &str,
) -> Result<(UnsignedPass, [u8; 48], Option<SigningKeys>), Problem> {
    let party = desk.engine.names().resolve_party("party", party)?;
    principal.token.check_may_act_for(&party)?;
    let unsigned_credential = desk.engine.client().prepare_pass(party, Duration::from_millis(VALIDITY_MS_MAX)).await?;
    let Some(state) = desk.engine.external_signing().policy_of(&party).await? else {
        return Ok((unsigned_credential, unsigned_credential.message(), None));
    };
    let readers = state.policy.keys().into_iter().filter(|key| state.policy.may_read(key));
    Ok((
        unsigned_credential,
        ReadCredential::message(&unsigned_credential, &state.id),
        Some(SigningKeys::new(state.id, 1, readers)),
    ))
}

/// A signed read credential.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewPass)]
pub(super) struct NewCredential {
    /// The credential in hexadecimal, as printed by `seriatim wallet pass`.
    pass: String,
    /// The public key that signed the credential, as listed in the signing policy's `policy.keys`. Specify it only if
    /// you built `pass` by appending a signature to the prepared `content`.
    key: Option<String>,
}

/// The expiry of a party's stored read credential.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeptPass)]
pub(super) struct StoredCredentialView {
    party: String,
    /// The time at which the credential expires. After that time, the party's events are delayed until the credential
    /// is renewed.
    valid_until: String,
}

/// Add a read credential
///
/// On a private ledger, the desk needs a read credential for each party that it follows but whose key it does not hold.
/// This call is idempotent.
#[utoipa::path(post, path = "/v1/passes", operation_id = "add_pass", tag = "signing", request_body = NewCredential,
    responses((status = 200, description = "The credential was stored", body = StoredCredentialView)))]
pub(super) async fn add_read_credential(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    JsonBody(request): JsonBody<NewCredential>,
) -> JsonResult<StoredCredentialView> {
    let (party, valid_until) = store_credential(&desk, &principal, &request.pass, request.key.as_deref()).await?;
    Ok(Json(StoredCredentialView { party, valid_until: format_rfc3339(valid_until) }))
}

/// Verifies and stores a read credential. Returns the party's name and the time at which its stored credentials expire.
pub(crate) async fn store_credential(
    desk: &Arc<Desk>,
    principal: &Principal,
    text: &str,
    key: Option<&str>,
) -> Result<(String, LogTime), HttpFailure> {
    let credential = desk.engine.external_signing().parse_read_credential(text, key).await?;
    principal.token.check_may_act_for(&credential.content.party)?;
    let party = desk.engine.names().address_book().party_text(&credential.content.party);
    let to = serde_json::json!({ "party": party, "valid_until": format_rfc3339(credential.content.valid_until) });
    principal.log(&AccessEntry::Change { what: "pass", to })?;
    Ok((
        party,
        desk.run_blocking(move |desk| Ok(desk.engine.names().add_read_credential(credential)?)).await?,
    ))
}
