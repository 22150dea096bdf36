//! Defines `KeySigner`, which signs with one key, and `PolicySigner`, which collects signatures from a quorum of keys
//! under a party's current policy.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ledger::policy::{
    Authorization, KeySignatures, P256Key, PolicyChange, PolicyId, PolicyState, PublicKey, ReadCredential,
    SignedPolicyChange,
};
use ledger::{Party, Pass, Signature, UnsignedPass};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::timeout;

use super::retired_keys_error;
use crate::connection::client::Client;
use crate::connection::signer::Signer;
use crate::transaction::key::Key;
use crate::transaction::prepared::Prepared;

/// How long to wait for a key's signature before also asking another key of the policy. An HSM normally signs within
/// milliseconds.
const FALLBACK_KEY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for rereading the policy before a read credential is signed. After a timeout, the cached policy is used,
/// so that local reads work without a leader.
const POLICY_REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// One private key: in memory, in an HSM or in a key service. Unlike a [`Signer`], it is not tied to a party.
pub trait KeySigner: Send + Sync + Debug + 'static {
    /// The public key.
    fn public_key(&self) -> PublicKey;

    /// Signs a message. A P-256 key signs its SHA-256 hash, and returns `r` and `s`. The SDK normalises and verifies
    /// the result.
    fn sign_message(&self, message: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>>;

    /// Signs `message`, which is derived from the given content. The SDK calls this method; override it to review or
    /// display the content before signing.
    fn sign_content<'a>(
        &'a self,
        _content: SigningContent<'a>,
        message: [u8; 48],
    ) -> BoxFuture<'a, Result<Signature, Problem>> {
        self.sign_message(message)
    }

    /// Returns the reason why the key currently cannot sign, if known. Never blocks.
    #[doc(hidden)]
    fn unavailable_reason(&self) -> Option<String> {
        None
    }
}

