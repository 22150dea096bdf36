//! The `prepare` and `submit` handlers, for parties that sign externally.

use axum::Json;
use axum::extract::State;
use client::Prepared;
use desk_engine::{
    Instruction, PolicySignature, SettlementRecord, SettlementView, format_rfc3339, outcome_unknown_error,
};
use ledger::policy::{PolicyId, PublicKey};
use ledger::{Body, Signature};
use proto::Problem;
use rest::HttpFailure;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::assets::NewAsset;
use super::guard::{JsonBody, MaySettle};
use super::{DeskState, JsonResult};
use crate::access_log::AccessEntry;
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

/// An unsigned transaction.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Prepared)]
pub(super) struct PreparedView {
    /// A human-readable description of the transaction.
    words: Vec<String>,
    /// The transaction id.
    transaction: String,
    /// The transaction's canonical bytes in hexadecimal. A signer that does not trust the desk should decode them and
    /// compute `message` itself.
    body: String,
    /// The 48 bytes to sign, in hexadecimal. Use Ed25519, or ECDSA with SHA-256 for a P-256 key.
    message: String,
    /// The parties that must sign, in hexadecimal. For a party without a signing policy, this is its public key.
    signers: Vec<String>,
    /// The keys that may sign, if the signer has a signing policy. In that case, submit `policy_signatures` instead of
    /// `signatures`.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<SigningKeys>,
    /// The time at which the transaction expires.
    valid_until: String,
    /// Warnings for the signer: the reference may already have settled, or the transactions in `merges` must be
    /// submitted first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
    /// Transactions that merge the party's positions, present if the funds are spread over too many positions for one
    /// transaction. Sign and submit them in order, and then this transaction, which spends their outputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false, no_recursion)]
    merges: Vec<PreparedView>,
}

/// The keys of a signing policy that may sign a message.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SigningKeys {
    /// The policy's id.
    id: String,
    /// The number of different keys that must sign.
    threshold: u8,
    /// The public keys, each with the prefix `ed25519:` or `p256:`.
    pub(crate) keys: Vec<String>,
}

impl SigningKeys {
    pub(super) fn new(id: PolicyId, threshold: u8, keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self { id: id.to_string(), threshold, keys: keys.into_iter().map(|key| key.to_string()).collect() }
    }
}

async fn prepared_view(desk: &Desk, prepared: &Prepared) -> JsonResult<PreparedView> {
    let (body, (message, state)) = (prepared.body(), desk.engine.external_signing().message_to_sign(prepared).await?);
    Ok(Json(PreparedView {
        words: desk.engine.presenter().describe_transaction(body).await?,
        transaction: prepared.id().to_string(),
        body: hex::encode(prepared.canonical_bytes()),
        message: hex::encode(message),
        policy: state.map(|it| SigningKeys::new(it.id, it.policy.spend.threshold, it.policy.spend.keys)),
        signers: body.signers.iter().map(ToString::to_string).collect(),
        valid_until: format_rfc3339(body.valid_until),
        warnings: desk.engine.presenter().transaction_warnings(body).await,
        merges: Vec::new(),
    }))
}

/// Prepare an instruction for external signing
///
/// Nothing is submitted, and no funds are reserved.
#[utoipa::path(post, path = "/v1/prepare", tag = "signing", request_body = Instruction,
    responses((status = 200, description = "The data to sign", body = PreparedView)))]
pub(super) async fn prepare(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    JsonBody(instruction): JsonBody<Instruction>,
) -> JsonResult<PreparedView> {
    let prepared =
        Box::pin(desk.engine.external_signing().prepare(&*principal, &instruction)).await.map_err(http_failure)?;
    let Json(mut view) = prepared_view(&desk, &prepared.transaction).await?;
    for merge in &prepared.merge_transactions {
        view.merges.push(prepared_view(&desk, merge).await?.0);
    }
    if !view.merges.is_empty() {
        view.warnings
            .push("the party's positions must be merged first: sign and submit each of `merges` in order".to_owned());
    }
    Ok(Json(view))
}

