//! The signing keys of benchmark parties. A party signs either with its founding key or under a 2-of-3 signing policy.

use client::{ChangeOutcome, Client, Key, Prepared, SignatureFault};
use futures::{StreamExt, stream};
use ledger::policy::{
    Authorization, P256Key, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, Quorum, SignedPolicyChange,
};
use ledger::{ClusterId, Party, Signature};

use crate::party::derive_party_key;
use crate::trade::TradeFault;

const SIGNATURE_THRESHOLD: u8 = 2;
/// The maximum number of signing policy changes that are submitted concurrently.
const IN_FLIGHT_MAX: usize = 256;

/// The signature algorithm of the keys in a signing policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// Ed25519, whose signatures validators check with batch verification.
    Ed25519,
    /// ECDSA over P-256, whose signatures validators check individually.
    P256,
}

#[derive(Debug, Clone)]
enum PolicySigningKey {
    Ed25519(Key),
    P256(P256Key),
}

impl PolicySigningKey {
    fn public_key(&self) -> PublicKey {
        match self {
            Self::Ed25519(key) => key.party().into(),
            Self::P256(key) => key.public_key(),
        }
    }

    fn sign(&self, message: &[u8; 48]) -> Signature {
        match self {
            Self::Ed25519(key) => key.signing_key().sign(message),
            Self::P256(key) => key.sign(message),
        }
    }
}

/// The keys of one party.
#[derive(Debug, Clone)]
pub(crate) struct PartyKeys {
    founding_key: Key,
    policy: Option<(PolicyId, Vec<PolicySigningKey>)>,
}

impl PartyKeys {
    /// Derives a party's keys from the run id and the party's name. If `algorithm` is set, call [`set_policies`] before
    /// signing.
    pub(crate) fn new(run: u64, name: &str, algorithm: Option<Algorithm>) -> Self {
        let founding_key = derive_party_key(run, name);
        let policy = algorithm.map(|algorithm| {
            let keys = (1..=3).map(|number| derive_party_key(run, &format!("officer {number} of {name}")));
            let officers = Vec::from_iter(keys.map(|key| match algorithm {
                Algorithm::Ed25519 => PolicySigningKey::Ed25519(key),
                Algorithm::P256 => PolicySigningKey::P256(P256Key::from_seed(key.signing_key().seed())),
            }));
            (PolicyId::of(&founding_key.party(), None, &policy_from_keys(&officers)), officers)
        });
        Self { founding_key, policy }
    }

    pub(crate) fn party(&self) -> Party {
        self.founding_key.party()
    }

    pub(crate) fn sign(&self, prepared: Prepared) -> Result<Prepared, SignatureFault> {
        let Some((id, policy_keys)) = &self.policy else { return prepared.sign(&self.founding_key) };
        let message = prepared.policy_message(&self.party(), id);
        // Skip verifying these signatures, which would cost the load generator as much CPU time as all validators use.
        let signatures = policy_keys
            .iter()
            .take(SIGNATURE_THRESHOLD.into())
            .map(|key| (key.public_key(), key.sign(&message)))
            .collect();
        Ok(prepared.with_verified_authorization(self.party(), Authorization::Policy { id: *id, signatures }))
    }

    /// Builds the signed change that installs the party's first signing policy. Returns `None` if the party signs with
    /// its founding key.
    fn initial_policy_change(&self, cluster: ClusterId) -> Option<SignedPolicyChange> {
        let (_, officers) = self.policy.as_ref()?;
        let change = PolicyChange::new(cluster, self.party(), None, PolicyAction::Set(policy_from_keys(officers)));
        let (message, founding_key) = (change.message(), PolicySigningKey::Ed25519(self.founding_key.clone()));
        let mut signed = SignedPolicyChange::from(change);
        signed
            .signatures
            .extend(officers.iter().chain([&founding_key]).map(|key| (key.public_key(), key.sign(&message))));
        Some(signed)
    }
}

fn policy_from_keys(policy_keys: &[PolicySigningKey]) -> Policy {
    let quorum = Quorum::new(SIGNATURE_THRESHOLD, policy_keys.iter().map(PolicySigningKey::public_key));
    Policy::new(quorum.clone(), quorum)
}

/// Installs the signing policies of `parties`, which must be distinct, on the ledger. Calls `progress` with the number
/// installed so far.
pub(crate) async fn set_policies(
    client: &Client,
    parties: impl Iterator<Item = PartyKeys> + Send,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<(), TradeFault> {
    let cluster = client.cluster().await?.identity.cluster;
    let changes = stream::iter(parties.filter_map(move |keys| keys.initial_policy_change(cluster)));
    let outcomes = changes.map(|signed| async move { client.change_policy(&signed).await });
    let mut outcomes = outcomes.buffer_unordered(IN_FLIGHT_MAX).zip(stream::iter(1..));
    while let Some((outcome, count)) = outcomes.next().await {
        match outcome {
            ChangeOutcome::Applied(_) => progress(count),
            ChangeOutcome::Refused(refusal) => return Err(TradeFault::NotCommitted("a policy", refusal.to_string())),
            ChangeOutcome::Unknown(problem) => return Err(problem.into()),
            other => return Err(TradeFault::NotCommitted("a policy", format!("{other:?}"))),
        }
    }
    Ok(())
}
