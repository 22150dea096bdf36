//! Passes of parties that sign elsewhere, with which the desk reads a private ledger for them.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use desk_engine::time_text;
use ledger::identifier::canonical_bytes;
use ledger::pass::VALIDITY_MS_MAX;
use ledger::{LogTime, Pass, UnsignedPass};
use proto::Problem;
use rest::HttpFailure;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MaySettle};
use super::{Answered, DeskState};
use crate::access_log::AccessEntry;
use crate::desk::Desk;
use crate::principal::Principal;

/// The party for which to prepare a read credential.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "party": "carol" })))]
pub(super) struct PassRequest {
    party: String,
}

/// An unsigned read credential.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreparedPass)]
pub(super) struct PreparedPassView {
    /// The content in hexadecimal. Append the signature to form the read credential.
    content: String,
    /// The 48 bytes to sign with Ed25519, in hexadecimal.
    message: String,
    valid_until: String,
}

/// Prepare a read credential for external signing
///
/// The credential is valid for 24 hours.
#[utoipa::path(post, path = "/v1/prepare/pass", tag = "signing", request_body = PassRequest,
    responses((status = 200, description = "The data to sign", body = PreparedPassView)))]
pub(super) async fn prepare_pass(
    State(desk): DeskState,
    MaySettle(by): MaySettle,
    JsonBody(asked): JsonBody<PassRequest>,
) -> Answered<PreparedPassView> {
    let unsigned = prepared(&desk, &by, &asked.party).await?;
    Ok(Json(PreparedPassView {
        content: hex::encode(canonical_bytes(&unsigned)),
        message: hex::encode(unsigned.message()),
        valid_until: time_text(unsigned.valid_until),
    }))
}

pub(crate) async fn prepared(desk: &Desk, by: &Principal, party: &str) -> Result<UnsignedPass, Problem> {
    let party = desk.engine.names().party("party", party)?;
    by.token.may_act_for(&party)?;
    desk.engine.client().prepare_pass(party, Duration::from_millis(VALIDITY_MS_MAX)).await
}

/// A signed read credential.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPass {
    /// The credential in hexadecimal, as printed by `seriatim wallet pass`.
    pass: String,
}

/// The expiry of a party's stored read credential.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeptPass)]
pub(super) struct KeptPassView {
    party: String,
    /// Renew the credential before this time. Otherwise the party's events are delayed until it is renewed.
    valid_until: String,
}

/// Add a read credential
///
/// On a private ledger, the desk needs a read credential for each party that it follows but whose key it does not hold.
/// This call is idempotent.
#[utoipa::path(post, path = "/v1/passes", tag = "signing", request_body = NewPass,
    responses((status = 200, description = "The credential was stored", body = KeptPassView)))]
pub(super) async fn add_pass(
    State(desk): DeskState,
    MaySettle(by): MaySettle,
    JsonBody(new): JsonBody<NewPass>,
) -> Answered<KeptPassView> {
    let (party, valid_until) = keep(&desk, &by, &new.pass).await?;
    Ok(Json(KeptPassView { party, valid_until: time_text(valid_until) }))
}

/// Returns the name of its party, and when that party's passes end.
pub(crate) async fn keep(desk: &Arc<Desk>, by: &Principal, text: &str) -> Result<(String, LogTime), HttpFailure> {
    let pass = text.parse::<Pass>().map_err(|fault| Problem::bad_request("pass", fault.to_string()))?;
    by.token.may_act_for(&pass.content.party)?;
    let party = desk.engine.names().book().party_text(&pass.content.party);
    let to = serde_json::json!({ "party": party, "valid_until": time_text(pass.content.valid_until) });
    by.log(&AccessEntry::Change { what: "pass", to })?;
    Ok((party, desk.blocking(move |desk| Ok(desk.engine.names().add_pass(pass)?)).await?))
}
