//! The Python binding of signing policies. Policy changes are passed between Rust and Python in their canonical
//! encoding.

use std::collections::BTreeSet;
use std::time::Duration;

use client::{RecoveryStatus, settle};
use ledger::Signature;
use ledger::identifier::canonical_bytes;
use ledger::policy::{ChangeRefusal, Policy, PublicKey, Quorum, SignedPolicyChange};
use pyo3::prelude::*;

use crate::failure::{BindingResult, Failure};
use crate::signer::SigningRequestContent;

/// A signing quorum as a tuple for Python: the signature threshold and the public keys.
type QuorumFields = (u8, Vec<String>);
/// A signing policy as a tuple for Python: the spend quorum, the admin quorum, the read-only keys, and the recovery
/// quorum with its delay in milliseconds.
type PolicyFields = (QuorumFields, QuorumFields, Vec<String>, Option<(QuorumFields, u64)>);
/// A pending recovery: its attempt number, new policy, start time in Unix milliseconds, and remaining delay in
/// milliseconds.
type RecoveryFields = (u64, PolicyFields, u64, u128);
/// Each public key with its signature.
type KeySignaturePairs = Vec<(String, [u8; 64])>;

pub(crate) fn policy_fields(policy: &Policy) -> PolicyFields {
    let keys = |keys: &BTreeSet<PublicKey>| keys.iter().map(ToString::to_string).collect::<Vec<_>>();
    let quorum = |quorum: &Quorum| (quorum.threshold, keys(&quorum.keys));
    let recovery = policy.recovery.as_ref().map(|recovery| (quorum(&recovery.quorum), recovery.delay_ms));
    (quorum(&policy.spend), quorum(&policy.admin), keys(&policy.readers), recovery)
}

pub(crate) fn recovery_fields(recovery: RecoveryStatus) -> RecoveryFields {
    (
        recovery.attempt,
        policy_fields(&recovery.policy),
        recovery.started_at.unix_millis(),
        recovery.remaining.as_millis(),
    )
}

fn policy_from_fields((spend, admin, readers, recovery): PolicyFields) -> BindingResult<Policy> {
    let keys = |keys: Vec<String>| keys.iter().map(|key| public_key_from_text(key)).collect::<BindingResult<Vec<_>>>();
    let quorum = |(threshold, texts)| keys(texts).map(|keys| Quorum::new(threshold, keys));
    let policy = Policy::new(quorum(spend)?, quorum(admin)?).with_readers(keys(readers)?);
    Ok(match recovery {
        Some((keys, delay_ms)) => policy.with_recovery(quorum(keys)?, Duration::from_millis(delay_ms)),
        None => policy,
    })
}

pub(crate) fn public_key_from_text(text: &str) -> BindingResult<PublicKey> {
    text.parse().map_err(Failure::invalid)
}

pub(crate) fn change_from_bytes(bytes: &[u8]) -> BindingResult<SignedPolicyChange> {
    borsh::from_slice(bytes).map_err(|_malformed| {
        Failure::invalid("this is not a policy change: pass the unchanged result of bytes(change)")
    })
}

pub(crate) fn encode_changes(changes: &[SignedPolicyChange]) -> Vec<Vec<u8>> {
    changes.iter().map(canonical_bytes).collect()
}

#[pyfunction]
pub(crate) fn parse_public_key(text: &str) -> BindingResult<String> {
    Ok(public_key_from_text(text)?.to_string())
}

/// Decodes a signed policy change and verifies its signatures. Returns the change encoded as a signing request, and the
/// signatures.
#[pyfunction]
pub(crate) fn decode_change(bytes: &[u8]) -> BindingResult<(Vec<u8>, KeySignaturePairs)> {
    let signed = change_from_bytes(bytes)?;
    if let Some(claim) = signed.signatures_to_verify().find(|claim| !claim.is_valid()) {
        return Err(Failure::invalid(ChangeRefusal::FalseSignature(claim.key)));
    }
    let signatures =
        signed.signatures_to_verify().map(|claim| (claim.key.to_string(), *claim.signature.as_bytes())).collect();
    Ok((canonical_bytes(&SigningRequestContent::PolicyChange(signed.change.into())), signatures))
}

#[pyfunction]
pub(crate) fn add_signatures(change: &[u8], signatures: KeySignaturePairs) -> BindingResult<Vec<u8>> {
    let mut signed = change_from_bytes(change)?;
    for (key, signature) in signatures {
        let key = public_key_from_text(&key)?;
        signed.signatures.insert(key, key.normalize(Signature::from_bytes(signature)));
    }
    Ok(canonical_bytes(&signed))
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct PolicyStatus(pub(crate) client::PolicyStatus);

#[pymethods]
impl PolicyStatus {
    fn fields(&self) -> (String, Option<String>, u64, Option<PolicyFields>, Option<RecoveryFields>) {
        let (policy, recovery) = (self.0.policy().map(policy_fields), self.0.pending_recovery().map(recovery_fields));
        (self.0.party.to_string(), self.0.id().map(|id| id.to_string()), self.0.revision(), policy, recovery)
    }

    fn set(&self, policy: PolicyFields) -> BindingResult<Vec<u8>> {
        Ok(canonical_bytes(&self.0.set(policy_from_fields(policy)?).map_err(settle::Error::from)?))
    }

    fn start_recovery(&self, policy: PolicyFields) -> BindingResult<Vec<u8>> {
        Ok(canonical_bytes(&self.0.start_recovery(policy_from_fields(policy)?).map_err(settle::Error::from)?))
    }

    fn veto(&self) -> BindingResult<Vec<u8>> {
        Ok(canonical_bytes(&self.0.veto().map_err(settle::Error::from)?))
    }

    fn complete_recovery(&self) -> BindingResult<Vec<u8>> {
        Ok(canonical_bytes(&self.0.complete_recovery().map_err(settle::Error::from)?))
    }

    fn check(&self, change: &[u8]) -> BindingResult<()> {
        Ok(self.0.check(&change_from_bytes(change)?).map_err(settle::Error::from)?)
    }
}
