//! Stores the workload's private keys, and signs both valid and invalid requests with them.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Key, KeySigner};
use ledger::policy::{
    Authorization, KeySignatures, P256Key, PolicyId, PublicKey, Quorum, ReadCredential, authorization_message,
};
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Party, Signature, UnsignedPass};
use seams::sync::Mutex;

use crate::rng::SeededRng;

/// The keys with which a client signs for a party, and the id of the signing policy under which it signs.
#[derive(Debug, Clone)]
pub(super) struct PartyKeys {
    pub(super) party: Party,
    pub(super) policy: Option<PolicyId>,
    /// The public keys of the signing keys. Never empty.
    pub(super) keys: Vec<PublicKey>,
}

impl PartyKeys {
    pub(super) fn with_founding_key(party: Party) -> Self {
        Self { party, policy: None, keys: vec![party.into()] }
    }
}

enum PrivateKey {
    Ed25519(Arc<Key>),
    P256(Arc<P256Key>),
}

pub(super) struct KeyRing {
    rng: SeededRng,
    has_p256: bool,
    keys: Mutex<BTreeMap<PublicKey, PrivateKey>>,
}

impl KeyRing {
    pub(super) fn new(rng: SeededRng, has_p256: bool) -> Self {
        Self { rng, has_p256, keys: Mutex::default() }
    }

    pub(super) fn new_party(&self) -> Party {
        let key = Key::from_seed(self.rng.key_seed());
        let party = key.party();
        self.keys.lock().insert(party.into(), PrivateKey::Ed25519(Arc::new(key)));
        party
    }

    pub(super) fn new_key(&self) -> PublicKey {
        if !self.has_p256 || self.rng.chance(500) {
            return self.new_party().into();
        }
        let key = P256Key::from_seed(self.rng.key_seed());
        let public = key.public_key();
        self.keys.lock().insert(public, PrivateKey::P256(Arc::new(key)));
        public
    }

    /// Picks a random subset of the quorum's keys that just reaches its threshold.
    pub(super) fn choose_signers(&self, quorum: &Quorum) -> Vec<PublicKey> {
        let mut keys = Vec::from_iter(quorum.keys.iter().copied());
        keys.sort_by_cached_key(|_| self.rng.next_u64());
        keys.truncate(quorum.threshold.into());
        keys
    }

    pub(super) fn sdk_signer(&self, key: &PublicKey) -> Arc<dyn KeySigner> {
        match &self.keys.lock()[key] {
            PrivateKey::Ed25519(key) => key.clone(),
            PrivateKey::P256(key) => key.clone(),
        }
    }

    pub(super) fn sign_all(&self, keys: &[PublicKey], message: &[u8; 48]) -> KeySignatures {
        keys.iter().map(|key| (*key, self.sign(key, message))).collect()
    }

    pub(super) fn authorization(&self, body: &Body, signer: &PartyKeys) -> Authorization {
        let Some(id) = signer.policy else {
            return Authorization::FoundingKey(self.sign(&signer.keys[0], &body.signed_message()));
        };
        let message = authorization_message(&body.id(), body.atomic.as_ref(), &signer.party, &id);
        Authorization::Policy { id, signatures: self.sign_all(&signer.keys, &message) }
    }

    /// Signs `body` as a transaction. `signers` must be in the order of the body's signers.
    pub(super) fn sign_transaction(&self, body: &Body, signers: &[&PartyKeys]) -> ReceivedTransaction {
        let authorizations = signers.iter().map(|signer| self.authorization(body, signer)).collect();
        ReceivedTransaction::encode_authorized(body.clone(), authorizations).0
    }

    pub(super) fn sign_credential(&self, content: UnsignedPass, signer: &PartyKeys) -> ReadCredential {
        let key = signer.keys[0];
        match signer.policy {
            Some(id) => ReadCredential::new(content, id, key, self.sign(&key, &ReadCredential::message(&content, &id))),
            None => content.with_signature(self.sign(&key, &content.message())).into(),
        }
    }

    fn sign(&self, key: &PublicKey, message: &[u8; 48]) -> Signature {
        match &self.keys.lock()[key] {
            PrivateKey::Ed25519(key) => key.signing_key().sign(message),
            PrivateKey::P256(key) => key.sign(message),
        }
    }
}
