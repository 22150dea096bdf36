//! Encodes and decodes signing policies, policy changes and keys for the driver protocol.

use std::sync::Arc;

use client::{Key, KeySigner, PolicyStatus, settle, sign_policy_change};
use hex::FromHex;
use ledger::identifier::canonical_bytes;
use ledger::policy::{Policy, PublicKey, Quorum, SignedPolicyChange};
use serde_json::{Value, json};

use crate::protocol::{Failure, RequestFields, Response, invalid_field};

pub(crate) fn status_json(status: &PolicyStatus) -> Value {
    let recovery = status.pending_recovery().map(|recovery| recovery.attempt);
    json!({ "id": status.id().map(|id| id.to_string()), "revision": status.revision(), "recovery": recovery })
}

pub(crate) fn change_json(change: &SignedPolicyChange) -> Value {
    hex::encode(canonical_bytes(change)).into()
}

pub(crate) fn parse_keys(request: RequestFields<'_>) -> Result<Vec<Arc<dyn KeySigner>>, Failure> {
    let key = |seed: &String| -> Result<Arc<dyn KeySigner>, Failure> {
        Ok(Arc::new(Key::from_seed(<[u8; 32]>::from_hex(seed).map_err(|fault| invalid_field("keys", &fault))?)))
    };
    request.get::<Option<Vec<String>>>("keys")?.iter().flatten().map(key).collect()
}

pub(crate) fn prepare_change(status: &PolicyStatus, request: RequestFields<'_>) -> Response {
    let change = match request.text("action")? {
        "set" => status.set(parse_policy(request)?),
        "start_recovery" => status.start_recovery(parse_policy(request)?),
        "veto" => status.veto(),
        "complete_recovery" => status.complete_recovery(),
        unknown => return Err(invalid_field("action", &unknown)),
    };
    Ok(change_json(&change.map_err(settle::Error::from)?))
}

/// Decodes the policy change in the request and signs it with the request's keys.
pub(crate) async fn sign(request: RequestFields<'_>) -> Result<SignedPolicyChange, Failure> {
    let bytes: Vec<u8> = request.bytes("message")?;
    let mut change = borsh::from_slice(&bytes).map_err(|fault| invalid_field("message", &fault))?;
    for key in parse_keys(request)? {
        sign_policy_change(&mut change, &*key).await.map_err(settle::Error::from)?;
    }
    Ok(change)
}

fn parse_policy(request: RequestFields<'_>) -> Result<Policy, Failure> {
    let quorum = |role: &str| -> Result<Quorum, Failure> {
        let fields = request.object(role);
        let keys: Result<Vec<_>, _> =
            fields.get::<Vec<String>>("keys")?.iter().map(|key| key.parse::<PublicKey>()).collect();
        Ok(Quorum::new(fields.get("threshold")?, keys.map_err(|fault| invalid_field(role, &fault))?))
    };
    let policy = Policy::new(quorum("spend")?, quorum("admin")?);
    Ok(match request.parse_duration_ms("delay_ms")? {
        Some(delay) => policy.with_recovery(quorum("recovery")?, delay),
        None => policy,
    })
}
