//! The serialised form of a signing request. It omits the message to sign, so the signer must derive the message from
//! the content that it reviews.

use borsh::{BorshDeserialize, BorshSerialize};
use client::SigningContent;
use ledger::identifier::canonical_bytes;
use ledger::policy::{PolicyChange, PolicyId, ReadCredential, authorization_message};
use ledger::{Body, Party, UnsignedPass};
use pyo3::prelude::*;

use super::decoded;
use crate::failure::{BindingResult, Failure};

/// The content of a signing request. Requests are sent between machines, so add a new variant instead of changing the
/// encoding of an existing variant.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) enum SigningRequestContent {
    Transaction(Party, Option<PolicyId>, Box<Body>),
    ReadCredential(Option<PolicyId>, UnsignedPass),
    PolicyChange(Box<PolicyChange>),
}

impl SigningRequestContent {
    pub(super) fn from_signing_content(content: SigningContent<'_>) -> Option<Self> {
        Some(match content {
            SigningContent::Transaction(party, policy, prepared) => {
                Self::Transaction(party, policy, prepared.body().clone().into())
            }
            SigningContent::ReadCredential(policy, credential) => Self::ReadCredential(policy, *credential),
            SigningContent::PolicyChange(change) => Self::PolicyChange(change.clone().into()),
            _ => return None,
        })
    }
}

/// Returns the message to sign, the canonical encoding of the content, and the content as JSON.
#[pyfunction]
pub(crate) fn decode_request(py: Python<'_>, bytes: &[u8]) -> BindingResult<([u8; 48], Vec<u8>, String)> {
    let invalid = |_| Failure::invalid("this is not a signing request: pass the unchanged result of bytes(request)");
    py.detach(|| {
        let (message, encoded, mut json, party, policy) = match borsh::from_slice(bytes).map_err(invalid)? {
            SigningRequestContent::Transaction(party, policy, body) => {
                let message_under_policy =
                    |policy| authorization_message(&body.id(), body.atomic.as_ref(), &party, &policy);
                let message = policy.map_or_else(|| body.signed_message(), message_under_policy);
                (message, canonical_bytes(&body), decoded::transaction_json(&body), party, policy)
            }
            SigningRequestContent::ReadCredential(policy, credential) => {
                let message =
                    policy.map_or_else(|| credential.message(), |policy| ReadCredential::message(&credential, &policy));
                (
                    message,
                    canonical_bytes(&credential),
                    decoded::credential_json(&credential),
                    credential.party,
                    policy,
                )
            }
            SigningRequestContent::PolicyChange(change) => (
                change.message(),
                canonical_bytes(&change),
                decoded::policy_change_json(&change),
                change.party,
                change.previous,
            ),
        };
        // Add the party and policy id to the JSON only if the party has a signing policy, because a founding key's
        // transaction signature covers neither.
        if let Some(policy) = policy {
            (json["party"], json["policy_id"]) = (party.to_string().into(), policy.to_string().into());
        }
        Ok((message, encoded, json.to_string()))
    })
}