/// Prepare an asset description for external signing
///
/// Requires `name` and `decimals`.
#[utoipa::path(post, path = "/v1/prepare/description", tag = "signing", request_body = NewAsset,
    responses((status = 200, description = "The data to sign", body = PreparedView)))]
pub(super) async fn prepare_description(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    JsonBody(new_asset): JsonBody<NewAsset>,
) -> JsonResult<PreparedView> {
    let (asset, description) = new_asset.resolve(&desk)?;
    principal.token.check_may_act_for(&asset.issuer)?;
    let description = description.ok_or_else(|| Problem::bad_request("name", "is missing"))?;
    prepared_view(&desk, &desk.engine.external_signing().prepare_description(description).await.map_err(http_failure)?)
        .await
}

/// A prepared transaction with its signatures.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Signed)]
pub(super) struct SignedBody {
    /// The `body` returned by `prepare`.
    body: String,
    /// One 64-byte signature in hexadecimal for each entry in `signers` that has no signing policy, in the same order.
    #[serde(default)]
    signatures: Vec<String>,
    /// For each signer that has a signing policy, the signatures of at least `policy.threshold` keys.
    #[serde(default)]
    policy_signatures: Vec<PolicySignature>,
}

/// A committed transaction.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Submitted)]
pub(super) struct SubmittedView {
    transaction: String,
    batch: u64,
    /// The payments, issuances and trades that the transaction created or updated.
    settlements: Vec<SettlementView>,
}

/// Submit an externally signed transaction
///
/// Responds when the outcome is final. Resubmitting is always safe. The signatures authorise the transaction, so the
/// token's limits do not apply.
#[utoipa::path(post, path = "/v1/submit", tag = "signing", request_body = SignedBody,
    responses((status = 200, description = "The transaction was committed", body = SubmittedView)))]
pub(super) async fn submit(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    JsonBody(signed): JsonBody<SignedBody>,
) -> JsonResult<SubmittedView> {
    let signatures: Vec<&str> = signed.signatures.iter().map(String::as_str).collect();
    let (body, batch, records) =
        submit_signed(&desk, &principal, &signed.body, &signatures, &signed.policy_signatures).await?;
    let settlements =
        desk.engine.presenter().views(&records, body.signers.first().copied()).await.map_err(outcome_unknown_error)?;
    Ok(Json(SubmittedView { transaction: body.id().to_string(), batch, settlements }))
}

/// Submits a transaction body with its signatures, all in hexadecimal. Returns the body, its batch number and the
/// resulting settlement records.
pub(crate) async fn submit_signed(
    desk: &Desk,
    principal: &Principal,
    body: &str,
    signatures: &[&str],
    policy_signatures: &[PolicySignature],
) -> Result<(Body, u64, Vec<SettlementRecord>), HttpFailure> {
    let body = hex::decode(body.trim())
        .map_err(|fault| Problem::bad_request("body", format!("is not hexadecimal: {fault}")))?;
    let signature = |(index, text): (usize, &&str)| {
        let bytes = hex::decode(text.trim()).ok().and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Signature::from_bytes)
            .ok_or_else(|| Problem::bad_request(format!("signatures[{index}]"), "must be 128 hexadecimal digits"))
    };
    let signatures: Vec<Signature> = signatures.iter().enumerate().map(signature).collect::<Result<_, _>>()?;
    let prepared = desk
        .engine
        .external_signing()
        .attach_signatures(&body, &signatures, policy_signatures)
        .await
        .map_err(http_failure)?;
    prepared.required_signers().iter().try_for_each(|signer| principal.token.check_may_act_for(signer))?;
    principal.log(&AccessEntry::Submission { transaction: prepared.id().to_string() })?;
    let body = prepared.body().clone();
    let (batch, records) = Box::pin(desk.engine.external_signing().submit(prepared)).await.map_err(http_failure)?;
    Ok((body, batch, records))
}