/// The content that a [`KeySigner`] is asked to sign.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum SigningContent<'a> {
    /// A transaction to sign on behalf of the given party. The policy id is `None` if the founding key signs.
    Transaction(Party, Option<PolicyId>, &'a Prepared),
    /// A read credential to sign. The policy id is `None` if the founding key signs.
    ReadCredential(Option<PolicyId>, &'a UnsignedPass),
    /// A policy change.
    PolicyChange(&'a PolicyChange),
}

impl KeySigner for Key {
    fn public_key(&self) -> PublicKey {
        self.party().into()
    }

    fn sign_message(&self, message: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>> {
        ready(Ok(self.signing_key().sign(&message))).boxed()
    }
}

#[doc(hidden)]
impl KeySigner for P256Key {
    fn public_key(&self) -> PublicKey {
        Self::public_key(self)
    }

    fn sign_message(&self, message: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>> {
        ready(Ok(self.sign(&message))).boxed()
    }
}

/// Adds a key's signature to a policy change.
///
/// # Errors
/// If the key fails, or returns an invalid signature.
pub async fn sign_policy_change(signed: &mut SignedPolicyChange, key: &dyn KeySigner) -> Result<(), Problem> {
    let signature = sign_and_verify(key, SigningContent::PolicyChange(&signed.change), signed.change.message()).await?;
    signed.signatures.insert(key.public_key(), signature);
    Ok(())
}

pub(crate) async fn sign_and_verify(
    key: &dyn KeySigner,
    content: SigningContent<'_>,
    message: [u8; 48],
) -> Result<Signature, Problem> {
    let public = key.public_key();
    let signature = public.normalize(key.sign_content(content, message).await?);
    if public.verifies(&message, &signature) {
        return Ok(signature);
    }
    let message = format!("the key {public} returned an invalid signature: check that the key store holds this key");
    Err(Problem::new(ProblemKind::Forbidden, message))
}

/// Signs for a party under its current signing policy, or with its founding key if the party has no policy.
///
/// The signer may hold more keys than it needs, such as the old and new keys of a rotation. It uses only the keys that
/// the policy lists, and skips keys that fail or hang. The policy is cached, and is reread when the signer is asked to
/// sign an already signed transaction. Accounts and strategies make such a request when the ledger refuses a signature.
#[derive(Clone)]
pub struct PolicySigner {
    client: Client,
    party: Party,
    /// The signer's keys, ordered so that the most recently used keys come first.
    keys: Arc<Mutex<Vec<Arc<dyn KeySigner>>>>,
    has_fetched_policy: Arc<AtomicBool>,
}

impl PolicySigner {
    /// Creates a signer for `party` with the given keys. The signer reads the party's policy from the ledger on first
    /// use.
    #[must_use]
    pub fn new(client: &Client, party: Party, mut keys: Vec<Arc<dyn KeySigner>>) -> Self {
        let mut seen_keys = BTreeSet::new();
        keys.retain(|key| seen_keys.insert(key.public_key()));
        client.register_policy_signer(party);
        Self {
            client: client.without_signers(),
            party,
            keys: Arc::new(Mutex::new(keys)),
            has_fetched_policy: Arc::default(),
        }
    }

    fn is_policy_loaded(&self) -> bool {
        self.has_fetched_policy.load(Ordering::Relaxed) || self.client.known_policy(&self.party).is_some()
    }

    async fn refresh_policy(&self) -> Result<(), Problem> {
        self.client.policy(&self.party, Consistency::Linearizable).await?;
        self.has_fetched_policy.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The keys that have a role in the policy, or the founding key if there is no policy.
    fn keys_with_role(
        &self,
        state: Option<&PolicyState>,
        has_role: fn(&PolicyState, &PublicKey) -> bool,
    ) -> Vec<Arc<dyn KeySigner>> {
        let is_usable = |key: PublicKey| state.map_or(key == self.party.into(), |state| has_role(state, &key));
        self.keys.lock().iter().filter(|key| is_usable(key.public_key())).cloned().collect()
    }

    /// Returns the signer's keys that the policy allows to sign transactions, and the number of signatures required.
    fn spend_keys(&self, state: Option<&PolicyState>) -> Result<(Vec<Arc<dyn KeySigner>>, usize), Problem> {
        let keys = self.keys_with_role(state, |state, key| state.policy.spend.keys.contains(key));
        let (held, needed) = (keys.len(), state.map_or(1, |state| usize::from(state.policy.spend.threshold)));
        let cause = match state.map(|state| state.id.version) {
            _ if held >= needed => return Ok((keys, needed)),
            Some(version) => {
                format!(
                    "version {version} of its signing policy requires {needed} of its spend keys, and they include {held}"
                )
            }
            None => "it has no signing policy, and they do not include its founding key".to_owned(),
        };
        Err(retired_keys_error(ProblemKind::Forbidden, &self.party, cause))
    }

    async fn sign(&self, prepared: Prepared) -> Result<Prepared, Problem> {
        prepared
            .require_signer(&self.party)
            .map_err(|fault| Problem::new(ProblemKind::Forbidden, fault.to_string()))?;
        let is_repeat = prepared.authorization_of(&self.party).is_some();
        let has_too_few_keys = self.spend_keys(self.client.known_policy(&self.party).as_deref()).is_err();
        if is_repeat || has_too_few_keys || !self.is_policy_loaded() {
            self.refresh_policy().await?;
        }
        let state = self.client.known_policy(&self.party);
        let (keys, needed) = self.spend_keys(state.as_deref())?;
        let content = SigningContent::Transaction(self.party, state.as_ref().map(|state| state.id), &prepared);
        let authorization = match state {
            Some(state) => {
                let signatures = self
                    .collect_signatures(&keys, needed, content, prepared.policy_message(&self.party, &state.id))
                    .await?;
                Authorization::Policy { id: state.id, signatures }
            }
            None => Authorization::FoundingKey(sign_and_verify(&*keys[0], content, prepared.signing_message()).await?),
        };
        Ok(prepared.with_verified_authorization(self.party, authorization))
    }

    async fn sign_credential(&self, content: UnsignedPass) -> Result<ReadCredential, Problem> {
        if self.is_policy_loaded() {
            // Ignore a failed refresh. If the cached policy is outdated, the node refuses the credential, and the
            // client requests a new credential.
            let _refreshed = timeout(POLICY_REFRESH_TIMEOUT, self.refresh_policy()).await;
        } else {
            self.refresh_policy().await?;
        }
        let state = self.client.known_policy(&self.party);
        let mut keys = self.keys_with_role(state.as_deref(), |state, key| state.policy.may_read(key));
        // Try admin keys last, because their HSM tokens may need a login that nothing else requires.
        keys.sort_by_key(|key| {
            state.as_ref().is_some_and(|state| !is_spend_or_read_key(&state.policy, &key.public_key()))
        });
        if keys.is_empty() {
            return Err(retired_keys_error(
                ProblemKind::Unauthenticated,
                &self.party,
                "none of them may read its data",
            ));
        }
        let signing_content = SigningContent::ReadCredential(state.as_ref().map(|state| state.id), &content);
        let Some(state) = state else {
            return Ok(content
                .with_signature(sign_and_verify(&*keys[0], signing_content, content.message()).await?)
                .into());
        };
        let mut signatures =
            self.collect_signatures(&keys, 1, signing_content, ReadCredential::message(&content, &state.id)).await?;
        let (key, signature) = signatures.pop_first().expect("one signature was collected");
        Ok(ReadCredential::new(content, state.id, key, signature))
    }

    /// Collects `needed` signatures from `keys` concurrently. If so many keys fail that the quorum cannot be reached,
    /// returns the last key's error.
    async fn collect_signatures(
        &self,
        keys: &[Arc<dyn KeySigner>],
        needed: usize,
        content: SigningContent<'_>,
        message: [u8; 48],
    ) -> Result<KeySignatures, Problem> {
        let (mut spare, mut running, mut signatures) = (keys.iter(), FuturesUnordered::new(), KeySignatures::new());
        while signatures.len() < needed {
            let is_short = signatures.len() + running.len() < needed;
            let next_result =
                if is_short { None } else { timeout(FALLBACK_KEY_DELAY, running.next()).await.ok().flatten() };
            match next_result {
                Some((key, Ok(signature))) => _ = signatures.insert(key, signature),
                Some((_, Err(problem))) if signatures.len() + running.len() + spare.len() < needed => {
                    return Err(problem);
                }
                Some((key, Err(problem))) => log_signing_failure(&key, &problem),
                None => running.extend(spare.next().map(|key| request_signature(&**key, content, message))),
            }
        }
        if keys.len() - spare.len() > needed {
            self.keys.lock().sort_by_key(|key| !signatures.contains_key(&key.public_key()));
        }
        Ok(signatures)
    }
}

/// Returns whether the policy lists the key for spending or reading, rather than only for administration or recovery.
pub(crate) fn is_spend_or_read_key(policy: &ledger::policy::Policy, key: &PublicKey) -> bool {
    policy.spend.keys.contains(key) || policy.readers.contains(key)
}

async fn request_signature(
    key: &dyn KeySigner,
    content: SigningContent<'_>,
    message: [u8; 48],
) -> (PublicKey, Result<Signature, Problem>) {
    (key.public_key(), sign_and_verify(key, content, message).await)
}

fn log_signing_failure(key: &PublicKey, problem: &Problem) {
    tracing::warn!(%key, %problem, "a key failed to sign, so another key of the policy is used");
}

impl Signer for PolicySigner {
    fn party(&self) -> Party {
        self.party
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        self.sign(prepared).boxed()
    }

    fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        Box::pin(async move {
            let credential = self.sign_credential(pass).await?;
            if credential.policy_key.is_some() {
                let message = "the party has a signing policy: call `sign_read_credential` instead of `sign_pass`";
                return Err(Problem::new(ProblemKind::Forbidden, message));
            }
            Ok(pass.with_signature(credential.signature))
        })
    }

    fn sign_read_credential(&self, content: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        self.sign_credential(content).boxed()
    }

    fn key_signers(&self) -> Vec<Arc<dyn KeySigner>> {
        self.keys.lock().clone()
    }
}

impl Debug for PolicySigner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<PublicKey> = self.keys.lock().iter().map(|key| key.public_key()).collect();
        formatter.debug_struct("PolicySigner").field("party", &self.party).field("keys", &keys).finish_non_exhaustive()
    }
}
