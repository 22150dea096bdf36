//! How the parties of a workload sign: with their founding keys, or under 2-of-3 policies.

use client::{Client, Key, Prepared, SignatureFault, SignedTransaction, Submitter, SubmitterOptions};
use futures::{StreamExt, TryStreamExt, stream};
use ledger::policy::{P256Key, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, Quorum, SignedPolicyChange};
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, Signature, TransactionId};

use crate::party::key_of;
use crate::preload::commit;
use crate::trade::TradeFault;

const THRESHOLD: u8 = 2;
/// The number of policy changes in flight.
const IN_FLIGHT_MAX: usize = 512;

/// The algorithm of a policy's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// Validators verify these signatures in batches.
    Ed25519,
    /// Validators verify these signatures one by one.
    P256,
}

#[derive(Debug, Clone)]
enum OfficerKey {
    Ed25519(Key),
    P256(P256Key),
}

impl OfficerKey {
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
    founding: Key,
    policy: Option<(PolicyId, Vec<OfficerKey>)>,
}

impl PartyKeys {
    /// The keys of the party with this name in this run. With an algorithm, call [`set_policies`] before signing.
    pub(crate) fn new(run: u64, name: &str, algorithm: Option<Algorithm>) -> Self {
        let founding = key_of(run, name);
        let policy = algorithm.map(|algorithm| {
            let keys = (1..=3).map(|number| key_of(run, &format!("officer {number} of {name}")));
            let officers = Vec::from_iter(keys.map(|key| match algorithm {
                Algorithm::Ed25519 => OfficerKey::Ed25519(key),
                Algorithm::P256 => OfficerKey::P256(P256Key::from_seed(key.signing_key().seed())),
            }));
            (PolicyId::of(&founding.party(), None, &policy_of(&officers)), officers)
        });
        Self { founding, policy }
    }

    pub(crate) fn party(&self) -> Party {
        self.founding.party()
    }

    pub(crate) fn sign(&self, prepared: Prepared) -> Result<Prepared, SignatureFault> {
        let Some((id, officers)) = &self.policy else { return prepared.sign(&self.founding) };
        let message = prepared.policy_message(&self.party(), id);
        officers.iter().take(THRESHOLD.into()).try_fold(prepared, |prepared, key| {
            prepared.add_policy_signature(self.party(), *id, key.public_key(), key.sign(&message))
        })
    }

    async fn set_policy(self, client: &Client, submitter: &Submitter) -> Result<Option<TransactionId>, TradeFault> {
        let Some((_, officers)) = &self.policy else { return Ok(None) };
        let context = client.context().await?;
        let change =
            PolicyChange::new(context.identity.cluster, self.party(), None, PolicyAction::Set(policy_of(officers)));
        let (message, founding) = (change.message(), OfficerKey::Ed25519(self.founding.clone()));
        let mut signed = SignedPolicyChange::from(change);
        signed.signatures.extend(officers.iter().chain([&founding]).map(|key| (key.public_key(), key.sign(&message))));
        let (_, bytes) = ReceivedTransaction::encode_policy_change(
            signed,
            context.identity.group,
            context.valid_until,
            context.nonce,
        );
        let transaction = SignedTransaction::decode(bytes.into()).expect("an encoded transaction decodes");
        commit("a policy change", client, submitter, transaction).await.map(Some)
    }
}

fn policy_of(officers: &[OfficerKey]) -> Policy {
    let quorum = Quorum::new(THRESHOLD, officers.iter().map(OfficerKey::public_key));
    Policy::new(quorum.clone(), quorum)
}

/// Sets the policies of these distinct parties, and returns the transactions. Calls `progress` with the number set so far.
pub(crate) async fn set_policies(
    client: &Client,
    parties: impl Iterator<Item = PartyKeys> + Send,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Vec<TransactionId>, TradeFault> {
    let submitter = Submitter::start(client, SubmitterOptions::default());
    let changes = stream::iter(parties).map(|keys| keys.set_policy(client, &submitter));
    let (mut changes, mut committed) = (changes.buffer_unordered(IN_FLIGHT_MAX), Vec::new());
    while let Some(transaction) = changes.try_next().await? {
        committed.extend(transaction);
        progress(u64::try_from(committed.len()).unwrap_or(u64::MAX));
    }
    Ok(committed)
}
