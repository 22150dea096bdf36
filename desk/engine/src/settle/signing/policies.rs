//! External signatures of parties that have a signing policy.

use std::collections::BTreeMap;

use borsh::BorshDeserialize;
use client::{Consistency, Prepared};
use ledger::identifier::canonical_bytes;
use ledger::policy::{Authorization, KeySignatures, PolicyId, PolicyState, PublicKey, ReadCredential};
use ledger::{Hash, Party, Signature, UnsignedPass};
use proto::Problem;
use serde::Deserialize;
use utoipa::ToSchema;

use super::ExternalSigning;
use crate::base::error::{EngineError, parse_field};

const POLICY_SIGNATURES_FIELD: &str = "policy_signatures";
const SIGNATURE_FORMAT_HINT: &str = "must be 64 bytes in hexadecimal, or for a P-256 key also DER in hexadecimal";

/// A signature by one key of a signing policy.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicySignature {
    /// The party that the key signs for. Required only if the transaction has several signers.
    pub party: Option<String>,
    /// The id of the signing policy, as returned by `prepare` in `policy.id`.
    pub policy: String,
    /// The public key that signed, as listed in `policy.keys`.
    pub key: String,
    /// The 64-byte signature in hexadecimal. A P-256 signature may also be in DER.
    pub signature: String,
}

impl ExternalSigning {
    /// The party's current signing policy, if it has one.
    pub async fn policy_of(&self, party: &Party) -> Result<Option<PolicyState>, Problem> {
        Ok(self.client.policy(party, Consistency::Linearizable).await?.state().cloned())
    }

    /// Returns the message to sign for a prepared transaction. If the transaction has exactly one signer and that
    /// signer has a signing policy, also returns the policy.
    pub async fn message_to_sign(&self, prepared: &Prepared) -> Result<([u8; 48], Option<PolicyState>), Problem> {
        if let [party] = prepared.required_signers()
            && let Some(state) = self.policy_of(party).await?
        {
            return Ok((prepared.policy_message(party, &state.id), Some(state)));
        }
        Ok((prepared.body().signed_message(), None))
    }

    /// Parses a read credential. If `key` is given, it is a key of the party's signing policy, and `text` must be the
    /// unsigned credential followed by that key's signature.
    ///
    /// # Errors
    /// Fails if the text is malformed, or the key is not currently authorised to read the party's data.
    pub async fn parse_read_credential(&self, text: &str, key: Option<&str>) -> Result<ReadCredential, Problem> {
        let Some(key) = key.map(|key| parse_field::<PublicKey>("key", key)).transpose()? else {
            let credential: ReadCredential = parse_field("pass", text)?;
            return check_credential_signer(credential, self.policy_of(&credential.content.party).await?.as_ref());
        };
        let bytes = hex::decode(text.trim()).unwrap_or_default();
        let mut rest = bytes.as_slice();
        let content = UnsignedPass::deserialize(&mut rest).ok();
        let malformed_error = || {
            Problem::bad_request("pass", format!("must be `content` and a signature, which {SIGNATURE_FORMAT_HINT}"))
        };
        let (content, signature) = content.zip(decode_signature(&key, rest)).ok_or_else(malformed_error)?;
        let no_policy = || Problem::bad_request("key", "must be omitted, because the party has no signing policy");
        let state = self.policy_of(&content.party).await?.ok_or_else(no_policy)?;
        check_credential_signer(ReadCredential::new(content, state.id, key, signature), Some(&state))
    }

    /// Adds policy signatures to a transaction. Also returns, in order, the signers that have no policy signature.
    pub(super) async fn add_policy_signatures(
        &self,
        mut prepared: Prepared,
        signatures: &[PolicySignature],
    ) -> Result<(Prepared, Vec<Party>), EngineError> {
        let mut signers = prepared.required_signers().to_vec();
        let mut quorums = BTreeMap::<Party, (PolicyId, KeySignatures)>::new();
        for (index, entry) in signatures.iter().enumerate() {
            let field = |name: &str| format!("{POLICY_SIGNATURES_FIELD}[{index}].{name}");
            let party = match (&entry.party, signers.as_slice()) {
                (Some(name), _) => self.decimals_guard.names().resolve_party(&field("party"), name)?,
                (None, [only]) => *only,
                (None, _) => {
                    return Err(Problem::bad_request(field("party"), "is required for this transaction").into());
                }
            };
            let id =
                parse_policy_id(&entry.policy).filter(|id| quorums.get(&party).is_none_or(|(first, _)| first == id));
            let id = id.ok_or_else(|| {
                Problem::bad_request(field("policy"), "must be the `policy.id` returned by `prepare`")
            })?;
            let key: PublicKey = parse_field(&field("key"), &entry.key)?;
            let signature = hex::decode(entry.signature.trim()).ok().and_then(|bytes| decode_signature(&key, &bytes));
            let signature = signature.ok_or_else(|| Problem::bad_request(field("signature"), SIGNATURE_FORMAT_HINT))?;
            let (_, quorum) = quorums.entry(party).or_insert((id, KeySignatures::new()));
            if quorum.insert(key, signature).is_some() || quorum.len() > ledger::policy::KEYS_MAX {
                return Err(
                    Problem::bad_request(field("key"), "is one too many: send one signature per spend key").into()
                );
            }
            prepared = prepared.add_policy_signature(party, id, key, signature)?;
        }
        signers.retain(|signer| !quorums.contains_key(signer));
        for (party, (id, signatures)) in quorums {
            let state = self.policy_of(&party).await?;
            // Skip the check for signatures under an earlier signing policy, because only the ledger knows whether the
            // transaction already committed under that policy.
            if state.as_ref().is_none_or(|state| state.id.version <= id.version) {
                let check_result =
                    Authorization::Policy { id, signatures }.check(state.as_ref().map(|it| (&it.id, &it.policy)));
                let name = self.decimals_guard.names().address_book().party_text(&party);
                check_result.map_err(|fault| {
                    Problem::bad_request(POLICY_SIGNATURES_FIELD, format!("do not authorise {name}, because {fault}"))
                })?;
            }
        }
        Ok((prepared, signers))
    }
}

fn check_credential_signer(credential: ReadCredential, state: Option<&PolicyState>) -> Result<ReadCredential, Problem> {
    let reason = "is not signed under the party's current signing policy: sign a new credential with a current key";
    if credential.is_signer_authorized(state) { Ok(credential) } else { Err(Problem::bad_request("pass", reason)) }
}

fn parse_policy_id(text: &str) -> Option<PolicyId> {
    let (version, hash) = text.trim().split_once('-')?;
    borsh::from_slice(&canonical_bytes(&(version.parse::<u64>().ok()?, hash.parse::<Hash>().ok()?))).ok()
}

/// Decodes a raw 64-byte signature or a DER-encoded P-256 signature, and normalises it. OpenSSL and cloud key services
/// return ECDSA signatures in DER, with either a high or a low `s`.
fn decode_signature(key: &PublicKey, bytes: &[u8]) -> Option<Signature> {
    let der = || {
        let [0x30, length, integers @ ..] = bytes else { return None };
        let (r, rest) = parse_der_integer(integers)?;
        let (s, rest) = parse_der_integer(rest)?;
        let is_valid = matches!(key, PublicKey::P256(_)) && usize::from(*length) == integers.len() && rest.is_empty();
        [r, s].concat().try_into().ok().filter(|_| is_valid)
    };
    bytes.try_into().ok().or_else(der).map(|bytes| key.normalize(Signature::from_bytes(bytes)))
}

/// Parses the unsigned DER integer at the start of `bytes`. Returns the integer, padded to 32 bytes, and the remaining
/// bytes.
fn parse_der_integer(bytes: &[u8]) -> Option<([u8; 32], &[u8])> {
    let [0x02, length, rest @ ..] = bytes else { return None };
    let (digits, rest) = rest.split_at_checked(usize::from(*length))?;
    let (digits, mut padded) = (digits.strip_prefix(&[0]).unwrap_or(digits), [0; 32]);
    padded.get_mut(32_usize.checked_sub(digits.len())?..)?.copy_from_slice(digits);
    Some((padded, rest))
}
